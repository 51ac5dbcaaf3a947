//! A client for the REST API of MLflow, configured by MLflow's own environment variables.
//!
//! Jobs use it for [tracking](crate::Job::log_metrics), and `psctl export` for the model registry.
//! See `docs/guides/mlflow.md`.

pub(crate) mod batch;
mod client;

pub use batch::now_ms;
pub use client::{Client, Error, KEY_LABEL, Run};
pub(crate) use client::{JOB_TAG, KEY_TAG};
pub use reqwest::Method;
