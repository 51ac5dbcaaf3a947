//! Tests of changes of the number of shards.

use downpour_core::cluster::view::JobView;
use downpour_proto::convert::delta::{WatchedViews, between};

use super::checkpoints::{ended, saved, start_in};
use super::*;
use crate::state::command::saving::CheckpointStart;

fn start(name: &str, shards: u32) -> Command {
    let Command::BeginCheckpoint(start) = start_in("file:///x", name) else { unreachable!() };
    Command::BeginCheckpoint(CheckpointStart { barrier_timeout_ms: 1000, shards, ..start })
}

fn view_of(machine: &Machine) -> JobView {
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
    JobView::clone(&machine.state.cluster().job(JOB).unwrap().view)
}

/// Returns a job of one shard whose four new shards are being loaded, and its worker.
fn loading() -> (Machine, SessionId) {
    let (mut machine, _) = Machine::with_job(3, 2);
    let worker = machine.open(JOB);
    machine.apply_ok(start("a", 4));
    assert!(!view_of(&machine).requests.is_sealed(), "the worker may still push");
    machine.apply_ok(Command::ReachBarrier(JOB, worker, "a".into()));
    machine.apply_ok(Command::PlaceReshard(JOB, "a".into()));
    assert!(view_of(&machine).requests.reshard.unwrap().servers.is_empty(), "nothing is saved");
    machine.apply_ok(saved("a", 1, 9));
    machine.apply_ok(Command::PlaceReshard(JOB, "a".into()));
    let requests = view_of(&machine).requests;
    assert!(requests.is_sealed() && requests.barrier() == Some("a"));
    (machine, worker)
}

#[test]
fn completed_reshard_replaces_the_routes_and_keeps_the_rest() {
    let (mut machine, worker) = loading();
    let before = view_of(&machine);
    machine.apply_ok(ended("a", ""));
    let view = view_of(&machine);
    assert_eq!((view.spec.shards, view.requests.resharded_by.as_str()), (4, "a"));
    assert_eq!((view.requests.barrier(), &view.requests.reshard), (None, &None));
    let servers = &before.requests.reshard.as_ref().unwrap().servers;
    assert_eq!(view.shards.len(), servers.len());
    for (route, servers) in view.shards.iter().zip(servers) {
        assert_eq!((route.primary, route.in_sync.len()), (Some(servers[0]), 2));
        assert!(route.epoch > before.shards[0].epoch.next_series());
    }
    let job = machine.state.cluster().job(JOB).unwrap();
    assert!(job.sessions.contains_key(&worker));
    assert_eq!(job.base("file:///x"), Some("a"));

    let mut event = v1::WatchEvent { deltas: vec![between(&before, &view)], ..Default::default() };
    WatchedViews::starting_from(&before).expand(&mut event).unwrap();
    assert_eq!(JobView::try_from(event.jobs.remove(0)).unwrap(), view);
    assert!(matches!(machine.apply(start("b", 4)), Err(Rejection::Conflict(_))));
}

#[test]
fn failed_reshard_leaves_the_job_as_it_was() {
    let (loading, _) = loading();
    let server = view_of(&loading).requests.reshard.unwrap().servers[3][0];
    let primary = loading.route().primary.unwrap();
    let faults = [
        ended("a", "a file is corrupt"),
        Command::CancelCheckpoint(JOB, "a".into()),
        Command::MarkDead(vec![server]),
        Command::StopReplicas(JOB, primary, vec![SHARD]),
    ];
    for fault in faults {
        let mut machine = loading.clone();
        machine.apply(fault.clone()).unwrap();
        machine.apply_ok(ended("a", ""));
        let JobView { spec, shards, requests, .. } = view_of(&machine);
        assert_eq!((spec.shards, shards.len()), (1, 1), "{fault:?}");
        assert_eq!(requests, Default::default(), "{fault:?}");
        assert_eq!(machine.pending_deletions(), ["a"]);
    }
}

#[test]
fn reshard_that_gives_way_has_not_failed() {
    let (mut machine, _) = Machine::with_job(3, 2);
    machine.open(JOB);
    machine.apply_ok(start("a", 4));
    machine.apply_ok(start_in("file:///x", "b"));
    assert_eq!(view_of(&machine).requests.reshard, None);
    machine.apply_ok(saved("b", 1, 9));
    machine.apply_ok(ended("b", ""));
    assert!(!view_of(&machine).is_resharded());
    assert!(machine.state.cluster().job(JOB).unwrap().checkpoints.failed.is_none());
    machine.apply_ok(start("c", 4));
}
