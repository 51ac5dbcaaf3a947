//! The `downpour-ps` parameter server.

use std::process::ExitCode;

use downpour_node::config::{self, Program};
use downpour_node::{listen, process};
use downpour_ps::{Allocator, Config, run};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    let program = Program {
        name: "downpour-ps",
        about: "Downpour parameter server: stores shards, applies pushes and serves pulls",
    };
    let config: Config = config::load(program);
    let common = config.common.clone();
    process::run("downpour-ps", &common, move |node| async move {
        let listener =
            listen::bind("listen", &config.common.listen, config.common.insecure).await?;
        run(config, listener, node).await
    })
}
