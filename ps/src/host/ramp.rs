//! Serves the slots of a job on the primary of its shard 0 (docs/internals/protocol.md 7.11).

use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_core::cluster::view::JobView;
use downpour_core::id::{PrimaryEpoch, SessionId};
use downpour_core::protocol::ramp::{Ramp, SlotGrant, SlotReport};
use tokio::sync::watch;
use tokio::time::timeout;

/// The longest wait for a slot in one request. The next report makes overdue slots expire.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// A ramp and the requests that wait for it.
#[derive(Debug, Default)]
pub(crate) struct SharedRamp(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    ramp: Ramp,
    epoch: Option<PrimaryEpoch>,
    /// The version of the view whose closed sessions have been removed.
    view_version: u64,
}

impl SharedRamp {
    /// Records a report, and waits for a short time if the session lacks a slot.
    pub(crate) async fn report(
        &self,
        (epoch, view): (PrimaryEpoch, Arc<JobView>),
        session: SessionId,
        report: SlotReport,
    ) -> SlotGrant {
        self.0.send_if_modified(|state| {
            // Another server may have been the primary in between.
            if state.epoch < Some(epoch) {
                *state = State { epoch: Some(epoch), ..State::default() };
            }
            if std::mem::replace(&mut state.view_version, view.version) != view.version {
                state.ramp.remove_closed(|session| view.sessions.contains(session));
            }
            !view.sessions.contains(session) && state.ramp.report(session, report, Instant::now())
        });
        let is_answered = |state: &State| {
            let grant = state.ramp.grant(session);
            !grant.is_limited || grant.granted > report.granted || grant.granted >= report.requested
        };
        _ = timeout(POLL_TIMEOUT, self.0.subscribe().wait_for(is_answered)).await;
        self.0.borrow().ramp.grant(session)
    }
}
