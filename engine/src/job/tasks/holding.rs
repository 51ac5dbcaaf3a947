//! What this worker knows of the tasks that it holds: what to ask for next, and what its reader may read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use downpour_core::ledger::HELD_MAX;
use downpour_proto::v1;

/// Tasks that are started beyond the one that is read: the worker goes on with them while no coordinator leads (docs/protocol.md 9).
const STARTED_AHEAD: u32 = 2;
/// Tasks that are leased beyond these, so that it gets what follows in the order of the data, unless somebody who has nothing takes them.
const LEASED_AHEAD: u32 = 2;

/// The state of one worker.
#[derive(Debug)]
pub(super) struct Holding {
    generation: u64,
    pass: u64,
    passes: u64,
    /// Of the newest request of the session, in whatever loop.
    turns: Arc<AtomicU64>,
    /// Of the newest request, and of the newest one that was answered.
    turn: u64,
    answered: u64,
    /// Started, and not taken by the reader.
    queue: BTreeSet<u32>,
    /// Goes back to the ledger, and is not yet known to be noted: whatever becomes of the requests that say so, the reader does not get it.
    back: BTreeSet<u32>,
    /// Taken by the reader, and not all rows trained.
    open: BTreeSet<u32>,
    /// Trained, and not yet known to be noted.
    done: Vec<v1::TaskDone>,
    /// How many of these the newest request has told.
    told: usize,
    leased: bool,
    slow: bool,
    /// Since which turn the reader waits.
    hungry_since: Option<u64>,
    /// The newest answer brought nothing to read.
    nothing: bool,
}

/// What the reader gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    /// This task, of this pass.
    Task { pass: u64, position: u32 },
    /// Others have what is left of the pass, or this worker does.
    NothingNow,
    /// It is to ask again later.
    Wait,
    /// All passes are over.
    Over,
}

/// An answer was not what a worker can go on with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AnotherLedger;

impl Holding {
    /// The coordinators heed no request of a session with a number that is not above those before: `turns` goes on from loop to loop.
    pub(super) fn new(view: &v1::LedgerView, turns: &Arc<AtomicU64>) -> Self {
        let turn = turns.load(Ordering::Relaxed);
        Self {
            turns: turns.clone(),
            generation: view.generation,
            pass: view.pass,
            passes: view.plan.as_ref().map_or(0, |plan| plan.passes),
            turn,
            answered: turn,
            queue: BTreeSet::new(),
            back: BTreeSet::new(),
            open: BTreeSet::new(),
            done: Vec::new(),
            told: 0,
            leased: false,
            slow: false,
            hungry_since: None,
            nothing: false,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.pass >= self.passes
    }

    /// The next task for the reader. Where it waits, the next request asks for it.
    pub(super) fn take(&mut self) -> Grant {
        if self.is_over() {
            return Grant::Over;
        }
        if let Some(position) = self.queue.pop_first() {
            self.hungry_since = None;
            self.open.insert(position);
            return Grant::Task { pass: self.pass, position };
        }
        let since = *self.hungry_since.get_or_insert(self.turn);
        // Asked after it began to wait.
        if self.nothing && self.answered > since { Grant::NothingNow } else { Grant::Wait }
    }

    /// Every push of the steps of a task is acknowledged.
    pub(super) fn done(&mut self, task: v1::TaskDone) {
        if self.open.remove(&task.position) {
            self.done.push(task);
        }
    }

    /// All that was taken is trained, and noted.
    pub(super) fn rests(&self) -> bool {
        self.open.is_empty() && self.done.is_empty()
    }

    /// Something is to be told.
    pub(super) fn has_news(&self) -> bool {
        !self.done.is_empty()
    }

    /// The reader waits, and may get something.
    pub(super) fn is_waited_for(&self) -> bool {
        self.hungry_since.is_some()
    }

    /// That tasks are taken from.
    pub(super) fn pass(&self) -> u64 {
        self.pass
    }

    /// Soon there is nothing to read.
    pub(super) fn is_short(&self) -> bool {
        !self.is_over()
            && !self.slow
            && (self.queue.len() as u32) < STARTED_AHEAD
            && (self.leased || !self.nothing)
    }

    /// Nothing can be done but wait: for others, or for steps that are under way.
    pub(super) fn is_idle(&self) -> bool {
        let knows = self.hungry_since.is_some_and(|since| self.answered > since);
        knows && self.nothing && self.done.is_empty()
    }

    /// What it did, and what it wants.
    pub(super) fn request(&mut self, step_us: u64, leave: bool) -> v1::AdvanceLedgerRequest {
        self.turn = self.turns.fetch_add(1, Ordering::Relaxed) + 1;
        self.told = self.done.len().min(HELD_MAX as usize);
        // As long as a straggler has something to read, what it has not begun is for others.
        if self.slow && self.hungry_since.is_none() && !self.open.is_empty() {
            self.back.append(&mut self.queue);
        }
        let beyond = match (self.slow, self.hungry_since) {
            (false, _) => STARTED_AHEAD,
            // Not with what goes back: that might come again at once, and a request that was lost, and is heard late, would take it away while it is read.
            (true, Some(_)) if self.back.is_empty() => 1,
            (true, _) => 0,
        };
        v1::AdvanceLedgerRequest {
            generation: self.generation,
            turn: self.turn,
            pass: self.pass,
            done: self.done[..self.told].to_vec(),
            back: self.back.iter().copied().collect(),
            started: self.open.len() as u32 + beyond,
            ahead: if self.slow { 0 } else { LEASED_AHEAD },
            step_us,
            leave,
            ..v1::AdvanceLedgerRequest::default()
        }
    }

    /// The answer to the newest request.
    pub(super) fn answered(&mut self, reply: &v1::AdvanceLedgerReply) -> Result<(), AnotherLedger> {
        let view = reply.ledger.as_ref().filter(|view| view.generation == self.generation);
        let view = view.ok_or(AnotherLedger)?;
        self.done.drain(..self.told);
        (self.told, self.answered) = (0, self.turn);
        if view.pass != self.pass {
            // It ended, so everything of it was done.
            self.open.clear();
            self.done.clear();
        }
        self.pass = view.pass;
        self.passes = view.plan.as_ref().map_or(0, |plan| plan.passes);
        let untrained = |position: &u32| {
            !self.open.contains(position) && self.done.iter().all(|done| done.position != *position)
        };
        self.queue = reply.started.iter().copied().filter(untrained).collect();
        self.leased = !reply.ahead.is_empty();
        self.slow = reply.slow;
        // What is leased to who has as many as one may have does not start before some of those are trained.
        let full = self.open.len() >= HELD_MAX as usize;
        // Who gives something back has not asked for any.
        let asked = std::mem::take(&mut self.back).is_empty();
        self.nothing = asked && self.queue.is_empty() && (!self.leased || full);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::SessionId;
    use downpour_core::ledger::{Advance, Ledger, Plan};
    use downpour_core::mix::mix64;

    use super::*;

    fn view(pass: u64, pending: u32) -> v1::LedgerView {
        let plan = v1::LedgerPlan { tasks: 9, passes: 2, ..Default::default() };
        v1::LedgerView { generation: 7, plan: Some(plan), pass, pending, ..Default::default() }
    }

    fn reply(pass: u64, pending: u32, started: &[u32], ahead: &[u32]) -> v1::AdvanceLedgerReply {
        let (started, ahead) = (started.to_vec(), ahead.to_vec());
        v1::AdvanceLedgerReply { ledger: Some(view(pass, pending)), started, ahead, slow: false }
    }

    fn done(position: u32) -> v1::TaskDone {
        v1::TaskDone { position, clock: 1, rows: 1 }
    }

    fn task(position: u32) -> Grant {
        Grant::Task { pass: 0, position }
    }

    #[test]
    fn only_what_an_answer_says_is_started_is_read_and_once() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        assert_eq!(holding.take(), Grant::Wait);
        let request = holding.request(0, false);
        assert_eq!((request.turn, request.started, request.ahead), (1, 2, 2));
        holding.answered(&reply(0, 5, &[0, 1], &[2, 3])).unwrap();
        assert_eq!(
            (holding.take(), holding.take(), holding.take()),
            (task(0), task(1), Grant::Wait)
        );
        assert_eq!(holding.request(0, false).started, 4, "two are open");
        holding.answered(&reply(0, 5, &[0, 1, 2, 3], &[])).unwrap();
        holding.done(done(0));
        assert_eq!(holding.take(), task(2));
        // The answer to a request that was asked before the task was done still has it.
        let request = holding.request(0, false);
        assert_eq!((request.done.len(), request.started), (1, 4));
        holding.done(done(1));
        holding.answered(&reply(0, 5, &[1, 2, 3], &[])).unwrap();
        assert_eq!((holding.take(), holding.take()), (task(3), Grant::Wait));
        assert_eq!(holding.request(0, false).done, [done(1)]);
    }

    #[test]
    fn who_waits_is_told_that_there_is_nothing_by_an_answer_that_was_asked_for_later() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        holding.request(0, false);
        holding.answered(&reply(0, 0, &[], &[])).unwrap();
        assert_eq!(holding.take(), Grant::Wait, "that was before");
        assert!(holding.is_waited_for() && !holding.is_idle(), "it is to be told at once");
        holding.request(0, false);
        holding.answered(&reply(0, 0, &[], &[])).unwrap();
        assert!(holding.is_idle());
        assert_eq!((holding.take(), holding.take()), (Grant::NothingNow, Grant::NothingNow));
        holding.request(0, false);
        holding.answered(&reply(1, 7, &[0, 1], &[])).unwrap();
        assert_eq!(holding.take(), Grant::Task { pass: 1, position: 0 });
        holding.answered(&reply(2, 0, &[], &[])).unwrap();
        assert_eq!(holding.take(), Grant::Over);
    }

    #[test]
    fn a_lost_answer_loses_no_task_and_tells_nothing_twice_as_new() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        holding.request(0, false);
        holding.answered(&reply(0, 5, &[0, 1], &[])).unwrap();
        holding.take();
        holding.done(done(0));
        assert_eq!(holding.request(0, false).done.len(), 1);
        // No answer came.
        let again = holding.request(0, false);
        assert_eq!((again.done, again.turn), (vec![done(0)], 3));
        holding.answered(&reply(0, 5, &[1], &[])).unwrap();
        assert!(!holding.has_news());
        holding.done(done(0));
        assert!(!holding.has_news(), "it is no more open");
    }

    #[test]
    fn a_straggler_starts_a_task_when_it_has_none() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        holding.request(0, false);
        let slow = v1::AdvanceLedgerReply { slow: true, ..reply(0, 5, &[0], &[]) };
        holding.answered(&slow).unwrap();
        holding.take();
        assert!(!holding.is_short());
        let request = holding.request(0, false);
        assert_eq!((request.started, request.ahead), (1, 0));
        holding.answered(&slow).unwrap();
        holding.take();
        assert_eq!(holding.request(0, false).started, 2);
    }

    #[test]
    fn a_straggler_gives_back_what_it_has_not_begun_and_reads_it_only_when_it_gets_it_again() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        let slow =
            |started: &[u32]| v1::AdvanceLedgerReply { slow: true, ..reply(0, 5, started, &[]) };
        holding.request(0, false);
        holding.answered(&slow(&[0, 1, 2])).unwrap();
        assert!(holding.request(0, false).back.is_empty(), "it has nothing to read");
        holding.answered(&slow(&[0, 1, 2])).unwrap();
        assert_eq!(holding.take(), task(0));
        let request = holding.request(0, false);
        assert_eq!((request.back, request.started), (vec![1, 2], 1));
        // No answer came, and the request may have been heard.
        assert_eq!(holding.take(), Grant::Wait);
        let again = holding.request(0, false);
        assert_eq!((again.back, again.started), (vec![1, 2], 1));
        holding.answered(&slow(&[0])).unwrap();
        assert_eq!(holding.take(), Grant::Wait, "it has not asked for any");
        let request = holding.request(0, false);
        assert_eq!((request.back, request.started), (vec![], 2));
        holding.answered(&slow(&[0, 1])).unwrap();
        assert_eq!(holding.take(), task(1));
    }

    /// What the coordinators do with a request: what would change nothing is not noted.
    fn hear(ledger: &mut Ledger, session: SessionId, request: &v1::AdvanceLedgerRequest) {
        let request = Advance::try_from(request.clone()).unwrap();
        if ledger.would_change(session, &request) {
            ledger.advance(session, &request);
        }
    }

    fn answer(ledger: &Ledger, session: SessionId) -> v1::AdvanceLedgerReply {
        let held = ledger.holder(session).cloned().unwrap_or_default();
        v1::AdvanceLedgerReply {
            started: held.started.into_iter().collect(),
            ahead: held.ahead.into_iter().collect(),
            slow: ledger.is_slow(session),
            ledger: Some(ledger.into()),
        }
    }

    /// Two workers, now the one is slow and now the other. Requests are lost, or heard late, and answers are lost.
    #[test]
    fn what_goes_back_is_trained_once_whatever_is_lost_or_late() {
        let (mut given_back, tasks) = (0, 20);
        for seed in 0..300_u64 {
            let plan = Plan { data: "d".into(), tasks, passes: 1, seed: 0, shuffled: false };
            let mut ledger = Ledger::new(plan, 7);
            let view = v1::LedgerView::from(&ledger);
            let mut workers =
                [1, 2].map(|id| (SessionId(id), Holding::new(&view, &Arc::default())));
            let mut trained = vec![0; tasks as usize];
            let mut late: Vec<(SessionId, v1::AdvanceLedgerRequest)> = Vec::new();
            for step in 0.. {
                assert!(step < 100_000, "seed {seed} does not end: {ledger:?}");
                if ledger.is_over() {
                    break;
                }
                let draw = mix64(seed << 32 | step);
                let (session, holding) = &mut workers[(draw % 2) as usize];
                let (what, which) = (draw >> 8 & 7, (draw >> 16) as usize);
                match what {
                    0 | 1 => {
                        if let Grant::Task { position, .. } = holding.take() {
                            trained[position as usize] += 1;
                        }
                    }
                    2 => {
                        if let Some(&position) = holding.open.first() {
                            holding.done(done(position));
                        }
                    }
                    3 if !late.is_empty() => {
                        let (session, request) = late.swap_remove(which % late.len());
                        hear(&mut ledger, session, &request);
                    }
                    _ => {
                        let request = holding.request([100, 900][which % 2], false);
                        given_back += request.back.len();
                        if what == 4 {
                            late.push((*session, request));
                            continue;
                        }
                        hear(&mut ledger, *session, &request);
                        if what != 5 {
                            holding.answered(&answer(&ledger, *session)).unwrap();
                        }
                    }
                }
            }
            assert!(trained.iter().all(|&times| times == 1), "seed {seed}: {trained:?}");
        }
        assert!(given_back > 0);
    }

    #[test]
    fn who_holds_as_many_as_one_may_trains_them_and_does_not_wait_for_more() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        let started: Vec<u32> = (0..HELD_MAX).collect();
        let full = reply(0, 5, &started, &[HELD_MAX, HELD_MAX + 1]);
        holding.request(0, false);
        holding.answered(&full).unwrap();
        started.iter().for_each(|&position| assert_eq!(holding.take(), task(position)));
        assert_eq!(holding.take(), Grant::Wait);
        holding.request(0, false);
        holding.answered(&full).unwrap();
        assert_eq!(holding.take(), Grant::NothingNow);
        holding.done(done(0));
        holding.request(0, false);
        holding.answered(&reply(0, 5, &[&started[1..], &[HELD_MAX]].concat(), &[])).unwrap();
        assert_eq!(holding.take(), task(HELD_MAX));
    }

    #[test]
    fn a_second_loop_of_a_session_asks_with_numbers_above_the_first_ones() {
        let turns = Arc::default();
        let mut first = Holding::new(&view(0, 9), &turns);
        assert_eq!((first.request(0, false).turn, first.request(0, true).turn), (1, 2));
        let mut second = Holding::new(&view(0, 9), &turns);
        assert_eq!(second.take(), Grant::Wait);
        assert_eq!(second.request(0, false).turn, 3);
        second.answered(&reply(0, 0, &[], &[])).unwrap();
        assert_eq!(second.take(), Grant::NothingNow);
    }

    #[test]
    fn another_ledger_ends_it() {
        let mut holding = Holding::new(&view(0, 9), &Arc::default());
        holding.request(0, false);
        let mut other = reply(0, 9, &[0], &[]);
        other.ledger.as_mut().unwrap().generation = 8;
        assert_eq!(holding.answered(&other), Err(AnotherLedger));
        assert_eq!(holding.answered(&Default::default()), Err(AnotherLedger));
    }
}
