//! `psctl coordinator add`

use std::time::Duration;

use downpour_client::Coordinators;
use downpour_proto::status::Cluster;
use downpour_proto::v1;
use tokio::time::{Instant, sleep};

use crate::cli::{self, Confirm, Connection, Exit};
use crate::output::{self, Change, Format};

/// Interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl coordinator add 4=host-d:7070
  psctl coordinator add host-d:7070              # use the next free ID
  psctl coordinator add 4=host-d:7070 --dry-run  # only check that it can be added
  psctl coordinator add 4=host-d:7070 --no-wait  # do not wait for it to become a voter

Start the new process on its host with:
  downpour-coordinator --join host-a:7070 --listen host-d:7070 ...

A new coordinator starts as a learner, which does not count toward the quorum, and becomes a voter once it has caught up. Add one coordinator at a time. IDs are never reused: if a coordinator loses its data directory, remove it and add it again under a new ID.

Exit status: 0 it is a voter (with --no-wait: it was added), 1 rejected or failed, 2 usage error, 3 not a voter within --wait.")]
pub(crate) struct Args {
    /// Address at which the other coordinators reach it, optionally with a never-used ID
    #[arg(value_name = "[ID=]HOST:PORT", value_parser = parse)]
    member: (u64, String),
    #[command(flatten)]
    confirm: Confirm,
    /// How long to wait for the coordinator to become a voter
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// Do not wait for the coordinator to become a voter
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

fn parse(text: &str) -> Result<(u64, String), String> {
    let (id, address) = match text.split_once('=') {
        None => (0, text),
        Some((id, address)) => {
            let id = id.parse().ok().filter(|&id| id > 0);
            (id.ok_or("the coordinator ID must be a positive integer")?, address)
        }
    };
    Ok((id, cli::address(address)?.to_owned()))
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let (id, address) = args.member;
    let request =
        v1::AddCoordinatorRequest { id, address: address.clone(), dry_run: args.confirm.dry_run };
    let v1::AddCoordinatorResponse { id, added } = coordinators.add_coordinator(request).await?;
    let text = match (added, args.confirm.dry_run) {
        (false, _) => format!("coordinator {id} is already a member at {address}"),
        (true, true) => format!("{address} would be added as coordinator {id}"),
        (true, false) => format!(
            "added coordinator {id}; if it is not running yet, start it with: \
             downpour-coordinator --join {} --listen {address} --advertise {address} --data-dir \
             DIRECTORY --cluster NAME",
            coordinators.addresses().join(",")
        ),
    };
    print_status!("{text}");
    if !args.confirm.dry_run && !args.no_wait {
        wait(&coordinators, id, args.wait).await?;
        print_status!("coordinator {id} is now a voter");
    }
    let name = id.to_string();
    output::changed(
        format,
        &Change {
            noun: "coordinator",
            name,
            verb: "add",
            changed: added,
            dry_run: args.confirm.dry_run,
        },
    )
}

async fn wait(coordinators: &Coordinators, id: u64, timeout: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let cluster: Cluster = coordinators.cluster().await?.into();
        let member = cluster.coordinators.iter().find(|member| member.id == id);
        let problem = match member {
            Some(member) if !member.learner => return Ok(()),
            Some(member) if member.reachable => "it is still catching up",
            Some(_) => "it is unreachable (check that it was started with --join)",
            None => {
                return Err(Exit::Condition(format!(
                    "coordinator {id} was removed before it became a voter"
                ))
                .into());
            }
        };
        if Instant::now() >= deadline {
            return Err(Exit::Condition(format!(
                "coordinator {id} is not a voter after {}: {problem}. It remains a learner and \
                 becomes a voter once it catches up; run `psctl coordinator remove {id}` to \
                 cancel",
                humantime::format_duration(timeout)
            ))
            .into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn member_parses_with_or_without_an_id() {
        assert_eq!(parse("4=host:7070"), Ok((4, "host:7070".into())));
        assert_eq!(parse("host:7070"), Ok((0, "host:7070".into())));
        for invalid in ["0=host:7070", "x=host:7070", "host", "4=host", "host:0", "host:70700", ""]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
