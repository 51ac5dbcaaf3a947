//! A coordinator group serves requests, survives the loss of a minority, and keeps committed state.

use downpour_proto::v1;
use tonic::Code;

use crate::support::{Group, eventually, get_cluster, unique};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_keeps_committed_state_across_restart() {
    let mut group = Group::start(1).await;
    let server = group.register("ps-0", "").await;
    let view = group.create_job("ctr", 4, 1).await;
    assert_eq!(view.shards.len(), 4);
    assert!(view.shards.iter().all(|route| route.primary == Some(server)));

    group.stop(1).await.unwrap();
    group.restart(1).await;
    group.leader().await;
    let cluster = get_cluster(&group.client(1)).await.unwrap();
    assert_eq!(cluster.jobs[0].view.as_ref(), Some(&view));
    assert_eq!(cluster.nodes[0].incarnation, server.incarnation);
    assert!(group.register("ps-1", "").await.incarnation > server.incarnation);
    group.stop(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_leader_loss_and_old_leader_catches_up() {
    let mut group = Group::start(3).await;
    for name in ["ps-0", "ps-1"] {
        group.register(name, "").await;
    }
    let before = group.create_job("ctr", 64, 2).await;
    let leader = group.leader().await;
    group.stop(leader).await.unwrap();
    let others: Vec<u64> = group.ids().into_iter().filter(|&id| id != leader).collect();
    group.leader_among(&others).await;
    let after = group.create_job("second", 8, 2).await;
    group.restart(leader).await;

    // Every member serves watches, including the restarted one.
    let mut events = eventually("the member is ready", || {
        let mut client = group.client(leader);
        async move { client.watch(v1::WatchRequest::default()).await }
    })
    .await
    .into_inner();
    // The member sends no event until it has caught up with what was committed while it was down.
    let event = events.message().await.unwrap().expect("the stream is open");
    assert!(event.full);
    assert_eq!(event.jobs, [before, after]);
    for id in group.ids() {
        group.stop(id).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_redirects_to_the_leader() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let follower = group.ids().into_iter().find(|&id| id != leader).unwrap();
    let status = eventually("the follower knows the leader", || async {
        let status = get_cluster(&group.client(follower)).await.unwrap_err();
        status.metadata().get("downpour-leader").cloned().ok_or(status)
    });
    assert!(status.await.to_str().unwrap().starts_with("127.0.0.1:"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_requests_are_idempotent() {
    let group = Group::start(1).await;
    let register = v1::RegisterServerRequest {
        name: "ps-0".into(),
        address: "127.0.0.1:9".into(),
        zone: String::new(),
        request_id: unique(),
        origin: "here".into(),
        ..Default::default()
    };
    let send = async || {
        let reply = group.call(async |mut client| client.register_server(register.clone()).await);
        reply.await.unwrap().server.unwrap()
    };
    assert_eq!(send().await, send().await);
    let job = group.create_job("ctr", 4, 1).await;
    assert_eq!(group.create_job("ctr", 4, 1).await, job);
    let open = v1::OpenSessionRequest {
        job: job.job,
        name: "worker".into(),
        kind: v1::SessionKind::Worker.into(),
        request_id: unique(),
    };
    let send = async || {
        let reply = group.call(async |mut client| client.open_session(open.clone()).await);
        reply.await.unwrap().session
    };
    assert_eq!(send().await, send().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_get_specific_errors() {
    let group = Group::start(1).await;
    let spec = |replicas| v1::CreateJobRequest {
        spec: Some(v1::JobSpec {
            name: "ctr".into(),
            shards: 4,
            replicas,
            min_in_sync: 1,
            seed: 1,
        }),
    };
    let create = async |replicas| {
        group.call(async |mut client| client.create_job(spec(replicas)).await).await.unwrap_err()
    };
    let rejected = create(9).await;
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(rejected.message().contains("replicas"), "{rejected}");
    let delete = v1::DeleteJobRequest { job: 7, if_version: 0 };
    let rejected =
        group.call(async |mut client| client.delete_job(delete).await).await.unwrap_err();
    assert_eq!(rejected.code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_request_is_rejected_before_decoding() {
    let group = Group::start(1).await;
    group.leader().await;
    let define = async |variables| {
        let request = v1::DefineVariablesRequest { job: 1, session: 1, variables };
        group.client(1).define_variables(request).await.unwrap_err()
    };
    // One long name exceeds the limit of 4 MiB. Encoding millions of variables would instead block
    // the connection for longer than its keepalive timeout.
    let long = v1::VariableSpec { name: "x".repeat(4 << 20), ..Default::default() };
    let rejected = define(vec![long]).await;
    assert_eq!(rejected.code(), Code::OutOfRange, "{rejected}");
    let rejected = define(vec![v1::VariableSpec::default(); 10_000]).await;
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(rejected.message().starts_with("variables"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_creation_waits_for_enough_servers() {
    let group = Group::start(1).await;
    group.register("ps-0", "").await;
    let spec = v1::JobSpec { name: "ctr".into(), shards: 4, replicas: 2, min_in_sync: 1, seed: 1 };
    let request = v1::CreateJobRequest { spec: Some(spec) };
    let rejected = group.client(1).create_job(request).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Unavailable);
    assert_eq!(
        rejected.message(),
        "2 replicas need as many live servers, but there are 1; add servers or use fewer replicas"
    );
    let (job, _) = tokio::join!(group.create_job("ctr", 4, 2), group.register("ps-1", ""));
    assert_eq!(job.shards.len(), 4);
}
