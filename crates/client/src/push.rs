//! The types for pushing gradients.

pub(crate) mod assignment;
pub(crate) mod buffers;
pub(crate) mod context;
pub(crate) mod encode;
pub(crate) mod floats;
pub(crate) mod outbox;
mod pack;
pub(crate) mod pusher;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use downpour_core::id::{Lsn, PrimaryEpoch, ShardId, VariableId};
use downpour_core::model::optimizer::PushRate;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::progress::{JobProgress, StepProgress};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use crate::Error;
use crate::layout::partition::ArrangedKeys;
use assignment::Assignment;
use context::{PullPosition, PushSequences, StepRound};
use floats::Floats;

/// A range of acknowledged pushes that were lost because all replicas of a shard failed and it was
/// restored from a checkpoint (docs/internals/protocol.md 8.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolledBack {
    /// The shard that was rolled back.
    pub shard: ShardId,
    /// The primary epoch in which the shard resumed.
    pub epoch: PrimaryEpoch,
    /// The sequence number of the session's first lost push to this shard.
    pub first: u64,
    /// The sequence number of the last lost push.
    pub last: u64,
    /// The clocks of the first and last lost push, if still known.
    pub clocks: Option<(u64, u64)>,
}

impl fmt::Display for RolledBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RolledBack { shard, epoch, first, last, clocks } = self;
        write!(f, "shard {shard} lost pushes {first} to {last} of this session")?;
        if let Some((first, last)) = clocks {
            write!(f, " (clocks {first} to {last})")?;
        }
        write!(
            f,
            ", which it had acknowledged: all its replicas failed, and it was restored from a \
             checkpoint in epoch {epoch}"
        )
    }
}

/// The gradients of one step, or the initial values of dense variables. Each variable may appear at
/// most once.
#[derive(Clone, Debug, Default)]
pub struct PushBatch<'a> {
    /// The number of steps that the client had finished when it computed the gradients.
    pub clock: u64,
    /// Gradients of embedding tables.
    pub rows: Vec<RowGradients<'a>>,
    /// Gradients of dense variables.
    pub dense: Vec<DenseTensor<'a>>,
    /// Initial values of dense variables. A block that is already initialized keeps its value.
    pub values: Vec<DenseTensor<'a>>,
    /// Values that overwrite rows or blocks. See also [`crate::Session::assign`].
    pub assignments: Vec<Assignment<'a>>,
    /// If set, the gradients of the round's variables are applied when the round ends (see
    /// [`crate::Clock`]).
    pub round: Option<StepRound>,
    /// The pull that the gradients were computed from. If set, servers measure their staleness.
    pub read: Option<Arc<PullPosition>>,
    /// The result of [`crate::Session::revision`] before the first pull that the gradients were
    /// computed from. They are dropped for the rows that have been deleted since. Default: now.
    pub began: Option<u64>,
    /// The ranges of records that the gradients come from, one for each task and at most 512.
    /// Shards that have applied all of them ignore the push. A session must push the steps of a
    /// task in order.
    pub steps: &'a [TaskStep],
    /// Shards that record `steps` even if the push has nothing for them.
    pub marked_shards: MarkedShards<'a>,
    /// Keys that those of `rows` may be slices of.
    pub arranged: Option<&'a ArrangedKeys>,
    /// If set, receives the sequence numbers of the push.
    pub sequences: Option<PushSequences>,
    /// Whether the gradients of large, trained variables are compressed. Those of a round never
    /// are. Default: false.
    pub compresses: bool,
    /// For some tables, the [summary](downpour_core::model::optimizer::summary) of each row that
    /// the gradients were computed from, or NaN. The servers correct the steps of rows that others
    /// have updated since. With `compresses`, the rows must come from a compressed pull.
    pub summaries: BTreeMap<VariableId, &'a [f32]>,
    /// The number of other steps that the gradients are expected to miss, for which the servers
    /// correct the dense ones and those with `summaries`. Default: 0.
    pub missed_steps: u32,
    /// Whether a table whose optimizer corrects its bias counts the step on all shards, even on
    /// those that get none of its rows. In a round, it always does. Default: false.
    pub counts_on_all_shards: bool,
    /// Multipliers of the variables' learning rates, for this push only. Each must be finite and at
    /// least 0. Default: 1.
    pub lr_scales: BTreeMap<VariableId, f32>,
    /// Progress through the current data, in epochs. It drives the schedules that are given in
    /// epochs.
    pub epoch: f32,
    /// The job's progress before the step. It drives the schedules that are given in steps or
    /// samples. Default: 0.
    pub progress: JobProgress,
    /// What the step adds to the job's progress. If set, shard 0 always gets a part.
    pub trained: Option<JobProgress>,
    /// The W3C `traceparent` under which the servers record this push. Default: empty, not traced.
    pub traceparent: bytes::Bytes,
}

impl PushBatch<'_> {
    /// Returns the learning rate inputs of a variable.
    pub(crate) fn rate(&self, variable: VariableId) -> PushRate {
        PushRate {
            scale: self.lr_scales.get(&variable).copied().unwrap_or(1.0),
            epoch: self.epoch,
            steps: self.progress.steps,
            samples: self.progress.samples,
        }
    }

    /// Returns what shard 0 must count.
    pub(crate) fn step_progress(&self) -> Option<StepProgress> {
        let round = self.round.as_ref().map(|round| round.number);
        self.trained.map(|added| StepProgress { added, round })
    }
}

/// The shards that get a push even if it has nothing for them.
#[derive(Clone, Copy, Debug, Default)]
pub enum MarkedShards<'a> {
    /// No shard.
    #[default]
    None,
    /// These shards.
    Listed(&'a [ShardId]),
    /// Every shard that the job has when the push is sent, which may be after a reshard.
    All,
}

impl MarkedShards<'_> {
    pub(crate) fn contains(self, shard: ShardId) -> bool {
        match self {
            Self::None => false,
            Self::Listed(shards) => shards.contains(&shard),
            Self::All => true,
        }
    }
}

/// Gradients for rows of one table.
#[derive(Clone, Copy, Debug)]
pub struct RowGradients<'a> {
    /// The table to update.
    pub variable: VariableId,
    /// Unique keys; sum the gradients of duplicates first. The order of the table's
    /// [`crate::Arrangement`] is fastest.
    pub keys: &'a [u64],
    /// The gradients in key order: `keys.len() * dim` floats.
    pub gradients: Floats<'a>,
}

/// An entire dense tensor in row-major order.
#[derive(Clone, Copy, Debug)]
pub struct DenseTensor<'a> {
    /// The dense variable to update.
    pub variable: VariableId,
    /// All elements of the tensor.
    pub floats: Floats<'a>,
}

/// The outcome of a push, each part of which was processed exactly once by its shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PushOutcome {
    /// The LSN that each shard assigned. For a duplicate part, this is at or after the original
    /// LSN.
    pub lsns: BTreeMap<ShardId, Lsn>,
    /// The shards that permanently rejected their part, entirely or
    /// [partially](Rejection::is_partial), with the reason. All other shards applied theirs.
    pub rejections: Vec<(ShardId, Rejection)>,
    /// The most that any shard's clock had advanced since [`PushBatch::read`], or `None` if no
    /// shard reported it.
    pub stale_clocks: Option<u64>,
    /// The number of updates since that read, for each shard that reported it.
    pub stale_records: Vec<u64>,
}

impl PushOutcome {
    /// Returns true if a shard dropped a contribution because its round had already ended.
    #[must_use]
    pub fn late(&self) -> bool {
        self.rejections.iter().any(|(_, rejection)| rejection.reason == RejectionReason::RoundOver)
    }

    /// Checks that every shard applied its entire part.
    ///
    /// # Errors
    /// Returns [`Error::PushRejected`] with the first rejection.
    pub fn applied(self) -> Result<Self, Error> {
        match self.rejections.first() {
            Some(&(shard, rejection)) => Err(Error::PushRejected { shard, rejection }),
            None => Ok(self),
        }
    }

    /// Like [`applied`](Self::applied), but tolerates a late contribution, and the new keys that
    /// a table which evicts has lost for lack of memory. These rejections remain in
    /// [`rejections`](Self::rejections).
    ///
    /// # Errors
    /// Returns [`Error::PushRejected`] with the first rejection of an entire part.
    pub fn applied_to_known_keys(self) -> Result<Self, Error> {
        match self.rejections.iter().find(|(_, rejection)| !rejection.is_partial()) {
            Some(&(shard, rejection)) => Err(Error::PushRejected { shard, rejection }),
            None => Ok(self),
        }
    }
}

/// A future for the outcome of a push. Dropping it does not cancel the push.
///
/// Fails with [`Error::Unknown`] if the session's deadline passes or the session ends. After the
/// deadline, an open session keeps retrying the push, because later pushes depend on its sequence
/// numbers.
#[derive(Debug)]
pub struct PushTicket {
    /// One receiver per group of shards in the push.
    pending: Vec<oneshot::Receiver<Result<PushOutcome, Error>>>,
    /// The merged outcome of the groups that have completed.
    outcome: PushOutcome,
    timeout: Duration,
    deadline: Pin<Box<Sleep>>,
    last_error: Arc<Mutex<String>>,
}

impl PushTicket {
    pub(crate) fn new(
        pending: Vec<oneshot::Receiver<Result<PushOutcome, Error>>>,
        timeout: Duration,
        last_error: Arc<Mutex<String>>,
    ) -> Self {
        let outcome = PushOutcome::default();
        let deadline = Box::pin(sleep(timeout));
        PushTicket { pending, outcome, timeout, deadline, last_error }
    }

    /// Returns the outcome without waiting, or `None` if it is not ready. Once an outcome has been
    /// returned, further calls return [`Error::Unknown`].
    pub fn try_outcome(&mut self) -> Option<Result<PushOutcome, Error>> {
        let gathered = self.gather(|pending| match pending.try_recv() {
            Ok(outcome) => Poll::Ready(outcome),
            Err(oneshot::error::TryRecvError::Closed) => Poll::Ready(Err(ended())),
            Err(oneshot::error::TryRecvError::Empty) => Poll::Pending,
        });
        match gathered {
            Poll::Ready(outcome) => Some(outcome),
            Poll::Pending => {
                (Instant::now() >= self.deadline.deadline()).then(|| Err(self.timeout_error()))
            }
        }
    }

    /// Merges the available outcomes, and returns the result once all have arrived.
    fn gather(
        &mut self,
        mut poll: impl FnMut(
            &mut oneshot::Receiver<Result<PushOutcome, Error>>,
        ) -> Poll<Result<PushOutcome, Error>>,
    ) -> Poll<Result<PushOutcome, Error>> {
        if self.pending.is_empty() {
            return Poll::Ready(Err(ended()));
        }
        while let Some(pending) = self.pending.last_mut() {
            match poll(pending) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(outcome)) => {
                    self.outcome.lsns.extend(outcome.lsns);
                    self.outcome.stale_records.extend(outcome.stale_records);
                    self.outcome.rejections.extend(outcome.rejections);
                    self.outcome.stale_clocks = self.outcome.stale_clocks.max(outcome.stale_clocks);
                    self.pending.pop();
                }
                Poll::Ready(Err(error)) => {
                    self.pending.clear();
                    return Poll::Ready(Err(error));
                }
            }
        }
        let mut outcome = std::mem::take(&mut self.outcome);
        outcome.rejections.sort_unstable_by_key(|(shard, _)| *shard);
        Poll::Ready(Ok(outcome))
    }

    fn timeout_error(&self) -> Error {
        let last_error = self.last_error.lock().clone();
        let reason =
            format!("not acknowledged within {:?}; last error: {last_error}", self.timeout);
        Error::Unknown { reason }
    }
}

impl Future for PushTicket {
    type Output = Result<PushOutcome, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let gathered = self.gather(|pending| {
            Pin::new(pending).poll(context).map(|outcome| outcome.unwrap_or_else(|_| Err(ended())))
        });
        if gathered.is_ready() {
            return gathered;
        }
        self.deadline.as_mut().poll(context).map(|()| Err(self.timeout_error()))
    }
}

fn ended() -> Error {
    Error::Unknown { reason: "the session was dropped".into() }
}
