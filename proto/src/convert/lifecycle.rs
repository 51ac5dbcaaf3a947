//! Converts claims, replacements and the list of runs.

use std::sync::Arc;

use downpour_core::id::{JobId, SessionId};
use downpour_core::model::spec::{SHARDS_MAX, check_range};
use downpour_core::protocol::claims::{
    Action, Claim, Claimant, Claims, PARTS_MAX, Role, Standing, Work,
};
use downpour_core::protocol::replacement::{FreshStart, Goal, Obstacle, Request};
use downpour_core::protocol::task_queue::{RUNS_MAX, RunKey, Runs};

use super::required;
use crate::{Invalid, v1};

/// Converts claims to their stored form.
#[must_use]
pub fn claim_records(claims: &Claims) -> Vec<v1::ClaimRecord> {
    let record = |(work, claim): (&Work, &Claim)| v1::ClaimRecord {
        work: work.to_string(),
        definition: claim.definition.clone(),
        parts: claim.parts,
        completions: claim.completions,
        done: claim.done.iter().copied().collect(),
        claimants: claim.claimants.iter().map(claimant_record).collect(),
    };
    claims.iter().map(record).collect()
}

/// Validates stored claims.
///
/// # Errors
/// Fails if a claim is for unknown work, or names a part that it does not have.
pub fn claims(records: &[v1::ClaimRecord]) -> Result<Claims, Invalid> {
    let claim = |record: &v1::ClaimRecord| {
        check_range("claims.parts", record.parts.into(), 1, PARTS_MAX.into())?;
        let held = record.claimants.iter().map(|claimant| &claimant.part);
        if record.done.iter().chain(held).any(|&part| part >= record.parts) {
            return Err(Invalid::new("claims", "name a part that does not exist"));
        }
        let claim = Claim {
            definition: record.definition.clone(),
            parts: record.parts,
            completions: record.completions,
            done: record.done.iter().copied().collect(),
            claimants: record.claimants.iter().map(claimant).collect(),
        };
        Ok((record.work.parse::<Work>()?, claim))
    };
    records.iter().map(claim).collect()
}

fn claimant_record((session, claimant): (&SessionId, &Claimant)) -> v1::Claimant {
    let (role, part) = match claimant.role {
        Role::Idle => (v1::ClaimRole::Idle, 0),
        Role::Watching => (v1::ClaimRole::Watching, 0),
        Role::Queued => (v1::ClaimRole::Queued, 0),
        Role::Holding(part) => (v1::ClaimRole::Holding, part),
        Role::Spoiled(part) => (v1::ClaimRole::Spoiled, part),
        Role::Finished => (v1::ClaimRole::Finished, 0),
    };
    let Claimant { turn: sequence, patience_ms, .. } = *claimant;
    v1::Claimant { session: session.0, sequence, role: role.into(), part, patience_ms }
}

fn claimant(record: &v1::Claimant) -> (SessionId, Claimant) {
    let role = match record.role() {
        v1::ClaimRole::Idle => Role::Idle,
        v1::ClaimRole::Watching => Role::Watching,
        v1::ClaimRole::Queued => Role::Queued,
        v1::ClaimRole::Holding => Role::Holding(record.part),
        v1::ClaimRole::Spoiled => Role::Spoiled(record.part),
        v1::ClaimRole::Finished => Role::Finished,
    };
    let claimant = Claimant { turn: record.sequence, role, patience_ms: record.patience_ms };
    (SessionId(record.session), claimant)
}

impl TryFrom<v1::AdvanceClaimRequest> for Action {
    type Error = Invalid;

    fn try_from(request: v1::AdvanceClaimRequest) -> Result<Self, Invalid> {
        Ok(match request.action() {
            v1::ClaimAction::Unspecified => return Err(Invalid::new("action", "is unknown")),
            v1::ClaimAction::Declare => {
                check_range("parts", request.parts.into(), 1, PARTS_MAX.into())?;
                Action::Declare { parts: request.parts, definition: request.definition }
            }
            v1::ClaimAction::Take => {
                check_range("patience_ms", request.patience_ms, 1, u64::MAX)?;
                Action::Take { patience_ms: request.patience_ms }
            }
            v1::ClaimAction::Finish => Action::Finish,
            v1::ClaimAction::Release => Action::Release,
            v1::ClaimAction::Watch => Action::Watch,
        })
    }
}

impl v1::AdvanceClaimResponse {
    /// Describes a standing as of this version of the job's view.
    #[must_use]
    pub fn new(standing: Standing, version: u64, note: &str) -> Self {
        let (standing, part) = match standing {
            Standing::Done => (v1::ClaimStanding::Done, 0),
            Standing::Held(part) => (v1::ClaimStanding::Held, part),
            Standing::Busy => (v1::ClaimStanding::Busy, 0),
            Standing::Unclaimed => (v1::ClaimStanding::Unclaimed, 0),
        };
        Self { standing: standing.into(), part, version, note: note.into() }
    }
}

impl<'a> TryFrom<&'a v1::ReplaceJobRequest> for Request<'a> {
    type Error = Invalid;

    fn try_from(request: &'a v1::ReplaceJobRequest) -> Result<Self, Invalid> {
        use v1::replace_job_request::Goal as Wire;
        let goal = match required("goal", request.goal.as_ref())? {
            Wire::Resume(resume) => Goal::Resume { trains: resume.trains },
            Wire::Best(_) => Goal::Best,
            Wire::Checkpoint(chosen) if chosen.checkpoint.is_empty() => {
                return Err(Invalid::new("checkpoint", "is required"));
            }
            Wire::Checkpoint(chosen) => Goal::Checkpoint { is_starting: chosen.is_starting },
            Wire::Fresh(spec) if spec.name != request.name => {
                return Err(Invalid::new("fresh.name", "is not the name of the job"));
            }
            Wire::Fresh(_) => Goal::Fresh,
            Wire::ChiefsFresh(_) => Goal::ChiefsFresh,
            Wire::Loaded(_) => Goal::Loaded,
            Wire::Shards(wanted) => {
                check_range("shards", wanted.shards.into(), 1, SHARDS_MAX.into())?;
                check_range("timeout_ms", wanted.timeout_ms, 1, u64::MAX)?;
                Goal::Shards
            }
        };
        Ok(Request {
            goal,
            replaces: (request.job > 0).then_some(JobId(request.job)),
            worker: &request.worker,
            session: (request.session > 0).then_some(SessionId(request.session)),
            waited_ms: request.waited_ms,
        })
    }
}

impl From<Obstacle> for v1::Obstacle {
    fn from(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Workers => Self::Workers,
            Obstacle::Namesake => Self::Namesake,
            Obstacle::Chief => Self::Chief,
            Obstacle::Shards => Self::Shards,
            Obstacle::Load => Self::Load,
            Obstacle::Damage => Self::Damage,
            Obstacle::Save => Self::Save,
            Obstacle::Checkpoint => Self::Checkpoint,
            Obstacle::Superseded => Self::Superseded,
        }
    }
}

impl From<&FreshStart> for v1::FreshStart {
    fn from(fresh: &FreshStart) -> Self {
        Self {
            job: fresh.replaces.map_or(0, |job| job.0),
            worker: fresh.chief.clone(),
            session: fresh.session.map_or(0, |session| session.0),
        }
    }
}

impl From<v1::FreshStart> for FreshStart {
    fn from(record: v1::FreshStart) -> Self {
        Self {
            replaces: (record.job > 0).then_some(JobId(record.job)),
            chief: record.worker,
            session: (record.session > 0).then_some(SessionId(record.session)),
        }
    }
}

impl From<&Runs> for v1::Runs {
    fn from(runs: &Runs) -> Self {
        let left = runs.left.iter().map(|key| key.0).collect();
        let (names, plans) = runs.plans.iter().map(|(name, plan)| (*name, plan.0)).unzip();
        Self { left, current: runs.current.map(|key| key.0), names, plans }
    }
}

impl TryFrom<v1::Runs> for Runs {
    type Error = Invalid;

    fn try_from(runs: v1::Runs) -> Result<Self, Invalid> {
        let v1::Runs { left, current, names, plans } = runs;
        let count = names.len() as u64;
        check_range("runs.left", left.len() as u64, 0, RUNS_MAX as u64)?;
        check_range("runs.names", count, 0, RUNS_MAX as u64)?;
        check_range("runs.plans", plans.len() as u64, count, count)?;
        Ok(Self {
            left: Arc::new(left.into_iter().map(RunKey).collect()),
            current: current.map(RunKey),
            plans: Arc::new(names.into_iter().zip(plans.into_iter().map(RunKey)).collect()),
        })
    }
}

/// Returns a failure that keeps a job from ever loading `checkpoint`, from which it was restored in
/// `epoch`. It prefers a corrupt file.
///
/// Failures to save a shard, or to load one that was lost later, do not count: the job has been
/// trained by then and must not be discarded.
#[must_use]
pub fn fatal_load_failure<'a>(
    failures: &'a [v1::FileFailure],
    checkpoint: &str,
    epoch: u64,
) -> Option<&'a v1::FileFailure> {
    let is_fatal = |failure: &&v1::FileFailure| {
        failure.damaged || (failure.permanent && failure.checkpoint == checkpoint)
    };
    let initial = failures.iter().filter(|failure| failure.epoch == epoch);
    initial.filter(is_fatal).max_by_key(|failure| failure.damaged)
}
