//! `psctl export`

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::channel;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Location;
use downpour_client::CheckpointOptions;
use downpour_core::id::JobId;
use downpour_mlflow::Registry;
use downpour_predict::export::{Exported, Exporter, Options, assist};
use downpour_predict::{RowType, Unseen};
use futures::FutureExt as _;
use indicatif::HumanBytes;

use super::checkpoint::{find_approved, find_served, take_checkpoint};
use super::job;
use crate::cli::{Connection, Exit};
use crate::output::{self, Format, count};
use crate::progress::Progress;
use crate::signals::Signals;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl export ctr --from /var/lib/downpour/checkpoints --to models/ctr
  psctl export ctr --take --to s3://models/ctr/v2  # create a checkpoint now and export it
  psctl export ctr --from s3://checkpoints --to models/small --rows int8 --min-count 5 --unseen zero
  MLFLOW_TRACKING_URI=http://mlflow:5000 psctl export ctr --take --register ctr --alias champion
  psctl export --assist --to s3://models/ctr/v2  # on other machines, to share the work

An export holds everything that `psctl predict`, `downpour-serve` and `downpour.load` need. It appears only once it \
is complete and its ONNX graph has reproduced results of the training model. See `docs/guides/export.md`.

Retention keeps the checkpoint meanwhile, if this command may write to its location. An interrupted export \
of a large model resumes when the command is repeated for the same checkpoint.")]
pub(crate) struct Args {
    /// Job name
    #[arg(required_unless_present = "assist", default_value = "", hide_default_value = true)]
    job: String,
    /// Checkpoint location: a directory or {s3,gs,az}://bucket/prefix
    #[arg(long, value_name = "LOCATION", required_unless_present_any = ["take", "assist"])]
    from: Option<Location>,
    /// Checkpoint to export, or `best` for the one with the best validation score [default: the
    /// one that --channel serves]
    #[arg(long, value_name = "NAME", conflicts_with = "take")]
    checkpoint: Option<String>,
    /// The channel whose version is exported; see `psctl model` [default: live, unless the job has
    /// started fresh since]
    #[arg(long, value_name = "NAME", value_parser = channel::parse_name)]
    #[arg(conflicts_with_all = ["checkpoint", "take", "assist"])]
    channel: Option<String>,
    /// Create a new checkpoint and export it. It is written to --from, or by default to the
    /// location of the job's scheduled checkpoints
    #[arg(long)]
    take: bool,
    /// Time limit for the checkpoint that --take creates, and for --assist to wait for progress
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = humantime::parse_duration)]
    within: Duration,
    /// Output directory or {s3,gs,az}://bucket/prefix; must be empty or not exist
    #[arg(long, value_name = "PATH", required_unless_present = "register")]
    to: Option<String>,
    /// Add the export as a new version of this model to the MLflow server at MLFLOW_TRACKING_URI
    #[arg(long, value_name = "NAME", value_parser = downpour_mlflow::parse_name)]
    register: Option<String>,
    /// Point this alias at the registered version
    #[arg(long, value_name = "ALIAS", requires = "register", value_parser = downpour_mlflow::parse_alias)]
    alias: Option<String>,
    /// Type of the stored embedding rows
    #[arg(long, value_name = "TYPE", value_enum, default_value_t)]
    rows: RowType,
    /// The row of a key that the export does not have
    #[arg(long, value_name = "ROW", value_enum, default_value_t)]
    unseen: Unseen,
    /// Drop the rows of keys that occur fewer than N times in --data, unless imported or frozen
    #[arg(long, value_name = "N", default_value_t = 0)]
    min_count: u16,
    /// Data for the drift profile, the prediction change and --min-count [default: the job's latest
    /// training data, and then --min-count keeps the rows that it lacks]
    #[arg(long, value_name = "PATH", num_args = 1..)]
    data: Option<Vec<String>>,
    /// Take --data as sampled at the schema's `negative_sampling_rate`, and not as complete
    #[arg(long, requires = "data")]
    sampled: bool,
    /// Leave out the network. Such an export can start another job, but cannot score
    #[arg(long, conflicts_with_all = ["register", "min_count", "data"])]
    weights_only: bool,
    /// Write parts of the export that another process makes to --to, and wait until it is complete
    #[arg(long, requires = "to", conflicts_with_all = [
        "job", "from", "take", "checkpoint", "register", "rows", "unseen", "min_count", "data",
        "weights_only",
    ])]
    assist: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let mut signals = Signals::new()?;
    let bar = Arc::new(Progress::new(format));
    let shown = Arc::clone(&bar);
    let options = Options {
        rows: args.rows,
        unseen: args.unseen,
        min_count: args.min_count,
        data: args.data.clone(),
        sampled: args.sampled,
        weights_only: args.weights_only,
        progress: Some(Arc::new(move |verb, done, total, unit| shown.set(verb, done, total, unit))),
        ..Options::default()
    };
    if let Some(to) = args.to.as_ref().filter(|_| args.assist) {
        let parts = tokio::select! {
            parts = Box::pin(assist(to, args.within, options)) => parts?,
            what = signals.recv() => bail!("the export was {what}"),
        };
        bar.clear();
        return match format {
            Format::Json => output::json(&serde_json::json!({ "directory": to, "parts": parts })),
            Format::Table => output::line(&format!("Wrote {parts} of the parts of {to}.")),
        };
    }
    let stop = options.stop.clone();
    let (exporter, repository, manifest) = tokio::select! {
        prepared = Box::pin(prepare(&args, options, &bar)) => prepared?,
        what = signals.recv() => bail!("the export was {what}"),
    };
    let mut exporting = Box::pin(exporter.run(&repository, manifest));
    let exported = loop {
        let what = tokio::select! {
            exported = &mut exporting => break exported?,
            what = signals.recv() => what,
        };
        ensure!(!stop.is_cancelled(), "the export was {what}");
        stop.cancel();
        // Only an upload does not end at once, because it must delete its files.
        match (&mut exporting).now_or_never() {
            Some(Err(downpour_predict::Error::Interrupted)) => bail!("the export was {what}"),
            Some(exported) => break exported?,
            None => print_status!("deleting the uploaded files; signal again to exit immediately"),
        }
    };
    bar.clear();
    for warning in &exported.summary.warnings {
        print_status!("warning: {warning}");
    }
    output::properties(format, &exported, properties)
}

/// Checks the destinations, and only then takes or finds the checkpoint.
async fn prepare(
    args: &Args,
    options: Options,
    bar: &Progress,
) -> anyhow::Result<(Exporter, Repository, Manifest)> {
    let registry = args.register.as_ref().map(|name| Registry::new(name, args.alias.clone()));
    let registry =
        registry.transpose().map_err(|error| Exit::Usage(format!("--register: {error}")))?;
    if let Some(registry) = &registry {
        registry.check().await.context("--register")?;
    }
    let exporter = Exporter::new(args.to.as_deref(), registry, options).await;
    let exporter = exporter.map_err(|error| match error {
        downpour_predict::Error::Model { .. } => Exit::Usage(format!("--to {error}")).into(),
        _ => anyhow::anyhow!("--to {error}"),
    })?;
    let (from, checkpoint) = match &args.from {
        Some(from) if !args.take => (from.clone(), args.checkpoint.clone()),
        _ => take(args, bar).await?,
    };
    let (repository, manifest) = match checkpoint.as_deref() {
        None => Box::pin(find_served(&from, &args.job, args.channel.as_deref())).await?,
        name => Box::pin(find_approved(&from, &args.job, name)).await?,
    };
    Ok((exporter, repository, manifest))
}

fn properties(exported: &Exported) -> Vec<(&str, String)> {
    let summary = &exported.summary;
    let check = match summary.check_difference {
        Some(difference) => format!("matches the training model within {difference:.1e}"),
        None if !summary.scores_raw_rows => "none, because the export has only weights".into(),
        None => "none, because the job recorded no results to compare with".into(),
    };
    let mut lines =
        vec![("Job", exported.job.clone()), ("Checkpoint", exported.checkpoint.clone())];
    lines.extend(exported.directory.clone().map(|directory| ("Directory", directory)));
    if let Some(registered) = &exported.registered {
        lines.push(("MLflow model", registered.uri.clone()));
        lines.extend(registered.alias.clone().map(|alias| ("MLflow alias", alias)));
        lines.extend(registered.run_id.clone().map(|run| ("MLflow run", run)));
    }
    lines.extend([
        ("Size", HumanBytes(summary.bytes).to_string()),
        ("Tables", summary.tables.len().to_string()),
        ("Rows", count(summary.rows)),
    ]);
    if summary.dropped_rows > 0 {
        lines.push(("Dropped rows", count(summary.dropped_rows)));
    }
    lines.push(("Check", check));
    if summary.profile_rows > 0 {
        lines.push(("Profile", format!("{} rows", count(summary.profile_rows))));
    }
    if let Some([mean, largest]) = summary.prediction_change {
        lines.push(("Prediction change", format!("{mean:.1e} on average, {largest:.1e} at most")));
    }
    lines
}

/// Creates a checkpoint of the job and returns its location and name.
async fn take(args: &Args, bar: &Progress) -> anyhow::Result<(Location, Option<String>)> {
    let coordinators = args.connection.coordinators()?;
    let cluster = args.connection.cluster().await?;
    let job = job::find(&cluster, &args.job)?;
    let location = match &args.from {
        Some(location) => location.clone(),
        None => match coordinators.checkpoints(JobId(job.job)).await?.0.schedule {
            Some(schedule) if !schedule.uri.is_empty() => Location::from_uri(&schedule.uri)?,
            _ => bail!("job {:?} has no scheduled checkpoint location; pass --from", args.job),
        },
    };
    let options = CheckpointOptions {
        uri: location.uri(),
        incremental: true,
        barrier_timeout: Duration::ZERO,
    };
    let ended = take_checkpoint(&coordinators, job, options, args.within, bar).await?;
    Ok((location, Some(ended.checkpoint)))
}
