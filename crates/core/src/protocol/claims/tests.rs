use super::Action::{Finish, Release, Watch};
use super::Standing::{Busy, Done, Held, Unclaimed};
use super::*;

const TAKE: Action = Action::Take { patience_ms: 5 };

struct Job {
    claims: Claims,
    work: Work,
    turn: u64,
}

impl Job {
    fn warm_start(parts: u32) -> Self {
        let mut job = Job { claims: Claims::default(), work: Work::WarmStart, turn: 0 };
        assert_eq!(job.send(1, Action::Declare { parts, definition: "first".into() }), Unclaimed);
        job
    }

    fn import() -> Self {
        Job { claims: Claims::default(), work: Work::Import("t".into()), turn: 0 }
    }

    fn send(&mut self, session: u64, action: Action) -> Standing {
        self.turn += 1;
        self.claims.advance(&self.work, SessionId(session), self.turn, &action);
        self.standing(session)
    }

    fn standing(&self, session: u64) -> Standing {
        self.claims.standing(&self.work, SessionId(session))
    }
}

#[test]
fn each_part_has_one_holder_until_it_is_done() {
    let mut job = Job::warm_start(3);
    assert_eq!([1, 2, 1].map(|session| job.send(session, TAKE)), [Held(0), Held(1), Held(0)]);
    assert_eq!(job.send(1, Finish), Held(2));
    assert_eq!(job.send(1, Finish), Busy);
    job.claims.close(SessionId(2));
    assert_eq!(job.standing(1), Held(1));
    assert_eq!(job.send(1, Finish), Done);
    assert_eq!(job.send(3, Action::Declare { parts: 9, definition: "second".into() }), Done);
    assert_eq!(job.send(3, TAKE), Done);
}

#[test]
fn repeated_or_late_claim_request_has_no_effect() {
    let mut job = Job::warm_start(2);
    job.send(1, TAKE);
    job.send(1, Finish);
    job.turn -= 1;
    assert_eq!(job.send(1, Finish), Held(1));

    let mut job = Job { turn: 1, ..Job::import() };
    job.send(1, Release);
    job.turn = 0;
    assert_eq!(job.send(1, TAKE), Done);
}

#[test]
fn imports_take_turns_and_a_failed_one_stays_unfinished() {
    let mut job = Job::import();
    assert_eq!([1, 2].map(|session| job.send(session, TAKE)), [Held(0), Busy]);
    assert_eq!(job.send(1, Finish), Done);
    assert_eq!(job.standing(2), Held(0));
    assert_eq!(job.send(1, Watch), Busy);
    assert_eq!(job.send(2, Release), Unclaimed);
    assert_eq!(Vec::from_iter(job.claims.unfinished_imports()), ["t"]);
}

#[test]
fn only_a_holder_that_others_wait_for_can_stall() {
    let mut job = Job::warm_start(1);
    job.send(1, TAKE);
    assert_eq!(job.claims.awaited_holders().count(), 0);
    job.send(2, Watch);
    let holders = job.claims.awaited_holders().map(|(_, session, _)| session);
    assert_eq!(Vec::from_iter(holders), [SessionId(1)]);
}

#[test]
fn rollback_repeats_the_parts_that_may_have_lost_writes() {
    let mut job = Job::warm_start(2);
    job.send(1, TAKE);
    job.send(1, Finish);
    job.claims.roll_back();
    assert_eq!([(); 3].map(|()| job.send(1, Finish)), [Held(0), Held(1), Done]);
    job.claims.roll_back();
    assert_eq!(job.send(2, TAKE), Done, "the other shards may have been trained since");
}

#[test]
fn checkpoint_lacks_the_work_that_was_finished_after_it() {
    let mut job = Job::import();
    for _ in 0..2 {
        let before = job.claims.without_claimants();
        job.send(1, TAKE);
        let during = job.claims.without_claimants();
        assert_eq!(job.claims.finished_since(&before), None);
        job.send(1, Finish);
        assert_eq!(job.claims.finished_since(&before), Some(&job.work));
        assert_eq!(job.claims.finished_since(&during), Some(&job.work));
        assert_eq!(job.claims.finished_since(&job.claims.without_claimants()), None);
    }
}

#[test]
fn evaluation_and_its_results_end_with_its_last_session() {
    let work = Work::Evaluation(7);
    let [first, second] = [SessionId(1), SessionId(2)];
    let mut claims = Claims::default();
    claims.advance(&work, first, 1, &Action::Declare { parts: 1, definition: String::new() });
    for (turn, action) in
        (1..).zip([Action::Take { patience_ms: 1 }, Action::Finish, Action::Release])
    {
        claims.advance(&work, second, turn, &action);
    }
    assert!(!claims.has_outlived_claim(&work.result_property(0)));
    assert_eq!(claims.finished_since(&Claims::default()), None);
    claims.close(first);
    assert!(claims.has_outlived_claim(&work.result_property(0)));
    assert!(!claims.has_outlived_claim("features/0"));
}

#[test]
fn duty_has_one_holder_and_nobody_waits_for_it() {
    let mut job = Job { claims: Claims::default(), work: "duty/metrics".parse().unwrap(), turn: 0 };
    assert_eq!([1, 2, 1].map(|session| job.send(session, TAKE)), [Held(0), Busy, Held(0)]);
    assert_eq!(job.send(3, Watch), Busy);
    assert_eq!(job.claims.awaited_holders().count(), 0);
    assert_eq!(job.claims.without_claimants(), Claims::default());
    job.claims.close(SessionId(1));
    assert_eq!(job.claims, Claims::default());
    assert_eq!([3, 2].map(|session| job.send(session, TAKE)), [Held(0), Busy]);
}

#[test]
fn given_warning_is_saved_and_prevents_no_rollback() {
    let mut job = Job { claims: Claims::default(), work: "warning/w".parse().unwrap(), turn: 0 };
    job.send(1, Action::Declare { parts: 1, definition: String::new() });
    assert_eq!([TAKE, Finish].map(|action| job.send(1, action)), [Held(0), Done]);
    job.claims = job.claims.without_claimants();
    assert_eq!(job.send(2, TAKE), Done);
    assert_eq!(job.claims.finished_since(&Claims::default()), None);
}
