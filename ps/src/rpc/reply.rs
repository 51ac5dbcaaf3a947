//! Converts state machine results to wire messages.

use downpour_proto::v1;
use downpour_proto::v1::pull_part_response::Result as PullResult;
use downpour_proto::v1::push_part_response::Result as PushResult;

use crate::shard::{NotServed, Redirect, Ticket};

impl From<Redirect> for v1::Redirect {
    fn from(redirect: Redirect) -> Self {
        v1::Redirect { epoch: redirect.epoch.0, primary: redirect.primary.map(Into::into) }
    }
}

fn retry(reason: v1::RetryReason) -> v1::Retry {
    v1::Retry { reason: reason.into() }
}

pub(crate) fn push_not_served(not_served: NotServed) -> PushResult {
    match not_served {
        NotServed::Redirect(redirect) => PushResult::Redirect(redirect.into()),
        NotServed::Retry(reason) => PushResult::Retry(retry(reason)),
    }
}

pub(crate) fn pull_not_served(not_served: NotServed) -> PullResult {
    match not_served {
        NotServed::Redirect(redirect) => PullResult::Redirect(redirect.into()),
        NotServed::Retry(reason) => PullResult::Retry(retry(reason)),
    }
}

pub(crate) fn push_done(ticket: &Ticket) -> PushResult {
    PushResult::Done(v1::PushOutcome {
        lsn: ticket.lsn.0,
        repeated: ticket.duplicate,
        rejection: ticket.rejection.map(Into::into),
        stale_clocks: ticket.staleness.map(|staleness| staleness.clocks),
        stale_records: ticket.staleness.and_then(|staleness| staleness.records),
    })
}

/// Returns the `outcome` label for the push parts counter.
pub(crate) fn outcome(result: &PushResult) -> &'static str {
    match result {
        PushResult::Done(v1::PushOutcome { rejection: Some(_), .. }) => "rejected",
        PushResult::Done(v1::PushOutcome { repeated: true, .. }) => "repeated",
        PushResult::Done(_) => "applied",
        PushResult::Redirect(_) => "redirect",
        PushResult::Retry(_) => "retry",
        PushResult::Gap(_) => "gap",
        PushResult::SessionClosed(_) => "session_closed",
    }
}
