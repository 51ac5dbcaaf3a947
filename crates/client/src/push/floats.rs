//! Borrowed and shared float buffers for pushes.

use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::Bytes;

/// The gradients of a push, either copied into an outgoing buffer or sent without copying.
#[derive(Clone, Copy, Debug)]
pub enum Floats<'a> {
    /// Copied before [`crate::Session::push`] returns, so the caller can reuse the memory.
    Borrowed(&'a [f32]),
    /// Retained until every server has acknowledged the push, and sent without copying. For table
    /// rows, this requires keys in the order of the table's [`crate::Arrangement`]. Copying is
    /// about a tenth of the client's work for wide rows, and half for dense tensors.
    Shared(&'a SharedFloats),
}

/// An immutable, reference-counted slice of floats. Clones are cheap.
#[derive(Clone, Debug)]
pub struct SharedFloats {
    floats: Arc<Vec<f32>>,
    range: Range<usize>,
}

impl SharedFloats {
    /// Returns a subslice without copying.
    ///
    /// # Panics
    /// Panics if `range` is out of bounds.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        assert!(range.start <= range.end && range.end <= self.len(), "{range:?} of {}", self.len());
        let start = self.range.start;
        SharedFloats {
            floats: Arc::clone(&self.floats),
            range: start + range.start..start + range.end,
        }
    }

    /// Returns the floats in wire format without copying, or `None` on big-endian machines.
    fn bytes(&self) -> Option<Bytes> {
        cfg!(target_endian = "little").then(|| Bytes::from_owner(self.clone()))
    }
}

impl From<Vec<f32>> for SharedFloats {
    fn from(floats: Vec<f32>) -> Self {
        let range = 0..floats.len();
        SharedFloats { floats: Arc::new(floats), range }
    }
}

impl Deref for SharedFloats {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.floats[self.range.clone()]
    }
}

/// Views the floats as native-endian bytes.
impl AsRef<[u8]> for SharedFloats {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(self)
    }
}

impl Floats<'_> {
    /// Returns the floats in wire format, if that needs no copy.
    pub(crate) fn bytes(&self) -> Option<Bytes> {
        match self {
            Floats::Borrowed(_) => None,
            Floats::Shared(floats) => floats.bytes(),
        }
    }
}

impl Deref for Floats<'_> {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        match self {
            Floats::Borrowed(floats) => floats,
            Floats::Shared(floats) => floats,
        }
    }
}

impl<'a> From<&'a [f32]> for Floats<'a> {
    fn from(floats: &'a [f32]) -> Self {
        Floats::Borrowed(floats)
    }
}

impl<'a, const COUNT: usize> From<&'a [f32; COUNT]> for Floats<'a> {
    fn from(floats: &'a [f32; COUNT]) -> Self {
        Floats::Borrowed(floats)
    }
}

impl<'a> From<&'a Vec<f32>> for Floats<'a> {
    fn from(floats: &'a Vec<f32>) -> Self {
        Floats::Borrowed(floats)
    }
}

impl<'a> From<&'a SharedFloats> for Floats<'a> {
    fn from(floats: &'a SharedFloats) -> Self {
        Floats::Shared(floats)
    }
}
