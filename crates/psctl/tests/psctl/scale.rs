//! Tests `psctl scale ps` with the real binaries. Build them first with `cargo build --bins`.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use downpour_client::Coordinators;
use downpour_core::cluster::view::Admission;
use downpour_core::id::NodeId;
use downpour_local::testing::{self, run, wait_until};
use downpour_probe::Probe;
use downpour_proto::v1;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

fn psctl(line: &str, dir: &Path) -> Command {
    let mut psctl = testing::psctl(line);
    psctl.arg("--dir").arg(dir);
    psctl
}

fn json(line: &str, dir: &Path) -> Value {
    run(&mut psctl(line, dir)).json()
}

/// Runs a command that should fail, and returns its exit status and stderr.
fn fails(line: &str, dir: &Path) -> (Option<i32>, String) {
    run(&mut psctl(line, dir)).failure()
}

/// A running `psctl local` and the addresses that it printed.
struct Local {
    psctl: Child,
    addresses: Value,
}

impl Local {
    fn start(servers: u32, dir: &Path) -> Self {
        Self::start_with((1, servers), dir)
    }

    fn start_with((coordinators, servers): (u32, u32), dir: &Path) -> Self {
        let line = format!("-o json local --coordinators {coordinators} --servers {servers}");
        let mut psctl = psctl(&line, dir).stdout(Stdio::piped()).spawn().expect("psctl starts");
        let stdout = psctl.stdout.take().expect("piped");
        let mut values = serde_json::Deserializer::from_reader(stdout).into_iter();
        Self { psctl, addresses: values.next().expect("psctl prints the addresses").expect("JSON") }
    }

    fn coordinators(&self) -> Coordinators {
        let address = self.addresses["coordinators"][0]["address"].as_str().expect("an address");
        Coordinators::parse(address).expect("an address")
    }

    /// Builds a psctl command that connects with `--coordinators`.
    fn command(&self, line: &str) -> Command {
        let address = self.addresses["coordinators"][0]["address"].as_str().expect("an address");
        testing::psctl(&format!("{line} --coordinators {address}"))
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("psctl starts")
    }

    /// Sends SIGTERM to a cluster process, as an operator would.
    fn terminate(&self, kind: &str, index: usize) {
        let pid = self.addresses[kind][index]["pid"].as_i64().expect("it runs");
        let pid = Pid::from_raw(pid.try_into().expect("a process")).expect("a process");
        kill_process(pid, Signal::TERM).expect("signal");
    }

    fn children(&self) -> Vec<i32> {
        let own = self.psctl.id().to_string();
        let processes = Path::new("/proc").read_dir().expect("list").flatten();
        let numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        numbers.filter(|number| parent(*number).is_some_and(|parent| parent == own)).collect()
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        _ = self.psctl.kill();
        _ = self.psctl.wait();
    }
}

fn parent(process: i32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut fields = after_name.split(' ');
    // Treat a zombie as gone.
    (fields.next() != Some("Z")).then(|| fields.next().map(str::to_owned))?
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(2)
        .build()
        .expect("runtime")
}

/// Returns the name and replica count of each registered server.
fn replica_counts(coordinators: &Coordinators) -> Vec<(String, usize)> {
    let cluster = runtime().block_on(coordinators.cluster()).expect("answered");
    let views: Vec<_> = cluster.jobs.iter().filter_map(|job| job.view.as_ref()).collect();
    let replicas = |node: u32| {
        let in_sync = views.iter().flat_map(|view| &view.shards).flat_map(|route| &route.in_sync);
        in_sync.filter(|replica| replica.node == node).count()
    };
    let mut replica_counts: Vec<_> =
        cluster.nodes.iter().map(|node| (node.name.clone(), replicas(node.node))).collect();
    replica_counts.sort();
    replica_counts
}

/// Returns the route of the first job's first shard, and the epoch of its primary's last report.
fn first_shard(cluster: &v1::GetClusterResponse) -> (v1::ShardRoute, u64) {
    let job = &cluster.jobs[0];
    let report = job.reports.iter().find(|report| report.shard == 0).expect("reported");
    (job.view.as_ref().expect("a view").shards[0].clone(), report.epoch)
}

/// Returns the source and destination of each planned move.
fn moves(planned: &Value) -> Vec<(String, String)> {
    let steps = planned["plan"]["steps"].as_array().expect("steps").iter();
    let name = |step: &Value, end: &str| step[end].as_str().expect("a name").to_owned();
    steps.map(|step| (name(step, "from"), name(step, "to"))).collect()
}

#[test]
#[ignore = "slow"]
fn scaling_up_and_down_is_invisible_to_a_pushing_client() {
    let root = tempfile::tempdir().expect("directory");
    let dir = root.path().join("cluster");
    let mut local = Local::start(2, &dir);
    let coordinators = local.coordinators();
    let job = downpour_probe::job("probe", 8, 2);
    let stop = AtomicBool::new(false);
    let pushed = AtomicU64::new(0);

    let tally = thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            runtime().block_on(async {
                let mut probe = Probe::join(&coordinators, &job, 0).await.expect("joins");
                let ended = probe.push_until(|tally| {
                    pushed.store(tally.acknowledged, Ordering::Relaxed);
                    stop.load(Ordering::Relaxed)
                });
                ended.await.expect("pushes");
                downpour_probe::verify_all(vec![probe]).await.expect("reads back")
            })
        });
        // Stop the client even if an assertion fails, or the scope would never end.
        struct Stop<'a>(&'a AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let stopping = Stop(&stop);
        let wait_for_pushes = || {
            let before = pushed.load(Ordering::Relaxed);
            wait_until("pushes continue", || pushed.load(Ordering::Relaxed) > before + 100);
        };
        wait_for_pushes();

        // Servers report every two seconds.
        let mut planned = Value::Null;
        wait_until("bytes are reported", || {
            planned = json("-o json scale ps 4 --dry-run", &dir);
            planned["plan"]["bytes"].as_u64() > Some(0)
        });
        assert_eq!(planned["start"], serde_json::json!(["ps-2", "ps-3"]));
        assert!(planned["plan"]["seconds"].as_f64() > Some(0.0), "{planned}");
        let moves = self::moves(&planned);
        let is_destination = |name: &str| moves.iter().any(|(_, to)| to == name);
        assert!(is_destination("ps-2") && is_destination("ps-3"), "{moves:?}");
        let (status, error) = fails("scale ps 4", &dir);
        assert_eq!(status, Some(2), "cannot prompt without a terminal: {error}");
        let (status, error) = fails("scale ps 1 --yes", &dir);
        assert_eq!(status, Some(3), "{error}");
        assert!(error.contains("8 replicas cannot be placed"), "{error}");
        let nowhere = local.run("node drain ps-1 --dry-run");
        let error = String::from_utf8_lossy(&nowhere.stderr);
        assert_eq!(nowhere.status.code(), Some(3), "{error}");
        assert!(error.contains("8 replicas cannot be moved"), "{error}");
        assert_eq!(replica_counts(&coordinators).len(), 2, "nothing has changed");

        let grown = json("-o json scale ps 4 --yes", &dir);
        assert_eq!((&grown["before"], &grown["after"]), (&2.into(), &4.into()));
        assert_eq!(grown["started"], serde_json::json!(["ps-2", "ps-3"]));
        wait_for_pushes();
        assert_eq!(local.children().len(), 5, "a coordinator and four servers");
        let counts = replica_counts(&coordinators);
        assert!(counts.len() == 4 && counts[2].1 > 0 && counts[3].1 > 0, "{counts:?}");

        let planned = json("-o json scale ps 2 --dry-run", &dir);
        assert_eq!(planned["drain"], serde_json::json!(["ps-3", "ps-2"]));
        let seconds = planned["plan"]["seconds"].as_f64();
        assert!(seconds >= Some(1.0), "moving and dropping take half a second each: {planned}");
        let moves = self::moves(&planned);
        assert_eq!(moves.len(), counts[2].1 + counts[3].1, "all their replicas move");
        let stay = |name: &str| ["ps-0", "ps-1"].contains(&name);
        assert!(moves.iter().all(|(from, to)| !stay(from) && stay(to)), "{moves:?}");
        let shrunk = json("-o json scale ps 2 --yes", &dir);
        assert_eq!(shrunk["stopped"], serde_json::json!(["ps-3", "ps-2"]));
        assert_eq!(replica_counts(&coordinators), [("ps-0".to_owned(), 8), ("ps-1".to_owned(), 8)]);
        assert_eq!(local.children().len(), 3);
        wait_for_pushes();

        // After a promotion, the new primary is serving by the time psctl exits.
        let cluster = runtime().block_on(coordinators.cluster()).expect("answered");
        let (route, _) = first_shard(&cluster);
        let backup =
            route.in_sync.iter().find(|one| Some(**one) != route.primary).expect("two replicas");
        let name = cluster.nodes.iter().find(|one| one.node == backup.node).map(|one| &one.name);
        let promote = format!("shard move probe 0 --yes --to {}", name.expect("known"));
        let promoted = local.run(&promote);
        assert!(promoted.status.success(), "{}", String::from_utf8_lossy(&promoted.stderr));
        let (now, served) =
            first_shard(&runtime().block_on(coordinators.cluster()).expect("answered"));
        assert_eq!((now.primary, served), (Some(*backup), now.epoch));

        // A server name can be reused.
        assert_eq!(json("-o json scale ps 3 -y", &dir)["started"][0], "ps-2");
        wait_for_pushes();
        // A no-op needs no confirmation.
        run(&mut psctl("scale ps 3", &dir)).success();
        drop(stopping);
        pushing.join().expect("no panic")
    });
    assert!(tally.acknowledged > 400, "{tally:?}");
    assert_eq!((tally.lost, tally.duplicated), (0, 0), "{tally:?}");
    assert_eq!((tally.client_errors, tally.unknown), (0, 0), "{tally:?}");

    let children = local.children();
    assert_eq!(children.len(), 4);
    kill_process(Pid::from_child(&local.psctl), Signal::TERM).expect("signal");
    assert!(local.psctl.wait().expect("ends").success());
    assert!(children.iter().all(|child| parent(*child).is_none()), "no process is left");
    assert!(!dir.join("control.sock").exists(), "no socket is left");
    let (status, error) = fails("scale ps 3 --yes", &dir);
    assert!(status == Some(1) && error.contains("no cluster is running in"), "{error}");
}

#[test]
fn move_dry_run_reports_a_rejection() {
    let root = tempfile::tempdir().expect("directory");
    let local = Local::start(2, &root.path().join("cluster"));
    let job = downpour_probe::job("moved", 1, 1);
    runtime().block_on(local.coordinators().create_job(&job)).expect("created");
    let ask = |line: &str| {
        let output = local.run(&format!("-o json {line}"));
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), serde_json::from_slice::<Value>(&output.stdout), error)
    };
    let free = match replica_counts(&local.coordinators())[0].1 {
        0 => "ps-0",
        _ => "ps-1",
    };
    let dry_run = format!("shard move moved 0 --to {free} --dry-run");
    let (status, plan, error) = ask(&dry_run);
    assert_eq!(
        (status, plan.expect("JSON")["steps"][0]["to"].as_str()),
        (Some(0), Some(free)),
        "{error}"
    );
    for changed in [true, false] {
        let (status, change, error) = ask(&format!("node cordon {free}"));
        assert_eq!(status, Some(0), "{error}");
        assert_eq!(change.expect("JSON")["changed"], changed, "{error}");
    }
    let (status, _, error) = ask(&dry_run);
    assert_eq!(status, Some(1), "{error}");
    assert!(error.contains("shard 0 of job moved"), "{error}");
}

#[test]
fn unknown_job_is_an_error_not_an_empty_list() {
    let root = tempfile::tempdir().expect("directory");
    let local = Local::start(1, &root.path().join("cluster"));
    for line in [
        "shard list --job nope",
        "worker list --job nope",
        "top --once --job nope",
        "job set-consistency nope async --yes",
    ] {
        let output = local.run(line);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{line}: {error}");
        let expected = "job \"nope\" not found; run `psctl job list`";
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn cluster_survives_exit_of_a_removed_coordinator() {
    let root = tempfile::tempdir().expect("directory");
    let dir = root.path().join("cluster");
    let mut local = Local::start_with((3, 1), &dir);
    let coordinators = local.coordinators();
    assert_eq!(local.children().len(), 4);
    let request = v1::RemoveCoordinatorRequest { id: 3, dry_run: false };
    runtime().block_on(coordinators.remove_coordinator(request)).expect("removed");
    wait_until("the coordinator exits", || local.children().len() == 3);
    assert_eq!(json("-o json scale ps 2 --yes", &dir)["started"][0], "ps-1");
    assert!(local.psctl.try_wait().expect("poll").is_none());
    kill_process(Pid::from_child(&local.psctl), Signal::TERM).expect("signal");
    assert!(local.psctl.wait().expect("ends").success());
}

#[test]
fn partial_drain_moves_what_it_can_and_hands_over_the_rest() {
    let root = tempfile::tempdir().expect("directory");
    let local = Local::start(2, &root.path().join("cluster"));
    for job in [downpour_probe::job("movable", 2, 1), downpour_probe::job("stuck", 4, 2)] {
        runtime().block_on(local.coordinators().create_job(&job)).expect("created");
    }
    let output = local.run("node drain ps-1 --yes --partial");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(replica_counts(&local.coordinators()), [("ps-0".into(), 6), ("ps-1".into(), 4)]);
    let shards: Value =
        serde_json::from_slice(&local.run("-o json shard list").stdout).expect("JSON");
    let primaries = shards.as_array().expect("a list").iter().map(|shard| &shard["primary"]);
    assert_eq!(Vec::from_iter(primaries), ["ps-0"; 6]);
}

#[test]
fn partial_drain_retries_if_shards_move_during_the_handover() {
    let root = tempfile::tempdir().expect("directory");
    let local = Local::start(3, &root.path().join("cluster"));
    let coordinators = local.coordinators();
    let runtime = runtime();
    assert!(local.run("node cordon ps-2").status.success());
    // Promotions are committed in spaced batches, so the handover of many shards takes a while.
    let job = downpour_probe::job("stuck", 256, 2);
    runtime.block_on(coordinators.create_job(&job)).expect("created");
    let cluster = || runtime.block_on(coordinators.cluster()).expect("answered");
    let node = |name: &str| {
        let nodes = cluster().nodes;
        nodes.iter().find(|node| node.name == name).expect("registered").node
    };
    let drained = node("ps-1");
    let spare = NodeId(node("ps-2"));
    let primaries = || {
        let routes = cluster().jobs.remove(0).view.expect("a view").shards;
        let primaries = routes.iter().filter_map(|route| route.primary);
        primaries.filter(|primary| primary.node == drained).count()
    };
    let before = primaries();
    let output = thread::scope(|scope| {
        let drain = scope.spawn(|| local.run("node drain ps-1 --yes --partial"));
        wait_until("the handover starts", || primaries() < before);
        runtime.block_on(coordinators.admit_node(spare, Admission::Open)).expect("uncordoned");
        drain.join().expect("no panic")
    });
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(primaries(), 0);
}

#[test]
#[ignore = "slow"]
fn cluster_survives_server_exit_only_after_a_drain() {
    let root = tempfile::tempdir().expect("directory");
    let dir = root.path().join("cluster");
    let mut local = Local::start(3, &dir);
    let job = downpour_probe::job("held", 6, 1);
    runtime().block_on(local.coordinators().create_job(&job)).expect("created");
    // Nothing has been pushed, but empty shards must move too.
    let output = local.run("node drain ps-2 --yes");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    local.terminate("servers", 2);
    wait_until("the server exits", || local.children().len() == 3);
    // `node remove` waits until the cluster has detected the exit.
    let removed = local.run("node remove ps-2 --yes");
    assert!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
    // The name can be reused.
    assert_eq!(json("-o json scale ps 3 --yes", &dir)["started"][0], "ps-2");
    local.terminate("servers", 1);
    wait_until("psctl exits", || local.psctl.try_wait().expect("poll").is_some());
    assert!(!local.psctl.wait().expect("ended").success());
}

#[test]
#[ignore = "slow"]
fn interrupted_sparse_bench_deletes_its_job() {
    let root = tempfile::tempdir().expect("directory");
    let local = Local::start(1, &root.path().join("cluster"));
    let line = "bench sparse --rows 2000 --dim 4 --steps 1000000 --shards 4";
    let bench = local.command(line).stdout(Stdio::null()).spawn();
    let mut bench = bench.expect("psctl starts");
    let jobs = || runtime().block_on(local.coordinators().cluster()).expect("answered").jobs.len();
    wait_until("the benchmark creates its job", || jobs() == 1);
    kill_process(Pid::from_child(&bench), Signal::INT).expect("signal");
    assert!(!bench.wait().expect("ends").success());
    assert_eq!(jobs(), 0);
}

#[test]
fn cluster_stops_if_a_member_coordinator_exits() {
    let root = tempfile::tempdir().expect("directory");
    let dir = root.path().join("cluster");
    let mut local = Local::start_with((3, 1), &dir);
    local.terminate("coordinators", 2);
    wait_until("psctl exits", || local.psctl.try_wait().expect("poll").is_some());
    assert!(!local.psctl.wait().expect("ended").success());
}

#[test]
fn failed_server_start_and_killed_cluster_are_reported() {
    let root = tempfile::tempdir().expect("directory");
    let bin = root.path().join("bin");
    let dir = root.path().join("cluster");
    std::fs::create_dir(&bin).expect("directory");
    for name in ["downpour-coordinator", "downpour-ps"] {
        let real = Path::new(env!("CARGO_BIN_EXE_psctl")).with_file_name(name);
        std::os::unix::fs::symlink(real, bin.join(name)).expect("link");
    }
    let line = format!("-o json local --coordinators 1 --servers 1 --bin-dir {}", bin.display());
    let mut psctl = psctl(&line, &dir).stdout(Stdio::piped()).spawn().expect("psctl starts");
    let stdout = psctl.stdout.take().expect("piped");
    let mut values = serde_json::Deserializer::from_reader(stdout).into_iter::<Value>();
    let addresses = values.next().expect("psctl prints the addresses").expect("JSON");
    let mut local = Local { psctl, addresses };

    std::fs::remove_file(bin.join("downpour-ps")).expect("there");
    let (status, error) = fails("scale ps 2 --yes", &dir);
    assert!(status == Some(1) && error.contains("downpour-ps"), "{error}");
    std::os::unix::fs::symlink("/bin/false", bin.join("downpour-ps")).expect("link");
    let (status, error) = fails("scale ps 2 --yes", &dir);
    assert!(status == Some(1) && error.contains("ps-1 exited"), "{error}");
    assert_eq!(replica_counts(&local.coordinators()).len(), 1);
    assert_eq!(json("-o json scale ps 1 --dry-run", &dir)["servers"], 1);

    let children = local.children();
    local.psctl.kill().expect("killed");
    local.psctl.wait().expect("reaped");
    wait_until("the child processes exit", || {
        children.iter().all(|child| parent(*child).is_none())
    });
    let (status, error) = fails("scale ps 2 --yes", &dir);
    assert!(status == Some(1) && error.contains("was killed"), "{error}");
}
