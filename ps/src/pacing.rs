//! Paces snapshot transfers and checkpoints, so that they use the capacity that training leaves
//! free (docs/internals/protocol.md 5).
//!
//! [`controller`] makes the decisions. This module feeds it from the latency histograms, which
//! requests update anyway, and does the waiting.

mod controller;

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::metrics::ServerMetrics;
pub(crate) use controller::Work;
use controller::{Controller, Requests};

/// Maximum length of one sleep, so that waiting work notices when it becomes urgent.
const SLEEP_MAX: Duration = Duration::from_millis(10);

/// Paces all background work of one process.
#[derive(Debug)]
pub(crate) struct Pacer {
    controller: Mutex<Controller>,
    /// Held by the one transfer of low priority that runs while the server is busy.
    turn: Semaphore,
    metrics: ServerMetrics,
}

impl Pacer {
    /// Creates a pacer that sends at most `ceiling` bytes per second, or any amount if it is 0.
    pub(crate) fn new(ceiling: u64, metrics: ServerMetrics) -> Self {
        let controller = Mutex::new(Controller::new(ceiling, Instant::now()));
        Pacer { controller, turn: Semaphore::new(1), metrics }
    }

    fn requests(&self) -> Requests {
        let metrics = &self.metrics;
        let mut requests = Requests::default();
        for latency in [&metrics.pull_seconds, &metrics.push_seconds, &metrics.replicate_seconds] {
            requests.count += latency.get_sample_count();
            requests.seconds += latency.get_sample_sum();
        }
        requests
    }

    /// Precedes the first sample after a time without any.
    pub(crate) fn restart(&self) {
        let requests = self.requests();
        self.controller.lock().restart(Instant::now(), requests);
    }

    /// Passes the latest requests to the controller. Call this about every 100 ms. Returns false if
    /// that may stop until the next request.
    pub(crate) fn sample(&self) -> bool {
        let metrics = &self.metrics;
        let requests = self.requests();
        let mut controller = self.controller.lock();
        let now = Instant::now();
        controller.sample(now, requests);
        metrics.background_budget.set(controller.budget(now));
        metrics.training_slowdown.set(controller.slowdown());
        controller.remembers_requests()
    }

    /// Waits until no other caller holds the returned permit, the server is idle, or `is_exempt`.
    ///
    /// Every push to a shard is retained for as long as its transfer lasts. Transfers that share a
    /// small budget therefore cost less in sequence than in parallel.
    pub(crate) async fn take_turn(
        &self,
        is_exempt: impl Fn() -> bool,
    ) -> Option<SemaphorePermit<'_>> {
        let exempt = async {
            while !is_exempt() && !self.is_idle() {
                tokio::time::sleep(10 * SLEEP_MAX).await;
            }
        };
        tokio::select! {
            biased;
            permit = self.turn.acquire() => permit.ok(),
            () = exempt => None,
        }
    }

    fn is_idle(&self) -> bool {
        self.controller.lock().is_idle()
    }

    /// Accounts for `work` and waits until the next chunk is due, or until `is_urgent`.
    pub(crate) async fn pace(&self, work: Work, is_urgent: impl Fn() -> bool) {
        // Heartbeats and other streams share this thread.
        tokio::task::yield_now().await;
        for sleep in self.sleeps(work, is_urgent) {
            tokio::time::sleep(sleep).await;
        }
    }

    /// Like [`Pacer::pace`], for work on a blocking thread.
    pub(crate) fn pace_blocking(&self, work: Work, is_urgent: impl Fn() -> bool) {
        self.sleeps(work, is_urgent).for_each(std::thread::sleep);
    }

    fn sleeps(&self, work: Work, is_urgent: impl Fn() -> bool) -> impl Iterator<Item = Duration> {
        let due = self.controller.lock().charge(Instant::now(), work);
        let label = [work.priority.name()];
        self.metrics.background_bytes.with_label_values(&label).inc_by(work.sent_bytes as u64);
        let waited = self.metrics.background_wait_seconds.with_label_values(&label);
        std::iter::from_fn(move || {
            let sleep = due.saturating_duration_since(Instant::now()).min(SLEEP_MAX);
            (!sleep.is_zero() && !is_urgent()).then_some(sleep)
        })
        .inspect(move |sleep| waited.inc_by(sleep.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use downpour_core::cluster::priority::Priority;
    use downpour_node::metrics::Registry;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn waiter_proceeds_once_it_becomes_urgent() {
        let pacer = Pacer::new(1, ServerMetrics::new(&Registry::new()));
        let priority = Priority::Drain;
        let took = Duration::ZERO;
        let work = Work { priority, took, sent_bytes: 1 << 20, behind: false };
        pacer.pace(work, || false).await;
        let checks = Cell::new(0);
        // Without urgency, this would wait for twelve days.
        let paced = pacer.pace(work, || checks.replace(checks.get() + 1) == 3);
        tokio::time::timeout(Duration::from_secs(60), paced).await.expect("it stops waiting");
        assert_eq!(checks.get(), 4);
    }

    #[tokio::test]
    async fn transfers_take_turns_only_while_the_server_is_busy() {
        let pacer = Pacer::new(0, ServerMetrics::new(&Registry::new()));
        let starts = |is_exempt| pacer.take_turn(move || is_exempt).now_or_never().is_some();
        let first = pacer.take_turn(|| false).await;
        assert!(starts(false), "the server is idle");
        pacer.metrics.push_seconds.observe(10.0);
        pacer.sample();
        assert!(!starts(false) && starts(true));
        drop(first);
        assert!(starts(false));
    }
}
