//! Property tests: random commands never break an invariant, and a state restored from a snapshot
//! behaves like the original.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::checkpoint::{BarrierState, CheckpointSpec};
use downpour_core::cluster::view::Admission;
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, SessionId, ShardId};
use downpour_core::routing::{Move, ShardRoute};
use downpour_proto::convert::delta::{self, WatchedViews};
use downpour_proto::v1::{ShardSaved, WatchEvent};
use proptest::prelude::*;
use proptest::sample::Index;

use super::super::learners::LearnerAssignment;
use super::super::moves::{self, Placement, PlacementAction};
use super::super::{Cluster, Job, Outcome, Reply, ServerStatus, State};
use super::{Machine, evacuations, job_spec, planned_learners, registration, server, table};
use crate::state::command::saving::{CheckpointEnd, CheckpointStart};
use crate::state::command::{Command, InSyncChange, NewSession, PropertyChange, Registration};

/// The next action to try. Its indices select among the objects that exist at that point.
#[derive(Clone, Debug)]
enum Step {
    Register {
        name: u32,
        request: u8,
    },
    MarkDead(Index),
    Revive(Index),
    AddLearner {
        job: Index,
        shard: Index,
        server: Option<Index>,
    },
    Change {
        job: Index,
        shard: Index,
        add: Option<Index>,
        remove: Option<Index>,
        stale: bool,
    },
    /// Commits the promotions and evacuations that the leader would plan.
    Reconcile,
    Place {
        job: Index,
        shard: Index,
        server: Index,
        kind: u8,
    },
    Admit {
        server: Index,
        admission: u8,
    },
    RemoveNode(Index),
    Create {
        name: u8,
        shards: u32,
        replicas: u32,
    },
    Delete(Index),
    Define {
        job: Index,
        session: Index,
        name: u8,
        dim: u32,
    },
    Property {
        job: Index,
        value: u8,
        expected: Option<u8>,
    },
    Open {
        job: Index,
        request: u8,
    },
    Close {
        job: Index,
        session: Index,
    },
    Pause(Index, bool),
    /// Advances the open checkpoint, or starts a new one.
    Checkpoint {
        job: Index,
        session: Index,
        kind: u8,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let index = any::<Index>;
    prop_oneof![
        4 => (0u32..5, 0u8..20).prop_map(|(name, request)| Step::Register { name, request }),
        4 => index().prop_map(Step::MarkDead),
        2 => index().prop_map(Step::Revive),
        6 => (index(), index(), any::<Option<Index>>(), any::<Option<Index>>(), prop::bool::weighted(0.2))
            .prop_map(|(job, shard, add, remove, stale)| Step::Change { job, shard, add, remove, stale }),
        4 => (index(), index(), any::<Option<Index>>())
            .prop_map(|(job, shard, server)| Step::AddLearner { job, shard, server }),
        6 => (index(), index(), index(), 0u8..8)
            .prop_map(|(job, shard, server, kind)| Step::Place { job, shard, server, kind }),
        4 => Just(Step::Reconcile),
        2 => (index(), 0u8..3).prop_map(|(server, admission)| Step::Admit { server, admission }),
        1 => index().prop_map(Step::RemoveNode),
        2 => (0u8..4, 1u32..6, 1u32..=3)
            .prop_map(|(name, shards, replicas)| Step::Create { name, shards, replicas }),
        1 => index().prop_map(Step::Delete),
        2 => (index(), index(), 0u8..4, 1u32..3)
            .prop_map(|(job, session, name, dim)| Step::Define { job, session, name, dim }),
        2 => (index(), 0u8..3, any::<Option<u8>>())
            .prop_map(|(job, value, expected)| Step::Property { job, value, expected }),
        2 => (index(), 0u8..20).prop_map(|(job, request)| Step::Open { job, request }),
        2 => (index(), index()).prop_map(|(job, session)| Step::Close { job, session }),
        1 => (index(), any::<bool>()).prop_map(|(job, paused)| Step::Pause(job, paused)),
        6 => (index(), index(), 0u8..8)
            .prop_map(|(job, session, kind)| Step::Checkpoint { job, session, kind }),
    ]
}

/// Picks an existing incarnation, or one that never existed.
fn any_server(cluster: &Cluster, index: &Index) -> ServerRef {
    let mut servers: Vec<_> = cluster.nodes.values().map(|node| node.view.server).collect();
    servers.push(server(9, 99));
    *index.get(&servers)
}

fn any_job(cluster: &Cluster, index: &Index) -> JobId {
    let mut jobs: Vec<_> = cluster.jobs.keys().copied().collect();
    jobs.push(JobId(99));
    *index.get(&jobs)
}

fn any_session(cluster: &Cluster, job: JobId, index: &Index) -> SessionId {
    let mut sessions: Vec<SessionId> =
        cluster.job(job).into_iter().flat_map(|job| job.sessions.keys().copied()).collect();
    sessions.push(SessionId(1));
    *index.get(&sessions)
}

fn command(cluster: &Cluster, step: Step) -> Command {
    match step {
        Step::Register { name, request } => Command::RegisterServer(Registration {
            zone: format!("zone-{}", name % 2),
            // Some registrations share their predecessor's origin and others do not.
            origin: format!("origin-{}", request % 2),
            ..registration(name, request)
        }),
        Step::MarkDead(index) => Command::MarkDead(vec![any_server(cluster, &index)]),
        Step::Revive(index) => Command::Revive(any_server(cluster, &index)),
        Step::AddLearner { job, shard, server } => {
            let planned = planned_learners(cluster);
            let Some(server) = server else { return Command::AddLearners(planned) };
            let job = any_job(cluster, &job);
            let routes = cluster.job(job).map_or(Vec::new(), |job| job.view.shards.clone());
            let shard = shard.index(routes.len().max(1));
            let (epoch, set_version) = routes
                .get(shard)
                .map_or((PrimaryEpoch(1), 1), |route| (route.epoch, route.set_version));
            let server = any_server(cluster, &server);
            let shard = ShardId(shard as u32);
            Command::AddLearners(vec![LearnerAssignment { job, shard, epoch, set_version, server }])
        }
        Step::Change { job, shard, add, remove, stale } => {
            let job = any_job(cluster, &job);
            let shards = cluster.job(job).map_or(1, |job| job.view.shards.len());
            let shard = shard.index(shards);
            let route = cluster.job(job).map(|job| job.view.shards[shard].clone());
            let unknown = server(9, 99);
            let route_learner = route.as_ref().and_then(|route| route.learner);
            Command::ChangeInSync(InSyncChange {
                job,
                shard: ShardId(shard as u32),
                epoch: route.as_ref().map_or(PrimaryEpoch(1), |route| route.epoch),
                set_version: route.as_ref().map_or(1, |one| one.set_version - u64::from(stale)),
                primary: route.and_then(|route| route.primary).unwrap_or(unknown),
                // Usually add the current learner.
                add: match route_learner {
                    Some(learner) if remove.is_none() => vec![learner],
                    _ => add.map(|index| any_server(cluster, &index)).into_iter().collect(),
                },
                remove: remove.map(|index| any_server(cluster, &index)).into_iter().collect(),
                diverged: false,
                damaged: false,
            })
        }
        Step::Reconcile => {
            let mut placements = moves::promotions(cluster);
            placements.extend(evacuations(cluster, &BTreeMap::new()));
            Command::Place(placements)
        }
        Step::Place { job, shard, server: to, kind } => {
            let job = any_job(cluster, &job);
            let routes = cluster.job(job).map_or(Vec::new(), |job| job.view.shards.clone());
            let shard = shard.index(routes.len().max(1));
            let (epoch, set_version, from) =
                routes.get(shard).map_or((PrimaryEpoch(1), 1, None), |route| {
                    let from =
                        if kind % 2 == 0 { route.primary } else { route.in_sync.last().copied() };
                    (route.epoch, route.set_version, from)
                });
            let to = any_server(cluster, &to);
            let action = match kind {
                0..5 => {
                    PlacementAction::Move(Move { from: from.unwrap_or_else(|| server(9, 99)), to })
                }
                5 | 6 => PlacementAction::Promote(to),
                _ => PlacementAction::Cancel,
            };
            let shard = ShardId(shard as u32);
            let reason = String::from("it was asked for");
            Command::Place(vec![Placement { job, shard, epoch, set_version, action, reason }])
        }
        Step::Admit { server, admission } => {
            let admissions = [Admission::Open, Admission::Cordoned, Admission::Draining];
            Command::Admit(any_server(cluster, &server).node, admissions[usize::from(admission)])
        }
        Step::RemoveNode(index) => Command::RemoveNode(any_server(cluster, &index).node),
        Step::Create { name, shards, replicas } => {
            Command::CreateJob(job_spec(&format!("job-{name}"), shards, replicas))
        }
        Step::Delete(index) => Command::DeleteJob(any_job(cluster, &index), None),
        Step::Define { job, session, name, dim } => {
            let job = any_job(cluster, &job);
            let session = any_session(cluster, job, &session);
            Command::DefineVariables(job, session, vec![table(&format!("table-{name}"), dim)])
        }
        Step::Property { job, value, expected } => {
            let key = "key".into();
            let value = value.to_string();
            let expected = expected.map(|value| (value % 3).to_string());
            Command::SetProperty(any_job(cluster, &job), PropertyChange { key, value, expected })
        }
        Step::Open { job, request } => {
            let opening = NewSession {
                name: "worker".into(),
                kind: downpour_proto::v1::SessionKind::Worker,
                request_id: request.to_string(),
            };
            Command::OpenSession(any_job(cluster, &job), opening)
        }
        Step::Close { job, session } => {
            let job = any_job(cluster, &job);
            Command::CloseSessions(vec![(job, any_session(cluster, job, &session))])
        }
        Step::Pause(job, paused) => Command::PauseJob(any_job(cluster, &job), paused),
        Step::Checkpoint { job, session, kind } => {
            let job = any_job(cluster, &job);
            let session = any_session(cluster, job, &session);
            checkpoint(cluster, job, session, kind)
        }
    }
}

fn checkpoint(cluster: &Cluster, job: JobId, session: SessionId, kind: u8) -> Command {
    let open = cluster.job(job).and_then(|job| job.view.requests.checkpoint.clone());
    let Some(spec) = open else {
        let spec = CheckpointSpec {
            uri: "file:///x".into(),
            checkpoint: cluster.version.to_string(),
            newer_than: Vec::new(),
            barrier: BarrierState::None,
        };
        let created_ms = cluster.version;
        let chain = Vec::new();
        let clock = 0;
        let barrier_timeout_ms = u64::from(kind);
        let start = CheckpointStart {
            job,
            request: spec,
            created_ms,
            chain,
            clock,
            barrier_timeout_ms,
            shards: 0,
            is_automatic: true,
        };
        return Command::BeginCheckpoint(start);
    };
    let checkpoint = spec.checkpoint;
    let error = String::new();
    match kind {
        0..5 => Command::ReachBarrier(job, session, checkpoint),
        5 | 6 => {
            let routes = cluster.job(job).map_or(&[][..], |job| &job.view.shards);
            let saved = (0..).zip(routes).map(|(shard, route)| ShardSaved {
                shard,
                epoch: route.epoch.0,
                ..ShardSaved::default()
            });
            Command::ShardsSaved(job, checkpoint, saved.collect())
        }
        _ => Command::EndCheckpoint(CheckpointEnd { job, checkpoint, error, ended_ms: 1 }),
    }
}

/// Checks that a barrier exists only for an open checkpoint that still waits for a session or a
/// shard.
fn check_barrier(job: &Job) {
    let open = job.checkpoints.open.as_ref();
    assert_eq!(open.is_some(), job.view.requests.checkpoint.is_some());
    let Some(open) = open else { return };
    let waits = open.awaited.iter().all(|one| job.sessions.contains_key(&SessionId(*one)));
    assert!(waits, "the barrier waits for a closed session: {open:?}");
    let all_saved = open.saved.len() == job.view.shards.len();
    let expected = match (open.barrier_timeout_ms, open.awaited.is_empty()) {
        (0, _) => BarrierState::None,
        (_, false) => BarrierState::Awaited,
        (_, true) if all_saved => BarrierState::None,
        (_, true) => BarrierState::Complete,
    };
    assert_eq!(job.barrier(), expected, "{open:?}");
}

/// Checks the invariants of a route.
fn check_route(cluster: &Cluster, route: &ShardRoute, replicas: u32) {
    let nodes: BTreeSet<_> = route.in_sync.iter().map(|replica| replica.node).collect();
    assert_eq!(nodes.len(), route.in_sync.len(), "a node appears twice: {route:?}");
    let most = replicas as usize + usize::from(route.moving.is_some());
    assert!(route.in_sync.is_sorted() && route.in_sync.len() <= most, "{route:?}");
    if let Some(moving) = route.moving {
        assert!(route.in_sync.contains(&moving.from) && moving.from.node != moving.to.node);
        let arrived = route.in_sync.contains(&moving.to);
        assert!(arrived || cluster.server_status(moving.to) == ServerStatus::Alive, "{route:?}");
        assert!(route.step().is_some());
    }
    match route.primary {
        Some(primary) => assert!(route.in_sync.contains(&primary), "{route:?}"),
        None => assert!(route.in_sync.is_empty(), "lost: {route:?}"),
    }
    if let Some(learner) = route.learner {
        let moves = route.moving.is_some_and(|moving| moving.to == learner);
        let under_replicated = route.staying().count() < replicas as usize;
        assert!(!nodes.contains(&learner.node) && (under_replicated || moves), "{route:?}");
        assert_eq!(cluster.server_status(learner), ServerStatus::Alive, "{route:?}");
    }
    for &replica in &route.in_sync {
        assert_ne!(
            cluster.server_status(replica),
            ServerStatus::Replaced,
            "{replica} in {route:?}"
        );
    }
}

/// Checks the invariants of a route's transition under one command.
fn check_route_step(before: &ShardRoute, after: &ShardRoute, cluster: &Cluster, placed: bool) {
    assert!(after.epoch >= before.epoch && after.set_version >= before.set_version);
    let added = after.in_sync.iter().filter(|one| !before.in_sync.contains(one));
    assert!(added.clone().all(|&one| before.learner == Some(one)), "{before:?} {after:?}");
    let set =
        |route: &ShardRoute| (route.in_sync.clone(), route.learner, route.moving, route.primary);
    if set(before) != set(after) {
        assert_eq!(after.set_version, before.set_version + 1);
    } else {
        assert_eq!(before, after);
    }
    if before.primary == after.primary {
        assert_eq!(before.epoch, after.epoch, "the epoch changes only with the primary");
    } else if let Some(promoted) = after.primary {
        assert_eq!(after.epoch.0, before.epoch.0 + 1);
        assert!(before.in_sync.contains(&promoted), "promoted from outside: {before:?} {after:?}");
        let any_alive = after
            .in_sync
            .iter()
            .any(|&replica| cluster.server_status(replica) == ServerStatus::Alive);
        assert!(!any_alive || cluster.server_status(promoted) == ServerStatus::Alive, "{after:?}");
        let was_alive = cluster.server_status(before.primary.unwrap()) == ServerStatus::Alive;
        assert!(placed || !was_alive, "a live primary changes only through a placement");
        assert!(
            !was_alive || before.in_sync == after.in_sync,
            "a live former primary stays in the set"
        );
    } else {
        assert!(
            before
                .in_sync
                .iter()
                .all(|&replica| cluster.server_status(replica) == ServerStatus::Replaced)
        );
    }
}

fn check(
    before: &State,
    after: &State,
    outcome: &Outcome,
    closed: &mut BTreeSet<(JobId, SessionId)>,
) {
    let old = before.cluster();
    let new = after.cluster();
    if outcome.is_err() {
        let unchanged =
            State { cluster: Cluster { version: new.version, ..old.clone() }, ..before.clone() };
        assert_eq!(&unchanged, after, "a rejected command changes nothing");
    }
    let counts = |state: &State| {
        let last = &state.last;
        (last.node, last.incarnation, state.cluster.last_job, last.session)
    };
    let low = counts(before);
    let high = counts(after);
    assert!(low.0 <= high.0 && low.1 <= high.1 && low.2 <= high.2 && low.3 <= high.3);
    for (id, job) in &new.jobs {
        for route in &job.view.shards {
            check_route(new, route, job.view.spec.replicas);
        }
        check_barrier(job);
        let Some(earlier) = old.job(*id) else { continue };
        if earlier.view == job.view {
            assert_eq!(earlier.view.version, job.view.version);
        } else {
            assert_eq!(
                job.view.version, new.version,
                "a change must update the version for watchers"
            );
        }
        let deltas = vec![delta::between(&earlier.view, &job.view)];
        let mut event = WatchEvent { deltas, ..WatchEvent::default() };
        WatchedViews::starting_from(&earlier.view).expand(&mut event).unwrap();
        assert_eq!(event.jobs, [job.view.as_ref().into()], "a delta must restore the view");
        for (before, after) in earlier.view.shards.iter().zip(&job.view.shards) {
            check_route_step(before, after, new, matches!(outcome, Ok(Reply::Placed(_))));
        }
        let ended = earlier.sessions.keys().filter(|session| !job.sessions.contains_key(session));
        closed.extend(ended.map(|&session| (*id, session)));
        for session in job.sessions.keys() {
            assert!(!closed.contains(&(*id, *session)), "{session} was reopened");
            assert!(!job.view.sessions.contains(*session), "{session} is open");
        }
        for (_, session) in closed.iter().filter(|(job, _)| job == id) {
            assert!(job.view.sessions.contains(*session), "{session} must stay closed");
        }
    }
    for (id, node) in &new.nodes {
        if old.nodes.get(id).is_none_or(|earlier| earlier.view != node.view) {
            assert_eq!(node.version, new.version, "a change must update the version for watchers");
        }
    }
    if let Ok(Reply::Created { job, created: true }) = outcome {
        let routes = &new.job(*job).unwrap().view.shards;
        let replicas = new.job(*job).unwrap().view.spec.replicas as usize;
        assert!(routes.iter().all(|route| route.in_sync.len() == replicas));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn no_sequence_of_commands_breaks_an_invariant(steps in prop::collection::vec(step(), 1..80)) {
        let mut machine = Machine::default();
        for number in 0..3 {
            machine.register(number);
        }
        let mut closed = BTreeSet::new();
        for step in steps {
            let before = machine.state.clone();
            let command = command(before.cluster(), step);
            // A state restored from a snapshot must behave like the original.
            let snapshot = before.snapshot();
            prop_assert!(snapshot.len() <= before.bytes_max());
            let mut restored = State::restore(&snapshot).unwrap();
            prop_assert_eq!(&restored, &before);
            let outcome = machine.apply(command.clone());
            prop_assert!(machine.state.cluster().events.len() <= 512);
            prop_assert_eq!(&restored.apply(machine.index, command), &outcome);
            prop_assert_eq!(&restored, &machine.state);
            check(&before, &machine.state, &outcome, &mut closed);
        }
    }

    #[test]
    fn any_bytes_restore_to_a_state_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..128)) {
        let _ = State::restore(&bytes);
    }
}
