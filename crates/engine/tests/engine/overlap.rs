//! Tests the pipeline on a slow network: how many requests are in flight, and that reordering does
//! not affect the rows.

use std::time::Duration;

use downpour_chaos_tests::proxy::Proxy;

use crate::support::{Counts, TestCluster, push_ones};

const DEPTH: usize = 8;

#[test]
#[ignore = "slow"]
fn steps_overlap_on_a_slow_network() {
    let proxy = Proxy::start("127.0.0.1:0", Duration::from_millis(2)).unwrap();
    let cluster = TestCluster::start_with(1, &["--advertise", &proxy.address().to_string()]);
    proxy.forward_to(cluster.processes.servers[0].address());
    // There are 40 steps of 3 different keys, and the steps share their keys.
    let batches = (0..40).map(|step| Vec::from_iter((0..3).map(|row| (3 * step + row) % 10)));
    let counts = Counts::open(&cluster.cluster, "overlapping");
    // The proxy responds only once the pulls of all open steps have arrived, so the test finishes
    // only if they overlap. A loop on files would first wait for the shards' marks.
    proxy.withhold_responses_until(DEPTH);
    let mut steps = counts.start_on(batches, DEPTH);
    while let Some(step) = steps.next().unwrap() {
        push_ones(step);
    }
    assert!(proxy.peak_in_flight() >= DEPTH);
    assert_eq!(counts.values(0..10), [-12.0; 10]);
    counts.finish();
}
