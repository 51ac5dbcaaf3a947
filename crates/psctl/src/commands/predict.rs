//! `psctl predict`

pub(super) mod sink;

use std::num::NonZeroUsize;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};
use arrow_array::{ArrayRef, FixedSizeListArray, Float32Array};
use arrow_schema::{DataType, Field};
use downpour_data::{Rows, Unlabeled};
use downpour_features::FileSpec;
use downpour_predict::{Drift, Output, Predictor, Report, Tally};
use parking_lot::Mutex;
use serde::Serialize;

use self::sink::Sink;
use super::notation::{FILE_FLAGS, Notation};
use crate::cli::Exit;
use crate::output::{self, Format, count};
use crate::progress::Progress;

/// Chunks per thread that may be in progress or waiting to be written.
const CHUNKS_PER_THREAD: usize = 4;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl predict --model models/ctr --data new.parquet --keep id --to scores.parquet
  psctl predict --model models/ctr --data 'clicks where day = 2026-12-01' --keep user,item,day --to scores.csv
  psctl predict --model s3://models/ctr --data s3://logs/new --keep id --to s3://scores/new.parquet --fail-on-drift
  psctl predict --model models/ctr --data s3://logs/new --keep id --part 3/16 --to s3://scores/new/3.parquet

The command needs no labels and no cluster. It writes one row per input row, in the same order: the kept columns, \
then one column per output of the model. A binary label gives a probability, and a multiclass label gives one for \
each class, as LABEL_CLASS. If a kept column has the name of an output, the output is written as NAME_prediction.

Exit status: 0 success, 1 failure, 2 usage error, 3 drift with --fail-on-drift.")]
pub(crate) struct Args {
    #[command(flatten)]
    common: Common,
    /// Files, directories, patterns, tables or URLs, as for training
    #[arg(long, value_name = "PATH", required = true, num_args = 1..)]
    data: Vec<String>,
    /// Comma-separated columns to copy from the data, such as an ID
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    keep: Vec<String>,
    /// Comma-separated outputs to write [default: all but the optional ones, such as vectors]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    outputs: Vec<String>,
    /// Exit with status 3 if a feature or an output has drifted. The predictions are still written
    #[arg(long)]
    fail_on_drift: bool,
    /// Score only one of N parts of the files, counted from 0. A file's name decides its part
    #[arg(long, value_name = "I/N", default_value = "0/1", value_parser = parse_part)]
    part: (u32, u32),
}

fn parse_part(text: &str) -> Result<(u32, u32), &'static str> {
    let part =
        text.split_once('/').and_then(|(index, count)| index.parse().ok().zip(count.parse().ok()));
    part.filter(|(index, count)| index < count).ok_or("expected I/N with I below N, such as 0/16")
}

/// The options that `predict` and `recommend` share.
#[derive(Debug, clap::Args)]
pub(super) struct Common {
    /// Directory or {s3,gs,az}://bucket/prefix that `psctl export` wrote
    #[arg(long, value_name = "EXPORT")]
    pub(super) model: String,
    /// Output file or {s3,gs,az}://bucket/name that ends in .parquet, .csv or .tsv
    #[arg(long, value_name = "FILE")]
    pub(super) to: String,
    /// Replace the output file if it exists
    #[arg(long)]
    force: bool,
    /// In a CSV or TSV file, put no apostrophe before text that a spreadsheet would compute
    #[arg(long)]
    raw_text: bool,
    /// Number of threads that compute scores [default: one per core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    #[command(flatten)]
    pub(super) files: FileFlags,
}

/// The options of the commands that read data for an export.
#[derive(Debug, clap::Args)]
pub(super) struct FileFlags {
    /// Format of text files [default: as in training, or from the file name]
    #[arg(long, help_heading = "Text files")]
    #[arg(value_parser = ["csv", "tsv", "libfm", "libsvm", "json", "tfrecord"])]
    format: Option<String>,
    /// Comma-separated names or ranges, such as C1..C26, for files without a header line [default:
    /// as in training, with or without the labels]
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = "Text files")]
    columns: Vec<String>,
    /// Text between two fields [default: as in training, or a comma, a semicolon, a tab or a bar]
    #[arg(long, value_name = "TEXT", help_heading = "Text files")]
    delimiter: Option<String>,
    #[command(flatten)]
    notation: Notation,
}

impl Common {
    pub(super) fn destination(&self) -> anyhow::Result<sink::Destination> {
        sink::Destination::new(&self.to, self.force, self.raw_text)
    }

    pub(super) fn threads(&self) -> NonZeroUsize {
        let cores = || std::thread::available_parallelism().ok();
        self.threads.or_else(cores).unwrap_or(NonZeroUsize::MIN)
    }
}

impl FileFlags {
    /// Returns the model's options for text files, with the flags applied.
    pub(super) fn file_spec(&self, model: &Predictor) -> anyhow::Result<FileSpec> {
        // Any UTF-8 file is also valid in an encoding such as Windows-1252, with other keys.
        let mut file = FileSpec { encoding: None, ..model.schema().spec().file.clone() };
        self.notation.apply(&mut file)?;
        if let Some(format) = &self.format {
            file.format = Some(serde_json::from_value(format.as_str().into())?);
            file.delimiter = None;
        }
        if let Some(delimiter) = &self.delimiter {
            if delimiter.is_empty() || delimiter.contains(['\n', '\r', '"']) {
                let problem = "--delimiter must not be empty or contain a quote or line break";
                bail!(Exit::Usage(problem.into()));
            }
            file.delimiter = Some(delimiter.replace("\\t", "\t"));
        }
        if !self.columns.is_empty() {
            (file.columns, file.header) = (self.columns.iter().collect(), None);
        }
        Ok(file)
    }
}

/// Adds the flags to an error that recommends changing the schema, which an export does not allow.
pub(super) fn with_flags(error: anyhow::Error) -> anyhow::Error {
    match error.to_string().contains("[file]") {
        true => anyhow!("{error}. With an export, use {FILE_FLAGS} instead"),
        false => error,
    }
}

/// Returns `name`, with `suffix` if that is needed to tell it from `fields`. Spark and SQL ignore
/// the case of names.
pub(super) fn unused_name(fields: &[Field], name: &str, suffix: &str) -> String {
    let mut name = name.to_owned();
    while fields.iter().any(|field| field.name().eq_ignore_ascii_case(&name)) {
        name += suffix;
    }
    name
}

#[derive(Serialize)]
struct Summary {
    job: String,
    version: String,
    to: String,
    /// The columns of the output file.
    columns: Vec<String>,
    seconds: f64,
    #[serde(flatten)]
    report: Report,
    alerts: Vec<String>,
    warnings: Vec<String>,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let summary = args.predict(format).map_err(with_flags)?;
    let printed = match format {
        Format::Json => output::json(&summary),
        Format::Table => output::line(&summary.text()),
    };
    summary.alerts.iter().for_each(|alert| print_status!("warning: {alert}"));
    if args.fail_on_drift && !summary.alerts.is_empty() {
        bail!(Exit::Condition(format!("the data has drifted; {} was written", summary.to)));
    }
    printed
}

impl Args {
    fn predict(&self, format: Format) -> anyhow::Result<Summary> {
        let start = Instant::now();
        let destination = self.common.destination()?;
        let model = Predictor::load(&self.common.model)?;
        let outputs = self.outputs(&model)?;
        let empty = model.report(&model.tally());
        if self.fail_on_drift
            && empty.features.iter().all(|feature| feature.training_missing.is_none())
        {
            let problem = "--fail-on-drift needs a profile of the training data, and this export \
                           has none; export the model again with --data";
            bail!(Exit::Usage(problem.into()));
        }
        let selection = model.selection(&outputs);
        let mut inputs = Vec::from_iter(model.schema().columns());
        inputs.retain(|column| selection.needs(&model, column));
        let keep = distinct(&self.keep);
        let file = self.common.files.file_spec(&model)?;
        let data =
            Unlabeled::open_part(&self.data, model.schema(), &file, &inputs, &keep, self.part)?;
        destination.check_is_none_of(data.files())?;

        let mut warnings = data.summary().warnings.clone();
        let mut fields = Vec::from_iter(data.kept().iter().map(|field| Field::clone(field)));
        for output in outputs.iter().map(|&at| &model.outputs()[at]) {
            for (own, empty) in column_names(output).into_iter().zip(arrays(output, Vec::new())?) {
                let name = unused_name(&fields, &own, "_prediction");
                if name != own {
                    warnings.push(format!("the name {own:?} is taken, so that output is {name:?}"));
                }
                fields.push(Field::new(name, empty.data_type().clone(), true));
            }
        }
        warnings.iter().for_each(|warning| print_status!("warning: {warning}"));
        let columns = fields.iter().map(|field| field.name().clone()).collect();
        let mut sink = Sink::new(destination, fields)?;
        let tally = score(&model, &data, &outputs, self.common.threads(), &mut sink, format)?;
        sink.publish()?;
        let report = model.report_for(selection, &tally);
        Ok(Summary {
            job: model.job().into(),
            version: model.version().into(),
            to: self.common.to.clone(),
            columns,
            seconds: start.elapsed().as_secs_f64(),
            alerts: report.alerts(),
            report,
            warnings,
        })
    }

    /// Returns the indices of the outputs to write.
    fn outputs(&self, model: &Predictor) -> Result<Vec<usize>, Exit> {
        let all = model.outputs();
        if self.outputs.is_empty() {
            return Ok((0..all.len()).filter(|&at| !all[at].optional).collect());
        }
        let position = |name: &str| {
            all.iter().position(|output| output.name == name).ok_or_else(|| {
                let known =
                    Vec::from_iter(all.iter().map(|output| output.name.as_str())).join(", ");
                Exit::Usage(format!("--outputs: the model has no output {name:?}; it has {known}"))
            })
        };
        distinct(&self.outputs).into_iter().map(position).collect()
    }
}

fn distinct(names: &[String]) -> Vec<&str> {
    let first = names.iter().enumerate().filter(|(at, name)| !names[..*at].contains(name));
    first.map(|(_, name)| name.as_str()).collect()
}

/// Returns the name of each of an output's [`arrays`].
fn column_names(output: &Output) -> Vec<String> {
    match output.classes.as_slice() {
        [] => vec![output.name.clone()],
        classes => classes.iter().map(|class| format!("{}_{class}", output.name)).collect(),
    }
}

/// Converts the values of an output to one column of floats, or to one for each class. Other rows
/// of several values become lists.
fn arrays(output: &Output, values: Vec<f32>) -> anyhow::Result<Vec<ArrayRef>> {
    if !output.classes.is_empty() {
        let column = |class: usize| -> ArrayRef {
            let values = values.iter().skip(class).step_by(output.classes.len());
            Arc::new(Float32Array::from_iter_values(values.copied()))
        };
        return Ok((0..output.classes.len()).map(column).collect());
    }
    let values: ArrayRef = Arc::new(Float32Array::from(values));
    if output.width == 1 {
        return Ok(vec![values]);
    }
    let item = Field::new_list_field(DataType::Float32, true).into();
    let lists = FixedSizeListArray::try_new(item, output.width.try_into()?, values, None)?;
    Ok(vec![Arc::new(lists) as ArrayRef])
}

/// Scores all rows. One thread reads chunks, `threads` score them, and this one writes them in
/// order.
fn score(
    model: &Predictor,
    data: &Unlabeled,
    outputs: &[usize],
    threads: NonZeroUsize,
    sink: &mut Sink,
    format: Format,
) -> anyhow::Result<Tally> {
    let selection = model.selection(outputs);
    let score_chunk = |rows: downpour_features::Result<Rows>, tally: &mut Tally| {
        let Rows { split, chunk, kept: mut columns } = rows?;
        let encoded = model.encode_for(selection, &split, &chunk)?;
        let mut values = model.run_for(selection, encoded, Some(tally))?.values;
        for &at in outputs {
            columns.extend(arrays(&model.outputs()[at], std::mem::take(&mut values[at]))?);
        }
        anyhow::Ok((split, chunk.rows.len(), columns))
    };
    let chunks = data.rows()?;
    let total = data.summary().rows;
    let bar = Progress::new(format);
    // The bound on `results` also limits `jobs`.
    let (add_result, results) = mpsc::sync_channel(CHUNKS_PER_THREAD * threads.get());
    let (add_job, jobs) = mpsc::channel::<(_, mpsc::SyncSender<_>)>();
    let jobs = Mutex::new(jobs);
    let work = || {
        let mut tally = model.tally();
        let next = || jobs.lock().recv().ok();
        while let Some((rows, reply)) = next() {
            _ = reply.send(score_chunk(rows, &mut tally));
        }
        tally
    };
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for rows in chunks {
                let (reply, result) = mpsc::sync_channel(1);
                if add_result.send(result).is_err() || add_job.send((rows, reply)).is_err() {
                    break;
                }
            }
        });
        let workers = Vec::from_iter((0..threads.get()).map(|_| scope.spawn(work)));
        for result in results {
            let (split, rows, columns) = result.recv().context("a scoring thread failed")??;
            sink.start_split(split)?;
            sink.write(columns)?;
            bar.add("scored", rows as u64, total, "rows");
        }
        let mut tally = model.tally();
        for worker in workers {
            tally.merge(&worker.join().map_err(|_| anyhow!("a scoring thread failed"))?);
        }
        Ok(tally)
    })
}

impl Summary {
    fn text(&self) -> String {
        let Report { rows, features, scores } = &self.report;
        let lines = [
            ("Model:", format!("{}, version {}", self.job, self.version)),
            ("Output:", self.to.clone()),
            ("Columns:", self.columns.join(", ")),
            ("Rows:", count(*rows)),
            ("Time:", format!("{:.1} s", self.seconds)),
        ];
        let head =
            output::table(&[], lines.into_iter().map(|(name, value)| vec![name.into(), value]));
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let percent = |share: f64| format!("{:.1}%", 100.0 * share);
        let verdict = |drift: &Drift| {
            let drifted = drift.psi.map(|_| if drift.drifted { "yes" } else { "no" }.into());
            [or_dash(drift.psi.map(|psi| format!("{psi:.3}"))), or_dash(drifted)]
        };
        let features = features.iter().map(|feature| {
            let keys = or_dash(feature.unseen.map(|_| count(feature.unseen_keys)));
            let cells = [
                feature.name.clone(),
                keys,
                or_dash(feature.unseen.map(percent)),
                percent(feature.missing),
            ];
            [&cells[..], &verdict(feature)].concat()
        });
        let titles = ["FEATURE", ">UNSEEN KEYS", ">UNSEEN", ">MISSING", ">PSI", "DRIFTED"];
        let mut parts = vec![head, output::table(&titles, features)];
        if !scores.is_empty() {
            let scores = scores
                .iter()
                .map(|score| [vec![score.name.clone()], verdict(score).into()].concat());
            parts.push(output::table(&["OUTPUT", ">PSI", "DRIFTED"], scores));
        }
        parts.join("\n\n")
    }
}
