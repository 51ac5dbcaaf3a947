//! `psctl checkpoint schedule`

use std::time::Duration;

use downpour_checkpoint::store::Location;
use downpour_core::id::JobId;
use downpour_proto::v1;

use crate::cli::{self, Connection, Exit};
use crate::commands::job;
use crate::output::{self, Change, Format, plural};

const KEEP_DEFAULT: u32 = 3;

#[derive(Debug, clap::Args)]
#[command(arg = cli::noop_yes_flag(), after_help = "\
Examples:
  psctl checkpoint schedule ctr --to s3://models/ctr --every 10m --keep 3
  psctl checkpoint schedule ctr --to s3://models/ctr --every 1m --keep 3 --full-every 60
  psctl checkpoint schedule ctr --to s3://models/ctr --every-steps 10000
  psctl checkpoint schedule ctr --off
  psctl checkpoint schedule ctr --by-workers

With both --every and --every-steps, a checkpoint starts when either interval has elapsed. A \
schedule set here overrides the workers' `checkpoints` and `checkpoint_every` until you pass \
--by-workers.")]
pub(crate) struct Args {
    /// Job name
    job: String,
    /// Destination: a directory or {s3,gs,az}://bucket/prefix
    #[arg(long, value_name = "LOCATION", required_unless_present_any = ["off", "by_workers"])]
    to: Option<Location>,
    /// Time between the starts of consecutive checkpoints
    #[arg(
        long,
        value_name = "TIME",
        value_parser = humantime::parse_duration,
        required_unless_present_any = ["off", "by_workers", "every_steps"]
    )]
    every: Option<Duration>,
    /// Steps of the fastest worker between the starts of consecutive checkpoints; servers report
    /// progress every 2 seconds
    #[arg(long, value_name = "STEPS", value_parser = clap::value_parser!(u64).range(1..))]
    every_steps: Option<u64>,
    /// Keep the latest COUNT checkpoints and those they depend on; 0 keeps all [default: 3, and
    /// all that a program or `psctl checkpoint create` has asked for]
    #[arg(long, value_name = "COUNT")]
    keep: Option<u32>,
    /// Write a full checkpoint every COUNT checkpoints [default: when the incremental ones outweigh
    /// the last full one]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    full_every: Option<u32>,
    /// Disable automatic checkpoints and automatic deletion
    #[arg(long, conflicts_with_all = ["to", "every", "every_steps"])]
    off: bool,
    /// Use the schedule that workers request when they start
    #[arg(long, conflicts_with_all = ["to", "every", "every_steps", "off"])]
    by_workers: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let id = JobId(job::find(&cluster, &args.job)?.job);
    if args.every.is_some_and(|every| every < Duration::from_secs(1)) {
        return Err(Exit::Usage("--every must be at least 1s".into()).into());
    }
    if let Some(to) = &args.to {
        coordinators.check_location(to.uri()).await?;
    }
    let schedule = v1::CheckpointSchedule {
        uri: args.to.as_ref().map_or("", Location::uri).into(),
        every_ms: args.every.map_or(0, |every| every.as_millis() as u64),
        every_steps: args.every_steps.unwrap_or(0),
        keep: if args.off { 0 } else { args.keep.unwrap_or(KEEP_DEFAULT) },
        deletes_requested: args.keep.is_some(),
        full_every: args.full_every.unwrap_or(0),
        by_operator: true,
        every_epochs: 0,
    };
    coordinators.schedule_checkpoints(id, Some(schedule).filter(|_| !args.by_workers)).await?;
    let outcome = if args.off {
        "is no longer checkpointed automatically".into()
    } else if args.by_workers {
        "will use its workers' checkpoint schedule once the next worker starts".into()
    } else {
        let time = args.every.map(|every| humantime::format_duration(every).to_string());
        let steps = args.every_steps.map(|steps| plural(steps, "step"));
        let every: Vec<String> = time.into_iter().chain(steps).collect();
        format!("is checkpointed every {}", every.join(" or "))
    };
    print_status!("job {} {outcome}", args.job);
    let change = Change {
        noun: "job",
        name: args.job,
        verb: "schedule-checkpoints",
        changed: true,
        dry_run: false,
    };
    output::changed(format, &change)
}
