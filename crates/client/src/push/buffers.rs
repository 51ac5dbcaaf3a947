//! A pool of buffers for in-flight pushes. A buffer is reused once its pushes are acknowledged.

use bytes::BytesMut;

/// Minimum buffer size, so that small pushes share a buffer.
const BUFFER_BYTES_MIN: usize = 64 << 10;
/// Maximum number of pooled buffers. Any more would rarely be reused.
const BUFFERS_MAX: usize = 64;

/// A pool of reusable buffers. Touching fresh or uncached memory costs more than the copy itself,
/// so the pool grows only to the number of unacknowledged pushes.
#[derive(Debug, Default)]
pub(crate) struct BufferPool(Vec<BytesMut>);

impl BufferPool {
    /// Returns a buffer with at least `bytes` of spare capacity, reclaiming released memory if
    /// possible.
    pub(crate) fn with_capacity(&mut self, bytes: usize) -> &mut BytesMut {
        let free = self.0.iter_mut().position(|buffer| {
            buffer.capacity() - buffer.len() >= bytes || buffer.try_reclaim(bytes)
        });
        let at = free.unwrap_or_else(|| {
            if self.0.len() == BUFFERS_MAX {
                self.0.remove(0);
            }
            self.0.push(BytesMut::with_capacity(bytes.max(BUFFER_BYTES_MIN)));
            self.0.len() - 1
        });
        &mut self.0[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_reused_once_it_is_unreferenced() {
        let mut buffers = BufferPool::default();
        let mut held = Vec::new();
        for _ in 0..3 {
            let buffer = buffers.with_capacity(100_000);
            buffer.resize(100_000, 1);
            held.push(buffer.split().freeze());
        }
        assert_eq!(buffers.0.len(), 3);
        let first = held.remove(0);
        let address = first.as_ptr();
        drop(first);
        let buffer = buffers.with_capacity(100_000);
        buffer.resize(100_000, 2);
        assert_eq!(buffer.split().freeze().as_ptr(), address);
        assert!(held.iter().all(|bytes| bytes.iter().all(|&byte| byte == 1)));
        drop(held);
        for _ in 0..100 {
            buffers.with_capacity(1000).resize(1000, 0);
            buffers.0.iter_mut().for_each(|buffer| drop(buffer.split()));
        }
        assert_eq!(buffers.0.len(), 3);
    }
}
