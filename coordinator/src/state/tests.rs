mod attachments;
pub(crate) mod barriers;
pub(crate) mod checkpoints;
mod consistency;
mod invariants;
mod lifecycle;
mod lost;
mod moves;
mod operators;
mod reshards;
pub(crate) mod task_queues;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Instant;

use downpour_core::cluster::placement::TooFewServers;
use downpour_core::id::{Incarnation, JobId, NodeId, PrimaryEpoch, ServerRef, SessionId, ShardId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{DenseSpec, JobSpec, Shape, TableSpec, VariableSpec};
use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use parking_lot::Mutex;

use super::learners::LearnerAssignment;
use super::moves::Placement;
use super::{Cluster, Outcome, Rejection, Reply, State};
use crate::leader::balance;
use crate::leader::capacity::ClusterHeadroom;
use crate::leader::learners::{self, Limits};
use crate::leader::liveness::Liveness;
use crate::state::command::{Command, InSyncChange, NewSession, PropertyChange, Registration};

/// Returns the moves that the leader would commit for draining servers, without any load reports.
fn evacuations(cluster: &Cluster, tried: &BTreeMap<(JobId, ShardId), ServerRef>) -> Vec<Placement> {
    balance::evacuations(cluster, &Mutex::new(Liveness::new(Instant::now())), tried)
        .next_batch(cluster)
}

const JOB: JobId = JobId(1);
const SHARD: ShardId = ShardId(0);
const LIMITS: Limits = Limits { transfers_per_server: 2, moves: 4 };

/// A state machine and its log index.
#[derive(Clone, Default)]
pub(crate) struct Machine {
    pub(crate) state: State,
    index: u64,
    requests: u64,
}

impl Machine {
    /// Creates `servers` servers and a job of one shard with `replicas` replicas. Also returns the
    /// replicas, primary first.
    pub(crate) fn with_job(servers: u32, replicas: u32) -> (Machine, Vec<ServerRef>) {
        let mut machine = Machine::default();
        for number in 0..servers {
            machine.register(number);
        }
        let created = machine.apply(Command::CreateJob(job_spec("ctr", 1, replicas)));
        assert_eq!(created, Ok(Reply::Created { job: JOB, created: true }));
        let route = machine.route();
        let primary = route.primary.unwrap();
        let replica_set = std::iter::once(primary).chain(route.others(primary)).collect();
        (machine, replica_set)
    }

    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, command)
    }

    fn register(&mut self, number: u32) -> ServerRef {
        match self.register_from(number, "here", false) {
            Ok(Reply::Registered(server)) => server,
            other => panic!("{other:?}"),
        }
    }

    /// Registers a server with the given origin.
    fn register_from(&mut self, number: u32, origin: &str, exclusive_name: bool) -> Outcome {
        self.requests += 1;
        let registration = Registration {
            origin: origin.into(),
            exclusive_name,
            isolation_ms: 60_000,
            ..registration(number, self.requests)
        };
        self.apply(Command::RegisterServer(registration))
    }

    /// Registers a new incarnation of a known server.
    fn restart(&mut self, server: ServerRef) -> ServerRef {
        let restarted = self.register(server.node.0 - 1);
        assert_eq!(restarted.node, server.node);
        restarted
    }

    fn mark_dead(&mut self, server: ServerRef) {
        assert_eq!(self.apply(Command::MarkDead(vec![server])), Ok(Reply::Done));
    }

    fn revive(&mut self, server: ServerRef) {
        assert_eq!(self.apply(Command::Revive(server)), Ok(Reply::Done));
    }

    pub(crate) fn route(&self) -> ShardRoute {
        self.state.cluster().job(JOB).unwrap().view.route(SHARD).unwrap().clone()
    }

    /// Makes `server` the shard's learner, if that is allowed.
    pub(crate) fn add_learner(&mut self, server: ServerRef) {
        let ShardRoute { epoch, set_version, .. } = self.route();
        let assignment = LearnerAssignment { job: JOB, shard: SHARD, epoch, set_version, server };
        assert_eq!(self.apply(Command::AddLearners(vec![assignment])), Ok(Reply::Done));
    }

    /// Returns an in-sync change based on the current route.
    pub(crate) fn change(&self, add: &[ServerRef], remove: &[ServerRef]) -> InSyncChange {
        InSyncChange {
            add: add.to_vec(),
            remove: remove.to_vec(),
            ..change_of(SHARD, &self.route())
        }
    }

    pub(crate) fn open(&mut self, job: JobId) -> SessionId {
        self.requests += 1;
        let opening = NewSession {
            name: "worker".into(),
            kind: v1::SessionKind::Worker,
            request_id: self.requests.to_string(),
        };
        match self.apply(Command::OpenSession(job, opening)) {
            Ok(Reply::Opened(session)) => session,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn close(&mut self, job: JobId, session: SessionId) {
        assert_eq!(self.apply(Command::CloseSessions(vec![(job, session)])), Ok(Reply::Done));
    }

    fn define(&mut self, session: SessionId, spec: VariableSpec) -> (SessionId, bool) {
        match self.apply(Command::DefineVariables(JOB, session, vec![spec])) {
            Ok(Reply::Defined { variables, .. }) => {
                (variables[0].initializer.unwrap(), variables[0].initialized)
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the registration of server `ps-{number}`.
pub(crate) fn registration(number: impl Display, request: impl Display) -> Registration {
    let name = format!("ps-{number}");
    let request_id = request.to_string();
    Registration { name, address: "host:1".into(), request_id, ..Registration::default() }
}

/// Returns the learners that the leader would add now, without any load reports.
fn planned_learners(cluster: &Cluster) -> Vec<LearnerAssignment> {
    learners::plan(cluster, &BTreeMap::new(), LIMITS, &mut ClusterHeadroom::default())
}

/// Returns an in-sync change that is based on `route` and changes nothing.
fn change_of(shard: ShardId, route: &ShardRoute) -> InSyncChange {
    let ShardRoute { epoch, set_version, .. } = *route;
    let primary = route.primary.unwrap();
    let add = Vec::new();
    let remove = Vec::new();
    InSyncChange {
        job: JOB,
        shard,
        epoch,
        set_version,
        primary,
        add,
        remove,
        diverged: false,
        damaged: false,
    }
}

pub(crate) fn job_spec(name: &str, shards: u32, replicas: u32) -> JobSpec {
    JobSpec { name: name.into(), shards, replicas, min_in_sync: 1, seed: 1 }
}

fn table(name: &str, dim: u32) -> VariableSpec {
    let shape = Shape::Table(TableSpec::new(dim, Init::Zeros, name));
    VariableSpec { name: name.into(), optimizer: optimizer(), shape }
}

fn dense(name: &str) -> VariableSpec {
    let shape = Shape::Dense(DenseSpec { shape: vec![4, 4], block_floats: 8, striped: false });
    VariableSpec { name: name.into(), optimizer: optimizer(), shape }
}

fn optimizer() -> OptimizerSpec {
    OptimizerSpec::Sgd(Sgd { learning_rate: 0.1 })
}

fn server(node: u32, incarnation: u64) -> ServerRef {
    ServerRef { node: NodeId(node), incarnation: Incarnation(incarnation) }
}

// Protocol 1.1.

#[test]
fn primary_restart_atomically_promotes_a_backup() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let primary = replica_set[0];
    let backup = replica_set[1];
    machine.restart(primary);
    let route = machine.route();
    assert_eq!((route.primary, route.in_sync), (Some(backup), vec![backup]));
    assert_eq!((route.epoch, route.set_version), (PrimaryEpoch(2), 2));
}

#[test]
fn backup_restart_shrinks_the_set_and_keeps_the_primary() {
    let (mut machine, replica_set) = Machine::with_job(2, 2);
    machine.restart(replica_set[1]);
    let route = machine.route();
    assert_eq!((route.primary, route.in_sync), (Some(replica_set[0]), vec![replica_set[0]]));
    assert_eq!(
        (route.epoch, route.set_version),
        (PrimaryEpoch(1), 2),
        "the primary epoch is unchanged"
    );
}

#[test]
fn restart_of_last_replica_loses_the_shard() {
    let (mut machine, replica_set) = Machine::with_job(2, 1);
    machine.restart(replica_set[0]);
    let route = machine.route();
    assert!(route.lost() && route.in_sync.is_empty());
    machine.restart(replica_set[0]);
    assert_eq!(machine.route(), route, "the shard stays lost");
}

#[test]
fn restart_keeps_node_id_and_increases_incarnation() {
    let mut machine = Machine::default();
    let first = machine.register(0);
    let other = machine.register(1);
    let second = machine.register(0);
    assert_eq!((first, other, second), (server(1, 1), server(2, 2), server(1, 3)));
}

// Protocol 3.

#[test]
fn incarnations_are_not_reused_after_log_loss() {
    let founded_at = |now_ms| {
        let mut machine = Machine::default();
        machine.state.advance_time(now_ms);
        [0, 1].map(|number| machine.register(number))
    };
    let before = founded_at(5_000);
    let after = founded_at(6_000);
    assert!(before.iter().all(|old| after.iter().all(|new| old.incarnation < new.incarnation)));
    // Incarnations increase even if time stands still or a leader's clock is behind.
    assert!(before[0].incarnation < before[1].incarnation);
}

#[test]
fn stale_in_sync_change_has_no_effect() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let right = machine.change(&[], &replica_set[1..]);
    let wrong = [
        InSyncChange { epoch: PrimaryEpoch(2), ..right.clone() },
        InSyncChange { set_version: 2, ..right.clone() },
        InSyncChange { primary: replica_set[1], ..right.clone() },
    ];
    let route = machine.route();
    for change in wrong {
        let outcome = machine.apply(Command::ChangeInSync(change));
        assert_eq!(outcome, Ok(Reply::InSync { changed: false, route: route.clone() }));
    }
    let outcome = machine.apply(Command::ChangeInSync(right.clone()));
    let shrunk = ShardRoute { set_version: 2, in_sync: vec![replica_set[0]], ..route };
    assert_eq!(outcome, Ok(Reply::InSync { changed: true, route: shrunk.clone() }));
    let outcome = machine.apply(Command::ChangeInSync(right));
    assert_eq!(
        outcome,
        Ok(Reply::InSync { changed: false, route: shrunk }),
        "the change applies only once"
    );
}

#[test]
fn invalid_in_sync_changes_are_rejected() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let third =
        (1..=3).map(|n| server(n, n.into())).find(|one| !replica_set.contains(one)).unwrap();
    let rejected = |machine: &mut Machine, change| {
        let before = machine.state.clone();
        let outcome = machine.apply(Command::ChangeInSync(change));
        assert!(matches!(outcome, Err(Rejection::FailedPrecondition(_))), "{outcome:?}");
        assert_eq!(before.cluster.jobs, machine.state.cluster.jobs);
    };
    let change = machine.change(&[], &replica_set[..1]);
    rejected(&mut machine, change);
    let change = machine.change(&[third], &[]);
    rejected(&mut machine, change); // Three replicas, but the job has two.
    let change = machine.change(&[server(9, 9)], &replica_set[1..]);
    rejected(&mut machine, change);
    machine.mark_dead(third);
    let change = machine.change(&[third], &replica_set[1..]);
    rejected(&mut machine, change);
    let outcome = machine.apply(Command::ChangeInSync(machine.change(&[], &replica_set[1..])));
    assert!(matches!(outcome, Ok(Reply::InSync { changed: true, .. })));
    let again = machine.restart(third);
    let change = machine.change(&[again], &[]);
    rejected(&mut machine, change); // The server is not the learner.
    machine.add_learner(again);
    let change = machine.change(&[again], &[again]);
    rejected(&mut machine, change);
    let outcome = machine.apply(Command::ChangeInSync(machine.change(&[again], &[])));
    assert!(matches!(outcome, Ok(Reply::InSync { changed: true, .. })));
    assert!(machine.route().in_sync.contains(&again) && machine.route().learner.is_none());
}

#[test]
fn under_replicated_shard_gets_a_live_learner() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let third =
        (1..=3).map(|n| server(n, n.into())).find(|one| !replica_set.contains(one)).unwrap();
    let plan = |machine: &Machine| planned_learners(machine.state.cluster());
    assert_eq!(plan(&machine), [], "the shard is fully replicated");
    machine.add_learner(third);
    assert_eq!(machine.route().learner, None, "an unneeded learner is not accepted");
    machine.mark_dead(replica_set[1]);
    machine.apply(Command::ChangeInSync(machine.change(&[], &replica_set[1..]))).unwrap();
    let learners = plan(&machine);
    let ShardRoute { epoch, set_version, .. } = machine.route();
    assert_eq!(
        learners,
        [LearnerAssignment { job: JOB, shard: SHARD, epoch, set_version, server: third }]
    );
    machine.apply(Command::AddLearners(learners.clone())).unwrap();
    assert_eq!(
        (machine.route().learner, machine.route().set_version),
        (Some(third), set_version + 1)
    );
    assert_eq!(plan(&machine), [], "one learner at a time");
    let before = machine.route();
    machine.apply(Command::AddLearners(learners)).unwrap();
    assert_eq!(machine.route(), before, "a stale assignment is skipped");
    // The learner restarts.
    let next = machine.restart(third);
    assert_eq!((machine.route().learner, machine.route().set_version), (None, set_version + 2));
    // Proposals that were in flight can no longer succeed.
    let late = InSyncChange { set_version: set_version + 1, ..machine.change(&[third], &[]) };
    let outcome = machine.apply(Command::ChangeInSync(late));
    assert!(matches!(outcome, Ok(Reply::InSync { changed: false, .. })));
    // The primary drops the learner, so another server is preferred.
    machine.add_learner(next);
    let dropped = machine.change(&[], &[next]);
    machine.apply(Command::ChangeInSync(dropped)).unwrap();
    assert_eq!((machine.route().learner, machine.route().in_sync), (None, vec![replica_set[0]]));
    let again = machine.restart(replica_set[1]);
    let tried = [((JOB, SHARD), next)].into();
    assert_eq!(
        learners::plan(machine.state.cluster(), &tried, LIMITS, &mut ClusterHeadroom::default())[0]
            .server,
        again
    );
    let tried = [((JOB, SHARD), again)].into();
    assert_eq!(
        learners::plan(machine.state.cluster(), &tried, LIMITS, &mut ClusterHeadroom::default())[0]
            .server,
        next
    );
    // The new learner catches up and is added to the in-sync set.
    machine.add_learner(again);
    machine.apply(Command::ChangeInSync(machine.change(&[again], &[]))).unwrap();
    assert_eq!(machine.route().in_sync.len(), 2);
}

#[test]
fn learner_is_never_promoted_and_is_dropped_on_failover() {
    let (mut machine, replica_set) = Machine::with_job(3, 3);
    machine.apply(Command::ChangeInSync(machine.change(&[], &replica_set[2..]))).unwrap();
    machine.add_learner(replica_set[2]);
    machine.mark_dead(replica_set[0]);
    let route = machine.route();
    assert_eq!((route.primary, route.learner), (Some(replica_set[1]), None));
    assert_eq!(route.in_sync, vec![replica_set[1]]);
}

#[test]
fn learner_is_released_while_the_primary_is_dead() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let third =
        (1..=3).map(|n| server(n, n.into())).find(|one| !replica_set.contains(one)).unwrap();
    machine.apply(Command::ChangeInSync(machine.change(&[], &replica_set[1..]))).unwrap();
    machine.add_learner(third);
    assert_eq!(machine.route().learner, Some(third));
    machine.mark_dead(replica_set[0]);
    let route = machine.route();
    assert_eq!(
        (route.primary, route.learner),
        (Some(replica_set[0]), None),
        "the shard waits for its primary"
    );
    machine.add_learner(third);
    assert_eq!(machine.route().learner, None);
    machine.revive(replica_set[0]);
    machine.add_learner(third);
    assert_eq!(machine.route().learner, Some(third));
}

#[test]
fn primary_that_removes_all_live_backups_is_replaced() {
    let (mut machine, replica_set) = Machine::with_job(3, 3);
    let one = machine.change(&[], &replica_set[1..2]);
    machine.apply(Command::ReplacePrimary(one)).unwrap();
    assert_eq!(machine.route().primary, Some(replica_set[0]), "another backup remains");
    let stale = InSyncChange { set_version: 1, ..machine.change(&[], &replica_set[2..]) };
    let outcome = machine.apply(Command::ReplacePrimary(stale));
    assert!(matches!(outcome, Ok(Reply::InSync { changed: false, .. })));
    let all = machine.change(&[], &replica_set[2..]);
    machine.apply(Command::ReplacePrimary(all)).unwrap();
    let route = machine.route();
    assert_eq!((route.primary, route.epoch), (Some(replica_set[2]), PrimaryEpoch(2)));
    assert_eq!(route.in_sync, [replica_set[2]], "the old primary leaves the set");
    let event = machine.state.cluster().events.back().unwrap();
    assert_eq!(event.kind, "failover");
    assert!(event.text.ends_with("cannot reach its backups"), "{event:?}");
    // A backup that is marked dead is not promoted.
    machine.add_learner(replica_set[0]);
    machine.apply(Command::ChangeInSync(machine.change(&replica_set[..1], &[]))).unwrap();
    machine.mark_dead(replica_set[0]);
    let wrong = InSyncChange { diverged: true, ..machine.change(&[], &replica_set[..1]) };
    machine.apply(Command::ReplacePrimary(wrong)).unwrap();
    assert_eq!(machine.route().in_sync.len(), 2, "a diverged primary must not continue alone");
    machine.apply(Command::ReplacePrimary(machine.change(&[], &replica_set[..1]))).unwrap();
    assert_eq!(machine.route().primary, Some(replica_set[2]));
    assert_eq!(machine.route().in_sync, [replica_set[2]]);
}

#[test]
fn transfers_per_server_are_limited() {
    let mut machine = Machine::default();
    for number in 0..3 {
        machine.register(number);
    }
    machine.apply(Command::CreateJob(job_spec("ctr", 30, 2))).unwrap();
    let dead = server(1, 1);
    machine.restart(dead);
    let mut rounds = 0;
    loop {
        let learners = planned_learners(machine.state.cluster());
        if learners.is_empty() {
            break;
        }
        rounds += 1;
        machine.apply(Command::AddLearners(learners)).unwrap();
        let view = &machine.state.cluster().job(JOB).unwrap().view;
        let mut busy: BTreeMap<(&str, ServerRef), u32> = BTreeMap::new();
        let mut open = Vec::new();
        for (shard, route) in (0..).map(ShardId).zip(&view.shards) {
            let Some(learner) = route.learner else { continue };
            *busy.entry(("takes", learner)).or_default() += 1;
            *busy.entry(("sends", route.primary.unwrap())).or_default() += 1;
            open.push((shard, route.clone()));
        }
        assert!(busy.values().all(|&learners| learners <= 2), "{busy:?}");
        for (shard, route) in open {
            let change = InSyncChange {
                add: route.learner.into_iter().collect(),
                ..change_of(shard, &route)
            };
            machine.apply(Command::ChangeInSync(change)).unwrap();
        }
    }
    let view = &machine.state.cluster().job(JOB).unwrap().view;
    assert!(rounds >= 4 && view.shards.iter().all(|route| route.in_sync.len() == 2));
}

#[test]
fn dead_backup_stays_in_set_and_dead_primary_is_replaced() {
    let (mut machine, replica_set) = Machine::with_job(3, 3);
    let before = machine.route();
    machine.mark_dead(replica_set[2]);
    assert_eq!(machine.route(), before, "only the primary removes a backup");
    machine.mark_dead(replica_set[0]);
    let route = machine.route();
    assert_eq!(
        (route.primary, route.epoch),
        (Some(replica_set[1]), PrimaryEpoch(2)),
        "a live backup is promoted"
    );
    assert!(!route.in_sync.contains(&replica_set[0]));
    assert!(route.in_sync.contains(&replica_set[2]), "the new primary will report it");
}

#[test]
fn a_replica_outside_the_set_is_never_promoted() {
    let (mut machine, replica_set) = Machine::with_job(2, 2);
    machine.apply(Command::ChangeInSync(machine.change(&[], &replica_set[1..]))).unwrap();
    machine.mark_dead(replica_set[0]);
    assert_eq!(machine.route().primary, Some(replica_set[0]), "the shard waits for its primary");
    machine.restart(replica_set[0]);
    assert!(machine.route().lost());
}

// Protocol 4.4.

#[test]
fn unreachable_last_replica_is_kept_and_can_be_revived() {
    let (mut machine, replica_set) = Machine::with_job(1, 1);
    let before = machine.route();
    machine.mark_dead(replica_set[0]);
    assert_eq!(machine.route(), before);
    assert!(!machine.state.cluster().nodes[&replica_set[0].node].view.alive);
    machine.revive(replica_set[0]);
    assert_eq!(machine.route(), before);
    assert!(machine.state.cluster().nodes[&replica_set[0].node].view.alive);
}

#[test]
fn first_revived_replica_becomes_the_primary() {
    for first in [0, 1] {
        let (mut machine, replica_set) = Machine::with_job(2, 2);
        machine.mark_dead(replica_set[1]);
        machine.mark_dead(replica_set[0]);
        assert_eq!(machine.route().epoch, PrimaryEpoch(1), "no live replica to promote");
        machine.revive(replica_set[first]);
        assert_eq!(machine.route().primary, Some(replica_set[first]));
    }
}

#[test]
fn replaced_or_empty_incarnation_is_not_revived() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    machine.mark_dead(replica_set[0]);
    machine.revive(replica_set[0]);
    assert!(!machine.state.cluster().nodes[&replica_set[0].node].view.alive, "it was replaced");
    let newer = machine.restart(replica_set[0]);
    machine.mark_dead(newer);
    machine.revive(replica_set[0]);
    assert!(
        !machine.state.cluster().nodes[&replica_set[0].node].view.alive,
        "a newer incarnation exists"
    );
}

#[test]
fn unreachable_backup_is_promoted_if_primary_restarts() {
    let (mut machine, replica_set) = Machine::with_job(2, 2);
    machine.mark_dead(replica_set[1]);
    machine.restart(replica_set[0]);
    let route = machine.route();
    assert_eq!((route.primary, route.epoch), (Some(replica_set[1]), PrimaryEpoch(2)));
    machine.revive(replica_set[1]);
    assert_eq!(machine.route(), route);
}

#[test]
fn failover_spreads_primaries_evenly() {
    let mut machine = Machine::default();
    for number in 0..4 {
        machine.register(number);
    }
    machine.apply(Command::CreateJob(job_spec("ctr", 60, 2))).unwrap();
    machine.mark_dead(server(1, 1));
    let mut counts = [0; 5];
    for route in &machine.state.cluster().job(JOB).unwrap().view.shards {
        counts[route.primary.unwrap().node.0 as usize] += 1;
    }
    assert_eq!(counts, [0, 0, 20, 20, 20]);
}

#[test]
fn jobs_of_one_shard_do_not_all_have_the_same_primary() {
    let mut machine = Machine::default();
    for number in 0..2 {
        machine.register(number);
    }
    let mut counts = [0; 3];
    for number in 0..6 {
        machine.apply(Command::CreateJob(job_spec(&format!("job-{number}"), 1, 2))).unwrap();
    }
    for job in machine.state.cluster().jobs.values() {
        counts[job.view.shards[0].primary.unwrap().node.0 as usize] += 1;
    }
    assert_eq!(counts, [0, 3, 3]);
}

// Protocol 1.4.

#[test]
fn session_ids_increase_and_closed_sessions_stay_closed() {
    let (mut machine, _) = Machine::with_job(1, 1);
    machine.apply(Command::CreateJob(job_spec("second", 1, 1))).unwrap();
    let sessions = [machine.open(JOB), machine.open(JobId(2)), machine.open(JOB)];
    assert_eq!(sessions.map(|session| session.0), [1, 2, 3]);
    let before = machine.state.cluster().job(JOB).unwrap().view.clone();
    assert_eq!(before.version, 2, "opening a session does not change the view");
    machine.close(JOB, sessions[2]);
    machine.close(JOB, sessions[2]);
    let view = machine.state.cluster().job(JOB).unwrap().view.clone();
    assert!(view.version > before.version);
    assert!(view.sessions.contains(sessions[2]) && !view.sessions.contains(sessions[0]));
    machine.close(JOB, sessions[0]);
    let view = machine.state.cluster().job(JOB).unwrap().view.clone();
    assert!(view.sessions.contains(sessions[0]) && view.sessions.contains(SessionId(2)));
    assert!(!view.sessions.contains(machine.open(JOB)));
}

#[test]
fn retried_request_returns_same_incarnation_and_session() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let registration = registration(9, "once");
    let first = machine.apply(Command::RegisterServer(registration.clone()));
    assert_eq!(machine.apply(Command::RegisterServer(registration)), first);
    let opening = NewSession {
        name: "worker".into(),
        kind: v1::SessionKind::Worker,
        request_id: "once".into(),
    };
    let first = machine.apply(Command::OpenSession(JOB, opening.clone()));
    assert_eq!(machine.apply(Command::OpenSession(JOB, opening)), first);
}

// Jobs and variables.

#[test]
fn create_job_is_idempotent_and_reports_differing_fields() {
    let (mut machine, _) = Machine::with_job(3, 2);
    let again = machine.apply(Command::CreateJob(job_spec("ctr", 1, 2)));
    assert_eq!(again, Ok(Reply::Created { job: JOB, created: false }));
    let other = machine.apply(Command::CreateJob(job_spec("ctr", 2, 2)));
    let Err(Rejection::AlreadyExists(problem)) = other else { panic!("{other:?}") };
    assert!(problem.contains("shards is 1, not 2"), "{problem}");
    let large = machine.apply(Command::CreateJob(job_spec("large", 1, 3)));
    assert!(large.is_ok());
    machine.mark_dead(server(1, 1));
    let rejected = machine.apply(Command::CreateJob(job_spec("larger", 1, 3)));
    let too_few = TooFewServers { replicas: 3, servers: 2 };
    assert_eq!(rejected, Err(Rejection::RetryLater(too_few.to_string())));
}

#[test]
fn deleted_job_id_is_never_reused() {
    let (mut machine, _) = Machine::with_job(1, 1);
    assert_eq!(machine.apply(Command::DeleteJob(JOB, None)), Ok(Reply::Done));
    assert_eq!(machine.apply(Command::DeleteJob(JOB, None)), Ok(Reply::Done), "a retry succeeds");
    let created = machine.apply(Command::CreateJob(job_spec("ctr", 1, 1)));
    assert_eq!(created, Ok(Reply::Created { job: JobId(2), created: true }));
    assert!(matches!(
        machine.apply(Command::DeleteJob(JobId(3), None)),
        Err(Rejection::NotFound(_))
    ));
}

#[test]
fn defining_variables_is_atomic_and_idempotent() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let session = machine.open(JOB);
    let define =
        |machine: &mut Machine, specs| machine.apply(Command::DefineVariables(JOB, session, specs));
    let numbers = |outcome: Outcome| match outcome {
        Ok(Reply::Defined { variables, .. }) => {
            variables.iter().map(|defined| defined.variable.id.0).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(numbers(define(&mut machine, vec![table("a", 4), table("b", 4)])), [1, 2]);
    let before = machine.state.clone();
    let rejected = define(&mut machine, vec![table("c", 4), table("a", 8)]);
    assert!(matches!(rejected, Err(Rejection::AlreadyExists(_))), "{rejected:?}");
    assert_eq!(machine.state.cluster.jobs, before.cluster.jobs);
    assert_eq!(numbers(define(&mut machine, vec![table("b", 4), table("c", 4)])), [2, 3]);
    let unknown_session = Command::DefineVariables(JOB, SessionId(9), vec![table("d", 1)]);
    assert!(matches!(machine.apply(unknown_session), Err(Rejection::NotFound(_))));
}

#[test]
fn the_blocks_of_all_dense_variables_of_a_job_are_bounded() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let session = machine.open(JOB);
    let dense = |name: &str, floats| {
        let shape =
            Shape::Dense(DenseSpec { shape: vec![floats], block_floats: 8, striped: false });
        VariableSpec { name: name.into(), optimizer: optimizer(), shape }
    };
    let mut define = |specs| machine.apply(Command::DefineVariables(JOB, session, specs));
    let half = 8 * (2 << 20);
    let rejected = define(vec![dense("a", half), dense("b", half + 1)]);
    let Err(Rejection::FailedPrecondition(problem)) = rejected else { panic!("{rejected:?}") };
    assert!(problem.starts_with("dense.block_floats: "), "{problem}");
    assert!(define(vec![dense("a", half)]).is_ok());
    assert!(define(vec![dense("b", half + 1)]).is_err());
    assert!(define(vec![dense("b", half), table("c", 4)]).is_ok());
    assert!(
        define(vec![dense("a", half)]).is_ok(),
        "an existing variable can be redefined at the limit"
    );
}

#[test]
fn next_session_takes_over_unfinished_initialization() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let first = machine.open(JOB);
    let second = machine.open(JOB);
    assert_eq!(machine.define(first, dense("net")), (first, false));
    assert_eq!(machine.define(second, dense("net")), (first, false));
    let mark = |machine: &mut Machine, session| {
        let variables = vec![downpour_core::id::VariableId(1)];
        machine.apply(Command::MarkInitialized(JOB, session, variables))
    };
    assert!(matches!(mark(&mut machine, second), Err(Rejection::FailedPrecondition(_))));
    machine.close(JOB, first);
    assert_eq!(machine.define(second, dense("net")), (second, false));
    assert_eq!(mark(&mut machine, second), Ok(Reply::Done));
    assert_eq!(mark(&mut machine, second), Ok(Reply::Done), "a retry succeeds");
    machine.close(JOB, second);
    let third = machine.open(JOB);
    assert_eq!(machine.define(third, dense("net")), (second, true));
}

#[test]
fn a_property_is_a_register_with_compare_and_swap() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let mut property = |value: &str, expected: Option<&str>| {
        let change = PropertyChange {
            key: "owner".into(),
            value: value.into(),
            expected: expected.map(Into::into),
        };
        match machine.apply(Command::SetProperty(JOB, change)) {
            Ok(Reply::PropertySet { changed, value }) => (changed, value),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(property("a", Some("")), (true, "a".into()));
    assert_eq!(property("b", Some("")), (false, "a".into()));
    assert_eq!(property("b", Some("a")), (true, "b".into()));
    assert_eq!(property("", None), (true, String::new()));
    assert_eq!(property("c", Some("")), (true, "c".into()));
}

#[test]
fn property_size_is_limited_and_removal_frees_space() {
    let (mut machine, _) = Machine::with_job(1, 1);
    let mut property = |number: usize, value: String| {
        let key = format!("property/{number}");
        machine.apply(Command::SetProperty(JOB, PropertyChange { key, value, expected: None }))
    };
    let full = (0..256).find(|&number| property(number, "x".repeat(4096)).is_err());
    assert_eq!(full, Some(127));
    assert!(property(0, String::new()).is_ok());
    assert!(property(127, "x".repeat(4096)).is_ok());
}

#[test]
fn state_at_size_limit_fits_a_message_and_rejects_growth() {
    let mut machine = Machine::default();
    for number in 0..3 {
        machine.register(number);
    }
    let mut jobs = 0;
    let rejected = loop {
        let spec = job_spec(&format!("job-{jobs}"), 65_536, 3);
        match machine.apply(Command::CreateJob(spec)) {
            Ok(_) => jobs += 1,
            Err(rejected) => break rejected,
        }
    };
    assert!(
        matches!(&rejected, Rejection::FailedPrecondition(problem) if problem.contains("delete jobs"))
    );
    assert!(jobs >= 7, "{jobs}");
    let bytes = machine.state.snapshot().len();
    assert!(bytes <= machine.state.bytes_max());
    assert!(bytes < downpour_proto::transport::grpc::MESSAGE_BYTES_MAX - (1 << 20), "{bytes}");
    let small = machine.apply(Command::CreateJob(job_spec("small", 1, 1)));
    assert!(small.is_ok(), "a job that fits is still accepted");
}
