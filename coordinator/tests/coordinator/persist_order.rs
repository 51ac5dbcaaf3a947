//! Raft state is durable before any message depends on it. Each outgoing message is checked against
//! the state that would survive a power loss at that moment.

use crate::network::Network;

#[tokio::test]
async fn no_message_is_sent_before_its_state_is_durable() {
    let mut network = Network::new(true);
    for _ in 0..6 {
        network.commit(30).await;
        let leader = network.leader().unwrap();
        network.crash(leader).await;
        network.commit(30).await;
        network.start(leader);
        let goal = network.members[&network.leader().unwrap()].0.status().commit;
        let caught_up = |network: &Network| network.members[&leader].0.status().applied >= goal;
        network.deliver_until(caught_up).await;
    }
    let findings = network.findings.lock().unwrap();
    assert_eq!(findings.violations, Vec::<String>::new());
    for kind in ["MsgRequestVote", "MsgRequestVoteResponse", "MsgAppendResponse", "MsgSnapshot"] {
        assert!(findings.valid.contains_key(kind), "{kind} was never sent: {findings:?}");
    }
}

#[tokio::test]
async fn disk_that_ignores_sync_is_detected() {
    let mut network = Network::new(false);
    network.commit(1).await;
    assert!(!network.findings.lock().unwrap().violations.is_empty());
}
