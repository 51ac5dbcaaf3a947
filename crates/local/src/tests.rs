use std::io::BufRead as _;
use std::process::{Command, Stdio};

use super::*;
use crate::testing::wait_until;

const DEADLINE: Duration = Duration::from_secs(20);

fn shell(dir: &Path, script: &str) -> Process {
    named("example", "", dir, script)
}

/// Creates a shell process. It counts as a server if `http` is not empty.
fn named(name: &str, http: &str, dir: &Path, script: &str) -> Process {
    let program = Program {
        name: name.into(),
        path: "/bin/sh".into(),
        args: vec!["-c".into(), script.into()],
        log: dir.join("log"),
        user_env: None,
        tls_dir: None,
    };
    let spawner = Spawner::new().expect("a thread");
    Process::new(program, String::new(), http.into(), spawner, Interrupt::default())
}

/// Creates a cluster with no processes.
pub(super) fn empty(dir: &Path) -> LocalCluster {
    let options = Options {
        coordinators: 0,
        servers: 0,
        bin_dir: Some("/nowhere".into()),
        dir: Some(dir.to_owned()),
        ..Options::default()
    };
    LocalCluster::start(options).expect("nothing to start")
}

#[test]
fn crash_error_has_name_status_and_log_tail() {
    let dir = tempfile::tempdir().expect("directory");
    let mut process = shell(dir.path(), "for i in $(seq 1 100); do echo line $i; done; exit 7");
    process.start().expect("starts");
    wait_until("the process exits", || process.poll().expect("poll").is_some());
    let text = process.check().expect_err("a crash").to_string();
    assert!(text.starts_with("example exited (exit status: 7)"), "{text}");
    assert!(
        text.contains("line 100") && text.contains("line 81") && !text.contains("line 80"),
        "{text}"
    );
}

#[test]
fn missing_libtorch_error_explains_the_fix() {
    let dir = tempfile::tempdir().expect("directory");
    let script = "echo 'error while loading shared libraries: libtorch_cpu.so' >&2; exit 127";
    let mut process = shell(dir.path(), script);
    process.start().expect("starts");
    wait_until("the process exits", || process.poll().expect("poll").is_some());
    let text = process.check().expect_err("a crash").to_string();
    assert!(text.contains("cargo xtask libtorch") && text.contains("libtorch_cpu.so"), "{text}");
}

#[test]
fn killed_process_is_not_a_crash_and_restarts() {
    let dir = tempfile::tempdir().expect("directory");
    let mut process = shell(dir.path(), "echo started; exec sleep 1000");
    process.start().expect("starts");
    let first = process.pid().expect("it runs");
    wait_until("the first incarnation logs", || process.tail() == "started");
    process.kill().expect("killed");
    assert!(!process.is_running() && process.check().is_ok());
    process.start().expect("starts again");
    assert_ne!(process.pid().expect("it runs"), first);
    wait_until("both incarnations log", || process.tail() == "started\nstarted");
}

#[test]
fn process_ignoring_sigterm_is_killed_at_the_deadline() {
    let dir = tempfile::tempdir().expect("directory");
    let mut process = shell(dir.path(), "trap '' TERM; echo deaf; while :; do sleep 1; done");
    process.start().expect("starts");
    wait_until("the trap is set", || process.tail() == "deaf");
    let error = process.stop(Duration::from_millis(50)).expect_err("timeout");
    assert!(matches!(error, Error::ExitTimeout { .. }), "{error}");
    assert!(!process.is_running());
}

#[test]
fn cpu_time_includes_exited_incarnations() {
    let dir = tempfile::tempdir().expect("directory");
    let mut process = shell(dir.path(), "i=0; while [ $i -lt 300000 ]; do i=$((i+1)); done");
    process.start().expect("starts");
    process.wait_success(DEADLINE).expect("counts to the end");
    assert!(process.cpu() > Duration::ZERO);
}

#[test]
fn graceful_stop_sends_sigterm_once() {
    let dir = tempfile::tempdir().expect("directory");
    let script =
        "trap 'echo signaled; sleep 0.2; exit 0' TERM; echo ready; while :; do sleep 0.01; done";
    let mut process = shell(dir.path(), script);
    process.start().expect("starts");
    wait_until("the trap is set", || process.tail() == "ready");
    let errors = stop_all(std::iter::once(&mut process), DEADLINE);
    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!(process.tail(), "ready\nsignaled");
}

/// Re-executes this test as a parent process that starts a child, then kills that parent.
#[test]
fn child_dies_when_its_parent_is_killed() {
    const ROLE: &str = "DOWNPOUR_TEST_PARENT";
    let dir = tempfile::tempdir().expect("directory");
    if std::env::var_os(ROLE).is_some() {
        let mut process = shell(dir.path(), "exec sleep 1000");
        process.start().expect("starts");
        println!("child {}", process.pid().expect("it runs"));
        std::thread::sleep(DEADLINE);
        return;
    }
    for portable in ["0", "1"] {
        let mut parent = Command::new(std::env::current_exe().expect("this test"))
            .args(["--exact", "tests::child_dies_when_its_parent_is_killed", "--nocapture"])
            .env(ROLE, "1")
            .env("DOWNPOUR_PORTABLE", portable)
            .stdout(Stdio::piped())
            .spawn()
            .expect("starts");
        let lines = std::io::BufReader::new(parent.stdout.take().expect("piped")).lines();
        let child = lines
            .map_while(Result::ok)
            .find_map(|line| line.split_once("child ").map(|(_, pid)| pid.to_owned()));
        let stat = format!("/proc/{}/stat", child.expect("the child's pid"));
        assert!(is_alive(&stat));
        parent.kill().expect("killed");
        parent.wait().expect("reaped");
        wait_until("the child is gone", || !is_alive(&stat));
    }
}

/// Returns true if the process exists and is not a zombie.
fn is_alive(path: &str) -> bool {
    std::fs::read_to_string(path).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn drained_server_may_exit_during_a_check_of_another() {
    let dir = tempfile::tempdir().expect("directory");
    let mut cluster = empty(&dir.path().join("cluster"));
    let signaled = dir.path().join("signaled");
    let until_signaled = format!("until [ -e '{}' ]; do sleep 0.01; done", signaled.display());
    let scripts = ["exit 0", until_signaled.as_str(), "exec sleep 1000"];
    for (number, script) in scripts.into_iter().enumerate() {
        let mut server = named(&format!("ps-{number}"), "127.0.0.1:1", dir.path(), script);
        server.start().expect("starts");
        cluster.servers.push(server);
    }
    let [first, second] = [0, 1].map(|at: usize| {
        format!("/proc/{}/stat", cluster.servers[at].pid().expect("not polled yet"))
    });
    wait_until("the first server exits", || !is_alive(&first));
    let drained = |_: &str, _: &str| {
        std::fs::write(&signaled, "").expect("write");
        wait_until("the second server exits", || !is_alive(&second));
        true
    };
    let mut check = || cluster.check_and_prune(|_, _| true, drained).expect("no crash");
    assert_eq!(check(), ["ps-0 was drained and has exited"]);
    assert_eq!(check(), ["ps-1 was drained and has exited"]);
    assert!(check().is_empty());
    // Any exit of a server that was not drained is a crash, whatever the status.
    let mut server = named("ps-3", "127.0.0.1:1", dir.path(), "exit 0");
    server.start().expect("starts");
    cluster.servers.push(server);
    wait_until("the crash is reported", || {
        cluster.check_and_prune(|_, _| true, |_, _| false).is_err()
    });
}

#[test]
fn start_fails_on_used_directory_or_missing_binary() {
    let dir = tempfile::tempdir().expect("directory");
    let start = |dir: &Path| {
        let options = Options {
            dir: Some(dir.to_owned()),
            bin_dir: Some("/nowhere".into()),
            ..Options::default()
        };
        LocalCluster::start(options).expect_err("start fails")
    };
    let error = start(&dir.path().join("new"));
    assert!(matches!(error, Error::NoBinary { .. }), "{error}");
    let error = start(&dir.path().join("new"));
    assert!(matches!(error, Error::DirectoryInUse { .. }), "{error}");
}

#[test]
fn cluster_directory_is_private_unless_it_exists() {
    let mode = |requested: Option<&Path>| {
        let directory = Directory::new(requested).expect("a directory");
        directory.path().metadata().expect("it exists").permissions().mode() & 0o777
    };
    let parent = TempDir::new().expect("a directory");
    fs::set_permissions(&parent, fs::Permissions::from_mode(0o750)).expect("permitted");
    assert_eq!(mode(None), 0o700);
    assert_eq!(mode(Some(parent.path())), 0o750);
    assert_eq!(mode(Some(&parent.path().join("runs/1"))), 0o700);
}
