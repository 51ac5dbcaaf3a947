//! `psctl coordinator list`

use crate::cli::Connection;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl coordinator list
  psctl coordinator list -o json | jq '.[] | select(.leader).id'

MATCHED is the highest Raft log index that the leader knows the member has. A member that is not a voter yet is catching up.")]
pub(crate) struct Args {
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    output::list(format, &args.connection.cluster().await?.coordinators)
}
