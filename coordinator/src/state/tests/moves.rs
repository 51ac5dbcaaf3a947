//! Tests of shard moves. Each step must follow from the committed state, whichever server fails.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::view::Admission;
use downpour_core::routing::{Move, MoveStep};

use super::super::moves::{self, Placement, PlacementAction};
use super::*;

impl Machine {
    fn try_place(&mut self, action: PlacementAction) -> Outcome {
        let ShardRoute { epoch, set_version, .. } = self.route();
        let reason = "a test".into();
        let placement = Placement { job: JOB, shard: SHARD, epoch, set_version, action, reason };
        self.apply(Command::Place(vec![placement]))
    }

    fn place(&mut self, action: PlacementAction) {
        assert_eq!(self.try_place(action), Ok(Reply::Placed(1)), "{:?}", self.route());
    }

    /// Commits the placements and learners that the leader would plan now.
    fn reconcile(&mut self) {
        let cluster = self.state.cluster().clone();
        let mut placements = moves::promotions(&cluster);
        placements.extend(evacuations(&cluster, &BTreeMap::new()));
        self.apply(Command::Place(placements)).unwrap();
        let planned = planned_learners(self.state.cluster());
        self.apply(Command::AddLearners(planned)).unwrap();
    }

    fn promote_learner(&mut self) {
        let learner = self.route().learner.expect("the shard has a learner");
        let change = self.change(&[learner], &[]);
        self.apply(Command::ChangeInSync(change)).unwrap();
    }

    fn remove(&mut self, replica: ServerRef) {
        let change = self.change(&[], &[replica]);
        self.apply(Command::ChangeInSync(change)).unwrap();
    }

    fn step(&self) -> Option<MoveStep> {
        self.route().step()
    }

    fn free(&self) -> ServerRef {
        let nodes = self.state.cluster().nodes.values().map(|node| node.view.server);
        let replica_set = self.route().in_sync;
        nodes.into_iter().find(|one| !replica_set.contains(one)).expect("a free server exists")
    }

    /// Returns the texts of the events after `version`.
    fn event_texts(&self, version: u64) -> Vec<&str> {
        let events = self.state.cluster().events.iter();
        events.filter(|event| event.version > version).map(|event| event.text.as_str()).collect()
    }
}

fn moving(servers: u32, replicas: u32) -> (Machine, Move) {
    let (mut machine, replica_set) = Machine::with_job(servers, replicas);
    let moving = Move { from: replica_set[0], to: machine.free() };
    machine.place(PlacementAction::Move(moving));
    (machine, moving)
}

/// Starts a move of the primary and runs its first `steps` steps, at most three.
fn moving_after(steps: usize) -> (Machine, Move) {
    let (mut machine, moving) = moving(3, 2);
    let all = [Machine::reconcile, Machine::promote_learner, Machine::reconcile];
    all[..steps].iter().for_each(|step| step(&mut machine));
    assert!(steps < 3 || machine.route().primary == Some(moving.to));
    (machine, moving)
}

#[test]
fn primary_moves_in_four_committed_steps() {
    for replicas in [1, 2] {
        let (mut machine, Move { from, to }) = moving(3, replicas);
        assert_eq!(machine.step(), Some(MoveStep::Queued));
        machine.reconcile();
        assert_eq!((machine.step(), machine.route().learner), (Some(MoveStep::Copying), Some(to)));
        let before = machine.route();
        machine.reconcile();
        assert_eq!(machine.route(), before, "the transfer is still in progress");
        machine.promote_learner();
        assert_eq!(machine.step(), Some(MoveStep::Promotion));
        assert_eq!(machine.route().in_sync.len(), replicas as usize + 1);
        assert_eq!(
            machine.route().leaving(replicas),
            None,
            "a primary is never removed from its set"
        );
        let epoch = machine.route().epoch;
        machine.reconcile();
        assert_eq!(machine.route().primary, Some(to));
        assert_eq!(machine.route().epoch.0, epoch.0 + 1);
        assert_eq!(machine.route().leaving(replicas), Some(from));
        let before = machine.route();
        machine.reconcile();
        assert_eq!(machine.route(), before, "only the primary removes a replica");
        machine.remove(from);
        let route = machine.route();
        assert_eq!((route.moving, route.in_sync.len()), (None, replicas as usize));
        assert!(route.in_sync.contains(&to) && !route.in_sync.contains(&from));
        assert!(machine.event_texts(0).iter().any(|text| text.contains("done")));
    }
}

#[test]
fn a_backup_moves_without_a_new_epoch() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let from = replica_set[1];
    let to = machine.free();
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    machine.promote_learner();
    assert_eq!(machine.route().leaving(2), Some(from));
    machine.reconcile();
    machine.remove(from);
    let route = machine.route();
    assert_eq!((route.primary, route.epoch), (Some(replica_set[0]), PrimaryEpoch(1)));
    assert!(route.moving.is_none() && route.in_sync.contains(&to));
}

#[test]
fn canceled_move_keeps_new_replica_if_another_was_lost() {
    let (mut machine, Move { to, .. }) = moving(3, 2);
    machine.reconcile();
    machine.promote_learner();
    let route = machine.route();
    let backup = route.others(to).find(|&replica| route.primary != Some(replica));
    machine.remove(backup.expect("the shard has a backup"));
    machine.place(PlacementAction::Cancel);
    assert_eq!(machine.route().moving, None, "{:?}", machine.route());
    assert!(machine.route().in_sync.contains(&to));
}

#[test]
fn a_new_primary_that_cannot_reach_the_old_one_ends_the_move() {
    let (mut machine, Move { from, to }) = moving(3, 1);
    machine.reconcile();
    machine.promote_learner();
    machine.reconcile();
    assert_eq!(machine.route().primary, Some(to));
    machine.apply(Command::ReplacePrimary(machine.change(&[], &[from]))).unwrap();
    assert_eq!((machine.route().primary, machine.route().moving), (Some(from), None));
}

#[test]
fn impossible_placement_is_skipped() {
    let (mut machine, replica_set) = Machine::with_job(4, 2);
    let free = machine.free();
    let from = replica_set[0];
    let impossible = [
        PlacementAction::Move(Move { from, to: replica_set[1] }),
        PlacementAction::Move(Move { from: free, to: free }),
        PlacementAction::Move(Move { from, to: server(9, 9) }),
        PlacementAction::Promote(from),
        PlacementAction::Promote(free),
        PlacementAction::Cancel,
    ];
    for action in impossible {
        let before = machine.route();
        assert_eq!(machine.try_place(action), Ok(Reply::Placed(0)), "{action:?}");
        assert_eq!(machine.route(), before);
    }
    machine.place(PlacementAction::Move(Move { from, to: free }));
    let again = machine.try_place(PlacementAction::Move(Move { from: replica_set[1], to: free }));
    assert_eq!(again, Ok(Reply::Placed(0)), "one move at a time");
    let stale = Placement {
        job: JOB,
        shard: SHARD,
        epoch: PrimaryEpoch(1),
        set_version: 1,
        action: PlacementAction::Cancel,
        reason: String::new(),
    };
    assert_eq!(machine.apply(Command::Place(vec![stale])), Ok(Reply::Placed(0)));
}

#[test]
fn promotion_transfers_no_data() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    machine.place(PlacementAction::Promote(replica_set[1]));
    let route = machine.route();
    assert_eq!((route.primary, route.epoch), (Some(replica_set[1]), PrimaryEpoch(2)));
    assert_eq!((route.in_sync.len(), route.learner, route.moving), (2, None, None));
}

#[test]
fn primary_failure_during_transfer_requeues_the_move() {
    // A backup is moving, and the primary dies during the transfer.
    let (mut machine, replica_set) = Machine::with_job(4, 3);
    let from = replica_set[1];
    let to = machine.free();
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    assert_eq!(machine.step(), Some(MoveStep::Copying));
    machine.mark_dead(replica_set[0]);
    assert_eq!(machine.step(), Some(MoveStep::Queued));
    assert_ne!(machine.route().primary, Some(replica_set[0]));
    // The next primary restarts the transfer, even though the shard is under-replicated.
    machine.reconcile();
    assert_eq!((machine.step(), machine.route().learner), (Some(MoveStep::Copying), Some(to)));
}

#[test]
fn destination_restart_aborts_move_and_keeps_old_replica() {
    for steps in 0..4 {
        let (mut machine, Move { from, to }) = moving_after(steps);
        machine.restart(to);
        let route = machine.route();
        assert_eq!((route.moving, route.learner), (None, None), "{steps}: {route:?}");
        assert!(route.in_sync.contains(&from) && route.in_sync.len() == 2, "{steps}: {route:?}");
        assert!(machine.event_texts(0).iter().any(|text| text.contains("aborted")));
    }
}

#[test]
fn source_restart_ends_move_and_shard_is_re_replicated() {
    for steps in 0..4 {
        let (mut machine, Move { from, to }) = moving_after(steps);
        machine.restart(from);
        assert_eq!(machine.route().moving, None);
        machine.reconcile();
        if machine.route().learner.is_some() {
            machine.promote_learner();
        }
        let route = machine.route();
        assert!(!route.in_sync.contains(&from) && route.in_sync.len() == 2, "{steps}: {route:?}");
        assert!(steps < 2 || route.in_sync.contains(&to), "{steps}: {route:?}");
    }
}

#[test]
fn old_replica_stays_until_shard_is_fully_replicated() {
    let (mut machine, Move { from, to }) = moving(4, 2);
    let other = machine.route().others(from).next().unwrap();
    machine.reconcile();
    machine.promote_learner();
    machine.mark_dead(other);
    machine.remove(other);
    machine.reconcile();
    let route = machine.route();
    assert_eq!((route.primary, route.leaving(2)), (Some(to), None), "{route:?}");
    machine.reconcile();
    machine.promote_learner();
    assert_eq!(machine.route().leaving(2), Some(from));
    machine.remove(from);
    assert_eq!((machine.route().in_sync.len(), machine.route().moving), (2, None));
}

#[test]
fn move_can_be_canceled_only_before_promotion() {
    let (mut machine, Move { from, to }) = moving(3, 2);
    machine.place(PlacementAction::Cancel);
    assert_eq!(machine.route().moving, None, "queued");
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    machine.place(PlacementAction::Cancel);
    assert_eq!((machine.route().moving, machine.route().learner), (None, None), "copying");
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    machine.promote_learner();
    machine.place(PlacementAction::Cancel);
    assert_eq!(machine.route().leaving(2), Some(to), "the new replica leaves by a reverse move");
    assert_eq!(
        machine.try_place(PlacementAction::Cancel),
        Ok(Reply::Placed(0)),
        "a second cancellation is skipped"
    );
    machine.reconcile();
    assert_eq!(machine.route().primary, Some(from));
    machine.remove(to);
    assert_eq!(machine.route().moving, None);
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    machine.promote_learner();
    machine.reconcile();
    assert_eq!(machine.try_place(PlacementAction::Cancel), Ok(Reply::Placed(0)), "promoted");
}

#[test]
fn repeated_cancellations_in_old_logs_replay_unchanged() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let from = replica_set[1];
    let to = machine.free();
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    machine.promote_learner();
    for moving in [Move { from: to, to: from }, Move { from, to }] {
        machine.place(PlacementAction::Cancel);
        assert_eq!(machine.route().moving, Some(moving));
    }
}

#[test]
fn lagging_destination_aborts_its_move() {
    let (mut machine, Move { from, to }) = moving(3, 2);
    machine.reconcile();
    machine.remove(to);
    assert_eq!((machine.route().moving, machine.route().learner), (None, None));
    machine.place(PlacementAction::Move(Move { from, to }));
    machine.reconcile();
    machine.promote_learner();
    machine.remove(to);
    assert_eq!(machine.route().moving, None);
}

#[test]
fn cordoned_server_receives_no_replicas() {
    let (mut machine, Move { from, to }) = moving(3, 2);
    machine.reconcile();
    machine.apply(Command::Admit(to.node, Admission::Cordoned)).unwrap();
    assert_eq!((machine.route().moving, machine.route().learner), (None, None));
    assert_eq!(machine.try_place(PlacementAction::Move(Move { from, to })), Ok(Reply::Placed(0)));
    machine.apply(Command::CreateJob(job_spec("other", 8, 2))).unwrap();
    let other = &machine.state.cluster().job(JobId(2)).unwrap().view;
    assert!(other.shards.iter().all(|route| !route.in_sync.contains(&to)));
    let tight = machine.apply(Command::CreateJob(job_spec("tight", 8, 3)));
    let Err(Rejection::RetryLater(problem)) = tight else { panic!("{tight:?}") };
    let name = machine.state.cluster().name(to);
    assert!(
        problem.contains("there are 2; add servers or use fewer replicas; cordoned or drained: "),
        "{problem}"
    );
    assert!(problem.contains(&name), "{problem}");
    // The cordon survives a restart.
    let to = machine.restart(to);
    assert!(!machine.state.cluster().accepts_replicas(to));
    machine.apply(Command::Admit(to.node, Admission::Open)).unwrap();
    machine.place(PlacementAction::Move(Move { from, to }));
}

#[test]
fn drained_server_is_emptied_and_removable_once_dead() {
    let mut machine = Machine::default();
    let servers: Vec<_> = (0..4).map(|number| machine.register(number)).collect();
    machine.apply(Command::CreateJob(job_spec("ctr", 12, 2))).unwrap();
    let drained = servers[1];
    machine.apply(Command::Admit(drained.node, Admission::Draining)).unwrap();
    assert!(matches!(
        machine.apply(Command::RemoveNode(drained.node)),
        Err(Rejection::FailedPrecondition(problem)) if problem.contains("drain")
    ));
    let has_replicas = |machine: &Machine| machine.state.cluster().has_replicas(drained);
    let mut rounds = 0;
    while has_replicas(&machine) {
        rounds += 1;
        assert!(rounds < 100, "the drain did not finish");
        machine.reconcile();
        let routes: Vec<_> = machine
            .state
            .cluster()
            .routes()
            .map(|(_, shard, _, route)| (shard, route.clone()))
            .collect();
        let in_flight = routes.iter().filter(|(_, route)| route.learner.is_some()).count();
        assert!(in_flight <= LIMITS.moves);
        for (shard, route) in routes {
            let change = InSyncChange {
                add: route.learner.into_iter().collect(),
                remove: route.leaving(2).into_iter().collect(),
                ..change_of(shard, &route)
            };
            machine.apply(Command::ChangeInSync(change)).unwrap();
        }
    }
    let routes = machine.state.cluster().routes();
    assert!(
        routes
            .into_iter()
            .all(|(_, _, _, route)| route.in_sync.len() == 2 && route.moving.is_none())
    );
    // The other servers share its replicas evenly.
    let mut replica_counts: BTreeMap<ServerRef, u32> = BTreeMap::new();
    for (_, _, _, route) in machine.state.cluster().routes() {
        route.in_sync.iter().for_each(|replica| *replica_counts.entry(*replica).or_default() += 1);
    }
    assert!(replica_counts.values().all(|&count| count == 8), "{replica_counts:?}");
    let alive = machine.apply(Command::RemoveNode(drained.node));
    assert!(matches!(alive, Err(Rejection::FailedPrecondition(_))));
    machine.mark_dead(drained);
    assert_eq!(machine.apply(Command::RemoveNode(drained.node)), Ok(Reply::Done));
    assert!(!machine.state.cluster().nodes.contains_key(&drained.node));
}

#[test]
fn drain_waits_for_a_destination_and_can_be_canceled() {
    let (mut machine, replica_set) = Machine::with_job(2, 2);
    machine.apply(Command::Admit(replica_set[0].node, Admission::Draining)).unwrap();
    machine.reconcile();
    assert_eq!(machine.route().moving, None);
    machine.register(7);
    machine.apply(Command::Place(evacuations(machine.state.cluster(), &BTreeMap::new()))).unwrap();
    assert_eq!(machine.step(), Some(MoveStep::Queued));
    machine.apply(Command::Admit(replica_set[0].node, Admission::Open)).unwrap();
    assert_eq!(machine.route().moving, None);
}

#[test]
fn drain_picks_another_destination_after_a_failed_transfer() {
    let (mut machine, replica_set) = Machine::with_job(3, 1);
    machine.apply(Command::Admit(replica_set[0].node, Admission::Draining)).unwrap();
    let to = |machine: &Machine, tried: Option<ServerRef>| {
        let tried = tried.into_iter().map(|server| ((JOB, SHARD), server)).collect();
        match evacuations(machine.state.cluster(), &tried)[..] {
            [Placement { action: PlacementAction::Move(moving), .. }] => moving.to,
            ref other => panic!("{other:?}"),
        }
    };
    let first = to(&machine, None);
    assert_ne!(to(&machine, Some(first)), first, "the primary cannot reach it, or it is too slow");
}

#[test]
fn events_report_failover_and_re_replication() {
    let (mut machine, replica_set) = Machine::with_job(3, 2);
    let created = "job ctr created; replicas per server: ";
    let event_texts = machine.event_texts(0);
    assert!(event_texts.iter().any(|text| text.starts_with(created)), "{event_texts:?}");
    let version = machine.state.cluster().version;
    let free = machine.free();
    let successor = replica_set[1];
    machine.mark_dead(replica_set[0]);
    machine.reconcile();
    let name = |server| machine.state.cluster().name(server);
    let event_texts = machine.event_texts(version);
    let promoted = format!(
        "failed over 1 shard(s) to the in-sync replicas with the fewest primaries: {} (1)",
        name(successor)
    );
    assert!(event_texts.contains(&promoted.as_str()), "{event_texts:?}");
    let re_replicated =
        format!("to the servers with free capacity and the fewest replicas: {} (1)", name(free));
    assert!(event_texts.iter().any(|text| text.ends_with(&re_replicated)), "{event_texts:?}");
}

#[test]
fn servers_exchanging_shards_send_and_receive_concurrently() {
    let mut machine = Machine::default();
    let servers = [machine.register(0), machine.register(1)];
    machine.apply(Command::CreateJob(job_spec("ctr", 4, 1))).unwrap();
    let view = machine.state.cluster().job(JOB).unwrap().view.clone();
    let exchanged = (0..).map(ShardId).zip(&view.shards).map(|(shard, route)| {
        let from = route.primary.unwrap();
        let to = servers.into_iter().find(|&other| other != from).unwrap();
        let action = PlacementAction::Move(Move { from, to });
        let epoch = route.epoch;
        let set_version = route.set_version;
        Placement { job: JOB, shard, epoch, set_version, action, reason: "a test".into() }
    });
    assert_eq!(machine.apply(Command::Place(exchanged.collect())), Ok(Reply::Placed(4)));
    let one_transfer = Limits { transfers_per_server: 1, moves: 4 };
    let cluster = machine.state.cluster();
    let planned =
        learners::plan(cluster, &BTreeMap::new(), one_transfer, &mut ClusterHeadroom::default());
    let receivers: BTreeSet<_> = planned.iter().map(|one| one.server).collect();
    assert_eq!((planned.len(), receivers), (2, BTreeSet::from(servers)), "{planned:?}");
}

#[test]
fn drain_keeps_its_deadline_until_it_is_canceled() {
    let mut machine = Machine::default();
    let node = machine.register(0).node;
    machine.state.advance_time(1000);
    let mut after = |command| {
        machine.apply(command).unwrap();
        let view = &machine.state.cluster().nodes[&node].view;
        (view.admission, view.drain_deadline_ms)
    };
    assert_eq!(after(Command::DrainWithin(node, 500)), (Admission::Draining, Some(1500)));
    assert_eq!(after(Command::Admit(node, Admission::Draining)).1, Some(1500));
    assert_eq!(after(Command::DrainWithin(node, u64::MAX)).1, Some(u64::MAX));
    assert_eq!(after(Command::Admit(node, Admission::Open)), (Admission::Open, None));
}

#[test]
fn transfers_do_not_wait_for_those_of_a_lower_priority() {
    let mut machine = Machine::default();
    let [first, second] = [machine.register(0), machine.register(1)];
    machine.apply(Command::CreateJob(job_spec("ctr", 12, 1))).unwrap();
    machine.apply(Command::Admit(second.node, Admission::Cordoned)).unwrap();
    let spare = machine.register(2);
    let senders = |machine: &Machine| -> Vec<ServerRef> {
        let routes = machine.state.cluster().routes().map(|(.., route)| route);
        routes.filter(|route| route.learner == Some(spare)).filter_map(|one| one.primary).collect()
    };
    machine.apply(Command::Admit(first.node, Admission::Draining)).unwrap();
    machine.reconcile();
    assert_eq!(senders(&machine), [first; 2]);
    machine.apply(Command::Admit(second.node, Admission::Draining)).unwrap();
    machine.reconcile();
    assert_eq!(senders(&machine), [first; 2], "the destination is at its limit");
    machine.apply(Command::DrainWithin(second.node, 1000)).unwrap();
    machine.reconcile();
    let mut senders = senders(&machine);
    senders.sort();
    assert_eq!(senders, [first, first, second, second]);
}

#[test]
fn slow_server_loses_its_primary_and_if_possible_its_backup() {
    for replicas in [2, 3] {
        let (mut machine, replica_set) = Machine::with_job(3, replicas);
        let slow = replica_set[0];
        machine.apply(Command::MarkSlow(vec![slow])).unwrap();
        let promotions = crate::leader::slow_servers::promotions(machine.state.cluster());
        assert_eq!(machine.apply(Command::Place(promotions)), Ok(Reply::Placed(1)));
        assert_ne!(machine.route().primary, Some(slow));
        machine.reconcile();
        let route = machine.route();
        assert_eq!(route.in_sync.len(), replicas as usize);
        assert_eq!(route.moving.map(|moving| moving.from), (replicas == 2).then_some(slow));
    }
}

#[test]
fn few_servers_are_slow_until_they_restart_or_are_uncordoned() {
    let (mut machine, servers) = Machine::with_job(3, 3);
    let is_slow = |machine: &Machine, server| machine.state.cluster().is_slow(server);
    machine.apply(Command::MarkSlow(servers.clone())).unwrap();
    assert!(is_slow(&machine, servers[0]) && !is_slow(&machine, servers[1]));
    machine.apply(Command::Admit(servers[0].node, Admission::Open)).unwrap();
    machine.apply(Command::MarkSlow(vec![servers[1]])).unwrap();
    assert!(!is_slow(&machine, servers[0]) && is_slow(&machine, servers[1]));
    let restarted = machine.restart(servers[1]);
    machine.apply(Command::MarkSlow(vec![servers[1]])).unwrap();
    assert!(!is_slow(&machine, restarted));
}

#[test]
fn recovered_server_gets_its_share_of_the_shards() {
    let (mut machine, replica_set) = Machine::with_job(12, 2);
    let slow = replica_set[0];
    let liveness = Mutex::new(Liveness::new(Instant::now()));
    machine.apply(Command::MarkSlow(vec![slow])).unwrap();
    machine.apply(Command::CreateJob(job_spec("wide", 64, 2))).unwrap();
    assert_eq!(balance::refill(machine.state.cluster(), &liveness, slow), []);
    machine.apply(Command::ClearSlow(slow)).unwrap();
    let placements = balance::refill(machine.state.cluster(), &liveness, slow);
    machine.apply(Command::Place(placements)).unwrap();
    let moves = machine.state.cluster().routes().filter_map(|(.., route)| route.moving);
    let destinations = Vec::from_iter(moves.map(|moving| moving.to));
    assert!((7..=11).contains(&destinations.len()), "{destinations:?}");
    assert!(destinations.iter().all(|&to| to == slow));
}

#[test]
fn recovery_cancels_queued_moves_but_not_a_drain() {
    for admission in [Admission::Open, Admission::Draining] {
        let (mut machine, replica_set) = Machine::with_job(3, 2);
        let slow = replica_set[1];
        machine.apply(Command::Admit(slow.node, admission)).unwrap();
        machine.apply(Command::MarkSlow(vec![slow])).unwrap();
        let placements = evacuations(machine.state.cluster(), &BTreeMap::new());
        assert_eq!(machine.apply(Command::Place(placements)), Ok(Reply::Placed(1)));
        machine.apply(Command::ClearSlow(slow)).unwrap();
        assert!(!machine.state.cluster().is_slow(slow));
        assert_eq!(machine.route().moving.is_some(), admission == Admission::Draining);
    }
}
