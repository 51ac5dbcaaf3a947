//! `downpour-serve`, which serves an exported model over the Open Inference Protocol (KServe V2),
//! and over the REST API of TensorFlow Serving and KServe V1.
//!
//! `listener` assigns each connection to one of the scoring threads, which has its own runtime and
//! its own `batcher`. A request never leaves that thread, because a hand-off would cost as much as
//! scoring a row. `rest` and `grpc` decode a request into `inputs`, the batcher turns the inputs of
//! all waiting requests into one Arrow batch, and `downpour_predict` scores it.
//!
//! The main runtime does everything else: `follow` swaps in new versions of the model, and `drift`
//! keeps the statistics of recent requests. `catalog` keeps the items and their vectors up to date
//! on a thread of its own, and `recommend` searches them on further threads.
//!
//! With `--peers`, the server holds only some slices of the rows, and `group` gets the others.

#![forbid(unsafe_code)]

mod backlog;
mod batcher;
mod catalog;
pub mod cli;
mod config;
mod credentials;
mod drift;
mod error;
mod follow;
mod group;
mod grpc;
mod indexes;
mod inputs;
mod json;
mod listener;
mod metrics;
mod model;
mod recommend;
mod replies;
mod rest;
mod server;
mod tls;
mod transport;

pub use group::messages as peer_messages;

/// The gRPC messages, and a client.
#[allow(clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/inference.rs"));
}
