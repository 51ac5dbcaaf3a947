//! Decides when the pipeline reads, pulls, pushes and waits. A pure state machine: no I/O, no time.
//!
//! The driver calls [`Scheduler::plan`], waits for one of the events that the plan enables, reports
//! it through an `on_*` method, and plans again.

use std::collections::BTreeMap;

use downpour_client::{PullPosition, StepInfo};

use super::{AckedStep, Blocker, Contribution, OpenStep, PendingBatch};
use crate::batch::PreparedBatch;

/// External state that the driver samples before each plan.
#[derive(Clone, Copy, Default)]
pub(super) struct Conditions {
    /// Steps can start without waiting for other workers.
    pub(super) ignores_clocks: bool,
    /// A checkpoint barrier is pending.
    pub(super) at_barrier: bool,
    /// An operator has paused the job.
    pub(super) job_paused: bool,
    /// Task leasing is suspended for a checkpoint barrier.
    pub(super) tasks_suspended: bool,
    /// The driver has the guard that makes a checkpoint barrier wait for its steps.
    pub(super) busy: bool,
    /// The number of lookups in flight.
    pub(super) lookups: usize,
    /// The limit on steps between the start of their pull and the end of their push.
    pub(super) depth: usize,
}

/// The driver's next actions, and the events that it may wait for.
pub(super) struct Plan {
    /// The event that must happen before there can be another step.
    pub(super) blocker: Blocker,
    /// The caller has received its last step.
    pub(super) exhausted: bool,
    /// All work is finished.
    pub(super) done: bool,
    /// No step is open and none can start.
    pub(super) idle: bool,
    /// The reader has no batch until steps of this or other workers finish.
    pub(super) starved: bool,
    /// A batch to pull now, with the grant for its step.
    pub(super) pull: Option<(PendingBatch, StepInfo)>,
    /// More batches may follow.
    pub(super) more_batches: bool,
    /// The pipeline has capacity for a step, but a pause or a checkpoint barrier blocks it.
    pub(super) blocked: bool,
    /// The pipeline has capacity for a step, and no pause or checkpoint barrier blocks it.
    pub(super) may_start: bool,
    pub(super) poll_clock: bool,
    pub(super) poll_reader: bool,
    pub(super) poll_commands: bool,
}

/// Tracks each batch from the reader until its push is applied.
#[derive(Default)]
pub(super) struct Scheduler {
    /// Checkpoint barriers fall between steps rather than between tasks.
    step_barriers: bool,
    /// The clock of the next step.
    clock: u64,
    /// The number of the next batch.
    number: u64,
    /// The number of pulls in flight.
    pulls: usize,
    /// The steps that the caller has, by clock.
    open_steps: BTreeMap<u64, OpenStep>,
    /// The number of pushes in flight.
    pushes: usize,
    /// The reader has finished, or the caller accepts no more steps.
    ended: bool,
    commands_closed: bool,
    /// The previous value of [`Plan::blocked`], used to log changes.
    was_blocked: bool,
    /// True while the reader has no batches until steps of this or other workers finish.
    paused: bool,
    /// The next batch, either new or dropped from its round, until it may start.
    waiting: Option<PendingBatch>,
    /// The clock table's grant for that batch. `None` if it must still be requested.
    grant: Option<StepInfo>,
    /// Steps contribute to synchronous rounds.
    rounds: bool,
    /// The last pushed step, until its round ends.
    in_round: Option<AckedStep>,
    /// True until the first pull, which advances the clock to the job's. Checkpoints by
    /// steps follow the highest clock of any push, so they would otherwise stall until this worker
    /// catches up.
    adopt_job_clock: bool,
}

impl Scheduler {
    pub(super) fn new(step_barriers: bool, clock: u64) -> Self {
        Self {
            step_barriers,
            clock,
            number: clock,
            adopt_job_clock: step_barriers,
            ..Self::default()
        }
    }

    /// Returns the number of steps between the start of their pull and the end of their push.
    fn open(&self) -> usize {
        self.pulls + self.open_steps.len() + self.pushes
    }

    /// Decides what the driver does next. The driver must start [`Plan::pull`] if there is one.
    pub(super) fn plan(&mut self, now: Conditions) -> Plan {
        self.rounds &= !now.ignores_clocks;
        let starved = self.paused && self.waiting.is_none();
        let blocker = match () {
            () if self.rounds => Blocker::Round,
            () if starved && self.pulls == 0 && !now.tasks_suspended => Blocker::Epoch,
            () => Blocker::None,
        };
        let more_batches = !self.ended || self.waiting.is_some();
        let in_round = self.in_round.is_some();
        let drained = self.open() == 0 && !in_round;
        // In rounds, the last step's batch may need to be retried.
        let all_delivered = if self.rounds { drained } else { self.pulls == 0 };
        let quiescent = self.pulls + self.pushes + now.lookups == 0;
        let depth = if self.rounds { 1 } else { now.depth };
        let has_room = self.open() < depth;
        let has_capacity = more_batches && has_room;
        let blocked = has_capacity && (now.job_paused || now.at_barrier);
        if std::mem::replace(&mut self.was_blocked, blocked) != blocked {
            let clock = self.clock;
            if blocked {
                let reason = if now.at_barrier {
                    "a checkpoint is in progress"
                } else {
                    "the job is paused"
                };
                tracing::info!(clock, "{reason}; waiting before the next step");
            } else if more_batches {
                tracing::info!(clock, "continuing with the next step");
            }
        }
        let pull = has_capacity && !blocked && (now.busy || !self.step_barriers);
        let poll_commands = !self.commands_closed && !self.open_steps.is_empty();
        let idle = (blocked || starved) && drained;
        if blocked || (idle && !now.ignores_clocks) {
            // An earlier grant may be invalid by the time the job resumes.
            self.grant = None;
        }
        let work = self
            .waiting
            .take_if(|_| pull && !in_round && (now.ignores_clocks || self.grant.is_some()));
        self.pulls += usize::from(work.is_some());
        Plan {
            blocker,
            exhausted: !more_batches && all_delivered,
            done: quiescent && !has_capacity && !poll_commands && !in_round,
            idle,
            starved,
            pull: work.map(|work| (work, self.grant.take().unwrap_or_default())),
            more_batches,
            blocked,
            may_start: has_capacity && !blocked,
            poll_clock: in_round || (pull && self.waiting.is_some()),
            poll_reader: pull && self.waiting.is_none() && !in_round,
            poll_commands,
        }
    }

    /// Records permission to start a step. Returns the previous step if its round counted it.
    /// Otherwise its batch is trained again, provided that the caller is still `accepting` steps.
    pub(super) fn on_grant(&mut self, grant: StepInfo, accepting: bool) -> Option<AckedStep> {
        self.rounds = grant.consistency.backup_workers().is_some();
        let dropped = grant.counted == Some(false);
        // Steps that started before the switch to rounds must finish first. The grant is then
        // requested again.
        self.grant = (!self.rounds || self.open() == 0).then_some(grant);
        match self.in_round.take()? {
            AckedStep { number, round: Some(Contribution { prepared, .. }), .. } if dropped => {
                // If the caller has stopped, leave the batch to other workers.
                self.waiting = accepting.then_some(PendingBatch { number, prepared, retry: true });
                None
            }
            step => Some(step),
        }
    }

    /// Queues a batch from the reader.
    pub(super) fn on_batch(&mut self, prepared: PreparedBatch) {
        self.paused = false;
        self.waiting = Some(PendingBatch { number: self.number, prepared, retry: false });
        self.number += 1;
    }

    /// Records that the reader has no batch for now.
    pub(super) fn on_pause(&mut self) {
        self.paused = true;
    }

    /// Records that the reader has finished, or that the caller accepts no more steps.
    pub(super) fn on_end(&mut self) {
        (self.ended, self.waiting) = (true, None);
    }

    /// Records a completed pull. Returns the clock of its step.
    pub(super) fn on_pulled(&mut self, step: OpenStep) -> u64 {
        if std::mem::take(&mut self.adopt_job_clock) {
            self.clock = self.clock.max(clock_after(&step.pulled));
        }
        self.pulls -= 1;
        step.span.int("downpour.step", self.clock);
        self.open_steps.insert(self.clock, step);
        self.clock += 1;
        self.clock - 1
    }

    /// Records that the caller can no longer push or skip steps.
    pub(super) fn on_commands_closed(&mut self) {
        self.commands_closed = true;
    }

    /// Closes and returns the step with this clock.
    pub(super) fn on_skip(&mut self, clock: u64) -> Option<OpenStep> {
        self.open_steps.remove(&clock)
    }

    /// Returns the step with this clock, and counts its push as in flight.
    pub(super) fn on_push(&mut self, clock: u64) -> Option<OpenStep> {
        self.open_steps.remove(&clock).inspect(|_| self.pushes += 1)
    }

    /// Returns true if a step before `clock` may still be pushed.
    pub(super) fn has_open_before(&self, clock: u64) -> bool {
        self.open_steps.range(..clock).next().is_some()
    }

    /// Records an acknowledged push. Returns the step, unless it has to wait for its round.
    pub(super) fn on_acknowledged(
        &mut self,
        step: AckedStep,
        awaits_round: bool,
    ) -> Option<AckedStep> {
        self.pushes -= 1;
        if !awaits_round {
            return Some(step);
        }
        self.in_round = Some(step);
        None
    }
}

/// Returns the clock after the highest one pushed to the pulled shards.
pub(crate) fn clock_after(pulled: &PullPosition) -> u64 {
    match pulled.clocks.values().max() {
        // A clock of 0 also means that nothing has been pushed.
        None | Some(0) => 0,
        Some(clock) => clock + 1,
    }
}
