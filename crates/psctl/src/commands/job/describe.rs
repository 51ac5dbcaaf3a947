//! `psctl job describe`

use downpour_proto::status::{DataProgress, Job, Variable};

use crate::cli::Connection;
use crate::output::{self, Format, Row, table};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  psctl job describe ctr -o json")]
pub(crate) struct Args {
    /// Job name
    name: String,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let cluster = args.connection.cluster().await?;
    let job = super::find(&cluster, &args.name)?;
    match format {
        Format::Json => output::json(job),
        Format::Table => {
            let head = table(Job::TITLES, std::iter::once(job.cells()));
            let variables = table(Variable::TITLES, job.variables.iter().map(Row::cells));
            let properties: Vec<String> =
                job.properties.iter().map(|(key, value)| format!("\n{key}={value}")).collect();
            let data = job.data.as_ref().map_or_else(String::new, |data| {
                let DataProgress { epoch, epochs, tasks, done, leased, samples, .. } = data;
                if let Some(stream) = &job.stream {
                    return format!("\n\ndata: a stream; {samples} samples trained\n{stream}");
                }
                if job.validation.as_ref().is_some_and(|validation| validation.stopped_early) {
                    return format!("\n\ndata: stopped early; {samples} samples in finished tasks");
                }
                format!(
                    "\n\ndata: epoch {epoch} of {epochs}, {done} of {tasks} tasks done, {leased} \
                     leased; {samples} samples trained"
                )
            });
            let validation = job.validation.as_ref().map(|validation| format!("\n{validation}"));
            let data = data + &validation.unwrap_or_default();
            let Job { consistency, staleness, .. } = job;
            output::line(&format!(
                "{head}\n\nmode: {consistency}\nstaleness: {staleness}\n\n{variables}{data}{}{}",
                if properties.is_empty() { "" } else { "\n" },
                properties.concat()
            ))
        }
    }
}
