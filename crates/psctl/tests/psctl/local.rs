//! Tests `psctl local` with fake binaries. Each fake is this test program, re-executed as a server
//! or a worker.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use downpour_local::testing::{psctl, run, wait_until};
use downpour_local::workers::{Launch, WorkerFiles, WorkerReport};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Behaviors of a fake worker, selected by the environment variable `STAND_IN_WORKER`.
const FINISH: &str = "finish";
const FAIL: &str = "fail";
const HANG: &str = "hang";
const ONE_EVICTED: &str = "one evicted";
const ALL_EVICTED: &str = "all evicted";
const ALL_STOPPED: &str = "all stopped";

/// Not a test: the entry point of the fake binaries, run by the scripts of [`Fixture::new`].
#[test]
#[ignore = "helper process for the other tests"]
fn stand_in() {
    let Ok(line) = std::env::var("STAND_IN_ARGS") else { return };
    let args: Vec<&str> = line.split_whitespace().collect();
    if args.contains(&"--check-options") {
        return;
    }
    let value = |name: &str| {
        let at = args.iter().position(|arg| *arg == name)?;
        args.get(at + 1).copied()
    };
    let pids = PathBuf::from(std::env::var_os("STAND_IN_PIDS").expect("set by the test"));
    fs::write(pids.join(std::process::id().to_string()), &line).expect("write");
    let terminated = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGTERM, terminated.clone()).expect("handler");
    if args.contains(&"--supervised") {
        std::thread::spawn(|| {
            _ = std::io::stdin().lines().next();
            std::process::exit(0)
        });
    }
    if let Some(http) = value("--http") {
        let listener = TcpListener::bind(http).expect("bind");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = stream.read(&mut [0; 1024]);
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        });
    } else {
        let launch = Launch::from_env().expect("psctl sets the environment");
        let second = launch.worker == 1;
        let exit = |status: i32, report: WorkerReport| {
            WorkerFiles::new(&launch.dir).write_report(launch.worker, &report).expect("write");
            std::process::exit(status)
        };
        let evaluation = serde_json::json!({"auc": 0.75, "logloss": 0.5, "rows": 9});
        let finished = WorkerReport {
            dataset: Some("census".into()),
            model: Some("lr".into()),
            finished: true,
            samples: 1500,
            has_test_data: args.contains(&"--test"),
            ..WorkerReport::default()
        };
        match std::env::var("STAND_IN_WORKER").expect("set by the test").as_str() {
            FAIL if second => {
                eprintln!("error: no such column");
                std::process::exit(3);
            }
            ONE_EVICTED if second => exit(76, WorkerReport::default()),
            ALL_EVICTED => exit(76, WorkerReport::default()),
            ALL_STOPPED => exit(0, WorkerReport::default()),
            FINISH if second => {
                exit(0, WorkerReport { evaluation: evaluation.as_object().cloned(), ..finished });
            }
            FINISH | ONE_EVICTED => exit(0, finished),
            _ => {}
        }
    }
    while !terminated.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(5));
    }
    std::process::exit(0);
}

/// The temporary directories of one test.
struct Fixture {
    bin: TempDir,
    temporary: TempDir,
    pids: TempDir,
    work: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let new = || tempfile::tempdir().expect("directory");
        let fixture = Self { bin: new(), temporary: new(), pids: new(), work: new() };
        let this = std::env::current_exe().expect("this program");
        for name in ["downpour-coordinator", "downpour-ps", "downpour-worker"] {
            let this = this.display();
            let script = format!(
                "#!/bin/sh\nSTAND_IN_ARGS=\"$*\" exec '{this}' --exact local::stand_in \
                 --ignored --nocapture >/dev/null\n"
            );
            let path = fixture.bin.path().join(name);
            fs::write(&path, script).expect("write");
            let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
            fs::set_permissions(&path, executable).expect("executable");
        }
        fixture
    }

    /// Starts `psctl local` with one coordinator, one server and two workers, followed by
    /// `command`.
    fn psctl(&self, worker_behavior: &str, command: &str) -> Child {
        let mut psctl = self.command(command);
        psctl.env("STAND_IN_WORKER", worker_behavior).spawn().expect("psctl starts")
    }

    /// Starts `psctl local` with `sh -c SCRIPT` as the user's program. The script runs in a
    /// directory of its own, and `track PID` adds a process to [`started`](Self::started).
    fn script(&self, options: &str, script: &str) -> Child {
        let track = r#"track() { : > "$STAND_IN_PIDS/$1"; }; track $$"#;
        let mut psctl = self.command(options);
        psctl.args(["--", "sh", "-c", &format!("{track}\n{script}")]).current_dir(self.work.path());
        psctl.spawn().expect("psctl starts")
    }

    /// Waits until the scripts have created all of these files.
    fn wait_for_files(&self, names: &[&str]) {
        wait_until("the files exist", || {
            names.iter().all(|name| self.work.path().join(name).exists())
        });
    }

    fn command(&self, command: &str) -> Command {
        let mut psctl = psctl("-o json local --coordinators 1 --servers 1 --bin-dir");
        psctl
            .arg(self.bin.path())
            .args(command.split_whitespace())
            .env("TMPDIR", self.temporary.path())
            .env("STAND_IN_PIDS", self.pids.path())
            .env_remove("OMP_NUM_THREADS")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        psctl
    }

    /// Returns the PID and command line of every fake process started so far.
    fn started(&self) -> Vec<(i32, String)> {
        let entries = fs::read_dir(self.pids.path()).expect("list").flatten();
        let entries = entries.map(|entry| {
            let pid = entry.file_name().to_string_lossy().parse().expect("a number");
            (pid, fs::read_to_string(entry.path()).expect("read"))
        });
        entries.collect()
    }

    fn alive(&self) -> Vec<(i32, String)> {
        let mut started = self.started();
        started.retain(|(pid, _)| {
            fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
        });
        started
    }

    fn left_in_temporary(&self) -> usize {
        fs::read_dir(self.temporary.path()).expect("list").count()
    }
}

/// Waits for `child` and returns its exit status, stdout and stderr.
fn output(child: Child) -> (Option<i32>, String, String) {
    let output = child.wait_with_output().expect("psctl ends");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn training_prints_one_json_object_and_cleans_up() {
    let fixture = Fixture::new();
    let train = "-- train --model lr --train data/census/train.csv --test test.csv";
    let (status, stdout, stderr) = output(fixture.psctl(FINISH, train));
    assert_eq!(status, Some(0), "{stderr}");
    let report: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON value");
    let mut fields: Vec<&str> =
        report.as_object().expect("an object").keys().map(String::as_str).collect();
    fields.sort_unstable();
    let expected = "cpu_s_per_msample dataset mode model pipeline_depth rejected_keys samples \
                    samples_per_s saved servers stale_steps test test_auc test_logloss validation \
                    validations wall_s warnings workers";
    assert_eq!(fields.join(" "), expected);
    assert_eq!((&report["dataset"], &report["model"]), (&"census".into(), &"lr".into()));
    assert_eq!((&report["samples"], &report["workers"]), (&3000.into(), &2.into()));
    assert!(report["mode"].is_null(), "the mode is unknown without a real coordinator");
    assert_eq!((&report["test_auc"], &report["test_logloss"]), (&0.75.into(), &0.5.into()));
    assert_eq!(fixture.left_in_temporary(), 0);
    assert_eq!(fixture.alive(), []);
    assert_eq!(fixture.started().len(), 4, "coordinator, server and two workers");
}

#[test]
fn worker_failure_reports_name_status_and_error() {
    let fixture = Fixture::new();
    let (status, stdout, stderr) = output(fixture.psctl(FAIL, "-- train --model lr"));
    assert_eq!((status, stdout.as_str()), (Some(1), ""), "{stderr}");
    for part in
        ["worker-1 failed (exit status: 3)", "error: no such column", "logs and metrics are in"]
    {
        assert!(stderr.contains(part), "{part} in {stderr}");
    }
    assert_eq!(fixture.left_in_temporary(), 1, "the logs stay");
    assert_eq!(fixture.alive(), []);
}

#[test]
fn training_survives_eviction_unless_all_are_evicted() {
    let fixture = Fixture::new();
    let (status, stdout, stderr) = output(fixture.psctl(ONE_EVICTED, "-- train --model lr"));
    assert_eq!(status, Some(0), "{stderr}");
    assert_eq!(stderr.matches("worker-1 was evicted").count(), 1, "{stderr}");
    let report: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON value");
    assert_eq!(report["samples"], 1500);

    let (status, stdout, stderr) = output(fixture.psctl(ALL_EVICTED, "-- train --model lr"));
    assert_eq!((status, stdout.as_str()), (Some(1), ""), "{stderr}");
    assert!(stderr.contains("every worker was evicted"), "{stderr}");
    assert_eq!(fixture.alive(), []);
}

#[test]
fn run_without_its_result_fails() {
    let fixture = Fixture::new();
    for (behavior, problem) in
        [(ALL_STOPPED, "training is incomplete"), (ONE_EVICTED, "the worker that evaluated it")]
    {
        let (status, stdout, stderr) = output(fixture.psctl(behavior, "-- train --test test.csv"));
        assert_eq!((status, stdout.as_str()), (Some(1), ""), "{stderr}");
        assert!(stderr.contains(problem), "{stderr}");
    }
}

#[test]
fn interrupt_stops_every_process() {
    let fixture = Fixture::new();
    let child = fixture.psctl(HANG, "-- train --model lr");
    wait_until("everything runs", || fixture.started().len() == 4);
    kill_process(Pid::from_child(&child), Signal::INT).expect("signal");
    let (status, _, stderr) = output(child);
    assert_eq!(status, Some(1));
    assert!(stderr.contains("psctl: interrupted"), "{stderr}");
    assert_eq!(fixture.left_in_temporary(), 0);
    assert_eq!(fixture.alive(), []);
}

#[test]
#[ignore = "slow"]
fn children_die_when_psctl_is_killed() {
    let fixture = Fixture::new();
    let mut child = fixture.psctl(HANG, "-- train --model lr");
    wait_until("everything runs", || fixture.started().len() == 4);
    child.kill().expect("killed");
    child.wait().expect("reaped");
    wait_until("all of them are gone", || fixture.alive().is_empty());
}

#[test]
fn idle_cluster_prints_addresses_and_exits_cleanly() {
    let fixture = Fixture::new();
    let child = fixture.psctl(HANG, "");
    wait_until("everything runs", || fixture.started().len() == 2);
    kill_process(Pid::from_child(&child), Signal::TERM).expect("signal");
    let (status, stdout, stderr) = output(child);
    // The signal may have arrived before the cluster was ready.
    if status == Some(0) {
        let addresses: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON value");
        assert_eq!(addresses["servers"][0]["name"], "ps-0");
        let dashboard = addresses["dashboard"].as_str().expect("a URL");
        assert!(stderr.contains(&format!("dashboard: {dashboard}")), "{stderr}");
        assert_eq!(fixture.left_in_temporary(), 0);
    } else {
        assert!(stderr.contains("interrupted"), "{stderr}");
    }
    assert_eq!(fixture.alive(), []);
}

#[test]
fn exit_status_distinguishes_usage_errors_from_failures() {
    let psctl = |line: &str| run(&mut psctl(line)).failure();
    assert_eq!(psctl("node list --coordinators ,").0, Some(2));
    assert_eq!(psctl("node list --coordinators 127.0.0.1:7070,foo").0, Some(2));
    assert_eq!(psctl("nonsense").0, Some(2));
    // Nothing listens on port 1.
    let (code, stderr) = psctl("node list --coordinators 127.0.0.1:1 --timeout 300ms");
    assert_eq!(code, Some(1));
    assert!(stderr.contains("127.0.0.1:1"), "{stderr}");
}

#[test]
fn program_gets_its_arguments_and_environment() {
    let fixture = Fixture::new();
    let script = r#"test -S "$DOWNPOUR_LOCAL/control.sock" || exit 1
        echo "$DOWNPOUR_WORKER $RANK $LOCAL_RANK $DOWNPOUR_WORKERS $WORLD_SIZE $LOCAL_WORLD_SIZE" \
            "$DOWNPOUR_REPLICAS $PYTHONUNBUFFERED $OMP_NUM_THREADS $MASTER_ADDR" \
            "${DOWNPOUR_COORDINATORS%:*} $MASTER_PORT"
        echo "stderr of $RANK" >&2"#;
    let (status, stdout, stderr) = output(fixture.script("--workers 3", script));
    assert_eq!(status, Some(0), "{stderr}");
    let mut lines = Vec::from_iter(stdout.lines());
    lines.sort_unstable();
    let port: u16 = stdout.split_whitespace().last().expect("output").parse().expect("a port");
    let threads = (std::thread::available_parallelism().expect("cores").get() / 3).max(1);
    let line = |i| format!("{i} {i} {i} 3 3 3 1 1 {threads} 127.0.0.1 127.0.0.1 {port}");
    assert_eq!(lines, [0, 1, 2].map(line));
    assert!(stderr.contains("stderr of 2"), "{stderr}");
    assert_eq!((fixture.left_in_temporary(), fixture.alive()), (0, vec![]));

    let mut psctl = fixture.command("--workers 1 -- sh -c");
    psctl.args([r#"echo "$OMP_NUM_THREADS|$1|$2""#, "sh", "--workers", "a b"]);
    let (_, stdout, stderr) = output(psctl.env("OMP_NUM_THREADS", "77").spawn().expect("starts"));
    assert_eq!(stdout, "77|--workers|a b\n", "{stderr}");
}

#[test]
fn unknown_program_is_reported_before_a_cluster_starts() {
    let fixture = Fixture::new();
    fs::write(fixture.work.path().join("train.py"), "").expect("write");
    for (command, hint) in [
        ("-- trian --model lr", "`train`"),
        ("-- --model lr", "`train`"),
        ("-- train.py", "python train.py"),
        ("-- ./train.py", "python ./train.py"),
    ] {
        let psctl = fixture.command(command).current_dir(fixture.work.path()).spawn();
        let (status, _, stderr) = output(psctl.expect("starts"));
        assert!(status == Some(2) && stderr.contains(hint), "{command}: {stderr}");
    }
    assert_eq!(fixture.started(), []);
}

#[test]
fn failed_program_stops_the_others_and_their_children() {
    let fixture = Fixture::new();
    let script = "sleep 1000 & track $!
        if [ $RANK = 0 ]; then touch ready; wait; fi
        until [ -e ready ]; do sleep 0.01; done; exit 3";
    let (status, _, stderr) = output(fixture.script("", script));
    assert_eq!(status, Some(1), "{stderr}");
    assert!(stderr.contains("worker-1 failed (exit status: 3)"), "{stderr}");
    assert!(!stderr.contains("worker-0"), "{stderr}");
    assert_eq!((fixture.started().len(), fixture.alive()), (6, vec![]));
}

#[test]
fn child_that_ignores_sigterm_is_killed_after_its_parent() {
    let fixture = Fixture::new();
    let (status, _, stderr) = output(fixture.script("", "trap '' TERM; sleep 1000 & track $!"));
    assert_eq!(status, Some(0), "{stderr}");
    wait_until("all of them are gone", || fixture.alive().is_empty());
}

#[test]
fn killed_program_is_restarted_up_to_the_limit() {
    let script = "echo >> runs-$RANK; echo $RANK; sleep 1000 & track $!
        if [ $RANK = 1 ] && [ $(wc -l < runs-1) -le 2 ]; then kill -KILL $$; fi";
    let fixture = Fixture::new();
    let (status, stdout, stderr) = output(fixture.script("--max-restarts 2", script));
    assert_eq!(status, Some(0), "{stderr}");
    assert_eq!((stdout.matches('0').count(), stdout.matches('1').count()), (1, 3));
    assert!(stderr.contains("worker-1 was killed") && stderr.contains("(2 of 2)"), "{stderr}");
    assert_eq!(fixture.alive(), []);

    let fixture = Fixture::new();
    let (status, stdout, stderr) = output(fixture.script("--max-restarts 1", script));
    assert_eq!((status, stdout.matches('1').count()), (Some(1), 2), "{stderr}");
    assert!(stderr.contains("no restarts left (--max-restarts 1)"), "{stderr}");
    assert_eq!(fixture.alive(), []);
}

#[test]
fn program_survives_eviction_unless_all_are_evicted() {
    let fixture = Fixture::new();
    let (status, _, stderr) = output(fixture.script("", "exit $((RANK * 76))"));
    assert_eq!(status, Some(0), "{stderr}");
    assert_eq!(stderr.matches("worker-1 was evicted").count(), 1, "{stderr}");
    let (status, _, stderr) = output(fixture.script("", "exit 76"));
    assert!(status == Some(1) && stderr.contains("every worker was evicted"), "{stderr}");
}

#[test]
fn interrupt_lets_programs_stop_while_the_cluster_runs() {
    // Worker 1 runs under a wrapper that does not forward signals.
    let script = r#"program='
            ps=$(grep -l "name ps-0" "$STAND_IN_PIDS"/*)
            trap "sleep 0.2; kill -0 ${ps##*/} && echo stopped; exit" TERM
            touch ready-$RANK; while :; do sleep 0.01; done'
        if [ $RANK = 0 ]; then exec sh -c "$program"; fi
        sh -c "$program" & track $!; wait"#;
    for signal in [Signal::INT, Signal::TERM] {
        let fixture = Fixture::new();
        let child = fixture.script("", script);
        fixture.wait_for_files(&["ready-0", "ready-1"]);
        kill_process(Pid::from_child(&child), signal).expect("signal");
        let (status, stdout, stderr) = output(child);
        assert_eq!((status, stdout.as_str()), (Some(1), "stopped\nstopped\n"), "{stderr}");
        assert!(stderr.contains("psctl: interrupted") && !stderr.contains("worker-"), "{stderr}");
        assert_eq!((fixture.left_in_temporary(), fixture.alive()), (0, vec![]));
    }
}

#[test]
fn programs_and_their_children_die_when_psctl_is_killed() {
    let fixture = Fixture::new();
    // psctl serves the control socket only after it has started all workers.
    let mut child = fixture.script("--dir cluster", "sleep 1000 & track $!; touch $RANK; wait");
    fixture.wait_for_files(&["0", "1"]);
    let mut socket = UnixStream::connect(fixture.work.path().join("cluster/control.sock"))
        .expect("psctl listens");
    socket.write_all(b"{\"do\":\"show\"}\n").expect("write");
    socket.read_exact(&mut [0]).expect("a response");
    child.kill().expect("killed");
    child.wait().expect("reaped");
    wait_until("all of them are gone", || fixture.alive().is_empty());
}
