//! The `downpour-ps` parameter server. `downpour-ps bench-table` benchmarks its tables.

use std::process::ExitCode;

use downpour_node::config::{self, Program};
use downpour_node::{listen, process};
use downpour_ps::{Allocator, Config, bench_table, run};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == "bench-table") {
        return bench_table(arguments);
    }
    let program = Program {
        name: "downpour-ps",
        about: "Downpour parameter server: stores shards, applies pushes and serves pulls (for the \
             table benchmark, see `downpour-ps bench-table --help`)",
    };
    let config: Config = config::load(program);
    let common = config.common.clone();
    process::run("downpour-ps", &common, move |node| async move {
        let listener =
            listen::bind("listen", &config.common.listen, config.common.insecure).await?;
        run(config, listener, node).await
    })
}
