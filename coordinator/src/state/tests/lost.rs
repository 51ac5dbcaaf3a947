//! Tests of rolling back lost shards to a checkpoint.

use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::cluster::view::Admission;
use downpour_core::id::{PrimaryEpoch, VariableId};

use super::checkpoints::{ended, saved, start};
use super::*;
use crate::state::command::JobRestore;
use crate::state::deletions::CheckpointRef;
use crate::state::lost::{LastReplica, LostShard, RollbackPlan, ShardRecovery, lost, place};

pub(super) const A: &str = "19700101T000000-000-00000001";
const B: &str = "19700101T000000-001-00000002";

fn rollback(epoch_min: u64, shards: Vec<ShardRecovery>) -> Command {
    let from = Rollback {
        uri: "file:///x".into(),
        job: "ctr".into(),
        checkpoint: A.into(),
        shards: [].into(),
    };
    let properties = [("position".to_owned(), "7".to_owned())].into();
    let epoch_min = PrimaryEpoch(epoch_min);
    let initialized = Vec::new();
    let task_queue = None;
    Command::Rollback(RollbackPlan {
        claims: Default::default(),
        job: JOB,
        from,
        epoch_min,
        shards,
        properties,
        initialized,
        task_queue,
        instead_of: None,
    })
}

impl Machine {
    /// Completes a checkpoint of the only shard in primary epoch 1.
    fn checkpoint(&mut self, name: &str) {
        for command in [start(name), saved(name, 1, 9), ended(name, "")] {
            assert_eq!(self.apply(command), Ok(Reply::Done));
        }
    }

    /// Loses the only shard and returns the command that rolls it back to [`A`].
    pub(super) fn lose(&mut self) -> Command {
        let last = self.route().primary.unwrap();
        self.restart(last);
        let recoveries = place(self.state.cluster(), &lost(self.state.cluster()));
        assert_eq!(recoveries.len(), 1);
        rollback(5, recoveries)
    }

    fn is_rolled_back(&self) -> bool {
        self.state.cluster().job(JOB).unwrap().view.requests.rollback_epoch(ShardId(0)).is_some()
    }
}

#[test]
fn rollback_skips_a_server_that_was_cordoned_meanwhile() {
    let (mut machine, _) = Machine::with_job(2, 1);
    machine.checkpoint(A);
    let rollback = machine.lose();
    let Command::Rollback(RollbackPlan { ref shards, .. }) = rollback else { panic!() };
    let cordoned = shards[0].server.node;
    machine.apply(Command::Admit(cordoned, Admission::Cordoned)).unwrap();
    machine.apply(rollback.clone()).unwrap();
    assert!(!machine.is_rolled_back(), "the server is about to shut down");
    machine.apply(Command::Admit(cordoned, Admission::Open)).unwrap();
    machine.apply(rollback).unwrap();
    assert!(machine.is_rolled_back());
}

#[test]
fn lost_shard_restarts_elsewhere_in_a_higher_epoch() {
    let (mut machine, replicas) = Machine::with_job(2, 1);
    machine.checkpoint(A);
    let last = machine.route().primary.unwrap();
    assert!(lost(machine.state.cluster()).is_empty());
    machine.mark_dead(last);
    let marked_dead_at = machine.state.cluster().version;
    let unreachable = LostShard {
        job: JOB,
        shard: ShardId(0),
        epoch: PrimaryEpoch(1),
        last: Some(LastReplica { server: last, marked_dead_at, isolation_ms: 60_000 }),
    };
    assert_eq!(lost(machine.state.cluster()), [unreachable], "it may come back");
    let recoveries = place(machine.state.cluster(), &[unreachable]);
    assert_ne!(recoveries[0].server, last);
    let on_old_server = ShardRecovery { server: last, ..recoveries[0] };
    machine.apply(rollback(1, vec![on_old_server])).unwrap();
    assert_eq!(
        machine.route().epoch,
        PrimaryEpoch(1),
        "a shard never restarts on its former replica"
    );

    let restarted = machine.restart(last);
    assert_eq!(lost(machine.state.cluster()), [LostShard { last: None, ..unreachable }]);
    assert!(replicas.contains(&last) && restarted != last);
    machine.apply(start(B)).unwrap();
    machine.apply(rollback(5, recoveries.clone())).unwrap();
    let job = machine.state.cluster().job(JOB).unwrap();
    let route = &job.view.shards[0];
    assert_eq!((route.epoch, route.primary), (PrimaryEpoch(5), Some(recoveries[0].server)));
    assert_eq!(route.in_sync, [recoveries[0].server], "the primary is the only replica");
    assert_eq!(job.view.requests.rollback_epoch(ShardId(0)), Some(PrimaryEpoch(5)));
    assert_eq!(job.view.requests.restore_of(ShardId(0)).unwrap().checkpoint, A);
    assert_eq!(job.properties["position"], "7", "a full rollback restores the properties");
    assert!(
        job.view.requests.checkpoint.is_none(),
        "the open checkpoint may contain rolled-back pushes"
    );
    assert_eq!(State::restore(&machine.state.snapshot()).unwrap(), machine.state);

    // A late or repeated command has no effect.
    machine.apply(rollback(5, recoveries)).unwrap();
    assert_eq!(machine.route().epoch, PrimaryEpoch(5));
}

#[test]
fn rollback_to_superseded_checkpoint_is_ignored() {
    let (mut machine, _) = Machine::with_job(2, 1);
    machine.checkpoint(A);
    machine.apply(start(B)).unwrap();
    machine.apply(saved(B, 1, 10)).unwrap();
    let rollback = machine.lose();
    // The second checkpoint completes while the leader reads the first one's manifest.
    machine.apply(ended(B, "")).unwrap();
    machine.apply(rollback).unwrap();
    assert!(!machine.is_rolled_back());
    assert_eq!(
        lost(machine.state.cluster()).len(),
        1,
        "the next attempt uses the newest checkpoint"
    );
}

#[test]
fn rollback_target_stays_in_use_despite_newer_manifest() {
    let (mut machine, _) = Machine::with_job(2, 1);
    machine.checkpoint(A);
    machine.apply(start(B)).unwrap();
    machine.apply(saved(B, 1, 10)).unwrap();
    let rollback = machine.lose();
    machine.apply(rollback).unwrap();
    assert!(machine.is_rolled_back());
    // The manifest of B may have been written, but the checkpoint was aborted.
    machine.apply(ended(B, "")).unwrap();
    let cluster = machine.state.cluster();
    let complete = cluster.job(JOB).unwrap().checkpoints.complete.as_ref();
    assert_eq!(complete.map(|complete| complete.checkpoint.as_str()), Some(A));
    let used = cluster.checkpoints_in_use();
    assert_eq!(used, [CheckpointRef::new("file:///x/", "ctr", A)].into());
}

#[test]
fn rollback_revokes_initialization_missing_from_checkpoint() {
    let (mut machine, _) = Machine::with_job(2, 1);
    let session = machine.open(JOB);
    assert_eq!(machine.define(session, dense("net")), (session, false));
    let mark = Command::MarkInitialized(JOB, session, vec![VariableId(1)]);
    machine.checkpoint(A);
    let rollback = machine.lose();

    let mut marked = machine.clone();
    marked.apply(mark.clone()).unwrap();
    marked.apply(rollback.clone()).unwrap();
    assert!(!marked.is_rolled_back(), "the variable would be partly initialized");

    machine.apply(rollback).unwrap();
    assert!(machine.is_rolled_back());
    assert!(
        matches!(machine.apply(mark), Err(Rejection::FailedPrecondition(_))),
        "the values were acknowledged before the rollback"
    );
    assert_eq!(
        machine.define(session, dense("net")),
        (session, false),
        "the variable is initialized again"
    );
}

#[test]
fn replacing_the_last_replica_requires_proof_that_it_stopped() {
    let (mut machine, replicas) = Machine::with_job(3, 2);
    let first = replicas[0];
    let second = replicas[1];
    let number = |server: ServerRef| server.node.0 - 1;
    // Another replica has everything that the old process can still acknowledge.
    assert!(machine.register_from(number(first), "elsewhere", false).is_ok());
    assert_eq!(machine.route().in_sync, [second]);
    let rejected = |outcome: Outcome| matches!(outcome, Err(Rejection::RetryLater(_)));
    assert!(rejected(machine.register_from(number(second), "elsewhere", false)));
    machine.mark_dead(second);
    assert!(rejected(machine.register_from(number(second), "elsewhere", false)));
    assert!(
        rejected(machine.register_from(number(second), "", false)),
        "an empty origin is no proof either"
    );
    assert_eq!(machine.route().primary, Some(second), "the old process may still be running");
    machine.apply(Command::Revive(second)).unwrap();
    assert!(lost(machine.state.cluster()).is_empty(), "the old process came back");

    let mut proven = machine.clone();
    assert!(
        proven.register_from(number(second), "here", false).is_ok(),
        "the same origin proves that the old process is gone"
    );
    assert_eq!(lost(proven.state.cluster())[0].last, None);
    assert!(
        machine.register_from(number(second), "elsewhere", true).is_ok(),
        "--exclusive-name overrides the check"
    );
    assert_eq!(lost(machine.state.cluster())[0].last, None);
}

#[test]
fn revival_of_last_replica_restarts_the_recovery_wait() {
    let (mut machine, _) = Machine::with_job(2, 1);
    machine.checkpoint(A);
    let last = machine.route().primary.unwrap();
    machine.mark_dead(last);
    let before = lost(machine.state.cluster());
    let late = rollback(5, place(machine.state.cluster(), &before));
    machine.apply(Command::Revive(last)).unwrap();
    machine.mark_dead(last);
    assert_ne!(lost(machine.state.cluster()), before);
    machine.apply(late).unwrap();
    assert!(!machine.is_rolled_back(), "it may have acknowledged pushes since");
    let recoveries = place(machine.state.cluster(), &lost(machine.state.cluster()));
    machine.apply(rollback(5, recoveries)).unwrap();
    assert!(machine.is_rolled_back());
}

#[test]
fn stale_delete_or_replace_is_rejected_after_rollback() {
    let (mut machine, _) = Machine::with_job(2, 1);
    machine.checkpoint(A);
    machine.pin("a");
    let rollback = machine.lose();
    let seen = machine.state.cluster().job(JOB).unwrap().view.version;
    let delete = Command::DeleteJob(JOB, Some(seen));
    let Command::RestoreJob(restore) = super::checkpoints::restore_command("ctr", true) else {
        panic!()
    };
    let restore = |if_version| Command::RestoreJob(JobRestore { if_version, ..restore.clone() });

    assert_eq!(
        machine.clone().apply(delete.clone()),
        Ok(Reply::Done),
        "the job has not changed yet"
    );
    let replaced = machine.clone().apply(restore(Some(seen)));
    assert!(matches!(replaced, Ok(Reply::Created { created: true, .. })), "{replaced:?}");

    let mut deleted = machine.clone();
    deleted.apply(delete.clone()).unwrap();
    assert!(matches!(deleted.apply(restore(Some(seen))), Err(Rejection::Conflict(_))));

    machine.apply(rollback).unwrap();
    let rejected = |outcome: Outcome| matches!(outcome, Err(Rejection::Conflict(_)));
    assert!(rejected(machine.apply(delete)) && rejected(machine.apply(restore(Some(seen)))));
    assert!(machine.is_rolled_back(), "the job is unchanged");
    let replaced = machine.apply(restore(None));
    assert!(matches!(replaced, Ok(Reply::Created { created: true, .. })), "{replaced:?}");
}

#[test]
fn unused_job_with_an_unreachable_shard_is_restored_again() {
    let (mut machine, _) = Machine::with_job(2, 1);
    for _ in 0..2 {
        machine.pin("a");
        let restored = machine.apply(super::checkpoints::restore_command("ctr", true));
        let Ok(Reply::Created { job, created: true }) = restored else { panic!("{restored:?}") };
        let primary = machine.state.cluster().job(job).unwrap().view.shards[0].primary.unwrap();
        machine.mark_dead(primary);
    }
}

#[test]
fn stopped_shard_is_intact_until_a_running_replica_leads() {
    for backup_stopped in [true, false] {
        let (mut machine, _) = Machine::with_job(2, 2);
        let job = |machine: &Machine| machine.state.cluster().job(JOB).unwrap().clone();
        let intact =
            |machine: &Machine, name| job(machine).checkpoints.unchanged_shards(name).count();
        let route = job(&machine).view.shards[0].clone();
        let primary = route.primary.unwrap();
        machine.checkpoint("a");
        for server in
            route.in_sync.into_iter().filter(|&server| backup_stopped || server == primary)
        {
            machine.apply_ok(Command::StopReplicas(JOB, server, vec![ShardId(0)]));
        }
        machine.checkpoint("b");
        assert_eq!([intact(&machine, "a"), intact(&machine, "b")], [0, 1]);
        machine.apply_ok(Command::MarkDead(vec![primary]));
        assert_eq!(intact(&machine, "b"), usize::from(backup_stopped));
    }
}

#[test]
fn damaged_replica_leaves_alone_and_the_last_is_rolled_back() {
    let (mut machine, replicas) = Machine::with_job(3, 3);
    machine.checkpoint(A);
    let damage = |machine: &Machine, caller: ServerRef| InSyncChange {
        primary: caller,
        damaged: true,
        ..machine.change(&[], &[])
    };
    let stale = damage(&machine, replicas[0]);
    machine.apply(Command::ChangeInSync(damage(&machine, replicas[1]))).unwrap();
    let route = machine.route();
    assert_eq!((route.primary, route.epoch), (Some(replicas[0]), PrimaryEpoch(1)));
    assert!(route.in_sync.len() == 2 && !route.in_sync.contains(&replicas[1]));
    for ignored in [stale, damage(&machine, replicas[1])] {
        machine.apply(Command::ChangeInSync(ignored)).unwrap();
        assert_eq!(machine.route(), route);
    }

    machine.apply(Command::ChangeInSync(damage(&machine, replicas[0]))).unwrap();
    let route = machine.route();
    assert_eq!((route.primary, route.epoch), (Some(replicas[2]), PrimaryEpoch(2)));
    assert_eq!(route.in_sync, [replicas[2]]);

    machine.apply(Command::ChangeInSync(damage(&machine, replicas[2]))).unwrap();
    let found = lost(machine.state.cluster());
    assert!(matches!(found[..], [LostShard { last: None, .. }]), "{found:?}");
    let recoveries = place(machine.state.cluster(), &found);
    let on_same_server = ShardRecovery { server: replicas[2], ..recoveries[0] };
    machine.apply(rollback(1, vec![on_same_server])).unwrap();
    assert!(machine.is_rolled_back());
    assert_eq!(machine.route().in_sync, [replicas[2]]);
}
