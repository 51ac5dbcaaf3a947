//! Keeps the statistics of recent requests, and reports their drift from the training data.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_predict::{Report, Tally};
use parking_lot::Mutex;

use crate::metrics::ModelMetrics;
use crate::model::Model;

/// The period moves in this many steps per length.
const SLICES: u32 = 10;

pub(crate) struct Period {
    length: Duration,
    state: Mutex<State>,
}

/// What a thread has counted, and for which [interface](Model::interface).
#[derive(Default)]
pub(crate) struct ThreadTally(Option<(u64, Tally)>);

impl ThreadTally {
    /// Returns the counts for `model`. They start over if it has other inputs than the last one.
    pub(crate) fn of(&mut self, model: &Model) -> &mut Tally {
        self.0.take_if(|(interface, _)| *interface != model.interface);
        &mut self.0.get_or_insert_with(|| (model.interface, model.predictor.tally())).1
    }
}

#[derive(Default)]
struct State {
    /// The interface that `slices` belong to.
    interface: u64,
    /// What each thread has counted since the last report.
    threads: Vec<Arc<Mutex<ThreadTally>>>,
    /// The start and the counts of each slice, oldest first.
    slices: VecDeque<(Instant, Tally)>,
}

impl Period {
    pub(crate) fn new(length: Duration) -> Self {
        Self { length, state: Mutex::default() }
    }

    /// Returns the tally for a new scoring thread.
    pub(crate) fn add_thread(&self) -> Arc<Mutex<ThreadTally>> {
        let tally = Arc::<Mutex<_>>::default();
        self.state.lock().threads.push(tally.clone());
        tally
    }

    /// Moves the period to `now`, updates the metrics and returns the report. Blocks until the
    /// running batches are done.
    pub(crate) fn report(&self, model: &Model, metrics: &ModelMetrics, now: Instant) -> Report {
        let predictor = &model.predictor;
        let State { interface, threads, slices } = &mut *self.state.lock();
        if std::mem::replace(interface, model.interface) != model.interface {
            slices.clear();
            // A feature that is gone must not keep its alert.
            metrics.drifted.reset();
        }
        slices.retain(|(start, _)| now.duration_since(*start) < self.length);
        let counted = threads.iter().filter_map(|thread| thread.lock().0.take());
        for (_, tally) in counted.filter(|(own, _)| own == interface) {
            match slices.back_mut() {
                Some((start, slice)) if now.duration_since(*start) < self.length / SLICES => {
                    slice.merge(&tally);
                }
                _ => slices.push_back((now, tally)),
            }
        }
        let mut total = predictor.tally();
        slices.iter().for_each(|(_, slice)| total.merge(slice));
        let report = predictor.report(&total);
        publish(&report, metrics);
        report
    }
}

fn publish(report: &Report, metrics: &ModelMetrics) {
    metrics.drift_rows.set(report.rows as i64);
    for (kind, drifts) in [("feature", &report.features), ("score", &report.scores)] {
        for drift in drifts {
            let labels = [kind, &drift.name];
            for (gauges, value) in [
                (&metrics.psi, drift.psi),
                (&metrics.psi_limit, drift.psi_limit),
                (&metrics.missing, Some(drift.missing)),
                (&metrics.training_missing, drift.training_missing),
                (&metrics.unseen, drift.unseen),
                (&metrics.unseen_limit, drift.unseen_limit),
                (&metrics.drifted, Some(drift.drifted.into())),
            ] {
                match value {
                    Some(value) => gauges.with_label_values(&labels).set(value),
                    None => _ = gauges.remove_label_values(&labels),
                }
            }
        }
    }
}
