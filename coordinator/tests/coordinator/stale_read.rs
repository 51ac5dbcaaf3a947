//! A deposed leader that has not stepped down serves no reads. Random schedules rarely reach this
//! state, so this test constructs it.

use crate::network::Network;

#[tokio::test]
async fn deposed_leader_serves_no_reads() {
    // Member 3 remains leader for 20 s without a majority.
    let mut network = Network::with_election_ticks(true, 4000);
    network.lead(3).await;
    let old = network.members[&3].0.clone();
    let reading = |handle: &downpour_coordinator::raft::Handle| {
        let handle = handle.clone();
        tokio::spawn(async move { handle.read().await })
    };
    let read = reading(&old);
    network.deliver_until(|_| read.is_finished()).await;
    let before = read.await.unwrap().unwrap().version;

    network.isolated.insert(3);
    network.deliver_until(|network| network.leader().is_some()).await;
    network.commit(1).await;
    assert!(old.status().is_leader(), "the old leader has not stepped down");
    let stale = reading(&old);
    network.commit(20).await;
    assert!(!stale.is_finished(), "{:?}", stale.await);

    network.isolated.clear();
    network.deliver_until(|_| stale.is_finished()).await;
    stale.await.unwrap().unwrap_err();
    let read = reading(&network.members[&network.leader().unwrap()].0);
    network.deliver_until(|_| read.is_finished()).await;
    assert!(read.await.unwrap().unwrap().version > before);
}
