//! Tests of the `downpour-ps` binary as a process.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

fn server(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_downpour-ps"));
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env_clear();
    command
}

fn finished(args: &[&str]) -> (Option<i32>, String) {
    let Output { status, stderr, .. } = server(args).output().expect("the server starts");
    (status.code(), String::from_utf8_lossy(&stderr).into_owned())
}

#[test]
fn invalid_save_location_is_rejected_at_startup() {
    let (status, error) =
        finished(&["--name", "ps-0", "--coordinators", "127.0.0.1:1", "--save-to", "ftp://host/x"]);
    assert_eq!(status, Some(1));
    assert!(error.contains("--save-to") && error.contains("ftp://host/x"), "{error}");
}

#[test]
fn port_in_use_error_names_the_address_and_flag() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("bound").to_string();
    let (status, error) =
        finished(&["--name", "ps-0", "--coordinators", "127.0.0.1:1", "--listen", &address]);
    assert_eq!(status, Some(1));
    assert!(error.contains(&address) && error.contains("--listen"), "{error}");
}

#[test]
fn all_invalid_options_are_reported() {
    let (status, error) = finished(&["--name", "p s", "--backup-timeout-ms", "0"]);
    assert_eq!(status, Some(2));
    for field in ["name", "coordinators", "backup_timeout_ms"] {
        assert!(error.lines().any(|line| line.contains(field)), "{field} in {error}");
    }
}

/// Kills the child process if a test fails.
struct Guard(Child);

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

#[test]
fn sigterm_exits_cleanly_without_a_coordinator() {
    let mut child = Guard(
        server(&["--name", "ps-0", "--coordinators", "127.0.0.1:1"])
            .spawn()
            .expect("the server starts"),
    );
    let log = BufReader::new(child.0.stderr.take().expect("piped"));
    let mut lines = log.lines().map_while(Result::ok);
    let asking = |line: String| line.contains("failed to register with a coordinator");
    assert!(lines.any(asking), "the server logs that it is waiting to register");
    let pid = Pid::from_child(&child.0);
    kill_process(pid, Signal::TERM).expect("the server is running");
    lines.for_each(drop);
    assert_eq!(child.0.wait().expect("the server exits").code(), Some(0));
}
