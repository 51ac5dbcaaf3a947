//! Refuses the requests that would wait too long, so that an overloaded server stays useful.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_node::metrics::IntCounter;
use http::StatusCode;
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::metrics::Metrics;

/// This many requests may always wait, so that a few clients of a slow model are never refused.
const WAITING_MIN: usize = 3;

/// The unanswered requests of one or more threads.
pub(crate) struct Backlog {
    waiting: Mutex<Waiting>,
    abandoned: IntCounter,
}

struct Waiting {
    limit: Duration,
    threads: usize,
    arrivals: u64,
    /// The time at which each request arrived, and the length that the queue had with it.
    requests: BTreeMap<u64, (Instant, usize)>,
}

impl Waiting {
    fn enter(&mut self, now: Instant) -> u64 {
        self.arrivals += 1;
        self.requests.insert(self.arrivals, (now, self.requests.len() + 1));
        self.arrivals
    }

    /// Returns true if a new request would exceed the limit, at the pace of the oldest one.
    fn is_too_long(&self, now: Instant) -> bool {
        let Some(&(arrival, places)) = self.requests.values().next() else { return false };
        let waited = now.saturating_duration_since(arrival);
        // At the start of a burst, the oldest request says nothing about the pace.
        waited > self.limit / 2
            && self.requests.len() >= self.threads + WAITING_MIN
            && waited.mul_f64(self.requests.len() as f64 / places as f64) > self.limit
    }
}

/// A request's place in the backlog. Its handler is dropped when the client leaves.
struct Place<'a> {
    backlog: &'a Backlog,
    number: u64,
    is_answered: bool,
}

impl Place<'_> {
    fn finish(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.backlog.waiting.lock().requests.remove(&self.number);
        if !self.is_answered {
            self.backlog.abandoned.inc();
        }
    }
}

impl Backlog {
    pub(crate) fn new(limit_ms: u64, threads: usize, metrics: &Metrics) -> Self {
        let limit = Duration::from_millis(limit_ms);
        let waiting = Waiting { limit, threads, arrivals: 0, requests: BTreeMap::new() };
        Self { waiting: waiting.into(), abandoned: metrics.abandoned.clone() }
    }

    /// Fails if a new request would wait too long. Call it before decoding, which can cost as much
    /// as scoring.
    pub(crate) fn admit(&self) -> Result<()> {
        if self.waiting.lock().is_too_long(Instant::now()) {
            let message =
                "the request would wait too long (--queue-ms); retry later, or add servers";
            return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, message));
        }
        Ok(())
    }

    /// Counts a request as waiting until it has its `answer`.
    pub(crate) async fn wait_for<T>(&self, answer: impl Future<Output = T>) -> T {
        let number = self.waiting.lock().enter(Instant::now());
        let place = Place { backlog: self, number, is_answered: false };
        let answer = answer.await;
        place.finish();
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_keeps_the_thread_busy_and_the_wait_short() {
        let limit = Duration::from_millis(250);
        let mut waiting = Waiting { limit, threads: 1, arrivals: 0, requests: BTreeMap::new() };
        let start = Instant::now();
        for tick in 0..9000 {
            let now = start + Duration::from_millis(tick);
            if !waiting.is_too_long(now) {
                waiting.enter(now);
            }
            if tick.is_multiple_of(3) {
                let (_, (arrival, _)) = waiting.requests.pop_first().unwrap();
                assert!(now - arrival < 2 * limit);
            }
        }
    }
}
