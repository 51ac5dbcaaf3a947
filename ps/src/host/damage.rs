//! Gets a replica that was dropped for a damaged row out of its in-sync set
//! (docs/internals/protocol.md 13.7).

use std::sync::Arc;
use std::time::Duration;

use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use crate::host::hosted::Hosted;
use crate::host::server_state::ServerState;
use crate::shard::Contact;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which the server gives up all its replicas, if nothing else has removed this one. The
/// primary of an idle shard never notices that a backup is gone.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Reports the damage, and spawns a task that runs until the replica has left its route.
pub(crate) fn leave(server: &Arc<ServerState>, hosted: &Arc<Hosted>, damage: &str) {
    error!(job = %hosted.key.job, shard = %hosted.key.shard, damage,
        "dropping a replica whose rows cannot be read from --disk; replace the disk if this \
         happens again");
    server.process.metrics.disk.damaged_replicas.inc();
    let owner = Arc::clone(server);
    let hosted = Arc::clone(hosted);
    server.spawn("leave in-sync set", async move {
        if !wait_for_removal(&owner, &hosted).await {
            error!(job = %hosted.key.job, shard = %hosted.key.shard,
                "no other server has taken over from the damaged replica; dropping all state and \
                 registering again");
            owner.token.cancel();
        }
    });
}

/// Returns true once the route no longer relies on the replica, and false if only the end of this
/// incarnation can achieve that.
async fn wait_for_removal(server: &Arc<ServerState>, hosted: &Arc<Hosted>) -> bool {
    let me = server.me;
    let mut since = Instant::now();
    loop {
        let is_rebuilt = server.hosted(hosted.key).is_some_and(|now| !Arc::ptr_eq(&now, hosted));
        let route =
            server.view(hosted.key.job).and_then(|view| view.route(hosted.key.shard).cloned());
        let Some(route) = route.filter(|_| !is_rebuilt) else { return true };
        let is_in_sync = route.in_sync.contains(&me);
        // A learner's addition may be committed at any moment.
        if !is_in_sync && route.learner != Some(me) {
            return true;
        }
        // Without the coordinators, no set changes, and the other replicas here must keep serving.
        if !is_in_sync || server.lease.contact() != Contact::Leased {
            since = Instant::now();
        }
        if route.in_sync == [me] || since.elapsed() > REMOVAL_TIMEOUT {
            return false;
        }
        if route.primary == Some(me) {
            yield_primary(server, hosted, &route).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks the coordinator to promote a backup, as for a primary that has diverged.
async fn yield_primary(server: &Arc<ServerState>, hosted: &Arc<Hosted>, route: &ShardRoute) {
    let request = v1::ChangeInSyncRequest {
        job: hosted.key.job.0,
        shard: hosted.key.shard.0,
        epoch: route.epoch.0,
        set_version: route.set_version,
        primary: Some(server.me.into()),
        remove: route.others(server.me).map(Into::into).collect(),
        diverged: true,
        ..Default::default()
    };
    if let Err(status) = server.change_in_sync(hosted, request).await {
        warn!(job = %hosted.key.job, shard = %hosted.key.shard, error = status.message(),
            "failed to hand a damaged shard over to a backup; retrying");
    }
}
