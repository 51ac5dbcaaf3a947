//! Starts clusters of real processes.

use std::process::Command;

use downpour_local::{LocalCluster, Options, binary};

pub(crate) type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Starts one coordinator and two servers.
pub(crate) fn start_cluster() -> TestResult<LocalCluster> {
    start_cluster_with(Options { coordinators: 1, ..Options::default() })
}

pub(crate) fn start_cluster_with(options: Options) -> TestResult<LocalCluster> {
    // Cargo does not build the binaries of other packages for `cargo test -p downpour-engine`.
    for name in ["downpour-coordinator", "downpour-ps"] {
        if binary(name, None).is_err() {
            assert!(Command::new(env!("CARGO")).args(["build", "-p", name]).status()?.success());
        }
    }
    Ok(LocalCluster::start(options)?)
}
