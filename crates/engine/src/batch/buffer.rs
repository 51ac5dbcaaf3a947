//! The memory into which a step's rows are pulled.

use std::ops::{Deref, DerefMut, Range};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A row that starts within a cache line would touch one more of them.
const LINE_BYTES: usize = 64;

type Unused = Mutex<Vec<Vec<f32>>>;

/// The buffers of a loop. It has as many as there have been steps in flight.
#[derive(Clone, Debug, Default)]
pub(crate) struct BufferPool(Arc<Unused>);

/// Floats that return to their pool, if that still exists.
#[derive(Debug)]
pub(crate) struct Buffer {
    memory: Vec<f32>,
    used: Range<usize>,
    pool: Weak<Unused>,
}

impl BufferPool {
    /// Returns `len` floats with arbitrary values.
    pub(crate) fn take(&self, len: usize) -> Buffer {
        let needed = len + LINE_BYTES / size_of::<f32>();
        let unused = self.0.lock().pop().filter(|memory| memory.len() >= needed);
        // The margin is for later batches, which have a few more distinct keys.
        let memory = unused.unwrap_or_else(|| vec![0.0; needed + len / 8]);
        let start = memory.as_ptr().addr().wrapping_neg() % LINE_BYTES / size_of::<f32>();
        Buffer { memory, used: start..start + len, pool: Arc::downgrade(&self.0) }
    }
}

impl Deref for Buffer {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.memory[self.used.clone()]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [f32] {
        &mut self.memory[self.used.clone()]
    }
}

impl AsRef<[f32]> for Buffer {
    fn as_ref(&self) -> &[f32] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.upgrade() {
            pool.lock().push(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::SharedFloats;

    #[test]
    fn memory_is_reused_only_after_its_last_view() {
        let pool = BufferPool::default();
        let view = SharedFloats::from_owner(pool.take(100)).slice(0..1);
        let address = view.as_ptr();
        assert_eq!(address.addr() % LINE_BYTES, 0);
        let other = pool.take(100);
        assert_ne!(other.as_ptr(), address);
        drop(view);
        assert_eq!(pool.take(110).as_ptr(), address);
        assert_eq!(pool.take(1000).len(), 1000);
    }
}
