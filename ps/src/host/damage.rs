//! Gets a replica that was dropped for a damaged row out of its in-sync set
//! (docs/internals/protocol.md 13.7).

use std::sync::Arc;
use std::time::Duration;

use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use tokio::time::sleep;
use tracing::{error, warn};

use crate::host::hosted::Hosted;
use crate::host::server_state::ServerState;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reports the damage, and spawns a task that runs until the replica has left its route.
pub(crate) fn leave(server: &Arc<ServerState>, hosted: &Arc<Hosted>, damage: &str) {
    error!(job = %hosted.key.job, shard = %hosted.key.shard, damage,
        "dropping a replica whose rows cannot be read from --disk; replace the disk if this \
         happens again");
    server.process.metrics.disk.damaged_replicas.inc();
    let owner = Arc::clone(server);
    let hosted = Arc::clone(hosted);
    server.spawn("leave in-sync set", async move {
        while let Some(route) = route_with(&owner, &hosted) {
            if route.in_sync.contains(&owner.me) {
                request_removal(&owner, &hosted, &route).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    });
}

/// Returns the shard's route while it lists the dropped replica. A learner counts, because its
/// addition may be committed at any moment.
fn route_with(server: &ServerState, dropped: &Arc<Hosted>) -> Option<ShardRoute> {
    let key = dropped.key;
    // The view comes first: a new replica is hosted before any view lists it as in sync.
    let view = server.view(key.job)?;
    let route = view.route(key.shard)?;
    let is_rebuilt = server.hosted(key).is_some_and(|now| !Arc::ptr_eq(&now, dropped));
    // The exception is a rollback, which may assign the shard to this server again.
    let epoch = dropped.shard.lock().epoch();
    let is_rolled_back = view.requests.restore_of(key.shard).is_some_and(|from| from.epoch > epoch);
    let is_listed = route.in_sync.contains(&server.me) || route.learner == Some(server.me);
    (is_listed && !is_rebuilt && !is_rolled_back).then(|| route.clone())
}

/// Asks the coordinator to remove the replica. The request has no effect if `route` is outdated.
async fn request_removal(server: &Arc<ServerState>, hosted: &Arc<Hosted>, route: &ShardRoute) {
    let request = v1::ChangeInSyncRequest {
        job: hosted.key.job.0,
        shard: hosted.key.shard.0,
        epoch: route.epoch.0,
        set_version: route.set_version,
        primary: Some(server.me.into()),
        damaged: true,
        ..Default::default()
    };
    if let Err(status) = server.change_in_sync(hosted, request).await {
        warn!(job = %hosted.key.job, shard = %hosted.key.shard, error = status.message(),
            "failed to remove a damaged replica from the in-sync set; retrying");
    }
}
