//! `psctl export`

mod register;

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::catalog::Latest;
use downpour_core::id::JobId;
use downpour_predict::export::{self, BYTES, Destination, Options, Summary};
use downpour_predict::{Graph, RowType, Unseen};
use indicatif::HumanBytes;
use serde::Serialize;

use super::checkpoint::find;
use super::job;
use crate::cli::{Connection, Exit};
use crate::local::Interrupt;
use crate::output::{self, Format, count};
use crate::progress::Progress;
use crate::signals::Signals;
use register::{Registered, Registry};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl export ctr --from file:///var/lib/downpour/checkpoints --to models/ctr
  psctl export ctr --take --to s3://models/ctr/v2  # create a checkpoint now and export it
  psctl export ctr --from s3://checkpoints --to models/small --rows int8 --min-count 5 --unseen zero
  MLFLOW_TRACKING_URI=http://mlflow:5000 psctl export ctr --take --register ctr --alias champion

An export holds everything that `psctl predict`, `downpour-serve` and `downpour.load` need. It appears only once it \
is complete and its ONNX graph has reproduced results of the training model. See `docs/guides/export.md`.

The retention limit of scheduled checkpoints may delete the checkpoint during a long export; run `psctl checkpoint schedule JOB --off` first to prevent this.")]
pub(crate) struct Args {
    /// Job name
    job: String,
    /// Checkpoint location: file:///directory or s3://bucket/prefix
    #[arg(long, value_name = "URI", required_unless_present = "take")]
    from: Option<String>,
    /// Checkpoint to export, or `best` for the one with the best validation score [default: the
    /// latest complete checkpoint]
    #[arg(long, value_name = "NAME", conflicts_with = "take")]
    checkpoint: Option<String>,
    /// Create a new checkpoint and export it. It is written to --from, or by default to the
    /// location of the job's scheduled checkpoints
    #[arg(long)]
    take: bool,
    /// Time limit for the checkpoint that --take creates
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = humantime::parse_duration)]
    within: Duration,
    /// Output directory or s3://bucket/prefix; must be empty or not exist
    #[arg(long, value_name = "PATH", required_unless_present = "register")]
    to: Option<String>,
    /// Add the export as a new version of this model to the MLflow server at MLFLOW_TRACKING_URI
    #[arg(long, value_name = "NAME", value_parser = register::parse_name)]
    register: Option<String>,
    /// Point this alias at the registered version
    #[arg(long, value_name = "ALIAS", requires = "register", value_parser = register::parse_alias)]
    alias: Option<String>,
    /// Type of the stored embedding rows
    #[arg(long, value_name = "TYPE", value_enum, default_value_t)]
    rows: RowType,
    /// The row of a key that the export does not have
    #[arg(long, value_name = "ROW", value_enum, default_value_t)]
    unseen: Unseen,
    /// Drop the rows of keys that occur fewer than N times in --data
    #[arg(long, value_name = "N", default_value_t = 0)]
    min_count: u16,
    /// Data for the drift profile and for --min-count [default: the job's latest training data]
    #[arg(long, value_name = "PATH", num_args = 1..)]
    data: Option<Vec<String>>,
    /// The dense network, which `job.export` passes for a Python model
    #[arg(long, value_name = "FILE", hide = true)]
    graph: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct ExportResult {
    job: String,
    checkpoint: String,
    directory: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    registered: Option<Registered>,
    #[serde(flatten)]
    summary: Summary,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let (mut signals, interrupt, publishing) =
        (Signals::new()?, Interrupt::default(), Cell::new(false));
    let mut writing = Box::pin(write(&args, format, &publishing, interrupt.clone()));
    let exported = loop {
        tokio::select! {
            exported = &mut writing => break exported?,
            what = signals.recv() => {
                // Dropping the export removes its local files, but an upload must delete its own.
                ensure!(publishing.get() && !interrupt.is_set(), "the export was {what}");
                print_status!("deleting the uploaded files; signal again to exit immediately");
                interrupt.set();
            }
        }
    };
    for warning in &exported.summary.warnings {
        print_status!("warning: {warning}");
    }
    output::properties(format, &exported, properties)
}

async fn write(
    args: &Args,
    format: Format,
    publishing: &Cell<bool>,
    interrupt: Interrupt,
) -> anyhow::Result<ExportResult> {
    let registry = match &args.register {
        Some(name) => Some(Registry::connect(name, args.alias.clone()).await?),
        None => None,
    };
    let scratch;
    let to = match &args.to {
        Some(to) => to.clone(),
        None => {
            scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
            scratch.path().display().to_string()
        }
    };
    let destination = Destination::new(&to).await.map_err(|error| match error {
        downpour_predict::Error::Model { .. } => Exit::Usage(format!("--to {error}")).into(),
        _ => anyhow::anyhow!("--to {error}"),
    })?;
    let bar = Arc::new(Progress::new(format));
    let [uploading, exporting] = [(); 2].map(|()| Arc::clone(&bar));
    let destination =
        destination.with_progress(move |done, total| uploading.set("uploaded", done, total, BYTES));
    let read_graph = |path: &PathBuf| -> anyhow::Result<Graph> {
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    };
    let graph = args.graph.as_ref().map(read_graph).transpose().context("--graph")?;
    let (uri, checkpoint) = match args.take {
        true => take(args, &bar).await?,
        false => (args.from.clone().unwrap_or_default(), args.checkpoint.clone()),
    };
    let (catalog, Latest { manifest, .. }) = find(&uri, &args.job, checkpoint.as_deref()).await?;
    let checkpoint = manifest.checkpoint.to_string();
    let origin = match &registry {
        Some(registry) => Some(registry.origin(&manifest).await.context("--register")?),
        None => None,
    };
    let progress = Arc::new(move |verb, done, total, unit| exporting.set(verb, done, total, unit));
    let options = Options {
        rows: args.rows,
        unseen: args.unseen,
        min_count: args.min_count,
        data: args.data.clone(),
        graph,
        progress: Some(progress),
    };
    let summary = export::write(&catalog, manifest, &destination.staging(), options).await?;
    publishing.set(true);
    let files = destination.publish(move || interrupt.is_set()).await?;
    publishing.set(false);
    bar.clear();
    let registered = match registry.zip(origin) {
        Some((registry, origin)) => {
            Some(registry.add(origin, &files).await.with_context(|| {
                let kept =
                    args.to.as_ref().map(|to| format!("the export in {to} is complete, but "));
                format!("{}--register failed", kept.unwrap_or_default())
            })?)
        }
        None => None,
    };
    let (job, directory) = (args.job.clone(), args.to.clone());
    Ok(ExportResult { job, checkpoint, directory, registered, summary })
}

fn properties(exported: &ExportResult) -> Vec<(&str, String)> {
    let summary = &exported.summary;
    let check = match summary.check_difference {
        Some(difference) => format!("matches the training model within {difference:.1e}"),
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
async fn take(args: &Args, bar: &Progress) -> anyhow::Result<(String, Option<String>)> {
    let coordinators = args.connection.coordinators()?;
    let cluster = args.connection.cluster().await?;
    let job = job::find(&cluster, &args.job)?;
    let (job, shards) = (JobId(job.job), job.shards);
    let uri = match &args.from {
        Some(uri) => uri.clone(),
        None => match coordinators.checkpoints(job).await?.0.schedule {
            Some(schedule) if !schedule.uri.is_empty() => schedule.uri,
            _ => bail!("job {:?} has no scheduled checkpoint location; pass --from", args.job),
        },
    };
    let showing = async {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            if let Ok((_, saving)) = coordinators.checkpoints(job).await {
                bar.set("saved", saving.shards.into(), shards.into(), "shards");
            }
        }
    };
    let ended = tokio::select! {
        ended = coordinators.take_checkpoint(job, &uri, true, args.within) => ended?,
        never = showing => never,
    };
    match ended.error.as_str() {
        "" => Ok((uri, Some(ended.checkpoint))),
        error => bail!("checkpoint {} failed: {error}", ended.checkpoint),
    }
}
