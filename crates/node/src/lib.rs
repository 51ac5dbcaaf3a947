//! The process scaffolding shared by all Downpour server binaries.
//!
//! [`config::load`] merges defaults < file < environment < flags into the binary's options struct.
//! [`process::run`] then starts the runtime, [`telemetry`], the signal handling of [`shutdown`] and
//! the [`http`] endpoint, and calls the binary's own `async fn` with a [`process::Node`]. That
//! function opens its port with [`listen::bind`] and serves until the shutdown token is canceled.
//! Finally, `run` waits up to a deadline for the tracked tasks, flushes the traces and returns the
//! exit status.
//!
//! ```no_run
//! use downpour_node::config::{self, Common, Options, Problem, Program};
//! use downpour_node::process::{self, Node};
//!
//! /// Each field is a TOML key, an environment variable (`DOWNPOUR_NAME`) and a flag (`--name`).
//! #[derive(Clone, Debug, Default, clap::Args, serde::Serialize, serde::Deserialize)]
//! #[serde(default)]
//! struct Config {
//!     /// Stable name under which this server registers
//!     #[arg(long, value_name = "NAME")]
//!     name: String,
//!     #[command(flatten)]
//!     #[serde(flatten)]
//!     common: Common,
//! }
//!
//! impl Options for Config {
//!     fn problems(&self) -> Vec<Problem> {
//!         let mut problems = self.common.problems();
//!         if self.name.is_empty() {
//!             problems.push(Problem::new("name", "is required"));
//!         }
//!         problems
//!     }
//! }
//!
//! async fn serve(config: Config, node: Node) -> anyhow::Result<()> {
//!     let Common { listen, insecure, .. } = &config.common;
//!     let _listener = downpour_node::listen::bind("listen", listen, *insecure).await?;
//!     node.readiness.started();
//!     node.shutdown.token().cancelled().await;
//!     Ok(())
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     let program = Program { name: "downpour-example", about: "An example" };
//!     let config: Config = config::load(program, std::env::args_os());
//!     let common = config.common.clone();
//!     process::run("downpour-example", &common, move |node| serve(config, node))
//! }
//! ```
//!
//! The crate also provides [`metrics`] (Prometheus helpers), [`trace`] (distributed traces, which
//! workers use too) and, for the simulation, [`failpoint`]. It has no knowledge of shards or jobs.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod config;
pub mod failpoint;
pub mod http;
pub mod listen;
pub mod metrics;
pub mod process;
pub mod shutdown;
pub mod telemetry;
pub mod trace;
