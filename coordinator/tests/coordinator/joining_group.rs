//! Adding coordinator processes to a group and removing them.

use downpour_proto::v1;
use tonic::{Code, Status};

use crate::support::{Group, eventually, get_cluster};

async fn add(group: &Group, id: u64, address: &str) -> Result<v1::AddCoordinatorResponse, Status> {
    let request = v1::AddCoordinatorRequest { id, address: address.into(), dry_run: false };
    group.call_operator(async |mut client| client.add_coordinator(request.clone()).await).await
}

async fn remove(group: &Group, id: u64) -> Result<v1::RemoveCoordinatorResponse, Status> {
    let request = v1::RemoveCoordinatorRequest { id, dry_run: false };
    group.call_operator(async |mut client| client.remove_coordinator(request).await).await
}

async fn await_voter(group: &Group, candidates: &[u64], id: u64) -> v1::GetClusterResponse {
    eventually("the member becomes a voter", || async {
        let leader = group.leader_among(candidates).await;
        let cluster =
            get_cluster(&group.client(leader)).await.map_err(|status| status.to_string())?;
        let await_voter = cluster.members.iter().any(|member| member.id == id && !member.learner);
        if await_voter { Ok(cluster) } else { Err(format!("{:?}", cluster.members)) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joins_when_added_and_exits_when_removed() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let address = group.join(4).await;
    let reply = add(&group, 0, &address).await.unwrap();
    assert_eq!((reply.id, reply.added), (4, true));
    let cluster = await_voter(&group, &[1, 2, 3], 4).await;
    assert_eq!(cluster.members.last().unwrap().address, address);
    group.ready(4).await;
    assert!(!add(&group, 4, &address).await.unwrap().added, "adding is idempotent");

    // Remove the leader, which must transfer leadership first.
    let leader = group.leader().await;
    assert!(remove(&group, leader).await.unwrap().removed);
    group.wait_for_exit(leader).await.expect("the removed member exits cleanly");
    let left: Vec<u64> = (1..=4).filter(|&id| id != leader).collect();
    assert!(!remove(&group, leader).await.unwrap().removed, "removing is idempotent");
    // After a restart, the member learns again that it was removed.
    group.restart(leader).await;
    group.wait_for_exit(leader).await.expect("the removed member exits cleanly");
    let cluster = get_cluster(&group.client(group.leader_among(&left).await)).await.unwrap();
    assert_eq!(cluster.members.iter().map(|one| one.id).collect::<Vec<_>>(), left);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_of_changed_group_rejoins_only_with_its_data() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let address = group.join(4).await;
    add(&group, 4, &address).await.unwrap();
    await_voter(&group, &[1, 2, 3], 4).await;
    group.ready(4).await;
    group.stop(4).await.unwrap();
    group.restart(4).await;
    group.ready(4).await;

    // Without its data, the member may have forgotten a vote.
    group.stop(4).await.unwrap();
    std::fs::remove_dir_all(group.data_dir(4)).unwrap();
    group.restart(4).await;
    let rejected = format!("{:#}", group.wait_for_exit(4).await.unwrap_err());
    assert!(rejected.contains("has run before"), "{rejected}");
    remove(&group, 4).await.unwrap();

    // A founding member would have to contact every member that the group ever had.
    group.stop(1).await.unwrap();
    std::fs::remove_dir_all(group.data_dir(1)).unwrap();
    group.restart(1).await;
    let rejected = format!("{:#}", group.wait_for_exit(1).await.unwrap_err());
    assert!(rejected.contains("the membership has changed"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_membership_requests_name_the_problem() {
    let group = Group::start(1).await;
    group.leader().await;
    let wrong = add(&group, 2, "nowhere").await.unwrap_err();
    assert_eq!(wrong.code(), Code::InvalidArgument);
    assert!(wrong.message().starts_with("address"), "{}", wrong.message());
    let wrong = remove(&group, 0).await.unwrap_err();
    assert!(wrong.message().starts_with("id"), "{}", wrong.message());
    assert_eq!(remove(&group, 7).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(remove(&group, 1).await.unwrap_err().code(), Code::FailedPrecondition);
    let transfer = v1::TransferLeaderRequest { from: 1, to: 2 };
    let rejected =
        group.call_operator(async |mut client| client.transfer_leader(transfer).await).await;
    assert_eq!(rejected.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_founder_is_rejected_with_an_empty_data_directory() {
    let mut group = Group::start(1).await;
    for id in [2, 3] {
        group.leader_among(&[1]).await;
        let address = group.join(id).await;
        add(&group, id, &address).await.unwrap();
        await_voter(&group, &[1], id).await;
        group.ready(id).await;
    }
    // The other members have the log, and none of them may rely on the vote of member 1 once its
    // data is gone.
    group.stop(1).await.unwrap();
    std::fs::remove_dir_all(group.data_dir(1)).unwrap();
    group.stop(3).await.unwrap();
    group.restart(1).await;
    let rejected = format!("{:#}", group.wait_for_exit(1).await.unwrap_err());
    assert!(rejected.contains("member 2 considers member 1 part of its group"), "{rejected}");
    group.restart(3).await;
    group.leader_among(&[2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebootstrapped_group_does_not_fence_old_clients() {
    let mut group = Group::start(1).await;
    group.leader().await;
    let server = group.register("ps-0", "").await;
    let address = group.join(2).await;
    add(&group, 2, &address).await.unwrap();
    await_voter(&group, &[1], 2).await;
    let request = v1::WatchRequest::default();
    let mut events = group.client(1).watch(request).await.unwrap().into_inner();
    let known = events.message().await.unwrap().unwrap().coordinators_version;
    assert!(known > 0, "the membership has changed");
    for id in [1, 2] {
        group.stop(id).await.unwrap();
    }
    // No running member can detect that this data directory differs from the one the group knows.
    std::fs::remove_dir_all(group.data_dir(1)).unwrap();
    group.restart(1).await;
    group.leader_among(&[1]).await;

    let heartbeat = v1::HeartbeatRequest { server: Some(server), ..Default::default() };
    let reply = group.client(1).heartbeat(heartbeat.clone()).await.unwrap().into_inner();
    assert!(reply.fenced, "a caller that knows no newer membership is fenced");
    let mut client = group.client_at_version(1, known);
    let unavailable = |code| assert_eq!(code, Some(Code::Unavailable));
    unavailable(client.heartbeat(heartbeat).await.err().map(|status| status.code()));
    let renew = v1::RenewSessionRequest { job: 1, session: 1, ..Default::default() };
    unavailable(client.renew_session(renew).await.err().map(|status| status.code()));
    unavailable(client.watch(request).await.err().map(|status| status.code()));
    let same = group.client_at_version(1, 0).get_cluster(v1::GetClusterRequest::default()).await;
    assert!(same.unwrap().into_inner().nodes.is_empty());
}
