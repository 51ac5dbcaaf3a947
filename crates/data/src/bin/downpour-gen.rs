//! Generates synthetic training data. Prints progress to stderr and a summary to stdout.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use downpour_data::generate::{Clicks, Compression, Shape, write_clicks, write_criteo};

/// Generate synthetic training data with a known best achievable AUC
#[derive(Parser)]
#[command(version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Format of the summary
    #[arg(short, long, global = true, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Replace existing files
    #[arg(long, global = true)]
    force: bool,
}

const EXAMPLES: &str = "\
Examples:
  Generate 1M training rows, and report the best achievable score on 100,000 test rows:
    downpour-gen clicks --rows 1000000 --out /tmp/clicks
  Generate more than 20 million distinct keys in 26 tables:
    downpour-gen clicks --rows 2000000 --ids-per-field 1200000 --exponent 0.6 --out /tmp/large
  Generate about 4 GB, including one row group of about 512 MB:
    downpour-gen clicks --rows 16000000 --file-rows 16000000 --compression none \\
      --first-row-group-rows 2000000 --out /tmp/groups
  Generate a small file in the format of the Criteo click logs:
    downpour-gen criteo --rows 1000 --out /tmp/criteo.tsv";

#[derive(Subcommand)]
enum Command {
    /// Write Parquet files with power-law keys, and a matching schema
    Clicks(ClicksArgs),
    /// Write a text file in the format of the Criteo click logs
    Criteo {
        /// Number of lines to write
        #[arg(long, default_value_t = 1000)]
        rows: u64,
        /// Random seed. The same seed produces the same file
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Output file
        #[arg(long)]
        out: PathBuf,
    },
}

#[derive(Args)]
struct ClicksArgs {
    /// Number of training rows
    #[arg(long)]
    rows: u64,
    /// Number of test rows
    #[arg(long, default_value_t = 100_000)]
    test_rows: u64,
    /// Number of categorical columns (C1, C2, ...)
    #[arg(long, default_value_t = 26, value_parser = clap::value_parser!(u16).range(0..=10_000))]
    fields: u16,
    /// Number of numeric columns (I1, I2, ...)
    #[arg(long, default_value_t = 13, value_parser = clap::value_parser!(u16).range(0..=10_000))]
    dense: u16,
    /// Number of distinct IDs per categorical column
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1 << 28))]
    ids_per_field: u64,
    /// Power-law exponent: the ID of rank r has a frequency proportional to r^-EXPONENT
    #[arg(long, default_value_t = 1.05)]
    exponent: f64,
    /// Random seed. The same seed produces the same rows
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Maximum number of rows per training file
    #[arg(long, default_value_t = 4_000_000)]
    file_rows: u64,
    /// Number of rows per Parquet row group
    #[arg(long, default_value_t = 250_000)]
    row_group_rows: u64,
    /// Number of rows in the first row group [default: --row-group-rows]
    #[arg(long)]
    first_row_group_rows: Option<u64>,
    /// Parquet compression codec
    #[arg(long, value_enum, default_value_t = Codec::Zstd)]
    compression: Codec,
    /// Add a `row` column that numbers the rows from 0 across all files
    #[arg(long)]
    row_numbers: bool,
    /// Output directory
    #[arg(long)]
    out: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Codec {
    None,
    Snappy,
    Zstd,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Output {
    Text,
    Json,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match run(&cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("downpour-gen: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn check_replaceable(path: &Path, force: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        force || !path.is_file(),
        "{} already exists; choose another --out, or pass --force to replace it",
        path.display()
    );
    Ok(())
}

/// Returns true if [`write_clicks`] may write a file with this name.
fn is_clicks_file(name: &str) -> bool {
    ["schema.toml", "test.parquet"].contains(&name)
        || (name.starts_with("train-") && name.ends_with(".parquet"))
}

fn run(cli: &Cli) -> anyhow::Result<()> {
    let summary = match &cli.command {
        Command::Clicks(args) => {
            let files = args.out.read_dir().into_iter().flatten().flatten();
            for file in files.filter(|file| is_clicks_file(&file.file_name().to_string_lossy())) {
                check_replaceable(&file.path(), cli.force)?;
            }
            clicks(args)?
        }
        Command::Criteo { rows, seed, out } => {
            check_replaceable(out, cli.force)?;
            write_criteo(*rows, *seed, out)?;
            serde_json::json!({ "files": [out], "train_rows": rows })
        }
    };
    if cli.output == Output::Json {
        println!("{summary}");
    } else {
        println!("{summary:#}");
    }
    Ok(())
}

fn clicks(args: &ClicksArgs) -> anyhow::Result<serde_json::Value> {
    let clicks = Clicks {
        shape: Shape {
            fields: args.fields.into(),
            dense: args.dense.into(),
            ids_per_field: args.ids_per_field,
            exponent: args.exponent,
            seed: args.seed,
        },
        rows: args.rows,
        test_rows: args.test_rows,
        file_rows: args.file_rows,
        row_group_rows: args.row_group_rows,
        first_row_group_rows: args.first_row_group_rows,
        compression: match args.compression {
            Codec::None => Compression::None,
            Codec::Snappy => Compression::Snappy,
            Codec::Zstd => Compression::Zstd,
        },
        row_numbers: args.row_numbers,
    };
    let total = args.rows.saturating_add(args.test_rows).max(1);
    let mut shown = 0;
    let summary = write_clicks(&clicks, &args.out, &mut |rows| {
        let percent = (u128::from(rows) * 100 / u128::from(total)) as u64;
        if percent >= shown + 5 {
            shown = percent;
            eprintln!("{percent:3} %  {rows} of {total} rows");
        }
    })?;
    Ok(serde_json::to_value(summary)?)
}
