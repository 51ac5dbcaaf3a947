//! Tests of starting, saving, ending, deleting and restoring checkpoints.

use downpour_core::cluster::checkpoint::{BarrierState, CheckpointSpec, RestoreSpec};
use downpour_core::id::{Lsn, PrimaryEpoch, VariableId};
use downpour_core::model::spec::Variable;
use downpour_core::protocol::consistency::Consistency;
use downpour_proto::v1;

use super::*;
use crate::state::command::saving::{CheckpointEnd, CheckpointStart};
use crate::state::command::{ConsistencyChange, JobRestore};
use crate::state::deletions::CheckpointRef;

const URI: &str = "file:///x";

pub(super) fn start(name: &str) -> Command {
    start_in(URI, name)
}

pub(crate) fn start_in(uri: &str, name: &str) -> Command {
    let request = CheckpointSpec {
        uri: uri.into(),
        checkpoint: name.into(),
        newer_than: Vec::new(),
        barrier: BarrierState::None,
    };
    Command::BeginCheckpoint(CheckpointStart {
        job: JOB,
        request,
        created_ms: 5,
        chain: Vec::new(),
        clock: 0,
        barrier_timeout_ms: 0,
        shards: 0,
        is_automatic: false,
    })
}

pub(crate) fn saved(name: &str, epoch: u64, lsn: u64) -> Command {
    let saved = v1::ShardSaved { shard: 0, epoch, lsn, bytes: 7, ..Default::default() };
    Command::ShardsSaved(JOB, name.into(), vec![saved])
}

pub(crate) fn ended(name: &str, error: &str) -> Command {
    let checkpoint = name.into();
    let error = error.into();
    Command::EndCheckpoint(CheckpointEnd { job: JOB, checkpoint, error, ended_ms: 9 })
}

impl Machine {
    pub(super) fn apply_ok(&mut self, command: Command) {
        assert_eq!(self.apply(command), Ok(Reply::Done));
    }

    /// Pins a checkpoint of the job `ctr`.
    pub(super) fn pin(&mut self, name: &str) {
        self.apply_ok(Command::Pin(checkpoint_ref(name)));
    }

    /// Marks old checkpoints for deletion. `old` lists them newest first, each with its bases.
    fn mark_for_deletion(&mut self, old: &[(&str, &[&str])]) {
        let entry = |&(name, chain): &(&str, &[&str])| {
            (checkpoint_ref(name), chain.iter().map(|base| checkpoint_ref(base)).collect())
        };
        self.apply_ok(Command::MarkForDeletion(old.iter().map(entry).collect()));
    }

    pub(crate) fn pending_deletions(&self) -> Vec<&str> {
        let pending_deletions = self.state.cluster().deletions.pending_deletion.iter();
        pending_deletions.map(|one| one.checkpoint.as_str()).collect()
    }

    fn job(&self) -> &crate::state::Job {
        self.state.cluster().job(JOB).unwrap()
    }
}

#[test]
fn one_checkpoint_runs_at_a_time_until_all_shards_are_saved() {
    let (mut machine, _) = Machine::with_job(2, 2);
    machine.apply_ok(start("a"));
    assert!(machine.job().manifest().is_none(), "no shard is stored");
    assert!(matches!(machine.apply(start("b")), Err(Rejection::Conflict(_))));
    machine.apply_ok(saved("b", 1, 9));
    assert!(machine.job().manifest().is_none(), "the report was for another checkpoint");
    machine.apply_ok(saved("a", 1, 9));
    let manifest = machine.job().manifest().unwrap();
    assert_eq!((manifest.files[0].lsn, manifest.files[0].bytes), (Lsn(9), 7));
    machine.apply_ok(ended("b", ""));
    assert!(
        machine.job().view.requests.checkpoint.is_some(),
        "the command ended another checkpoint"
    );
    machine.apply_ok(ended("a", ""));
    assert_eq!(machine.job().view.requests.checkpoint, None);
    assert_eq!(machine.job().base(URI), Some("a"));
    assert_eq!(machine.job().base("file:///y"), None, "a base must be in the same location");
    machine.apply_ok(start("b"));
    machine.apply_ok(ended("b", "no"));
    assert_eq!(machine.job().base(URI), Some("a"), "a failed checkpoint is not a base");
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
}

#[test]
fn only_first_report_of_current_primary_counts() {
    let (mut machine, replicas) = Machine::with_job(2, 2);
    machine.apply_ok(start("a"));
    machine.mark_dead(replicas[0]);
    assert_eq!(machine.route().epoch, PrimaryEpoch(2));
    machine.apply_ok(saved("a", 1, 9));
    assert!(machine.job().manifest().is_none(), "the old primary's file is ignored");
    machine.apply_ok(saved("a", 2, 8));
    machine.apply_ok(saved("a", 2, 10));
    assert_eq!(machine.job().manifest().unwrap().files[0].lsn, Lsn(8));
}

fn checkpoint_ref(name: &str) -> CheckpointRef {
    CheckpointRef::new(URI, "ctr", name)
}

pub(super) fn restore_command(name: &str, replace: bool) -> Command {
    let spec = VariableSpec {
        name: "d".into(),
        optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 }),
        shape: Shape::Dense(DenseSpec { shape: vec![3], block_floats: 2, striped: false }),
    };
    let request = RestoreSpec {
        uri: URI.into(),
        job: "ctr".into(),
        checkpoint: "a".into(),
        epoch: PrimaryEpoch(7),
    };
    Command::RestoreJob(JobRestore {
        spec: job_spec(name, 1, 2),
        variables: vec![Variable { id: VariableId(1), spec, history: Default::default() }],
        initialized: vec![VariableId(1)],
        properties: [("k".into(), "v".into())].into(),
        high_water: 40,
        request,
        replace,
        if_version: None,
        claims: Default::default(),
        task_queue: None,
        consistency: Consistency::hybrid(1),
        life: "restored".into(),
        temporary: false,
        current_at_restore: String::new(),
        resume_uri: String::new(),
    })
}

#[test]
fn restored_job_starts_in_new_epoch_with_sessions_closed() {
    let (mut machine, _) = Machine::with_job(2, 2);
    assert!(matches!(
        machine.apply(restore_command("ctr", false)),
        Err(Rejection::AlreadyExists(_))
    ));
    machine.pin("a");
    let schedule = v1::CheckpointSchedule {
        uri: "file:///checkpoints".into(),
        every_ms: 1000,
        ..Default::default()
    };
    machine.apply_ok(Command::ScheduleCheckpoints(JOB, Some(schedule.clone())));
    let created = machine.apply(restore_command("ctr", true));
    let Ok(Reply::Created { job, created: true }) = created else { panic!("{created:?}") };
    assert!(machine.state.cluster().job(JOB).is_none(), "the old job is replaced atomically");
    // A client retries after losing the response.
    let same = Ok(Reply::Created { job, created: false });
    assert_eq!(machine.apply(restore_command("ctr", true)), same);
    let restored = machine.state.cluster().job(job).unwrap();
    assert_eq!(restored.checkpoints.schedule, Some(schedule), "the schedule is inherited");
    let route = &restored.view.shards[0];
    assert_eq!(route.epoch, PrimaryEpoch(7));
    assert_eq!(
        route.in_sync,
        route.primary.into_iter().collect::<Vec<_>>(),
        "the primary is the only replica"
    );
    assert_eq!(
        restored.view.consistency,
        Consistency::hybrid(1),
        "the consistency modes are restored"
    );
    assert!(restored.view.sessions.contains(SessionId(40)));
    let opening =
        NewSession { name: "w".into(), kind: v1::SessionKind::Worker, request_id: "r".into() };
    let opened = machine.apply(Command::OpenSession(job, opening));
    assert_eq!(opened, Ok(Reply::Opened(SessionId(41))), "session IDs are not reused");
    let defined = machine.state.cluster().job(job).unwrap();
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
    let again =
        Command::DefineVariables(job, SessionId(41), vec![defined.view.variables[0].spec.clone()]);
    let Ok(Reply::Defined { variables, .. }) = machine.apply(again) else { panic!("not defined") };
    assert!(variables[0].initialized, "its initial values are in the checkpoint");
    // The job has been used. Without `replace`, the request still counts as a retry.
    assert_eq!(machine.apply(restore_command("ctr", false)), same);
    let replaced = machine.apply(restore_command("ctr", true));
    let Ok(Reply::Created { job: newer, created: true }) = replaced else { panic!("{replaced:?}") };
    let lost = machine.state.cluster().job(newer).unwrap().view.shards[0].primary.unwrap();
    let name = machine.state.cluster().nodes[&lost.node].view.name.clone();
    machine.register(name.trim_start_matches("ps-").parse().unwrap());
    assert_eq!(machine.state.cluster().job(newer).unwrap().view.shards[0].primary, None);
    let replaced = machine.apply(restore_command("ctr", true));
    assert!(matches!(replaced, Ok(Reply::Created { created: true, .. })), "a shard was lost");
}

#[test]
fn shard_is_not_replicated_while_loading_a_checkpoint() {
    let (mut machine, _) = Machine::with_job(3, 2);
    machine.pin("a");
    let created = machine.apply(restore_command("other", false));
    let Ok(Reply::Created { job, .. }) = created else { panic!("{created:?}") };
    let mut liveness = Liveness::new(Instant::now());
    let planned = |liveness: &Liveness| {
        let cluster = machine.state.cluster();
        let mut headroom = ClusterHeadroom::new(cluster, liveness);
        let planned = learners::plan(cluster, &BTreeMap::new(), LIMITS, &mut headroom);
        (planned.iter().map(|one| one.job).collect::<Vec<_>>(), headroom.blocked())
    };
    assert_eq!(planned(&liveness), (vec![], true), "planning must be repeated later");
    liveness.report(v1::ShardReport { job: job.0, epoch: 7, ..Default::default() });
    assert_eq!(planned(&liveness), (vec![job], false));
}

#[test]
fn checkpoint_captures_job_metadata_at_its_start() {
    let (mut machine, _) = Machine::with_job(2, 2);
    let opening =
        NewSession { name: "w".into(), kind: v1::SessionKind::Worker, request_id: "r".into() };
    let Ok(Reply::Opened(session)) = machine.apply(Command::OpenSession(JOB, opening)) else {
        panic!("not opened")
    };
    let spec = |name: &str| VariableSpec {
        name: name.into(),
        optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 }),
        shape: Shape::Dense(DenseSpec { shape: vec![3], block_floats: 2, striped: false }),
    };
    let both = Command::DefineVariables(JOB, session, vec![spec("a"), spec("b")]);
    assert!(matches!(machine.apply(both), Ok(Reply::Defined { .. })));
    machine.apply_ok(Command::MarkInitialized(JOB, session, vec![VariableId(1)]));
    let property = |value: &str| {
        let key = "done".into();
        let value = value.into();
        Command::SetProperty(JOB, PropertyChange { key, value, expected: None })
    };
    assert!(machine.apply(property("1 of 2")).is_ok());
    let mode = |consistency| Command::SetConsistency(JOB, ConsistencyChange::All(consistency));
    assert!(machine.apply(mode(Consistency::hybrid(2))).is_ok());
    machine.apply_ok(start("a"));
    assert!(machine.apply(mode(Consistency::default())).is_ok());
    machine.apply_ok(Command::MarkInitialized(JOB, session, vec![VariableId(2)]));
    assert!(machine.apply(property("2 of 2")).is_ok());
    machine.apply_ok(saved("a", 1, 9));
    let manifest = machine.job().manifest().unwrap();
    assert_eq!(manifest.initialized, [VariableId(1)]);
    assert_eq!(manifest.properties["done"], "1 of 2");
    assert_eq!(manifest.consistency, Consistency::hybrid(2));
}

#[test]
fn retried_request_finds_the_checkpoint_it_started() {
    let (mut machine, _) = Machine::with_job(2, 2);
    let name = downpour_checkpoint::name::CheckpointName::at(5, 0xAB);
    machine.apply_ok(start(name.as_str()));
    assert_eq!(machine.job().find_by_nonce(0xAB), Some((name.clone(), 0)));
    assert_eq!(machine.job().find_by_nonce(0xAC), None, "another request");
    machine.apply_ok(ended(name.as_str(), ""));
    assert_eq!(machine.job().find_by_nonce(0xAB), Some((name, 0)), "it may have ended meanwhile");
}

// Protocol 8.6.

#[test]
fn used_checkpoints_and_pending_deletions_are_disjoint() {
    let (mut machine, _) = Machine::with_job(2, 2);
    // A leader lists the old checkpoints and stalls. Meanwhile a restore of "b" starts.
    let old: [(&str, &[&str]); 4] = [("d", &["c"]), ("c", &[]), ("b", &["a"]), ("a", &[])];
    machine.pin("b");
    machine.mark_for_deletion(&old);
    assert_eq!(
        machine.pending_deletions(),
        ["c", "d"],
        "the base of a pinned checkpoint is kept too"
    );
    assert!(matches!(
        machine.apply(Command::Pin(checkpoint_ref("c"))),
        Err(Rejection::RetryLater(_))
    ));
    let Command::RestoreJob(restore) = restore_command("other", false) else { panic!() };
    let of = |name: &str| {
        let request = RestoreSpec { checkpoint: name.into(), ..restore.request.clone() };
        Command::RestoreJob(JobRestore { request, ..restore.clone() })
    };
    for name in ["a", "c"] {
        let rejected = machine.apply(of(name));
        assert!(
            matches!(rejected, Err(Rejection::RetryLater(_))),
            "{name} was not pinned: {rejected:?}"
        );
    }
    assert!(machine.apply(of("b")).is_ok());
    // The job now uses the checkpoint, so a late deletion request has no effect.
    machine.state.advance_time(u64::MAX);
    machine.mark_for_deletion(&old);
    assert_eq!(machine.pending_deletions(), ["c", "d"]);
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);
    machine.apply_ok(Command::ConfirmDeleted(vec![(checkpoint_ref("d"), Vec::new())]));
    assert_eq!(machine.pending_deletions(), ["c"]);
}

#[test]
fn checkpoint_in_use_is_kept_under_any_uri_spelling() {
    let (mut machine, _) = Machine::with_job(2, 2);
    for (here, there) in [
        ("file:///x", "file:///x//"),
        ("file:///x/y", "file:////x/./y"),
        ("s3://bucket/x", "s3://bucket//x/"),
    ] {
        let checkpoint_ref = |uri| CheckpointRef::new(uri, "ctr", "a");
        machine.apply_ok(Command::Pin(checkpoint_ref(there)));
        machine.apply_ok(Command::MarkForDeletion(vec![(checkpoint_ref(here), Vec::new())]));
        assert!(machine.pending_deletions().is_empty(), "{there} is {here}");
    }
    let other = CheckpointRef::new("file:///x/y/z", "ctr", "a");
    machine.apply_ok(Command::MarkForDeletion(vec![(other, Vec::new())]));
    assert_eq!(machine.pending_deletions(), ["a"]);
}

#[test]
fn unused_pin_expires_and_its_restore_is_rejected() {
    let (mut machine, _) = Machine::with_job(2, 2);
    machine.pin("a");
    machine.state.advance_time(900_000);
    machine.mark_for_deletion(&[("a", &[])]);
    assert_eq!(machine.pending_deletions(), ["a"]);
    assert!(matches!(
        machine.apply(restore_command("other", false)),
        Err(Rejection::RetryLater(_))
    ));
    // Exceed the maximum number of pins.
    for name in 0..65 {
        machine.pin(&format!("p-{name}"));
    }
    machine.mark_for_deletion(&[("p-1", &[]), ("p-0", &[])]);
    assert_eq!(machine.pending_deletions(), ["a", "p-0"]);
}

#[test]
fn base_is_kept_while_open_and_rejected_once_marked() {
    let (mut machine, _) = Machine::with_job(2, 2);
    let on = |base: &str| {
        let Command::BeginCheckpoint(mut begin) = start("c") else { panic!() };
        begin.chain = vec![base.into()];
        Command::BeginCheckpoint(begin)
    };
    machine.mark_for_deletion(&[("a", &[])]);
    assert!(matches!(machine.apply(on("a")), Err(Rejection::RetryLater(_))));
    machine.apply_ok(on("b"));
    machine.mark_for_deletion(&[("b", &[])]);
    assert_eq!(machine.pending_deletions(), ["a"]);
    machine.apply_ok(ended("c", "no"));
    machine.mark_for_deletion(&[("b", &[])]);
    assert_eq!(machine.pending_deletions(), ["a", "b", "c"], "the open checkpoint was aborted");
}

#[test]
fn every_aborted_checkpoint_is_marked_for_deletion() {
    let (mut machine, _) = Machine::with_job(2, 1);
    for name in ["a", "b"] {
        machine.apply_ok(start(name));
        machine.apply_ok(ended(name, "no"));
    }
    assert_eq!(machine.pending_deletions(), ["a", "b"]);
    // A leader had already written its manifest, and a restore has pinned it.
    machine.apply_ok(start("c"));
    machine.pin("c");
    machine.apply_ok(ended("c", "no"));
    assert_eq!(machine.pending_deletions(), ["a", "b"]);
    machine.apply_ok(start("d"));
    machine.apply_ok(Command::DeleteJob(JOB, None));
    assert_eq!(
        machine.pending_deletions(),
        ["a", "b", "d"],
        "deleting the job aborts its open checkpoint"
    );
}

#[test]
fn stuck_deletions_do_not_block_other_locations() {
    let (mut machine, _) = Machine::with_job(2, 1);
    let old = |uri: &str, number: u32| {
        (CheckpointRef::new(uri, "ctr", format!("old-{number}")), Vec::new())
    };
    machine.apply_ok(Command::MarkForDeletion(
        (0..2_000).map(|number| old("s3://gone", number)).collect(),
    ));
    let full = machine.pending_deletions().len();
    assert!(full < 2_000);
    let mut aborted = 0;
    let rejected = loop {
        let name = format!("new-{aborted}");
        if let Err(rejected) = machine.apply(start_in("s3://gone/", &name)) {
            break rejected;
        }
        machine.apply_ok(ended(&name, "no"));
        aborted += 1;
    };
    assert!(matches!(rejected, Rejection::RetryLater(_)), "{rejected:?}");
    machine.apply_ok(Command::MarkForDeletion(vec![old(URI, 1)]));
    assert_eq!(machine.pending_deletions().len(), full + aborted + 1);
    machine.apply_ok(start("a"));
}

#[test]
fn operator_schedule_overrides_workers_until_cleared() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let schedule = |every_ms, by_operator| v1::CheckpointSchedule {
        uri: "file:///checkpoints".into(),
        every_ms,
        by_operator,
        ..Default::default()
    };
    let mut after = |asked: Option<v1::CheckpointSchedule>| {
        machine.apply_ok(Command::ScheduleCheckpoints(JOB, asked));
        machine.state.cluster().job(JOB).unwrap().checkpoints.schedule.clone()
    };
    let by_worker = schedule(1000, false);
    let other = schedule(2000, false);
    let by_operator = schedule(9000, true);
    let never = schedule(0, true);
    let location_only = schedule(0, false);
    assert_eq!(after(Some(location_only.clone())), Some(location_only.clone()));
    assert_eq!(after(Some(by_worker.clone())), Some(by_worker.clone()));
    assert_eq!(after(Some(location_only)), Some(by_worker.clone()));
    assert_eq!(after(Some(other.clone())), Some(other), "workers with other options");
    assert_eq!(after(Some(by_operator.clone())), Some(by_operator.clone()));
    assert_eq!(after(Some(by_worker.clone())), Some(by_operator));
    assert_eq!(after(Some(never.clone())), Some(never.clone()));
    assert_eq!(
        after(Some(by_worker.clone())),
        Some(never),
        "an operator's empty schedule also overrides workers"
    );
    assert_eq!(after(None), None);
    assert_eq!(after(Some(by_worker.clone())), Some(by_worker));
}
