//! Tests the pipeline on a slow network: how many requests are in flight, and that reordering does
//! not affect the rows.

use std::time::Duration;

use downpour_chaos_tests::proxy::Proxy;
use downpour_engine::Error;

use crate::support::{Counts, TestCluster, ones, push_ones};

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

#[test]
fn next_step_starts_before_a_deferred_push() {
    let cluster = TestCluster::start_with(1, &[]);
    let counts = Counts::open(&cluster.cluster, "deferred");
    let mut steps = counts.start_on((0..3).map(|_| vec![7]), 2);
    let mut first = steps.next().unwrap().unwrap();
    let gradients = ones(&mut first);
    let first = first.defer_push().unwrap();

    let mut second = steps.next().unwrap().unwrap();
    assert_eq!(*second.rows[0].values, [0.0]);
    first.push(None, gradients, Vec::new()).unwrap();
    let gradients = ones(&mut second);
    let second = second.defer_push().unwrap();

    let third = steps.next().unwrap().unwrap();
    assert_eq!(*third.rows[0].values, [-1.0]);
    let rejected = second.push(Some(f64::NAN), gradients, Vec::new());
    assert!(matches!(rejected, Err(Error::NonFinite(_))));
    push_ones(third);
    assert!(steps.next().unwrap().is_none());
    assert_eq!(counts.values([7]), [-2.0]);
    assert_eq!(counts.job.trained_steps().unwrap(), 2);
    counts.finish();
}
