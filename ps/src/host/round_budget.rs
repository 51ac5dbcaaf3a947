//! Limits the round contributions buffered across all shards (docs/internals/protocol.md 7.5). Each
//! shard also enforces its own limit.

use std::sync::Arc;

use downpour_core::id::JobId;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};

use crate::host::server_state::ServerState;
use crate::shard::Shard;
use crate::storage::record::{Change, Push, Update};
use crate::storage::rounds::update_cost;

/// Whether a push's contributions fit within the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoundCapacity {
    /// They fit, or the push has none.
    Enough,
    /// They must wait until the rounds of jobs with lower IDs end.
    Later,
    /// The job's own round would exceed the limit. Waiting cannot help, because the round does not
    /// end without this push.
    Never(Rejection),
}

impl ServerState {
    /// Checks whether a push's contributions fit. Concurrent pushes are not counted, so the limit
    /// may be exceeded slightly.
    pub(crate) fn round_capacity(self: &Arc<Self>, job: JobId, push: &Push) -> RoundCapacity {
        let contributes = |update: &&Update| matches!(update.change, Change::Contribution { .. });
        let mut contributions = push.updates.iter().filter(contributes);
        let Some(first) = contributions.next() else { return RoundCapacity::Enough };
        let bytes = update_cost(first) + contributions.map(update_cost).sum::<usize>();
        let bytes_max = self.process.config.contribution_bytes_max;
        // Workers that contribute and then exit during one long round must not fill the server. For
        // shards with a primary elsewhere, that primary drops their contributions.
        if self.usage.rounds.closed() > 0
            && self.usage.rounds.open() + self.usage.rounds.closed() + bytes > bytes_max
        {
            for hosted in self.all() {
                if hosted.round_bytes.closed() > 0 {
                    self.with(&hosted, Shard::drop_closed_contributions);
                }
            }
        }
        if self.usage.rounds.open() + bytes <= bytes_max {
            return RoundCapacity::Enough;
        }
        let replicas = self.all();
        let of_job = replicas.iter().filter(|hosted| hosted.key.job == job);
        if of_job.map(|hosted| hosted.round_bytes.open()).sum::<usize>() + bytes > bytes_max {
            let reason = RejectionReason::RoundTooLarge;
            return RoundCapacity::Never(Rejection { reason, variable: first.variable() });
        }
        // Only wait for jobs with lower IDs, or two jobs could deadlock on each other's rounds.
        if replicas.iter().any(|hosted| hosted.key.job < job && hosted.round_bytes.open() > 0) {
            RoundCapacity::Later
        } else {
            RoundCapacity::Enough
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::JobView;
    use downpour_core::id::SessionId;
    use downpour_core::protocol::dedup::ClosedSessions;

    use super::*;
    use crate::shard::tests::fixture::{COUNTS, changed, context, push_of, rows};
    use crate::shard::{Contact, PushOutcome};
    use crate::test_support::serving_with;

    #[tokio::test]
    async fn oversized_round_is_rejected_and_other_jobs_wait() {
        let (server, _) = serving_with(|config| config.contribution_bytes_max = 700);
        let hosted = server.all().pop().expect("one shard");
        let contributes = |session| {
            let update = rows(COUNTS, 1, &[1, 2], 1.0);
            let change = Change::Contribution { round: 1, gradients: Box::new(update.change) };
            let update = Update { change, ..rows(COUNTS, 1, &[1, 2], 1.0) };
            push_of(SessionId(session), 1, vec![update])
        };
        let plain = push_of(SessionId(9), 1, vec![rows(COUNTS, 1, &[1, 2], 1.0)]);
        let own = hosted.key.job;
        let other = JobId(hosted.key.job.0 + 1);
        let mut taken = 0;
        for session in 1.. {
            if server.round_capacity(own, &contributes(session)) != RoundCapacity::Enough {
                break;
            }
            let push = contributes(session);
            let epoch = hosted.shard.lock().epoch();
            let pushed = server.with(&hosted, |shard| {
                shard.push(context(epoch, 1), push, Contact::Leased, u64::MAX)
            });
            assert!(matches!(pushed, PushOutcome::Logged(ticket) if ticket.rejection.is_none()));
            taken += 1;
        }
        assert!(taken > 1, "several contributions fit");
        let rejection = Rejection { reason: RejectionReason::RoundTooLarge, variable: COUNTS };
        assert_eq!(server.round_capacity(own, &contributes(99)), RoundCapacity::Never(rejection));
        assert_eq!(server.round_capacity(other, &contributes(99)), RoundCapacity::Later);
        let before = JobId(own.0 - 1);
        assert_eq!(
            server.round_capacity(before, &contributes(99)),
            RoundCapacity::Enough,
            "a job with a lower ID never waits"
        );
        assert_eq!(server.round_capacity(own, &plain), RoundCapacity::Enough);
        // The rejected push consumes its sequence number, so the next one has no gap.
        let push = Push { rejection: Some(rejection), ..contributes(99) };
        let epoch = hosted.shard.lock().epoch();
        let pushed = server
            .with(&hosted, |shard| shard.push(context(epoch, 1), push, Contact::Leased, u64::MAX));
        assert!(
            matches!(pushed, PushOutcome::Logged(ticket) if ticket.rejection == Some(rejection))
        );
        let ended = changed(&server.view(own).expect("the job exists"), |view| {
            view.version += 1;
            view.sessions = ClosedSessions { high_water: 1, open: [].into() };
        });
        server.on_view(JobView::clone(&ended));
        assert!(server.usage.rounds.closed() > 0, "the round may still include the contribution");
        assert_eq!(
            server.round_capacity(own, &contributes(99)),
            RoundCapacity::Enough,
            "one session has closed"
        );
        assert_eq!(
            server.usage.rounds.closed(),
            0,
            "the closed session's contribution was dropped"
        );
        server.with(&hosted, Shard::remove);
        assert_eq!(server.usage.rounds.open(), 0, "a dropped replica no longer counts");
    }
}
