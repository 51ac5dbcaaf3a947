//! The group changes its membership one member at a time, and keeps committing throughout.

use std::time::{SystemTime, UNIX_EPOCH};

use downpour_coordinator::raft::{Error, MembershipRequestKind};
use downpour_coordinator::state::{Rejection, Reply};
use raft::eraftpb::MessageType;

use crate::network::Network;

fn added(id: u64) -> MembershipRequestKind {
    MembershipRequestKind::Add(id, format!("c{id}:1"))
}

/// Returns true if all members have applied everything that the leader has committed.
fn all_caught_up(network: &Network) -> bool {
    let Some(leader) = network.leader() else { return false };
    let commit = network.members[&leader].0.status().commit;
    network.members.values().all(|(handle, _)| handle.status().applied == commit)
}

#[tokio::test]
async fn new_member_is_a_learner_until_it_has_caught_up() {
    let mut network = Network::new(true);
    // Commit more entries than the log retains, so that the new member needs a snapshot that lists
    // it as a member.
    network.commit(60).await;
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    let later = now() + 1;
    while now() < later {}
    let member = Reply::Member { id: 4, changed: true };
    assert_eq!(network.change(added(4)).await.unwrap(), member);
    let events = network.members[&network.leader().unwrap()].0.cluster().events.clone();
    let recorded =
        events.iter().find(|event| event.kind == "coordinator").expect("an event is recorded");
    assert!(
        recorded.at_ms >= later,
        "the event has the timestamp of the previous command: {recorded:?}"
    );
    let again = Reply::Member { id: 4, changed: false };
    assert_eq!(network.change(added(4)).await.unwrap(), again, "adding is idempotent");
    let another = network.change(added(5)).await;
    assert!(
        matches!(another, Err(Error::Rejected(Rejection::FailedPrecondition(_)))),
        "{another:?}"
    );

    // Two of the three voters still form a quorum while the learner is not running.
    let absent = (1..=3).find(|id| network.leader() != Some(*id)).unwrap();
    network.isolated.insert(absent);
    network.commit(5).await;
    assert_eq!(network.voters(), [1, 2, 3]);
    network.isolated.clear();

    network.start_new(4);
    network.deliver_until(|network| network.voters() == [1, 2, 3, 4]).await;
    network.deliver_until(all_caught_up).await;
    // The quorum is now three of four, which must include the new member.
    network.isolated.insert(absent);
    network.commit(5).await;
    let handle = &network.members[&4].0;
    assert_eq!(handle.cluster().members.list[&4].address, "c4:1");
    assert!(handle.cluster().members.list[&4].voter);
}

#[tokio::test]
async fn all_members_can_be_replaced_and_restarted() {
    let mut network = Network::new(true);
    network.commit(30).await;
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        network.change(added(new)).await.unwrap();
        network.start_new(new);
        network.deliver_until(|network| network.voters().contains(&new)).await;
        // This also works for the leader, which transfers leadership first.
        let gone = Reply::Member { id: old, changed: true };
        assert_eq!(network.change(MembershipRequestKind::Remove(old)).await.unwrap(), gone);
        network.deliver_until(|network| !network.voters().contains(&old)).await;
        assert_ne!(network.leader(), Some(old));
        network.crash(old).await;
        network.commit(5).await;
    }
    assert_eq!(network.voters(), [4, 5, 6]);
    let kept = |network: &Network| {
        let cluster = network.members[&network.leader().unwrap()].0.cluster();
        (cluster.nodes.len(), cluster.members.list.keys().copied().collect::<Vec<_>>())
    };
    network.deliver_until(all_caught_up).await;
    assert_eq!(kept(&network), (3, vec![4, 5, 6]));

    for id in 4..=6 {
        network.crash(id).await;
    }
    for id in 4..=6 {
        network.start(id);
    }
    network.commit(5).await;
    assert_eq!((network.voters(), kept(&network)), (vec![4, 5, 6], (3, vec![4, 5, 6])));
    let findings = network.findings.lock().unwrap();
    assert!(findings.violations.is_empty(), "{:?}", findings.violations);
}

#[tokio::test]
async fn member_needed_for_quorum_is_not_removed() {
    let mut network = Network::new(true);
    network.commit(5).await;
    let leader = network.leader().unwrap();
    let others: Vec<u64> = (1..=3).filter(|&id| id != leader).collect();
    network.isolated.insert(others[0]);
    // Wait until the leader notices.
    network
        .deliver_until(|network| {
            let members = network.members[&leader].0.status().members;
            members.iter().any(|one| one.id == others[0] && !one.reachable)
        })
        .await;
    let rejected = network.change(MembershipRequestKind::Remove(others[1])).await;
    assert!(
        matches!(rejected, Err(Error::Rejected(Rejection::FailedPrecondition(_)))),
        "{rejected:?}"
    );
    // The unreachable member can be removed.
    network.change(MembershipRequestKind::Remove(others[0])).await.unwrap();
    network.commit(5).await;
}

#[tokio::test]
async fn wiped_member_cannot_rejoin_a_changed_group() {
    let mut network = Network::new(true);
    network.commit(5).await;
    network.change(added(4)).await.unwrap();
    network.start_new(4);
    network.deliver_until(|network| network.voters().contains(&4)).await;
    network.deliver_until(all_caught_up).await;
    let leader = network.leader().unwrap();
    let rejected = network.members[&leader].0.handshake(2, 99).await;
    assert!(
        matches!(rejected, Err(Error::Rejected(Rejection::FailedPrecondition(_)))),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn idle_learner_contacts_peers_to_learn_of_its_removal() {
    let mut network = Network::new(true);
    network.commit(30).await;
    // Its messages are dropped, so it never becomes a voter.
    network.mute.insert(4);
    network.change(added(4)).await.unwrap();
    network.start_new(4);
    network.change(MembershipRequestKind::Remove(4)).await.unwrap();
    network.mute.clear();
    // Heartbeat responses normally go to the leader, so one that reaches a follower is from the
    // learner.
    let leader = network.leader().unwrap();
    let follower = (1..=3).find(|&id| id != leader).unwrap();
    let recorded = (follower, MessageType::MsgHeartbeatResponse);
    let before = network.delivered.get(&recorded).copied();
    network.deliver_until(|network| network.delivered.get(&recorded).copied() > before).await;
}
