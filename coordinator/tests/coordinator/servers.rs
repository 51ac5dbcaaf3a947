//! Coordinator behavior as seen by servers, clients and watchers: leases, failure detection,
//! sessions and events.

use std::time::Duration;

use downpour_coordinator::Config;
use downpour_core::cluster::view::JobView;
use downpour_proto::access::PROTOCOL_METADATA;
use downpour_proto::convert::delta::WatchedViews;
use downpour_proto::transport::group::PROTOCOL_VERSION;
use downpour_proto::v1;
use tokio::task::JoinHandle;
use tonic::{Status, Streaming};

use crate::support::{DEADLINE, Group, eventually, get_cluster, unique};

/// Configures short failure and session timeouts.
fn short_timeouts(config: &mut Config) {
    config.heartbeat_ms = 30;
    config.failure_timeout_ms = 600;
    config.session_timeout_ms = 600;
}

async fn heartbeat(group: &Group, server: v1::ServerRef) -> v1::HeartbeatResponse {
    let request = v1::HeartbeatRequest { server: Some(server), ..Default::default() };
    group.call(async |mut client| client.heartbeat(request.clone()).await).await.unwrap()
}

/// Sends heartbeats for `server` until the task is aborted.
fn keep_alive(group: &Group, server: v1::ServerRef) -> JoinHandle<()> {
    let clients: Vec<_> = group.ids().into_iter().map(|id| group.client(id)).collect();
    let request = v1::HeartbeatRequest { server: Some(server), ..Default::default() };
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(30));
        loop {
            ticks.tick().await;
            for client in &clients {
                if let Ok(reply) = client.clone().heartbeat(request.clone()).await {
                    assert!(!reply.get_ref().fenced, "a server that sends heartbeats was fenced");
                    break;
                }
            }
        }
    })
}

async fn watch(group: &Group, id: u64, job: u64) -> Streaming<v1::WatchEvent> {
    eventually("the member is ready", || {
        let mut client = group.client(id);
        async move { client.watch(v1::WatchRequest { job, ..Default::default() }).await }
    })
    .await
    .into_inner()
}

async fn next(events: &mut Streaming<v1::WatchEvent>) -> v1::WatchEvent {
    let event = tokio::time::timeout(DEADLINE, events.message()).await.expect("in time");
    event.unwrap().expect("the stream is open")
}

async fn open_session(group: &Group, job: u64) -> v1::OpenSessionResponse {
    let request = v1::OpenSessionRequest {
        job,
        name: "worker".into(),
        kind: v1::SessionKind::Worker.into(),
        request_id: unique(),
    };
    group.call(async |mut client| client.open_session(request.clone()).await).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_server_is_failed_over_and_fenced() {
    let group = Group::start_with(3, short_timeouts).await;
    let unresponsive = group.register("ps-0", "").await;
    let healthy = group.register("ps-1", "").await;
    let _alive = keep_alive(&group, healthy);
    let job = group.create_job("ctr", 4, 2).await;
    let mut events = watch(&group, 1, job.job).await;
    let mut routes = job.shards.clone();
    while routes.iter().any(|route| route.primary != Some(healthy)) {
        let event = next(&mut events).await;
        routes = event.jobs.into_iter().next().map_or(routes, |view| view.shards);
    }
    for (before, after) in job.shards.iter().zip(&routes) {
        let moved = before.primary == Some(unresponsive);
        assert_eq!(after.epoch, before.epoch + u64::from(moved));
        assert_eq!(
            after.in_sync.contains(&unresponsive),
            !moved,
            "the failover removes the server only where it was primary"
        );
    }
    let change = v1::ChangeInSyncRequest {
        job: job.job,
        primary: Some(healthy),
        remove: vec![unresponsive],
        ..Default::default()
    };
    for route in routes.iter().filter(|route| route.in_sync.contains(&unresponsive)) {
        let change = v1::ChangeInSyncRequest {
            shard: route.shard,
            epoch: route.epoch,
            set_version: route.set_version,
            ..change.clone()
        };
        let reply = group.call(async |mut client| client.change_in_sync(change.clone()).await);
        let reply = reply.await.unwrap();
        assert!(reply.changed && reply.lease_ms > 0, "{reply:?}");
        assert_eq!(reply.route.unwrap().in_sync, [healthy]);
    }
    let reply = heartbeat(&group, unresponsive).await;
    assert_eq!((reply.fenced, reply.lease_ms), (true, 0));
    let again = group.register("ps-0", "").await;
    assert!(again.node == unresponsive.node && again.incarnation > healthy.incarnation);
    assert!(!heartbeat(&group, again).await.fenced);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_is_replaced_only_if_unreachable_backup_is_alive() {
    let group = Group::start_with(3, |config| config.heartbeat_ms = 100).await;
    let one = group.register("ps-0", "").await;
    let two = group.register("ps-1", "").await;
    let job = group.create_job("ctr", 2, 2).await;
    let report = async |route: &v1::ShardRoute| {
        let primary = route.primary.expect("the shard has a primary");
        let change = v1::ChangeInSyncRequest {
            job: job.job,
            shard: route.shard,
            epoch: route.epoch,
            set_version: route.set_version,
            primary: Some(primary),
            remove: route.in_sync.iter().copied().filter(|one| *one != primary).collect(),
            unreachable: true,
            ..Default::default()
        };
        let reply =
            group.call(async |mut client| client.change_in_sync(change.clone()).await).await;
        reply.unwrap().route.expect("the response has the committed route")
    };
    let unresponsive = report(&job.shards[0]).await;
    assert_eq!(
        (unresponsive.epoch, unresponsive.primary),
        (1, job.shards[0].primary),
        "no server has sent a heartbeat"
    );
    let alive = [keep_alive(&group, one), keep_alive(&group, two)];
    let replaced = report(&job.shards[1]).await;
    assert_eq!(replaced.epoch, 2);
    assert_ne!(replaced.primary, job.shards[1].primary);
    assert_eq!(replaced.in_sync, [replaced.primary.expect("the shard has a primary")]);
    alive.iter().for_each(JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sends_only_what_the_watcher_lacks() {
    let group = Group::start_with(1, |config| config.failure_timeout_ms = 600_000).await;
    let servers = [group.register("ps-0", "").await, group.register("ps-1", "").await];
    let _alive = servers.map(|server| keep_alive(&group, server));
    let created = group.create_job("ctr", 64, 2).await;
    let job = created.job;
    let first = JobView::try_from(created.clone()).unwrap();
    let resume = async |view_version| {
        let request = v1::WatchRequest { job, deltas: true, view_version };
        let events = group.call(async |mut client| client.watch(request).await).await.unwrap();
        (events, WatchedViews::starting_from(&first))
    };
    // Returns the next view, and the shards that its delta lists.
    let receive = async |(events, views): &mut (Streaming<v1::WatchEvent>, WatchedViews)| {
        let mut event = next(events).await;
        let routes = &event.deltas[0].view.as_ref().unwrap().shards;
        let listed = Vec::from_iter(routes.iter().map(|route| route.shard));
        views.expand(&mut event).unwrap();
        (event.jobs.remove(0), listed)
    };
    let mut old_client = watch(&group, 1, job).await;
    let mut client = resume(first.version).await;
    assert_eq!(receive(&mut client).await, (next(&mut old_client).await.jobs.remove(0), vec![]));

    for route in &created.shards[5..7] {
        let change = v1::ChangeInSyncRequest {
            job,
            shard: route.shard,
            epoch: route.epoch,
            set_version: route.set_version,
            primary: route.primary,
            remove: servers.into_iter().filter(|one| Some(*one) != route.primary).collect(),
            ..Default::default()
        };
        // No learner replaces the removed replica on a cordoned server.
        let admission = v1::Admission::Cordoned.into();
        let cordon =
            v1::AdmitNodeRequest { node: change.remove[0].node, admission, within_ms: None };
        group.operator(1).admit_node(cordon).await.unwrap();
        assert!(next(&mut client.0).await.deltas.is_empty());
        assert!(next(&mut old_client).await.jobs.is_empty());
        group.client(1).change_in_sync(change).await.unwrap();
        let view = next(&mut old_client).await.jobs.remove(0);
        assert_eq!(receive(&mut client).await, (view, vec![route.shard]));
    }
    let sessions = [open_session(&group, job).await, open_session(&group, job).await];
    let mut view = created;
    for opened in sessions.iter().rev() {
        let close = v1::CloseSessionRequest { job, session: opened.session };
        group.client(1).close_session(close).await.unwrap();
        view = next(&mut old_client).await.jobs.remove(0);
        assert_eq!(receive(&mut client).await, (view.clone(), vec![]));
    }
    let mut late = resume(first.version).await;
    assert_eq!(receive(&mut late).await, (view.clone(), vec![5, 6]), "it missed four views");
    let (mut ahead, _) = resume(view.version + 1).await;
    assert_eq!(next(&mut ahead).await.jobs, [view], "this member lags behind the watcher");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brief_status_lists_only_shards_without_a_live_primary() {
    let group = Group::start_with(1, short_timeouts).await;
    let _ = group.register("ps-0", "").await;
    let healthy = group.register("ps-1", "").await;
    let _alive = keep_alive(&group, healthy);
    group.create_job("other", 1, 1).await;
    let mut job = group.create_job("ctr", 4, 1).await;
    let mut events = watch(&group, 1, 0).await;
    while next(&mut events).await.nodes.iter().all(|node| node.alive) {}
    job.shards.retain(|route| route.primary != Some(healthy));
    let request = v1::GetClusterRequest { brief_job: "ctr".into(), ..Default::default() };
    let brief = group.client(1).get_cluster(request).await.unwrap().into_inner();
    assert_eq!((brief.jobs.len(), brief.nodes.len(), job.shards.len()), (1, 0, 2));
    assert_eq!(brief.jobs[0].view, Some(v1::JobView { sessions: None, ..job }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_the_only_replica_is_not_fenced() {
    let group = Group::start_with(1, short_timeouts).await;
    let server = group.register("ps-0", "").await;
    let job = group.create_job("ctr", 2, 1).await;
    let mut events = watch(&group, 1, 0).await;
    while next(&mut events).await.nodes.iter().all(|node| node.alive) {}
    let reply = heartbeat(&group, server).await;
    assert!(!reply.fenced && reply.lease_ms > 0, "{reply:?}");
    let cluster = get_cluster(&group.client(1)).await.unwrap();
    assert!(cluster.nodes[0].alive);
    assert_eq!(cluster.jobs[0].view.as_ref().unwrap().shards, job.shards);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_name_is_rejected_until_the_server_is_dead() {
    let group = Group::start_with(1, short_timeouts).await;
    let first = group.register("ps-0", "").await;
    let alive = keep_alive(&group, first);
    let job = group.create_job("ctr", 2, 1).await;
    let elsewhere = v1::RegisterServerRequest {
        name: "ps-0".into(),
        address: "127.0.0.1:10".into(),
        zone: String::new(),
        request_id: unique(),
        origin: "here".into(),
        ..Default::default()
    };
    let rejected = group.client(1).register_server(elsewhere.clone()).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::Unavailable);
    let message = rejected.message();
    assert!(message.starts_with("server ps-0 is already running at 127.0.0.1:"), "{message}");
    assert!(message.ends_with("; stop it or register under another name"), "{message}");
    let cluster = get_cluster(&group.client(1)).await.unwrap();
    assert_eq!(cluster.jobs[0].view.as_ref(), Some(&job), "the first server keeps its shards");
    alive.abort();
    let restarted = group.register("ps-0", "").await;
    assert!(
        restarted.incarnation > first.incarnation,
        "a restart at the same address replaces the server immediately"
    );
    let response = group.call(async |mut client| client.register_server(elsewhere.clone()).await);
    let moved = response.await.unwrap().server.unwrap();
    assert!(moved.node == first.node && moved.incarnation > restarted.incarnation);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_changes_do_not_mark_servers_dead() {
    let mut group = Group::start_with(3, short_timeouts).await;
    let server = group.register("ps-0", "").await;
    let alive = keep_alive(&group, server);
    for _ in 0..3 {
        let leader = group.leader().await;
        group.stop(leader).await.unwrap();
        group
            .leader_among(&group.ids().into_iter().filter(|&id| id != leader).collect::<Vec<_>>())
            .await;
        group.restart(leader).await;
        group.leader().await;
    }
    let leader = group.leader().await;
    let cluster = get_cluster(&group.client(leader)).await.unwrap();
    assert!(cluster.nodes[0].alive && cluster.nodes[0].incarnation == server.incarnation);
    assert!(!alive.is_finished(), "the server was never fenced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_expires_unless_renewed() {
    let group = Group::start_with(3, short_timeouts).await;
    group.register("ps-0", "").await;
    let job = group.create_job("ctr", 2, 1).await.job;
    let unresponsive = open_session(&group, job).await;
    let renewed = open_session(&group, job).await;
    assert_eq!((unresponsive.timeout_ms, unresponsive.nodes.len()), (600, 1));
    let renew = async |session| {
        let request = v1::RenewSessionRequest {
            job,
            session,
            progress: Some(v1::WorkerProgress { samples: 7, ..Default::default() }),
            barrier_checkpoint: String::new(),
        };
        let reply = group.call(async |mut client| client.renew_session(request.clone()).await);
        reply.await.unwrap().open
    };
    let mut events = watch(&group, 1, job).await;
    loop {
        assert!(renew(renewed.session).await);
        let event = tokio::time::timeout(Duration::from_millis(50), events.message()).await;
        let Ok(event) = event else { continue };
        let jobs = event.unwrap().expect("the stream is open").jobs;
        let closed = jobs.iter().filter_map(|view| view.sessions.as_ref());
        if closed.into_iter().any(|closed| closed.high_water >= unresponsive.session) {
            break;
        }
    }
    assert!(!renew(unresponsive.session).await);
    let leader = group.leader().await;
    let cluster = get_cluster(&group.client(leader)).await.unwrap();
    let sessions = &cluster.jobs[0].sessions;
    assert_eq!(sessions.len(), 1);
    assert_eq!(sessions[0].session, renewed.session);
    assert_eq!(sessions[0].progress.as_ref().unwrap().samples, 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sends_full_state_then_ordered_changes() {
    let mut group = Group::start(1).await;
    group.register("ps-0", "").await;
    let first = group.create_job("first", 2, 1).await;
    let mut all = watch(&group, 1, 0).await;
    let event = next(&mut all).await;
    assert!(event.full && event.jobs == [first.clone()] && event.nodes.len() == 1);
    let mut one = watch(&group, 1, first.job).await;
    assert!(next(&mut one).await.full);

    let second = group.create_job("second", 2, 1).await;
    let event_2 = next(&mut all).await;
    assert!(!event_2.full && event_2.version > event.version);
    assert_eq!(
        (event_2.jobs, event_2.nodes.len()),
        (vec![second.clone()], 0),
        "only the change is sent"
    );
    group.register("ps-1", "").await;
    let event_3 = next(&mut all).await;
    assert!(event_3.jobs.is_empty() && event_3.nodes.len() == 1);
    let event = next(&mut one).await;
    assert!(
        event.jobs.is_empty() && event.nodes.len() == 1,
        "the other job should be filtered out: {event:?}"
    );

    let delete = v1::DeleteJobRequest { job: first.job, if_version: 0 };
    group.call(async |mut client| client.delete_job(delete).await).await.unwrap();
    for events in [&mut all, &mut one] {
        let event = next(events).await;
        assert_eq!((event.deleted_jobs, event.jobs.len()), (vec![first.job], 0));
        assert!(event.version > event_3.version);
    }
    group.stop(1).await.unwrap();
    let end = tokio::time::timeout(DEADLINE, all.message()).await.expect("in time");
    assert!(!matches!(end, Ok(Some(_))), "the stream ends with its server: {end:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_valid_shard_reports_are_shown() {
    let group = Group::start(1).await;
    let server = group.register("ps-0", "").await;
    let job = group.create_job("ctr", 2, 1).await.job;
    let report = |job, shard| v1::ShardReport { job, shard, rows: 5, ..Default::default() };
    let failure = |job, shard, epoch| v1::FileFailure { job, shard, epoch, ..Default::default() };
    let invalid = [failure(job, 99, 1), failure(99, 0, 1), failure(job, 0, 7)];
    let request = v1::HeartbeatRequest {
        server: Some(server),
        reports: vec![report(job, 1), report(job, 99), report(99, 0)],
        load: Some(v1::NodeLoad::default()),
        file_failures: [&invalid[..], &[failure(job, 0, 1)]].concat(),
        ..Default::default()
    };
    // A report can be lost if it arrives while the leader prunes the reports of deleted jobs, so
    // retry.
    let status = eventually("a report is shown", || async {
        group.call(async |mut client| client.heartbeat(request.clone()).await).await?;
        let status = get_cluster(&group.client(1)).await?.jobs.remove(0);
        if status.reports.is_empty() { Err(Status::not_found("a report")) } else { Ok(status) }
    });
    let status = status.await;
    assert_eq!(status.reports, [report(job, 1)]);
    assert_eq!(status.file_failures, [failure(job, 0, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_connection_marks_a_late_server_dead_early() {
    // The failure timeout is longer than any wait in this test.
    let long_timeouts =
        |config: &mut Config| config.failure_timeout_ms = 2 * DEADLINE.as_millis() as u64;
    let mut group = Group::start_with(1, long_timeouts).await;
    let server = group.register("ps-0", "").await;
    heartbeat(&group, server).await;
    group.close_servers();
    let marked_dead = || async {
        let cluster = get_cluster(&group.client(1)).await?;
        if cluster.nodes[0].alive {
            return Err(tonic::Status::unavailable("the server is still considered alive"));
        }
        Ok(())
    };
    eventually("the server is marked dead", marked_dead).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_lease_is_granted_only_once_committed() {
    let long_timeouts = |config: &mut Config| {
        (config.lease_ms, config.failure_timeout_ms) = (5_000, 60_000);
    };
    let mut group = Group::start_with(1, long_timeouts).await;
    let server = group.register("ps-0", "").await;
    assert_eq!(heartbeat(&group, server).await.lease_ms, 5_000);
    for (lease_ms, now, after) in [(20_000, 5_000, 20_000), (3_000, 3_000, 3_000)] {
        group.stop(1).await.unwrap();
        group.adjust(1, |config| config.lease_ms = lease_ms);
        group.restart(1).await;
        assert_eq!(heartbeat(&group, server).await.lease_ms, now);
        // The next command commits the new lease duration.
        group.register(&format!("ps-{lease_ms}"), "").await;
        assert_eq!(heartbeat(&group, server).await.lease_ms, after);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_client_can_read_but_not_change_the_cluster() {
    fn of_version<T>(version: u32, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert(PROTOCOL_METADATA, version.into());
        request
    }
    let group = Group::start_with(1, |_| {}).await;
    group.register("ps-0", "").await;
    let job = group.create_job("ctr", 1, 1).await.job;
    let delete = v1::DeleteJobRequest { job, ..Default::default() };
    let mut client = group.client(1);
    let refused = client.delete_job(of_version(PROTOCOL_VERSION + 1, delete)).await.unwrap_err();
    assert!(refused.message().ends_with("upgrade the cluster before its clients"), "{refused}");
    let read = of_version(PROTOCOL_VERSION + 1, v1::GetClusterRequest::default());
    assert_eq!(client.get_cluster(read).await.unwrap().into_inner().jobs.len(), 1);
    client.delete_job(of_version(PROTOCOL_VERSION, delete)).await.unwrap();
}
