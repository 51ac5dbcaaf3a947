//! Keeps the statistics of recent requests, and reports their drift from the training data.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_predict::{Predictor, Report, Tally};
use parking_lot::Mutex;

use crate::metrics::ModelMetrics;

/// The window moves in this many steps per length.
const SLICES: u32 = 10;

pub(crate) struct Window {
    length: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// What each thread has counted since the last report.
    threads: Vec<Arc<Mutex<Option<Tally>>>>,
    /// The start and the counts of each slice, oldest first.
    slices: VecDeque<(Instant, Tally)>,
}

impl Window {
    pub(crate) fn new(length: Duration) -> Self {
        Self { length, state: Mutex::default() }
    }

    /// Returns the tally for a new scoring thread.
    pub(crate) fn add_thread(&self) -> Arc<Mutex<Option<Tally>>> {
        let tally = Arc::<Mutex<_>>::default();
        self.state.lock().threads.push(tally.clone());
        tally
    }

    /// Moves the window to `now`, updates the metrics and returns the report. Blocks until the
    /// running batches are done.
    pub(crate) fn report(
        &self,
        predictor: &Predictor,
        metrics: &ModelMetrics,
        now: Instant,
    ) -> Report {
        let State { threads, slices } = &mut *self.state.lock();
        slices.retain(|(start, _)| now.duration_since(*start) < self.length);
        for tally in threads.iter().filter_map(|thread| thread.lock().take()) {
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
