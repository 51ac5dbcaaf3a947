//! Counts the bytes that blocking threads process, and stops the threads when their caller is gone.

use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::Error;
use crate::read::ShardReader;

type Count = dyn Fn(u64) + Send + Sync;

/// The progress of an operation. Dropping it cancels the work of its meters.
pub(crate) struct Tracker(Arc<Count>);

/// A thread's handle to a [`Tracker`].
pub(crate) struct Meter(Weak<Count>);

impl Tracker {
    /// Creates a tracker that calls `progress` with the bytes done so far and `total`.
    pub(crate) fn new(total: u64, progress: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        progress(0, total);
        let done = Mutex::new(0);
        Tracker(Arc::new(move |bytes| {
            let mut done = done.lock();
            *done += bytes;
            progress(*done, total);
        }))
    }

    pub(crate) fn meter(&self) -> Meter {
        Meter(Arc::downgrade(&self.0))
    }
}

impl Meter {
    /// Counts `bytes` as done. Fails if the operation was canceled.
    pub(crate) fn add(&self, bytes: u64) -> io::Result<()> {
        self.0.upgrade().map(|count| count(bytes)).ok_or_else(|| io::Error::other("canceled"))
    }

    /// Reads and validates a file, and counts its bytes.
    pub(crate) fn check(&self, mut reader: ShardReader) -> Result<(), Error> {
        let mut counted = 0;
        while reader.next_piece()?.is_some() {
            let added = self.add(reader.bytes_read() - counted);
            added.map_err(|source| Error::Io {
                object: reader.header().owner.job.clone(),
                source,
            })?;
            counted = reader.bytes_read();
        }
        Ok(())
    }
}
