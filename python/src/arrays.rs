//! Conversions between NumPy arrays and vectors.

use std::borrow::Cow;

use bytemuck::Pod;
use downpour_engine::batch::{Buffer, Shared, to_signed, to_unsigned};
use numpy::ndarray::{ArrayView1, ArrayViewMut2};
use numpy::{Element, PyArray1, PyArray2, PyReadonlyArray1, PyReadonlyArray2};
use pyo3::prelude::*;

pub(crate) type FloatsIn<'py> = PyReadonlyArray1<'py, f32>;
pub(crate) type KeysIn<'py> = PyReadonlyArray1<'py, i64>;
pub(crate) type Array<'py, T> = Bound<'py, PyArray1<T>>;

pub(crate) type MatrixIn<'py> = PyReadonlyArray2<'py, f32>;
pub(crate) type Matrix<'py> = Bound<'py, PyArray2<f32>>;

/// Copies an array, so that Python may change it while the engine works on the copy.
pub(crate) fn to_vec<T: Element + Copy>(array: &PyReadonlyArray1<'_, T>) -> Vec<T> {
    array.as_slice().map_or_else(|_| array.as_array().to_vec(), <[T]>::to_vec)
}

/// Copies an array only if it has gaps.
pub(crate) fn to_slice<'a, T: Element + Copy>(array: &'a PyReadonlyArray1<'_, T>) -> Cow<'a, [T]> {
    array.as_slice().map_or_else(|_| to_vec(array).into(), Cow::Borrowed)
}

pub(crate) fn to_keys(array: &KeysIn<'_>) -> Vec<u64> {
    to_unsigned(to_vec(array))
}

/// Moves a vector into an array without copying it.
pub(crate) fn array<T: Element>(py: Python<'_>, values: Vec<T>) -> Array<'_, T> {
    PyArray1::from_vec(py, values)
}

pub(crate) fn key_array(py: Python<'_>, keys: Vec<u64>) -> Array<'_, i64> {
    array(py, to_signed(keys))
}

/// Keeps the memory of a [`view`] alive.
#[pyclass(frozen, module = "downpour._native")]
struct Memory {
    _values: Box<dyn Send + Sync>,
}

/// Returns an array on the engine's memory. The package must not write to it.
#[allow(unsafe_code)]
pub(crate) fn view<'py, T: Pod + Send + Sync, U: Element + Pod>(
    py: Python<'py>,
    values: &Shared<T>,
) -> PyResult<Array<'py, U>> {
    let owner = Bound::new(py, Memory { _values: Box::new(values.clone()) })?;
    let values = ArrayView1::from(bytemuck::cast_slice::<T, U>(values));
    // SAFETY: shared memory never moves, and `owner` holds it for as long as the array exists.
    Ok(unsafe { PyArray1::borrow_from_array(&values, owner.into_any()) })
}

/// Moves a buffer into a matrix of this shape, which Python may write to.
#[allow(unsafe_code)]
pub(crate) fn matrix(
    py: Python<'_>,
    mut values: Buffer,
    shape: (usize, usize),
) -> PyResult<Matrix<'_>> {
    assert_eq!(values.len(), shape.0 * shape.1, "the buffer must have the shape's size");
    let first = values.as_mut_ptr();
    let owner = Bound::new(py, Memory { _values: Box::new(values) })?;
    // SAFETY: a buffer's memory never moves, and `owner` holds it, unused, for as long as the array
    // exists.
    Ok(unsafe {
        let values = ArrayViewMut2::from_shape_ptr(shape, first);
        PyArray2::borrow_from_array(&values, owner.into_any())
    })
}

/// An array whose memory the engine reads without the GIL.
struct Lent<T> {
    _array: Py<PyAny>,
    values: *const [T],
}

// SAFETY: the memory is only read, and any thread may drop a `Py`.
#[allow(unsafe_code)]
unsafe impl<T: Sync> Send for Lent<T> {}

impl<T> AsRef<[T]> for Lent<T> {
    #[allow(unsafe_code)]
    fn as_ref(&self) -> &[T] {
        // SAFETY: NumPy neither frees nor resizes an array that has another reference.
        unsafe { &*self.values }
    }
}

/// Takes an array without copying it. The package must not write to it afterward.
pub(crate) fn lend<T: Element + Pod, U: Pod + Sync>(
    array: &PyReadonlyArray1<'_, T>,
) -> PyResult<Shared<U>> {
    let values: &[U] = bytemuck::cast_slice(array.as_slice()?);
    Ok(Shared::from_owner(Lent { _array: array.as_any().clone().unbind(), values }))
}
