//! The entry point of `downpour-coordinator`, for its binary and the Python package.

use std::ffi::OsString;
use std::process::ExitCode;

use downpour_node::config::{self, Program};
use downpour_node::process::{self, Node};
use downpour_node::{listen, trace};
use downpour_proto::access::Role;
use downpour_proto::transport::tls;

use crate::config::Config;
use crate::server::run;

const PROGRAM: Program = Program {
    name: "downpour-coordinator",
    about: "Run a Downpour coordinator, a member of the control plane that tracks the placement of \
         every shard",
};

async fn serve(config: Config, node: Node, exposed: bool) -> anyhow::Result<()> {
    let Config { ref common, .. } = config;
    // A member that joins a group learns its ID only later.
    let id = config.members().and_then(|members| config.member(&members)).ok();
    let name = id.filter(|_| config.joins().is_ok_and(|joins| !joins));
    let name = name.map(|id| format!("coordinator-{id}"));
    trace::init(PROGRAM.name, name.as_deref(), common.otlp_endpoint.as_deref());
    tls::install_as(config.tls_dir.as_deref(), Role::Coordinator)?;
    let listener = listen::bind("listen", &common.listen, exposed).await?;
    run(config, listener, node).await
}

/// Runs a coordinator until it is told to stop. `args` starts with the program name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let config: Config = config::load(PROGRAM, args);
    if config.own_user_only
        && let Err(status) = process::admit_own_user_only(PROGRAM.name)
    {
        return status;
    }
    let common = config.common.with_tls(config.tls_dir.is_some());
    let exposed = common.insecure;
    process::run(PROGRAM.name, &common, move |node| serve(config, node, exposed))
}
