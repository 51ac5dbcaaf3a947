//! Decides which batches of a training loader a push covers (docs/internals/protocol.md 7.10). A
//! pure state machine.
//!
//! A program declares its *look-ahead*: the number of batches that it has fetched and not yet
//! computed whenever it pushes. A push covers all other batches, whether the program has computed
//! or skipped them.
//!
//! A program that declares nothing has a look-ahead of 0. If it fetches a batch before the previous
//! one has left gradients, or discards them, it has either skipped that batch or fetches ahead. The
//! keys of the latest batch must then get gradients, or else the program gets an error before any
//! batch counts as trained. It also gets that error if it goes back to a batch that seemed to
//! accumulate. A forward pass shows nothing, because it may be a trial.

use std::collections::VecDeque;

/// Hashes of the lists of keys that a model may look up for a batch.
pub(crate) type Fingerprints = Vec<u64>;

/// The program has not declared its look-ahead, and may be training an earlier batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Undeclared;

/// The batches that a push covers: the oldest ones that no earlier push has covered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The number of covered batches that have reached the program.
    pub(crate) batches: usize,
    /// The number of later batches, including withheld ones, that wait for another push.
    pub(crate) held: usize,
}

/// What has become of a fetched batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Batch {
    Delivered,
    /// The program has not got the batch, or has rejected it.
    Withheld,
}

/// Where the loader is. While it hands out no batches, `steps` bounds the pushes that the program
/// may still make for those that it holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// No loader has started, or the program has left it before its end.
    #[default]
    Idle,
    Running,
    /// A validation waits until the program has trained the batches that it holds.
    Postponed {
        steps: usize,
    },
    /// The data has ended. Steps that are void must not change the model.
    Ended {
        steps: usize,
        are_void: bool,
    },
    /// The data has ended, and a program without a declaration has trained none of its batches.
    Collected,
}

/// The batches that the latest training loader has fetched, and that no push has covered.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// `None` if the program has declared none.
    look_ahead: Option<usize>,
    phase: Phase,
    /// The oldest batch comes first.
    unpushed: VecDeque<Batch>,
    /// The fewest batches that a push has covered while the loader ran.
    smallest_group: Option<usize>,
    /// Whether a push has followed the end of the data.
    has_final_push: bool,
    /// Whether the next push also covers batches of an earlier loader.
    has_inherited: bool,
    /// The number of batches delivered since the program last computed or pushed.
    uncomputed: usize,
    /// Whether the program has computed or pushed at all.
    has_trained: bool,
    /// Whether a backward pass has left gradients since the latest batch was delivered.
    has_gradients: bool,
    /// Whether the program has left any gradients or pushed at all.
    has_learned: bool,
    /// The oldest batch that a program without a declaration has passed over, until gradients show
    /// that it was skipped.
    passed_over: Option<Fingerprints>,
    /// The oldest batch that has left such a program gradients since its last push.
    accumulated: Option<Fingerprints>,
    /// Whether the next push may have the gradients of a batch before the latest.
    has_earlier_gradients: bool,
}

impl Backlog {
    /// Returns the backlog of a loader that has just started.
    pub(crate) fn new(look_ahead: Option<usize>) -> Self {
        Self { look_ahead, phase: Phase::Running, ..Self::default() }
    }

    /// Returns the backlog of the next loader.
    pub(crate) fn followed_by(&self, look_ahead: Option<usize>) -> Self {
        let mut next = Self { has_inherited: self.carries_over(), ..Self::new(look_ahead) };
        if self.owes_steps() && look_ahead > Some(0) {
            // The program's queue of batches may reach across both loaders.
            next.unpushed.clone_from(&self.unpushed);
        }
        next
    }

    /// Records that the program has run a forward pass since it got the latest batch.
    pub(crate) fn compute(&mut self) {
        self.uncomputed = 0;
        self.has_trained = true;
    }

    /// Records that the program has discarded the gradients of the earlier batches.
    pub(crate) fn discard(&mut self) {
        self.has_earlier_gradients = false;
        if let Some(accumulated) = self.accumulated.take() {
            self.passed_over.get_or_insert(accumulated);
        }
    }

    /// Records that backward passes have left gradients since the program got the latest batch.
    /// `lookups` are the lists of keys that got them, if [`Backlog::checks_lookups`] is true.
    ///
    /// Keys that only the latest batch has show that the others were skipped. Without those, keys
    /// that only an accumulated batch has show that the program still trains that one.
    pub(crate) fn backward(&mut self, lookups: &[u64], latest: impl FnOnce() -> Fingerprints) {
        self.has_gradients = true;
        self.has_learned = true;
        let Some(earlier) = self.passed_over.as_ref().or(self.accumulated.as_ref()) else { return };
        let latest = latest();
        let has_keys_only_of = |own: &Fingerprints, other: &Fingerprints| {
            lookups.iter().any(|keys| own.contains(keys) && !other.contains(keys))
        };
        self.has_earlier_gradients |= has_keys_only_of(earlier, &latest);
        if has_keys_only_of(&latest, earlier) {
            self.passed_over = None;
        } else if has_keys_only_of(earlier, &latest) {
            self.discard();
        }
    }

    /// Records that the program asks for another batch. `latest` describes the one that it has.
    pub(crate) fn fetch(
        &mut self,
        latest: impl FnOnce() -> Fingerprints,
    ) -> Result<(), Undeclared> {
        // Only a program without a declaration shows which batches it has skipped.
        self.has_earlier_gradients |=
            self.is_latest_delivered() && (self.has_gradients || self.look_ahead.is_some());
        if self.look_ahead.is_some() || !self.is_latest_delivered() {
            return Ok(());
        }
        let oldest = match (self.has_gradients, self.passed_over.is_some()) {
            (true, true) => return Err(Undeclared),
            (true, false) => &mut self.accumulated,
            (false, _) => &mut self.passed_over,
        };
        oldest.get_or_insert_with(latest);
        Ok(())
    }

    /// Returns true if the program has the latest batch, and no push has covered it.
    pub(crate) fn is_latest_delivered(&self) -> bool {
        self.unpushed.back() == Some(&Batch::Delivered)
    }

    /// Records that the program gets a batch.
    pub(crate) fn deliver(&mut self) {
        self.unpushed.push_back(Batch::Delivered);
        self.uncomputed += 1;
        self.has_gradients = false;
    }

    /// Takes the latest batch back. It counts as skipped with the next push that reaches it.
    pub(crate) fn withhold(&mut self) {
        if let Some(latest @ Batch::Delivered) = self.unpushed.back_mut() {
            *latest = Batch::Withheld;
            self.uncomputed = self.uncomputed.saturating_sub(1);
        }
    }

    /// Returns true while [`Backlog::backward`] needs the keys that get gradients.
    pub(crate) fn checks_lookups(&self) -> bool {
        self.is_running() && (self.passed_over.is_some() || self.accumulated.is_some())
    }

    /// Records a push, and returns the batches that it covers.
    pub(crate) fn push(&mut self) -> Result<Coverage, Undeclared> {
        // Without further fetches, only the earlier steps tell how many batches this one has.
        let beyond_group = self.delivered().saturating_sub(self.smallest_group.unwrap_or(1));
        let held = match (&mut self.phase, self.look_ahead) {
            (Phase::Idle, _) => 0,
            (Phase::Collected, _) => {
                // The batches return to the job, so later steps have nothing to do with them.
                self.phase = Phase::Idle;
                return Err(Undeclared);
            }
            (Phase::Running, Some(look_ahead)) => look_ahead,
            (Phase::Running, None) => {
                let omits_latest = self.is_latest_delivered() && !self.has_gradients;
                if (omits_latest && self.delivered() > 1) || self.passed_over.is_some() {
                    return Err(Undeclared);
                }
                0
            }
            (Phase::Postponed { steps } | Phase::Ended { steps, .. }, _) => {
                *steps = steps.saturating_sub(1).min(beyond_group);
                *steps
            }
        };
        self.compute();
        self.has_learned = true;
        self.has_inherited = false;
        self.accumulated = None;
        self.has_earlier_gradients = false;
        let newest_first = self.unpushed.iter().enumerate().rev();
        let oldest_held = newest_first.filter(|(_, batch)| **batch == Batch::Delivered).take(held);
        let end = oldest_held.last().map_or(self.unpushed.len(), |(position, _)| position);
        let batches = self.unpushed.drain(..end).filter(|batch| *batch == Batch::Delivered).count();
        self.has_final_push |= self.has_ended();
        if self.is_running() {
            self.smallest_group = Some(self.smallest_group.unwrap_or(batches).min(batches));
        }
        Ok(Coverage { batches, held: self.unpushed.len() })
    }

    /// Returns true if the next push of the loader's step is for another batch than that step's, or
    /// for several.
    pub(crate) fn pushes_earlier_batches(&self) -> bool {
        self.is_running() && (self.has_earlier_gradients || self.look_ahead > Some(0))
    }

    /// Returns the number of batches that the program has fetched ahead.
    pub(crate) fn fetched_ahead(&self) -> usize {
        self.delivered().min(self.look_ahead.unwrap_or(0))
    }

    /// Returns true once the program has got a batch of this loader.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_trained || self.uncomputed > 0
    }

    /// Lets the program push the batches that it has fetched ahead, without fetching others.
    pub(crate) fn postpone(&mut self) {
        self.phase = Phase::Postponed { steps: self.fetched_ahead() };
    }

    /// Undoes [`Backlog::postpone`]. Returns false if nothing was postponed.
    pub(crate) fn resume(&mut self) -> bool {
        let is_postponed = matches!(self.phase, Phase::Postponed { .. });
        if is_postponed {
            self.phase = Phase::Running;
        }
        is_postponed
    }

    /// Records the end of the data. If the model `is_final`, the remaining steps are void.
    pub(crate) fn end(&mut self, is_final: bool) {
        let delivered = self.delivered();
        self.phase = if self.look_ahead.is_none() && !self.has_learned && delivered > 1 {
            Phase::Collected
        } else {
            // Accumulated gradients take a step too.
            let steps = delivered.min(self.fetched_ahead().max(1));
            Phase::Ended { steps, are_void: is_final }
        };
    }

    /// Records that the program has failed before it has seen the end of the data.
    pub(crate) fn undo_end(&mut self) {
        self.phase = Phase::Idle;
    }

    /// Records that the program gets an earlier batch again after the end, in place of one that it
    /// was promised. Any remaining step could include that batch, so all of them are void.
    pub(crate) fn repeat(&mut self) {
        if let Phase::Ended { steps, .. } = self.phase {
            self.phase = Phase::Ended { steps: steps + 1, are_void: true };
        }
    }

    /// Returns true if the next step must be dropped instead of pushed.
    pub(crate) fn is_step_void(&self) -> bool {
        matches!(self.phase, Phase::Ended { steps: 1.., are_void: true })
    }

    /// Records that a void step was dropped.
    pub(crate) fn drop_step(&mut self) {
        if let Phase::Ended { steps, .. } = &mut self.phase {
            *steps = steps.saturating_sub(1);
        }
    }

    /// Records that the loader is closed, which may be before the end of its data.
    pub(crate) fn close(&mut self) {
        if matches!(self.phase, Phase::Running | Phase::Postponed { .. }) {
            self.phase = Phase::Idle;
        }
    }

    /// Returns true while each push needs a batch of the loader.
    pub(crate) fn is_running(&self) -> bool {
        self.phase == Phase::Running
    }

    /// Returns true if the program has left the loader in the middle of training.
    pub(crate) fn is_left_midway(&self) -> bool {
        self.phase == Phase::Idle && (self.has_trained || self.fetched_ahead() > 0)
    }

    /// Returns true if no loader runs, and no push will cover the batches of the latest one.
    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Returns true if the loader has reached the end of its data.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended { .. } | Phase::Collected)
    }

    /// Returns true if the loader has ended, and the program may still push some of its batches.
    pub(crate) fn holds_batches(&self) -> bool {
        let is_void = matches!(self.phase, Phase::Ended { are_void: true, .. });
        self.has_ended() && !is_void && (self.delivered() > 0 || self.has_inherited)
    }

    /// Returns true if the program has declared that it has yet to train the batches that it holds.
    /// A push after the end may have had the gradients of all of them.
    pub(crate) fn owes_steps(&self) -> bool {
        self.holds_batches() && self.fetched_ahead() > 0 && !self.has_final_push
    }

    /// Returns true if the program holds batches, and has not merely looked at its loader. The
    /// first push of the next loader may then have their gradients.
    pub(crate) fn carries_over(&self) -> bool {
        self.owes_steps() || (self.holds_batches() && (self.has_learned || self.has_inherited))
    }

    /// Returns true if the next forward pass is known to be for the latest batch.
    pub(crate) fn is_latest_next(&self) -> bool {
        self.look_ahead.unwrap_or(0) == 0 && self.uncomputed == 1
    }

    pub(crate) fn has_trained(&self) -> bool {
        self.has_trained
    }

    /// Returns the number of batches that the program has got and that no push has covered.
    pub(crate) fn delivered(&self) -> usize {
        self.unpushed.iter().filter(|batch| **batch == Batch::Delivered).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fetches batches that each have one list of keys, with the given fingerprint.
    fn fetch(backlog: &mut Backlog, previous: u64, count: u64) -> Result<(), Undeclared> {
        for latest in previous..previous + count {
            backlog.fetch(|| vec![latest])?;
            backlog.deliver();
        }
        Ok(())
    }

    fn holding(look_ahead: Option<usize>, batches: u64) -> Backlog {
        let mut backlog = Backlog::new(look_ahead);
        fetch(&mut backlog, 0, batches).unwrap();
        backlog
    }

    /// Runs a forward and a backward pass on keys that no batch has.
    fn learn(backlog: &mut Backlog) {
        backlog.compute();
        backlog.backward(&[], Vec::new);
    }

    /// Computes and pushes. Returns the numbers of covered and of held batches.
    fn train(backlog: &mut Backlog) -> Result<(usize, usize), Undeclared> {
        learn(backlog);
        backlog.push().map(|coverage| (coverage.batches, coverage.held))
    }

    fn void_steps(backlog: &mut Backlog) -> usize {
        let mut steps = 0;
        while backlog.is_step_void() {
            backlog.drop_step();
            steps += 1;
        }
        steps
    }

    #[test]
    fn plain_loop_pushes_each_batch_by_itself() {
        let mut backlog = Backlog::new(None);
        for previous in 0..3 {
            fetch(&mut backlog, previous, 1).unwrap();
            assert!(backlog.is_latest_next() && !backlog.checks_lookups());
            backlog.compute();
            assert_eq!(backlog.push(), Ok(Coverage { batches: 1, held: 0 }));
        }
        backlog.end(true);
        assert!(!backlog.is_step_void() && !backlog.holds_batches());
    }

    #[test]
    fn push_covers_accumulated_batches() {
        let mut backlog = holding(None, 1);
        learn(&mut backlog);
        fetch(&mut backlog, 1, 1).unwrap();
        learn(&mut backlog);
        let coverage = backlog.push().unwrap();
        assert_eq!(coverage, Coverage { batches: 2, held: 0 });
    }

    #[test]
    fn push_leaves_the_declared_batches() {
        let mut backlog = holding(Some(2), 3);
        assert!(!backlog.is_latest_next() && !backlog.checks_lookups());
        assert_eq!(train(&mut backlog), Ok((1, 2)));
        fetch(&mut backlog, 3, 2).unwrap();
        assert_eq!(train(&mut backlog), Ok((2, 2)));
    }

    #[test]
    fn too_high_a_look_ahead_covers_nothing_early() {
        assert_eq!(train(&mut holding(Some(3), 2)), Ok((0, 2)));
    }

    #[test]
    fn withheld_batch_is_not_part_of_the_look_ahead() {
        let mut backlog = holding(Some(2), 3);
        backlog.withhold();
        fetch(&mut backlog, 3, 1).unwrap();
        assert_eq!(train(&mut backlog), Ok((1, 3)));
    }

    #[test]
    fn withheld_batch_is_not_passed_over() {
        let mut backlog = holding(None, 1);
        backlog.withhold();
        fetch(&mut backlog, 1, 1).unwrap();
        backlog.compute();
        assert_eq!(backlog.push(), Ok(Coverage { batches: 1, held: 0 }));
    }

    #[test]
    fn undeclared_look_ahead_is_refused() {
        let mut backlog = holding(None, 2);
        backlog.backward(&[1], || vec![2]);
        assert_eq!(train(&mut backlog), Err(Undeclared));
        assert_eq!(fetch(&mut backlog, 2, 1), Err(Undeclared), "accumulation hides nothing");
        assert_eq!(backlog.delivered(), 2);
    }

    #[test]
    fn fetch_between_backward_pass_and_push_is_refused() {
        let mut backlog = holding(None, 1);
        learn(&mut backlog);
        fetch(&mut backlog, 1, 1).unwrap();
        assert_eq!(backlog.push(), Err(Undeclared));
    }

    #[test]
    fn gradients_of_the_latest_keys_show_a_skip() {
        let mut backlog = holding(None, 3);
        assert!(backlog.checks_lookups());
        backlog.backward(&[3], || vec![3]);
        assert_eq!(train(&mut backlog), Ok((3, 0)));
    }

    #[test]
    fn keys_that_both_batches_have_show_nothing() {
        let mut backlog = holding(None, 2);
        backlog.backward(&[1], || vec![1, 2]);
        assert_eq!(train(&mut backlog), Err(Undeclared));
    }

    #[test]
    fn declared_zero_may_fetch_whole_groups() {
        assert_eq!(train(&mut holding(Some(0), 3)), Ok((3, 0)));
    }

    #[test]
    fn postponed_validation_lets_the_held_batches_drain() {
        let mut backlog = holding(Some(2), 3);
        assert_eq!(backlog.fetched_ahead(), 2);
        backlog.postpone();
        assert_eq!([train(&mut backlog), train(&mut backlog)], [Ok((2, 1)), Ok((1, 0))]);
        assert!(backlog.resume() && backlog.is_running() && !backlog.resume());
    }

    #[test]
    fn batches_are_held_until_their_last_push() {
        let mut backlog = holding(Some(2), 2);
        assert!(!backlog.holds_batches());
        backlog.end(false);
        backlog.close();
        assert_eq!(train(&mut backlog), Ok((1, 1)));
        assert!(backlog.holds_batches() && !backlog.owes_steps());
        assert_eq!(train(&mut backlog), Ok((1, 0)));
        assert!(!backlog.holds_batches() && !backlog.is_left_midway());
    }

    #[test]
    fn last_push_covers_a_whole_group() {
        let mut backlog = holding(Some(2), 5);
        assert_eq!(train(&mut backlog), Ok((3, 2)));
        fetch(&mut backlog, 5, 1).unwrap();
        backlog.end(false);
        assert!(backlog.owes_steps());
        assert_eq!(train(&mut backlog), Ok((3, 0)));
    }

    #[test]
    fn look_ahead_reaches_across_loaders() {
        let mut first = holding(Some(2), 2);
        first.end(false);
        let mut second = first.followed_by(Some(2));
        fetch(&mut second, 2, 1).unwrap();
        assert_eq!(train(&mut second), Ok((1, 2)));
    }

    #[test]
    fn only_a_program_that_trains_carries_batches_over() {
        for has_learned in [false, true] {
            let mut first = holding(None, 1);
            if has_learned {
                learn(&mut first);
            }
            first.end(false);
            assert!(first.holds_batches() && !first.owes_steps());
            let mut second = first.followed_by(None);
            second.end(false);
            assert_eq!(second.holds_batches(), has_learned);
        }
    }

    #[test]
    fn training_collected_batches_is_refused() {
        let mut backlog = holding(None, 2);
        backlog.end(false);
        backlog.close();
        assert_eq!(train(&mut backlog), Err(Undeclared));
        assert!(backlog.is_idle());
        assert!(train(&mut backlog).is_ok(), "the program may go on with other data");
    }

    #[test]
    fn batch_without_gradients_is_passed_over() {
        for has_discarded in [false, true] {
            for (keys, is_refused) in [(1, true), (7, true), (2, false)] {
                let mut backlog = holding(None, 1);
                backlog.compute();
                if has_discarded {
                    learn(&mut backlog);
                }
                fetch(&mut backlog, 1, 1).unwrap();
                backlog.discard();
                backlog.backward(&[keys], || vec![2]);
                assert_eq!(backlog.push().is_err(), is_refused);
            }
        }
    }

    #[test]
    fn going_back_to_an_accumulated_batch_is_refused() {
        for (lookups, is_refused) in [(&[1][..], true), (&[7], false), (&[1, 2], false)] {
            let mut backlog = holding(None, 1);
            learn(&mut backlog);
            fetch(&mut backlog, 1, 1).unwrap();
            backlog.backward(lookups, || vec![2]);
            assert_eq!(backlog.push().is_err(), is_refused);
        }
    }

    #[test]
    fn final_model_makes_the_remaining_steps_void() {
        for (look_ahead, steps) in [(Some(0), 1), (Some(2), 2), (None, 1)] {
            let mut backlog = holding(look_ahead, 3);
            learn(&mut backlog);
            backlog.end(true);
            assert_eq!(void_steps(&mut backlog), steps);
        }
    }

    #[test]
    fn repeated_batch_is_void() {
        let mut backlog = holding(Some(1), 1);
        backlog.postpone();
        train(&mut backlog).unwrap();
        backlog.resume();
        backlog.end(false);
        assert!(!backlog.is_step_void());
        backlog.repeat();
        assert_eq!((void_steps(&mut backlog), backlog.delivered()), (1, 0));
    }

    #[test]
    fn looking_at_a_batch_is_not_leaving_midway() {
        for (look_ahead, is_midway) in [(None, false), (Some(1), true)] {
            let mut backlog = holding(look_ahead, 1);
            backlog.close();
            assert_eq!(backlog.is_left_midway(), is_midway);
        }
    }
}
