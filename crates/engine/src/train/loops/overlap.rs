//! Chooses the pipeline depth. Pure: the caller supplies the times.
//!
//! By Little's law, a loop needs `(latency + compute) / period` steps in flight. The latency is
//! measured at depth 1. Under load it includes queues, which a deeper pipeline would only lengthen.

use std::ops::Add;
use std::time::Duration;

/// The most steps that the workers of a job have in flight together because of overlap. More would
/// cost model quality.
pub(crate) const STEPS_MAX: usize = 12;
/// A full link needs one step each to pull, to compute and to push. More would only queue.
const FULL_LINK_DEPTH: usize = 3;
/// The number of steps that a decision is based on, beyond the depth.
const SAMPLE_STEPS: usize = 4;
/// The number of steps after which the latency is measured again.
const PROBE_STEPS: usize = 2000;
/// The measurement that starts an overlap is repeated after this many steps. If it was slow, as
/// early steps are, any overlap would seem to pay, and to need more depth than it does.
const WARM_UP_STEPS: usize = 32;
/// Headroom for round trips that are slower than the median.
const MARGIN: f64 = 1.15;
/// The share of a step's time that overlap must save to be worth its CPU time and staleness.
const GAIN_MIN: f64 = 0.05;
/// The weight of the latest push in the estimate of the other workers.
const SMOOTHING: f64 = 0.2;

/// Where the caller of a training loop has spent its time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// Waiting for batches to be read.
    pub reading: Duration,
    /// Waiting for pulls, pushes and other workers.
    pub waiting: Duration,
    /// In the program's own code, from getting a step to asking for the next.
    pub computing: Duration,
}

impl Add for Timing {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            reading: self.reading + other.reading,
            waiting: self.waiting + other.waiting,
            computing: self.computing + other.computing,
        }
    }
}

impl Timing {
    fn total(self) -> Duration {
        self.reading + self.waiting + self.computing
    }

    /// Returns the shares of reading, waiting and computing, from 0 to 1.
    #[must_use]
    pub fn shares(self) -> [f64; 3] {
        let total = self.total().max(Duration::from_nanos(1));
        [self.reading, self.waiting, self.computing].map(|time| time.div_duration_f64(total))
    }
}

/// The depth of a loop that chooses it by itself.
#[derive(Debug, Default)]
pub(crate) struct Overlap {
    /// The depth minus 1.
    ahead: usize,
    /// The median step without overlap.
    serial: Timing,
    samples: Vec<Timing>,
    /// The number of steps to ignore, because they were pulled at another depth or for a pause.
    ignored_steps: usize,
    steps: usize,
    /// The step after which the latency is measured again.
    next_probe: usize,
    /// The step at which the last pause ended, or 0.
    resumed: usize,
    /// The length of the last pause, in steps. It fades while overlap pays.
    pause_steps: usize,
    /// The number of other workers, estimated as their pushes during one step of this worker.
    others: f64,
    is_link_full: bool,
}

impl Overlap {
    pub(crate) fn depth(&self) -> usize {
        self.ahead + 1
    }

    /// Records a push that has missed this many steps of other workers.
    pub(crate) fn observe_staleness(&mut self, missed_steps: f64) {
        self.others += SMOOTHING * (missed_steps / self.depth() as f64 - self.others);
    }

    /// Records whether the latency comes from a lack of bandwidth.
    pub(crate) fn observe_link(&mut self, is_full: bool) {
        self.is_link_full = is_full;
    }

    /// Records a step, and revises the depth within this worker's share of `steps_max`.
    pub(crate) fn observe(&mut self, step: Timing, steps_max: usize) {
        let depth_max = (steps_max as f64 / (1.0 + self.others.round())) as usize;
        let depth_max = if self.is_link_full { depth_max.min(FULL_LINK_DEPTH) } else { depth_max };
        self.set_depth(self.depth().min(depth_max));
        self.steps += 1;
        if self.ignored_steps > 0 {
            self.ignored_steps -= 1;
            return;
        }
        self.samples.push(step);
        if self.samples.len() >= SAMPLE_STEPS + self.depth() {
            match self.wanted_depth() {
                Some(depth) => self.set_depth(depth.min(depth_max)),
                None => self.pause(),
            }
            self.samples.clear();
        }
    }

    /// Stops overlapping for a while, because it has not paid. Each pause is longer than the last.
    pub(crate) fn pause(&mut self) {
        self.set_depth(1);
        self.pause_steps = (4 * self.pause_steps).clamp(SAMPLE_STEPS, PROBE_STEPS);
        self.ignored_steps = self.ignored_steps.max(self.pause_steps);
        self.resumed = self.steps + self.ignored_steps;
    }

    /// Returns `None` if overlap has gained nothing, as when all cores are busy.
    fn wanted_depth(&mut self) -> Option<usize> {
        let median = Timing {
            reading: self.median(|step| step.reading),
            waiting: self.median(|step| step.waiting),
            computing: self.median(|step| step.computing),
        };
        let pays =
            |period: Duration, serial: Timing| period < serial.total().mul_f64(1.0 - GAIN_MIN);
        let period = if self.depth() == 1 {
            self.serial = median;
            let warm = self.resumed + WARM_UP_STEPS;
            self.next_probe = if self.steps > warm { self.steps + PROBE_STEPS } else { warm };
            median.computing + median.reading
        } else if pays(median.total() + self.cost_to_others(median), self.serial) {
            self.pause_steps /= 2;
            // Steps arrive in bursts, so their median would look better than they are.
            let total: Duration = self.samples.iter().map(|step| step.total()).sum();
            total / self.samples.len() as u32
        } else {
            return None;
        };
        if self.steps > self.next_probe || (self.depth() == 1 && !pays(period, median)) {
            return Some(1);
        }
        let cycle = self.serial.waiting + self.serial.computing;
        let depth = (MARGIN * cycle.div_duration_f64(period)).ceil() as usize;
        // One slow step must not empty the pipeline.
        Some(depth.max(self.depth() - 1).max(2))
    }

    /// Returns the time that an overlapped `step` takes from other workers. Work in the background
    /// that slows this worker's computation shares its cores, and is assumed to slow them as much.
    /// Without this, each would overlap to get more of the CPU, and all would be slower.
    fn cost_to_others(&self, step: Timing) -> Duration {
        let slowdown = step.computing.saturating_sub(self.serial.computing);
        if self.others.round() > 0.0 { slowdown } else { Duration::ZERO }
    }

    fn median(&self, time: impl Fn(&Timing) -> Duration) -> Duration {
        let mut times = Vec::from_iter(self.samples.iter().map(time));
        times.sort_unstable();
        times[times.len() / 2]
    }

    fn set_depth(&mut self, depth: usize) {
        let ahead = depth.saturating_sub(1);
        if ahead != self.ahead {
            self.ignored_steps = self.depth();
            self.ahead = ahead;
            self.samples.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs steps of 10 ms whose round trips take `latency_ms`, on servers that need `service_ms`
    /// for each. Returns the median of the last depths, because a pause ends with a short trial.
    fn run(overlap: &mut Overlap, latency_ms: u64, service_ms: u64) -> usize {
        let mut depths = [0; 200];
        for depth in &mut depths {
            let period = ((latency_ms + 10) / overlap.depth() as u64).max(service_ms).max(10);
            let [reading, waiting, computing] = [0, period - 10, 10].map(Duration::from_millis);
            overlap.observe(Timing { reading, waiting, computing }, STEPS_MAX);
            *depth = overlap.depth();
        }
        *depths[150..].select_nth_unstable(25).1
    }

    #[test]
    fn depth_hides_latency_but_does_not_queue_at_busy_servers() {
        let cases =
            [(0, 0, 1), (5, 0, 2), (40, 0, 6), (40, 30, 2), (9, 19, 1), (900, 0, STEPS_MAX)];
        for (latency_ms, service_ms, depth) in cases {
            assert_eq!(run(&mut Overlap::default(), latency_ms, service_ms), depth);
        }
    }

    #[test]
    fn full_link_is_not_taken_for_a_long_one() {
        let overlap = &mut Overlap::default();
        overlap.observe_link(true);
        assert_eq!(run(overlap, 900, 0), FULL_LINK_DEPTH);
    }

    #[test]
    fn slow_first_steps_do_not_keep_a_useless_overlap() {
        let overlap = &mut Overlap::default();
        let [reading, waiting, computing] = [0, 50, 20].map(Duration::from_millis);
        (0..5).for_each(|_| overlap.observe(Timing { reading, waiting, computing }, STEPS_MAX));
        assert!(overlap.depth() > 2);
        assert_eq!(run(overlap, 0, 0), 1);
    }

    #[test]
    fn workers_share_the_steps_in_flight() {
        for (others, depth) in [(1.0, 6), (5.0, 2), (6.0, 1), (31.0, 1)] {
            let overlap = &mut Overlap::default();
            (0..20).for_each(|_| overlap.observe_staleness(others));
            assert_eq!(run(overlap, 900, 0), depth);
        }
    }

    #[test]
    fn worker_does_not_overlap_at_the_cost_of_others() {
        for (others, latency_ms, overlaps) in [(0.0, 10, true), (1.0, 10, false), (1.0, 50, true)] {
            let overlap = &mut Overlap::default();
            (0..20).for_each(|_| overlap.observe_staleness(others));
            let mut overlapped_steps = 0;
            for _ in 0..500 {
                let times = if overlap.depth() == 1 { [0, latency_ms, 20] } else { [0, 0, 26] };
                let [reading, waiting, computing] = times.map(Duration::from_millis);
                overlap.observe(Timing { reading, waiting, computing }, STEPS_MAX);
                overlapped_steps += usize::from(overlap.depth() > 1);
            }
            assert_eq!(overlapped_steps > 250, overlaps, "{others} others, {latency_ms} ms");
        }
    }

    #[test]
    fn depth_follows_a_network_that_slows_down() {
        let overlap = &mut Overlap::default();
        assert_eq!([run(overlap, 5, 0), run(overlap, 40, 0)], [2, 6]);
    }

    #[test]
    fn repeated_failures_to_replay_end_the_overlap() {
        let overlap = &mut Overlap::default();
        overlap.pause();
        assert_eq!(run(overlap, 5, 0), 2);
        (0..4).for_each(|_| overlap.pause());
        assert_eq!(run(overlap, 5, 0), 1);
    }
}
