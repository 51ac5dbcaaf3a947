//! Tests how workers respond to operator actions: pausing the job, eviction, and a stop signal
//! before training starts.

use downpour_client::Coordinators;
use downpour_core::id::SessionId;
use downpour_local::testing::wait_for;
use rustix::process::Signal;

use crate::support::{SCHEMA, TestCluster, clicks};

const EVICTED: i32 = 76;

#[test]
fn workers_wait_while_paused_and_exit_when_evicted() {
    let cluster = TestCluster::start();
    let train = cluster.file("train.csv", &clicks(2_000));
    let schema = cluster.file("schema.toml", SCHEMA);
    let addresses = cluster.processes.coordinator_addresses();
    let text = format!(
        "train --coordinators {addresses} --job clicks --model deepfm --set model.hidden=[8] \
         --schema {schema} --train {train} --epochs 100000 --batch-size 20 --set job.shards=4 \
         train.pipeline_depth=2 train.log_every=250ms"
    );
    let arguments = text.split_whitespace().map(str::to_owned).collect();
    let mut worker = cluster.processes.run("worker", "downpour-worker", arguments).unwrap();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let coordinators = Coordinators::parse(&addresses).unwrap();
    let job = wait_for("the job exists", || {
        let cluster = runtime.block_on(coordinators.cluster()).ok()?;
        cluster.jobs.into_iter().find_map(|job| job.view).map(|view| view.job)
    });
    let job = downpour_core::id::JobId(job);
    // Returns the clock of the first log line that contains `words`.
    let step = |words: &str| {
        let log = std::fs::read_to_string(worker.log()).unwrap();
        let line = log.lines().find(|line| line.contains(words))?;
        let clock = line.rsplit("clock=").next()?.split_whitespace().next()?;
        clock.parse::<u64>().ok()
    };

    assert!(runtime.block_on(coordinators.pause_job(job, true)).unwrap());
    let paused_at =
        wait_for("the worker pauses", || step("the job is paused; waiting before the next step"));
    assert!(
        !runtime.block_on(coordinators.pause_job(job, true)).unwrap(),
        "pausing again changes nothing"
    );
    assert!(runtime.block_on(coordinators.pause_job(job, false)).unwrap());
    let next = wait_for("the worker resumes", || step("continuing with the next step"));
    assert_eq!(next, paused_at, "no step may start while paused");

    let sessions = runtime.block_on(coordinators.cluster()).unwrap().jobs;
    let session = sessions.into_iter().flat_map(|job| job.sessions).next().unwrap().session;
    assert!(runtime.block_on(coordinators.evict_session(job, SessionId(session))).unwrap());
    let status = wait_for("the worker exits", || worker.poll().unwrap());
    assert_eq!(status.code(), Some(EVICTED));
    let log = std::fs::read_to_string(worker.log()).unwrap();
    assert!(log.contains("was evicted by an operator"), "{log}");
}

#[test]
fn failed_worker_closes_its_session() {
    let cluster = TestCluster::start();
    let train = cluster.file("train.csv", &(clicks(2_000) + &"a,b,c,d,e,f\n".repeat(100)));
    let schema = cluster.file("schema.toml", SCHEMA);
    let addresses = cluster.processes.coordinator_addresses();
    let text = format!(
        "train --coordinators {addresses} --job clicks --model lr --schema {schema} --train \
         {train} --batch-size 20 --set job.shards=4"
    );
    let arguments = text.split_whitespace().map(str::to_owned).collect();
    let mut worker = cluster.processes.run("worker", "downpour-worker", arguments).unwrap();
    let status = wait_for("the worker exits", || worker.poll().unwrap());
    let log = std::fs::read_to_string(worker.log()).unwrap();
    assert_eq!(status.code(), Some(1), "{log}");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let coordinators = Coordinators::parse(&addresses).unwrap();
    let jobs = runtime.block_on(coordinators.cluster()).unwrap().jobs;
    assert!(jobs.len() == 1 && jobs[0].sessions.is_empty(), "{jobs:?}");
}

#[test]
fn worker_exits_on_signal_during_startup() {
    // The timeout is long enough that unresponsive servers still count as alive.
    let cluster = TestCluster::start_with_coordinator(&["--failure-timeout-ms", "600000"]);
    cluster.processes.servers.iter().for_each(|server| server.signal(Signal::STOP).unwrap());
    let train = cluster.file("train.csv", &clicks(100));
    let schema = cluster.file("schema.toml", SCHEMA);
    let addresses = cluster.processes.coordinator_addresses();
    let text = format!(
        "train --coordinators {addresses} --job waits --model lr --schema {schema} --train \
         {train} --set job.shards=4 job.timeout=600 stopped_status=75"
    );
    let arguments = text.split_whitespace().map(str::to_owned).collect();
    let mut worker = cluster.processes.run("worker", "downpour-worker", arguments).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let coordinators = Coordinators::parse(&addresses).unwrap();
    // The worker then defines its tables and blocks on initializing its dense weights.
    wait_for("the worker has a session", || {
        let jobs = runtime.block_on(coordinators.cluster()).ok()?.jobs;
        jobs.iter().any(|job| !job.sessions.is_empty()).then_some(())
    });
    worker.terminate().unwrap();
    let status = wait_for("the worker exits", || worker.poll().unwrap());
    assert_eq!(status.code(), Some(75), "{}", worker.tail());
}
