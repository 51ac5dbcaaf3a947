//! A client for the REST API of MLflow, configured by MLflow's own environment variables.
//!
//! The crate in `tracking/` records jobs with the [`Client`] and [`batch`], and exports become
//! model versions through the [`Registry`]. See `docs/guides/mlflow.md`.
//!
//! Public functions are not generic and return boxed futures. Otherwise each caller would compile
//! its own copy of this rarely run code, at the caller's optimization level.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod batch;
mod client;
mod link;
mod registry;

pub use batch::now_ms;
pub use client::{Client, Error, JOB_TAG, KEY_TAG, Run};
pub use link::{RUN_LINK, RunLink};
pub use registry::{Model, Origin, Registered, Registry, UploadProgress, parse_alias, parse_name};
