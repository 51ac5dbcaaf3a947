//! `psctl evaluate` and `psctl compare`

mod text;

use std::num::NonZeroUsize;
use std::sync::Arc;

use downpour_engine::metrics::Slicing;
use downpour_evaluate::lists::Requests;
use downpour_evaluate::{Error, Options, labels, lists};
use downpour_predict::Predictor;
use downpour_predict::recommend::{Catalog, Index};
use serde_json::Value;

use super::predict::{FileFlags, with_flags};
use crate::cli::Exit;
use crate::output::{self, Format};
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl evaluate --model models/ctr --data test.parquet
  psctl evaluate --model models/ctr --data 'clicks where day = 2026-12-01' --slices country --unseen user,item
  psctl evaluate --model models/towers --data test.parquet --items catalog.parquet --exclude train.parquet -k 10,50

The command needs no cluster. It reads the labels, the weights and `where` as the model's schema says, and reports \
the metrics of an evaluation during training. With --items, each row is a request and the item that its user chose, \
and the metrics are those of the recommended lists.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Directory or {s3,gs,az}://bucket/prefix that `psctl export` wrote
    #[arg(long, value_name = "EXPORT")]
    model: String,
    /// Labeled files, directories, patterns, tables or URLs, as for training
    #[arg(long, value_name = "PATH", required = true, num_args = 1..)]
    data: Vec<String>,
    /// Comma-separated cutoffs of the metrics at k, or none [default: 10 for rankings]
    #[arg(short, long, value_name = "LIST", value_delimiter = ',', num_args = 0..=1)]
    k: Option<Vec<NonZeroUsize>>,
    /// Comma-separated columns, for each value of which the metrics are reported too
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    slices: Vec<String>,
    /// Comma-separated features, whose rows are divided by whether the model knows their ID
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    unseen: Vec<String>,
    /// The data has kept its negatives at the schema's `negative_sampling_rate`
    #[arg(long, conflicts_with = "items")]
    sampled: bool,
    /// Number of rows that are read at a time, into which each list must fit [default: 4096]
    #[arg(long, value_name = "ROWS", conflicts_with = "items")]
    batch_size: Option<NonZeroUsize>,
    /// Catalog with one row for each item, from which the model recommends
    #[arg(long, value_name = "PATH", num_args = 1.., help_heading = "Recommendations")]
    items: Vec<String>,
    /// Column of the catalog that identifies an item [default: one named like item_id, item or id]
    #[arg(long, value_name = "COLUMN", requires = "items", help_heading = "Recommendations")]
    item_id: Option<String>,
    /// Data with the items that users have seen, which are left out with those of their histories
    #[arg(long, value_name = "PATH", num_args = 1.., requires = "items")]
    #[arg(help_heading = "Recommendations")]
    exclude: Option<Vec<String>>,
    /// Export that orders the retrieved items
    #[arg(long, value_name = "EXPORT", requires = "items", help_heading = "Recommendations")]
    ranker: Option<String>,
    /// Number of items that a ranker gets [default: 200]
    #[arg(long, value_name = "COUNT", requires = "items", help_heading = "Recommendations")]
    retrieve: Option<NonZeroUsize>,
    #[command(flatten)]
    files: FileFlags,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl compare --model models/today --baseline models/yesterday --data test.parquet
  psctl compare --model models/today --baseline models/yesterday --data test.parquet --by session --slices country

Both models score the same rows. Each difference is the model's value minus the baseline's, and has a paired 95% \
confidence interval. The verdict is `better` or `worse` if that interval lacks 0.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    evaluation: Args,
    /// Export to compare the model with
    #[arg(long, value_name = "EXPORT")]
    baseline: String,
    /// Column whose values are independent of each other [default: the user, or else the list]
    #[arg(long, value_name = "COLUMN")]
    by: Option<String>,
    /// Export that orders the items that the baseline has retrieved
    #[arg(long, value_name = "EXPORT", requires = "items", help_heading = "Recommendations")]
    baseline_ranker: Option<String>,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let model = Arc::new(Predictor::load(&args.model)?);
    let options = args.options(&model)?;
    let bar = Progress::new(format);
    let progress = |rows| advance(&bar, rows);
    let report = match args.catalog()? {
        None => labels::evaluate(&model, &options, &progress),
        Some(catalog) => {
            let (index, ranker) = stages(model, args.ranker.as_deref(), &catalog)?;
            lists::evaluate((&index, ranker.as_ref()), &options, &args.requests(), &progress)
        }
    };
    drop(bar);
    let report = report.map_err(explained)?;
    let warnings = report["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
    warnings.for_each(|warning| print_status!("warning: {warning}"));
    match format {
        Format::Json => output::json(&report),
        Format::Table => output::line(&text::report(&report)),
    }
}

pub(crate) fn compare(args: &CompareArgs, format: Format) -> anyhow::Result<()> {
    let own = &args.evaluation;
    let model = Arc::new(Predictor::load(&own.model)?);
    let baseline = Arc::new(Predictor::load(&args.baseline)?);
    let options = Options { by: args.by.clone(), ..own.options(&model)? };
    let bar = Progress::new(format);
    let progress = |rows| advance(&bar, rows);
    let comparison = match own.catalog()? {
        None => labels::compare(&model, &baseline, &options, &progress),
        Some(catalog) => {
            let model = stages(model, own.ranker.as_deref(), &catalog)?;
            let baseline = stages(baseline, args.baseline_ranker.as_deref(), &catalog)?;
            let [model, baseline] = [&model, &baseline].map(|own| (&own.0, own.1.as_ref()));
            lists::compare(model, baseline, &options, &own.requests(), &progress)
        }
    };
    drop(bar);
    let comparison = comparison.map_err(explained)?;
    comparison.warnings.iter().for_each(|warning| print_status!("warning: {warning}"));
    match format {
        Format::Json => output::json(&comparison),
        Format::Table => output::line(&text::comparison(&comparison)),
    }
}

impl Args {
    fn options(&self, model: &Predictor) -> anyhow::Result<Options> {
        Ok(Options {
            data: self.data.clone(),
            file: Some(self.files.file_spec(model)?),
            k: self.k.as_ref().map(|cutoffs| cutoffs.iter().map(|k| k.get()).collect()),
            slicing: Slicing { columns: self.slices.clone(), features: self.unseen.clone() },
            sampled: self.sampled,
            batch_size: self.batch_size.map(NonZeroUsize::get),
            ..Options::default()
        })
    }

    fn catalog(&self) -> anyhow::Result<Option<Arc<Catalog>>> {
        if self.items.is_empty() {
            return Ok(None);
        }
        let catalog = Catalog::read(&self.items, self.item_id.as_deref())?;
        catalog.warnings().iter().for_each(|warning| print_status!("warning: {warning}"));
        Ok(Some(catalog.into()))
    }

    fn requests(&self) -> Requests {
        let fields = self.retrieve.map(|count| ("retrieve".into(), count.get().into()));
        Requests { exclude: self.exclude.clone(), fields: fields.into_iter().collect() }
    }
}

fn stages(
    model: Arc<Predictor>,
    ranker: Option<&str>,
    catalog: &Arc<Catalog>,
) -> anyhow::Result<(Index, Option<Index>)> {
    let index = |model| Index::new(model, catalog.clone(), None);
    let ranker = ranker.map(|path| index(Predictor::load(path)?.into())).transpose()?;
    Ok((index(model)?, ranker))
}

fn advance(bar: &Progress, rows: u64) -> bool {
    bar.add("scored", rows, None, "rows");
    true
}

fn explained(error: Error) -> anyhow::Error {
    match error {
        Error::Usage(problem) => Exit::Usage(problem).into(),
        other => with_flags(other.into()),
    }
}
