//! Stops the processes that a user's program leaves behind, such as data loader workers.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use downpour_platform::platform;
use rustix::process::{Pid, Signal, kill_process_group};

/// Time the rest of a group gets to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(5);
/// Kills its own process group when its stdin closes.
const WATCHDOG: &str = "trap '' TERM INT USR1 USR2; read -r line; kill -KILL 0";

/// The process group of a child. Dropping it kills every member, and so does the death of this
/// process.
#[derive(Debug)]
pub(super) struct Group {
    id: Pid,
    /// A member that reads a pipe from this process. The parent-death signal would reach only the
    /// leader. Until the watchdog is reaped, the group's ID cannot be reused.
    watchdog: Child,
    /// The end of the grace period, once SIGTERM has been sent.
    deadline: Option<Instant>,
}

impl Group {
    /// Takes charge of the group of `leader`, which must not have been reaped.
    pub(super) fn of(leader: &Child) -> io::Result<Self> {
        let id = Pid::from_child(leader);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WATCHDOG]).process_group(id.as_raw_nonzero().get());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { id, watchdog: command.spawn()?, deadline: None })
    }

    /// Sends SIGTERM to the group on the first call, so that a program under a wrapper script can
    /// stop gracefully. Returns true once all members have exited or the grace period is over.
    pub(super) fn poll_stop(&mut self) -> bool {
        let deadline = *self.deadline.get_or_insert_with(|| {
            // This fails only if no member is left.
            let _ = kill_process_group(self.id, Signal::TERM);
            Instant::now() + GRACE
        });
        Instant::now() >= deadline || !self.has_members()
    }

    /// Returns true if the group has a member other than zombies and the watchdog.
    fn has_members(&self) -> bool {
        let members = platform().group_members(self.id.as_raw_nonzero().get().unsigned_abs());
        members.into_iter().any(|member| member != self.watchdog.id())
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // These calls fail only if the processes are already gone.
        let _ = kill_process_group(self.id, Signal::KILL);
        let _ = self.watchdog.wait();
    }
}
