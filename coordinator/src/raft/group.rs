//! Membership changes in the driver: validating, proposing and applying them.
//!
//! The group changes one member at a time, using Raft's single-member changes. A leader proposes a
//! change only after the previous one is applied and an entry of its own term is committed;
//! otherwise two leaders could count disjoint majorities. A new member starts as a learner: it
//! receives the log, or a snapshot if the log was compacted, and counts toward no majority until it
//! has caught up.

use downpour_core::id::list;
use prost::Message as _;
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::driver::{Driver, Fatal, Outbox};
use super::handle::{Error, MembershipRequest, MembershipRequestKind, unix_ms};
use super::log::Disk;
use crate::state::members::{ChangeRecord, GroupHealth, MemberChange, Members, MembershipAction};
use crate::state::{Outcome, Rejection, Reply};

/// A learner at most this many entries behind counts as caught up. It receives the rest while its
/// promotion commits.
const LAG_MAX: u64 = 64;

type Responder = oneshot::Sender<Result<Outcome, Error>>;

impl<D: Disk, O: Outbox> Driver<D, O> {
    /// Returns the member's data directory ID, if known. Messages with any other directory ID are
    /// ignored.
    pub(super) fn known_directory_id(&self, member: u64) -> Option<u64> {
        let from_handshake = self.directory_ids.get(&member).copied();
        let from_state =
            || self.state.cluster().members.list.get(&member).map(|one| one.directory_id);
        from_handshake.or_else(from_state).filter(|&directory_id| directory_id != 0)
    }

    /// Returns an error if a member with a new data directory may not rejoin under its old ID.
    ///
    /// After a membership change, such a member would contact only the founders, and would miss
    /// newer members that may rely on the entries it lost.
    pub(super) fn rejoin_error(&self, member: u64, directory_id: u64) -> Option<Error> {
        let changed = self.state.cluster().members.version > 0;
        let known = self.directory_ids.get(&member) == Some(&directory_id);
        (changed && !known).then(|| {
            let problem = format!(
                "member {member} has a new data directory and cannot rejoin because the \
                 membership has changed since the group was founded; remove member {member} and \
                 add a new member"
            );
            Error::Rejected(Rejection::FailedPrecondition(problem))
        })
    }

    /// Returns an error message if a message from `other` shows that this member lost its data
    /// directory.
    ///
    /// That is the case if this member founded the group alone and its log has no membership
    /// change. Only this member could have added `other`, so it must have done so with another
    /// directory.
    pub(super) fn lost_directory_error(&self, other: u64) -> Option<String> {
        let me = self.options.id;
        let image = self.node.store().image();
        let alone = image.identity.as_ref().is_some_and(|identity| identity.voters == [me]);
        let changed = self.state.cluster().members.version > 0;
        if !alone || changed || other == me {
            return None;
        }
        // The change that added `other` is in the log before `other` learns of it, but may not have
        // been applied or replayed yet.
        let mut entries = image.entries.iter();
        let known = entries.any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        (!known).then(|| {
            format!(
                "member {other} considers member {me} part of its group, but this data directory \
                 lists only member {me}, so it is new or the wrong one; restore the original \
                 directory of member {me}, or remove member {me} and add a new member"
            )
        })
    }

    /// Lets an isolated learner find out whether it was removed.
    ///
    /// A learner never campaigns and the group sends nothing to a removed member, so the learner
    /// would never find out. While it receives no messages, it sends a no-op once per election
    /// timeout, which the others reject if it was removed.
    pub(super) fn probe_membership(&mut self) {
        let me = self.options.id;
        let raft = &self.node.raft;
        let due = self.ticks.is_multiple_of(self.options.election_ticks as u64);
        if !due
            || raft.promotable()
            || self.joining.is_some()
            || self.group_health().reachable.len() > 1
        {
            return;
        }
        let term = raft.term;
        for to in self.members().list.into_keys().filter(|&id| id != me) {
            let mut message = Message { from: me, to, term, ..Message::default() };
            message.set_msg_type(MessageType::MsgHeartbeatResponse);
            _ = self.outbox.send(message);
        }
    }

    /// Returns the voters, learners and reachable members as seen by this member.
    pub(super) fn group_health(&self) -> GroupHealth {
        let members = self.node.raft.prs().conf().to_conf_state();
        let me = self.options.id;
        let election_ticks = self.options.election_ticks as u64;
        let late = |at: u64| self.ticks - at > election_ticks;
        let reachable = self.last_contact.iter().filter(|&(_, &at)| !late(at)).map(|(&id, _)| id);
        GroupHealth {
            reachable: reachable.chain([me]).collect(),
            voters: members.voters.into_iter().collect(),
            learners: members.learners.into_iter().collect(),
        }
    }

    fn members(&self) -> Members {
        self.state.cluster().members.or_founders(&self.options.founders)
    }

    /// Returns the other reachable voter with the most up-to-date log.
    pub(super) fn successor(&self) -> Option<u64> {
        let GroupHealth { voters, reachable, .. } = self.group_health();
        let others = voters.intersection(&reachable).filter(|&&id| id != self.options.id);
        let matched = |id: u64| self.node.raft.prs().get(id).map(|progress| progress.matched);
        others.copied().max_by_key(|&id| (matched(id), id))
    }

    /// Returns true if Raft would accept a membership change now.
    fn accepts_changes(&self) -> bool {
        let raft = &self.node.raft;
        raft.commit_to_current_term() && !raft.has_pending_conf() && raft.lead_transferee.is_none()
    }

    pub(super) fn change_members(
        &mut self,
        request: MembershipRequest,
        caller: String,
        reply: Responder,
    ) {
        match self.validate_request(request) {
            Ok((MembershipAction::Change(change), false)) => {
                match self.propose_change(&change, caller) {
                    Ok((index, term)) => self.proposals.add(index, term, reply),
                    Err(error) => drop(reply.send(Err(error))),
                }
            }
            Ok((due, _)) => {
                let reply_now = match due {
                    MembershipAction::Unchanged(id) => Reply::Member { id, changed: false },
                    MembershipAction::Change(change) => {
                        Reply::Member { id: change.member(), changed: true }
                    }
                };
                let _ = reply.send(Ok(Ok(reply_now)));
            }
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    /// Validates a membership request. Returns the required action and whether this is a dry run.
    fn validate_request(
        &mut self,
        MembershipRequest { kind, dry_run }: MembershipRequest,
    ) -> Result<(MembershipAction, bool), Error> {
        if self.node.raft.state != StateRole::Leader {
            return Err(Error::NotLeader { leader: self.leader() });
        }
        if !self.accepts_changes() {
            return Err(Error::Overloaded);
        }
        let members = self.members();
        let me = self.options.id;
        let due = match kind {
            MembershipRequestKind::Add(id, address) => members.may_add(id, &address)?,
            MembershipRequestKind::Remove(id) => match members.may_remove(id, &self.group_health())
            {
                // A new leader has not received messages from all members yet.
                Err(Rejection::FailedPrecondition(_))
                    if self.ticks_leading <= self.options.election_ticks as u64 =>
                {
                    return Err(Error::Overloaded);
                }
                due => due?,
            },
        };
        if due == MembershipAction::Change(MemberChange::Remove(me)) && !dry_run {
            // Transfer leadership and redirect the caller, so that the next leader removes this
            // member.
            let Some(next) = self.successor() else { return Err(Error::Overloaded) };
            info!(member = next, "transferring leadership because this member is being removed");
            self.node.transfer_leader(next);
            return Err(Error::NotLeader { leader: Some(next) });
        }
        Ok((due, dry_run))
    }

    fn propose_change(
        &mut self,
        change: &MemberChange,
        caller: String,
    ) -> Result<(u64, u64), Error> {
        let founders = self.options.founders.clone();
        let (kind, address) = match change {
            MemberChange::Add(_, address) => (ConfChangeType::AddLearnerNode, address.clone()),
            MemberChange::Promote(_) => (ConfChangeType::AddNode, String::new()),
            MemberChange::Remove(_) => (ConfChangeType::RemoveNode, String::new()),
        };
        let mut raft_change = ConfChange::default();
        raft_change.set_change_type(kind);
        raft_change.node_id = change.member();
        let directory_ids =
            [(self.options.id, self.node.store().image().admission.directory_id)].into();
        let record = ChangeRecord { address, founders, directory_ids, at_ms: unix_ms(), caller };
        raft_change.context = record.encode_to_vec().into();
        let full = self.proposals.full();
        if full || self.node.propose_conf_change(Vec::new(), raft_change).is_err() {
            return Err(Error::Overloaded);
        }
        info!(%change, "proposing a membership change");
        Ok((self.node.raft.raft_log.last_index(), self.node.raft.term))
    }

    /// Promotes a learner that has caught up to voter.
    pub(super) fn promote(&mut self) {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader || !self.accepts_changes() {
            return;
        }
        let group_health = self.group_health();
        if group_health.learners.is_empty() {
            return;
        }
        let caught_up = |id| {
            let matched = raft.prs().get(id).map_or(0, |progress| progress.matched);
            matched + LAG_MAX >= raft.raft_log.committed && matched > 0
        };
        if let Some(change) = self.members().promotion(&group_health, caught_up)
            && let Err(error) = self.propose_change(&change, String::new())
        {
            warn!(%change, %error, "failed to promote a learner to voter; will retry");
        }
    }

    /// Transfers leadership to `to`. If `to` is 0, picks the most up-to-date voter, but only if
    /// `from` is still the leader.
    pub(super) fn transfer(&mut self, from: u64, to: u64) -> Result<Outcome, Error> {
        let me = self.options.id;
        if self.node.raft.state != StateRole::Leader {
            return Err(Error::NotLeader { leader: self.leader() });
        }
        if to == me || (to == 0 && from != me) {
            return Ok(Ok(Reply::Member { id: me, changed: false }));
        }
        let GroupHealth { voters, reachable, .. } = self.group_health();
        let reject = |problem: String| Err(Error::Rejected(Rejection::FailedPrecondition(problem)));
        let target = match to {
            0 => self.successor(),
            to if !voters.contains(&to) => {
                let text = format!("member {to} is not a voter; the voters are {}", list(&voters));
                return Err(Error::Rejected(Rejection::NotFound(text)));
            }
            to if !reachable.contains(&to) => return reject(format!("member {to} is unreachable")),
            to => Some(to),
        };
        let Some(target) = target else { return reject("no other voter is reachable".into()) };
        info!(member = target, "transferring leadership on request");
        self.node.transfer_leader(target);
        Ok(Ok(Reply::Member { id: target, changed: true }))
    }

    /// Applies a membership change entry. The inner error explains why the entry cannot be decoded.
    pub(super) fn apply_change(&mut self, entry: &Entry) -> Result<Result<Outcome, String>, Fatal> {
        let (raft_change, change, record) = match read(entry) {
            Ok(read) => read,
            Err(problem) => return Ok(Err(problem)),
        };
        let members = self.node.apply_conf_change(&raft_change)?;
        info!(%change, voters = %list(&members.voters), "membership changed");
        self.node.mut_store().set_members(members);
        self.state.advance_time(record.at_ms);
        self.state.change_members(entry.index, &change, &record.founders, &record.directory_ids);
        self.state.attribute_events(&record.caller);
        self.snapshot_due = true;
        self.removed |= change == MemberChange::Remove(self.options.id);
        Ok(Ok(Ok(Reply::Member { id: change.member(), changed: true })))
    }
}

fn read(entry: &Entry) -> Result<(ConfChange, MemberChange, ChangeRecord), String> {
    let raft_change =
        ConfChange::parse_from_bytes(&entry.data).map_err(|error| error.to_string())?;
    let record =
        ChangeRecord::decode(&raft_change.context[..]).map_err(|error| error.to_string())?;
    let id = raft_change.node_id;
    let change = match raft_change.get_change_type() {
        ConfChangeType::AddLearnerNode => MemberChange::Add(id, record.address.clone()),
        ConfChangeType::AddNode => MemberChange::Promote(id),
        ConfChangeType::RemoveNode => MemberChange::Remove(id),
    };
    Ok((raft_change, change, record))
}
