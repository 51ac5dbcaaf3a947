//! Entry point of a child process: reads its role, then executes commands until stdin closes.

pub mod dense;
pub mod sparse;

use anyhow::{Context as _, bail};

use crate::bench::peer::Cluster;
use crate::bench::protocol::{Inbox, Response, Role, respond};

/// Runs the current process as a benchmark child; see [`crate::bench::child`]. `run` executes its role.
///
/// # Errors
/// Returns the error that stopped the child. Errors of the role itself have already been sent to
/// the parent.
pub fn main(run: impl FnOnce(Role, &mut Inbox) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut inbox = Inbox::open()?;
    let Some(role) = inbox.wait::<Role>()? else { return Ok(()) };
    let result = run(role, &mut inbox);
    if let Err(error) = &result {
        respond(&Response::Failed { error: format!("{error:#}") })
            .context("cannot report the error to the parent process")?;
    }
    result
}

/// Runs a worker against a cluster.
///
/// # Errors
/// Fails if the role involves the baseline server or a cluster request fails.
pub fn run_on_cluster(role: Role, inbox: &mut Inbox) -> anyhow::Result<()> {
    match role {
        Role::Sparse { peer, workload, worker } => {
            sparse::run(Cluster::table(&peer, &workload)?, &workload, worker, inbox)
        }
        Role::Dense { peer, workload } => {
            dense::run(Cluster::tensor(&peer, &workload)?, workload, inbox)
        }
        Role::Baseline(_) => bail!("only downpour-bench can run the baseline server"),
    }
}
