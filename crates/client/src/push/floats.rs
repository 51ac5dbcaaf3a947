//! Borrowed and shared buffers for pushes.

use std::ops::Deref;

use bytes::Bytes;

use crate::layout::shared::SharedFloats;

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
