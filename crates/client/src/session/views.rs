//! Waits for a session's view of the job to show what the coordinators have committed.

use downpour_core::cluster::view::JobView;
use tokio::time::{sleep, timeout};

use crate::Error;
use crate::session::{Session, VIEW_TIMEOUT};

impl Session {
    /// Waits until this client has received `version` or later of the job's metadata (its view).
    pub(super) async fn wait_for_version(&self, version: u64) -> Result<(), Error> {
        let goal = format!("reach version {version}");
        self.wait_for_view(|view| view.version >= version, &goal).await
    }

    /// Waits until this client's view meets a condition that the coordinators have committed.
    pub(super) async fn wait_for_view(
        &self,
        is_met: impl Fn(&JobView) -> bool,
        goal: &str,
    ) -> Result<(), Error> {
        let within = self.0.options.deadline;
        let mut watch = self.watch();
        let seen = watch.wait_for(|state| is_met(&state.view) || state.deleted);
        // The watched coordinator may be partitioned from the one that responded.
        let refresh = async {
            loop {
                sleep(VIEW_TIMEOUT).await;
                self.0.watched.refresh();
            }
        };
        let seen = async {
            tokio::select! {
                seen = seen => seen.is_ok_and(|state| state.deleted),
                () = refresh => false,
            }
        };
        match timeout(within, seen).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(Error::JobDeleted),
            Err(_) => {
                let last = format!("the view of the job did not {goal}");
                Err(Error::Deadline { what: "watch the job", timeout: within, last })
            }
        }
    }
}
