//! Tests `psctl bench` with the real binaries. Build them first with `cargo build --bins`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use downpour_local::testing::{self, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

const SMALL: &str = "--rows 2000 --dim 4 --steps 5 --ids-per-step 600 --repeats 2 --shards 8";

fn psctl(temporary: &TempDir, line: &str) -> Command {
    let mut psctl = testing::psctl(line);
    psctl.env("TMPDIR", temporary.path());
    psctl
}

fn run(line: &str) -> Output {
    let temporary = tempfile::tempdir().expect("directory");
    let output = psctl(&temporary, line).output().expect("psctl starts");
    assert!(is_empty(temporary.path()), "`{line}` leaves files behind");
    output
}

fn json(line: &str) -> Value {
    let output = run(line);
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "`{line}`: {}\n{progress}", output.status);
    serde_json::from_slice(&output.stdout).expect("JSON on stdout and nothing else")
}

fn is_empty(dir: &Path) -> bool {
    dir.read_dir().expect("list").next().is_none()
}

fn number(report: &Value, field: &str) -> f64 {
    report[field].as_f64().unwrap_or_else(|| panic!("no number {field} in {report}"))
}

#[test]
fn sparse_bench_verifies_with_two_workers_and_servers() {
    for (optimizer, transport) in [("sgd", "framed"), ("adagrad", "grpc")] {
        let report = json(&format!(
            "-o json bench sparse --local --servers 2 --workers 2 --optimizer {optimizer} \
             --transport {transport} {SMALL}"
        ));
        for rate in ["steps_s", "rows_s", "payload_mb_s", "p50_ms", "p99_ms", "p999_ms"] {
            assert!(number(&report, rate) > 0.0, "{rate}: {report}");
        }
        for rate in ["steps_s", "rows_s"] {
            let [min, max] = ["min", "max"].map(|end| number(&report, &format!("{rate}_{end}")));
            assert!((min..=max).contains(&number(&report, rate)), "{report}");
        }
        for used in ["cpu_server_s_per_mrow", "cpu_worker_s_per_mrow", "cores_busy"] {
            assert!(number(&report, used) >= 0.0, "{used}: {report}");
        }
        assert!(number(&report, "check_err") < 1e-4, "{report}");
        assert_eq!(report["workload"], "S2-4");
        assert_eq!((&report["servers"], &report["repeats"]), (&2.into(), &2.into()));
    }
}

#[test]
fn dense_bench_verifies_and_reports_throughput() {
    let report = json("-o json bench dense --local --mb 1 --steps 3 --block-floats 1000");
    assert!(number(&report, "pull_gb_s") > 0.0 && number(&report, "push_gb_s") > 0.0, "{report}");
    assert!(number(&report, "check_err") < 1e-6, "{report}");
}

#[test]
fn custom_ids_are_validated() {
    let dir = tempfile::tempdir().expect("directory");
    let path = dir.path().join("ids");
    let write = |ids: &[u32]| {
        let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
        std::fs::write(&path, bytes).expect("write");
    };
    let line = format!(
        "-o json bench sparse --local --rows 10 --dim 2 --steps 2 --ids-per-step 3 --repeats 1 --ids {}",
        path.display()
    );
    write(&[9, 0, 9, 4, 4, 4]);
    assert_eq!(
        number(&json(&line), "check_err").partial_cmp(&1e-6),
        Some(std::cmp::Ordering::Less)
    );
    for (ids, problem) in [(&[9, 0, 9, 4, 10, 4][..], "id 10"), (&[1, 2], "has only 2 ids")] {
        write(ids);
        let output = run(&line);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains("--ids") && error.contains(problem), "{error}");
    }
}

#[test]
fn invalid_option_is_named_in_the_error() {
    for (line, option) in [
        ("bench sparse", "--local"),
        ("bench sparse --local --coordinators a:1", "--coordinators"),
        ("bench sparse --coordinators a:1 --servers 2", "--servers"),
        ("bench sparse --local --dim 0", "--dim"),
        ("bench sparse --local --steps 5 --warm-up 6", "--warm-up"),
        ("bench sparse --local --workers 2 --ids one", "--ids"),
        ("bench sparse --local --optimizer magic", "--optimizer"),
        ("bench dense --local --mb 0", "--mb"),
        ("bench dense --local --bin-dir /dev", "--bin-dir"),
    ] {
        let output = run(line);
        let error = String::from_utf8_lossy(&output.stderr);
        let status = if line.contains("/dev") { 1 } else { 2 };
        assert_eq!(output.status.code(), Some(status), "`{line}`: {error}");
        assert!(error.contains(option), "`{line}`: {error}");
    }
}

#[test]
fn signal_stops_all_processes_and_removes_files() {
    for signal in [Signal::INT, Signal::TERM] {
        let temporary = tempfile::tempdir().expect("directory");
        let line = format!("bench sparse --local {SMALL} --workers 2")
            .replace("2 --shards", "1000000 --shards");
        let mut psctl = psctl(&temporary, &line).stderr(Stdio::piped()).spawn().expect("starts");
        let mut progress = BufReader::new(psctl.stderr.take().expect("piped")).lines();
        let repeats =
            progress.find(|line| line.as_ref().is_ok_and(|line| line.contains("repeat 2")));
        assert!(repeats.is_some(), "psctl exited before the signal");
        let children = descendants(&psctl);
        assert!(children.len() >= 4, "a coordinator, a server, two workers: {children:?}");
        kill_process(Pid::from_child(&psctl), signal).expect("signal");
        let rest: Vec<String> = progress.map_while(Result::ok).collect();
        assert_eq!(psctl.wait().expect("wait").code(), Some(1), "{rest:?}");
        assert!(is_empty(temporary.path()), "{signal:?} leaves files behind: {rest:?}");
        await_gone(&children);
    }
}

#[test]
#[ignore = "slow"]
fn children_die_when_psctl_is_killed() {
    let temporary = tempfile::tempdir().expect("directory");
    let line = format!("bench sparse --local {SMALL}").replace("2 --shards", "1000000 --shards");
    let mut psctl = psctl(&temporary, &line).stderr(Stdio::piped()).spawn().expect("starts");
    let mut progress = BufReader::new(psctl.stderr.take().expect("piped")).lines();
    progress.find(|line| line.as_ref().is_ok_and(|line| line.contains("repeat 2")));
    let children = descendants(&psctl);
    psctl.kill().expect("kill");
    psctl.wait().expect("wait");
    await_gone(&children);
}

/// Returns the PIDs of the direct children of `psctl`.
fn descendants(psctl: &Child) -> Vec<String> {
    let own = psctl.id().to_string();
    let processes = Path::new("/proc").read_dir().expect("list").flatten();
    let numbers = processes.map(|entry| entry.file_name().to_string_lossy().into_owned());
    numbers.filter(|number| parent(number).is_some_and(|parent| parent == own)).collect()
}

fn parent(process: &str) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut fields = after_name.split(' ');
    // Treat a zombie as gone.
    (fields.next() != Some("Z")).then(|| fields.next().map(str::to_owned))?
}

fn await_gone(processes: &[String]) {
    let is_gone = |process: &String| parent(process).is_none();
    wait_until(&format!("{processes:?} have exited"), || processes.iter().all(is_gone));
}
