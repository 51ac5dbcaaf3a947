//! Decides when the pipeline reads, pulls, pushes and waits. A pure state machine: no I/O, no time.
//!
//! The driver calls [`Scheduler::plan`], waits for one of the events that the plan enables, reports
//! it through an `on_*` method, and plans again.

use std::collections::BTreeMap;

use downpour_client::{Begun, Pulled};

use super::{Awaits, Given, InRound, Pushed, Work};
use crate::batch::Prepared;

/// External state that the driver samples before each plan.
#[derive(Clone, Copy, Default)]
pub(super) struct Conditions {
    /// Steps can start without waiting for other workers.
    pub(super) free: bool,
    /// A checkpoint barrier is pending.
    pub(super) at_clock: bool,
    /// An operator has paused the job.
    pub(super) job_paused: bool,
    /// Task leasing is suspended for a checkpoint barrier.
    pub(super) tasks_held: bool,
    /// The driver has the guard that makes a checkpoint barrier wait for its steps.
    pub(super) busy: bool,
    /// The number of lookups in flight.
    pub(super) lookups: usize,
}

/// The driver's next actions, and the events that it may wait for.
pub(super) struct Plan {
    /// The event that must happen before there can be another step.
    pub(super) awaits: Awaits,
    /// The caller has received its last step.
    pub(super) exhausted: bool,
    /// All work is finished.
    pub(super) done: bool,
    /// No step is open and none can start, so other workers must not wait for this one.
    pub(super) idle: bool,
    /// A batch to pull now, with the grant for its step.
    pub(super) pull: Option<(Work, Begun)>,
    /// More batches may follow.
    pub(super) wanted: bool,
    /// The pipeline has capacity for a step, but a pause or a checkpoint barrier blocks it.
    pub(super) hold: bool,
    /// The pipeline has capacity for a step, and no pause or checkpoint barrier blocks it.
    pub(super) may_start: bool,
    pub(super) poll_clock: bool,
    pub(super) poll_reader: bool,
    pub(super) poll_commands: bool,
}

/// Tracks each batch from the reader until its push is applied.
#[derive(Default)]
pub(super) struct Scheduler {
    depth: usize,
    in_order: bool,
    /// Checkpoint barriers fall between steps rather than between tasks.
    by_step: bool,
    /// The clock of the next step.
    clock: u64,
    /// The number of the next batch.
    number: u64,
    /// The number of pulls in flight.
    pulls: usize,
    // By clock.
    given: BTreeMap<u64, Given>,
    /// The number of pushes in flight.
    pushes: usize,
    /// The reader has finished, or the caller accepts no more steps.
    ended: bool,
    commands_closed: bool,
    /// The previous value of [`Plan::hold`], used to log changes.
    held: bool,
    // Nothing comes before steps are over, its own or other workers'.
    paused: bool,
    // The next batch, until it may begin: new, or dropped by its round.
    waiting: Option<Work>,
    // What the clock granted to it; nothing if the clock is to be asked.
    begun: Option<Begun>,
    /// Steps contribute to synchronous rounds.
    rounds: bool,
    // The last step, until its round is over.
    in_round: Option<Pushed>,
    // Learning rates go by the highest clock of any push: they would stand still until this worker has overtaken it.
    joins: bool,
}

impl Scheduler {
    pub(super) fn new(depth: usize, in_order: bool, by_step: bool, clock: u64) -> Self {
        Self { depth, in_order, by_step, clock, number: clock, joins: by_step, ..Self::default() }
    }

    /// Returns the number of steps between the start of their pull and the end of their push.
    fn open(&self) -> usize {
        self.pulls + self.given.len() + self.pushes
    }

    /// Decides what the driver does next. The driver must start [`Plan::pull`] if there is one.
    pub(super) fn plan(&mut self, now: Conditions) -> Plan {
        self.rounds &= !now.free;
        let starved = self.paused && self.waiting.is_none();
        let awaits = match () {
            () if self.rounds => Awaits::Round,
            () if starved && self.pulls == 0 && !now.tasks_held => Awaits::Pass,
            () => Awaits::Nothing,
        };
        let wanted = !self.ended || self.waiting.is_some();
        let in_round = self.in_round.is_some();
        let drained = self.open() == 0 && !in_round;
        // In rounds, the last step's batch may have to be given once more.
        let all_given = if self.rounds { drained } else { self.pulls == 0 };
        let calm = self.pulls + self.pushes + now.lookups == 0;
        let depth = if self.rounds { 1 } else { self.depth };
        let next = wanted && self.open() < depth && (calm || !self.in_order);
        let hold = next && (now.job_paused || now.at_clock);
        if std::mem::replace(&mut self.held, hold) != hold {
            let clock = self.clock;
            if hold {
                let why = if now.at_clock { "a checkpoint is taken" } else { "the job is paused" };
                tracing::info!(clock, "{why}: holding before the next step");
            } else if wanted {
                tracing::info!(clock, "goes on with the next step");
            }
        }
        let pull = next && !hold && (now.busy || !self.by_step);
        // Where nothing more is pulled for now, what was begun is ended, also in order.
        let in_turn = !self.in_order || (calm && (!pull || self.paused));
        let poll_commands = !self.commands_closed && !self.given.is_empty() && in_turn;
        let idle = (hold || starved) && drained;
        if hold || (idle && !now.free) {
            // What the clock granted before may not hold any more when the job goes on.
            self.begun = None;
        }
        let work =
            self.waiting.take_if(|_| pull && !in_round && (now.free || self.begun.is_some()));
        self.pulls += usize::from(work.is_some());
        Plan {
            awaits,
            exhausted: !wanted && all_given,
            done: calm && !next && !poll_commands && !in_round,
            idle,
            pull: work.map(|work| (work, self.begun.take().unwrap_or_default())),
            wanted,
            hold,
            may_start: next && !hold,
            poll_clock: in_round || (pull && self.waiting.is_some()),
            poll_reader: pull && self.waiting.is_none() && !in_round,
            poll_commands,
        }
    }

    /// Records permission to start a step. Returns the previous step if its round counted it.
    /// Otherwise its batch is trained again, provided that the caller is still `accepting` steps.
    pub(super) fn on_grant(&mut self, answer: Begun, accepting: bool) -> Option<Pushed> {
        self.rounds = answer.consistency.backup_workers().is_some();
        let dropped = answer.counted == Some(false);
        // Steps that began before there were rounds end first: then the clock is asked again.
        self.begun = (!self.rounds || self.open() == 0).then_some(answer);
        match self.in_round.take()? {
            Pushed { number, round: Some(InRound { prepared, .. }), .. } if dropped => {
                // Whoever wants no more leaves it to others.
                self.waiting = accepting.then_some(Work { number, prepared, again: true });
                None
            }
            step => Some(step),
        }
    }

    /// Queues a batch from the reader.
    pub(super) fn on_batch(&mut self, prepared: Prepared) {
        self.paused = false;
        self.waiting = Some(Work { number: self.number, prepared, again: false });
        self.number += 1;
    }

    /// Records that the reader has no batch for now. Returns the number of the next batch.
    pub(super) fn on_pause(&mut self) -> u64 {
        self.paused = true;
        self.number
    }

    /// Records that the reader has finished, or that the caller accepts no more steps.
    pub(super) fn on_end(&mut self) {
        (self.ended, self.waiting) = (true, None);
    }

    /// Records a completed pull. Returns the clock of its step.
    pub(super) fn on_pulled(&mut self, step: Given) -> u64 {
        if std::mem::take(&mut self.joins) {
            self.clock = self.clock.max(clock_after(&step.pulled));
        }
        self.pulls -= 1;
        self.given.insert(self.clock, step);
        self.clock += 1;
        self.clock - 1
    }

    /// Records that the caller can no longer push or skip steps.
    pub(super) fn on_commands_closed(&mut self) {
        self.commands_closed = true;
    }

    /// Closes and returns the step with this clock.
    pub(super) fn on_skip(&mut self, clock: u64) -> Option<Given> {
        self.given.remove(&clock)
    }

    /// Returns the step with this clock, and counts its push as in flight.
    pub(super) fn on_push(&mut self, clock: u64) -> Option<Given> {
        self.given.remove(&clock).inspect(|_| self.pushes += 1)
    }

    /// Records an acknowledged push. Returns the step, unless it has to wait for its round.
    pub(super) fn on_acknowledged(&mut self, step: Pushed, awaits_round: bool) -> Option<Pushed> {
        self.pushes -= 1;
        if !awaits_round {
            return Some(step);
        }
        self.in_round = Some(step);
        None
    }
}

/// The clock that follows the highest of any push, as far as these shards know.
fn clock_after(pulled: &Pulled) -> u64 {
    match pulled.clocks.values().max() {
        // Also where there was no push.
        None | Some(0) => 0,
        Some(clock) => clock + 1,
    }
}
