//! Measures recovery time: the time from a server outage until a push sent after it is
//! acknowledged.
//!
//! Every push of the [probe](crate::Probe) touches every shard, so one acknowledgment shows that
//! all of the server's shards have recovered.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::Serialize;

/// The way in which a server became unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The server crashed, and its connections were reset.
    Reset,
    /// The server stopped responding.
    Unresponsive,
}

#[derive(Debug)]
struct Wait {
    outage: Outage,
    since: Instant,
    ended: Option<Instant>,
    reported: bool,
}

/// Records outages and acknowledgments. Shared by all clients.
#[derive(Debug, Default)]
pub struct Acks {
    waits: Mutex<Vec<Wait>>,
    /// The send and acknowledgment time of every push, if recording is enabled.
    pushes: Option<Mutex<Vec<(Instant, Instant)>>>,
}

impl Acks {
    /// Creates a tracker that also records every push, at about 32 bytes each.
    #[must_use]
    pub fn recording() -> Self {
        Acks { pushes: Some(Mutex::default()), ..Acks::default() }
    }

    /// Returns the send and acknowledgment times of the pushes acknowledged since the last call.
    #[must_use]
    pub fn take_pushes(&self) -> Vec<(Instant, Instant)> {
        let pushes = self
            .pushes
            .as_ref()
            .map(|pushes| pushes.lock().unwrap_or_else(PoisonError::into_inner));
        pushes.map(|mut pushes| std::mem::take(&mut *pushes)).unwrap_or_default()
    }

    fn waits(&self) -> MutexGuard<'_, Vec<Wait>> {
        self.waits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an outage that started at `since`.
    pub fn outage(&self, outage: Outage, since: Instant) {
        self.waits().push(Wait { outage, since, ended: None, reported: false });
    }

    /// Records that a push sent at `sent` was acknowledged at `now`.
    pub fn acknowledged(&self, sent: Instant, now: Instant) {
        if let Some(pushes) = &self.pushes {
            pushes.lock().unwrap_or_else(PoisonError::into_inner).push((sent, now));
        }
        let mut waits = self.waits();
        let open = waits.iter_mut().rev().take_while(|wait| wait.ended.is_none());
        open.filter(|wait| wait.since < sent).for_each(|wait| wait.ended = Some(now));
    }

    /// Returns true if no push sent after the latest outage has been acknowledged.
    #[must_use]
    pub fn waiting(&self) -> bool {
        self.waits().last().is_some_and(|wait| wait.ended.is_none())
    }

    /// Returns the recovery times of the outages that ended since the last call.
    #[must_use]
    pub fn take_ended(&self) -> Vec<Duration> {
        let mut waits = self.waits();
        let ended = waits.iter_mut().filter(|wait| !wait.reported).filter_map(|wait| {
            let lasted = wait.ended?.duration_since(wait.since);
            wait.reported = true;
            Some(lasted)
        });
        ended.collect()
    }

    /// Returns recovery time statistics for outages of the given kind.
    #[must_use]
    pub fn recovery(&self, outage: Outage) -> Recovery {
        let waits = self.waits();
        let matching = waits.iter().filter(|wait| wait.outage == outage);
        let ended = matching.filter_map(|wait| Some(wait.ended?.duration_since(wait.since)));
        Recovery::of(ended.collect())
    }
}

/// Recovery time statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Recovery {
    /// Median, in milliseconds.
    pub p50: u64,
    /// Maximum, in milliseconds.
    pub max: u64,
    /// Number of recoveries.
    pub n: usize,
}

impl Recovery {
    fn of(mut waits: Vec<Duration>) -> Self {
        waits.sort_unstable();
        let ms = |at: usize| waits.get(at).map_or(0, |wait| wait.as_millis() as u64);
        Recovery {
            p50: ms(waits.len() / 2),
            max: ms(waits.len().saturating_sub(1)),
            n: waits.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_push_sent_after_the_outage_ends_it() {
        let acks = Acks::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        acks.outage(Outage::Reset, at(100));
        acks.acknowledged(at(99), at(110));
        assert!(acks.waiting());
        acks.acknowledged(at(101), at(150));
        acks.acknowledged(at(102), at(160));
        assert!(!acks.waiting());
        assert_eq!(acks.take_ended(), [Duration::from_millis(50)]);
        assert_eq!(acks.take_ended(), []);
        assert_eq!(acks.recovery(Outage::Reset), Recovery { p50: 50, max: 50, n: 1 });
        assert_eq!(acks.recovery(Outage::Unresponsive).n, 0);
    }

    #[test]
    fn recovery_reports_median_and_maximum() {
        let waits = [5, 1, 9, 2, 7].map(Duration::from_millis).to_vec();
        assert_eq!(Recovery::of(waits), Recovery { p50: 5, max: 9, n: 5 });
        assert_eq!(Recovery::of(Vec::new()), Recovery::default());
    }
}
