//! Tests of operator commands on jobs and workers.

use super::*;

#[test]
fn pause_is_idempotent_and_survives_a_snapshot() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let view = |machine: &Machine| machine.state.cluster().job(JOB).unwrap().view.clone();
    assert_eq!(machine.apply(Command::PauseJob(JOB, true)), Ok(Reply::Changed(true)));
    let paused = view(&machine);
    assert!(paused.requests.paused && paused.version == machine.index);
    assert_eq!(machine.apply(Command::PauseJob(JOB, true)), Ok(Reply::Changed(false)));
    assert_eq!(view(&machine).version, paused.version, "a repeated pause does not notify watchers");
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
    assert_eq!(machine.apply(Command::PauseJob(JOB, false)), Ok(Reply::Changed(true)));
    assert!(!view(&machine).requests.paused);
    let unknown = machine.apply(Command::PauseJob(JobId(9), true));
    assert!(matches!(unknown, Err(Rejection::NotFound(_))));
}

#[test]
fn eviction_closes_the_session_and_is_recorded_in_the_view() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let stays = machine.open(JOB);
    let goes = machine.open(JOB);
    assert_eq!(machine.apply(Command::EvictSession(JOB, goes, None)), Ok(Reply::Changed(true)));
    let view = machine.state.cluster().job(JOB).unwrap().view.clone();
    assert!(view.sessions.contains(goes) && !view.sessions.contains(stays));
    assert_eq!((view.requests.evicted.clone(), view.version), (vec![goes], machine.index));
    assert_eq!(machine.apply(Command::EvictSession(JOB, goes, None)), Ok(Reply::Changed(false)));
    let never = machine.apply(Command::EvictSession(JOB, SessionId(99), None));
    assert!(matches!(never, Err(Rejection::NotFound(_))));
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);

    // Only the most recent evictions are kept.
    for _ in 0..100 {
        let session = machine.open(JOB);
        machine.apply(Command::EvictSession(JOB, session, Some("a reason".into()))).unwrap();
    }
    let evicted = &machine.state.cluster().job(JOB).unwrap().view.requests.evicted;
    assert_eq!((evicted.len(), evicted.contains(&goes)), (64, false));
    let reasons = &machine.state.cluster().job(JOB).unwrap().view.requests.eviction_reasons;
    assert!(reasons.keys().eq(evicted));
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
}
