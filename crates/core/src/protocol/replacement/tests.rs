use super::Step::{Abandon, Done, FallBack, JoinLate, Refuse, Replace, Save, TakeLocation, Wait};
use super::*;

const RESTORE: Goal = Goal::Checkpoint { is_starting: false };
const RESUME: Goal = Goal::Resume { trains: true };
const WAIT: Step = Wait(Obstacle::Workers);

fn job(id: u64) -> Job<'static> {
    Job {
        id: JobId(id),
        workers: Vec::new(),
        shards: Shards::Served,
        load: Load::Complete,
        location: Location::Current,
        resharding: Resharding::Complete,
        fresh_start: None,
        is_blank: false,
        is_best_due: false,
        is_from_checkpoint: false,
    }
}

fn with_worker(name: &'static str, session: u64, is_training: bool) -> Job<'static> {
    Job { workers: vec![Worker { session: SessionId(session), name, is_training }], ..job(1) }
}

/// Returns the steps for session 5 of job 1: at once, after a short wait and after a long one.
fn steps(goal: Goal, job: &Job<'_>) -> [Step; 3] {
    let replaces = Some(JobId(1));
    let session = Some(SessionId(5));
    [0, IDLE_PATIENCE_MS + 1, PATIENCE_MS + 1].map(|waited_ms| {
        Request { goal, replaces, worker: "me", session, waited_ms }.next(Some(job))
    })
}

#[test]
fn job_is_not_replaced_under_a_worker_that_may_train() {
    let shared = with_worker("other", 4, true);
    for goal in [RESTORE, Goal::Fresh] {
        assert_eq!(steps(goal, &job(1)), [Replace; 3]);
        assert_eq!(steps(goal, &shared), [WAIT, WAIT, Refuse(Obstacle::Workers)]);
    }
    assert_eq!(steps(RESUME, &shared), [Done; 3]);
    let restored = Job { is_from_checkpoint: true, ..shared.clone() };
    assert_eq!(steps(Goal::Checkpoint { is_starting: true }, &restored), [JoinLate; 3]);
    assert_eq!(steps(Goal::Best, &Job { is_best_due: true, ..shared }), [WAIT, Replace, Replace]);
}

#[test]
fn killed_predecessor_does_not_prevent_a_replacement() {
    assert_eq!(steps(RESTORE, &with_worker("me", 4, false))[0], Replace);
    assert_eq!(steps(RESTORE, &with_worker("me", 6, false))[0], WAIT, "it has joined again");
    assert_eq!(steps(Goal::Fresh, &with_worker("me", 4, false)), [WAIT, Replace, Replace]);
    assert_eq!(steps(Goal::Fresh, &with_worker("me", 4, true))[1], Refuse(Obstacle::Namesake));
}

#[test]
fn successor_is_completed_but_never_replaced() {
    for goal in [RESTORE, Goal::Fresh] {
        assert_eq!(steps(goal, &job(2)), [Refuse(Obstacle::Superseded); 3]);
    }
    for (load, location, step) in [
        (Load::Running, Location::NotTaken, Wait(Obstacle::Load)),
        (Load::Damaged, Location::NotTaken, Refuse(Obstacle::Damage)),
        (Load::Complete, Location::NotTaken, TakeLocation),
        (Load::Complete, Location::Unsaved, Save),
        (Load::Complete, Location::Current, Done),
    ] {
        let successor = Job { load, location, is_from_checkpoint: true, ..job(2) };
        assert_eq!(steps(RESTORE, &successor), [step; 3]);
    }
}

#[test]
fn workers_join_a_fresh_start_only_while_its_chief_runs() {
    let session = Some(SessionId(7));
    let fresh = FreshStart { replaces: Some(JobId(1)), chief: "chief".into(), session };
    for (session, step) in [(7, Done), (8, Wait(Obstacle::Chief))] {
        let job = with_worker("chief", session, false);
        let job = Job { id: JobId(2), fresh_start: Some(&fresh), ..job };
        assert_eq!(steps(Goal::ChiefsFresh, &job)[0], step);
        assert_eq!(steps(Goal::Fresh, &job), [Done; 3]);
    }
}

#[test]
fn resume_replaces_only_a_job_without_a_model() {
    let wait = Wait(Obstacle::Shards);
    for (shards, expected) in [
        (Shards::Unreachable, [wait, wait, Done]),
        (Shards::PartlyLost, [wait, wait, Refuse(Obstacle::Shards)]),
        (Shards::Recovering, [wait, wait, Replace]),
        (Shards::Lost, [Replace; 3]),
    ] {
        assert_eq!(steps(RESUME, &Job { shards, ..job(1) }), expected);
    }
    assert_eq!(steps(RESUME, &Job { is_blank: true, ..job(1) })[0], Replace);
    assert_eq!(steps(RESUME, &Job { load: Load::Damaged, ..job(1) })[0], FallBack);
    assert_eq!(steps(RESUME, &Job { load: Load::Failed, ..job(1) })[0], Abandon);
    let loaded = Job { location: Location::NotTaken, ..job(1) };
    assert_eq!(steps(RESUME, &loaded)[0], TakeLocation);
    assert_eq!(steps(Goal::Resume { trains: false }, &loaded)[0], Done);
}

#[test]
fn successor_without_servers_is_not_awaited_for_long() {
    let wait = Wait(Obstacle::Shards);
    let lost =
        Job { shards: Shards::Lost, load: Load::Running, is_from_checkpoint: true, ..job(2) };
    for goal in [RESTORE, Goal::Best] {
        assert_eq!(steps(goal, &lost), [wait, wait, Refuse(Obstacle::Shards)]);
    }
}

#[test]
fn shards_are_replaced_under_workers_and_then_saved() {
    let at = |resharding| Job { resharding, ..with_worker("other", 4, true) };
    assert_eq!(steps(Goal::Shards, &at(Resharding::Due)), [Step::Reshard; 3]);
    assert_eq!(steps(Goal::Shards, &at(Resharding::Stopping)), [WAIT; 3]);
    assert_eq!(steps(Goal::Shards, &at(Resharding::Failed)), [Refuse(Obstacle::Checkpoint); 3]);
    let lost = Job { shards: Shards::PartlyLost, ..at(Resharding::Due) };
    assert_eq!(steps(Goal::Shards, &lost)[2], Refuse(Obstacle::Shards));
    let unsaved = Job { location: Location::Unsaved, ..at(Resharding::Complete) };
    assert_eq!(steps(Goal::Shards, &unsaved), [Save; 3]);
    assert_eq!(steps(Goal::Shards, &at(Resharding::Complete)), [Done; 3]);
    assert_eq!(steps(Goal::Shards, &job(2)), [Refuse(Obstacle::Superseded); 3]);
}
