//! Shows one progress line per worker, read from the worker's `metrics.jsonl`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use indicatif::{HumanCount, MultiProgress, ProgressBar, ProgressStyle};
use serde::Deserialize;

/// Interval between progress lines when stderr is not a terminal.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// One line of a worker's metrics file. Lines without a sample count, such as evaluation results,
/// are ignored.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
struct Metrics {
    clock: u64,
    /// Samples trained by all workers, as far as this worker knows, including earlier runs.
    total_samples: u64,
    /// Samples trained in this run.
    #[serde(default)]
    run_samples: Option<u64>,
    /// Total number of samples that the job will train, if known.
    #[serde(default)]
    planned_samples: Option<u64>,
    #[serde(default)]
    loss: Option<f64>,
    #[serde(default)]
    samples_per_s: f64,
    /// Mean staleness of this run, in steps of all workers.
    #[serde(default)]
    run_stale_steps: Option<f64>,
    /// Mean pipeline depth in effect in this run.
    #[serde(default)]
    run_pipeline_depth: Option<f64>,
}

/// Progress display on stderr: live lines on a terminal, and periodic lines otherwise.
pub(super) struct Progress {
    workers: Vec<Worker>,
    bars: Option<MultiProgress>,
    last_lines: Instant,
}

struct Worker {
    name: String,
    metrics: Tail,
    latest: Option<Metrics>,
    bar: ProgressBar,
}

/// Follows a file that another process appends to.
pub(super) struct Tail {
    path: PathBuf,
    read: u64,
    /// An incomplete last line.
    rest: Vec<u8>,
}

impl Progress {
    pub(super) fn new() -> Self {
        let bars = io::stderr().is_terminal().then(MultiProgress::new);
        Self { workers: Vec::new(), bars, last_lines: Instant::now() }
    }

    pub(super) fn add(&mut self, name: &str, metrics: PathBuf) {
        let bar = match &self.bars {
            Some(bars) => bars.add(ProgressBar::no_length()),
            None => ProgressBar::hidden(),
        };
        bar.set_style(
            ProgressStyle::with_template("{prefix}  {wide_msg}").expect("the template is valid"),
        );
        bar.set_prefix(name.to_owned());
        bar.set_message("starting");
        let name = name.to_owned();
        self.workers.push(Worker { name, metrics: Tail::of(metrics), latest: None, bar });
    }

    /// Reads new metrics and updates the display.
    pub(super) fn show(&mut self) {
        let all_per_s = self.samples_per_s();
        for worker in &mut self.workers {
            if worker.read_new() {
                worker.bar.set_message(worker.message(all_per_s));
            }
            worker.bar.tick();
        }
        if self.bars.is_none() && self.last_lines.elapsed() >= PRINT_INTERVAL {
            self.print_lines();
        }
    }

    /// Prints lines above the progress display.
    pub(super) fn print(&self, lines: &[String]) {
        let print = || lines.iter().for_each(|line| print_status!("{line}"));
        match &self.bars {
            Some(bars) if !lines.is_empty() => bars.suspend(print),
            _ => print(),
        }
    }

    /// Shows the final metrics and stops updating.
    pub(super) fn finish(&mut self) {
        let all_per_s = self.samples_per_s();
        for worker in &mut self.workers {
            worker.read_new();
            worker.bar.finish_with_message(worker.message(all_per_s));
        }
        if self.bars.is_none() {
            self.print_lines();
        }
    }

    fn print_lines(&mut self) {
        for worker in &self.workers {
            print_status!("{}  {}", worker.name, worker.message(self.samples_per_s()));
        }
        self.last_lines = Instant::now();
    }

    /// Returns the throughput summed over all workers.
    fn samples_per_s(&self) -> f64 {
        self.workers.iter().filter_map(|worker| worker.latest).map(|one| one.samples_per_s).sum()
    }

    /// Returns the staleness in steps and the pipeline depth, as means over all samples of this
    /// run. Returns `None` if nothing was trained.
    pub(super) fn staleness(&self) -> Option<(f64, f64)> {
        let (mut samples, mut steps, mut depth) = (0.0, 0.0, 0.0);
        for latest in self.workers.iter().filter_map(|worker| worker.latest) {
            let weight = latest.run_samples? as f64;
            samples += weight;
            steps += weight * latest.run_stale_steps?;
            depth += weight * latest.run_pipeline_depth?;
        }
        (samples > 0.0).then(|| (steps / samples, depth / samples))
    }

    /// Returns the samples trained by all workers in this run.
    pub(super) fn samples(&self) -> u64 {
        self.workers
            .iter()
            .filter_map(|worker| worker.latest)
            .map(|latest| latest.run_samples.unwrap_or(latest.total_samples))
            .sum()
    }
}

impl Tail {
    pub(super) fn of(path: PathBuf) -> Self {
        Self { path, read: 0, rest: Vec::new() }
    }

    /// Returns the complete lines added since the last call. A missing or unreadable file has none.
    pub(super) fn lines(&mut self) -> String {
        let read = File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.read))?;
            file.read_to_end(&mut self.rest)
        });
        self.read += read.unwrap_or(0) as u64;
        let complete_len =
            self.rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        String::from_utf8_lossy(self.rest.drain(..complete_len).as_slice()).into_owned()
    }
}

impl Worker {
    /// Reads new metrics. Returns true if there was progress.
    fn read_new(&mut self) -> bool {
        let lines = self.metrics.lines();
        let latest = lines.lines().rev().find_map(|line| serde_json::from_str(line).ok());
        self.latest = latest.or(self.latest);
        latest.is_some()
    }

    /// Formats the progress line. Workers share the data, so the ETA uses their combined
    /// throughput.
    fn message(&self, all_per_s: f64) -> String {
        let Some(Metrics { clock, total_samples, planned_samples, loss, samples_per_s, .. }) =
            self.latest
        else {
            return "starting".into();
        };
        let mut parts = vec![format!("step {}", HumanCount(clock))];
        match planned_samples {
            Some(planned) if planned > 0 => {
                let percent = (100.0 * total_samples as f64 / planned as f64).min(100.0).floor();
                parts.push(format!(
                    "{} of about {} samples ({percent} %)",
                    HumanCount(total_samples),
                    HumanCount(planned)
                ));
            }
            _ => parts.push(format!("{} samples", HumanCount(total_samples))),
        }
        parts.push(format!("{}/s", HumanCount(samples_per_s as u64)));
        parts.extend(loss.map(|loss| format!("loss {loss:.4}")));
        let left = planned_samples.map(|planned| planned.saturating_sub(total_samples));
        if let Some(left) = left.filter(|left| *left > 0 && all_per_s >= 1.0) {
            let eta = Duration::from_secs((left as f64 / all_per_s).round() as u64);
            parts.push(format!("ETA {}", humantime::format_duration(eta)));
        }
        parts.join("  ")
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn worker(pieces: &[&str]) -> Worker {
        let mut metrics = tempfile::NamedTempFile::new().expect("a file");
        let mut progress = Progress::new();
        progress.add("worker-0", metrics.path().into());
        let mut worker = progress.workers.remove(0);
        for piece in pieces {
            metrics.write_all(piece.as_bytes()).expect("written");
            worker.read_new();
        }
        worker
    }

    #[test]
    fn progress_uses_the_last_complete_line_with_samples() {
        let worker = worker(&[
            "{\"clock\":1,\"total_samples\":100,\"loss\":0.5,\"samples_per_s\":50}\n{\"clock\":2,\"total_sam",
            "ples\":200,\"planned_samples\":1000,\"loss\":0.25,\"samples_per_s\":80.4}\n",
            "{\"evaluation\":{\"auc\":0.9}}\nnonsense\n{\"clock\":3",
        ]);
        assert_eq!(
            worker.message(160.0),
            "step 2  200 of about 1,000 samples (20 %)  80/s  loss 0.2500  ETA 5s"
        );
    }

    #[test]
    fn sample_count_covers_only_this_run() {
        let mut progress = Progress::new();
        progress
            .workers
            .push(worker(&["{\"clock\":9,\"total_samples\":900,\"run_samples\":200}\n"]));
        assert_eq!(progress.samples(), 200);
    }

    #[test]
    fn unknown_values_are_omitted() {
        assert_eq!(worker(&["{\"clock\":1"]).message(9.0), "starting");
        let worker = worker(&["{\"clock\":1,\"total_samples\":100,\"loss\":null}\n"]);
        assert_eq!(worker.message(9.0), "step 1  100 samples  0/s");
    }
}
