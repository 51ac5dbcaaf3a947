use proptest::prelude::*;

use super::*;
use crate::cluster::capacity::Space;
use crate::id::Incarnation;

const OPTIONS: Options =
    Options { start: 1.1, goal: 1.05, steps_max: 1000, promotions_only: false };

fn server(node: u32) -> ServerRef {
    ServerRef { node: NodeId(node), incarnation: Incarnation(u64::from(node) + 100) }
}

fn open(node: u32) -> Server {
    let server = server(node);
    let zone = String::new();
    let headroom = Headroom::default();
    Server {
        server,
        zone,
        open: true,
        draining: false,
        slow: false,
        cores: 0,
        capacity: 0,
        headroom,
    }
}

/// Returns a shard whose traffic is rows of 16 floats that are pulled and then pushed.
fn shard(number: u32, hosts: &[u32], rows: f64, bytes: u64) -> Shard {
    let traffic = Traffic { rows, bytes: 64.0 * rows };
    Shard {
        job: JobId(1),
        shard: ShardId(number),
        primary: server(hosts[0]),
        replicas: hosts.iter().map(|node| server(*node)).collect(),
        size: ReplicaSize { bytes, rows: bytes / 512, row_bytes: bytes, fixed_bytes: 0 },
        pulls: traffic,
        pushes: traffic,
        settled: true,
    }
}

/// Returns the shards after applying `steps`.
fn applied(shards: &[Shard], steps: &[Step]) -> Vec<Shard> {
    let mut shards = shards.to_vec();
    for step in steps {
        let shard = &mut shards[step.shard];
        match step.change {
            Change::Promote(to) => {
                assert!(shard.replicas.contains(&to) && shard.primary != to);
                shard.primary = to;
            }
            Change::Move(Move { from, to }) => {
                assert!(shard.replicas.iter().all(|host| host.node != to.node));
                let at = shard
                    .replicas
                    .iter()
                    .position(|one| *one == from)
                    .expect("the source has a replica");
                shard.replicas[at] = to;
                if shard.primary == from {
                    shard.primary = to;
                }
            }
        }
    }
    shards
}

fn objective(servers: &[Server], shards: &[Shard]) -> f64 {
    let planner = Planner::new(servers, shards);
    planner.loads.iter().zip(&planner.fair_shares).map(|(load, part)| load.cost(*part)).sum()
}

fn rows_of(servers: &[Server], shards: &[Shard]) -> f64 {
    let led = |server: &Server| {
        let led = shards.iter().filter(|shard| shard.primary == server.server);
        led.map(|shard| shard.pushes.rows).sum::<f64>()
    };
    let rows: Vec<f64> = servers.iter().map(led).collect();
    let mean = rows.iter().sum::<f64>() / rows.len() as f64;
    rows.into_iter().fold(0.0, f64::max) / mean
}

/// Returns 4 servers and 64 shards. Eight shards carry 60% of the rows and are on the first server,
/// along with `neighbors` others. The rest are spread evenly.
fn hot(replicas: u32, neighbors: u32) -> (Vec<Server>, Vec<Shard>) {
    let servers: Vec<_> = (1..=4).map(open).collect();
    let shards = (0..64).map(|number| {
        let first = if number < 8 + neighbors { 1 } else { number % 3 + 2 };
        let hosts: Vec<u32> = (0..replicas)
            .map(|replica| (first - 1 + replica * (1 + number / 4 % 3)) % 4 + 1)
            .collect();
        let rows = if number < 8 { 0.6 / 8.0 } else { 0.4 / 56.0 };
        shard(number, &hosts, rows * 1e6, 1 << 25)
    });
    (servers, shards.collect())
}

#[test]
fn hot_shards_are_spread_in_twelve_moves_and_stay() {
    for (replicas, neighbors) in [(1, 4), (1, 8), (1, 14), (2, 8), (2, 14)] {
        let (servers, shards) = hot(replicas, neighbors);
        assert!(rows_of(&servers, &shards) >= 1.8);
        let Plan { steps, after, .. } = plan(&servers, &shards, OPTIONS);
        let shards = applied(&shards, &steps);
        // The work of backups counts too.
        let work = after.iter().copied().fold(0.0, f64::max);
        let worst = if replicas == 1 { rows_of(&servers, &shards) } else { work };
        let found = format!("{replicas}, {neighbors}: {} steps to {worst}: {after:?}", steps.len());
        assert!(steps.len() <= 12 && worst <= 1.15, "{found}");
        assert_eq!(plan(&servers, &shards, OPTIONS).steps, [], "{found}");
        // Measurement noise must not trigger more moves.
        let noisy = shards.iter().enumerate().map(|(number, shard)| {
            let noise = 0.95 + (number * 7 % 11) as f64 / 100.0;
            let Traffic { rows, bytes } = shard.pushes;
            let traffic = Traffic { rows: noise * rows, bytes: noise * bytes };
            Shard { pulls: traffic, pushes: traffic, ..shard.clone() }
        });
        let noisy: Vec<_> = noisy.collect();
        let automatic = Options { start: 1.15, ..OPTIONS };
        assert_eq!(plan(&servers, &noisy, automatic).steps, [], "{found}");
    }
}

#[test]
fn full_link_is_relieved_although_the_work_is_even() {
    let servers: Vec<_> = (1..=2).map(open).collect();
    let shards = Vec::from_iter((0..32).map(|number| {
        let rows = Traffic { rows: 1000.0, bytes: 8000.0 };
        let dense = Traffic { rows: 0.0, bytes: rows.work() };
        let pulls = if number < 16 { dense } else { rows };
        Shard { pulls, ..shard(number, &[1 + number / 16], 0.0, 1 << 20) }
    }));
    let shards = applied(&shards, &plan(&servers, &shards, OPTIONS).steps);
    let stayed = shards[..16].iter().filter(|shard| shard.primary == server(1)).count();
    assert!((6..=10).contains(&stayed), "{stayed}");
}

#[test]
fn primaries_are_spread_by_promotion_after_failover() {
    let servers: Vec<_> = (1..=3).map(open).collect();
    let shards: Vec<_> =
        (0..24).map(|number| shard(number, &[1, 2 + number % 2], 1000.0, 1 << 20)).collect();
    let options = Options { promotions_only: true, ..OPTIONS };
    let Plan { steps, before, after, .. } = plan(&servers, &shards, options);
    assert!(
        !steps.is_empty() && steps.iter().all(|step| matches!(step.change, Change::Promote(_)))
    );
    assert!(before[0] > 2.0 && after.iter().all(|work| *work < 1.1), "{before:?} {after:?}");
}

#[test]
fn new_server_gets_its_share_of_an_idle_job() {
    let servers: Vec<_> = (1..=3).map(open).collect();
    let shards: Vec<_> = (0..24)
        .map(|number| shard(number, &[1 + number % 2, 2 - number % 2], 0.0, 1 << 20))
        .collect();
    let mut after = shards;
    for _ in 0..3 {
        let Plan { steps, .. } = plan(&servers, &after, OPTIONS);
        after = applied(&after, &steps);
    }
    assert_eq!(plan(&servers, &after, OPTIONS).steps, []);
    let replica_count =
        |node| after.iter().filter(|shard| shard.replicas.contains(&server(node))).count();
    assert!((10..=18).contains(&replica_count(3)), "{}", replica_count(3));
}

/// A server of a heterogeneous cluster: zone, open, draining, cores, capacity and headroom (0 if
/// not reported).
type Mixed = (u8, bool, bool, u32, u64, u64);

fn mixed() -> impl Strategy<Value = Vec<Server>> {
    let one =
        (0u8..3, prop::bool::weighted(0.8), prop::bool::weighted(0.2), 0u32..5, 0u64..3, 0u64..5);
    prop::collection::vec(one, 2..7).prop_map(|servers| {
        let server =
            |(node, (zone, open, draining, cores, capacity, headroom)): (u32, Mixed)| Server {
                zone: format!("zone-{zone}"),
                open: open && !draining,
                draining,
                cores,
                capacity: capacity << 26,
                headroom: Headroom::whole((headroom > 0).then_some(headroom << 24)),
                ..self::open(node)
            };
        (1..).zip(servers).map(server).collect()
    })
}

fn any_shards() -> impl Strategy<Value = Vec<(u32, usize, usize, u64, bool)>> {
    let one = (0u32..1000, any::<usize>(), 1usize..=3, 0u64..1 << 24, prop::bool::weighted(0.9));
    prop::collection::vec(one, 1..50)
}

fn placed(servers: &[Server], shards: &[(u32, usize, usize, u64, bool)]) -> Vec<Shard> {
    let count = servers.len();
    let shard = |(number, (rows, first, replica_count, bytes, settled)): (
        u32,
        &(u32, usize, usize, u64, bool),
    )| {
        let hosts: Vec<u32> = (0..(*replica_count).min(count))
            .map(|replica| ((first % count + replica) % count) as u32 + 1)
            .collect();
        Shard { settled: *settled, ..shard(number, &hosts, f64::from(*rows), *bytes) }
    };
    (0..).zip(shards).map(shard).collect()
}

/// Returns the servers with their remaining headroom after `steps`.
fn after_steps(servers: &[Server], shards: &[Shard], steps: &[Step]) -> Vec<Server> {
    let mut servers = servers.to_vec();
    for step in steps {
        if let Change::Move(Move { to, .. }) = step.change {
            let to = servers.iter_mut().find(|one| one.server == to).expect("listed");
            assert!(to.headroom.fits(shards[step.shard].size));
            to.headroom.take(shards[step.shard].size);
        }
    }
    servers
}

fn check_replicas(shards: &[Shard]) -> Result<(), TestCaseError> {
    for shard in shards {
        let mut nodes: Vec<_> = shard.replicas.iter().map(|host| host.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        prop_assert_eq!(nodes.len(), shard.replicas.len());
        prop_assert!(shard.replicas.contains(&shard.primary));
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn plans_keep_invariants_and_converge(
        servers in mixed(),
        shards in any_shards(),
    ) {
        let shards = placed(&servers, &shards);
        let Plan { steps, .. } = plan(&servers, &shards, OPTIONS);
        let mut touched: Vec<_> = steps.iter().map(|step| step.shard).collect();
        touched.sort_unstable();
        prop_assert!(touched.windows(2).all(|pair| pair[0] != pair[1]), "each shard is changed at most once");
        let find = |one: ServerRef| servers.iter().find(|server| server.server == one).unwrap();
        let highest = |shards: &[Shard]| Planner::new(&servers, shards).highest;
        let mut now = shards.clone();
        for step in &steps {
            let next = applied(&now, std::slice::from_ref(step));
            prop_assert!(objective(&servers, &next) < objective(&servers, &now));
            prop_assert!(highest(&next) <= highest(&shards) + 1e-9);
            prop_assert!(shards[step.shard].settled);
            let to = match step.change { Change::Promote(to) | Change::Move(Move { to, .. }) => to };
            prop_assert!(find(to).open);
            if let Change::Move(moving) = step.change {
                let others = now[step.shard].replicas.iter().map(|one| find(*one));
                let others = others.filter(|one| one.server != moving.from && !one.draining);
                let zones: Vec<_> = others.map(|one| &one.zone).collect();
                let neighbors = |one: ServerRef| zones.iter().filter(|zone| **zone == &find(one).zone).count();
                prop_assert!(neighbors(to) <= neighbors(moving.from), "replicas stay in different zones");
            }
            now = next;
        }
        check_replicas(&now)?;
        // Each plan lowers the objective, until no step remains.
        let mut left = 100;
        let mut servers = after_steps(&servers, &shards, &steps);
        loop {
            let Plan { steps, .. } = plan(&servers, &now, OPTIONS);
            if steps.is_empty() {
                break;
            }
            left -= 1;
            prop_assert!(left > 0, "planning does not converge");
            (servers, now) = (after_steps(&servers, &now, &steps), applied(&now, &steps));
        }
    }

    #[test]
    fn draining_server_is_emptied_as_far_as_possible(
        servers in mixed(),
        shards in any_shards(),
    ) {
        let shards = placed(&servers, &shards);
        let Plan { steps, stuck, after, .. } = evacuate(&servers, &shards, &BTreeMap::new());
        after_steps(&servers, &shards, &steps);
        let now = applied(&shards, &steps);
        check_replicas(&now)?;
        let leaving: Vec<_> = servers.iter().filter(|one| one.draining).map(|one| one.server).collect();
        let left = now.iter().flat_map(|shard| &shard.replicas).filter(|host| leaving.contains(host));
        prop_assert_eq!(left.count(), stuck);
        for step in &steps {
            let Change::Move(Move { from, to }) = step.change else { panic!("evacuation only moves replicas") };
            prop_assert!(leaving.contains(&from) && !leaving.contains(&to));
        }
        let negative = after.iter().any(|level| level.is_sign_negative());
        prop_assert!(!negative, "{:?}", after);
    }
}

#[test]
fn extreme_reported_values_are_tolerated() {
    let full = Server {
        capacity: u64::MAX,
        cores: u32::MAX,
        headroom: Headroom::whole(Some(0)),
        ..open(3)
    };
    let tiny = Server { capacity: 1, cores: 1, ..open(2) };
    let mut shards: Vec<Shard> = (0..4).map(|one| shard(one, &[1], 1.0, u64::MAX)).collect();
    let any = [f64::NAN, f64::INFINITY, -1.0, f64::MAX];
    for (shard, rate) in shards.iter_mut().zip(any) {
        shard.pulls = Traffic { rows: rate, bytes: rate };
    }
    let Plan { steps, before, after, .. } = plan(&[open(1), tiny, full.clone()], &shards, OPTIONS);
    assert!(before.iter().chain(&after).all(|level| level.is_finite()), "{before:?} {after:?}");
    for step in steps {
        assert!(matches!(step.change, Change::Move(Move { to, .. }) if to == server(2)));
    }
    shards.iter_mut().for_each(|shard| shard.pulls = Traffic::default());
    let Plan { steps, .. } = plan(&[open(1), open(2), full], &shards, OPTIONS);
    assert!(!steps.is_empty());
}

#[test]
fn server_is_not_assigned_more_than_its_headroom() {
    let shards: Vec<Shard> = (0..12).map(|one| shard(one, &[1], 100.0, 1 << 20)).collect();
    for (headroom, replica_count) in [(None, 6), (Some(1 << 22), 4), (Some((1 << 20) - 1), 0)] {
        let servers = [open(1), Server { headroom: Headroom::whole(headroom), ..open(2) }];
        let Plan { steps, .. } = plan(&servers, &shards, OPTIONS);
        let after = applied(&shards, &steps);
        let there = after.iter().filter(|shard| shard.replicas == [server(2)]).count();
        assert_eq!(there, replica_count, "with {headroom:?} bytes of headroom");
    }
}

#[test]
fn drain_fills_a_disk_with_shards_larger_than_memory() {
    let shards: Vec<Shard> = (0..12).map(|one| shard(one, &[1], 100.0, 1 << 30)).collect();
    let drained = Server { open: false, draining: true, ..open(1) };
    let without_disk = Server { headroom: Headroom::whole(Some(1 << 29)), ..open(2) };
    let space = Space { memory_bytes: 1 << 29, disk_bytes: 5 << 30 };
    let with_disk = Server { headroom: Headroom { bytes: None, space: Some(space) }, ..open(3) };
    let plan = evacuate(&[drained, without_disk, with_disk], &shards, &BTreeMap::new());
    let after = applied(&shards, &plan.steps);
    assert_eq!(after.iter().filter(|shard| shard.replicas == [server(3)]).count(), 3);
    assert_eq!((plan.stuck, plan.full), (9, true));
}

#[test]
fn server_with_twice_the_resources_gets_twice_the_load() {
    let small = Server { cores: 2, capacity: 1 << 30, ..open(1) };
    let large = Server { cores: 4, capacity: 2 << 30, ..open(2) };
    // A server that reports nothing counts as the mean, so the shares are 2, 4 and 3 ninths.
    let servers = [small, large, open(3)];
    for first in [1, 2, 3] {
        let shards: Vec<Shard> = (0..90).map(|one| shard(one, &[first], 100.0, 1 << 20)).collect();
        let Plan { steps, after, .. } = plan(&servers, &shards, OPTIONS);
        let now = applied(&shards, &steps);
        let led = |node| now.iter().filter(|shard| shard.primary == server(node)).count();
        let found = [led(1), led(2), led(3)];
        assert!(
            found.iter().zip([20, 40, 30]).all(|(led, part)| led.abs_diff(part) <= 2),
            "{found:?}"
        );
        assert!(after.iter().all(|level| (0.93..1.07).contains(level)), "{after:?}");
        assert_eq!(plan(&servers, &now, OPTIONS).steps, []);
    }
}

#[test]
fn work_counts_rows_bytes_pulls_and_pushes() {
    let few_wide = Traffic { rows: 1000.0, bytes: 1000.0 * 1920.0 };
    let many_narrow = Traffic { rows: 10_000.0, bytes: 10_000.0 * 76.8 };
    assert_eq!(few_wide.work(), many_narrow.work());
    // One server serves all pulls; the other has as many shards, but idle ones.
    let shards = (0..16).map(|number| {
        let pulls = if number < 8 { few_wide } else { Traffic::default() };
        Shard {
            pulls,
            pushes: Traffic::default(),
            ..shard(number, &[1 + number / 8], 0.0, 1 << 20)
        }
    });
    let shards: Vec<Shard> = shards.collect();
    let Plan { before, after, .. } = plan(&[open(1), open(2)], &shards, OPTIONS);
    assert!(before[0] > 1.8 && after[0] < 1.1, "{before:?} {after:?}");
}

#[test]
fn slow_server_is_used_if_a_drain_or_a_zone_needs_it() {
    let slow = Server { draining: true, slow: true, ..open(3) };
    let drained = Server { open: false, draining: true, ..open(2) };
    let shards = [shard(0, &[1, 2], 1.0, 1), shard(1, &[1, 3], 1.0, 1)];
    let plan = evacuate(&[open(1), drained, slow.clone()], &shards, &BTreeMap::new());
    assert_eq!((plan.steps.len(), plan.stuck), (1, 0));
    assert_eq!(applied(&shards, &plan.steps)[0].replicas, [server(1), server(3)]);
    let servers = [open(1), open(2), Server { zone: "other".into(), ..slow }];
    assert_eq!(evacuate(&servers, &shards, &BTreeMap::new()).steps, []);
}
