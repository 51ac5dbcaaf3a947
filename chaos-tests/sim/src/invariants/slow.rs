//! A slow server loses its primaries, and its backups if the others can take them
//! (docs/internals/protocol.md 3.6).
//!
//! Simulated links have no bandwidth, so some sessions report the waits that a slow one causes.

use std::rc::Rc;
use std::time::Duration;

use downpour_client::SessionKind;
use downpour_core::id::SessionId;
use downpour_proto::v1;
use tokio::time::sleep;

use crate::cluster::{self, SERVERS};
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "a slow server is relieved";
/// Enough to outweigh the true reports of the other clients.
const SESSIONS: usize = 4;
const INTERVAL: Duration = Duration::from_secs(1);

/// In a quarter of the runs, reports that one server is slow, from the start of the faults.
pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    let mut rng = Rng::new(shared.seed, 900);
    if rng.below(4) == 0 && shared.crash.is_none() {
        report(&shared, rng.choose(&SERVERS)).await?;
    }
    increment(&shared.quiet);
    Ok(())
}

/// A new leader or a restart starts the detection again, so this outlasts the faults.
async fn report(shared: &Shared, slow: &str) -> turmoil::Result {
    shared.wait_for(Phase::Faults).await;
    let coordinators = cluster::coordinators();
    let job = coordinators.job(cluster::JOB).await?.job;
    let is_marked = || {
        let observed = shared.observed.borrow();
        observed
            .servers
            .values()
            .any(|(server, alive)| *alive && observed.slow.contains_key(server))
    };
    let mut sessions = Vec::new();
    while shared.phase.get() == Phase::Faults || !is_marked() {
        if sessions.len() < SESSIONS {
            let opened = coordinators.open_session(job, "waiter", SessionKind::Worker).await;
            sessions.extend(opened.ok().map(|opened| SessionId(opened.session)));
        }
        let servers = shared.observed.borrow().servers.clone();
        let waits = servers.into_iter().map(|(name, (server, _))| {
            let (share, bytes_per_s) = if name == slow { (1.0, 1e6) } else { (0.01, 1e7) };
            v1::ServerWait { server: Some(server.into()), share, bytes_per_s, pushes: false }
        });
        let progress = v1::WorkerProgress { waits: waits.collect(), ..Default::default() };
        for &session in &sessions {
            _ = coordinators.renew_session(job, session, Some(progress.clone()), "").await;
        }
        sleep(INTERVAL).await;
    }
    for session in sessions {
        _ = coordinators.renew_session(job, session, Some(Default::default()), "").await;
        _ = coordinators.close_session(job, session).await;
    }
    sleep(2 * INTERVAL).await;
    Ok(())
}

/// Checks the invariant once the cluster has settled.
pub(crate) fn check(shared: &Shared) {
    let observed = shared.observed.borrow();
    let has_room = (shared.replicas as usize) < SERVERS.len();
    let settled =
        observed.slow.iter().filter(|(_, at)| **at + 2 * INTERVAL < observed.requested_at);
    for (server, _) in settled {
        for route in observed.job.iter().flat_map(|job| &job.shards) {
            if route.primary == Some(*server) || (has_room && route.in_sync.contains(server)) {
                shared.report_violation(INVARIANT, format!("{server} is still in {route:?}"));
            }
        }
    }
}
