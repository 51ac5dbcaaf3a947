//! Claims: work that a job needs done once, by whichever of its sessions are there to do it
//! (docs/internals/protocol.md 7.15).
//!
//! A claim has one or more *parts*. A session holds one part at a time, until it finishes it,
//! releases it or ends. Nothing but a [duty](Work::Duty) is taken from an open session, because its
//! delayed writes could then overwrite later training. The leader instead closes the session of a
//! holder that has [stalled](Claims::awaited_holders).

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use crate::id::SessionId;
use crate::model::spec::{InvalidSpec, check_name};
use crate::sim_bugs::{Bug, planted};

/// Maximum number of parts of a claim.
pub const PARTS_MAX: u32 = 16_384;

/// What a claim is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// Copying another model's variables into a new job.
    WarmStart,
    /// Writing the rows that this table starts with.
    InitialRows(String),
    /// Overwriting rows of this table. Each session brings its own rows, so the sessions take
    /// turns, and the claim needs no declaration.
    Import(String),
    /// Examining data files for all sessions. More files can always come, so a holder releases
    /// this claim instead of finishing it.
    Inventory,
    /// Scoring the parts of a dataset. The claim exists only while a session takes part in it, and
    /// so do the [properties](Work::result_property) with the results.
    Evaluation(u64),
    /// Giving the user this warning, which one session gives for all.
    Warning(String),
    /// A standing duty of this name, such as sending the job's metrics. It needs no declaration
    /// and is never finished. The first session that asks has it until it ends, and none waits.
    Duty(String),
    /// Keeping the model as it is. It is a duty, which the other workers watch once they have no
    /// push in flight.
    Hold(Hold),
}

impl Work {
    /// Returns true if the work writes variables.
    #[must_use]
    pub fn changes_model(&self) -> bool {
        matches!(self, Work::WarmStart | Work::InitialRows(_) | Work::Import(_))
    }

    /// Returns the key of the property that has the result of a part.
    #[must_use]
    pub fn result_property(&self, part: u32) -> String {
        format!("{self}/{part}")
    }

    fn is_evaluation(&self) -> bool {
        matches!(self, Work::Evaluation(_))
    }

    fn is_duty(&self) -> bool {
        matches!(self, Work::Duty(_) | Work::Hold(_))
    }

    fn is_import(&self) -> bool {
        matches!(self, Work::Import(_))
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Work::WarmStart => write!(f, "warm-start"),
            Work::Inventory => write!(f, "inventory"),
            Work::Evaluation(id) => write!(f, "evaluation/{id}"),
            Work::InitialRows(table) => write!(f, "initial-rows/{table}"),
            Work::Import(table) => write!(f, "import/{table}"),
            Work::Warning(name) => write!(f, "warning/{name}"),
            Work::Duty(name) => write!(f, "duty/{name}"),
            Work::Hold(Hold { session, number }) => write!(f, "hold/{}-{number}", session.0),
        }
    }
}

impl FromStr for Work {
    type Err = InvalidSpec;

    fn from_str(text: &str) -> Result<Self, InvalidSpec> {
        let table = |name: &str| check_name("table", name).map(|()| name.to_owned());
        let named = |name: &str| check_name("work", name).map(|()| name.to_owned());
        match text.split_once('/') {
            None if text == "warm-start" => Ok(Work::WarmStart),
            None if text == "inventory" => Ok(Work::Inventory),
            Some(("initial-rows", name)) => table(name).map(Work::InitialRows),
            Some(("evaluation", id)) => id
                .parse()
                .map(Work::Evaluation)
                .map_err(|_| InvalidSpec::new("work", "has no valid ID")),
            Some(("import", name)) => table(name).map(Work::Import),
            Some(("warning", name)) => named(name).map(Work::Warning),
            Some(("duty", name)) => named(name).map(Work::Duty),
            Some(("hold", id)) => parse_hold(id)
                .map(Work::Hold)
                .ok_or_else(|| InvalidSpec::new("work", "has no valid ID")),
            _ => Err(InvalidSpec::new("work", "is unknown to this version")),
        }
    }
}

/// A session's request that the model stay as it is (docs/internals/protocol.md 7.21).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hold {
    /// The session that reads the model.
    pub session: SessionId,
    /// Differs among the holds of that session.
    pub number: u64,
}

fn parse_hold(id: &str) -> Option<Hold> {
    let (session, number) = id.split_once('-')?;
    Some(Hold { session: SessionId(session.parse().ok()?), number: number.parse().ok()? })
}

/// A session's request about a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Creates the claim, unless the job has it. From the holder of a duty, it replaces the
    /// [note](Claims::note).
    Declare {
        /// See [`Claim::parts`].
        parts: u32,
        /// See [`Claim::definition`].
        definition: String,
    },
    /// Asks for a part. From a holder, it is a report of progress.
    Take {
        /// See [`Claimant::patience_ms`].
        patience_ms: u64,
    },
    /// Reports that all writes of the held part are acknowledged, and asks for another.
    Finish,
    /// Gives up. The session must have no write in flight.
    Release,
    /// Waits for the work of others.
    Watch,
}

/// What a session has to do with a claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It has given up.
    #[default]
    Idle,
    /// It waits for the work, and cannot do it.
    Watching,
    /// It gets the next free part.
    Queued,
    /// It works on this part.
    Holding(u32),
    /// It works on this part, but a rollback may have discarded some of its writes.
    Spoiled(u32),
    /// It has finished the last part.
    Finished,
}

impl Role {
    fn part(self) -> Option<u32> {
        match self {
            Role::Holding(part) | Role::Spoiled(part) => Some(part),
            _ => None,
        }
    }
}

/// An open session that has sent a request about a claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claimant {
    /// The sequence number of its latest request. Earlier and repeated ones have no effect.
    pub turn: u64,
    /// What it does.
    pub role: Role,
    /// How long it may keep others waiting without a report of progress.
    pub patience_ms: u64,
}

/// A claim as one session sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Nothing is left to do.
    Done,
    /// The session holds this part.
    Held(u32),
    /// Other sessions are at work.
    Busy,
    /// The work is unfinished, and no session is doing it.
    Unclaimed,
}

/// The progress of one piece of [`Work`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// What the first session to declare the claim has asked for. Only workers interpret it.
    pub definition: String,
    /// The number of parts.
    pub parts: u32,
    /// The finished parts.
    pub done: BTreeSet<u32>,
    /// How often the work has been finished. Only an import is finished more than once.
    pub completions: u64,
    /// The sessions that take part.
    pub claimants: BTreeMap<SessionId, Claimant>,
}

impl Claim {
    /// Creates a claim of which no part is done.
    #[must_use]
    pub fn new(parts: u32, definition: String) -> Self {
        Claim {
            definition,
            parts,
            done: BTreeSet::new(),
            completions: 0,
            claimants: BTreeMap::new(),
        }
    }

    /// Returns true if all parts are done.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done.len() == self.parts as usize
    }

    fn roles(&self) -> impl Iterator<Item = Role> {
        self.claimants.values().map(|claimant| claimant.role)
    }

    fn act(&mut self, session: SessionId, turn: u64, action: &Action) {
        let claimant = self.claimants.entry(session).or_default();
        if turn <= claimant.turn {
            return;
        }
        claimant.turn = turn;
        if let Action::Take { patience_ms } = *action {
            claimant.patience_ms = patience_ms;
        }
        claimant.role = match (action, claimant.role) {
            (Action::Release, _) => Role::Idle,
            (Action::Finish, Role::Holding(part)) => {
                self.done.insert(part);
                let is_last = self.done.len() == self.parts as usize;
                self.completions = self.completions.saturating_add(is_last.into());
                if is_last { Role::Finished } else { Role::Queued }
            }
            (Action::Finish, Role::Spoiled(_)) => Role::Queued,
            (Action::Declare { .. } | Action::Finish, role)
            | (_, role @ (Role::Holding(_) | Role::Spoiled(_) | Role::Queued)) => role,
            (Action::Take { .. }, _) => Role::Queued,
            (Action::Watch, _) => Role::Watching,
        };
    }

    /// Gives the free parts to the sessions that wait for one.
    fn grant(&mut self, work: &Work) {
        if work.is_import() && self.roles().any(|role| role == Role::Queued) {
            self.done.clear();
        }
        let held = BTreeSet::from_iter(self.roles().filter_map(Role::part));
        let free = (0..self.parts).filter(|part| !self.done.contains(part) && !held.contains(part));
        let queued = self.claimants.values_mut().filter(|claimant| claimant.role == Role::Queued);
        for (claimant, part) in queued.zip(free) {
            claimant.role = Role::Holding(part);
        }
        if work.is_duty() {
            // A waiting session would have the holder evicted.
            let others = self.claimants.values_mut();
            for claimant in others.filter(|claimant| claimant.role.part().is_none()) {
                claimant.role = Role::Idle;
            }
        }
    }

    fn restart(&mut self) {
        self.done.clear();
        for claimant in self.claimants.values_mut() {
            if let Role::Holding(part) = claimant.role {
                claimant.role = Role::Spoiled(part);
            }
        }
    }
}

/// The claims of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims(BTreeMap<Work, Claim>);

impl FromIterator<(Work, Claim)> for Claims {
    fn from_iter<I: IntoIterator<Item = (Work, Claim)>>(claims: I) -> Self {
        Claims(claims.into_iter().collect())
    }
}

impl Claims {
    /// Returns the claim for `work`, if the job has ever had one.
    #[must_use]
    pub fn get(&self, work: &Work) -> Option<&Claim> {
        self.0.get(work)
    }

    /// Returns all claims, finished or not.
    pub fn iter(&self) -> impl Iterator<Item = (&Work, &Claim)> {
        self.0.iter()
    }

    /// Returns the tables that an import has left with only some of its rows.
    pub fn unfinished_imports(&self) -> impl Iterator<Item = &str> {
        self.iter().filter_map(|(work, claim)| match work {
            Work::Import(table) if !claim.is_finished() => Some(table.as_str()),
            _ => None,
        })
    }

    /// Applies request number `turn` of an open session.
    pub fn advance(&mut self, work: &Work, session: SessionId, turn: u64, action: &Action) {
        // A restored job may have an evaluation from its checkpoint.
        self.end_unattended();
        if work.is_import() {
            // This is no import yet, but a request that overtakes an earlier one must be recorded.
            let none = || Claim { done: [0].into(), ..Claim::new(1, String::new()) };
            self.0.entry(work.clone()).or_insert_with(none);
        }
        if work.is_duty() {
            self.0.entry(work.clone()).or_insert_with(|| Claim::new(1, String::new()));
        }
        if let Action::Declare { parts, definition } = action {
            let claim = self
                .0
                .entry(work.clone())
                .or_insert_with(|| Claim::new(*parts, definition.clone()));
            if work.is_evaluation() {
                claim.act(session, turn, &Action::Watch);
            } else if work.is_duty()
                && let Some(own) = claim.claimants.get_mut(&session)
                && own.role.part().is_some()
                && turn > own.turn
            {
                own.turn = turn;
                claim.definition.clone_from(definition);
            }
        } else if let Some(claim) = self.0.get_mut(work) {
            claim.act(session, turn, action);
            claim.grant(work);
        }
        self.end_unattended();
    }

    /// Removes the evaluations and the duties in which no session takes part.
    fn end_unattended(&mut self) {
        self.0.retain(|work, claim| {
            let is_lasting = !work.is_evaluation() && !work.is_duty();
            is_lasting || claim.roles().any(|role| role != Role::Idle)
        });
    }

    /// Returns the session that has `work`, if that is a duty.
    #[must_use]
    pub fn duty_holder(&self, work: &Work) -> Option<SessionId> {
        let claim = self.get(work).filter(|_| work.is_duty())?;
        let holder = claim.claimants.iter().find(|(_, claimant)| claimant.role.part().is_some());
        holder.map(|(&session, _)| session)
    }

    /// Returns what the holder of a duty tells the other sessions, or an empty text.
    #[must_use]
    pub fn note(&self, work: &Work) -> &str {
        self.get(work).filter(|_| work.is_duty()).map_or("", |claim| &claim.definition)
    }

    /// Returns the holds that their sessions have taken and not released.
    pub fn holds(&self) -> impl Iterator<Item = Hold> {
        self.0.keys().filter_map(|work| match work {
            Work::Hold(hold) if self.duty_holder(work) == Some(hold.session) => Some(*hold),
            _ => None,
        })
    }

    /// Takes a duty from its holder. That is safe, because a duty writes no variables.
    pub fn vacate_duty(&mut self, work: &Work) {
        if work.is_duty() {
            self.0.remove(work);
        }
    }

    /// Returns true for the property of a result whose evaluation has ended.
    #[must_use]
    pub fn has_outlived_claim(&self, property: &str) -> bool {
        let work = property.rsplit_once('/').and_then(|(work, _)| work.parse::<Work>().ok());
        work.is_some_and(|work| work.is_evaluation() && self.get(&work).is_none())
    }

    /// Returns what `session` may do about `work`.
    #[must_use]
    pub fn standing(&self, work: &Work, session: SessionId) -> Standing {
        let Some(claim) = self.get(work).filter(|claim| !claim.is_finished()) else {
            return Standing::Done;
        };
        match claim.claimants.get(&session).map(|claimant| claimant.role) {
            Some(Role::Finished) => Standing::Done,
            Some(Role::Holding(part) | Role::Spoiled(part)) => Standing::Held(part),
            _ if claim.roles().any(|role| role.part().is_some()) => Standing::Busy,
            _ => Standing::Unclaimed,
        }
    }

    /// Returns the holders that another session waits for. One has stalled if its turn stays the
    /// same for longer than its patience.
    pub fn awaited_holders(&self) -> impl Iterator<Item = (&Work, SessionId, Claimant)> {
        let is_waiting = |role| matches!(role, Role::Queued | Role::Watching);
        let unfinished = self.iter().filter(|(_, claim)| !claim.is_finished());
        let awaited = unfinished.filter(move |(_, claim)| claim.roles().any(is_waiting));
        let claimants = awaited.flat_map(|(work, claim)| {
            claim.claimants.iter().map(move |(&session, &claimant)| (work, session, claimant))
        });
        claimants.filter(|(.., claimant)| claimant.role.part().is_some())
    }

    /// Passes on the parts of a session that has been closed.
    pub fn close(&mut self, session: SessionId) {
        for (work, claim) in &mut self.0 {
            if let Some(claimant) = claim.claimants.remove(&session) {
                if planted(Bug::FinishAbandonedPart) {
                    claim.done.extend(claimant.role.part());
                }
                claim.grant(work);
            }
        }
        self.end_unattended();
    }

    /// Returns work that was finished after a checkpoint with the claims `saved` began. No shard
    /// may return to that checkpoint, because the workers have gone on and would not repeat it.
    #[must_use]
    pub fn finished_since(&self, saved: &Claims) -> Option<&Work> {
        let before = |work| saved.get(work).map_or(0, |claim| claim.completions);
        let mut writing = self.iter().filter(|(work, _)| work.changes_model());
        writing.find(|&(work, claim)| claim.completions > before(work)).map(|(work, _)| work)
    }

    /// Starts unfinished work again, because a shard has lost writes.
    pub fn roll_back(&mut self) {
        for (work, claim) in self.0.iter_mut().filter(|(_, claim)| !claim.is_finished()) {
            claim.restart();
            claim.grant(work);
        }
    }

    /// Returns a copy for a checkpoint, in which the held parts are free. It has no duties.
    #[must_use]
    pub fn without_claimants(&self) -> Claims {
        let saved = |claim: &Claim| Claim {
            done: claim.done.clone(),
            completions: claim.completions,
            ..Claim::new(claim.parts, claim.definition.clone())
        };
        let lasting = self.iter().filter(|(work, _)| !work.is_duty());
        lasting.map(|(work, claim)| (work.clone(), saved(claim))).collect()
    }
}
