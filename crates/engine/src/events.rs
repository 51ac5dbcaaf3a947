//! The metric events that a worker emits while it trains.
//!
//! The engine does not know who reads them. An experiment tracker, for example, passes a function
//! to [`Events::subscribe`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use downpour_core::cluster::view::JobView;
use downpour_model::ModelSpec;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

/// The name of the curve that every [`Interval`] has a point of.
pub const THROUGHPUT: &str = "worker_samples_per_s";

/// Something that has happened in this process's part of a job.
#[derive(Clone, Debug)]
pub enum MetricEvent {
    /// A training loop is about to take its first step.
    LoopStarted(Box<LoopStart>),
    /// The gradients of a step have been computed.
    Stepped {
        /// The number of steps that the job has trained, as far as this process knows.
        clock: u64,
        /// The [steps of all workers together](crate::Job::trained_steps), including this one.
        job_steps: u64,
    },
    /// A [logging interval](crate::TrainBuilder::log_every) has ended.
    Interval(Interval),
    /// A window of a stream's quality has closed.
    StreamWindow(StreamWindow),
    /// This worker has validated the model for the job.
    Validated {
        /// The number of steps that the job has trained.
        clock: u64,
        /// The metrics by name, as the caller has reported them.
        report: Value,
        /// Whether the score is the best so far.
        is_best: bool,
    },
    /// The job has recorded a validation. Every worker that is in the loop emits this, whichever
    /// of them has validated.
    ValidationRecorded {
        /// The [steps of all workers together](crate::Job::trained_steps) before the validation.
        job_steps: u64,
        /// The line of `evaluations.jsonl`.
        result: Value,
    },
    /// This process has evaluated the job's model outside of a validation.
    Evaluated {
        /// The metrics by name.
        report: Value,
    },
    /// The session is about to close, and waits for the subscribers. This can happen again if
    /// closing fails.
    Leaving {
        /// True after a failure or a stop signal, when other workers wait for the session's tasks.
        is_hurried: bool,
    },
    /// This process has left the job. It is emitted once.
    Left(Outcome),
}

/// What a training loop starts with.
#[derive(Clone, Debug)]
pub struct LoopStart {
    /// The number of steps before the loop's first.
    pub clock: u64,
    /// The job's shards, consistency mode, variables and optimizers.
    pub job: JobView,
    /// The job's model.
    pub model: ModelSpec,
    /// The source of the job's warm start, if this process has named one.
    pub warm_start: Option<String>,
    /// `None` if the caller reads the data.
    pub settings: Option<LoopSettings>,
}

/// How a training loop reads its data.
#[derive(Clone, Debug)]
pub struct LoopSettings {
    /// The paths of the data, if it has any.
    pub paths: Option<Vec<String>>,
    /// The number of samples in a batch.
    pub batch_size: usize,
    /// The total number of epochs.
    pub epochs: u64,
    /// Whether each epoch shuffles the rows.
    pub shuffle: bool,
    /// The shuffle seed.
    pub seed: u64,
    /// `None` if the loop chooses its depth.
    pub pipeline_depth: Option<usize>,
}

/// This worker's steps in one logging interval. A mean is `None` if no step has had a value.
#[derive(Clone, Copy, Debug)]
pub struct Interval {
    /// The number of steps that the job has trained at the end of the interval.
    pub clock: u64,
    /// The progress in epochs, or `None` if the loop has none.
    pub epoch: Option<f64>,
    /// The mean loss of the samples.
    pub loss: Option<f64>,
    /// The highest learning rate of a table in the last step.
    pub lr_table: f32,
    /// The highest learning rate of a dense variable in the last step.
    pub lr_dense: f32,
    /// The mean L2 norm of a step's gradients for all tables.
    pub gradient_norm_tables: Option<f64>,
    /// The mean L2 norm of a step's gradients for all dense variables.
    pub gradient_norm_dense: Option<f64>,
    /// The mean number of records that a shard applied between a pull and its push.
    pub staleness: Option<f64>,
    /// This worker's throughput.
    pub samples_per_s: f64,
}

impl Interval {
    /// Returns the points of the training curves, under the names that all trackers use.
    #[must_use]
    pub fn values(&self) -> [(&'static str, Option<f64>); 8] {
        [
            ("loss", self.loss),
            ("epoch", self.epoch),
            ("lr_table", Some(self.lr_table.into())),
            ("lr_dense", Some(self.lr_dense.into())),
            ("gradient_norm_tables", self.gradient_norm_tables),
            ("gradient_norm_dense", self.gradient_norm_dense),
            ("staleness", self.staleness),
            (THROUGHPUT, Some(self.samples_per_s)),
        ]
    }
}

/// How well the model has predicted one window of a stream, before it was trained on it.
#[derive(Clone, Copy, Debug)]
pub struct StreamWindow {
    /// The mean log loss.
    pub log_loss: Option<f64>,
    /// The area under the ROC curve.
    pub auc: Option<f64>,
    /// The mean prediction divided by the mean label.
    pub calibration: Option<f64>,
    /// The number of records that have yet to be trained.
    pub lag_records: u64,
    /// The time by which training is behind the stream.
    pub lag_seconds: Option<f64>,
    /// True on the one worker whose request has closed the window.
    pub is_own: bool,
}

impl StreamWindow {
    /// Returns the points of the stream's curves, under the names that all trackers use.
    #[must_use]
    pub fn values(&self) -> [(&'static str, Option<f64>); 5] {
        [
            ("stream/log_loss", self.log_loss),
            ("stream/auc", self.auc),
            ("stream/calibration", self.calibration),
            ("stream/lag_records", Some(self.lag_records as f64)),
            ("stream/lag_seconds", self.lag_seconds),
        ]
    }
}

/// How a process has left its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has finished without an error.
    Finished,
    /// It has received a stop signal.
    Stopped,
    /// It has failed, or has dropped the job without finishing it.
    Failed,
}

type Subscriber = Box<dyn Fn(&MetricEvent) + Send + Sync>;

/// Passes this process's events to their subscribers. Returned by
/// [`Job::events`](crate::Job::events). Clones share the subscribers.
#[derive(Clone, Default)]
pub struct Events(Arc<Shared>);

#[derive(Default)]
struct Shared {
    subscribers: RwLock<Vec<Subscriber>>,
    stop: CancellationToken,
    has_failed: AtomicBool,
    has_ended: Mutex<bool>,
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

impl Events {
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self(Arc::new(Shared { stop, ..Shared::default() }))
    }

    /// Calls `subscriber` with every later event, on the thread that emits it.
    ///
    /// That thread may hold the engine's locks or drive its network, so the subscriber must not
    /// call the job. It may block only for [`MetricEvent::Leaving`] and [`MetricEvent::Left`].
    pub fn subscribe(&self, subscriber: impl Fn(&MetricEvent) + Send + Sync + 'static) {
        self.0.subscribers.write().push(Box::new(subscriber));
    }

    pub(crate) fn emit(&self, event: &MetricEvent) {
        self.0.subscribers.read().iter().for_each(|subscriber| subscriber(event));
    }

    /// Makes this process leave with [`Outcome::Failed`], even if it finishes the job properly.
    pub fn mark_failed(&self) {
        self.0.has_failed.store(true, Ordering::Relaxed);
    }

    /// Emits [`MetricEvent::Left`] unless that has happened, and exports the remaining traces.
    /// [`Job::finish`](crate::Job::finish) does this itself. Call it if that does not return.
    pub fn end(&self) {
        // A second caller waits for the subscribers too, because the process may exit next.
        let mut has_ended = self.0.has_ended.lock();
        if !std::mem::replace(&mut *has_ended, true) {
            self.emit(&MetricEvent::Left(self.outcome()));
        }
        downpour_node::trace::flush();
    }

    pub(crate) fn outcome(&self) -> Outcome {
        if self.0.has_failed.load(Ordering::Relaxed) {
            Outcome::Failed
        } else if self.0.stop.is_cancelled() {
            Outcome::Stopped
        } else {
            Outcome::Finished
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(is_stopped: bool, has_failed: bool) -> Vec<Outcome> {
        let stop = CancellationToken::new();
        let events = Events::new(stop.clone());
        let (sender, received) = std::sync::mpsc::channel();
        events.subscribe(move |event| {
            if let MetricEvent::Left(outcome) = event {
                sender.send(*outcome).unwrap();
            }
        });
        if is_stopped {
            stop.cancel();
        }
        if has_failed {
            events.mark_failed();
        }
        events.end();
        // A job does this when it is dropped.
        events.mark_failed();
        events.end();
        received.try_iter().collect()
    }

    #[test]
    fn process_leaves_once_with_its_first_outcome() {
        assert_eq!(outcomes(false, false), [Outcome::Finished]);
        assert_eq!(outcomes(true, false), [Outcome::Stopped]);
        assert_eq!(outcomes(true, true), [Outcome::Failed]);
    }
}
