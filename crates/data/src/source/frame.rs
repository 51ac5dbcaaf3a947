//! Data frames, which the readers see as Parquet files in this process's memory.
//!
//! A frame has a name that works wherever a path does. Messages, splits and job labels thus need no
//! second kind of source, and a killed process leaves nothing on a disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use downpour_features::{Error, Result};
use parking_lot::RwLock;

const PREFIX: &str = "<frame ";

static FRAMES: RwLock<BTreeMap<String, Weak<Bytes>>> = RwLock::new(BTreeMap::new());

/// Keeps a frame available under its [name](Frame::name). Open datasets outlive this value.
pub struct Frame {
    name: String,
    _parquet: Arc<Bytes>,
}

impl Frame {
    /// Registers the bytes of a Parquet file. `digest` must be a hash of all of its values: it
    /// alone identifies the data among the workers and runs of a job.
    pub fn new(digest: u64, parquet: impl AsRef<[u8]> + Send + 'static) -> Self {
        let name = format!("{PREFIX}{digest:016x}>");
        let mut frames = FRAMES.write();
        frames.retain(|_, frame| frame.strong_count() > 0);
        let known = frames.get(&name).and_then(Weak::upgrade);
        let parquet = known.unwrap_or_else(|| Arc::new(Bytes::from_owner(parquet)));
        frames.insert(name.clone(), Arc::downgrade(&parquet));
        Self { name, _parquet: parquet }
    }

    /// Returns the text to use in place of a path.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// Returns true for the path of a [`Frame`].
#[must_use]
pub fn is_frame(path: &str) -> bool {
    path.starts_with(PREFIX) && path.ends_with('>')
}

/// Returns the bytes of the frame with this name.
pub(crate) fn find(name: &str) -> Result<Bytes> {
    let frame = FRAMES.read().get(name).and_then(Weak::upgrade);
    let absent = || Error::file(name, "this process does not have the data frame");
    frame.as_deref().cloned().ok_or_else(absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_lasts_until_its_last_handle_is_dropped() {
        let first = Frame::new(7, b"rows");
        let second = Frame::new(7, b"rows");
        let name = first.name().to_owned();
        drop(second);
        assert_eq!(find(&name).unwrap().len(), 4);
        drop(first);
        assert!(find(&name).is_err());
    }
}
