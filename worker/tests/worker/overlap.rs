//! Tests the pipeline on a slow network: how many requests are in flight, and that reordering does
//! not affect the rows.

use std::collections::BTreeMap;
use std::time::Duration;

use downpour::{Features, Init, Paths, Sgd, Table};
use downpour_chaos_tests::proxy::Proxy;
use tch::Kind;

use crate::support::{TestCluster, floats};

const DEPTH: usize = 8;

/// Trains 40 steps of 3 keys each, drawn from 0..10, while the proxy delays responses until
/// `min_in_flight` requests are in flight. Returns the maximum number in flight.
fn train(
    cluster: &TestCluster,
    proxy: &Proxy,
    name: &str,
    in_order: bool,
    min_in_flight: usize,
) -> usize {
    let keys: Vec<u64> = (0..120).map(|i| i * i % 10).collect();
    let lines: String = keys.iter().map(|key| format!("{key},0\n")).collect();
    let data = cluster.file("keys.csv", &format!("a,y\n{lines}"));
    let job = cluster.cluster.job(name).shards(4).open().unwrap();
    let table = Table::dim(2).optimizer(Sgd::lr(1.0)).init(Init::Zeros);
    let table = job.table("t", table).unwrap();
    let features = Features::new().one("a", &table).raw().label("y");
    proxy.withhold_responses_until(min_in_flight);
    let train = job
        .train(Paths::new([data]), features)
        .batch_size(3)
        .pipeline_depth(DEPTH)
        .in_order(in_order);
    let mut steps = train.start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        let loss = step.embedding("a").sum(Kind::Float);
        step.backward(&loss).unwrap().push().unwrap();
    }
    let most = proxy.peak_in_flight();
    let mut wanted = BTreeMap::new();
    for key in keys {
        *wanted.entry(key).or_insert(0.0) -= 1.0;
    }
    let unique: Vec<u64> = wanted.keys().copied().collect();
    let rows = floats(&job.rows(&table, &unique).unwrap());
    let wanted: Vec<f32> = wanted.values().flat_map(|&value| [value; 2]).collect();
    assert_eq!(rows, wanted, "with SGD at rate 1, a row is minus its number of occurrences");
    job.finish().unwrap();
    most
}

#[test]
#[ignore = "slow"]
fn steps_overlap_on_slow_network_unless_in_order() {
    let proxy = Proxy::start("127.0.0.1:0", Duration::from_millis(2)).unwrap();
    let cluster = TestCluster::start_with(1, &["--advertise", &proxy.address().to_string()]);
    proxy.forward_to(cluster.processes.servers[0].address());
    // The proxy responds only once the pulls of all open steps have arrived, so the test finishes
    // only if they overlap.
    assert!(train(&cluster, &proxy, "overlapping", false, DEPTH) >= DEPTH);
    // Only one pull or push is in flight, and it sends one message per lane.
    const LANES: usize = 2;
    assert!(train(&cluster, &proxy, "in-order", true, 1) <= LANES);
}
