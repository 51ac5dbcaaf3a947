//! Conversions between one-dimensional NumPy arrays and vectors.

use downpour_engine::batch::{to_signed, to_unsigned};
use numpy::{Element, PyArray1, PyReadonlyArray1};
use pyo3::prelude::*;

pub(crate) type FloatsIn<'py> = PyReadonlyArray1<'py, f32>;
pub(crate) type KeysIn<'py> = PyReadonlyArray1<'py, i64>;
pub(crate) type Array<'py, T> = Bound<'py, PyArray1<T>>;

/// Copies an array, so that Python may change it while the engine works on the copy.
pub(crate) fn to_vec<T: Element + Copy>(array: &PyReadonlyArray1<'_, T>) -> Vec<T> {
    array.as_slice().map_or_else(|_| array.as_array().to_vec(), <[T]>::to_vec)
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
