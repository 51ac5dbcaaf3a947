//! Tests `bench-click` on a small dataset, started the way `psctl bench train` starts it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use downpour_client::Coordinators;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::TestCluster;

const BATCH: u64 = 1024;
const BATCHES: u64 = 12;
/// Shorter than the timeout of a push.
const DEADLINE: Duration = Duration::from_secs(20);

/// Writes data whose label depends only on the first ID.
fn write_data(cluster: &TestCluster) {
    for (split, rows) in [("train", BATCHES * BATCH), ("test", BATCH)] {
        let random = |i: u64| (i.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40) as u32;
        let ids: Vec<u32> = (0..rows * 26).map(|i| random(i) % 50 + (i % 26) as u32 * 50).collect();
        let clicks = ids.iter().step_by(26).map(|id| (id % 2) as f32);
        let numbers = (0..rows * 13).map(|i| random(i) as f32 / (1u32 << 24) as f32);
        let write = |end: &str, bytes: Vec<u8>| {
            std::fs::write(cluster.path(&format!("e_{split}_{end}")), bytes).unwrap();
        };
        write("y.f32", clicks.flat_map(f32::to_le_bytes).collect());
        write("x.f32", numbers.flat_map(f32::to_le_bytes).collect());
        write("ids.u32", ids.iter().flat_map(|id| id.to_le_bytes()).collect());
    }
    let weights = 429 * 256 + 256 + 256 * 128 + 128 + 128 + 1 + 1;
    let weights = (0..weights).map(|i: u32| (i.wrapping_mul(2_654_435_761) >> 16) as f32 / 65536.0);
    let weights = weights.flat_map(|uniform| ((uniform - 0.5) * 0.2).to_le_bytes());
    std::fs::write(cluster.path("e_mlp_init.f32"), weights.collect::<Vec<u8>>()).unwrap();
}

#[test]
#[ignore = "slow"]
fn bench_worker_follows_protocol_and_learns() {
    let cluster = TestCluster::start();
    write_data(&cluster);
    for (tables, transport) in [("fused", "framed"), ("26", "grpc"), ("26-one-by-one", "framed")] {
        let mut worker = Command::new(env!("CARGO_BIN_EXE_downpour-bench-worker"));
        worker.args(["bench-click", "--worker", "0", "--workers", "1", "--pipeline-depth", "2"]);
        worker.args(["--coordinators", &cluster.processes.coordinator_addresses()]);
        worker.args(["--job", tables, "--tables", tables, "--transport", transport]);
        worker.arg("--data").arg(cluster.dir.path());
        worker.args(["--batches", &BATCHES.to_string(), "--shards", "8", "--replicas", "2"]);
        let mut worker = worker.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut stdin = worker.stdin.take().unwrap();
        let stdout = worker.stdout.take().unwrap();
        let mut lines = BufReader::new(stdout).lines();
        let mut next =
            || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
        assert_eq!(next(), serde_json::json!({"ready": true}));
        writeln!(stdin, "go").unwrap();
        let timed = next();
        assert_eq!(timed["samples"], 2 * BATCH);
        let seconds = timed["end_s"].as_f64().unwrap() - timed["start_s"].as_f64().unwrap();
        assert!((0.0..seconds).contains(&timed["wait_s"].as_f64().unwrap()), "{timed}");
        writeln!(stdin, "go").unwrap();
        let scores = next();
        assert!(scores["auc"].as_f64().unwrap() > 0.8, "{scores}");
        assert!(scores["logloss"].as_f64().unwrap() < 0.69, "{scores}");
        drop(stdin);
        assert!(worker.wait().unwrap().success());
        let coordinators = Coordinators::parse(&cluster.processes.coordinator_addresses()).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let spec = runtime.block_on(coordinators.job(tables)).unwrap().spec;
        assert_eq!((spec.shards, spec.replicas), (8, 2));
    }
}

#[test]
fn bench_worker_exits_if_stdin_is_closed() {
    let cluster = TestCluster::start();
    write_data(&cluster);
    let mut worker = Command::new(env!("CARGO_BIN_EXE_downpour-bench-worker"));
    worker.args(["bench-click", "--worker", "0", "--workers", "1", "--job", "alone"]);
    worker.args(["--coordinators", &cluster.processes.coordinator_addresses()]);
    worker.arg("--data").arg(cluster.dir.path());
    let status = worker.stdin(Stdio::null()).stdout(Stdio::null()).status().unwrap();
    assert_eq!(status.code(), Some(1));
}

#[test]
#[ignore = "slow"]
fn bench_worker_exits_mid_step_if_stdin_closes() {
    let cluster = TestCluster::start();
    write_data(&cluster);
    let mut worker = Command::new(env!("CARGO_BIN_EXE_downpour-bench-worker"));
    worker.args(["bench-click", "--worker", "0", "--workers", "1", "--pipeline-depth", "1"]);
    worker.args(["--coordinators", &cluster.processes.coordinator_addresses(), "--job", "left"]);
    worker.args(["--batches", &BATCHES.to_string()]).arg("--data").arg(cluster.dir.path());
    let mut worker = worker.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = worker.stdin.take().unwrap();
    let stdout = worker.stdout.take().unwrap();
    let ready = BufReader::new(stdout).lines().next().unwrap().unwrap();
    assert_eq!(ready, "{\"ready\":true}");
    for server in &cluster.processes.servers {
        server.signal(Signal::STOP).unwrap();
    }
    writeln!(stdin, "go").unwrap();
    drop(stdin);
    let end = Instant::now() + DEADLINE;
    let status = loop {
        if let Some(status) = worker.try_wait().unwrap() {
            break status;
        }
        assert!(Instant::now() < end, "the worker is still waiting for an acknowledgment");
        std::thread::sleep(Duration::from_millis(10));
    };
    assert_eq!(status.code(), Some(1));
}
