//! Counts the pushes that were rejected as non-finite, for the heartbeats
//! (docs/internals/protocol.md 2.11). Accepted pushes cost nothing here: sequence numbers are
//! contiguous, so a gap between two rejections shows them.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::{JobId, SessionId, ShardId, VariableId};
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::host::hosted::ShardKey;

/// Maximum number of sessions per heartbeat. The others are reported later.
const SESSIONS_MAX: usize = 16;
/// Maximum number of clocks per session and heartbeat.
const CLOCKS_MAX: usize = 1024;

/// The non-finite pushes of the open sessions.
#[derive(Debug, Default)]
pub(crate) struct NonFinitePushes(Mutex<BTreeMap<(JobId, SessionId), Rejections>>);

#[derive(Debug, Default)]
struct Rejections {
    shards: BTreeMap<ShardId, Streak>,
    /// What the next heartbeat reports, apart from `clocks`.
    report: v1::NonFinitePushes,
    clocks: BTreeSet<u64>,
}

/// A run of consecutive pushes that one shard rejected.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    /// The sequence number and clock of the last push.
    sequence: u64,
    clock: u64,
    /// Number of clocks in the run. A worker may send several pushes per step.
    steps: u32,
    /// Number of pushes with the last clock. A worker may never advance its clock.
    repeats: u32,
}

impl NonFinitePushes {
    /// Records a rejected push that is not a duplicate.
    pub(crate) fn record(
        &self,
        (key, session): (ShardKey, SessionId),
        (sequence, clock): (u64, u64),
        variable: VariableId,
    ) {
        let mut sessions = self.0.lock();
        let Rejections { shards, report, clocks } = sessions.entry((key.job, session)).or_default();
        let streak = shards.entry(key.shard).or_default();
        if clock < streak.clock {
            report.clock_reset = true;
            clocks.clear();
        }
        let (steps, repeats) = match streak.steps > 0 && sequence == streak.sequence + 1 {
            true if clock == streak.clock => (streak.steps, streak.repeats.saturating_add(1)),
            true => (streak.steps.saturating_add(1), 1),
            false => (1, 1),
        };
        *streak = Streak { sequence, clock, steps, repeats };
        (report.variable, report.streak) = (variable.0, report.streak.max(steps).max(repeats));
        if clocks.len() < CLOCKS_MAX {
            clocks.insert(clock);
        }
    }

    /// Returns what was recorded since the last call, and forgets the sessions that have ended.
    pub(crate) fn take(
        &self,
        is_open: impl Fn(JobId, SessionId) -> bool,
    ) -> Vec<v1::NonFinitePushes> {
        let mut sessions = self.0.lock();
        sessions.retain(|&(job, session), _| is_open(job, session));
        let changed = sessions.iter_mut().filter(|(_, one)| !one.clocks.is_empty());
        let reports = changed.take(SESSIONS_MAX).map(|((job, session), one)| v1::NonFinitePushes {
            job: job.0,
            session: session.0,
            clocks: std::mem::take(&mut one.clocks).into_iter().collect(),
            ..std::mem::take(&mut one.report)
        });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports pushes given as (shard, sequence, clock).
    fn report(pushes: impl IntoIterator<Item = (u32, u64, u64)>) -> (u32, Vec<u64>, bool) {
        let rejected = NonFinitePushes::default();
        for (shard, sequence, clock) in pushes {
            let key = ShardKey { job: JobId(1), shard: ShardId(shard) };
            rejected.record((key, SessionId(1)), (sequence, clock), VariableId(1));
        }
        let report = rejected.take(|_, _| true).remove(0);
        assert!(rejected.take(|_, _| true).is_empty(), "nothing is reported twice");
        (report.streak, report.clocks, report.clock_reset)
    }

    #[test]
    fn nonfinite_pushes_are_counted_in_steps() {
        assert_eq!(report((0..64).map(|shard| (shard, 1, 7))), (1, vec![7], false));
        let twice_per_step = (0..6).map(|push| (0, push + 1, push / 2));
        assert_eq!(report(twice_per_step), (3, vec![0, 1, 2], false));
        assert_eq!(report([(0, 1, 1), (0, 3, 3), (0, 5, 5)]), (1, vec![1, 3, 5], false));
    }

    #[test]
    fn nonfinite_streak_does_not_depend_on_the_clock() {
        assert_eq!(report((1..=5).map(|push| (0, push, 0))).0, 5);
        assert_eq!(report((1..=5).map(|push| (0, push, push * 1000))).0, 5);
        assert_eq!(report((1..=5).map(|push| (0, push, 9 - push))), (5, vec![4], true));
    }
}
