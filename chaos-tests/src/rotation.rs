//! Renews a cluster's certificates throughout a run. They expire quickly, so a process that does
//! not reload them is cut off, and the run fails.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};
use downpour_local::certs::Authority;

const INTERVAL: Duration = Duration::from_secs(5);
/// Longer than any pause of a process, which cannot reload its certificate meanwhile.
const LIFETIME: Duration = Duration::from_secs(30);

/// A thread that renews certificates until this value is stopped or dropped.
pub(crate) struct Rotation {
    stop: Sender<()>,
    thread: JoinHandle<Result<u64>>,
}

impl Rotation {
    pub(crate) fn start(certs: &Path) -> Result<Rotation> {
        let authority = Authority::open(certs)?;
        authority.renew(LIFETIME)?;
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut rotations = 0;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                authority.renew(LIFETIME)?;
                rotations += 1;
            }
            Ok(rotations)
        });
        Ok(Rotation { stop, thread })
    }

    /// Returns how often the certificates were renewed.
    pub(crate) fn stop(self) -> Result<u64> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the rotation thread panicked"))?
    }
}
