//! The task that owns the Raft node, its log and the replicated state.
//!
//! Each iteration takes all waiting inputs, then processes Raft's work in this order: persist,
//! send, apply, respond. Inputs that arrive together therefore share one disk sync. A slow disk or
//! a large snapshot also delays ticks, which is why the driver has its own thread (`run` blocks it)
//! and the election timeout is ten ticks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use downpour_core::sim_bugs::{Bug, planted};
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use super::handle::{Error, Handle, Input, Member, Status};
use super::joining::{Joining, LocalProgress, PeerProgress};
use super::log::{self, Disk, Log};
use super::pending::{Proposals, Reads};
use super::tracing_drain;
use crate::metrics::RaftMetrics;
use crate::state::command::Command;
use crate::state::{Cluster, Rejection, State};

/// Capacity of the input queue. When it is full, callers wait and peer streams are not read.
const INPUTS_MAX: usize = 4096;
/// Maximum number of inputs handled before Raft's work is processed.
const BATCH_MAX: usize = 1024;
const MESSAGE_BYTES: u64 = 1 << 20;
const MESSAGES_IN_FLIGHT_MAX: usize = 64;
const UNCOMMITTED_BYTES_MAX: u64 = 32 << 20;
const COMMITTED_BYTES_MAX: u64 = 8 << 20;
/// Number of election timeouts that a former leader waits for the outcome of its proposals.
const ELECTIONS_UNTIL_UNKNOWN: usize = 4;
/// Largest plausible term increase in one message. No member misses this many elections.
const TERMS_MAX: u64 = 1 << 40;
/// Maximum ticks to wait for a leadership transfer during shutdown.
const LEAVE_TICKS_MAX: u32 = 20;

/// An error that stops the member.
#[derive(Debug, Error)]
pub enum Fatal {
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// Raft rejected the options or the log.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// A committed entry or a snapshot cannot be decoded. A newer version may have written it.
    #[error("cannot decode {what}: {problem}")]
    Unreadable {
        /// The entry or snapshot.
        what: String,
        /// The decoding error.
        problem: String,
    },
    /// The leader reports that this member acknowledged entries that are no longer in its log.
    #[error(
        "this member acknowledged log index {acknowledged}, but its log ends at {last_index}: \
         its data directory was lost or restored from an old backup, so it cannot vote safely"
    )]
    LogLost {
        /// The log index that this member had acknowledged.
        acknowledged: u64,
        /// The last index in its log.
        last_index: u64,
    },
    /// This member has a new data directory and may not rejoin under its old ID.
    #[error("{0}")]
    RejoinRejected(String),
}

/// Raft options of a member.
#[derive(Clone, Debug)]
pub struct Options {
    /// The member ID.
    pub id: u64,
    /// Length of a Raft tick.
    pub tick: Duration,
    /// Minimum election timeout, in ticks. Each timeout is drawn from
    /// `election_ticks..2 * election_ticks`.
    pub election_ticks: usize,
    /// Interval between the leader's heartbeats, in ticks.
    pub heartbeat_ticks: usize,
    /// Number of applied entries after which a snapshot is taken.
    pub compact_entries: u64,
    /// Size of the log, in bytes, above which a snapshot is taken.
    pub compact_bytes: u64,
    /// Number of entries before a snapshot that are kept for lagging members.
    pub keep_entries: u64,
    /// `host:port` of the founding members by ID. Used until the first membership change.
    pub founders: BTreeMap<u64, String>,
}

/// Transport for Raft messages to other members.
pub trait Outbox: Send + 'static {
    /// Queues a message. Returns false if it was dropped, in which case the driver reports the
    /// member as unreachable.
    fn send(&mut self, message: Message) -> bool;
}

/// Runs one Raft member. See the module documentation.
pub struct Driver<D: Disk, O> {
    pub(super) options: Options,
    pub(super) node: RawNode<Log<D>>,
    pub(super) state: State,
    applied: u64,
    pub(super) outbox: O,
    inputs: mpsc::Receiver<Input>,
    pub(super) proposals: Proposals,
    reads: Reads,
    leaving: Option<(oneshot::Sender<()>, u32)>,
    pub(super) joining: Option<Joining>,
    /// Data directory IDs of the other members, learned from their handshakes.
    pub(super) directory_ids: BTreeMap<u64, u64>,
    /// The index that this member must apply to become ready: the leader's commit index when this
    /// member first requested it.
    ready_at: Option<u64>,
    ticks_not_leader: usize,
    /// Ticks since startup.
    pub(super) ticks: u64,
    /// Ticks since this member became the leader, or 0 if it is not the leader.
    pub(super) ticks_leading: u64,
    /// The tick at which the last message from each other member arrived.
    pub(super) last_contact: BTreeMap<u64, u64>,
    /// True after a membership change. A new snapshot is needed, because the previous one does not
    /// include added members.
    pub(super) snapshot_due: bool,
    /// True if this member was removed from the group.
    pub(super) removed: bool,
    cluster: watch::Sender<Arc<Cluster>>,
    status: watch::Sender<Status>,
    metrics: RaftMetrics,
}

impl<D: Disk, O: Outbox> Driver<D, O> {
    /// Creates a driver from the state in `log`, and a handle that sends it requests once it runs.
    ///
    /// # Errors
    /// Fails if the log's snapshot cannot be decoded or Raft rejects the options.
    pub fn new(
        options: Options,
        log: Log<D>,
        outbox: O,
        metrics: RaftMetrics,
    ) -> Result<(Self, Handle), Fatal> {
        let snapshot = log.image().snapshot.as_ref();
        let state = snapshot.map_or(Ok(State::default()), |one| restore(&one.data))?;
        let applied = log.snapshot_index();
        let removed = state.cluster().members.was_removed(options.id);
        let joining = log.image().admission.joining.then(|| {
            let voters = log.image().identity.iter().flat_map(|identity| &identity.voters);
            Joining::new(voters.copied().filter(|&id| id != options.id))
        });
        let config = Config {
            id: options.id,
            election_tick: options.election_ticks,
            heartbeat_tick: options.heartbeat_ticks,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MESSAGES_IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            ..Config::default()
        };
        #[cfg(feature = "sim")]
        let config = with_fixed_election_timeout(config);
        let node = RawNode::new(&config, log, &tracing_drain::logger())?;
        let (input, inputs) = mpsc::channel(INPUTS_MAX);
        let (cluster, cluster_seen) = watch::channel(Arc::new(state.cluster().clone()));
        let (status, status_seen) = watch::channel(Status { id: options.id, ..Status::default() });
        let handle = Handle::new(input, cluster_seen, status_seen);
        let driver = Driver {
            options,
            node,
            state,
            applied,
            outbox,
            inputs,
            proposals: Proposals::default(),
            reads: Reads::default(),
            leaving: None,
            joining,
            directory_ids: BTreeMap::new(),
            ready_at: None,
            ticks_not_leader: 0,
            ticks: 0,
            ticks_leading: 0,
            last_contact: BTreeMap::new(),
            snapshot_due: false,
            removed,
            cluster,
            status,
            metrics,
        };
        Ok((driver, handle))
    }

    /// Runs until the member is asked to leave, is removed from the group, or all handles are
    /// dropped.
    ///
    /// # Errors
    /// See [`Fatal`]. Even after an error, everything that this member acknowledged is on disk.
    pub async fn run(mut self) -> Result<(), Fatal> {
        let mut ticks = tokio::time::interval(self.options.tick);
        // Catching up on missed ticks after a pause would only trigger a needless election.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut batch = Vec::with_capacity(BATCH_MAX);
        self.publish();
        while !self.removed {
            tokio::select! {
                _ = ticks.tick(), if self.needs_ticks() => {
                    if !self.tick() {
                        return Ok(());
                    }
                    self.promote();
                }
                count = self.inputs.recv_many(&mut batch, BATCH_MAX) => {
                    if count == 0 {
                        return Ok(());
                    }
                    for input in batch.drain(..) {
                        self.handle_input(input)?;
                    }
                }
            }
            self.begin_reads();
            while self.node.has_ready() {
                self.process_ready()?;
                self.begin_reads();
            }
            self.admit()?;
            self.publish();
        }
        warn!(
            "this member was removed from the group and is stopping; its data directory is no \
             longer needed"
        );
        Ok(())
    }

    /// Returns false for the settled leader of a group of one, for which time changes nothing.
    fn needs_ticks(&self) -> bool {
        let election_ticks = self.options.election_ticks as u64;
        self.node.raft.state != StateRole::Leader
            || self.node.raft.prs().iter().len() > 1
            || self.ticks_leading <= election_ticks
            || self.ready_at.is_none()
            || self.leaving.is_some()
            || self.last_contact.values().any(|&at| self.ticks - at <= election_ticks)
    }

    /// Advances time by one tick. Returns false once this member has finished leaving.
    fn tick(&mut self) -> bool {
        self.ticks += 1;
        // Ticks trigger elections, and a joining member must not campaign.
        if self.joining.is_none() {
            self.node.tick();
        }
        self.proposals.prune();
        self.reads.prune();
        if self.ready_at.is_none() && self.leader().is_some() {
            self.node.read_index(self.readiness_context());
        }
        self.probe_membership();
        self.ticks_not_leader += 1;
        self.ticks_leading += 1;
        if self.node.raft.state == StateRole::Leader {
            self.ticks_not_leader = 0;
        } else {
            self.ticks_leading = 0;
        }
        if self.ticks_not_leader == ELECTIONS_UNTIL_UNKNOWN * self.options.election_ticks {
            self.proposals.abandon();
        }
        let Some((reply, ticks_left)) = self.leaving.take() else { return true };
        if self.node.raft.state != StateRole::Leader || ticks_left == 0 {
            let _ = reply.send(());
            return false;
        }
        self.leaving = Some((reply, ticks_left - 1));
        true
    }

    fn handle_input(&mut self, input: Input) -> Result<(), Fatal> {
        match input {
            Input::Peer(message, directory_id) => {
                if let Some(problem) = self.lost_directory_error(message.from) {
                    return Err(Fatal::RejoinRejected(problem));
                }
                if self.known_directory_id(message.from).is_none_or(|known| known == directory_id) {
                    // Accept messages from unknown members but do not track them, because their
                    // number is unbounded.
                    if self.node.raft.prs().get(message.from).is_some() {
                        self.last_contact.insert(message.from, self.ticks);
                    }
                    self.step(*message)?;
                }
            }
            Input::Handshake(member, directory_id, reply) => {
                self.handshake(member, directory_id, reply);
            }
            Input::HandshakeResponse(member, peer_progress) => {
                if let Some(joining) = &mut self.joining {
                    info!(
                        member,
                        peer_progress.term, peer_progress.commit, "completed handshake with member"
                    );
                    joining.record_handshake(member, peer_progress);
                }
            }
            Input::Unreachable(member) => self.node.report_unreachable(member),
            Input::SnapshotSent(member) => {
                self.node.report_snapshot(member, SnapshotStatus::Finish);
            }
            Input::Propose(command, reply) => match self.append(command) {
                Ok((index, term)) => self.proposals.add(index, term, reply),
                Err(error) => drop(reply.send(Err(error))),
            },
            Input::Read(reply) => self.reads.add(reply),
            Input::ChangeMembers(request, caller, reply) => {
                self.change_members(request, caller, reply);
            }
            Input::Transfer { from, to, reply } => {
                let _ = reply.send(self.transfer(from, to));
            }
            Input::Removed => self.removed = true,
            Input::RejoinRejected(problem) => {
                if self.joining.is_some() {
                    return Err(Fatal::RejoinRejected(problem));
                }
            }
            Input::Leave(reply) => self.leave(reply),
        }
        Ok(())
    }

    /// Handles the handshake of a member with a new data directory. Resets its replication
    /// progress, because the entries that it acknowledged may be lost.
    fn handshake(
        &mut self,
        member: u64,
        directory_id: u64,
        reply: oneshot::Sender<Result<PeerProgress, Error>>,
    ) {
        if let Some(problem) = self.rejoin_error(member, directory_id) {
            let _ = reply.send(Err(problem));
            return;
        }
        if self.node.raft.prs().get(member).is_none() {
            let problem =
                format!("member {member} is not in the group of member {}", self.options.id);
            let _ = reply.send(Err(Error::Rejected(Rejection::FailedPrecondition(problem))));
            return;
        }
        if self.directory_ids.insert(member, directory_id) != Some(directory_id)
            && let Some(progress) = self.node.raft.mut_prs().get_mut(member)
        {
            progress.matched = 0;
            progress.become_probe();
        }
        let raft = &self.node.raft;
        let _ = reply.send(Ok(PeerProgress { term: raft.term, commit: raft.raft_log.committed }));
    }

    /// Lets a joining member vote once it has every entry that it may have acknowledged before.
    fn admit(&mut self) -> Result<(), Fatal> {
        let Some(joining) = &self.joining else { return Ok(()) };
        let raft = &self.node.raft;
        let commit = raft.raft_log.committed;
        let current = LocalProgress {
            term: raft.term,
            follows: raft.leader_id != 0,
            commit,
            commit_term: raft.raft_log.term(commit)?,
        };
        if !joining.is_complete(current) {
            return Ok(());
        }
        let me = self.options.id;
        let term = raft.term;
        let founding = raft.term == 0;
        // This member may already have voted in this term, so record the vote as cast.
        let vote = if founding { 0 } else { me };
        self.node.mut_store().admit(HardState { term, vote, commit, ..HardState::default() })?;
        self.node.raft.vote = vote;
        self.joining = None;
        if founding {
            info!("no member has a Raft log; bootstrapping a new cluster");
        } else {
            info!(term, commit, "caught up with the leader; this member can now vote");
        }
        Ok(())
    }

    fn step(&mut self, mut message: Message) -> Result<(), Fatal> {
        let raft = &self.node.raft;
        // Raft would adopt this term and continue counting from it.
        if message.term.saturating_sub(raft.term) > TERMS_MAX {
            warn!(
                source = message.from,
                message.term, "ignored a Raft message with an implausibly high term"
            );
            return Ok(());
        }
        let last_index = raft.raft_log.last_index();
        if let Some(joining) = &self.joining {
            if !joining.accepts_term(message.term) {
                return Ok(());
            }
            match message.get_msg_type() {
                MessageType::MsgRequestVote
                | MessageType::MsgRequestPreVote
                | MessageType::MsgTimeoutNow => return Ok(()),
                // The leader does not know yet that this member lost entries.
                MessageType::MsgHeartbeat => message.commit = message.commit.min(last_index),
                _ => {}
            }
        }
        match message.get_msg_type() {
            // Only the leader proposes; proposals are never forwarded.
            MessageType::MsgPropose => return Ok(()),
            // Followers send ReadIndex to learn their readiness index. Do not forward it.
            MessageType::MsgReadIndex if raft.state != StateRole::Leader => return Ok(()),
            // Raft panics on a commit index beyond the log. Treat that as lost entries only if the
            // current leader reports it, so that one stray message cannot stop a member.
            MessageType::MsgHeartbeat
                if message.term >= raft.term && message.commit > last_index =>
            {
                let current = message.term == raft.term;
                if current && message.from == raft.leader_id {
                    return Err(Fatal::LogLost { acknowledged: message.commit, last_index });
                }
                if !current || self.leader().is_some() {
                    let source = message.from;
                    let commit = message.commit;
                    warn!(
                        source,
                        commit,
                        last_index,
                        "ignored a heartbeat from a member that is not the leader"
                    );
                    return Ok(());
                }
                // The sender may be the leader. Its next heartbeat will settle that.
                message.commit = 0;
            }
            MessageType::MsgAppend if !is_consecutive(&message) => {
                warn!(source = message.from, "ignored a malformed append message");
                return Ok(());
            }
            _ => {}
        }
        if let Err(error) = self.node.step(message) {
            debug!(%error, "raft ignored a message");
        }
        Ok(())
    }

    /// Appends a command if this member is the leader. Returns the entry's index and term.
    fn append(&mut self, command: Vec<u8>) -> Result<(u64, u64), Error> {
        if self.node.raft.state != StateRole::Leader {
            return Err(Error::NotLeader { leader: self.leader() });
        }
        // Raft drops proposals during a leadership transfer and when too much data is uncommitted.
        if self.proposals.full() || self.node.propose(Vec::new(), command).is_err() {
            return Err(Error::Overloaded);
        }
        self.metrics.proposals.inc();
        Ok((self.node.raft.raft_log.last_index(), self.node.raft.term))
    }

    fn leave(&mut self, reply: oneshot::Sender<()>) {
        if self.node.raft.state == StateRole::Leader
            && let Some(id) = self.successor()
        {
            info!(member = id, "transferring leadership before shutdown");
            self.node.transfer_leader(id);
            self.leaving = Some((reply, LEAVE_TICKS_MAX));
            return;
        }
        self.leaving = Some((reply, 0));
    }

    /// Starts a ReadIndex for the waiting reads. Raft drops a ReadIndex until the leader has
    /// committed an entry in its own term, so reads wait until then.
    fn begin_reads(&mut self) {
        if self.node.raft.state != StateRole::Leader {
            self.reads.fail(self.leader());
        } else if self.node.raft.commit_to_current_term()
            && let Some(context) = self.reads.begin()
        {
            self.node.read_index(context.to_be_bytes().to_vec());
        }
    }

    /// Returns the context of the ReadIndex that determines readiness. It is longer than the
    /// contexts of [`Reads`], which distinguishes it.
    fn readiness_context(&self) -> Vec<u8> {
        [b"ready".as_slice(), &self.options.id.to_be_bytes()].concat()
    }

    fn process_ready(&mut self) -> Result<(), Fatal> {
        let mut ready = self.node.ready();
        // These are the leader's messages, which do not depend on its own disk write.
        self.send(ready.take_messages());
        let timer = ready.must_sync().then(|| self.metrics.persist_seconds.start_timer());
        let log = self.node.mut_store();
        if !ready.snapshot().is_empty() {
            log.install(ready.snapshot(), ready.hs())?;
        }
        if !ready.entries().is_empty() || ready.hs().is_some() {
            let sync = ready.must_sync() && !planted(Bug::SendBeforeDisk);
            log.persist(ready.entries(), ready.hs(), sync)?;
        }
        drop(timer);
        if !ready.snapshot().is_empty() {
            self.restore(log::position(ready.snapshot()).index)?;
        }
        self.send(ready.take_persisted_messages());
        for read in ready.take_read_states() {
            if let Ok(context) = read.request_ctx.as_slice().try_into() {
                self.reads.grant(u64::from_be_bytes(context), read.index);
            } else {
                self.ready_at.get_or_insert(read.index);
            }
        }
        self.apply(ready.take_committed_entries())?;
        let mut light = self.node.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.node.mut_store().set_commit(commit)?;
        }
        self.send(light.take_messages());
        self.apply(light.take_committed_entries())?;
        self.node.advance_apply();
        self.compact()
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let target = message.to;
            let kind = message.get_msg_type();
            if !self.outbox.send(message) {
                self.node.report_unreachable(target);
                if kind == MessageType::MsgSnapshot {
                    self.node.report_snapshot(target, SnapshotStatus::Failure);
                }
            }
        }
    }

    fn restore(&mut self, index: u64) -> Result<(), Fatal> {
        let image = self.node.store().image();
        let snapshot = image.snapshot.as_ref().expect("the snapshot was just installed");
        self.state = restore(&snapshot.data)?;
        self.applied = index;
        self.proposals.skipped(index);
        info!(index, "installed the leader's snapshot");
        self.cluster.send_replace(Arc::new(self.state.cluster().clone()));
        Ok(())
    }

    /// Applies committed entries. Publishes the state before responding, so that a caller always
    /// finds its change in the published state.
    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), Fatal> {
        if entries.is_empty() {
            self.reads.complete_applied(self.applied);
            return Ok(());
        }
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            #[cfg(feature = "sim")]
            crate::inspect::record_state(self.options.id, self.applied, &self.state);
            let unreadable = |problem: String| {
                let what = format!("entry {}", entry.index);
                Fatal::Unreadable { what, problem }
            };
            self.applied = entry.index;
            match entry.get_entry_type() {
                EntryType::EntryNormal => {}
                EntryType::EntryConfChange => {
                    let outcome = self.apply_change(&entry)?.map_err(unreadable)?;
                    outcomes.push((entry.index, entry.term, Some(outcome)));
                    continue;
                }
                EntryType::EntryConfChangeV2 => {
                    return Err(unreadable(
                        "changing several members at once is not supported".into(),
                    ));
                }
            }
            if entry.data.is_empty() {
                // A new leader's first entry is empty.
                self.state.skip(entry.index);
                outcomes.push((entry.index, entry.term, None));
                continue;
            }
            let (command, origin) =
                Command::decode(&entry.data).map_err(|error| unreadable(error.to_string()))?;
            debug!(index = entry.index, ?command, "apply");
            self.state.advance_time(origin.at_ms);
            let outcome = self.state.apply_from(&origin, entry.index, command);
            outcomes.push((entry.index, entry.term, Some(outcome)));
        }
        let before = self.cluster.send_replace(Arc::new(self.state.cluster().clone())).version;
        // The event log is short, so the process log keeps a lasting record of who did what.
        let events = &self.state.cluster().events;
        for event in events.range(events.partition_point(|event| event.version <= before)..) {
            if !event.caller.is_empty() {
                info!(caller = event.caller, kind = event.kind, text = event.text, "audit");
            }
        }
        for (index, term, outcome) in outcomes {
            self.proposals.applied(index, term, outcome);
        }
        self.reads.complete_applied(self.applied);
        Ok(())
    }

    fn compact(&mut self) -> Result<(), Fatal> {
        let Options { compact_entries, compact_bytes, keep_entries, .. } = self.options;
        let index = self.applied;
        let log = self.node.store();
        let since = index - log.snapshot_index();
        let large = log.entries_bytes() > compact_bytes;
        let due = since >= compact_entries || large || self.snapshot_due;
        if since == 0 || !due {
            return Ok(());
        }
        self.snapshot_due = false;
        // Keep no entries if the log is large, or they would immediately trigger another snapshot.
        let keep = if large { 0 } else { keep_entries };
        let data = self.state.snapshot();
        info!(index, bytes = data.len(), "taking a snapshot");
        self.node.mut_store().compact(index, data, keep)?;
        self.metrics.snapshots.inc();
        Ok(())
    }

    pub(super) fn leader(&self) -> Option<u64> {
        Some(self.node.raft.leader_id).filter(|&id| id != 0)
    }

    fn publish(&mut self) {
        let raft = &self.node.raft;
        let leader = self.leader();
        let commit = raft.raft_log.committed;
        let current = self.group_health();
        let mut members: Vec<Member> = (raft.prs().iter())
            .map(|(&id, progress)| Member {
                id,
                matched: progress.matched,
                learner: current.learners.contains(&id),
                reachable: current.reachable.contains(&id),
            })
            .collect();
        members.sort_unstable_by_key(|member| member.id);
        let status = Status {
            id: self.options.id,
            term: raft.term,
            leader,
            commit,
            applied: self.applied,
            ready: self.joining.is_none()
                && self.ready_at.is_some_and(|index| self.applied >= index),
            members,
        };
        self.status.send_if_modified(|published| {
            if published.leader != status.leader || published.term != status.term {
                match status.leader {
                    Some(leader) => info!(leader, term = status.term, "following the leader"),
                    None => warn!(term = status.term, "no leader"),
                }
            }
            let changed = *published != status;
            *published = status;
            changed
        });
        self.metrics.observe(&self.status.borrow());
    }
}

/// Fixes the election timeout for simulation, which cannot seed Raft's own random source. The
/// offset by member ID gives members different timeouts.
#[cfg(feature = "sim")]
fn with_fixed_election_timeout(config: Config) -> Config {
    use std::hash::{BuildHasher as _, RandomState};
    let drawn = RandomState::new().hash_one(config.id) as usize % (config.election_tick / 4);
    let min_election_tick = config.election_tick + 4 * drawn + config.id as usize % 4;
    Config { min_election_tick, max_election_tick: min_election_tick + 1, ..config }
}

/// Returns true if the entries have consecutive indices and follow an entry with a nonzero term.
/// Raft assumes this and panics otherwise.
fn is_consecutive(append: &Message) -> bool {
    let mut after = (1..).zip(&append.entries);
    (append.index == 0 || append.log_term > 0)
        && after.all(|(offset, entry)| append.index.checked_add(offset) == Some(entry.index))
}

fn restore(data: &[u8]) -> Result<State, Fatal> {
    State::restore(data).map_err(|error| Fatal::Unreadable {
        what: "the snapshot".into(),
        problem: error.to_string(),
    })
}
