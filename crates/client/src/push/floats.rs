//! Borrowed and shared buffers for pushes.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};

use bytemuck::Pod;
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

/// An immutable, reference-counted slice of numbers. Clones and subslices are cheap.
#[derive(Clone, Default)]
pub struct Shared<T> {
    bytes: Bytes,
    element: PhantomData<T>,
}

/// The floats of a gradient or of pulled rows.
pub type SharedFloats = Shared<f32>;

struct Owner<O, T>(O, PhantomData<fn() -> T>);

impl<O: AsRef<[T]>, T: Pod> AsRef<[u8]> for Owner<O, T> {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(self.0.as_ref())
    }
}

impl<T: Pod> Shared<T> {
    /// Shares the memory of `owner`, which is dropped with the last clone or subslice.
    pub fn from_owner(owner: impl AsRef<[T]> + Send + 'static) -> Self {
        Self { bytes: Bytes::from_owner(Owner(owner, PhantomData)), element: PhantomData }
    }

    /// Returns a subslice without copying.
    ///
    /// # Panics
    /// Panics if `range` is out of bounds.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        let bytes = self.bytes.slice(range.start * size_of::<T>()..range.end * size_of::<T>());
        Self { bytes, element: PhantomData }
    }

    /// Returns the numbers in wire format without copying, or `None` on big-endian machines.
    fn bytes(&self) -> Option<Bytes> {
        cfg!(target_endian = "little").then(|| self.bytes.clone())
    }
}

impl<T: Pod + Send> From<Vec<T>> for Shared<T> {
    fn from(values: Vec<T>) -> Self {
        Self::from_owner(values)
    }
}

impl<T: Pod + Send> FromIterator<T> for Shared<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        Vec::from_iter(values).into()
    }
}

impl<T: Pod> Deref for Shared<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        // The address of empty bytes need not be aligned.
        if self.bytes.is_empty() { &[] } else { bytemuck::cast_slice(&self.bytes) }
    }
}

impl<T: Pod + fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self[..].fmt(formatter)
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
