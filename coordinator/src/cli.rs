//! The entry point of `downpour-coordinator`, for its binary and the Python package.

use std::ffi::OsString;
use std::process::ExitCode;

use downpour_node::config::{self, Program};
use downpour_node::process::{self, Node};

use crate::config::Config;
use crate::server::run;

const PROGRAM: Program = Program {
    name: "downpour-coordinator",
    about: "Run a Downpour coordinator, a member of the control plane that tracks the placement of \
         every shard",
};

async fn serve(config: Config, node: Node) -> anyhow::Result<()> {
    let Config { ref common, .. } = config;
    let listener = downpour_node::listen::bind("listen", &common.listen, common.insecure).await?;
    run(config, listener, node).await
}

/// Runs a coordinator until it is told to stop. `args` starts with the program name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let config: Config = config::load(PROGRAM, args);
    let common = config.common.clone();
    process::run(PROGRAM.name, &common, move |node| serve(config, node))
}
