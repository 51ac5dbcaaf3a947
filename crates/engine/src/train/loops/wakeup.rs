//! Interrupts a loop's wait for data, so that the program can check the stored network
//! (docs/internals/protocol.md 8.19) or hear of a validation.

use std::time::Duration;

use downpour_client::Session;
use downpour_core::cluster::checkpoint::NetworkCheck;

/// A program that gets its next batch within this time makes the check after that step.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// Whether a loop stops waiting when a checkpoint asks for a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wakeup {
    Off,
    Armed,
    /// The last wait has ended for that reason.
    Woken,
}

/// Waits until a check has been requested, and a little longer.
pub(crate) async fn check_requested(session: &Session) {
    let mut states = session.watch();
    let requested =
        states.wait_for(|state| state.view.requests.network_check == NetworkCheck::Requested);
    let is_requested = requested.await.is_ok();
    if is_requested {
        tokio::time::sleep(IDLE_AFTER).await;
    } else {
        std::future::pending::<()>().await;
    }
}
