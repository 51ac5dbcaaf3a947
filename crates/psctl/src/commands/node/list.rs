//! `psctl node list`

use downpour_proto::status::Node;

use crate::cli::Connection;
use crate::output::{self, Format, Row, disks, table};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl node list
  psctl node list -o json | jq '.[] | select(.alive | not) | .name'")]
pub(crate) struct Args {
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let nodes = args.connection.cluster().await?.nodes;
    match format {
        Format::Json => output::json(&nodes),
        Format::Table => {
            let servers = table(Node::TITLES, nodes.iter().map(Row::cells));
            let disks = disks(nodes.iter().map(|node| (node.name.as_str(), node.load.disk)));
            output::line(&format!("{servers}{disks}"))
        }
    }
}
