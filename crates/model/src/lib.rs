//! What a Downpour model is, apart from its weights. Training and scoring both build on this crate.
//!
//! - [`ModelSpec`] describes what a job's weights mean: the schema of the inputs, and the network.
//! - [`graph`] describes a dense network for scoring, and how to feed it.
//! - [`labels`] declares everything that a job stores beside its variables, each with a type.
//! - [`compare`] words the differences between two models.

#![warn(missing_docs)]

pub mod compare;
pub mod describe;
pub mod graph;
pub mod labels;
mod spec;

use std::fmt::Display;

pub use spec::{BuiltIn, Kind, ModelSpec, Network, Norm, Options};

/// An error from reading a model.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The model is damaged, incomplete or from another version of Downpour.
    #[error("{object}: {problem}")]
    Invalid {
        /// The label or file.
        object: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn invalid(object: impl Display, problem: impl Display) -> Self {
        Self::Invalid { object: object.to_string(), problem: problem.to_string() }
    }
}
