//! Errors of a local cluster.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

/// An error from a local cluster or one of its processes.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A process exited unexpectedly or with a nonzero status.
    #[error("{name} exited ({status}); last lines of {}:\n{tail}", .log.display())]
    Crashed {
        /// Process name.
        name: String,
        /// Exit status.
        status: ExitStatus,
        /// Path of the log file.
        log: PathBuf,
        /// Last lines of the log.
        tail: String,
    },
    /// A user's program exited with a nonzero status.
    #[error("{name} failed ({status}); its output is above")]
    ProgramFailed {
        /// Process name.
        name: String,
        /// Exit status.
        status: ExitStatus,
    },
    /// A signal killed a user's program more often than it may be restarted.
    #[error(
        "{name} was killed ({status}) and has no restarts left (--max-restarts {max_restarts}); \
         after SIGKILL, check that the machine has enough memory"
    )]
    NoRestartsLeft {
        /// Process name.
        name: String,
        /// Exit status.
        status: ExitStatus,
        /// The number of restarts that were allowed.
        max_restarts: u32,
    },
    /// The dynamic loader could not find LibTorch.
    #[error(
        "{name} could not load LibTorch; install it with `cargo xtask libtorch` or add its \
         directory to LD_LIBRARY_PATH. Loader output:\n{tail}"
    )]
    NoLibTorch {
        /// Process name.
        name: String,
        /// Last lines of the log.
        tail: String,
    },
    /// A running process did not become ready in time.
    #[error("{name} is not ready after {waited:?} ({reason}); last lines of {}:\n{tail}", .log.display())]
    NotReady {
        /// Process name.
        name: String,
        /// The timeout that expired.
        waited: Duration,
        /// The `/readyz` response, or the error from requesting it.
        reason: String,
        /// Path of the log file.
        log: PathBuf,
        /// Last lines of the log.
        tail: String,
    },
    /// A process did not exit in time. If it was being stopped, it has been killed.
    #[error("{name} did not exit within {waited:?}; see {}", .log.display())]
    ExitTimeout {
        /// Process name.
        name: String,
        /// The timeout that expired.
        waited: Duration,
        /// Path of the log file.
        log: PathBuf,
    },
    /// The caller's [`Interrupt`](super::Interrupt) was set.
    #[error("interrupted")]
    Interrupted,
    /// A required binary was not found.
    #[error("{binary} not found in {}; build it or pass its directory with --bin-dir", .dir.display())]
    NoBinary {
        /// File name of the binary.
        binary: String,
        /// The directory that was searched.
        dir: PathBuf,
    },
    /// A required binary is neither in the Python package nor on `PATH`.
    #[error(
        "{binary} not found on PATH, and the Python package does not include it; build it in a \
         clone of the Downpour repository with `cargo xtask libtorch && cargo build --release \
         --workspace` and add target/release to PATH"
    )]
    NotInPackage {
        /// File name of the binary.
        binary: String,
    },
    /// The cluster directory is not empty.
    #[error("{} is not empty; a cluster needs an empty or new directory", .dir.display())]
    DirectoryInUse {
        /// The cluster directory.
        dir: PathBuf,
    },
    /// The directory has no control socket.
    #[error("no cluster is running in {}; `psctl local` starts one and prints its directory", .dir.display())]
    NoCluster {
        /// The cluster directory.
        dir: PathBuf,
    },
    /// The control socket exists but has no listener.
    #[error("the cluster in {} was killed; start a new one with `psctl local`", .dir.display())]
    ClusterKilled {
        /// The cluster directory.
        dir: PathBuf,
    },
    /// `psctl local` exited before it responded.
    #[error("the `psctl local` process for {} has exited, which stopped the cluster", .dir.display())]
    OwnerExited {
        /// The cluster directory.
        dir: PathBuf,
    },
    /// `psctl local` is running but did not respond in time.
    #[error("the `psctl local` process for {} is not responding; check whether it is suspended", .dir.display())]
    OwnerUnresponsive {
        /// The cluster directory.
        dir: PathBuf,
    },
    /// `psctl local` rejected the request or could not execute it.
    #[error("{0}")]
    Rejected(String),
    /// No server has this name.
    #[error("server {0:?} not found in this cluster")]
    NoServer(String),
    /// An I/O operation failed.
    #[error("{action}: {source}")]
    Io {
        /// Description of the failed operation.
        action: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl Error {
    pub(crate) fn io<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |source| Self::Io { action: action.into(), source: source.into() }
    }
}
