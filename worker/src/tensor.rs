//! Conversions between the engine's buffers and LibTorch tensors.

pub(crate) mod dense;
pub mod device;
pub(crate) mod memory;
pub(crate) mod rows;
pub(crate) mod stack;
pub(crate) mod transfer;
