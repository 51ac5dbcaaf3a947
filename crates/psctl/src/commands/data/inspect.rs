//! `psctl data inspect`

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use downpour_data::profile::{Profile, Scan, Scanned, Statistics, TableKeys};
use downpour_data::stream::{Stream, StreamOptions, is_topic, open_stream};
use downpour_data::{Dataset as _, Files, open_all_columns};
use downpour_features::{Schema, Spec};
use serde::Serialize;

use super::columns::{self, Column, approximate};
use super::memory::{self, Estimate};
use super::network;
use crate::cli::Exit;
use crate::commands::notation::{FILE_FLAGS, Notation};
use crate::output::{self, Format, bytes, count};
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl data inspect clicks/
  psctl data inspect 's3://logs/clicks where day >= 2026-12-01' --sample 1000000
  psctl data inspect kafka://broker:9092/clicks --schema-registry http://registry:8081
  psctl data inspect train.parquet --label click --write-schema schema.toml
  psctl data inspect day_0.tsv --columns label,I1..I13,C1..C26 --write-schema schema.toml
  psctl data inspect clicks/ --schema schema.toml --model deepfm --replicas 2 --servers 4
  psctl data inspect clicks/ --schema schema.toml --dense-weights 500000 --workers 16 --step-ms 5

The command needs no cluster, and its memory does not grow with the number of rows. Distinct counts and \
quantiles are exact up to 2,048 distinct values. Larger counts are marked with ~ and have a standard error of \
0.8%. The statistics of a list describe its items.

With --schema, it also encodes the data as training does, and estimates the rows of each table and the \
memory of the servers. With --workers, it estimates how many servers their traffic needs.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Files, directories, patterns, tables or URLs, as for training, or one Kafka topic
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<String>,
    /// Read only about this many rows, from all over the data. Distinct counts and the memory
    /// estimate are then lower bounds
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u64).range(1..))]
    sample: Option<u64>,
    /// Number of threads, which does not affect the result [default: one per core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,

    /// File format [default: from the file name]
    #[arg(long, help_heading = "Files")]
    #[arg(value_parser = ["parquet", "csv", "tsv", "libfm", "libsvm", "json", "avro", "tfrecord"])]
    format: Option<String>,
    /// Comma-separated names or ranges, such as C1..C26, for text files without a header line
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = "Files")]
    columns: Vec<String>,
    /// Name the columns of text files without a header line c1, c2 and so on
    #[arg(long, conflicts_with = "columns", help_heading = "Files")]
    no_header: bool,
    /// Text between two fields [default: a comma, a semicolon, a tab or a bar]
    #[arg(long, value_name = "TEXT", help_heading = "Files")]
    delimiter: Option<String>,
    #[command(flatten)]
    notation: Notation,

    /// Property of librdkafka, such as security.protocol=SSL; repeat the flag for several
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Kafka")]
    kafka_property: Vec<String>,
    /// Schema registry of a topic with Avro values
    #[arg(long, value_name = "URL", help_heading = "Kafka")]
    schema_registry: Option<String>,

    /// Write a starting schema to this file
    #[arg(long, value_name = "FILE", help_heading = "Starting schema")]
    write_schema: Option<PathBuf>,
    /// Column to predict; repeat the flag for several labels [default: a guess]
    #[arg(
        long,
        value_name = "COLUMN",
        requires = "write_schema",
        help_heading = "Starting schema"
    )]
    label: Vec<String>,
    /// Replace the file if it exists
    #[arg(long, requires = "write_schema", help_heading = "Starting schema")]
    force: bool,

    /// Schema whose tables to estimate. Its [file] and `missing` settings apply to the columns too
    #[arg(long, value_name = "FILE", help_heading = "Memory estimate")]
    schema: Option<PathBuf>,
    /// Skip the statistics of the columns, which take most of the time
    #[arg(
        long,
        requires = "schema",
        conflicts_with = "write_schema",
        help_heading = "Memory estimate"
    )]
    estimate_only: bool,
    #[command(flatten)]
    job: memory::Options,
    #[command(flatten)]
    network: network::Options,
}

#[derive(Serialize)]
struct Report {
    files: usize,
    rows: u64,
    /// False if `rows` is extrapolated, because only a sample was read.
    rows_exact: bool,
    bytes: u64,
    source_tables: Vec<SourceTable>,
    partition_columns: Vec<String>,
    /// The number of rows that the statistics cover, if it is not all of them.
    sampled_rows: Option<u64>,
    warnings: Vec<String>,
    columns: Vec<Column>,
    estimate: Option<Estimate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<network::Estimate>,
}

#[derive(Serialize)]
struct SourceTable {
    path: String,
    version: u64,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    inspect(args, format).map_err(|error| match error.to_string().contains("[file]") {
        true if args.schema.is_none() => {
            anyhow!("{error}. Without a schema, use {FILE_FLAGS} instead")
        }
        _ => error,
    })
}

fn inspect(args: &Args, format: Format) -> anyhow::Result<()> {
    args.job.servers()?;
    if let Some(path) = args.write_schema.as_ref().filter(|path| !args.force && path.exists()) {
        bail!("{} already exists; pass --force to replace it", path.display());
    }
    let schema = Schema::new(args.spec()?)?;
    let is_estimated = !schema.columns().is_empty();
    if args.estimate_only && !is_estimated {
        bail!(Exit::Usage("--estimate-only needs a schema with features".into()));
    }
    let topic = args.topic(&schema)?;
    let file = schema.spec().file.clone();
    let files = match &topic {
        Some(topic) => args.latest(&**topic, &Schema::new(Spec { file, ..Spec::default() })?)?,
        None => open_all_columns(&args.paths, &file)?,
    };
    let mut report = Report::new(&files);
    report.warn(topic.is_some().then(|| {
        format!("all figures cover only the topic's latest {} records", count(report.rows))
    }));
    report.warn(files.summary().warnings.iter().cloned().chain(header_warning(&files, &schema)));
    let mut profile = Profile::new(&schema.spec().missing);
    if !args.estimate_only {
        profile = report.count(args.scan(&files, &profile, "read the columns of", format)?);
        report.warn(profile.warnings());
        report.columns = profile.columns.iter().map(Column::new).collect();
    }
    // The columns help to understand an error in the remaining steps, so print them first.
    if format == Format::Table && !args.estimate_only {
        output::line(&format!("{}\n\n{}", report.text(), columns::text(&report.columns)))?;
    }
    if is_estimated {
        let files = match &topic {
            Some(topic) => args.latest(&**topic, &schema)?,
            None => files.with_schema(&schema)?,
        };
        let schema = files.infer_list_lengths(&schema)?;
        let keys = report.count(args.scan(
            &files,
            &TableKeys::new(schema.clone()),
            "counted the keys of",
            format,
        )?);
        let estimate = args.job.estimate(&schema, &keys.tables, report.sampled_rows.is_some())?;
        if format == Format::Table {
            let head = if args.estimate_only { report.text() + "\n" } else { String::new() };
            output::line(&format!("{head}\n{}", estimate.text()))?;
        }
        report.estimate = Some(estimate);
        let variables = args.job.variables(&schema, args.network.dense_weights)?;
        report.network = args.network.estimate(files, &schema, &variables, args.job.replicas())?;
        if let (Some(network), Format::Table) = (&report.network, format) {
            output::line(&format!("\n{}", network.text()))?;
        }
    }
    if let Some(rows) = report.sampled_rows {
        let factor = report.rows as f64 / rows.max(1) as f64;
        report.warn([format!(
            "only a sample of {} rows was read, so rare and invalid values may be missed. Distinct \
             counts, table rows and memory are lower bounds: for IDs, they can be up to \
             {factor:.1} times as large. Omit --sample to size a cluster",
            count(rows)
        )]);
    }
    if let Some(path) = &args.write_schema {
        let suggestion = profile.suggest(&args.label, schema.spec())?;
        write(path, &suggestion.text, args.force)
            .with_context(|| format!("cannot write {}", path.display()))?;
        print_status!("\nwrote {}", path.display());
        suggestion.notes.iter().for_each(|note| print_status!("  {note}"));
    } else if format == Format::Table && !is_estimated {
        print_status!("\nto write a starting schema, add --write-schema schema.toml");
    }
    match format {
        Format::Json => output::json(&report),
        Format::Table => Ok(()),
    }
}

impl Args {
    /// Returns the contents of `--schema`, with the file options of the flags applied.
    fn spec(&self) -> anyhow::Result<Spec> {
        let schema = self.schema.as_ref().map(Schema::load).transpose()?;
        let mut spec = schema.map(|schema| schema.spec().clone()).unwrap_or_default();
        let file = &mut spec.file;
        self.notation.apply(file)?;
        if let Some(format) = &self.format {
            file.format = Some(serde_json::from_value(format.as_str().into())?);
        }
        if let Some(delimiter) = &self.delimiter {
            file.delimiter = Some(delimiter.replace("\\t", "\t"));
        }
        if !self.columns.is_empty() {
            file.columns = self.columns.iter().collect();
        }
        if self.no_header {
            let count = first_header(&open_all_columns(&self.paths, file)?)?.len();
            (file.columns, file.header) = (format!("c1..c{count}").as_str().into(), None);
        }
        Ok(spec)
    }

    /// Opens the Kafka topic, if the path is one.
    fn topic(&self, schema: &Schema) -> anyhow::Result<Option<Arc<dyn Stream>>> {
        let schema_registry = self.schema_registry.clone();
        let mut options = StreamOptions { schema_registry, ..StreamOptions::default() };
        for property in &self.kafka_property {
            // clap's own error would print the argument, which may be a secret.
            let Some((key, value)) = property.split_once('=') else {
                bail!(Exit::Usage("write --kafka-property as KEY=VALUE".into()));
            };
            options.properties.insert(key.into(), value.into());
        }
        match &self.paths[..] {
            [path] if is_topic(path) => Ok(Some(open_stream(path, schema, &options)?)),
            _ if options == StreamOptions::default() => Ok(None),
            _ => {
                bail!(Exit::Usage("the Kafka flags need one path that starts with kafka://".into()))
            }
        }
    }

    fn latest(&self, topic: &dyn Stream, schema: &Schema) -> anyhow::Result<Files> {
        let sample = topic.sample(schema)?;
        sample.with_context(|| format!("{}: the topic has no recent valid records", self.paths[0]))
    }

    fn scan<S: Statistics>(
        &self,
        files: &Files,
        empty: &S,
        verb: &'static str,
        format: Format,
    ) -> anyhow::Result<Scanned<S>> {
        let rows = files.summary().rows;
        let cores = || std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
        let scan = Scan {
            threads: self.threads.unwrap_or_else(cores),
            sample_rows: self.sample.filter(|sample| *sample < rows),
        };
        let total = scan.sample_rows.unwrap_or(rows);
        let bar = Progress::new(format);
        Ok(scan.run(files, empty, |rows| bar.add(verb, rows, total, "rows"))?)
    }
}

fn first_header(files: &Files) -> anyhow::Result<Vec<String>> {
    Ok(files.present(files.files().next().context("the paths contain no files")?)?)
}

/// Returns a warning if the first line of a text file does not look like a header.
fn header_warning(files: &Files, schema: &Schema) -> Option<String> {
    let names = first_header(files).ok().filter(|_| schema.text_columns().is_empty())?;
    if let [only] = &names[..]
        && only.contains([',', ';', '\t', '|', ':'])
    {
        return Some(format!(
            "the only column is {only:?}; if these are several, pass --delimiter"
        ));
    }
    let number = names.iter().find(|name| name.parse::<f64>().is_ok_and(f64::is_finite))?;
    Some(format!(
        "a column is named {number:?}; if the files are text without a header line, pass --columns \
         or --no-header"
    ))
}

fn write(path: &Path, text: &str, replace: bool) -> std::io::Result<()> {
    let mut options = std::fs::File::options();
    options.write(true).create(true).truncate(true).create_new(!replace);
    options.open(path)?.write_all(text.as_bytes())
}

impl Report {
    fn new(files: &Files) -> Self {
        let summary = files.summary();
        let tables = summary.tables.iter().cloned();
        Self {
            files: summary.files,
            rows: summary.rows,
            rows_exact: summary.exact,
            bytes: summary.bytes,
            source_tables: tables.map(|(path, version)| SourceTable { path, version }).collect(),
            partition_columns: summary.partitions.clone(),
            sampled_rows: None,
            warnings: Vec::new(),
            columns: Vec::new(),
            estimate: None,
            network: None,
        }
    }

    fn warn(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            print_status!("warning: {warning}");
            self.warnings.push(warning);
        }
    }

    /// Records how many rows a scan has read, and returns its statistics.
    fn count<S>(&mut self, scanned: Scanned<S>) -> S {
        match scanned.complete {
            true => (self.rows, self.rows_exact) = (scanned.rows, true),
            false => self.sampled_rows = Some(scanned.rows),
        }
        scanned.statistics
    }

    fn text(&self) -> String {
        let mut lines = vec![
            ("Files:", count(self.files as u64)),
            ("Rows:", approximate(self.rows, self.rows_exact)),
            ("Size:", bytes(self.bytes)),
        ];
        for SourceTable { path, version } in &self.source_tables {
            lines.push(("Source table:", format!("{path}, version {version}")));
        }
        if !self.partition_columns.is_empty() {
            lines.push(("Partitioned by:", self.partition_columns.join(", ")));
        }
        if let Some(rows) = self.sampled_rows {
            lines.push(("Sample:", format!("the statistics cover only {} rows", count(rows))));
        }
        output::table(&[], lines.into_iter().map(|(name, value)| vec![name.into(), value]))
    }
}
