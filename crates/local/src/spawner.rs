//! Starts children that cannot outlive this process, however it dies.
//!
//! Linux sends the parent-death signal when the *thread* that spawned the child exits. All children
//! are therefore spawned by one thread, which runs until the last [`Spawner`] is dropped. Each
//! [`Process`](super::Process) holds a `Spawner`.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, Sender};

type Request = (Command, Sender<io::Result<Child>>);

/// A cheaply cloneable handle to the spawner thread.
#[derive(Clone, Debug)]
pub(super) struct Spawner {
    requests: Sender<Request>,
}

impl Spawner {
    pub(super) fn new() -> io::Result<Self> {
        let (requests, inbox): (Sender<Request>, Receiver<Request>) = mpsc::channel();
        std::thread::Builder::new().name("spawner".into()).spawn(move || {
            for (mut command, reply) in inbox {
                // The caller blocks on the result, so the send fails only if the child is no longer
                // needed.
                let _ = reply.send(command.spawn());
            }
        })?;
        Ok(Self { requests })
    }

    /// Spawns `command` on the thread that outlives the children. The child gets its own
    /// process group, so Ctrl-C reaches only this process, which then stops the children in order.
    pub(super) fn spawn(&self, mut command: Command) -> io::Result<Child> {
        command.process_group(0);
        ignore_warnings(&mut command);
        let (reply, result) = mpsc::channel();
        let gone = |_| io::Error::other("the spawner thread has exited");
        self.requests
            .send((command, reply))
            .map_err(|_| io::Error::other("the spawner thread has exited"))?;
        result.recv().map_err(gone)?
    }
}

/// A scheduler's warning must not kill a program that has no handler for it.
#[allow(unsafe_code)]
fn ignore_warnings(command: &mut Command) {
    let before_exec = || {
        for warning in [libc::SIGUSR1, libc::SIGUSR2] {
            // SAFETY: This call installs no function.
            unsafe { libc::signal(warning, libc::SIG_IGN) };
        }
        Ok(())
    };
    // SAFETY: The closure makes only calls that are async-signal-safe.
    unsafe { command.pre_exec(before_exec) };
}
