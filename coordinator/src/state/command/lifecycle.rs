//! Commands about claims and the replacement of a job.

use downpour_core::id::{JobId, SessionId};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::claims::Work;
use downpour_core::protocol::replacement::FreshStart;
use downpour_proto::{Invalid, v1};
use prost::Message;

use super::{JobRestore, RestoreJob, TEXT_BYTES_MAX, bounded, job, nonzero, session};

/// Identifies one request of a session about a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub struct ClaimTurn {
    pub job: JobId,
    pub work: Work,
    pub session: SessionId,
    pub turn: u64,
}

impl TryFrom<&v1::AdvanceClaimRequest> for ClaimTurn {
    type Error = Invalid;

    fn try_from(request: &v1::AdvanceClaimRequest) -> Result<Self, Invalid> {
        Ok(ClaimTurn {
            job: job(request.job)?,
            work: request.work.parse()?,
            session: session(request.session)?,
            turn: request.sequence,
        })
    }
}

/// Command that replaces a job, if it is still as the leader saw it when it decided to.
#[derive(Clone, PartialEq, Message)]
pub struct ReplaceJob {
    /// The job that had the name, or 0.
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// The highest ID among its workers' sessions, or 0.
    #[prost(uint64, tag = "2")]
    pub newest_worker: u64,
    /// Whether it had yet to return to its best model.
    #[prost(bool, tag = "3")]
    pub is_best_due: bool,
    /// The successor, if it comes from a checkpoint.
    #[prost(message, optional, boxed, tag = "4")]
    pub restore: Option<Box<RestoreJob>>,
    /// The successor, if it is empty.
    #[prost(message, optional, tag = "5")]
    pub spec: Option<v1::JobSpec>,
    /// The fresh start that creates the job of `spec`.
    #[prost(message, optional, tag = "6")]
    pub fresh_start: Option<v1::FreshStart>,
}

/// Validated form of [`ReplaceJob`].
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub struct Replacement {
    pub job: Option<JobId>,
    pub newest_worker: SessionId,
    pub is_best_due: bool,
    pub successor: Successor,
}

/// The job that takes the name.
#[derive(Clone, Debug, PartialEq)]
pub enum Successor {
    /// A job from a checkpoint.
    Restored(Box<JobRestore>),
    /// An empty job.
    Fresh(JobSpec, FreshStart),
}

impl TryFrom<ReplaceJob> for Replacement {
    type Error = Invalid;

    fn try_from(command: ReplaceJob) -> Result<Self, Invalid> {
        let successor = match (command.restore, command.spec.zip(command.fresh_start)) {
            (Some(restore), None) => Successor::Restored(Box::new((*restore).try_into()?)),
            (None, Some((spec, fresh))) => {
                bounded("worker", &fresh.worker, TEXT_BYTES_MAX)?;
                Successor::Fresh(spec.try_into()?, fresh.into())
            }
            _ => return Err(Invalid::new("command", "must have one successor")),
        };
        Ok(Replacement {
            job: nonzero(command.job).map(JobId),
            newest_worker: SessionId(command.newest_worker),
            is_best_due: command.is_best_due,
            successor,
        })
    }
}
