//! The entry point of `downpour-ps`, for its binary and the Python package.

use std::ffi::OsString;
use std::process::ExitCode;

use downpour_node::config::{self, Program};
use downpour_node::{listen, process, trace};
use downpour_proto::access::Role;
use downpour_proto::transport::tls;

use crate::config::Config;
use crate::server::run;

const PROGRAM: Program = Program {
    name: "downpour-ps",
    about: "Downpour parameter server: stores shards, applies pushes and serves pulls",
};

/// Runs a server until it is told to stop. `args` starts with the program name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let config: Config = config::load(PROGRAM, args);
    if config.own_user_only
        && let Err(status) = process::admit_own_user_only(PROGRAM.name)
    {
        return status;
    }
    let common = config.common.with_tls(config.tls_dir.is_some());
    let exposed = common.insecure;
    process::run(PROGRAM.name, &common, move |node| async move {
        trace::init(PROGRAM.name, Some(&config.name), config.common.otlp_endpoint.as_deref());
        tls::install_as(config.tls_dir.as_deref(), Role::Server)?;
        let listener = listen::bind("listen", &config.common.listen, exposed).await?;
        run(config, listener, node).await
    })
}
