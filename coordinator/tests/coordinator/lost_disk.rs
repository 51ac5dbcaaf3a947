//! A member that lost its disk does not vote or acknowledge until that is safe, and then rejoins
//! automatically.

use raft::eraftpb::MessageType;

use crate::network::{self, Network};

/// Commits some entries, and returns the ids of the leader and the two followers.
async fn roles(network: &mut Network) -> (u64, u64, u64) {
    network.commit(10).await;
    let leader = network.leader().unwrap();
    let others: Vec<u64> = (1..=3).filter(|&id| id != leader).collect();
    (leader, others[0], others[1])
}

#[tokio::test]
async fn wiped_member_does_not_elect_a_stale_candidate() {
    let mut network = Network::new(true);
    let (leader, wiped, absent) = roles(&mut network).await;
    // Commit entries that only the leader and the member that will lose its disk have.
    network.isolated.insert(absent);
    network.commit(5).await;
    let goal = network.members[&leader].0.status().commit;
    network.crash(wiped).await;
    network.crash(leader).await;
    network.lose_disk(wiped);
    network.start(wiped);
    network.isolated.clear();
    network.meet(wiped, absent).await;
    let pre_votes = (wiped, MessageType::MsgRequestPreVote);
    let before = network.delivered.get(&pre_votes).copied().unwrap_or(0);
    network
        .deliver_until(|network| {
            network.delivered.get(&pre_votes).is_some_and(|&now| now > before + 20)
        })
        .await;
    assert_eq!(network.leader(), None, "a member without the committed entries was elected");

    network.start(leader);
    network.meet(wiped, leader).await;
    network.deliver_until(caught_up(wiped, goal)).await;
    // The member votes again: there is no majority without it.
    network.crash(leader).await;
    network.commit(5).await;
    assert!(network.members[&wiped].0.status().commit > goal);
}

/// Returns a predicate that is true once `member` is ready and has applied the log up to `goal`.
fn caught_up(member: u64, goal: u64) -> impl Fn(&Network) -> bool {
    move |network| {
        let status = network.members[&member].0.status();
        status.ready && status.applied >= goal
    }
}

#[tokio::test]
async fn wiped_member_rejoins_under_the_same_leader() {
    let mut network = Network::new(true);
    let (leader, wiped, other) = roles(&mut network).await;
    network.crash(wiped).await;
    network.lose_disk(wiped);
    network.start(wiped);
    network.meet(wiped, leader).await;
    network.meet(wiped, other).await;
    let goal = network.members[&leader].0.status().commit;
    network.deliver_until(caught_up(wiped, goal)).await;
    // The admission survives a restart.
    network.crash(wiped).await;
    network.start(wiped);
    network.crash(other).await;
    network.commit(5).await;
}

#[tokio::test]
async fn wiped_member_is_passive_until_it_contacts_all_peers() {
    let mut network = Network::new(true);
    let (leader, wiped, other) = roles(&mut network).await;
    network.crash(wiped).await;
    network.lose_disk(wiped);
    network.start(wiped);
    network.meet(wiped, leader).await;
    network.commit(20).await;
    let status = network.members[&wiped].0.status();
    assert!(!status.ready && status.commit == 0);
    network.meet(wiped, other).await;
    network.deliver_until(|network| network.members[&wiped].0.status().ready).await;
}

/// Otherwise a deposed leader could form a majority with the member that forgot the newer term, and
/// so commit entries and serve stale reads.
#[tokio::test]
async fn wiped_member_does_not_follow_a_leader_it_deposed() {
    // Member 3 remains leader for 20 s without a majority.
    let mut network = Network::with_election_ticks(true, 4000);
    network.lead(3).await;
    let old = network.members[&3].0.clone();
    network.isolated.insert(3);
    network.deliver_until(|network| network.leader().is_some()).await;
    network.commit(5).await;
    let (leader, wiped) = match network.leader() {
        Some(1) => (1, 2),
        _ => (2, 1),
    };
    network.crash(leader).await;
    network.crash(wiped).await;
    network.lose_disk(wiped);
    network.start(wiped);
    // A message that the crashed leader sent to member 3 would make it step down.
    network.drop_in_flight();
    network.isolated.clear();
    assert!(old.status().is_leader(), "the old leader has not stepped down");
    network.meet(wiped, 3).await;
    let before = old.status().commit;
    let handle = old.clone();
    let proposed = tokio::spawn(async move { handle.propose(network::registration(0)).await });
    let read = tokio::spawn(async move { old.read().await });
    let heartbeats = (wiped, MessageType::MsgHeartbeat);
    let received = network.delivered.get(&heartbeats).copied().unwrap_or(0);
    network
        .deliver_until(|network| {
            network.delivered.get(&heartbeats).is_some_and(|&now| now > received + 20)
        })
        .await;
    assert!(!read.is_finished() && !proposed.is_finished());
    assert_eq!(network.members[&3].0.status().commit, before);

    network.start(leader);
    network.meet(wiped, leader).await;
    network.deliver_until(|_| proposed.is_finished() && read.is_finished()).await;
    proposed.await.unwrap().unwrap_err();
    read.await.unwrap().unwrap_err();
    network.commit(5).await;
    network.deliver_until(|network| network.members[&wiped].0.status().ready).await;
}
