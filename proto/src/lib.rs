//! Downpour's wire protocol.
//!
//! [`v1`] contains the generated messages and services. The comments in `proto/downpour/v1/*.proto`
//! are the contract.
//!
//! Input is validated in two places and trusted afterward. [`convert`] and [`convert::clock`] turn
//! control plane messages into `downpour_core` types. [`convert::validate`] checks bulk data plane
//! requests, whose [`pack`]s and [`tensor`]s are then read in place.
//!
//! [`transport`] has the gRPC settings shared by both ends ([`transport::grpc`]), the metadata of
//! coordinator calls ([`transport::group`]), and the sockets and threads that the simulation
//! replaces. [`frame`] builds on it to implement the data plane over plain TCP. [`access`] says
//! which role may make which call. [`status`] is the state of the cluster as people see it.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod access;
pub mod convert;
pub mod frame;
pub mod pack;
pub mod status;
pub mod tensor;
pub mod transport;

use thiserror::Error;

/// Code generated from `downpour/v1/*.proto`, plus the handwritten messages with large values.
#[allow(clippy::all, missing_docs, unreachable_pub)]
pub mod v1 {
    pub use crate::frame::scattered::{DenseBlocks, PulledDense, RowGradients};

    tonic::include_proto!("downpour.v1");
}

impl v1::DiskLoad {
    /// The size of the widest row that a server can keep on disk. Wider rows stay in its memory
    /// (docs/reference/storage.md#rows-on-disk).
    pub const ROW_BYTES_MAX: usize = 64 << 10;
}

/// The error for a message that violates the protocol.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{field}: {problem}")]
pub struct Invalid {
    /// Name of the invalid field, as in the `.proto` files.
    pub field: &'static str,
    /// Description of the problem.
    pub problem: String,
}

impl Invalid {
    /// Creates an error for `field`.
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Invalid { field, problem: problem.into() }
    }
}

impl From<Invalid> for tonic::Status {
    fn from(invalid: Invalid) -> Self {
        tonic::Status::invalid_argument(invalid.to_string())
    }
}
