//! Membership of the coordinator group after its first change.
//!
//! Raft's own configuration determines the voters. This module stores the members' addresses and
//! the IDs ever assigned. The same log entries change both, one member at a time.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::list;
use downpour_proto::Invalid;
use prost::Message;

use super::{Rejection, Reply, State};

/// Maximum number of members. More would slow down every command with no practical gain in safety.
pub const MEMBERS_MAX: usize = 7;
/// Maximum distance of a new member ID above the highest one, so that IDs cannot be exhausted.
const GAP_MAX: u64 = 100;

/// The members of the coordinator group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// Log index of the last membership change. If 0, the members' options define the group.
    pub version: u64,
    /// Members by ID. Empty until the first change.
    pub list: BTreeMap<u64, Member>,
    /// The highest member ID ever assigned. IDs are never reused, so a lower ID that is not in
    /// `list` belongs to a removed member.
    pub last: u64,
}

/// A member of the coordinator group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's `host:port`.
    pub address: String,
    /// True for a voter, false for a learner that is catching up.
    pub voter: bool,
    /// True for a founding member.
    pub founder: bool,
    /// ID of the member's data directory. 0 if the member has not started yet, or is a founder that
    /// was not the leader at the first membership change.
    pub directory_id: u64,
}

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner with this ID and address.
    Add(u64, String),
    /// Promotes a learner that has caught up to voter.
    Promote(u64),
    /// Removes a member.
    Remove(u64),
}

impl MemberChange {
    /// Returns the ID of the affected member.
    #[must_use]
    pub fn member(&self) -> u64 {
        match *self {
            Self::Add(id, _) | Self::Promote(id) | Self::Remove(id) => id,
        }
    }
}

impl std::fmt::Display for MemberChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Add(id, address) => write!(f, "add member {id} at {address}"),
            Self::Promote(id) => write!(f, "promote member {id}"),
            Self::Remove(id) => write!(f, "remove member {id}"),
        }
    }
}

/// Extra data in the log entry of a membership change.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ChangeRecord {
    /// Address of the added member. Empty for other changes.
    #[prost(string, tag = "1")]
    pub(crate) address: String,
    /// The founders' addresses as known to the leader. Used only by the first change.
    #[prost(btree_map = "uint64, string", tag = "2")]
    pub(crate) founders: BTreeMap<u64, String>,
    /// The founders' data directory IDs that the leader is certain of. Used only by the first
    /// change. A sole founder performs no handshake after losing its directory, so the others need
    /// this to recognize a new one.
    #[prost(btree_map = "uint64, uint64", tag = "3")]
    pub(crate) directory_ids: BTreeMap<u64, u64>,
    /// Wall-clock time on the proposing leader, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "4")]
    pub(crate) at_ms: u64,
    /// `ROLE:NAME` of the caller that asked for the change, if it is known.
    #[prost(string, tag = "5")]
    pub(crate) caller: String,
}

/// The group's voters, learners and reachable members, as seen by the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupHealth {
    /// IDs of the voters.
    pub voters: BTreeSet<u64>,
    /// IDs of the learners.
    pub learners: BTreeSet<u64>,
    /// IDs of the members that sent a message recently, and of the leader itself.
    pub reachable: BTreeSet<u64>,
}

impl GroupHealth {
    /// Returns the unreachable members of `voters` if the remaining ones are not a majority.
    fn missing(&self, voters: &BTreeSet<u64>) -> Option<Vec<u64>> {
        let unreachable: Vec<u64> = voters.difference(&self.reachable).copied().collect();
        (2 * unreachable.len() >= voters.len()).then_some(unreachable)
    }
}

/// The action that a valid membership request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipAction {
    /// No action: the member with this ID is already in the requested state.
    Unchanged(u64),
    /// This change must be proposed.
    Change(MemberChange),
}

impl Members {
    /// Returns this membership, or the founders if it was never changed.
    #[must_use]
    pub fn or_founders(&self, founders: &BTreeMap<u64, String>) -> Members {
        if self.version > 0 {
            return self.clone();
        }
        let founder = |(&id, address): (&u64, &String)| {
            (id, Member { address: address.clone(), voter: true, founder: true, directory_id: 0 })
        };
        let list: BTreeMap<_, _> = founders.iter().map(founder).collect();
        let last = list.keys().next_back().copied().unwrap_or(0);
        Members { version: 0, list, last }
    }

    /// Returns true if this ID belongs to a removed member.
    #[must_use]
    pub fn was_removed(&self, id: u64) -> bool {
        self.version > 0 && id <= self.last && !self.list.contains_key(&id)
    }

    /// Checks whether a member can be added with this ID, or with the next free ID if `id` is 0.
    ///
    /// # Errors
    /// Fails if the ID or address is taken or invalid, the group is full, or another learner is
    /// still catching up.
    pub fn may_add(&self, id: u64, address: &str) -> Result<MembershipAction, Rejection> {
        let existing = self.list.iter().find(|(_, member)| member.address == address);
        if let Some((&number, _)) = existing {
            if id == 0 || id == number {
                return Ok(MembershipAction::Unchanged(number));
            }
            return Err(Rejection::AlreadyExists(format!(
                "{address} is already the address of member {number}"
            )));
        }
        let next = self.last + 1;
        let id = if id == 0 { next } else { id };
        let reject = |problem: String| Err(Rejection::FailedPrecondition(problem));
        if let Some(member) = self.list.get(&id) {
            let text = format!(
                "member {id} already exists at {}; the next free ID is {next}",
                member.address
            );
            return Err(Rejection::AlreadyExists(text));
        }
        if id < next {
            return reject(format!(
                "ID {id} belonged to a removed member and cannot be reused; the next free ID is \
                 {next}"
            ));
        }
        if id > self.last + GAP_MAX {
            return reject(format!("ID {id} is too far above the next free ID, {next}"));
        }
        if self.list.len() >= MEMBERS_MAX {
            return reject(format!("the group already has the maximum of {MEMBERS_MAX} members"));
        }
        if let Some((learner, _)) = self.list.iter().find(|(_, member)| !member.voter) {
            return reject(format!(
                "member {learner} is still catching up, and only one member can be added at a \
                 time; wait until it is a voter, or remove it"
            ));
        }
        Ok(MembershipAction::Change(MemberChange::Add(id, address.to_owned())))
    }

    /// Checks whether a member can be removed now.
    ///
    /// # Errors
    /// Fails if the member never existed, is the only voter, or is needed for a reachable majority.
    pub fn may_remove(&self, id: u64, health: &GroupHealth) -> Result<MembershipAction, Rejection> {
        if !self.list.contains_key(&id) {
            return match id <= self.last {
                true => Ok(MembershipAction::Unchanged(id)),
                false => Err(Rejection::NotFound(format!("there is no member {id}"))),
            };
        }
        let mut left = health.voters.clone();
        if left.remove(&id) {
            if left.is_empty() {
                let text = format!("cannot remove member {id}: it is the only voter");
                return Err(Rejection::FailedPrecondition(text));
            }
            if let Some(unreachable) = health.missing(&left) {
                return Err(Rejection::FailedPrecondition(format!(
                    "cannot remove member {id}: the remaining voters ({}) would have no \
                     quorum; unreachable members: {}",
                    list(&left),
                    list(unreachable)
                )));
            }
        }
        Ok(MembershipAction::Change(MemberChange::Remove(id)))
    }

    /// Returns the promotion of a learner that has caught up, provided that a majority of the
    /// enlarged voter set is reachable.
    #[must_use]
    pub fn promotion(
        &self,
        health: &GroupHealth,
        caught_up: impl Fn(u64) -> bool,
    ) -> Option<MemberChange> {
        let may = |&&id: &&u64| {
            let mut voters = health.voters.clone();
            voters.insert(id);
            health.reachable.contains(&id) && caught_up(id) && health.missing(&voters).is_none()
        };
        health.learners.iter().find(may).map(|&id| MemberChange::Promote(id))
    }
}

impl State {
    /// Applies the membership change at log index `index`.
    pub fn change_members(
        &mut self,
        index: u64,
        change: &MemberChange,
        founders: &BTreeMap<u64, String>,
        directory_ids: &BTreeMap<u64, u64>,
    ) {
        debug_assert!(index > self.cluster.version);
        self.cluster.version = index;
        let mut members = self.cluster.members.or_founders(founders);
        if members.version == 0 {
            for (id, member) in &mut members.list {
                member.directory_id = directory_ids.get(id).copied().unwrap_or(0);
            }
        }
        members.version = index;
        let text = match change {
            MemberChange::Add(id, address) => {
                members.last = members.last.max(*id);
                let address = address.clone();
                let known = members.list.get(id);
                let member = Member { address, ..known.cloned().unwrap_or_default() };
                let text = format!(
                    "member {id} added at {} as a learner; it becomes a voter once it has caught \
                     up",
                    member.address
                );
                members.list.insert(*id, member);
                text
            }
            MemberChange::Promote(id) => {
                if let Some(member) = members.list.get_mut(id) {
                    member.voter = true;
                }
                format!("member {id} caught up and is now a voter")
            }
            MemberChange::Remove(id) => {
                members.list.remove(id);
                format!("member {id} removed")
            }
        };
        self.cluster.members = members.into();
        self.record_event("coordinator", text);
    }

    /// Binds the member that was added at `address` to the data directory with this ID.
    pub(super) fn start_member(
        &mut self,
        address: &str,
        directory_id: u64,
    ) -> Result<Reply, Rejection> {
        let members = &self.cluster.members;
        let found = members.list.iter().find(|(_, member)| member.address == address);
        let Some((&id, member)) = found else {
            return Err(Rejection::NotFound(format!(
                "no member was added at {address}; run: psctl coordinator add {address}"
            )));
        };
        let lost = |history: &str| {
            Err(Rejection::FailedPrecondition(format!(
                "member {id} at {address} {history}, but this data directory is new, so votes \
                 and log entries may be lost; remove member {id} and add a new member"
            )))
        };
        match member.directory_id {
            _ if member.founder => lost("is a founding member"),
            0 => {
                let mut members = members.as_ref().clone();
                members.list.insert(id, Member { directory_id, ..member.clone() });
                self.cluster.members = members.into();
                Ok(Reply::Member { id, changed: true })
            }
            known if known == directory_id => Ok(Reply::Member { id, changed: false }),
            _ => lost("has run before"),
        }
    }
}

/// Snapshot encoding of [`Members`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct MembersRecord {
    #[prost(uint64, tag = "1")]
    version: u64,
    #[prost(message, repeated, tag = "2")]
    list: Vec<MemberRecord>,
    #[prost(uint64, tag = "3")]
    last: u64,
}

#[derive(Clone, PartialEq, Message)]
struct MemberRecord {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    address: String,
    #[prost(bool, tag = "3")]
    voter: bool,
    #[prost(bool, tag = "4")]
    founder: bool,
    #[prost(uint64, tag = "5")]
    directory_id: u64,
}

impl From<&Members> for MembersRecord {
    fn from(members: &Members) -> Self {
        let record = |(&id, member): (&u64, &Member)| {
            let Member { address, voter, founder, directory_id } = member.clone();
            MemberRecord { id, address, voter, founder, directory_id }
        };
        let list = members.list.iter().map(record).collect();
        MembersRecord { version: members.version, list, last: members.last }
    }
}

impl TryFrom<MembersRecord> for Members {
    type Error = Invalid;

    fn try_from(record: MembersRecord) -> Result<Self, Invalid> {
        let MembersRecord { version, list, last } = record;
        let member = |record: MemberRecord| {
            let MemberRecord { id, address, voter, founder, directory_id } = record;
            if id == 0 || id > last {
                return Err(Invalid::new(
                    "snapshot.members.id",
                    format!("{id} is not between 1 and {last}"),
                ));
            }
            Ok((id, Member { address, voter, founder, directory_id }))
        };
        let list = list.into_iter().map(member).collect::<Result<_, _>>()?;
        Ok(Members { version, list, last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn founders() -> BTreeMap<u64, String> {
        (1..=3).map(|id| (id, format!("c{id}:1"))).collect()
    }

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    fn health(voters: &[u64], learners: &[u64], reachable: &[u64]) -> GroupHealth {
        GroupHealth { voters: set(voters), learners: set(learners), reachable: set(reachable) }
    }

    fn changed(changes: &[MemberChange]) -> State {
        let mut state = State::default();
        for (index, change) in (1..).zip(changes) {
            state.change_members(index, change, &founders(), &[(1, 40 + index)].into());
        }
        state
    }

    fn add(id: u64) -> MemberChange {
        MemberChange::Add(id, format!("c{id}:1"))
    }

    #[test]
    fn founders_are_members_before_and_after_first_change() {
        let founded = Members::default().or_founders(&founders());
        assert_eq!((founded.version, founded.last, founded.list.len()), (0, 3, 3));
        assert!(!founded.was_removed(1) && !founded.was_removed(9));
        let state = changed(&[add(4), MemberChange::Promote(4), MemberChange::Remove(1)]);
        let members = &state.cluster().members;
        assert_eq!(members.list.keys().copied().collect::<Vec<_>>(), [2, 3, 4]);
        assert!(members.was_removed(1) && !members.was_removed(4) && !members.was_removed(5));
        assert!(members.list[&4].voter && !members.list[&4].founder && members.list[&2].founder);
        let state_then = changed(&[add(4), MemberChange::Promote(4)]);
        let directory_ids = |id| state_then.cluster().members.list[&id].directory_id;
        assert_eq!(
            (directory_ids(1), directory_ids(2), directory_ids(4)),
            (41, 0, 0),
            "directory IDs are recorded at the first change"
        );
        // After a change, the founders in the options are ignored.
        assert_eq!(members.or_founders(&founders()), **members);
        assert_eq!(State::restore(&state.snapshot()).unwrap(), state);
        assert_eq!(state.cluster().events.len(), 3);
    }

    #[test]
    fn ids_and_addresses_are_unique_and_adds_are_serial() {
        let founded = Members::default().or_founders(&founders());
        assert_eq!(founded.may_add(0, "c4:1"), Ok(MembershipAction::Change(add(4))));
        assert_eq!(founded.may_add(9, "c9:1"), Ok(MembershipAction::Change(add(9))));
        assert_eq!(
            founded.may_add(0, "c2:1"),
            Ok(MembershipAction::Unchanged(2)),
            "a retry succeeds"
        );
        assert!(matches!(founded.may_add(4, "c2:1"), Err(Rejection::AlreadyExists(_))));
        assert!(matches!(founded.may_add(2, "c4:1"), Err(Rejection::AlreadyExists(_))));
        assert!(founded.may_add(u64::MAX, "c4:1").is_err(), "this would exhaust the IDs");

        let state = changed(&[add(4)]);
        assert!(state.cluster().members.may_add(5, "c5:1").is_err(), "4 is catching up");
        let state = changed(&[add(4), MemberChange::Remove(4)]);
        let members = &state.cluster().members;
        assert!(members.may_add(4, "c4:1").is_err(), "ID 4 belonged to a removed member");
        assert_eq!(
            members.may_add(0, "c4:1"),
            Ok(MembershipAction::Change(MemberChange::Add(5, "c4:1".into())))
        );

        let full = (4..=7).flat_map(|id| [add(id), MemberChange::Promote(id)]);
        let state = changed(&full.collect::<Vec<_>>());
        assert!(state.cluster().members.may_add(8, "c8:1").is_err());
    }

    #[test]
    fn removal_that_loses_quorum_is_rejected() {
        let members = Members::default().or_founders(&founders());
        let remove = |id, health: &GroupHealth| members.may_remove(id, health);
        let all = health(&[1, 2, 3], &[], &[1, 2, 3]);
        assert_eq!(remove(2, &all), Ok(MembershipAction::Change(MemberChange::Remove(2))));
        assert!(matches!(remove(4, &all), Err(Rejection::NotFound(_))));
        let one_unreachable = health(&[1, 2, 3], &[], &[1, 2]);
        assert_eq!(
            remove(3, &one_unreachable),
            Ok(MembershipAction::Change(MemberChange::Remove(3)))
        );
        let Err(Rejection::FailedPrecondition(why)) = remove(2, &one_unreachable) else { panic!() };
        assert!(why.contains("(1, 3)") && why.ends_with("unreachable members: 3"), "{why}");
        let alone = health(&[1], &[], &[1]);
        let one = Members::default().or_founders(&[(1, "c1:1".into())].into());
        assert!(one.may_remove(1, &alone).is_err());
        // A learner can always be removed, and removal is idempotent.
        let state = changed(&[add(4), MemberChange::Remove(3)]);
        let members = &state.cluster().members;
        assert_eq!(
            members.may_remove(4, &health(&[1, 2], &[4], &[1])),
            Ok(MembershipAction::Change(MemberChange::Remove(4)))
        );
        assert_eq!(members.may_remove(3, &all), Ok(MembershipAction::Unchanged(3)));
    }

    #[test]
    fn learner_is_promoted_when_caught_up_and_quorum_is_kept() {
        let members = Members::default();
        let now = |reachable: &[u64], caught_up| {
            members.promotion(&health(&[1, 2, 3], &[4], reachable), |_| caught_up)
        };
        assert_eq!(now(&[1, 2, 3, 4], true), Some(MemberChange::Promote(4)));
        assert_eq!(now(&[1, 2, 3, 4], false), None);
        assert_eq!(now(&[1, 2, 3], true), None, "the learner is unreachable");
        assert_eq!(now(&[1, 2, 4], true), Some(MemberChange::Promote(4)));
        assert_eq!(now(&[1, 4], true), None, "three of four would be needed");
    }

    #[test]
    fn added_member_is_bound_to_its_first_data_directory() {
        let mut state = changed(&[add(4)]);
        assert!(matches!(state.start_member("elsewhere:1", 7), Err(Rejection::NotFound(_))));
        assert!(state.start_member("c1:1", 7).is_err(), "a founder must rejoin by handshake");
        let started = |changed| Ok(Reply::Member { id: 4, changed });
        assert_eq!(state.start_member("c4:1", 7), started(true));
        assert_eq!(state.start_member("c4:1", 7), started(false), "a retry succeeds");
        assert!(state.start_member("c4:1", 8).is_err(), "the first directory was lost");
        let version = state.cluster().version;
        state.change_members(version + 1, &MemberChange::Promote(4), &founders(), &[].into());
        assert_eq!(state.cluster().members.list[&4].directory_id, 7);
    }
}
