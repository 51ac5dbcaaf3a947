//! Runs the checks of checkpoint locations that the leader requests in its heartbeat responses.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_checkpoint::Error;
use downpour_checkpoint::store::{Access, Store};
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::host::server_state::ServerState;

/// The requested checks.
#[derive(Debug, Default)]
pub(crate) struct StoreChecks {
    /// The problem that each check found, by ID. `None` while the check is running.
    problems: Mutex<BTreeMap<u64, Option<String>>>,
    /// Notified when a check finishes, so that its result is sent at once.
    pub(crate) finished: Notify,
}

impl StoreChecks {
    /// Returns the results of the finished checks.
    pub(crate) fn results(&self) -> Vec<v1::StoreCheckResult> {
        let result = |(&id, problem): (&u64, &Option<String>)| {
            Some(v1::StoreCheckResult { id, problem: problem.clone()? })
        };
        self.problems.lock().iter().filter_map(result).collect()
    }
}

/// Starts the checks that are new, and forgets those that are no longer requested.
pub(crate) fn update(server: &Arc<ServerState>, requested: Vec<v1::StoreCheck>) {
    let mut problems = server.store_checks.problems.lock();
    problems.retain(|id, _| requested.iter().any(|check| check.id == *id));
    for check in requested {
        if problems.contains_key(&check.id) {
            continue;
        }
        problems.insert(check.id, None);
        let owner = Arc::clone(server);
        server.spawn("store check", async move {
            let problem = match run(&check).await {
                Ok(true) => String::new(),
                Ok(false) | Err(Error::Missing(_)) => format!(
                    "{}: this is not the same storage as on the coordinator; mount one shared \
                     directory on all of them, or give them the same endpoint and account",
                    check.uri
                ),
                Err(error) => error.to_string(),
            };
            let checks = &owner.store_checks;
            checks.problems.lock().entry(check.id).and_modify(|known| *known = Some(problem));
            checks.finished.notify_one();
        });
    }
}

/// Returns true if this server sees the object of the check.
async fn run(check: &v1::StoreCheck) -> Result<bool, Error> {
    let access = if check.write { Access::Write } else { Access::Read };
    Store::connect(&check.uri, access).await?.exists(&check.object).await
}
