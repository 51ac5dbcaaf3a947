//! `psctl status`

use downpour_proto::status::Cluster;

use crate::cli::{Connection, Exit};
use crate::output::{self, Format, Row, table};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl status
  psctl status --healthy -o json  # exit with status 3 if the cluster has any problem")]
pub(crate) struct Args {
    /// Exit with status 3 if there is any problem, such as no leader, a dead node or an
    /// under-replicated shard
    #[arg(long)]
    healthy: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let cluster = args.connection.cluster().await?;
    match format {
        Format::Json => output::json(&cluster)?,
        Format::Table => output::line(&text(&cluster))?,
    }
    let problems = Vec::from_iter(cluster.problems().iter().map(ToString::to_string));
    if args.healthy && !problems.is_empty() {
        return Err(
            Exit::Condition(format!("the cluster is unhealthy: {}", problems.join("; "))).into()
        );
    }
    Ok(())
}

fn text(cluster: &Cluster) -> String {
    fn section<R: Row>(name: &str, rows: &[R]) -> String {
        let rows = table(R::TITLES, rows.iter().map(Row::cells));
        let lines: Vec<String> = rows.lines().map(|line| format!("  {line}")).collect();
        format!("{name}\n{}", lines.join("\n"))
    }
    let mut sections =
        vec![section("Coordinators", &cluster.coordinators), section("Nodes", &cluster.nodes)];
    if !cluster.jobs.is_empty() {
        sections.push(section("Jobs", &cluster.jobs));
    }
    if !cluster.workers.is_empty() {
        sections.push(section("Workers", &cluster.workers));
    }
    let problems = Vec::from_iter(cluster.problems().iter().map(ToString::to_string));
    sections.push(match problems.is_empty() {
        true => "Healthy: the coordinators have a leader, all nodes are alive and all shards are \
             fully replicated"
            .to_owned(),
        false => format!("Problems\n  {}", problems.join("\n  ")),
    });
    sections.join("\n\n")
}
