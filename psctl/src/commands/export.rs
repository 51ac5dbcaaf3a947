//! `psctl export`

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use downpour_checkpoint::catalog::Latest;
use downpour_checkpoint::export;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::write::Scratch;
use downpour_core::hash::salt;
use downpour_core::id::JobId;
use downpour_core::model::init::Init;
use downpour_core::model::row_format::RowFormat;
use downpour_core::model::spec::{Shape, TableSpec};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::checkpoint::find;
use super::job;
use crate::cli::{Connection, Exit};
use crate::output::{self, Format, count};

/// Memory limit for sorting a table's rows. Larger tables spill to disk.
const MEMORY_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl export ctr --from file:///var/lib/downpour/checkpoints --to models/ctr
  psctl export ctr --take --to models/ctr  # create a checkpoint now and export it
  psctl export ctr --from s3://models/ctr --checkpoint 20261122T201500-123-0badcafe --to models/ctr

Writes dense.safetensors, one safetensors file per table (`keys` in ascending order, and `rows`), and features.json, which describes the feature encoding and the initial values of untrained keys. See `docs/reference/export-format.md` for how to score with these files.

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
    /// Output directory; must be empty or not exist
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct ExportResult {
    job: String,
    checkpoint: String,
    directory: PathBuf,
    tables: Vec<export::ExportedTable>,
    rows: u64,
    /// Whether the job describes its feature encoding.
    features: bool,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let to = || format!("--to {}", args.to.display());
    fs::create_dir_all(&args.to).with_context(to)?;
    if fs::read_dir(&args.to).with_context(to)?.next().is_some() {
        return Err(Exit::Usage(format!("{}: the directory is not empty", to())).into());
    }
    let (uri, checkpoint) = match args.take {
        true => take(&args).await?,
        false => (args.from.clone().unwrap_or_default(), args.checkpoint.clone()),
    };
    let (catalog, Latest { manifest, .. }) = find(&uri, &args.job, checkpoint.as_deref()).await?;
    // Validate the feature description before the slow table export.
    let feature_description = feature_description(&manifest.labels)?;
    let has_features = feature_description.is_some();
    let chain = catalog.chain(manifest.clone()).await?;
    let bar = ProgressBar::new(manifest.job.shards.into());
    let scratch = Scratch { dir: args.to.clone(), memory_bytes_max: MEMORY_BYTES_MAX };
    let written = export::export(&catalog, &chain, &args.to, &scratch, |_| bar.inc(1)).await;
    bar.finish_and_clear();
    let tables = written?;
    let features = features(feature_description.unwrap_or_default(), &manifest, &tables);
    let text = serde_json::to_string_pretty(&features)?;
    fs::write(args.to.join("features.json"), text + "\n").with_context(to)?;
    if !has_features {
        print_status!(
            "the job has no feature description (see `Job::describe`), so features.json lists \
             only the tables"
        );
    }
    let exported = ExportResult {
        job: args.job,
        checkpoint: manifest.checkpoint.to_string(),
        directory: args.to,
        rows: tables.iter().map(|table| table.rows).sum(),
        tables,
        features: has_features,
    };
    output::properties(format, &exported, |exported| {
        vec![
            ("Job", exported.job.clone()),
            ("Checkpoint", exported.checkpoint.clone()),
            ("Directory", exported.directory.display().to_string()),
            ("Tables", exported.tables.len().to_string()),
            ("Rows", count(exported.rows)),
        ]
    })
}

/// Creates a checkpoint of the job and returns its location and name.
async fn take(args: &Args) -> anyhow::Result<(String, Option<String>)> {
    let coordinators = args.connection.coordinators()?;
    let job = JobId(job::find(&args.connection.cluster().await?, &args.job)?.job);
    let uri = match &args.from {
        Some(uri) => uri.clone(),
        None => match coordinators.checkpoints(job).await?.0.schedule {
            Some(schedule) if !schedule.uri.is_empty() => schedule.uri,
            _ => bail!("job {:?} has no scheduled checkpoint location; pass --from", args.job),
        },
    };
    let ended = coordinators.take_checkpoint(job, &uri, true, args.within).await?;
    match ended.error.as_str() {
        "" => Ok((uri, Some(ended.checkpoint))),
        error => bail!("checkpoint {} failed: {error}", ended.checkpoint),
    }
}

/// Parses the feature description from the job's labels, if there is one.
fn feature_description(
    labels: &BTreeMap<String, String>,
) -> anyhow::Result<Option<Map<String, Value>>> {
    let parts = (0..).map_while(|n| labels.get(&format!("features/{n}")));
    let text: String = parts.map(String::as_str).collect();
    if text.is_empty() {
        return Ok(None);
    }
    // Parts that an older version wrote may follow a complete description.
    let first = serde_json::Deserializer::from_str(&text).into_iter().next();
    first.transpose().context("the job's features/N labels do not form a JSON object")
}

/// Builds the contents of `features.json`: the feature description plus table metadata.
fn features(
    mut features: Map<String, Value>,
    manifest: &Manifest,
    written: &[export::ExportedTable],
) -> Map<String, Value> {
    let mut tables = BTreeMap::new();
    for variable in &manifest.variables {
        let (Shape::Table(table), Some(written)) = (
            &variable.spec.shape,
            written.iter().find(|written| written.name == variable.spec.name),
        ) else {
            continue;
        };
        tables.insert(&variable.spec.name, self::table(&variable.spec.name, table, written));
    }
    // A job without a description has its encoding in a label.
    if let Some(encoding) = manifest.labels.get("encoding").and_then(|it| it.parse::<u32>().ok()) {
        features.entry("encoding").or_insert(encoding.into());
    }
    features.insert("tables".into(), json!(tables));
    features.insert("seed".into(), manifest.job.seed.into());
    features.insert("checkpoint".into(), manifest.checkpoint.to_string().into());
    features
}

/// Describes an exported table, including the initializer for untrained rows (see
/// `core/src/model/init.rs`).
fn table(name: &str, table: &TableSpec, written: &export::ExportedTable) -> Value {
    let init = match table.init {
        Init::Zeros => json!({"constant": 0.0}),
        Init::Constant(value) => json!({"constant": f64::from(value)}),
        Init::Uniform { low, high } => json!({"low": f64::from(low), "high": f64::from(high)}),
        Init::Normal { mean, std } => json!({"mean": f64::from(mean), "std": f64::from(std)}),
    };
    json!({
        "file": written.file, "rows": written.rows, "dim": table.dim, "salt": salt(name), "init": init,
        "bf16": table.row_format == RowFormat::Bf16,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_labels_must_form_a_json_object() {
        let feature_description = |parts: &[&str]| {
            let label = |(n, text): (usize, &&str)| (format!("features/{n}"), (*text).to_owned());
            feature_description(&parts.iter().enumerate().map(label).collect())
        };
        assert_eq!(feature_description(&[]).expect("no labels is valid"), None);
        let object = feature_description(&["{\"mod", "el\":\"fm\"}"]).expect("an object");
        assert_eq!(object.expect("a description")["model"], "fm");
        for other in ["[]", "7", "{"] {
            assert!(feature_description(&[other]).is_err(), "{other}");
        }
    }

    #[test]
    fn table_metadata_includes_the_initializer() {
        let spec =
            |init| TableSpec { dim: 3, init, group: "g".into(), row_format: RowFormat::Bf16 };
        let written =
            export::ExportedTable { name: "t".into(), file: "table-1.safetensors".into(), rows: 7 };
        let feature_description = table("t", &spec(Init::Normal { mean: 0.0, std: 0.5 }), &written);
        assert_eq!(feature_description["init"], json!({"mean": 0.0, "std": 0.5}));
        assert_eq!(
            (&feature_description["salt"], &feature_description["bf16"]),
            (&json!(salt("t")), &json!(true))
        );
        assert_eq!(table("t", &spec(Init::Zeros), &written)["init"], json!({"constant": 0.0}));
    }
}
