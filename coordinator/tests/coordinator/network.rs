//! Raft drivers on one thread, with in-memory disks and a network whose messages the test delivers
//! one by one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use downpour_coordinator::metrics::RaftMetrics;
use downpour_coordinator::raft::log::{self, Admission, Change, Disk, Identity, Image, Log};
use downpour_coordinator::raft::mem_disk::{MemDisk, StableStorage};
use downpour_coordinator::raft::{
    Driver, Error, Fatal, Handle, MembershipRequest, MembershipRequestKind, Options, driver,
};
use downpour_coordinator::state::Reply;
use downpour_coordinator::state::command::Body;
use downpour_node::metrics::Registry;
use downpour_proto::v1;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const DEADLINE: Duration = Duration::from_secs(60);

/// A disk that can be configured to ignore sync requests.
struct TestDisk {
    disk: MemDisk,
    syncs: bool,
}

impl Disk for TestDisk {
    fn load(&mut self) -> Result<Image, log::Error> {
        self.disk.load()
    }

    fn write(&mut self, change: &Change<'_>) -> Result<(), log::Error> {
        let sync = change.sync && (self.syncs || change.identity.is_some());
        self.disk.write(&Change { sync, ..change.clone() })
    }
}

/// The messages that were sent before their state was durable, and the number of valid messages by
/// type.
#[derive(Debug, Default)]
pub struct Findings {
    pub violations: Vec<String>,
    pub valid: BTreeMap<String, u32>,
}

/// An outbox that checks each message against the durable state as it is sent.
struct TestOutbox {
    storage: StableStorage,
    directory_id: u64,
    network: mpsc::UnboundedSender<(Message, u64)>,
    findings: Arc<Mutex<Findings>>,
}

impl driver::Outbox for TestOutbox {
    fn send(&mut self, message: Message) -> bool {
        let durable = MemDisk::new(&self.storage).load().unwrap();
        let mut findings = self.findings.lock().unwrap();
        if is_durable(&message, &durable) {
            *findings.valid.entry(format!("{:?}", message.get_msg_type())).or_default() += 1;
        } else {
            findings
                .violations
                .push(format!("{message:?} while {:?} is durable", durable.hard_state));
        }
        self.network.send((message, self.directory_id)).is_ok()
    }
}

fn is_durable(message: &Message, durable: &Image) -> bool {
    let hard_state = &durable.hard_state;
    let last = durable.truncated.index + durable.entries.len() as u64;
    let voted_for = |candidate| hard_state.term == message.term && hard_state.vote == candidate;
    match message.get_msg_type() {
        MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => true,
        MessageType::MsgRequestVote => voted_for(message.from),
        MessageType::MsgRequestVoteResponse => message.reject || voted_for(message.to),
        MessageType::MsgAppendResponse => {
            message.term <= hard_state.term && (message.reject || message.index <= last)
        }
        _ => message.term <= hard_state.term,
    }
}

/// Returns an arbitrary valid command.
pub fn registration(number: u64) -> Body {
    Body::RegisterServer(v1::RegisterServerRequest {
        name: format!("ps-{}", number % 3),
        address: "host:1".into(),
        zone: String::new(),
        request_id: number.to_string(),
        ..Default::default()
    })
}

pub type Member = (Handle, JoinHandle<Result<(), Fatal>>);

pub struct Network {
    /// Members whose incoming and outgoing messages are dropped.
    pub isolated: BTreeSet<u64>,
    /// Members whose outgoing messages are dropped.
    pub mute: BTreeSet<u64>,
    storage: BTreeMap<u64, StableStorage>,
    /// The data directory id of each member whose disk was replaced.
    directory_ids: BTreeMap<u64, u64>,
    pub members: BTreeMap<u64, Member>,
    sender: mpsc::UnboundedSender<(Message, u64)>,
    receiver: mpsc::UnboundedReceiver<(Message, u64)>,
    /// Number of delivered messages, by recipient and type.
    pub delivered: HashMap<(u64, MessageType), u32>,
    pub findings: Arc<Mutex<Findings>>,
    syncs: bool,
    /// Election timeout of member 3, in ticks. The other members use 10.
    election_ticks: usize,
}

impl Network {
    pub fn new(syncs: bool) -> Network {
        Self::with_election_ticks(syncs, 10)
    }

    /// Creates a network in which member 3 waits `election_ticks` before it starts an election or
    /// steps down as leader.
    pub fn with_election_ticks(syncs: bool, election_ticks: usize) -> Network {
        let (sender, receiver) = mpsc::unbounded_channel();
        let storage = (1..=3).map(|id| (id, StableStorage::default())).collect();
        let members = BTreeMap::new();
        let findings = Arc::default();
        let isolated = BTreeSet::new();
        let mute = BTreeSet::new();
        let mut network = Network {
            isolated,
            mute,
            storage,
            directory_ids: BTreeMap::new(),
            members,
            sender,
            receiver,
            delivered: HashMap::new(),
            findings,
            syncs,
            election_ticks,
        };
        (1..=3).for_each(|id| network.start(id));
        network
    }

    pub fn start(&mut self, id: u64) {
        let storage = self.storage[&id].clone();
        let disk = TestDisk { disk: MemDisk::new(&storage), syncs: self.syncs };
        let identity = Identity { cluster: "test".into(), member: id, voters: vec![1, 2, 3] };
        let directory_id = self.directory_ids.get(&id).copied().unwrap_or(0);
        let network = self.sender.clone();
        let findings = self.findings.clone();
        let outbox = TestOutbox { storage, directory_id, network, findings };
        let options = Options {
            id,
            tick: Duration::from_millis(5),
            election_ticks: if id == 3 { self.election_ticks } else { 10 },
            heartbeat_ticks: 2,
            compact_entries: 20,
            compact_bytes: 1 << 20,
            keep_entries: 5,
            founders: (1..=3).map(|id| (id, format!("c{id}:1"))).collect(),
        };
        let metrics = RaftMetrics::new(&Registry::new());
        // The initial members skip the admission protocol, but a member that lost its disk must go
        // through it.
        let joining = self.directory_ids.contains_key(&id);
        let fresh = Admission { directory_id, joining };
        let log = Log::open(disk, &identity, fresh).unwrap();
        let (driver, handle) = Driver::new(options, log, outbox, metrics).unwrap();
        self.members.insert(id, (handle, tokio::spawn(driver.run())));
    }

    /// Simulates a power loss, which discards unsynced writes.
    pub async fn crash(&mut self, id: u64) {
        let (_, task) = self.members.remove(&id).unwrap();
        task.abort();
        let _ = task.await;
    }

    /// Replaces the disk of a stopped member with an empty one.
    pub fn lose_disk(&mut self, id: u64) {
        self.storage.insert(id, StableStorage::default());
        self.directory_ids.insert(id, 7);
    }

    /// Performs the admission handshake between `joiner` and `other`.
    pub async fn meet(&self, joiner: u64, other: u64) {
        let response =
            self.members[&other].0.handshake(joiner, self.directory_ids[&joiner]).await.unwrap();
        self.members[&joiner].0.record_handshake(other, response).await;
    }

    /// Starts a member that is added after bootstrap, with an empty disk.
    pub fn start_new(&mut self, id: u64) {
        self.storage.insert(id, StableStorage::default());
        self.start(id);
    }

    /// Sends a membership change to the leader, and retries after transient errors.
    pub async fn change(&mut self, kind: MembershipRequestKind) -> Result<Reply, Error> {
        loop {
            self.deliver_until(|network| network.leader().is_some()).await;
            let handle = self.members[&self.leader().unwrap()].0.clone();
            let change = MembershipRequest { kind: kind.clone(), dry_run: false };
            let pending = tokio::spawn(async move { handle.change_members(change).await });
            self.deliver_until(|_| pending.is_finished()).await;
            match pending.await.unwrap() {
                Err(Error::NotLeader { .. } | Error::Overloaded | Error::Overwritten) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                result => return result,
            }
        }
    }

    /// Returns the ids of the voters according to the leader.
    pub fn voters(&self) -> Vec<u64> {
        let Some(leader) = self.leader() else { return Vec::new() };
        let members = self.members[&leader].0.status().members;
        members.into_iter().filter(|one| !one.learner).map(|one| one.id).collect()
    }

    /// Discards the messages that were sent but not yet delivered.
    pub fn drop_in_flight(&mut self) {
        while self.receiver.try_recv().is_ok() {}
    }

    /// Delivers messages until `done` returns true.
    pub async fn deliver_until(&mut self, mut done: impl FnMut(&Network) -> bool) {
        let deadline = tokio::time::Instant::now() + DEADLINE;
        while !done(self) {
            let message = tokio::time::timeout_at(deadline, self.receiver.recv()).await;
            let (message, directory_id) = message.expect("in time").expect("the channel is open");
            let is_isolated = |id| self.isolated.contains(id);
            if is_isolated(&message.from)
                || is_isolated(&message.to)
                || self.mute.contains(&message.from)
            {
                continue;
            }
            if let Some((handle, _)) = self.members.get(&message.to) {
                *self.delivered.entry((message.to, message.get_msg_type())).or_default() += 1;
                handle.deliver(message, directory_id).await;
            }
        }
    }

    pub fn leader(&self) -> Option<u64> {
        let reached = self.members.iter().filter(|(id, _)| !self.isolated.contains(id));
        let mut leading = reached.filter(|(_, (handle, _))| handle.status().is_leader());
        leading.next().map(|(id, _)| *id)
    }

    /// Makes `member` the leader. Leadership transfers to the most up-to-date member, with ties
    /// going to the highest id.
    pub async fn lead(&mut self, member: u64) {
        self.commit(1).await;
        while self.leader() != Some(member) {
            let leader = self.leader().unwrap();
            let handle = self.members[&leader].0.clone();
            let leaving = tokio::spawn(async move { handle.leave().await });
            self.deliver_until(|_| leaving.is_finished()).await;
            self.deliver_until(|network| network.leader().is_some_and(|id| id != leader)).await;
            self.crash(leader).await;
            self.start(leader);
            self.commit(1).await;
        }
    }

    pub async fn commit(&mut self, count: u64) {
        self.deliver_until(|network| network.leader().is_some()).await;
        let handle = self.members[&self.leader().unwrap()].0.clone();
        let proposals = (0..count).map(|number| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.propose(registration(number)).await })
        });
        let proposals: Vec<_> = proposals.collect();
        self.deliver_until(|_| proposals.iter().all(JoinHandle::is_finished)).await;
        for proposal in proposals {
            proposal.await.unwrap().unwrap();
        }
    }
}
