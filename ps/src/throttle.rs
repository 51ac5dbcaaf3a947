//! Throttles work so that it does not disturb serving: CPU time in 1 ms slices, and network traffic
//! in bytes per second.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum time between yields. Heartbeats and other streams wait for at most this long.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Maximum length of one sleep, so that a throttled task notices when its work becomes urgent.
const SLEEP_MAX: Duration = Duration::from_millis(10);
/// Maximum backlog, in bytes, that urgent sends can impose on later senders.
const DEBT_BYTES_MAX: usize = 16 << 20;

/// Yields to other tasks whenever the current time slice is used up.
#[derive(Debug)]
pub(crate) struct Throttle {
    slice_start: Instant,
}

impl Throttle {
    pub(crate) fn start() -> Self {
        Throttle { slice_start: Instant::now() }
    }

    /// Yields if the time slice has expired. Call this between units of work.
    pub(crate) async fn maybe_yield(&mut self) {
        if self.slice_start.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            self.slice_start = Instant::now();
        }
    }
}

/// Returns the next sleep on the way to `end`, or `None` if `end` has passed or the work has become
/// urgent.
pub(crate) fn next_sleep(end: Instant, is_urgent: impl Fn() -> bool) -> Option<Duration> {
    let left = end.saturating_duration_since(Instant::now());
    (!left.is_zero() && !is_urgent()).then(|| left.min(SLEEP_MAX))
}

/// A shared rate limiter, in bytes per second. Each send delays the next one rather than itself.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// The rate limit. 0 means unlimited.
    bytes_per_s: u64,
    /// Earliest time at which the next send may start.
    next_free: Mutex<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_s: u64) -> Self {
        RateLimiter { bytes_per_s, next_free: Mutex::new(Instant::now()) }
    }

    /// Reserves `bytes` and waits until they may be sent. Returns early as soon as `is_urgent` is
    /// true, but the bytes still delay later senders.
    pub(crate) async fn acquire(&self, bytes: usize, is_urgent: impl Fn() -> bool) {
        if self.bytes_per_s > 0 {
            let at = self.reserve(bytes, Instant::now());
            while let Some(next_sleep) = next_sleep(at, &is_urgent) {
                tokio::time::sleep(next_sleep).await;
            }
        }
    }

    /// Reserves `bytes` at `now` and returns the time at which they may be sent.
    fn reserve(&self, bytes: usize, now: Instant) -> Instant {
        let time = |bytes: usize| Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        let mut next_free = self.next_free.lock();
        let at = now.max(*next_free).min(now + time(DEBT_BYTES_MAX));
        *next_free = at + time(bytes);
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_shared_and_unused_capacity_does_not_accumulate() {
        let limiter = RateLimiter::new(1000);
        let start = *limiter.next_free.lock();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(limiter.reserve(500, start), start);
        assert_eq!(limiter.reserve(100, at(200)), at(500));
        assert_eq!(limiter.reserve(100, at(200)), at(600));
        assert_eq!(limiter.reserve(100, at(5000)), at(5000));
        assert_eq!(limiter.reserve(100, at(5000)), at(5100));
    }

    #[test]
    fn backlog_from_urgent_sends_is_capped() {
        let limiter = RateLimiter::new(DEBT_BYTES_MAX as u64);
        let start = *limiter.next_free.lock();
        for _ in 0..100 {
            limiter.reserve(DEBT_BYTES_MAX, start);
        }
        assert_eq!(limiter.reserve(1, start), start + Duration::from_secs(1));
    }

    #[tokio::test]
    async fn waiter_proceeds_once_it_becomes_urgent() {
        let limiter = RateLimiter::new(1);
        limiter.acquire(1 << 20, || false).await;
        let checks = std::cell::Cell::new(0);
        let is_urgent = || {
            checks.set(checks.get() + 1);
            checks.get() > 3
        };
        // Without urgency, this would wait for twelve days.
        let spent = tokio::time::timeout(Duration::from_secs(60), limiter.acquire(1, is_urgent));
        spent.await.expect("an urgent send does not wait");
    }
}
