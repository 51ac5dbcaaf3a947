use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use proptest::prelude::*;

use super::*;

fn plan(tasks: u32, epochs: u64) -> Plan {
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

fn session(number: u64) -> SessionId {
    SessionId(number)
}

fn done(positions: impl IntoIterator<Item = u32>) -> Vec<TaskProgress> {
    positions.into_iter().map(|position| TaskProgress { position, clock: 4, rows: 10 }).collect()
}

/// Returns `request` with the session's next turn and the current epoch.
fn next(task_queue: &TaskQueue, number: u64, request: Advance) -> Advance {
    let turn = task_queue.leases(session(number)).map_or(0, |leases| leases.turn) + 1;
    Advance { turn, epoch: task_queue.epoch(), ..request }
}

fn advance(task_queue: &mut TaskQueue, number: u64, request: Advance) -> WorkerLeases {
    let request = next(task_queue, number, request);
    task_queue.advance(session(number), &request);
    task_queue.leases(session(number)).cloned().unwrap_or_default()
}

fn wants(started: u32, ahead: u32) -> Advance {
    Advance { started, ahead, ..Advance::default() }
}

#[test]
fn single_worker_gets_all_tasks_in_order_each_epoch() {
    let mut task_queue = TaskQueue::new(plan(5, 2), 1);
    for epoch in 0..2 {
        assert_eq!(task_queue.epoch(), epoch);
        let mut order: Vec<u32> = Vec::new();
        let mut to_report: Vec<u32> = Vec::new();
        while task_queue.epoch() == epoch {
            let report = done(to_report.drain(..));
            let leases = advance(&mut task_queue, 1, Advance { done: report, ..wants(2, 1) });
            if task_queue.epoch() == epoch {
                to_report = leases.started.iter().copied().take(1).collect();
                order.extend(&to_report);
            }
        }
        assert_eq!(order, [0, 1, 2, 3, 4]);
    }
    assert!(task_queue.is_finished());
    assert_eq!(task_queue.finished_by(), Some(session(1)));
    assert_eq!(task_queue.totals(), Totals { tasks: 10, samples: 100, clock: 5 });
    assert_eq!((task_queue.done(), task_queue.leased_and_pending()), (5, (0, 0)));
}

#[test]
fn delayed_request_after_leaving_leases_nothing() {
    let mut task_queue = TaskQueue::new(plan(1, 1), 1);
    advance(&mut task_queue, 1, wants(1, 0));
    let idle = next(&task_queue, 2, wants(1, 0));
    let leave = Advance { turn: idle.turn + 1, leave: true, ..wants(0, 0) };
    assert!(
        task_queue.would_change(session(2), &leave),
        "it has no tasks, but a request may be in flight"
    );
    task_queue.advance(session(2), &leave);
    assert!(!task_queue.would_change(session(2), &leave), "a duplicate changes nothing");
    advance(&mut task_queue, 1, Advance { returned: vec![0], ..wants(0, 0) });
    task_queue.advance(session(2), &idle);
    assert!(task_queue.leases(session(2)).is_none_or(|leases| leases.leased() == 0));
}

#[test]
fn next_epoch_waits_for_the_last_task() {
    let mut task_queue = TaskQueue::new(plan(2, 2), 1);
    advance(&mut task_queue, 1, wants(1, 0));
    advance(&mut task_queue, 2, wants(1, 0));
    let idle = advance(&mut task_queue, 1, Advance { done: done([0]), ..wants(1, 1) });
    assert_eq!((task_queue.epoch(), idle.leased()), (0, 0), "the other one still has a task");
    advance(&mut task_queue, 2, Advance { done: done([1]), ..wants(1, 0) });
    assert_eq!(task_queue.epoch(), 1);
}

#[test]
fn tasks_of_ended_sessions_are_reassigned_first() {
    let mut task_queue = TaskQueue::new(plan(9, 1), 1);
    advance(&mut task_queue, 1, wants(2, 2));
    advance(&mut task_queue, 1, Advance { done: done([0]), ..wants(1, 2) });
    task_queue.release(session(1));
    let other = advance(&mut task_queue, 2, wants(4, 0));
    assert_eq!(Vec::from_iter(other.started), [1, 2, 3, 4]);
}

#[test]
fn only_idle_workers_steal_and_only_unstarted_tasks() {
    let mut task_queue = TaskQueue::new(plan(4, 1), 1);
    advance(&mut task_queue, 1, Advance { step_us: 100, ..wants(1, 2) });
    advance(&mut task_queue, 2, wants(1, 0));
    assert_eq!(
        advance(&mut task_queue, 2, wants(2, 2)).started.len(),
        1,
        "a busy worker does not steal"
    );
    let got = advance(&mut task_queue, 2, Advance { done: done([3]), ..wants(3, 3) });
    assert_eq!(
        (Vec::from_iter(got.started), got.ahead.len()),
        (vec![2], 0),
        "it steals only the last task"
    );
    let left = task_queue.leases(session(1)).unwrap();
    assert_eq!((left.started.len(), left.ahead.len()), (1, 1));
    // Tasks are stolen first from the worker with the longest expected wait.
    let mut task_queue = TaskQueue::new(plan(4, 1), 1);
    advance(&mut task_queue, 1, Advance { step_us: 10, ..wants(1, 1) });
    advance(&mut task_queue, 2, Advance { step_us: 90, ..wants(1, 1) });
    assert_eq!(Vec::from_iter(advance(&mut task_queue, 3, wants(1, 0)).started), [3]);
}

#[test]
fn buffers_are_leased_whole_and_halved_for_late_workers() {
    let mut task_queue = TaskQueue::new(Plan { buffer_tasks: 8, ..plan(16, 1) }, 1);
    let mut lease = |number, request| {
        let leases = advance(&mut task_queue, number, request);
        (Vec::from_iter(leases.started), Vec::from_iter(leases.ahead))
    };
    assert_eq!(lease(1, wants(1, 2)), (vec![0], Vec::from_iter(1..8)));
    assert_eq!(lease(2, wants(1, 2)), (vec![8], Vec::from_iter(9..16)));
    assert_eq!(lease(3, wants(1, 2)), (vec![12], vec![13, 14, 15]));
    assert_eq!(lease(3, wants(5, 2)), (vec![12, 13, 14, 15], vec![]));
    let (started, ahead) = lease(3, Advance { waiting: true, ..wants(5, 2) });
    assert_eq!((started[0], ahead), (10, vec![11]), "the worker stays in its buffer");
}

#[test]
fn buffers_of_a_stripe_go_to_one_worker() {
    let shape = ShuffleShape { stripe_buffers: 3, ..ShuffleShape::default() };
    let mut task_queue = TaskQueue::new(Plan { buffer_tasks: 2, shape, ..plan(10, 1) }, 1);
    assert!(advance(&mut task_queue, 1, wants(1, 1)).ahead.into_iter().eq(1..6));
    assert!(advance(&mut task_queue, 2, wants(1, 1)).ahead.into_iter().eq(7..10));
}

fn leaves_at(position: u32, rows: u64) -> Advance {
    let unfinished = Some(TaskProgress { position, clock: 2, rows });
    Advance { leave: true, unfinished, ..Advance::default() }
}

#[test]
fn offset_lasts_from_the_hand_over_until_the_task_is_done() {
    let mut task_queue = TaskQueue::new(plan(1, 2), 1);
    advance(&mut task_queue, 1, wants(1, 0));
    advance(&mut task_queue, 2, leaves_at(0, 9));
    assert_eq!(task_queue.offset(0), 0, "only the holder hands a task over");
    advance(&mut task_queue, 1, leaves_at(0, 4));
    assert_eq!(task_queue.totals(), Totals { tasks: 0, samples: 4, clock: 3 });
    advance(&mut task_queue, 2, wants(1, 0));
    task_queue.release(session(2));
    let mut restored = TaskQueue::from_parts(task_queue.without_leases(2).to_parts()).unwrap();
    assert_eq!(restored.offset(0), 4, "the offset survives a crash and a restore");
    advance(&mut restored, 3, wants(1, 0));
    advance(&mut restored, 3, Advance { done: done([0]), ..wants(1, 0) });
    assert_eq!((restored.epoch(), restored.offset(0), restored.totals().samples), (1, 0, 10));
}

/// Returns a queue whose last task waits for a push of session 1, and that session's report.
fn with_unpushed_last_task(schedule: Option<ValidationSchedule>) -> (TaskQueue, Advance) {
    let mut queue = TaskQueue::new(plan(2, 1), 1);
    let unpushed = vec![UnpushedTask { epoch: 0, position: 1, offset: 7, rows: 10 }];
    let validation = ValidationRequest { schedule, ..ValidationRequest::default() };
    let report = Advance { unpushed, validation, ..wants(0, 0) };
    advance(&mut queue, 1, wants(2, 0));
    advance(&mut queue, 1, Advance { done: done([0, 1]), ..report.clone() });
    (queue, report)
}

#[test]
fn unpushed_rows_outlast_the_loop_of_their_session() {
    let (mut queue, report) = with_unpushed_last_task(None);
    let leave = Advance { leave: true, keeps_unpushed: true, ..report };
    advance(&mut queue, 1, leave.clone());
    assert!(queue.is_finished());
    assert_eq!(queue.unpushed_sessions(), [session(1)]);

    let mut killed = queue.clone();
    killed.release(session(1));
    assert_eq!((killed.leased_and_pending(), killed.offset(1)), ((0, 1), 7));
    assert_eq!((killed.floor(), killed.abandoned()), (1, 2));

    advance(&mut queue, 1, Advance { unpushed: Vec::new(), ..leave });
    assert!(queue.unpushed_sessions().is_empty());
    queue.release(session(1));
    assert!(queue.is_finished());
}

#[test]
fn last_validation_reopens_unless_it_chooses_the_model() {
    for at_end in [false, true] {
        let schedule = ValidationSchedule { every_epochs: 1, at_end };
        let (mut queue, _) = with_unpushed_last_task(Some(schedule));
        assert!(queue.validation().is_held());
        queue.release(session(1));
        assert_eq!(queue.leased_and_pending(), (0, u32::from(!at_end)));
    }
}

#[test]
fn unpushed_rows_return_when_their_session_ends() {
    for (epochs, position) in [(1, 1), (2, 3)] {
        let mut queue = TaskQueue::new(plan(2, epochs), 1);
        let unpushed = vec![UnpushedTask { epoch: 0, position: 1, offset: 7, rows: 10 }];
        let report = Advance { unpushed, ..wants(0, 0) };
        advance(&mut queue, 1, wants(2, 0));
        advance(&mut queue, 1, Advance { done: done([0, 1]), ..report.clone() });
        let mut left = queue.clone();
        for _ in 0..2 {
            advance(&mut left, 1, Advance { leave: true, ..report.clone() });
        }
        for mut queue in [left, queue.without_leases(1)] {
            assert_eq!((queue.offset(position), queue.totals().samples), (7, 17));
            assert_eq!(TaskQueue::from_parts(queue.to_parts()).as_ref(), Ok(&queue));
            let started = advance(&mut queue, 2, wants(3, 0)).started;
            advance(&mut queue, 2, Advance { done: done(started), ..wants(0, 0) });
            assert!(queue.is_finished());
            assert_eq!((queue.totals().tasks, queue.totals().samples), (2 * epochs, 20 * epochs));
        }
        advance(&mut queue, 1, wants(0, 0));
        assert_eq!(queue.without_leases(1).totals().samples, 20, "the rows have been pushed");
    }
}

#[test]
fn tasks_are_resized_only_between_epochs() {
    let resized = Plan { batch_size: 2, ..plan(3, 1) };
    let mut task_queue = TaskQueue::new(plan(1, 2), 1);
    advance(&mut task_queue, 1, wants(1, 0));
    assert!(!task_queue.can_resize_tasks(&resized));
    advance(&mut task_queue, 1, leaves_at(0, 4));
    assert!(!task_queue.can_resize_tasks(&resized));
    advance(&mut task_queue, 1, wants(1, 0));
    advance(&mut task_queue, 1, Advance { done: done([0]), ..wants(0, 0) });
    task_queue.resize_tasks(&resized);
    assert_eq!(task_queue.plan(), &Plan { epochs: 2, ..resized });
    assert_eq!((task_queue.epoch(), task_queue.totals().tasks), (1, 3));
}

#[test]
fn straggler_leaves_the_last_tasks_to_active_workers() {
    let mut task_queue = TaskQueue::new(plan(3, 1), 1);
    let slow = Advance { step_us: 400, ..wants(1, 0) };
    advance(&mut task_queue, 1, slow.clone());
    advance(&mut task_queue, 2, Advance { step_us: 100, ..wants(1, 0) });
    let leases = advance(&mut task_queue, 1, Advance { done: done([0]), ..slow.clone() });
    assert!(leases.started.is_empty());
    advance(&mut task_queue, 2, Advance { step_us: 100, leave: true, ..wants(0, 0) });
    assert_eq!(advance(&mut task_queue, 1, slow).started.len(), 1);
}

#[test]
fn straggler_is_detected() {
    let mut task_queue = TaskQueue::new(plan(9, 1), 1);
    advance(&mut task_queue, 1, Advance { step_us: 500, ..Advance::default() });
    assert!(!task_queue.is_straggler(session(1)), "a lone worker is not a straggler");
    advance(&mut task_queue, 2, Advance { step_us: 100, ..Advance::default() });
    advance(&mut task_queue, 3, Advance { step_us: 110, ..Advance::default() });
    advance(&mut task_queue, 4, Advance::default());
    let slow: Vec<bool> = (1..5).map(|number| task_queue.is_straggler(session(number))).collect();
    assert_eq!(slow, [true, false, false, false]);
}

#[test]
fn epochs_can_be_extended_and_plan_changes_are_described() {
    let mut task_queue = TaskQueue::new(plan(1, 1), 1);
    advance(&mut task_queue, 1, wants(1, 0));
    advance(&mut task_queue, 1, Advance { done: done([0]), ..wants(1, 0) });
    assert!(task_queue.is_finished());
    task_queue.extend(1);
    assert!(task_queue.is_finished());
    task_queue.extend(2);
    assert_eq!((task_queue.is_finished(), task_queue.finished_by()), (false, None));
    assert_eq!(advance(&mut task_queue, 1, wants(1, 0)).started.len(), 1);

    let was = plan(3, 1);
    assert!(was.differences(&Plan { epochs: 9, ..was.clone() }).is_empty());
    for (now, word) in [
        (Plan { data: "e".into(), ..was.clone() }, "different files"),
        (Plan { seed: 2, ..was.clone() }, "the seed changed from 1 to 2"),
        (Plan { shuffled: false, ..was.clone() }, "shuffling was turned off"),
    ] {
        assert!(was.differences(&now).concat().contains(word));
    }
    let unshuffled = Plan { shuffled: false, ..was };
    let reseeded = Plan { seed: 9, ..unshuffled.clone() };
    assert!(
        unshuffled.differences(&reseeded).is_empty(),
        "the seed is irrelevant without shuffling"
    );
}

#[test]
fn outstanding_tasks_are_bounded() {
    let mut task_queue = TaskQueue::new(plan(2 * OUTSTANDING_MAX as u32, 1), 1);
    for number in 0..9 {
        advance(&mut task_queue, number, wants(u32::MAX, u32::MAX));
    }
    assert_eq!(task_queue.leased_and_pending().0 as usize, OUTSTANDING_MAX);
    assert_eq!(task_queue.leases(session(0)).unwrap().started.len() as u32, LEASED_MAX);
    let leased = task_queue.without_leases(2);
    assert_eq!(TaskQueue::from_parts(leased.to_parts()), Ok(leased));
}

#[test]
fn invalid_parts_are_rejected_with_the_field_name() {
    let mut task_queue = TaskQueue::new(plan(9, 3), 1);
    advance(&mut task_queue, 1, wants(2, 1));
    advance(&mut task_queue, 2, wants(1, 1));
    task_queue.release(session(2));
    let good = task_queue.to_parts();
    assert_eq!(TaskQueue::from_parts(good.clone()), Ok(task_queue));
    let broken = |change: fn(&mut TaskQueueParts)| {
        let mut parts = good.clone();
        change(&mut parts);
        TaskQueue::from_parts(parts).unwrap_err().field
    };
    assert_eq!(broken(|parts| parts.plan.tasks = 0), "tasks");
    assert_eq!(broken(|parts| parts.plan.tasks = TASKS_MAX + 1), "tasks");
    assert_eq!(broken(|parts| parts.plan.epochs = 0), "epochs");
    assert_eq!(broken(|parts| parts.plan.data.clear()), "data");
    assert_eq!(broken(|parts| parts.plan.buffer_tasks = 2), "buffer_tasks");
    assert_eq!(broken(|parts| parts.plan.batch_size = 0), "batch_size");
    assert_eq!(broken(|parts| _ = parts.offsets.insert(8, 1)), "offsets");
    assert_eq!(broken(|parts| parts.epoch = 4), "epoch");
    assert_eq!(broken(|parts| parts.next = 10), "next");
    assert_eq!(broken(|parts| parts.next = 4), "returned");
    assert_eq!(broken(|parts| _ = parts.returned.insert(0)), "returned");
    let twice = |parts: &mut TaskQueueParts| {
        parts.workers.entry(SessionId(1)).and_modify(|one| _ = one.ahead.insert(0));
    };
    assert_eq!(broken(twice), "returned");
}

/// The ground truth that the queue is checked against.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Truth {
    done: BTreeSet<(u64, u32)>,
    /// How often each task was started, not counting starts undone by a return or the end of a
    /// session.
    starts: BTreeMap<(u64, u32), u32>,
    ends: u32,
    restores: u32,
    sessions: Vec<u64>,
}

impl Truth {
    /// Checks that every task is in exactly one state, no completed task is leased again, and an
    /// epoch ends only when all its tasks are done.
    fn check(&self, task_queue: &TaskQueue) {
        let epoch = task_queue.epoch();
        for before in 0..epoch {
            let complete =
                (0..task_queue.plan.tasks).all(|position| self.done.contains(&(before, position)));
            assert!(complete, "epoch {before} ended early: {task_queue:?}");
        }
        if task_queue.is_finished() {
            return;
        }
        for position in 0..task_queue.plan.tasks {
            let leased = task_queue.workers.values();
            let leased = leased
                .filter(|one| one.started.contains(&position) || one.ahead.contains(&position));
            let states = leased.count()
                + usize::from(task_queue.returned.contains(&position))
                + usize::from(position >= task_queue.next)
                + usize::from(self.done.contains(&(epoch, position)));
            assert_eq!(states, 1, "{position} of {task_queue:?}, {self:?}");
        }
        assert!(
            self.starts.values().all(|&starts| starts <= 1),
            "a task was started twice: {self:?}"
        );
    }

    fn undo(&mut self, epoch: u64, positions: impl IntoIterator<Item = u32>) {
        for position in positions {
            self.starts.remove(&(epoch, position));
        }
    }

    fn advance(&mut self, task_queue: &mut TaskQueue, number: u64, request: Advance) {
        let before = task_queue.leases(session(number)).cloned().unwrap_or_default();
        let epoch = task_queue.epoch();
        let request = next(task_queue, number, request);
        self.done.extend(request.done.iter().map(|done| (epoch, done.position)));
        if request.leave {
            let done: BTreeSet<u32> = request.done.iter().map(|done| done.position).collect();
            self.undo(epoch, before.started.difference(&done).copied());
        }
        self.undo(epoch, request.returned.iter().copied());
        task_queue.advance(session(number), &request);
        for position in &task_queue.leases(session(number)).unwrap().started {
            let same = task_queue.epoch() == epoch;
            if !(same && before.started.contains(position) && !request.returned.contains(position))
            {
                *self.starts.entry((task_queue.epoch(), *position)).or_default() += 1;
            }
        }
    }

    fn end(&mut self, task_queue: &mut TaskQueue, number: u64) {
        let leased = task_queue.leases(session(number)).cloned().unwrap_or_default();
        self.undo(task_queue.epoch(), leased.started);
        task_queue.release(session(number));
        self.sessions.retain(|one| *one != number);
        self.sessions.push(number + 2);
        self.ends += 1;
    }
}

/// Explores every interleaving of two workers on a few tasks, with up to two crashes and one
/// restore.
#[test]
fn each_task_is_in_one_state_in_every_interleaving() {
    let start = Truth { sessions: vec![1, 2], ..Truth::default() };
    let mut queue = VecDeque::from([(TaskQueue::new(plan(3, 2), 1), start)]);
    let mut seen = HashSet::new();
    let mut over = 0;
    while let Some((task_queue, truth)) = queue.pop_front() {
        truth.check(&task_queue);
        let mut key = task_queue.clone();
        key.totals = Totals::default();
        key.workers = (task_queue.workers.iter())
            .filter(|(_, leases)| leases.leased() > 0)
            .map(|(session, leases)| (session, WorkerLeases { turn: 0, done: 0, ..leases.clone() }))
            .collect();
        if !seen.insert((key, truth.ends, truth.restores, truth.sessions.clone())) {
            continue;
        }
        over += u32::from(task_queue.is_finished());
        for &number in &truth.sessions {
            let leased = task_queue.leases(session(number)).cloned().unwrap_or_default();
            let mut requests = vec![Advance { leave: true, ..wants(0, 0) }];
            for (started, ahead) in [(0, 0), (1, 0), (1, 1), (2, 1), (3, 0)] {
                for count in 0..=leased.started.len() {
                    let report = done(leased.started.iter().copied().take(count));
                    let returned = leased.started.iter().copied().skip(count).take(1).collect();
                    let plain = Advance { done: report, ..wants(started, ahead) };
                    requests.push(Advance { returned, ..plain.clone() });
                    requests.push(plain);
                }
            }
            for request in requests {
                let mut task_queue = task_queue.clone();
                let mut truth = truth.clone();
                truth.advance(&mut task_queue, number, request);
                queue.push_back((task_queue, truth));
            }
            if truth.ends < 2 {
                let mut task_queue = task_queue.clone();
                let mut truth = truth.clone();
                truth.end(&mut task_queue, number);
                queue.push_back((task_queue, truth));
            }
        }
        if truth.restores == 0 {
            let mut truth = truth.clone();
            for leases in task_queue.workers.values() {
                truth.undo(task_queue.epoch(), leases.started.iter().copied());
            }
            truth.restores = 1;
            let parts = task_queue.without_leases(2).to_parts();
            queue.push_back((TaskQueue::from_parts(parts).unwrap(), truth));
        }
    }
    assert!(over > 0 && seen.len() > 1000, "{over} of {}", seen.len());
}

/// Returns a random request that may be stale and may take part in a validation.
fn random_request(task_queue: &TaskQueue, number: u64, seed: u64) -> Advance {
    let mut draws = (0..).map(|index| crate::hash::mix64(seed << 8 | index));
    let mut below = |limit: u64| draws.next().unwrap() % limit;
    let schedule = ValidationSchedule { every_epochs: 1, at_end: true };
    let result = ValidationResult { stop: below(20) == 0, ..Default::default() };
    let validation = ValidationRequest {
        schedule: (number == 1 || below(9) == 0).then_some(schedule),
        phase: task_queue.validation.phase.saturating_sub(below(3) / 2),
        parked_at: (below(3) == 0).then(|| below(3)),
        result: (below(3) == 0).then_some(result),
        wants_stop: below(9) == 0,
    };
    let request = next(task_queue, number, wants(below(3) as u32, below(3) as u32));
    Advance {
        turn: request.turn - below(9) / 8,
        done: done([below(9) as u32]),
        returned: vec![below(40) as u32],
        step_us: 100 * below(6),
        leave: below(30) == 0,
        keeps_unpushed: number == 2,
        waiting: below(3) == 0,
        unfinished: Some(TaskProgress { position: below(6) as u32, clock: 1, rows: below(9) }),
        unpushed: Vec::from_iter((below(4) == 0).then(|| UnpushedTask {
            epoch: below(3),
            position: below(12) as u32,
            offset: 3,
            rows: 10,
        })),
        validation,
        ..request
    }
}

#[test]
fn shortcuts_agree_with_scanning_and_applying() {
    for seed in 0..100_u64 {
        let buffer_tasks = 1 + (seed % 3) as u32;
        let mut queue = TaskQueue::new(Plan { buffer_tasks, ..plan(6, 3) }, 1);
        for step in 0..300 {
            let number = 1 + crate::hash::mix64(seed << 16 | step) % 4;
            let id = session(number);
            let request = random_request(&queue, number, seed << 16 | step);
            let before = queue.clone();
            queue.advance(id, &request);
            let now = queue.leases(id).cloned().unwrap_or_default();
            let was = before.leases(id).cloned().unwrap_or_default();
            let mut unchanged = before.clone();
            unchanged.workers.update(id, |one| (one.turn, one.step_us) = (now.turn, now.step_us));
            // A returned task may be leased again at once.
            let holds = |one| was.started.contains(one) || was.ahead.contains(one);
            let counts =
                now.turn > was.turn && (request.leave || request.returned.iter().any(holds));
            let changed = queue != unchanged || counts;
            assert_eq!(before.would_change(id, &request), changed, "{before:?} {request:?}");

            let others = queue.workers.iter().filter(|(other, _)| *other != id);
            let mut steps = Vec::from_iter(others.map(|(_, one)| one.step_us).filter(|us| *us > 0));
            steps.sort_unstable();
            let median = steps.get(steps.len().saturating_sub(1) / 2);
            assert_eq!(queue.is_straggler(id), median.is_some_and(|us| now.step_us > 2 * us));
            if step % 50 == 49 {
                queue.release(id);
            }
            assert_eq!(TaskQueue::from_parts(queue.to_parts()).as_ref(), Ok(&queue), "the totals");
        }
    }
}

/// A model worker that knows only what responses have reported to it.
#[derive(Clone, Debug, Default)]
struct Worker {
    number: u64,
    turn: u64,
    /// Tasks that are started but not yet trained.
    todo: BTreeSet<u32>,
    /// Tasks that are trained but not yet confirmed as done.
    trained: BTreeSet<u32>,
    epoch: u64,
}

proptest! {
    /// Requests are duplicated, delayed or lost, responses are lost, and workers crash. Every task
    /// is trained, and exactly once if no worker crashes.
    #[test]
    fn each_task_is_trained_exactly_once_without_crashes(
        tasks in 1u32..12,
        epochs in 1u64..3,
        workers in 1u64..4,
        crashes: bool,
        steps in prop::collection::vec((any::<u32>(), any::<u32>()), 600),
    ) {
        let mut task_queue = TaskQueue::new(plan(tasks, epochs), 1);
        let mut workers: Vec<Worker> =
            (1..=workers).map(|number| Worker { number, ..Worker::default() }).collect();
        let mut trained: BTreeMap<(u64, u32), u32> = BTreeMap::new();
        let mut late: Vec<(u64, Advance)> = Vec::new();
        let mut born = 100;
        let calm = (0..).map(|i| (i, 9));
        let mut steps = steps.into_iter().chain(calm);
        let mut count = 0;
        while !task_queue.is_finished() {
            count += 1;
            prop_assert!(count < 10_000, "training does not finish: {task_queue:?}");
            let (choice, how) = steps.next().unwrap();
            let at = choice as usize % workers.len();
            if how % 16 == 0 && crashes {
                task_queue.release(session(workers[at].number));
                born += 1;
                let number = workers[at].number;
                late.retain(|(of, _)| *of != number);
                workers[at] = Worker { number: born, epoch: task_queue.epoch(), ..Worker::default() };
                continue;
            }
            let worker = &mut workers[at];
            if how % 4 == 1 && let Some(position) = worker.todo.pop_first() {
                *trained.entry((worker.epoch, position)).or_default() += 1;
                worker.trained.insert(position);
                continue;
            }
            worker.turn += 1;
            // Unconfirmed tasks are reported in every request.
            let report = done(worker.trained.iter().copied());
            let started = 1 + worker.todo.len().min(1) as u32;
            let ahead = how / 4 % 3;
            let request = Advance { turn: worker.turn, epoch: worker.epoch, done: report, ..wants(started, ahead) };
            late.push((worker.number, request.clone()));
            if how % 16 == 5 {
                continue; // The request is lost, but may arrive later.
            }
            task_queue.advance(session(worker.number), &request);
            if how % 16 == 7 {
                continue; // The response is lost.
            }
            let leases = task_queue.leases(session(worker.number)).cloned().unwrap_or_default();
            if task_queue.epoch() != worker.epoch {
                prop_assert!(worker.todo.is_empty(), "an epoch ended while this worker had tasks");
                (worker.epoch, worker.trained) = (task_queue.epoch(), BTreeSet::new());
            }
            worker.trained.retain(|position| leases.started.contains(position));
            worker.todo = leases.started.difference(&worker.trained).copied().collect();
            if how % 3 == 0 && !late.is_empty() {
                let (number, request) = late[choice as usize / 7 % late.len()].clone();
                task_queue.advance(session(number), &request);
            }
        }
        for epoch in 0..epochs {
            for position in 0..tasks {
                let times = trained.get(&(epoch, position)).copied().unwrap_or(0);
                prop_assert!(times >= 1 && (crashes || times == 1), "{position} of epoch {epoch}: {times}");
            }
        }
    }
}

#[test]
fn an_unpushed_task_does_not_stop_a_stream() {
    let mut queue = TaskQueue::new(Plan::stream("s".into(), 1), 1);
    let cut = |queue: &TaskQueue| {
        let tasks = vec!["t".repeat(4096)];
        let proposal = Some(Proposal { tasks, cursor: Some("c".into()), ..Proposal::default() });
        let revision = queue.stream().map(|stream| stream.revision);
        let stream = StreamRequest { revision, proposal, ..StreamRequest::default() };
        Advance { stream, ..wants(1, 0) }
    };
    let request = cut(&queue);
    advance(&mut queue, 1, request);
    let unpushed = vec![UnpushedTask { epoch: 0, position: 0, offset: 9, rows: 10 }];
    advance(&mut queue, 1, Advance { done: done([0]), unpushed, ..wants(1, 0) });
    for position in 1..200 {
        let request = cut(&queue);
        assert_eq!(advance(&mut queue, 2, request).started, [position].into());
        advance(&mut queue, 2, Advance { done: done([position]), ..wants(1, 0) });
    }
    let saved = TaskQueue::from_parts(queue.without_leases(0).to_parts()).unwrap();
    assert_eq!((saved.floor(), saved.offset(0), saved.leased_and_pending()), (0, 9, (0, 1)));
}

#[test]
fn only_marks_of_unfinished_tasks_must_agree() {
    use crate::protocol::marks::{Marks, TaskStep};

    let mut queue = TaskQueue::new(plan(5, 1), 1);
    advance(&mut queue, 1, wants(2, 0));
    advance(&mut queue, 1, Advance { done: done([1]), ..wants(1, 0) });
    let marks = |task, rows| {
        let mut marks = Marks::default();
        marks.record(&TaskStep { run: queue.run(), task, rows, floor: 0 });
        marks
    };
    let is_uneven = |task, rows| queue.is_applied_unevenly(&[marks(task, 8), marks(task, rows)]);
    assert!(is_uneven(0, 4), "the task is started");
    assert!(!is_uneven(0, 8));
    assert!(!is_uneven(1, 4), "the task is done");
    assert!(is_uneven(3, 4), "the shards were saved after the queue");

    for task in [0, 3] {
        let mut ahead = Marks::default();
        ahead.record_asynchronous(&TaskStep { run: queue.run(), task, rows: 8, floor: 0 });
        assert!(!queue.is_applied_unevenly(&[ahead.clone(), ahead.clone()]));
        assert!(queue.is_applied_unevenly(&[ahead, Marks::default()]), "a part of a hybrid step");
    }
}

#[test]
fn run_ends_with_the_most_epochs_that_a_worker_asks_for() {
    for (other, expected) in [(1, 2), (3, 3)] {
        let mut task_queue = TaskQueue::new(plan(1, 10), 1);
        advance(&mut task_queue, 2, Advance { epochs: other, ..wants(0, 0) });
        while !task_queue.is_finished() {
            advance(&mut task_queue, 1, Advance { epochs: 2, ..wants(1, 0) });
            advance(&mut task_queue, 1, Advance { epochs: 2, done: done([0]), ..wants(0, 0) });
        }
        assert_eq!((task_queue.epoch(), task_queue.plan().epochs), (expected, expected));
        assert_eq!(task_queue.finished_by(), Some(session(1)));
        // A worker that had joined, but had not asked yet, gets its epochs too.
        advance(&mut task_queue, 3, Advance { epochs: 4, ..wants(0, 0) });
        assert!(!task_queue.is_finished());
    }
}

#[test]
fn leases_wait_for_a_task_that_is_far_behind() {
    let mut task_queue = TaskQueue::new(plan(2 * LEAD_MAX as u32, 1), 1);
    let wants = |started| Advance { epochs: 1, ..wants(started, 0) };
    advance(&mut task_queue, 1, wants(1));
    let mut started = advance(&mut task_queue, 2, wants(1000)).started;
    while !started.is_empty() {
        started =
            advance(&mut task_queue, 2, Advance { done: done(started), ..wants(1000) }).started;
    }
    assert_eq!(u64::from(task_queue.done()), LEAD_MAX - 1);

    // Its worker needs another batch to push it.
    let unpushed = vec![UnpushedTask { epoch: 0, position: 0, offset: 0, rows: 10 }];
    let held = advance(&mut task_queue, 1, Advance { done: done([0]), unpushed, ..wants(1) });
    assert_eq!(held.started.len(), 1);
    assert!(!task_queue.would_change(session(2), &next(&task_queue, 2, wants(1))));
    advance(&mut task_queue, 1, wants(1));
    assert_eq!(advance(&mut task_queue, 2, wants(1)).started.len(), 1);
}
