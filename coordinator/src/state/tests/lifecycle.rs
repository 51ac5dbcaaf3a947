//! Tests of claims, runs and replacements (protocol 7.15, 7.16, 8.15).

use downpour_core::protocol::claims::{Action, Hold, Standing, Work};
use downpour_core::protocol::replacement::FreshStart;
use downpour_core::protocol::task_queue::Plan;

use downpour_core::protocol::task_queue::Visit;

use super::checkpoints::{ended, saved, start};
use super::task_queues::plan;
use super::*;
use crate::state::command::lifecycle::{ClaimTurn, Replacement, Successor};

const DECLARE: Action = Action::Declare { parts: 1, definition: String::new() };
const TAKE: Action = Action::Take { patience_ms: 1 };

impl Machine {
    fn claim(&mut self, session: SessionId, action: Action) -> ClaimTurn {
        let request = ClaimTurn { job: JOB, work: Work::WarmStart, session, turn: self.index };
        self.apply_ok(Command::AdvanceClaim(request.clone(), action));
        self.check_snapshot();
        request
    }

    fn standing(&self, session: SessionId) -> Standing {
        self.state.cluster().jobs[&JOB].standing(&Work::WarmStart, session)
    }

    fn check_snapshot(&self) {
        assert_eq!(State::restore(&self.state.snapshot()).unwrap(), self.state);
    }
}

#[test]
fn stalled_holder_loses_its_session_with_its_part() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let holder = machine.open(JOB);
    let other = machine.open(JOB);
    machine.claim(holder, DECLARE);
    let outdated = machine.claim(holder, TAKE);
    machine.claim(other, TAKE);
    let latest = machine.claim(holder, TAKE);
    assert_eq!(machine.apply(Command::EvictHolder(outdated)), Ok(Reply::Changed(false)));
    assert_eq!(machine.standing(other), Standing::Busy);
    assert_eq!(machine.apply(Command::EvictHolder(latest)), Ok(Reply::Changed(true)));
    assert_eq!(machine.standing(other), Standing::Held(0));
    assert!(machine.state.cluster().jobs[&JOB].view.sessions.contains(holder));
}

#[test]
fn holder_waits_only_for_a_checkpoint_without_its_claim() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let session = machine.open(JOB);
    machine.apply_ok(start("a"));
    machine.claim(session, DECLARE);
    machine.claim(session, TAKE);
    assert_eq!(machine.standing(session), Standing::Busy);
    for command in [saved("a", 1, 1), ended("a", ""), start("b")] {
        machine.apply_ok(command);
    }
    assert_eq!(machine.standing(session), Standing::Held(0));
}

#[test]
fn restarted_worker_takes_over_its_duty_at_once() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let killed = machine.open(JOB);
    let name = "other".into();
    let opening = NewSession { name, kind: v1::SessionKind::Worker, request_id: "other".into() };
    let Ok(Reply::Opened(other)) = machine.apply(Command::OpenSession(JOB, opening)) else {
        panic!("the session is not open");
    };
    let restarted = machine.open(JOB);
    let work = Work::Duty("metrics".into());
    let take = |session| {
        let before = machine.state.cluster().jobs[&JOB].standing(&work, session);
        let request = ClaimTurn { job: JOB, work: work.clone(), session, turn: machine.index };
        machine.apply_ok(Command::AdvanceClaim(request, TAKE));
        machine.check_snapshot();
        (before, machine.state.cluster().jobs[&JOB].standing(&work, session))
    };
    let expected = [
        (Standing::Done, Standing::Held(0)),
        (Standing::Busy, Standing::Busy),
        (Standing::Unclaimed, Standing::Held(0)),
        (Standing::Busy, Standing::Busy),
    ];
    assert_eq!([killed, other, restarted, killed].map(take), expected);
}

#[test]
fn only_the_holder_of_a_duty_sets_its_note() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let other = machine.open(JOB);
    let holder = machine.open(JOB);
    let work = Work::Duty("begin-loops".into());
    let mut act = |session, turn, action| {
        let request = ClaimTurn { job: JOB, work: work.clone(), session, turn };
        machine.apply_ok(Command::AdvanceClaim(request, action));
        machine.check_snapshot();
        machine.state.cluster().jobs[&JOB].claims.note(&work).to_owned()
    };
    let note = |text: &str| Action::Declare { parts: 1, definition: text.into() };
    assert_eq!(act(holder, 1, TAKE), "");
    assert_eq!(act(holder, 3, note("second")), "second");
    assert_eq!(act(holder, 2, note("first")), "second");
    assert_eq!(act(other, 9, note("other")), "second");
    assert_eq!(act(holder, 4, Action::Release), "");
}

#[test]
fn hold_waits_for_all_workers_and_ends_with_its_session() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let evaluator = machine.open(JOB);
    let worker = machine.open(JOB);
    let hold = Hold { session: evaluator, number: 7 };
    let work = Work::Hold(hold);
    let act = |machine: &mut Machine, session, action| {
        let request = ClaimTurn { job: JOB, work: work.clone(), session, turn: machine.index };
        machine.apply_ok(Command::AdvanceClaim(request, action));
        machine.check_snapshot();
        let job = &machine.state.cluster().jobs[&JOB];
        (job.standing(&work, evaluator), job.view.requests.holds.clone())
    };
    assert_eq!(act(&mut machine, evaluator, TAKE), (Standing::Busy, vec![hold]));
    assert_eq!(act(&mut machine, worker, Action::Watch), (Standing::Held(0), vec![hold]));
    assert_eq!(act(&mut machine, evaluator, Action::Release), (Standing::Done, vec![]));
    assert_eq!(act(&mut machine, worker, Action::Watch), (Standing::Done, vec![]));
    assert_eq!(act(&mut machine, evaluator, TAKE), (Standing::Busy, vec![hold]));
    machine.apply_ok(Command::CloseSessions(vec![(JOB, evaluator)]));
    assert!(machine.state.cluster().jobs[&JOB].view.requests.holds.is_empty());
}

#[test]
fn late_worker_cannot_bring_back_a_run_that_was_left() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let session = machine.open(JOB);
    let mut enter = |data: &str, number| {
        let visit = Visit { number, name: Some(number), keeps_end: false };
        let plan = Plan { data: data.into(), ..plan(1, 1) };
        machine.apply(Command::DefineTaskQueue(JOB, session, plan, Some(visit), Default::default()))
    };
    enter("a", 1).unwrap();
    enter("b", 1).unwrap();
    assert!(matches!(enter("a", 1), Err(Rejection::Conflict(_))));
    enter("a", 2).unwrap();
    machine.check_snapshot();
}

#[test]
fn replacement_applies_only_to_the_job_as_it_was_seen() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let fresh = |replicas| {
        let record = FreshStart { replaces: Some(JOB), chief: "worker".into(), session: None };
        Command::ReplaceJob(Replacement {
            job: Some(JOB),
            newest_worker: SessionId(0),
            is_best_due: false,
            successor: Successor::Fresh(job_spec("ctr", 1, replicas), record),
        })
    };
    let newcomer = machine.open(JOB);
    assert!(matches!(machine.apply(fresh(1)), Err(Rejection::Conflict(_))));
    machine.close(JOB, newcomer);
    assert!(machine.apply(fresh(2)).is_err(), "the cluster has only one server");
    assert_eq!(machine.apply(fresh(1)), Ok(Reply::Created { job: JobId(2), created: true }));
    assert!(matches!(machine.apply(fresh(1)), Err(Rejection::Conflict(_))));
    machine.open(JobId(2));
    machine.check_snapshot();
}
