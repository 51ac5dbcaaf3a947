//! Asks the servers, through their heartbeats, whether they can use a checkpoint location
//! (docs/internals/protocol.md 8.10).

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_checkpoint::store::{Access, Store};
use downpour_core::cluster::view::Admission;
use downpour_core::id::ServerRef;
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::leader::checkpointer::Failure;
use crate::leader::liveness::Liveness;
use crate::raft::Handle;

/// How long to wait for answers. It exceeds the timeout of a server's own probe.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for a server that sends no heartbeat at all.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a check that has passed is not repeated. A restore that replaces a busy job is retried
/// until the job does not change during the call, so its retries must be quick.
const PASSED_TTL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of checks per heartbeat response.
const CHECKS_MAX: usize = 32;
/// Maximum length of a server's answer, in characters, so that it fits in a gRPC status.
const PROBLEM_CHARS_MAX: usize = 2000;

/// The checks in progress.
#[derive(Debug, Default)]
pub struct StoreChecks {
    pending: BTreeMap<u64, Pending>,
    /// The last check that passed, without its ID, and when.
    passed: Option<(v1::StoreCheck, Instant)>,
}

#[derive(Debug)]
struct Pending {
    check: v1::StoreCheck,
    /// The problem that each server found, or an empty string.
    answers: BTreeMap<ServerRef, String>,
}

impl StoreChecks {
    /// Records a server's results, and returns the checks that it has not answered yet.
    pub fn exchange(
        &mut self,
        server: ServerRef,
        results: Vec<v1::StoreCheckResult>,
    ) -> Vec<v1::StoreCheck> {
        for v1::StoreCheckResult { id, problem } in results {
            if let Some(pending) = self.pending.get_mut(&id) {
                pending.answers.insert(server, problem.chars().take(PROBLEM_CHARS_MAX).collect());
            }
        }
        let unanswered = self.pending.values().filter(|one| !one.answers.contains_key(&server));
        unanswered.take(CHECKS_MAX).map(|one| one.check.clone()).collect()
    }
}

/// Withdraws a check on drop, because its caller may be canceled.
struct Withdrawal<'a>(&'a Mutex<Liveness>, u64);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        self.0.lock().store_checks.pending.remove(&self.1);
    }
}

/// Checks that this member and the servers can write to `uri`, and that they see the same files.
///
/// # Errors
/// Fails with the first problem that a process finds.
pub async fn check_location(
    handle: Handle,
    liveness: Arc<Mutex<Liveness>>,
    uri: String,
) -> Result<(), Failure> {
    let store = Store::connect(&uri, Access::Write).await?;
    let check = |object| v1::StoreCheck { uri, object, write: true, id: 0 };
    store.with_test_object(|object| ask_servers(&handle, &liveness, check(object))).await?
}

/// Runs `check` on every live server that is not cordoned.
///
/// A server that does not answer counts as working: it may be about to fail, or run a version
/// without these checks.
///
/// # Errors
/// Fails if a server reports a problem, or this member loses its leadership.
pub(super) async fn ask_servers(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    check: v1::StoreCheck,
) -> Result<(), Failure> {
    let passed = liveness.lock().store_checks.passed.clone();
    if passed.is_some_and(|(passed, at)| passed == check && at.elapsed() < PASSED_TTL) {
        return Ok(());
    }
    let id = RandomState::new().hash_one(&check.uri);
    let _withdrawal = Withdrawal(liveness, id);
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        // Only the leader receives answers.
        let cluster = match handle.status().is_leader() {
            true => handle.cluster(),
            false => handle.read().await?,
        };
        {
            let mut liveness = liveness.lock();
            let new =
                || Pending { check: v1::StoreCheck { id, ..check.clone() }, answers: [].into() };
            let answers =
                liveness.store_checks.pending.entry(id).or_insert_with(new).answers.clone();
            let is_awaited = |server| {
                started.elapsed() < SILENCE_TIMEOUT || liveness.has_heartbeat_since(server, started)
            };
            let servers = cluster.nodes.values().map(|node| &node.view);
            let mut complete = true;
            for view in servers.filter(|view| view.alive && view.admission == Admission::Open) {
                match answers.get(&view.server).map(String::as_str) {
                    None => complete &= !is_awaited(view.server),
                    Some("") => {}
                    Some(problem) => {
                        return Err(Failure::Server(format!("on server {}: {problem}", view.name)));
                    }
                }
            }
            if complete {
                break;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    liveness.lock().store_checks.passed = Some((check, Instant::now()));
    Ok(())
}
