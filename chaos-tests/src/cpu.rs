//! Measures the CPU capacity available to a virtual machine. The host may steal CPU time, which the
//! kernel reports. It may also run another machine on a sibling hyperthread, which is not reported
//! and makes everything take about 50% longer. Both reduce the cluster's throughput.

use std::fs;
use std::hint::black_box;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);
/// Iterations of [`work`]. They take about 30 us, so the measurement does not slow down the cluster
/// and is rarely preempted.
const ROUNDS: u64 = 20_000;

/// The CPU tick counters since boot, and a measurement of CPU speed.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    stolen: u64,
    all: u64,
    /// Duration of one call to [`work`].
    work: Duration,
}

/// Samples the kernel's CPU counters and times a small workload in the background, until finished
/// or dropped.
#[derive(Debug)]
pub(crate) struct CpuSampler {
    stop: Sender<()>,
    reading: JoinHandle<Vec<Sample>>,
}

impl CpuSampler {
    pub(crate) fn start() -> CpuSampler {
        let (stop, stopped) = channel::<()>();
        let reading = std::thread::spawn(move || {
            let mut samples = Vec::new();
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let began = Instant::now();
                work();
                let work = began.elapsed();
                let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
                samples.extend(sample(&stat, Instant::now(), work));
            }
            samples
        });
        CpuSampler { stop, reading }
    }

    pub(crate) fn finish(self) -> CpuSamples {
        drop(self.stop);
        CpuSamples(self.reading.join().unwrap_or_default())
    }
}

/// CPU samples in chronological order.
#[derive(Debug, Default)]
pub(crate) struct CpuSamples(Vec<Sample>);

impl CpuSamples {
    /// Returns the percentage of CPU time stolen by the host between two instants, or 0 if unknown.
    pub(crate) fn stolen(&self, from: Instant, to: Instant) -> f64 {
        let first = self.0.iter().rev().find(|sample| sample.at <= from).or_else(|| self.0.first());
        let last = self.0.iter().find(|sample| sample.at >= to).or_else(|| self.0.last());
        let (Some(first), Some(last)) = (first, last) else { return 0.0 };
        let all = last.all.saturating_sub(first.all).max(1);
        100.0 * last.stolen.saturating_sub(first.stolen) as f64 / all as f64
    }

    /// Returns the mean CPU speed between two instants as a percentage of the fastest sample, or
    /// 100 if unknown.
    pub(crate) fn speed(&self, from: Instant, to: Instant) -> f64 {
        let Some(best) = self.0.iter().map(|sample| sample.work).min() else { return 100.0 };
        let within = self.0.iter().filter(|sample| (from..=to).contains(&sample.at));
        let shares: Vec<f64> = within.map(|sample| best.div_duration_f64(sample.work)).collect();
        if shares.is_empty() {
            return 100.0;
        }
        100.0 * shares.iter().sum::<f64>() / shares.len() as f64
    }
}

/// Runs independent arithmetic chains that saturate a core. A single dependent chain would not be
/// slowed by a sibling hyperthread.
fn work() {
    let mut chains = black_box([1u64, 2, 3, 5, 7, 11, 13, 17]);
    for round in 0..ROUNDS {
        for chain in &mut chains {
            *chain = (*chain ^ (*chain << 7)).wrapping_add(round);
        }
    }
    black_box(chains);
}

/// Parses the first line of `/proc/stat`, which has the totals of all CPUs: user, nice, system,
/// idle, iowait, irq, softirq and steal (proc_stat(5)).
fn sample(stat: &str, at: Instant, work: Duration) -> Option<Sample> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let counts: Vec<u64> = line.split_whitespace().map_while(|word| word.parse().ok()).collect();
    let counts = counts.get(..8)?;
    Some(Sample { at, stolen: counts[7], all: counts.iter().sum(), work })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_steal_time_and_speed_for_any_interval() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let stats = ["cpu  60 0 30 10 0 0 0 0 7 7\ncpu0 1", "cpu  160 0 60 30 0 0 0 50 7 7", "cpu"];
        let samples = stats.iter().zip(1..).filter_map(|(stat, second)| {
            sample(stat, at(second), Duration::from_micros(30 * second))
        });
        let samples = CpuSamples(samples.collect());
        assert_eq!(samples.0.len(), 2);
        assert_eq!(samples.stolen(at(1), at(2)), 25.0);
        assert_eq!(samples.stolen(at(0), at(9)), 25.0);
        assert_eq!(samples.stolen(at(2), at(3)), 0.0);
        assert_eq!((samples.speed(at(0), at(1)), samples.speed(at(2), at(3))), (100.0, 50.0));
        assert_eq!(samples.speed(at(1), at(2)), 75.0);
        let none = CpuSamples::default();
        assert_eq!((none.stolen(at(0), at(1)), none.speed(at(0), at(1))), (0.0, 100.0));
    }

    #[test]
    fn parses_proc_stat_of_this_machine() {
        let stat = fs::read_to_string("/proc/stat").expect("/proc/stat exists on Linux");
        assert!(sample(&stat, Instant::now(), Duration::ZERO).is_some());
        drop(CpuSampler::start().finish());
    }
}
