//! Numbers that several threads read without a copy.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};

use bytemuck::Pod;
use bytes::Bytes;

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
    pub(crate) fn bytes(&self) -> Option<Bytes> {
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
