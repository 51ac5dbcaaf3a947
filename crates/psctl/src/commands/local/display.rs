//! Shows the progress of any workers, as the coordinators report it.

use std::time::Duration;

use downpour_client::Coordinators;
use downpour_proto::v1;
use serde_json::Value;
use tokio::sync::oneshot;

use crate::output::{Format, count, plural};
use crate::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the validation results that the workers have recorded so far, in order.
pub(super) type Recorded<'a> = &'a (dyn Fn() -> Vec<Value> + Sync);

/// Shows progress and validation results while `work` runs.
///
/// The coordinators keep only the latest validation. `recorded` supplies those that were replaced
/// between two polls.
pub(crate) fn during<T>(
    coordinators: &str,
    format: Format,
    recorded: Recorded,
    work: impl FnOnce() -> T,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let coordinators = runtime.block_on(async { Coordinators::parse(coordinators) })?;
    let (stop, stopped) = oneshot::channel::<()>();
    let mut display = Display { progress: Progress::new(format), recorded, validation: None };
    // A thread of its own, so that slow coordinators do not delay the supervision of the workers.
    let show = move || {
        let follow = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if let Ok(cluster) = coordinators.cluster().await {
                    display.update(&cluster.jobs);
                }
            }
        };
        runtime.block_on(async {
            tokio::select! {
                _ = stopped => {}
                () = follow => {}
            }
        });
        display.show_validations(recorded());
    };
    Ok(std::thread::scope(|scope| {
        scope.spawn(show);
        let result = work();
        drop(stop);
        result
    }))
}

struct Display<'a> {
    progress: Progress,
    recorded: Recorded<'a>,
    /// The number of the last validation that was shown.
    validation: Option<u64>,
}

impl Display<'_> {
    fn update(&mut self, jobs: &[v1::JobStatus]) {
        let Some((job, totals)) = jobs.iter().rev().find_map(|job| Some((job, Totals::of(job)?)))
        else {
            // Workers report no progress once the job has restored its best checkpoint.
            if self.validation.is_some() {
                let latest = jobs.iter().rev().find_map(latest_validation);
                self.show_validations((self.recorded)().into_iter().chain(latest));
            }
            return;
        };
        self.progress.set_detail(totals.detail());
        match totals.tasks {
            Some((done, total)) => self.progress.set("trained", done, total, "tasks"),
            None => self.progress.set("trained", totals.samples, None, "samples"),
        }
        let Some(latest) = latest_validation(job) else { return };
        let number = number(&latest);
        if number < self.validation {
            // The job has moved on to other data, or this is another job.
            self.validation = None;
        }
        if number > self.validation {
            self.show_validations((self.recorded)().into_iter().chain([latest]));
        }
    }

    /// Prints the results that are newer than the last one shown.
    fn show_validations(&mut self, results: impl IntoIterator<Item = Value>) {
        for result in results {
            if number(&result) > self.validation {
                self.validation = number(&result);
                self.progress.print(&describe(&result));
            }
        }
    }
}

/// The progress of the workers that are training a job.
struct Totals {
    workers: usize,
    /// The finished tasks and all tasks, over all epochs, if the workers use the task queue. The
    /// total is unknown if they may stop early.
    tasks: Option<(u64, Option<u64>)>,
    clock: u64,
    samples: u64,
    samples_per_s: f64,
    loss: Option<f64>,
}

impl Totals {
    /// Returns `None` until a worker trains.
    fn of(job: &v1::JobStatus) -> Option<Self> {
        let is_worker = |session: &&v1::SessionView| session.kind() == v1::SessionKind::Worker;
        let workers: Vec<_> = job.sessions.iter().filter(is_worker).collect();
        let uses_queue =
            workers.iter().any(|worker| worker.tasks_leased > 0 || worker.tasks_done > 0);
        let has_end = |worker: &&v1::SessionView| {
            worker.progress.as_ref().is_none_or(|report| !report.may_stop_early)
        };
        let tasks = job.task_queue.as_ref().filter(|_| uses_queue).and_then(|queue| {
            let plan = queue.plan.as_ref().filter(|_| queue.stream.is_none())?;
            let total = plan.epochs.saturating_mul(plan.tasks.into());
            Some((queue.tasks_done, workers.iter().all(has_end).then_some(total)))
        });
        let reports = workers.iter().filter_map(|worker| worker.progress.as_ref());
        let reports: Vec<_> = reports.filter(|report| report.clock > 0).collect();
        let losses = reports.iter().map(|report| report.loss).filter(|loss| loss.is_finite());
        let losses: Vec<f64> = losses.collect();
        (tasks.is_some() || !reports.is_empty()).then(|| Self {
            workers: workers.len(),
            tasks,
            clock: reports.iter().map(|report| report.clock).max().unwrap_or(0),
            samples: reports.iter().map(|report| report.samples).sum(),
            samples_per_s: reports.iter().map(|report| report.samples_per_s).sum(),
            loss: (!losses.is_empty()).then(|| losses.iter().sum::<f64>() / losses.len() as f64),
        })
    }

    /// Returns the text after the amount of work. A narrow terminal cuts off its end.
    fn detail(&self) -> String {
        let mut parts = Vec::from_iter(self.loss.map(|loss| format!("loss {loss:.4}")));
        if self.clock > 0 {
            if self.tasks.is_some() {
                parts.push(format!("{} samples/s", count(self.samples_per_s as u64)));
            }
            // A validation names the steps of the whole job.
            parts.push(format!("worker step {}", count(self.clock)));
        }
        parts.push(plural(self.workers, "worker"));
        parts.join(", ")
    }
}

/// Returns the job's latest line of `evaluations.jsonl`.
fn latest_validation(job: &v1::JobStatus) -> Option<Value> {
    let state = &job.task_queue.as_ref()?.validation.as_ref()?.state;
    let mut state: Value = serde_json::from_str(state).ok()?;
    Some(state.get_mut("last")?.take()).filter(|result| number(result).is_some())
}

/// Returns the number of a validation result, counted from 1.
pub(super) fn number(result: &Value) -> Option<u64> {
    result["validation"].as_u64()
}

fn describe(result: &Value) -> String {
    let number = |name: &str| count(result[name].as_u64().unwrap_or(0));
    let metric = result["monitor"].as_str().unwrap_or_default();
    let mut parts = vec![
        format!("validation {}", number("validation")),
        format!("step {}", number("job_steps")),
        format!("epoch {}", number("epoch")),
        match result["value"].as_f64() {
            Some(value) => format!("{metric} {value:.5}"),
            None => format!("{metric} is undefined on the validation data"),
        },
    ];
    let loss = result["logloss"].as_f64().filter(|_| metric != "logloss");
    parts.extend(loss.map(|loss| format!("logloss {loss:.5}")));
    let scale = result["lr_scale"].as_f64().filter(|scale| *scale != 1.0);
    parts.extend(scale.map(|scale| format!("learning rate x {}", scale as f32)));
    parts.extend((result["best"] == true).then(|| "best".into()));
    parts.extend((result["stop"] == true).then(|| "stopping early".into()));
    parts.join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(kind: v1::SessionKind, clock: u64, loss: f64) -> v1::SessionView {
        let progress = v1::WorkerProgress {
            clock,
            samples: 100,
            samples_per_s: 800.0,
            loss,
            ..Default::default()
        };
        v1::SessionView { kind: kind.into(), progress: Some(progress), ..Default::default() }
    }

    #[test]
    fn totals_cover_the_workers_that_have_reported() {
        use v1::SessionKind::{Evaluator, Worker};
        let sessions = vec![session(Evaluator, 9, 9.0), session(Worker, 0, 0.0)];
        let mut job = v1::JobStatus { sessions, ..Default::default() };
        assert!(Totals::of(&job).is_none());

        job.sessions.extend([session(Worker, 7, 0.25), session(Worker, 5, f64::NAN)]);
        let totals = Totals::of(&job).unwrap();
        assert_eq!((totals.tasks, totals.samples), (None, 200));
        assert_eq!(totals.detail(), "loss 0.2500, worker step 7, 3 workers");

        let plan = v1::TaskQueuePlan { tasks: 4, epochs: 3, ..Default::default() };
        job.task_queue =
            Some(v1::TaskQueueView { plan: Some(plan), tasks_done: 5, ..Default::default() });
        job.sessions[2].tasks_leased = 1;
        let totals = Totals::of(&job).unwrap();
        assert_eq!(totals.tasks, Some((5, Some(12))));
        assert_eq!(totals.detail(), "loss 0.2500, 1,600 samples/s, worker step 7, 3 workers");

        job.sessions[2].progress.as_mut().unwrap().may_stop_early = true;
        assert_eq!(Totals::of(&job).unwrap().tasks, Some((5, None)));
    }
}
