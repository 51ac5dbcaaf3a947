//! Tests of checkpoint schedules, timeouts and manifests.

use downpour_core::cluster::checkpoint::RestoreSpec;
use downpour_core::id::PrimaryEpoch;

use super::*;
use crate::state::tests::Machine;
use crate::state::tests::checkpoints::{ended, saved, start_in};
use crate::state::tests::task_queues::{plan, wants};

const JUST_SEEN: Duration = Duration::ZERO;

#[test]
fn schedule_uses_local_age_if_previous_leader_was_ahead() {
    let complete = v1::EndedCheckpoint { created_ms: 9_000_000, ..Default::default() };
    let checkpoints = v1::CheckpointLocation { complete: Some(complete), ..Default::default() };
    let schedule = v1::CheckpointSchedule { every_ms: 1000, ..Default::default() };
    let due = |known| is_due(&checkpoints, &schedule, (50_000, Duration::from_millis(known)), 0);
    assert!(!due(999) && due(1000));

    let (mut machine, _) = Machine::with_job(1, 1);
    let mut seen = Observations::default();
    let start = Instant::now();
    let mut observe = |machine: &Machine, s| {
        let now = start + Duration::from_secs(s);
        seen.observe(machine.state.cluster(), now);
        let CheckpointAges { open, stalled, complete } = seen.ages(JobId(1), now);
        (open.as_secs(), stalled.as_secs(), complete.as_secs())
    };
    assert_eq!(observe(&machine, 0), (0, 0, 0));
    machine.apply(start_in("file:///x", "a")).expect("allowed");
    assert_eq!((observe(&machine, 5), observe(&machine, 7)), ((0, 0, 0), (2, 2, 0)));
    machine.apply(saved("a", 1, 9)).expect("allowed");
    assert_eq!((observe(&machine, 8), observe(&machine, 9)), ((3, 0, 0), (4, 1, 0)));
    machine.apply(ended("a", "")).expect("allowed");
    assert_eq!((observe(&machine, 10), observe(&machine, 13)), ((0, 0, 0), (0, 0, 3)));
    machine.apply(start_in("file:///x", "b")).expect("allowed");
    assert_eq!((observe(&machine, 14), observe(&machine, 15)), ((0, 0, 4), (1, 1, 5)));
}

#[tokio::test]
async fn checkpoint_is_aborted_after_its_timeout() {
    let (mut machine, _) = Machine::with_job(1, 1);
    machine.apply(start_in("file:///x", "a")).expect("allowed");
    let due_with = |machine: &Machine, open_s, shard_bytes| {
        let stalled = Duration::from_secs(open_s);
        let known = CheckpointAges { open: stalled * 9, stalled, complete: JUST_SEEN };
        let job = machine.state.cluster().job(JobId(1)).expect("job exists");
        due(job, None, (50_000, known), (0, shard_bytes))
    };
    let due = |machine: &Machine, open_s| due_with(machine, open_s, 0);
    assert_eq!((due(&machine, 900), due(&machine, 901)), (None, Some(Action::Abort)));
    let large = [1000, 1001].map(|open_s| due_with(&machine, open_s, 1000 << 20));
    assert_eq!(large, [None, Some(Action::Abort)], "1000 MiB extends the timeout by 100 seconds");
    machine.apply(saved("a", 1, 9)).expect("allowed");
    let late = [900, 901].map(|open_s| due(&machine, open_s));
    assert_eq!(late, [false, true].map(|late| Some(Action::Finish { late })));

    let full = || async { Err(StoreError::Missing("bucket".into()).into()) };
    assert!(finish_or_time_out(false, full()).await.is_err(), "the error is returned for a retry");
    let aborted = finish_or_time_out(true, full()).await.expect("the final attempt is not retried");
    assert!(aborted.is_some_and(|error| error.contains("bucket")));
    let done = finish_or_time_out(true, async { Ok(()) }).await;
    assert_eq!(done.expect("stored"), None);
}

#[tokio::test]
async fn manifest_is_not_written_while_shard_files_are_missing() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let uri = format!("file://{}", directory.path().display());
    let repository = Repository::new(open(&uri, Access::Write).await.expect("open store"));
    let (mut machine, _) = Machine::with_job(1, 1);
    let name = CheckpointName::at(1, 0);
    for command in [start_in(&uri, name.as_str()), saved(name.as_str(), 1, 9)] {
        machine.apply(command).expect("allowed");
    }
    let manifest = machine.state.cluster().job(JobId(1)).and_then(Job::manifest);
    let manifest = manifest.expect("all shards are reported as saved");
    // The servers wrote to their own local directories at the same path.
    let missing = commit_manifest(&repository, &manifest).await;
    assert!(matches!(missing, Err(StoreError::Missing(_))), "{missing:?}");
    assert_eq!(directory.path().read_dir().expect("readable").count(), 0);
    let file = format!("ctr/{name}/{}", manifest.files[0].object(ShardId(0)));
    let content = std::io::Cursor::new(vec![0u8; 7]);
    let mounted = repository.store().create(&file, 7, content);
    mounted.await.expect("create shard file");
    assert_eq!(commit_manifest(&repository, &manifest).await.expect("all files exist"), None);
    assert_eq!(repository.list("ctr").await.expect("readable").len(), 1);
}

#[test]
fn new_checkpoint_sorts_after_the_restored_checkpoint() {
    let (machine, _) = Machine::with_job(1, 1);
    let mut job = machine.state.cluster().job(JobId(1)).expect("job exists").clone();
    let mut restored_from = |checkpoint: &str| {
        let uri = "file:///x".into();
        let job_name = "ctr".into();
        let checkpoint = checkpoint.into();
        let epoch = PrimaryEpoch(1);
        std::sync::Arc::make_mut(&mut job.view).requests.restore =
            Some(RestoreSpec { uri, job: job_name, checkpoint, epoch });
        created_ms(&job, 50_000)
    };
    assert_eq!(restored_from(CheckpointName::at(70_000, 3).as_str()), 70_001);
    assert_eq!(restored_from(CheckpointName::at(30_000, 3).as_str()), 50_000);
    assert_eq!(restored_from("custom-name"), 50_000);
}

#[test]
fn checkpoint_is_due_after_time_or_step_interval() {
    let ended = |created_ms, clock| v1::EndedCheckpoint { created_ms, clock, ..Default::default() };
    let checkpoints =
        v1::CheckpointLocation { complete: Some(ended(50_000, 300)), ..Default::default() };
    let due = |every_ms, every_steps, now_ms, clock| {
        let schedule = v1::CheckpointSchedule { every_ms, every_steps, ..Default::default() };
        is_due(&checkpoints, &schedule, (now_ms, JUST_SEEN), clock)
    };
    assert!(!due(0, 100, 900_000, 399) && due(0, 100, 50_001, 400));
    assert!(!due(1000, 0, 50_999, 9000) && due(1000, 0, 51_000, 300));
    assert!(due(1000, 100, 51_000, 300) && due(1000, 100, 50_001, 400));
    assert!(!due(0, 100, 900_000, 0), "no server has reported to this leader yet");
    // The first checkpoint, and a checkpoint after a failure.
    let schedule = v1::CheckpointSchedule { every_steps: 100, ..Default::default() };
    let mut none = v1::CheckpointLocation::default();
    let due = |none: &_, now_ms, clock| is_due(none, &schedule, (now_ms, JUST_SEEN), clock);
    assert!(!due(&none, 50_000, 99) && due(&none, 50_000, 100));
    none.failed = Some(v1::EndedCheckpoint { ended_ms: 45_000, ..Default::default() });
    assert!(!due(&none, 54_999, 100) && due(&none, 55_000, 100));
    assert!(due(&none, 35_000, 100), "it failed on a leader whose clock was ahead");
}

#[test]
fn final_checkpoint_is_due_if_no_worker_is_left() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JobId(1));
    machine.define_tasks(worker, plan(2, 1)).expect("allowed");
    let due = |machine: &Machine| {
        let cluster = machine.state.cluster();
        let job = cluster.job(JobId(1)).expect("job exists");
        is_final_checkpoint_due(job, cluster.task_queues.get(&JobId(1)).map(AsRef::as_ref), 50_000)
    };
    machine.advance(worker, wants(2, 0));
    machine.finish_task(worker, 0);
    let mut left = machine.clone();
    left.close(JobId(1), worker);
    assert!(!due(&left), "tasks remain for other workers");
    machine.finish_task(worker, 1);
    assert!(!due(&machine), "the worker may still request the checkpoint");
    let mut dead = machine.clone();
    dead.close(JobId(1), worker);
    assert!(due(&dead));
    // Any complete checkpoint counts, regardless of its origin.
    for (name, error, still) in [("a", "no", true), ("b", "", false)] {
        dead.apply(start_in("file:///x", name)).expect("allowed");
        dead.apply(ended(name, error)).expect("allowed");
        assert_eq!(due(&dead), still, "{name}");
    }
    // Training on another data set makes one due again, even with fewer tasks.
    let worker = dead.open(JobId(1));
    let mut other = plan(1, 1);
    other.data = "other".into();
    dead.define_tasks(worker, other).expect("the first data set is finished");
    dead.advance(worker, wants(1, 0));
    dead.finish_task(worker, 0);
    dead.close(JobId(1), worker);
    assert!(due(&dead));
}

#[test]
fn maximum_clock_triggers_only_one_checkpoint() {
    let schedule = v1::CheckpointSchedule { every_steps: 100, ..Default::default() };
    let mut checkpoints = v1::CheckpointLocation::default();
    for (clock, again) in [(u64::MAX - 50, u64::MAX), (u64::MAX, u64::MAX)] {
        checkpoints.complete = None;
        assert!(is_due(&checkpoints, &schedule, (50_000, JUST_SEEN), clock));
        checkpoints.complete = Some(v1::EndedCheckpoint { clock, ..Default::default() });
        assert!(!is_due(&checkpoints, &schedule, (50_000, JUST_SEEN), again));
    }
}

#[test]
fn job_is_unchanged_until_a_shard_or_its_tasks_change() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let worker = machine.open(JobId(1));
    let is_unchanged = |machine: &Machine, last_lsn| {
        let liveness = Mutex::new(Liveness::new(Instant::now()));
        liveness.lock().report(v1::ShardReport { job: 1, last_lsn, ..Default::default() });
        let cluster = machine.state.cluster();
        is_unchanged(cluster, cluster.job(JobId(1)).expect("job exists"), &liveness)
    };
    assert!(!is_unchanged(&machine, 9), "it was never saved");
    for command in [start_in("file:///x", "a"), saved("a", 1, 9), ended("a", "")] {
        machine.apply(command).expect("allowed");
    }
    assert!(is_unchanged(&machine, 9) && !is_unchanged(&machine, 10));
    machine.define_tasks(worker, plan(2, 1)).expect("allowed");
    assert!(!is_unchanged(&machine, 9));
}
