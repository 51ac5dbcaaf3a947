//! Tests of task queues: assigning and releasing tasks, and capturing them in checkpoints (protocol
//! 7.7, 8.1).

use downpour_core::protocol::task_queue::{Advance, Plan, TaskProgress, TaskQueue};

use super::checkpoints::{ended, saved, start};
use super::*;
use crate::state::command::Command;

pub(crate) fn plan(tasks: u32, epochs: u64) -> Plan {
    Plan {
        data: "d".into(),
        tasks,
        epochs,
        seed: 1,
        shuffled: true,
        buffer_tasks: 1,
        shape: Default::default(),
        batch_size: 1,
    }
}

pub(crate) fn wants(started: u32, ahead: u32) -> Advance {
    Advance { started, ahead, ..Advance::default() }
}

impl Machine {
    pub(crate) fn define_tasks(&mut self, session: SessionId, plan: Plan) -> Outcome {
        self.apply(Command::DefineTaskQueue(JOB, session, plan, None, Default::default()))
    }

    fn task_queue(&self) -> &TaskQueue {
        &self.state.cluster().task_queues[&JOB]
    }

    /// Advances the task queue and returns the session's started tasks.
    pub(crate) fn advance(&mut self, session: SessionId, request: Advance) -> Vec<u32> {
        let task_queue = self.task_queue();
        let turn = task_queue.leases(session).map_or(0, |holder| holder.turn) + 1;
        let generation = task_queue.generation();
        let epoch = task_queue.epoch();
        let request = Advance { turn, epoch, ..request };
        let command = Command::AdvanceTaskQueue(JOB, session, generation, request);
        assert_eq!(self.apply(command), Ok(Reply::Done));
        let holder = self.task_queue().leases(session);
        holder.map_or_else(Vec::new, |holder| holder.started.iter().copied().collect())
    }

    pub(crate) fn finish_task(&mut self, session: SessionId, position: u32) -> Vec<u32> {
        let done = vec![TaskProgress { position, clock: 1, rows: 5 }];
        self.advance(session, Advance { done, ..wants(1, 1) })
    }
}

#[test]
fn closing_a_session_releases_its_tasks() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let one = machine.open(JOB);
    let other = machine.open(JOB);
    machine.define_tasks(one, plan(3, 1)).unwrap();
    machine.define_tasks(other, plan(3, 1)).unwrap();
    assert_eq!(machine.advance(one, wants(2, 1)), [0, 1]);
    assert_eq!(machine.advance(other, wants(0, 0)), [] as [u32; 0]);
    machine.close(JOB, one);
    assert_eq!(machine.advance(other, wants(3, 0)), [0, 1, 2]);
    let late = Command::AdvanceTaskQueue(JOB, one, machine.task_queue().generation(), wants(1, 0));
    assert!(matches!(machine.apply(late), Err(Rejection::NotFound(_))), "its session is closed");
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
}

#[test]
fn only_workers_can_take_tasks() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let kind = v1::SessionKind::Evaluator;
    let opening = NewSession { name: "e".into(), kind, request_id: "r".into() };
    let Ok(Reply::Opened(evaluator)) = machine.apply(Command::OpenSession(JOB, opening)) else {
        panic!("not opened");
    };
    let rejected = machine.define_tasks(evaluator, plan(3, 1));
    assert!(matches!(rejected, Err(Rejection::FailedPrecondition(_))));
    let rejected = machine.define_tasks(SessionId(99), plan(3, 1));
    assert!(matches!(rejected, Err(Rejection::NotFound(_))));
}

#[test]
fn new_dataset_is_rejected_while_another_is_in_progress() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JOB);
    let other = || Plan { data: "e".into(), ..plan(1, 1) };
    machine.define_tasks(worker, plan(2, 1)).unwrap();
    machine.define_tasks(worker, other()).unwrap();
    assert_eq!(machine.task_queue().plan().data, "e", "the first data set was untouched");
    machine.define_tasks(worker, plan(2, 1)).unwrap();
    let generation = machine.task_queue().generation();
    machine.advance(worker, wants(1, 0));
    let rejected = machine.define_tasks(worker, other());
    let Err(Rejection::AlreadyExists(text)) = rejected else { panic!("{rejected:?}") };
    assert!(text.contains("epoch 1 of 1") && text.contains("different files"), "{text}");
    machine.finish_task(worker, 0);
    machine.finish_task(worker, 1);
    assert!(machine.task_queue().is_finished());
    machine.define_tasks(worker, plan(2, 3)).unwrap();
    assert!(!machine.task_queue().is_finished(), "more epochs were added");
    assert_eq!(machine.task_queue().generation(), generation, "it is the same task queue");
    machine.define_tasks(worker, plan(2, 1)).unwrap();
    assert_eq!(machine.task_queue().plan().epochs, 3, "the number of epochs never decreases");
    machine.advance(worker, Advance { leave: true, ..wants(0, 0) });
    assert!(machine.define_tasks(worker, other()).is_err(), "two epochs are left");
}

/// Takes a checkpoint and returns the task queue from its manifest.
fn captured(machine: &mut Machine, name: &str, while_open: impl FnOnce(&mut Machine)) -> TaskQueue {
    machine.apply(start(name)).unwrap();
    while_open(machine);
    machine.apply(saved(name, 1, 9)).unwrap();
    let manifest = machine.state.cluster().job(JOB).unwrap().manifest().unwrap();
    machine.apply(ended(name, "")).unwrap();
    manifest.task_queue.unwrap()
}

#[test]
fn checkpoint_captures_tasks_at_its_start_without_leases() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JOB);
    machine.define_tasks(worker, plan(5, 2)).unwrap();
    machine.advance(worker, wants(2, 1));
    machine.finish_task(worker, 0);
    let task_queue = captured(&mut machine, "a", |machine| {
        machine.finish_task(worker, 1);
    });
    assert_eq!(task_queue.done(), 1, "a task finished later may be missing from the saved rows");
    assert_eq!(task_queue.leased_and_pending(), (0, 4));
    assert_eq!(machine.task_queue().done(), 2);
}

#[test]
fn rollback_and_restore_reset_tasks_to_the_checkpoint() {
    use downpour_core::cluster::checkpoint::Rollback;

    use crate::state::lost::{RollbackPlan, lost, place};
    let name = "19700101T000000-000-00000001";
    let (mut machine, _) = Machine::with_job(2, 1);
    let worker = machine.open(JOB);
    machine.define_tasks(worker, plan(5, 2)).unwrap();
    machine.advance(worker, wants(2, 1));
    machine.finish_task(worker, 0);
    let captured = captured(&mut machine, name, |_| ());
    machine.finish_task(worker, 1);
    let generation = machine.task_queue().generation();
    let last = machine.route().primary.unwrap();
    machine.restart(last);
    let shards = place(machine.state.cluster(), &lost(machine.state.cluster()));
    let uri = "file:///x".into();
    let job = "ctr".into();
    let checkpoint = name.into();
    let rollback = RollbackPlan {
        claims: Default::default(),
        instead_of: None,
        job: JOB,
        from: Rollback { uri, job, checkpoint, shards: BTreeMap::new() },
        epoch_min: PrimaryEpoch(5),
        shards,
        properties: BTreeMap::new(),
        initialized: Vec::new(),
        task_queue: Some(captured.clone()),
    };
    machine.apply(Command::Rollback(rollback)).unwrap();
    assert_eq!(machine.task_queue().done(), 1);
    assert!(machine.task_queue().generation() > generation);
    let late = Advance {
        turn: 9,
        done: vec![TaskProgress { position: 1, clock: 1, rows: 1 }],
        ..wants(3, 0)
    };
    machine.apply(Command::AdvanceTaskQueue(JOB, worker, generation, late)).unwrap();
    assert_eq!(machine.task_queue().done(), 1, "a report from before the rollback is ignored");
    assert_eq!(machine.advance(worker, wants(2, 0)), [1, 2], "the session stays open");

    machine.pin("a");
    let mut restoring = super::checkpoints::restore_command("again", false);
    if let Command::RestoreJob(restoring) = &mut restoring {
        restoring.task_queue = Some(captured);
    }
    let Ok(Reply::Created { job, .. }) = machine.apply(restoring) else { panic!("not restored") };
    assert_eq!(machine.state.cluster().task_queues[&job].done(), 1);
    machine.apply(Command::DeleteJob(job, None)).unwrap();
    assert!(!machine.state.cluster().task_queues.contains_key(&job));
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
}

#[test]
fn tasks_roll_back_only_once_all_shards_have_rolled_back() {
    use downpour_core::cluster::checkpoint::Rollback;

    use crate::state::lost::{RollbackPlan, lost, place};
    let name = "19700101T000000-000-00000001";
    let mut machine = Machine::default();
    (0..4).for_each(|number| _ = machine.register(number));
    machine.apply(Command::CreateJob(job_spec("ctr", 2, 1))).unwrap();
    let worker = machine.open(JOB);
    machine.define_tasks(worker, plan(5, 1)).unwrap();
    let captured = machine.task_queue().clone();
    machine.apply(start(name)).unwrap();
    machine.apply(ended(name, "")).unwrap();
    let lose = |machine: &mut Machine, shards: &[usize]| {
        for &shard in shards {
            let routes = &machine.state.cluster().job(JOB).unwrap().view.shards;
            let primary = routes[shard].primary.unwrap();
            machine.restart(primary);
        }
        let lost = lost(machine.state.cluster());
        assert_eq!(lost.len(), shards.len());
        let uri = "file:///x".into();
        let job = "ctr".into();
        let checkpoint = name.into();
        let from = Rollback { uri, job, checkpoint, shards: BTreeMap::new() };
        let rollback = RollbackPlan {
            claims: Default::default(),
            instead_of: None,
            job: JOB,
            from,
            epoch_min: PrimaryEpoch(5),
            shards: place(machine.state.cluster(), &lost),
            properties: BTreeMap::new(),
            initialized: Vec::new(),
            task_queue: Some(captured.clone()),
        };
        machine.apply(Command::Rollback(rollback)).unwrap();
        *machine = Machine {
            state: State::restore(&machine.state.snapshot()).unwrap(),
            ..machine.clone()
        };
        machine.task_queue().done()
    };
    let train = |machine: &mut Machine| {
        let first = machine.advance(worker, wants(1, 0))[0];
        machine.finish_task(worker, first);
    };
    train(&mut machine);
    assert_eq!(lose(&mut machine, &[0, 1]), 0);
    train(&mut machine);
    assert_eq!(lose(&mut machine, &[1]), 1, "the other shard still has the later training");
    assert_eq!(lose(&mut machine, &[1]), 1, "the same shard was lost again");
    train(&mut machine);
    assert_eq!(lose(&mut machine, &[0]), 0, "all shards have now been rolled back again");
}
