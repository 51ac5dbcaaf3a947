//! What a Downpour model is, apart from its weights. Training and scoring both build on this crate.
//!
//! - [`ModelSpec`] describes what a job's weights mean: the schema of the inputs, and the network.
//! - [`signature`] says what the model's outputs are, and which side each column describes.
//! - [`graph`] describes a dense network for scoring, and how to feed it.
//! - [`properties`] declares the facts that a job stores beside its variables, each with a type.
//! - [`training_data`] is what a job records about its data.
//! - [`claims`] tells whether a warm start or an import has left a model incomplete.
//! - [`inherited`] compares a schema with that of the variables which a warm start has copied.
//! - [`export`] reads exports, for both scoring and warm starts.
//! - [`compare`] words the differences between two models.

#![warn(missing_docs)]

pub mod claims;
pub mod compare;
pub mod describe;
pub mod export;
pub mod graph;
pub mod inherited;
pub mod properties;
pub mod signature;
mod spec;
pub mod training_data;

use std::fmt::Display;

pub use spec::{BuiltIn, Kind, ModelSpec, Network, Norm, Options};

/// An error from reading a model.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The model is damaged, incomplete or from another version of Downpour.
    #[error("{object}: {problem}")]
    Invalid {
        /// The property, export or file.
        object: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
    /// A bucket cannot be read, or a download does not match its checksum.
    #[error(transparent)]
    Store(#[from] downpour_checkpoint::Error),
    /// An operation on a local file failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn invalid(object: impl Display, problem: impl Display) -> Self {
        Self::Invalid { object: object.to_string(), problem: problem.to_string() }
    }

    fn io(path: impl Display) -> impl Fn(std::io::Error) -> Self {
        move |source| Self::Io { path: path.to_string(), source }
    }
}
