//! Entry point of a child process: reads its role, then executes commands until stdin closes.

mod dense;
mod sparse;

use anyhow::Context as _;

use crate::baseline;
use crate::peer::{Baseline, Cluster};
use crate::protocol::{Inbox, Peer, Response, Role, respond};

/// Runs the current process as a benchmark child; see [`crate::child`].
///
/// # Errors
/// Returns the error that stopped the child. Errors of the role itself have already been sent to
/// the parent.
pub fn main() -> anyhow::Result<()> {
    let mut inbox = Inbox::open()?;
    let Some(role) = inbox.wait::<Role>()? else { return Ok(()) };
    let result = match role {
        Role::Baseline(server) => baseline::serve(server, &mut inbox),
        Role::Sparse { peer, workload, worker } => match peer {
            Peer::Baseline { address } => Baseline::connect(&address, workload.dim as usize)
                .and_then(|peer| sparse::run(peer, &workload, worker, &mut inbox)),
            Peer::Cluster { .. } => Cluster::table(&peer, &workload)
                .and_then(|peer| sparse::run(peer, &workload, worker, &mut inbox)),
        },
        Role::Dense { peer, workload } => match peer {
            Peer::Baseline { address } => Baseline::connect(&address, 0)
                .and_then(|peer| dense::run(peer, workload, &mut inbox)),
            Peer::Cluster { .. } => Cluster::tensor(&peer, &workload)
                .and_then(|peer| dense::run(peer, workload, &mut inbox)),
        },
    };
    if let Err(error) = &result {
        respond(&Response::Failed { error: format!("{error:#}") })
            .context("cannot report the error to the parent process")?;
    }
    result
}
