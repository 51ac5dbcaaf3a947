//! Entry point of a worker process: reads its role, then executes commands until stdin closes.

mod dense;
mod sparse;

use anyhow::Context as _;

use crate::bench::client::Client;
use crate::bench::protocol::{Inbox, Response, Role, respond};

/// Runs the current process as a worker of the driver that started it.
///
/// # Errors
/// Returns the error that stopped the worker. Errors of the role itself have already been sent to
/// the driver.
pub fn main() -> anyhow::Result<()> {
    let mut inbox = Inbox::open()?;
    let Some(role) = inbox.wait::<Role>()? else { return Ok(()) };
    let result = run(role, &mut inbox);
    if let Err(error) = &result {
        respond(&Response::Failed { error: format!("{error:#}") })
            .context("cannot report the error to the parent process")?;
    }
    result
}

fn run(role: Role, inbox: &mut Inbox) -> anyhow::Result<()> {
    match role {
        Role::Sparse { job, workload, worker } => {
            sparse::run(Client::table(&job, &workload)?, &workload, worker, inbox)
        }
        Role::Dense { job, workload } => {
            dense::run(Client::tensor(&job, &workload)?, workload, inbox)
        }
    }
}
