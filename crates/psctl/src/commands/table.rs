//! `psctl table`

mod delete;
mod inspect;
mod purge;
mod selection;
mod storage;

use anyhow::Context as _;
use downpour_engine::{CancellationToken, Cluster, ImportOptions, Job, OptimizerSpec, VectorFiles};
use serde::Serialize;

use super::job;
use crate::cli::{Connection, noop_yes_flag};
use crate::output::{self, Format, count};
use crate::progress::Progress;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the embedding tables of a job, with their rows, memory and storage settings
    List(storage::ListArgs),
    /// Change the precision, admission, expiry or budget of tables
    Set(storage::SetArgs),
    /// Load pre-trained vectors into a table, by ID
    Import(ImportArgs),
    /// Show whether IDs have rows, with their norms, last updates and counts
    Inspect(inspect::Args),
    /// Delete the rows of IDs from a job
    Delete(delete::Args),
    /// Delete the rows of IDs from a job, and remove the checkpoints that have them
    Purge(purge::Args),
}

#[derive(Debug, clap::Args)]
#[command(arg = noop_yes_flag(), after_help = "\
Examples:
  psctl table import ctr item --from items.parquet --freeze
  psctl table import ctr item --from items.csv --id-column sku --columns v0..v15
  psctl table import ctr word --from words.safetensors --ids vocabulary.txt

IDs are hashed as in training, with the job's stored schema. Each vector must have the `dim` of \
the schema. With deepfm, a row's linear weight is kept. The optimizer state of the imported rows \
is reset, and other rows do not change. All files are checked first, so invalid input imports \
nothing.

To import before any training, create the job with `downpour-worker init`.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct ImportArgs {
    /// Job name
    job: String,
    /// Table name
    table: String,
    /// Parquet, CSV or TSV files, directories or patterns, or safetensors files
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    from: Vec<String>,
    /// Column or tensor with the IDs [default: the one named like the feature's column or the
    /// table, `id` or `ids`]
    #[arg(long, value_name = "NAME")]
    id_column: Option<String>,
    /// Text file with one ID per line, for a safetensors file without IDs
    #[arg(long, value_name = "FILE", conflicts_with = "id_column")]
    ids: Option<String>,
    /// Comma-separated columns, ranges such as v0..v15, or tensors that form the vector [default:
    /// the list column or matrix, or else all other columns]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    columns: Vec<String>,
    /// Feature whose hashing applies, if the table's features have different salts
    #[arg(long, value_name = "NAME", conflicts_with = "keys")]
    feature: Option<String>,
    /// Use the IDs as 64-bit keys without hashing them, as for the table file of an export
    #[arg(long)]
    keys: bool,
    /// Replace entire rows: the vectors start with the linear weight of deepfm
    #[arg(long)]
    whole_rows: bool,
    /// Freeze the table, so that training does not change it
    #[arg(long)]
    freeze: bool,
    /// Check the files without changing the job
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct Imported {
    job: String,
    table: String,
    rows: u64,
    /// The number of floats in a vector.
    dim: usize,
    /// The position of the vector in a row.
    first_column: u32,
    frozen: bool,
    dry_run: bool,
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        let args = match self {
            Self::List(args) => return storage::list(args, format).await,
            Self::Set(args) => return storage::set(args, format).await,
            Self::Inspect(args) => return inspect::run(args, format).await,
            Self::Delete(args) => return delete::run(args, format).await,
            Self::Purge(args) => return Box::pin(purge::run(args, format)).await,
            Self::Import(args) => args,
        };
        job::find(&args.connection.cluster().await?, &args.job).inspect_err(|_| {
            print_status!("`downpour-worker init` creates a job without training it");
        })?;
        let imported = with_engine(|| import(args, format))?;
        output::properties(format, &imported, |imported| {
            let rows = if imported.dry_run { "Rows to import" } else { "Rows imported" };
            vec![
                ("Job", imported.job.clone()),
                ("Table", imported.table.clone()),
                (rows, count(imported.rows)),
                ("Dimension", imported.dim.to_string()),
                ("Frozen", if imported.frozen { "yes" } else { "no" }.into()),
            ]
        })
    }
}

/// Runs `work` on another thread, because the engine blocks and has a runtime of its own.
fn with_engine<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let result = std::thread::scope(|scope| scope.spawn(work).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Joins a job without training it.
fn open(connection: &Connection, job: &str, worker: &str) -> anyhow::Result<Job> {
    let stop = CancellationToken::new();
    let cluster = Cluster::connect_timeout(&connection.coordinators, connection.timeout, stop)?;
    Ok(cluster.job(job).existing().evaluator().worker_name(worker).open()?)
}

fn import(args: ImportArgs, format: Format) -> anyhow::Result<Imported> {
    let ImportArgs { job: name, table, connection, dry_run, .. } = args;
    let job = open(&connection, &name, "import")?;
    let files = VectorFiles {
        paths: args.from,
        id_column: args.id_column,
        id_file: args.ids,
        columns: args.columns,
    };
    let options = ImportOptions {
        files,
        feature: args.feature,
        keys: args.keys,
        whole_rows: args.whole_rows,
    };
    let bar = Progress::new(format);
    let import = job.import(&table, options, |rows| bar.set("checked", rows, None, "rows"));
    bar.clear();
    let import = import?;
    if !dry_run {
        // Freeze first, so that running workers cannot change the imported rows.
        if args.freeze {
            job.optimizers()
                .set_optimizer(&table, |optimizer| OptimizerSpec { frozen: true, ..optimizer })?;
        }
        let bar = Progress::new(format);
        let imported = import.run(|rows| bar.set("imported", rows, import.rows, "rows"));
        bar.clear();
        imported?;
        let saved = import.save().context("the rows are imported, but not yet in a checkpoint")?;
        match saved {
            Some(checkpoint) => print_status!("saved checkpoint {checkpoint}"),
            None => print_status!(
                "job {name:?} has no checkpoint schedule and was not saved; to keep the rows for a \
                 run that resumes it, use `psctl checkpoint create`"
            ),
        }
    }
    let frozen = job.optimizers().optimizer(&table)?.frozen;
    job.finish()?;
    let rows = import.rows;
    let dim = import.columns.len();
    let first_column = import.columns.start;
    Ok(Imported { job: name, table, rows, dim, first_column, frozen, dry_run })
}
