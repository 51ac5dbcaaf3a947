//! Finds the replicas that would be lost if this server exited (docs/internals/protocol.md 8.9).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use downpour_core::cluster::view::Admission;
use downpour_core::id::ServerRef;
use downpour_proto::v1;
use futures::future::join_all;
use tokio::time::timeout;

use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;

/// A peer that does not respond to a ping within this time is assumed to lose its replicas.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the peers that will keep their replicas of this server's shards after it exits.
pub(crate) async fn survivors(server: &ServerState) -> BTreeSet<ServerRef> {
    let views = server.views();
    let routes = views.iter().flat_map(|view| &view.shards);
    let routes = routes.filter(|route| route.in_sync.contains(&server.me));
    responsive(server, routes.flat_map(|route| route.others(server.me)).collect()).await
}

/// Returns those of `peers` that are neither stopping nor draining.
///
/// The view alone does not show that a peer is stopping or has just exited, so each peer is asked.
/// A server fails pings before it sends any, so two stopping servers never rely on each other.
pub(crate) async fn responsive(
    server: &ServerState,
    peers: BTreeSet<ServerRef>,
) -> BTreeSet<ServerRef> {
    let pings = peers.into_iter().map(|peer| async move {
        server.peers.admission(peer).filter(|&admission| admission != Admission::Draining)?;
        let mut client = server.peers.replica(&server.peers.address(peer).ok()?).ok()?;
        let ping = client.ping(v1::PingRequest { incarnation: peer.incarnation.0, released: None });
        matches!(timeout(PING_TIMEOUT, ping).await, Ok(Ok(_))).then_some(peer)
    });
    join_all(pings).await.into_iter().flatten().collect()
}

/// Returns the shards that would lose updates if this server exited now.
pub(crate) fn shards_at_risk(
    server: &ServerState,
    survivors: &BTreeSet<ServerRef>,
) -> Vec<ShardKey> {
    let replicas = server.all();
    let mut shards = Vec::new();
    for replica in replicas.iter().filter(|replica| !replica.frozen.load(Ordering::Relaxed)) {
        // A primary stops waiting for a removed backup before the removal appears in its view.
        let survives = |peer: &ServerRef| {
            let shard = replica.shard.lock();
            let waited_for = shard.replicas().any(|(backup, _)| backup == *peer);
            survivors.contains(peer) && (waited_for || shard.wait_set().is_none())
        };
        if let Some(view) = server.view(replica.key.job).filter(|view| !view.variables.is_empty())
            && !view.requests.temporary
            && let Some(route) = view.route(replica.key.shard)
            && route.in_sync.contains(&server.me)
            && !route.in_sync.iter().any(survives)
        {
            shards.push(replica.key);
        }
    }
    shards
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::JobView;

    use super::*;
    use crate::shard::tests::fixture::{route, server, view};
    use crate::test_support::serving;

    #[tokio::test]
    async fn only_a_responsive_in_sync_backup_makes_a_save_needless() {
        for (responds, removed, shards) in [(true, false, 0), (false, false, 1), (true, true, 1)] {
            let (host, _) = serving();
            host.on_view(JobView::clone(&view(2, route(1, 2, 1, &[1, 2]))));
            if removed {
                host.with(&host.all()[0], |shard| shard.on_route(&route(1, 3, 1, &[1])));
            }
            let survivors = BTreeSet::from_iter(responds.then_some(server(2)));
            assert_eq!(shards_at_risk(&host, &survivors).len(), shards);
        }
    }
}
