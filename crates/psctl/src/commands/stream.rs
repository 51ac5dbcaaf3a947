//! `psctl stream`

use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use downpour_proto::v1;
use downpour_proto::v1::change_stream_request::Change;
use serde::Serialize;

use super::checkpoint::Subject;
use crate::cli::{Confirm, Exit, unix_ms};
use crate::output::{self, Format, count};

/// The last time that RFC 3339 can express.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show the lag, and what was left out
    #[command(after_help = "Examples:\n  psctl stream show ctr\n  psctl stream show ctr -o json")]
    Show(Subject),
    /// Leave out the records that were written in a range of time
    #[command(after_help = "\
Examples:
  psctl stream skip ctr --from 2026-12-01T14:00:00Z --until 2026-12-01T15:00:00Z
  psctl stream skip ctr --from 2h --until now --dry-run
  psctl stream skip ctr --from 2h --until now --checkpoints s3://models/ctr

A record's time is its Kafka timestamp, or the time of its file or commit. Running workers apply \
the range from their next task on. To undo records that are trained, restore a checkpoint first.")]
    Skip {
        #[command(flatten)]
        target: Target,
        /// The start of the range: a UTC time, an age such as 2h, or `now`
        #[arg(long, value_name = "TIME", value_parser = unix_ms)]
        from: u64,
        /// The end of the range, which is not skipped. It may be in the future
        #[arg(long, value_name = "TIME", value_parser = unix_ms)]
        until: u64,
    },
    /// Drop the unfinished tasks and go on at a time, without reading the records before it
    #[command(after_help = "\
Examples:
  psctl stream seek ctr now
  psctl stream seek ctr now --checkpoints s3://models/ctr
  psctl stream seek ctr 2026-12-01T14:00:00Z --repeat

Stop the workers first. Use this when records are gone or cannot be read.")]
    Seek {
        #[command(flatten)]
        target: Target,
        /// A UTC time, an age such as 2h, or `now`
        #[arg(value_parser = unix_ms)]
        time: u64,
        /// Train all records from that time on, even those that were trained or skipped before
        #[arg(long)]
        repeat: bool,
    },
    /// Let the job go on to other data before it has reached the end of its stream
    #[command(after_help = "\
Examples:
  psctl stream leave ctr --dry-run
  psctl stream leave ctr

Stop the workers first. The job keeps its position, and continues there if it returns.")]
    Leave(Target),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    #[command(flatten)]
    subject: Subject,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Serialize)]
struct Changed<'a> {
    job: &'a str,
    change: String,
    dry_run: bool,
    /// The estimated number of untrained records before the change.
    lag_records: u64,
    /// Those of them that are in tasks which the change drops.
    dropped_records: u64,
    /// The checkpoint that has the change.
    checkpoint: Option<String>,
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        let usage = |problem: &str| Exit::Usage(problem.into());
        let (target, change) = match self {
            Self::Show(subject) => return show(&subject, format).await,
            Self::Skip { target, from, until } => {
                ensure!(from < until, usage("--from must be before --until"));
                (target, Change::Skip((&(from..until)).into()))
            }
            Self::Seek { target, time, repeat } => {
                let is_past = u128::from(time) <= UNIX_EPOCH.elapsed()?.as_millis();
                ensure!(is_past, usage("the time is in the future; note that it is in UTC"));
                (target, if repeat { Change::RewindMs(time) } else { Change::SeekMs(time) })
            }
            Self::Leave(target) => (target, Change::Leave(true)),
        };
        apply(target, change, format).await
    }
}

fn time(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(TIME_MS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

fn span(range: &v1::TimeRange) -> String {
    format!("{} to {}", time(range.from_ms), time(range.until_ms))
}

async fn show(subject: &Subject, format: Format) -> anyhow::Result<()> {
    let stream = subject.find().await?.stream;
    output::properties(format, &stream, |stream| {
        let mut lines = vec![
            ("Untrained records", count(stream.lag_records)),
            ("In unfinished tasks", count(stream.unfinished_records)),
            ("Malformed records", count(stream.malformed)),
            ("Skipped records", count(stream.skipped)),
        ];
        lines.extend(stream.skipped_ranges.iter().map(|range| ("Skipped range", span(range))));
        lines.extend(stream.lag_seconds.map(|seconds| ("Lag", format!("{seconds:.1} s"))));
        lines.extend(stream.approved.clone().map(|name| ("Approved checkpoint", name)));
        lines.extend(stream.shortage.clone().map(|shortage| ("Undecided", shortage)));
        lines.extend(stream.warning().map(|warning| ("Warning", warning)));
        lines
    })
}

async fn apply(target: Target, change: Change, format: Format) -> anyhow::Result<()> {
    let Target { subject, confirm: Confirm { dry_run, .. } } = target;
    let job = subject.find().await?;
    let checkpoint = job.change(change, dry_run).await?;
    if dry_run {
        print_status!("job {} was not changed, because of --dry-run", subject.job);
    }
    let before = job.stream;
    let (change, dropped_records) = match change {
        Change::Skip(range) => (format!("skip {}", span(&range)), 0),
        Change::SeekMs(at) | Change::RewindMs(at) => {
            (format!("go on at {}", time(at)), before.unfinished_records)
        }
        Change::Leave(_) => ("leave the stream".into(), 0),
    };
    let lag_records = before.lag_records;
    let changed =
        Changed { job: &subject.job, change, dry_run, lag_records, dropped_records, checkpoint };
    output::properties(format, &changed, |changed| {
        let mut lines = vec![
            ("Change", changed.change.clone()),
            ("Untrained records", count(lag_records)),
            ("In dropped tasks", count(dropped_records)),
        ];
        lines.extend(changed.checkpoint.clone().map(|name| ("Checkpoint", name)));
        lines
    })
}
