//! Divides an evaluation among workers (docs/internals/protocol.md 7.17).
//!
//! The parts of a claim are ranges of splits. A worker attaches the sums of a part before it
//! finishes the part, so each row counts once even if a worker fails.

use std::collections::VecDeque;
use std::ops::Range;

use downpour_client::{Claim, Error as ClientError};
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::hash::{fnv1a, mix64, salt};
use downpour_core::protocol::claims::Work;
use downpour_data::DataCheck;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::job::Job;
use crate::metrics::Scorer;
use crate::records::data_id;

/// Each part costs a few requests, and a pull of the dense weights.
const PART_ROWS_MIN: u64 = 1 << 15;
/// Each part takes one of the job's properties.
const PARTS_MAX: u64 = 256;

/// How a worker takes part in an evaluation that several workers divide. The number identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sharing {
    /// The worker validates, and gets the metrics of all rows.
    Validator(u64),
    /// The worker scores parts for the validator, and gets no metrics.
    Assistant(u64),
    /// The worker gets the metrics of all rows, as does each other that evaluates the same data
    /// with this number. The number must differ whenever the predictions could.
    Peer(u64),
}

enum Stage {
    /// Holds the part that is being scored.
    Scoring(Option<u32>),
    /// Holds the parts whose results a rollback has discarded.
    Repeating(VecDeque<u32>),
}

/// This worker's share of an evaluation.
pub(crate) struct Share {
    job: Job,
    sharing: Sharing,
    work: Work,
    claim: Claim,
    parts: u32,
    splits: usize,
    blank: Scorer,
    stage: Stage,
}

impl Share {
    /// Returns `None` if this worker should evaluate alone.
    pub(crate) fn join(
        job: &Job,
        sharing: Sharing,
        data: &DataCheck,
        blank: &Scorer,
    ) -> Result<Option<Self>> {
        let splits = data.dataset().splits()?.len();
        let rows = data.dataset().estimated_rows().unwrap_or(0);
        let parts = (rows / PART_ROWS_MIN).min(PARTS_MAX).min(splits as u64) as u32;
        let is_alone = match sharing {
            Sharing::Validator(_) => parts < 2 || job.connection().other_workers()?.is_empty(),
            Sharing::Peer(_) => parts < 2,
            Sharing::Assistant(_) => false,
        };
        if is_alone {
            return Ok(None);
        }
        let inputs =
            format!("{} {parts} {:?}", data_id(data.dataset().as_ref())?, data.schema().spec());
        let inputs = fnv1a(salt(&inputs), &blank.clone().into_bytes());
        let work = Work::Evaluation(match sharing {
            Sharing::Validator(id) | Sharing::Assistant(id) => id,
            Sharing::Peer(id) => mix64(id) ^ inputs,
        });
        let claim = job.connection().claim(work.clone());
        let mut stage = Stage::Scoring(None);
        if !matches!(sharing, Sharing::Assistant(_)) {
            job.cluster().block_on_interruptible(claim.declare(parts, inputs.to_string()))?;
        } else if job
            .connection()
            .claims()?
            .get(&work)
            .is_none_or(|claim| claim.definition != inputs.to_string())
        {
            tracing::info!("the validation has ended, or has other data than this worker");
            stage = Stage::Repeating(VecDeque::new());
        }
        let job = job.clone();
        Ok(Some(Self { job, sharing, work, claim, parts, splits, blank: blank.clone(), stage }))
    }

    pub(crate) fn report_progress(&mut self) -> Result<()> {
        match self.stage {
            Stage::Scoring(_) => {
                self.job.cluster().block_on_interruptible(self.claim.report_progress())
            }
            Stage::Repeating(_) => Ok(()),
        }
    }

    /// Hands in the part that `scorer` has, and returns the splits to score next. After the last
    /// ones, `scorer` has all rows of the data, unless this worker only assists.
    pub(crate) fn next_splits(&mut self, scorer: &mut Scorer) -> Result<Option<Range<usize>>> {
        if let Stage::Scoring(held) = self.stage {
            let cluster = self.job.cluster();
            if let Some(part) = held {
                let sums = std::mem::replace(scorer, self.blank.clone()).into_bytes();
                let property = self.work.result_property(part);
                cluster
                    .block_on_interruptible(self.job.session().attach(&property, sums.into()))?;
                cluster.block_on_interruptible(self.claim.finish())?;
            }
            let next = match self.sharing {
                // The validator has left, and its successor starts again.
                Sharing::Assistant(id) if !self.job.loops().is_validating(id) => None,
                _ => cluster.block_on_interruptible(self.claim.take())?,
            };
            self.stage = match next {
                Some(_) => Stage::Scoring(next),
                None => {
                    let missing = self.merge_results(scorer)?;
                    cluster.block_on_interruptible(self.claim.release())?;
                    Stage::Repeating(missing)
                }
            };
        }
        let part = match &mut self.stage {
            Stage::Scoring(part) => *part,
            Stage::Repeating(parts) => parts.pop_front(),
        };
        let start = |part: u32| part as usize * self.splits / self.parts as usize;
        Ok(part.map(|part| start(part)..start(part + 1)))
    }

    /// Returns the parts that have no result.
    fn merge_results(&self, scorer: &mut Scorer) -> Result<VecDeque<u32>> {
        let mut missing = VecDeque::new();
        if matches!(self.sharing, Sharing::Assistant(_)) {
            return Ok(missing);
        }
        let properties = self.job.status()?.properties;
        for part in 0..self.parts {
            let name = properties
                .get(&self.work.result_property(part))
                .and_then(|text| AttachmentName::parse(text));
            let read = async {
                let Some(name) = name else { return Ok(None) };
                match self.job.session().attachment(name).await {
                    Err(ClientError::NotFound { .. }) => Ok(None),
                    content => content.map(Some),
                }
            };
            let sums = self.job.cluster().block_on_interruptible(read)?;
            if sums.is_none_or(|sums| scorer.merge(&sums).is_err()) {
                missing.push_back(part);
            }
        }
        Ok(missing)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if matches!(self.stage, Stage::Scoring(_)) {
            // If this fails, the part is passed on when the session ends.
            _ = self.job.cluster().block_on_interruptible(self.claim.release());
        }
    }
}
