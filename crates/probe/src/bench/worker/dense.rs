//! The worker of the dense benchmark.

use crate::bench::client::Client;
use crate::bench::clock::{now_s, own_cpu_s};
use crate::bench::protocol::{Command, DenseSteps, Inbox, Response, respond};
use crate::bench::workload::{Dense, GRADIENT, difference};

/// Executes the commands of the dense benchmark until stdin closes.
pub(super) fn run(mut client: Client, workload: Dense, inbox: &mut Inbox) -> anyhow::Result<()> {
    let gradient = vec![GRADIENT; workload.floats].into();
    let mut values = vec![0.0; workload.floats];
    respond(&Response::Ready)?;
    while let Some(command) = client.next_command(inbox)? {
        respond(&match command {
            // The tensor was initialized to zero when it was defined.
            Command::Fill => Response::Done,
            Command::Steps { count } => {
                let mut timings = DenseSteps::default();
                let cpu_s = own_cpu_s();
                for _ in 0..count {
                    inbox.check()?;
                    let started = now_s();
                    client.pull_tensor(&mut values)?;
                    let pulled = now_s();
                    client.push_tensor(&gradient)?;
                    timings.pull_s.push(pulled - started);
                    timings.push_s.push(now_s() - pulled);
                }
                timings.cpu_s = own_cpu_s() - cpu_s;
                Response::Dense(timings)
            }
            Command::Check { repeats } => {
                let values = client.pull_tensor(&mut values)?;
                let expected = Dense::expected(repeats);
                let differences = values.iter().map(|&value| difference(value, expected));
                Response::Checked { error: differences.fold(0.0, f64::max) }
            }
            Command::CleanUp => {
                client.clean_up()?;
                Response::Done
            }
        })?;
    }
    Ok(())
}
