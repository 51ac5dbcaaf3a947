//! Tests of checkpoint barriers.

use downpour_checkpoint::manifest::DENSE_HOLDER_PROPERTY;
use downpour_core::cluster::checkpoint::BarrierState;

use super::checkpoints::{ended, saved, start_in};
use super::task_queues::{plan, wants};
use super::*;

/// Returns the command that starts a checkpoint with a barrier.
fn start_with_barrier(name: &str) -> Command {
    let Command::BeginCheckpoint(start) = start_in("file:///x", name) else { unreachable!() };
    Command::BeginCheckpoint(crate::state::command::saving::CheckpointStart {
        barrier_timeout_ms: 1000,
        ..start
    })
}

impl Machine {
    fn reach_barrier(&mut self, session: SessionId, name: &str) {
        self.apply_ok(Command::ReachBarrier(JOB, session, name.into()));
    }

    fn set_dense_holder(&mut self, holder: Option<SessionId>) {
        let change = crate::state::command::PropertyChange {
            key: DENSE_HOLDER_PROPERTY.into(),
            value: holder.map_or_else(String::new, |session| session.0.to_string()),
            expected: None,
        };
        self.apply(Command::SetProperty(JOB, change)).unwrap();
    }

    /// Returns the barrier state, after checking that the state survives a snapshot.
    fn barrier_state(&self) -> BarrierState {
        let job = self.state.cluster().job(JOB).unwrap();
        assert_eq!(State::restore(&self.state.snapshot()).unwrap(), self.state);
        job.barrier()
    }

    fn has_given_way(&self, name: &str) -> bool {
        let mut ended = self.state.cluster().job(JOB).unwrap().checkpoints.ended();
        ended.find(|ended| ended.checkpoint == name).unwrap().gave_way
    }

    /// Returns the error of the last failed checkpoint.
    fn failure(&self) -> String {
        let failed = &self.state.cluster().job(JOB).unwrap().checkpoints.failed;
        failed.as_ref().map(|failed| failed.error.clone()).unwrap_or_default()
    }
}

#[test]
fn barrier_waits_for_all_workers_and_then_all_shards() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let [first, second] = [machine.open(JOB), machine.open(JOB)];
    machine.apply_ok(start_with_barrier("a"));
    assert_eq!(machine.barrier_state(), BarrierState::Awaited);
    // A new session learns of the barrier from its response and waits before its first push.
    let joined = machine.open(JOB);
    assert!(!machine.state.cluster().job(JOB).unwrap().awaits(joined, "a"));
    machine.apply_ok(saved("a", 1, 9));
    assert!(
        machine.state.cluster().job(JOB).unwrap().manifest().is_none(),
        "a shard saved before the barrier is ignored"
    );
    machine.reach_barrier(first, "a");
    machine.reach_barrier(first, "a");
    machine.reach_barrier(second, "b");
    assert_eq!(
        machine.barrier_state(),
        BarrierState::Awaited,
        "the second worker reported another checkpoint"
    );
    machine.reach_barrier(second, "a");
    assert_eq!(machine.barrier_state(), BarrierState::Complete);
    machine.apply_ok(saved("a", 1, 9));
    assert_eq!(machine.barrier_state(), BarrierState::None);
    assert!(machine.state.cluster().job(JOB).unwrap().manifest().is_some());
    machine.apply_ok(ended("a", ""));
    machine.apply_ok(start_with_barrier("b"));
    assert_eq!(
        machine.barrier_state(),
        BarrierState::Awaited,
        "the next barrier also waits for session {joined}"
    );
}

#[test]
fn every_checkpoint_waits_for_the_holder_of_dense_weights() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let holder = machine.open(JOB);
    machine.set_dense_holder(Some(holder));
    machine.apply_ok(start_in("file:///x", "a"));
    assert_eq!(machine.barrier_state(), BarrierState::Awaited);
    assert!(machine.apply(start_in("file:///x", "b")).is_err(), "the barrier does not give way");
    machine.set_dense_holder(None);
    machine.reach_barrier(holder, "a");
    machine.apply_ok(saved("a", 1, 9));
    let manifest = machine.state.cluster().job(JOB).unwrap().manifest().unwrap();
    assert!(!manifest.properties.contains_key(DENSE_HOLDER_PROPERTY));
}

#[test]
fn paused_group_is_saved_once_it_has_stored_its_weights() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let holder = machine.open(JOB);
    machine.set_dense_holder(Some(holder));
    machine.apply(Command::PauseJob(JOB, true)).unwrap();
    assert!(matches!(machine.apply(start_in("file:///x", "a")), Err(Rejection::Conflict(_))));
    machine.set_dense_holder(None);
    machine.apply_ok(start_in("file:///x", "a"));
    assert_eq!(machine.barrier_state(), BarrierState::None);
}

#[test]
fn job_whose_dense_weights_are_lost_is_not_saved() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let holder = machine.open(JOB);
    machine.set_dense_holder(Some(holder));
    machine.apply_ok(start_in("file:///x", "a"));
    machine.close(JOB, holder);
    assert_eq!(machine.barrier_state(), BarrierState::None);
    assert!(machine.failure().contains("without storing its dense weights"));
    assert!(machine.apply(start_in("file:///x", "b")).is_err());
}

#[test]
fn barrier_does_not_wait_for_closed_sessions() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let [first, second] = [machine.open(JOB), machine.open(JOB)];
    machine.apply_ok(start_with_barrier("a"));
    machine.reach_barrier(first, "a");
    machine.close(JOB, second);
    assert_eq!(machine.barrier_state(), BarrierState::Complete);
    machine.apply_ok(ended("a", "no"));
    assert_eq!(
        machine.barrier_state(),
        BarrierState::None,
        "a failed checkpoint releases the barrier"
    );
    machine.close(JOB, first);
    machine.apply_ok(start_with_barrier("b"));
    assert_eq!(machine.barrier_state(), BarrierState::Complete);
}

#[test]
fn checkpoint_captures_tasks_when_barrier_is_reached() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JOB);
    machine.define_tasks(worker, plan(4, 1)).expect("allowed");
    machine.advance(worker, wants(2, 1));
    machine.apply_ok(start_with_barrier("a"));
    machine.finish_task(worker, 0);
    machine.reach_barrier(worker, "a");
    let open = machine.state.cluster().job(JOB).unwrap().checkpoints.open.clone().unwrap();
    assert_eq!(open.task_queue.unwrap().tasks_done, 1);
}

#[test]
fn pausing_a_job_aborts_and_rejects_pending_barriers() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JOB);
    machine.apply_ok(start_with_barrier("a"));
    assert_eq!(machine.apply(Command::PauseJob(JOB, true)), Ok(Reply::Changed(true)));
    assert_eq!(
        (machine.barrier_state(), machine.failure()),
        (BarrierState::None, "the job was paused".into())
    );
    assert!(matches!(
        machine.apply(start_with_barrier("b")),
        Err(Rejection::FailedPrecondition(_))
    ));
    machine.apply_ok(start_in("file:///x", "b"));
    machine.apply_ok(ended("b", "no"));
    machine.apply(Command::PauseJob(JOB, false)).expect("allowed");
    machine.apply_ok(start_with_barrier("c"));
    machine.reach_barrier(worker, "c");
    machine.apply(Command::PauseJob(JOB, true)).expect("allowed");
    assert_eq!(
        machine.barrier_state(),
        BarrierState::Complete,
        "all workers had reached the barrier, so the checkpoint continues"
    );
}

#[test]
fn awaited_barrier_gives_way_to_a_plain_checkpoint() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JOB);
    machine.apply_ok(start_with_barrier("a"));
    assert!(matches!(machine.apply(start_with_barrier("b")), Err(Rejection::Conflict(_))));

    let mut reached = machine.clone();
    reached.reach_barrier(worker, "a");
    assert!(matches!(reached.apply(start_in("file:///x", "b")), Err(Rejection::Conflict(_))));

    machine.apply_ok(start_in("file:///x", "b"));
    assert_eq!(machine.barrier_state(), BarrierState::None);
    assert!(machine.failure().contains("another checkpoint"), "{}", machine.failure());
    assert_eq!(machine.pending_deletions(), ["a"]);
    assert!(machine.has_given_way("a"));

    machine.apply_ok(ended("b", "the disk is full"));
    machine.apply_ok(start_in("file:///x", "c"));
    assert!(!machine.has_given_way("b"), "it had failed before the next one began");
}
