//! Runs each operator command against a live cluster. Dry runs must change nothing, changes must be
//! idempotent, and unknown names must be rejected.

mod nonfinite;
mod predict;
mod stores;
mod tls;
mod waiting;

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use downpour_client::{Coordinators, Job, Session, SessionOptions};
use downpour_local::testing::{self, run, wait_until};
use downpour_local::{LocalCluster, Options};
use downpour_probe::bulk::Bulk;
use serde_json::{Value, json};

const DEADLINE: Duration = Duration::from_secs(30);

fn psctl(line: &str) -> Command {
    testing::psctl(&format!("-o json {line}"))
}

struct Operator {
    coordinators: String,
}

impl Operator {
    fn command(&self, line: &str) -> Command {
        let mut psctl = psctl(line);
        psctl.env("DOWNPOUR_COORDINATORS", &self.coordinators);
        psctl
    }

    fn run_json(&self, line: &str) -> Value {
        run(&mut self.command(line)).json()
    }

    fn assert_fails(&self, line: &str, problem: &str) {
        let (code, error) = run(&mut self.command(line)).failure();
        assert_eq!(code, Some(1), "`{line}`: {error}");
        assert!(error.contains(problem), "`{line}`: {error}");
    }

    /// Runs a mutating command as a dry run, for real, and again as a no-op.
    fn assert_idempotent(&self, line: &str) {
        for (more, dry_run, changed) in
            [(" --dry-run", true, true), ("", false, true), ("", false, false)]
        {
            let change = self.run_json(&format!("{line}{more}"));
            let actual = (&change["dry_run"], &change["changed"]);
            assert_eq!(actual, (&dry_run.into(), &changed.into()), "{line}{more}: {change}");
        }
    }

    /// Runs a shard-moving command as a dry run, for real, and then until it has nothing to do.
    fn assert_moves(&self, line: &str) {
        let steps = |more: &str| {
            let plan = self.run_json(&format!("{line} {more}"));
            plan["steps"].as_array().expect("a list").len()
        };
        assert!(steps("--dry-run") > 0, "{line}");
        assert!(steps("--yes") > 0, "the dry run applied the change: {line}");
        wait_until(line, || steps("--yes") == 0);
    }

    /// Returns a shard's primary and its backups.
    fn replicas(&self, shard: &str) -> (String, Vec<String>) {
        let shard = self.run_json(&format!("shard describe {shard}"));
        let primary = shard["primary"].as_str().expect("the shard has a primary").to_owned();
        let replicas = shard["in_sync"].as_array().expect("a list").iter();
        let replicas = replicas.map(|entry| entry.as_str().expect("a name").to_owned());
        let others = replicas.filter(|entry| *entry != primary).collect();
        (primary, others)
    }
}

/// Starts a fake API server that answers one request with a StatefulSet size of `replicas`.
fn api_server(replicas: u32) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("asked");
        let read = stream.read(&mut [0; 4096]).expect("a request");
        assert!(read > 0);
        let body = json!({"spec": {"replicas": replicas}}).to_string();
        let length = body.len();
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close");
        write!(stream, "{head}\r\n\r\n{body}").expect("answered");
    });
    url
}

#[test]
fn commands_support_dry_run_repeat_and_reject_unknown_names() {
    // At this rate, empty shards move immediately and a shard with rows takes minutes.
    let server_args = ["--transfer-bytes-per-s", "10000"].map(String::from).into();
    let options = Options { coordinators: 3, servers: 3, server_args, ..Options::default() };
    let cluster = LocalCluster::start(options).expect("a cluster");
    let operator = Operator { coordinators: cluster.coordinator_addresses() };
    let coordinators = Coordinators::parse(&operator.coordinators).expect("addresses");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");

    operator.assert_idempotent("node cordon ps-2");
    let kept = downpour_probe::job("kept", 6, 2);
    runtime.block_on(coordinators.create_job(&kept)).expect("created");
    operator.assert_idempotent("node uncordon ps-2");

    // The load is uneven, but removing servers that never registered must not rebalance it.
    let api = api_server(5);
    let line = "scale ps 3 --dry-run --namespace test --statefulset ps --api-server";
    let planned = operator.run_json(&format!("{line} {api}"));
    assert_eq!(planned["drain"], json!(["ps-4", "ps-3"]));
    assert_eq!(planned["plan"]["steps"], json!([]), "the departing servers host no replicas");

    operator.assert_moves("shard rebalance kept");
    let (primary, backups) = operator.replicas("kept 0");
    let from = &backups[0];
    let names = ["ps-0", "ps-1", "ps-2"];
    let to = names.into_iter().find(|name| *name != primary && name != from).expect("one is free");
    operator.assert_moves(&format!("shard move kept 0 --from {from} --to {to}"));
    assert_eq!(operator.replicas("kept 0"), (primary, vec![to.to_owned()]));

    runtime.block_on(async {
        let job = Job::Create(downpour_probe::job("full", 1, 1));
        let session = Session::open(&coordinators, &job, SessionOptions::worker("fill"));
        let session = session.await.expect("opened");
        Bulk::fill(&session, 4000, 0).await.expect("filled");
        session.close().await.expect("closed");
    });
    let before = operator.replicas("full 0");
    let to = names.into_iter().find(|name| *name != before.0).expect("others");
    operator.run_json(&format!("shard move full 0 --to {to} --yes --no-wait"));
    // A cancellation that races with the start of the transfer is rejected as a concurrent change.
    wait_until("a learner", || operator.run_json("shard describe full 0")["learner"].is_string());
    operator.assert_moves("shard move full 0 --cancel");
    assert_eq!(operator.replicas("full 0"), before);

    operator.assert_idempotent("job pause kept");
    operator.assert_idempotent("job resume kept");

    for (line, field, value) in [
        ("node describe ps-0", "/name", json!("ps-0")),
        ("job describe kept", "/shards", json!(6)),
        ("shard describe kept 5", "/shard", json!(5)),
        ("top --once --job kept", "/shards/0/job", json!("kept")),
    ] {
        let actual = operator.run_json(line);
        assert_eq!(actual.pointer(field), Some(&value), "{line}: {actual}");
    }
    assert_eq!(operator.run_json("events --limit 2").as_array().map(Vec::len), Some(2));
    for line in [
        "node uncordon nobody",
        "node describe nobody",
        "job pause nobody",
        "job resume nobody",
        "job describe nobody",
        "shard describe nobody 0",
        "shard rebalance nobody --yes",
        "shard move nobody 0 --cancel --yes",
        "shard move kept 0 --to nobody --yes",
        "worker evict nobody --yes",
    ] {
        operator.assert_fails(line, "not found; run");
    }
    operator.assert_fails("shard describe kept 6", "shards 0 to 5");

    check_verify_and_eviction(&operator);

    // The ceiling also applies to a drain that is going to miss its deadline.
    let source = &before.0;
    let late = operator.command(&format!("node drain {source} --yes --deadline 300ms")).output();
    let late = late.expect("psctl starts");
    assert_eq!(late.status.code(), Some(3), "{}", String::from_utf8_lossy(&late.stderr));
    for node in runtime.block_on(coordinators.cluster()).expect("answered").nodes {
        assert_eq!(node.drain_deadline_ms.is_some(), node.name == *source, "{node:?}");
    }

    // Run this last, because a new leader has no server reports yet.
    let members = operator.run_json("coordinator list");
    let members = members.as_array().expect("a list");
    let other = members.iter().find(|entry| entry["leader"] == false).expect("three members");
    operator.assert_idempotent(&format!("coordinator transfer-leader {}", other["id"]));
    operator.assert_fails("coordinator transfer-leader 9", "coordinator 9");
}

fn check_verify_and_eviction(operator: &Operator) {
    let verify = "verify --clients 1 --shards 4 --replicas 1 --seconds";
    let verdict = operator.run_json(&format!("{verify} 1"));
    assert!(verdict["pushes_acked"].as_u64() > Some(0), "{verdict}");
    assert_eq!(verdict["clients_stopped_early"], 0, "{verdict}");

    let mut long = operator.command(&format!("{verify} 60"));
    let long = long.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("psctl starts");
    wait_until("the verify job has its two tables", || {
        let jobs = operator.run_json("job list");
        let tables = |job: &Value| job["variables"].as_array().map_or(0, Vec::len);
        jobs.as_array().expect("a list").iter().any(|job| tables(job) == 2)
    });
    assert_eq!(operator.run_json("worker list")[0]["name"], "probe-0");
    for how in ["--dry-run", "--yes"] {
        let change = operator.run_json(&format!("worker evict probe-0 {how}"));
        assert_eq!(change["changed"], true, "{how}: {change}");
    }
    let ended = long.wait_with_output().expect("it ends");
    let error = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{error}");
    assert!(error.contains("ended early"), "{error}");
    operator.assert_fails("worker evict probe-0 --yes", "open session \"probe-0\" not found");
}

#[test]
fn completions_include_subcommands() {
    let output = psctl("completions bash").output().expect("psctl starts");
    let script = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && script.contains("transfer-leader"), "{script}");
    let output = psctl("completions nonsense").output().expect("psctl starts");
    assert_eq!(output.status.code(), Some(2));
}
