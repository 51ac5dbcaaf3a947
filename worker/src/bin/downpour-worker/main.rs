//! Trains and evaluates the built-in models on a cluster, from a schema file, data files and a
//! configuration.

#[path = "../common/mod.rs"]
mod common;
mod config;
mod data;
mod evaluate;
mod flags;
mod local;
mod optimizers;
mod setup;
mod train;
mod wording;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Parser, Subcommand};

use config::{Config, Usage};
use flags::{Flags, TrainFlags};
use local::Local;

#[derive(Parser)]
#[command(
    name = "downpour-worker",
    version,
    about = "Train and evaluate models on a Downpour cluster",
    arg_required_else_help = true
)]
struct Cli {
    /// Run as a worker of `psctl local`
    #[arg(long, hide = true, global = true)]
    local: bool,
    /// Only check the options. `psctl local` does this before it starts a cluster
    #[arg(long, hide = true, global = true)]
    check_options: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Train a model
    #[command(after_help = TRAIN_HELP, after_long_help = format!("{TRAIN_HELP}\n\n{}", flags::keys_help()))]
    Train(TrainFlags),
    /// Create a job and its variables without training it
    #[command(after_help = "Example:
  downpour-worker init --config ctr.toml
  psctl table import ctr item --from items.parquet
  downpour-worker train --config ctr.toml
Accepts all options of `train`. --train is needed only to find the length of list columns.
Exit status: 0 success, 1 failure, 2 usage error.")]
    Init(TrainFlags),
    /// Evaluate a trained model without modifying it
    #[command(after_help = "\
Examples:
  downpour-worker evaluate --coordinators 127.0.0.1:7070 --job ctr --data test.parquet
  psctl local -- evaluate --checkpoint /var/lib/downpour/checkpoints --data test.parquet
The model and schema are stored with the job. Model options that are given must match them.
The --config file of `train` is accepted, and its options for training are ignored.
Exit status: 0 success, 1 failure, 2 usage error, 143 stopped before the evaluation finished.")]
    Evaluate {
        /// Data to evaluate on: files, directories, patterns, s3:// URIs or Delta tables, as for
        /// `train --train` [default: data.test]
        #[arg(long, value_name = "PATH", num_args = 1..)]
        data: Vec<String>,
        /// Evaluate a checkpoint instead of the job: a location (a directory or s3://bucket/prefix)
        /// for its latest checkpoint, LOCATION/NAME or LOCATION/best. It is loaded into a temporary
        /// job. --job is needed only if the location holds several jobs
        #[arg(long, value_name = "LOCATION[/NAME]")]
        checkpoint: Option<String>,
        /// Also write the report to this file
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
        /// Write predictions to this file instead of computing metrics: one line per row, with
        /// input files in name order. Predictions are logits. The data needs no labels. For
        /// probabilities next to row IDs, export the model and run `psctl predict`
        #[arg(long, value_name = "FILE", conflicts_with = "report")]
        scores: Option<PathBuf>,
        #[command(flatten)]
        flags: Flags,
    },
    /// List the built-in models
    Models,
}

const TRAIN_HELP: &str = "Examples:
  downpour-worker train --coordinators 127.0.0.1:7070 --job ctr --model deepfm --schema ctr.toml \\
      --train 'data/train/*.parquet' --epochs 2
  downpour-worker train --config run.toml --set dense.lr=0.0005 'model.hidden=[64,32]'
  downpour-worker train --config run.toml --train 's3://logs/clicks where day < 2026-12-01' \\
      --test 's3://logs/clicks where day = 2026-12-01'
  downpour-worker train --config run.toml --epochs 50 --checkpoints /var/lib/downpour/checkpoints \\
      --set data.validation=valid.csv validation.patience=3
Exit status: 0 success, 1 failure, 2 usage error, 76 evicted from the job,
143 aborted by Ctrl-C during a stop. After a graceful stop, the value of stopped_status.";

fn main() -> ExitCode {
    downpour_core::setting::set_wording(wording::key);
    let cli = Cli::parse();
    let mut stopped = ExitCode::SUCCESS;
    let outcome = if cli.check_options {
        check_options(cli.command, cli.local)
    } else if cli.local {
        downpour::keep_memory();
        Local::start().and_then(|local| {
            let outcome = run(cli.command, Some(&local), &mut stopped);
            // An evicted or stopped worker reports too, because the others carry on.
            let reported = local.finish();
            reported.and(outcome)
        })
    } else {
        common::init();
        run(cli.command, None, &mut stopped)
    };
    let misused = outcome.as_ref().is_err_and(anyhow::Error::is::<Usage>);
    common::exit(outcome, stopped, if misused { EXIT_USAGE.into() } else { ExitCode::FAILURE })
}

/// Runs a command. Sets `stopped` to the exit status that applies after a signal.
fn run(command: Command, local: Option<&Local>, stopped: &mut ExitCode) -> anyhow::Result<()> {
    match command {
        Command::Train(flags) => {
            let mut config = flags.load(local.is_some())?;
            if let Some(local) = local {
                local.configure(&mut config);
                local.configure_training(&mut config);
            }
            if config.job.worker.is_none() {
                let rank = downpour_local::Rank::from_env()?;
                config.job.worker = Some(rank.index as usize);
                if let Some(count) = rank.count.filter(|count| rank.index < *count) {
                    config.job.workers.get_or_insert(count as usize);
                }
            }
            *stopped = config.stopped_status.into();
            downpour::handle_signals()?;
            train::run(&config, local)
        }
        Command::Evaluate { data, checkpoint, report, scores, flags } => {
            // Unlike training, an evaluation cannot be resumed, so a stop leaves its output
            // incomplete.
            *stopped = ExitCode::from(EXIT_STOPPED);
            let mut config = Config { checkpoint, ..flags.load(local.is_some())? };
            if let Some(local) = local {
                local.configure(&mut config);
            }
            downpour::handle_signals()?;
            let file = flags.config.as_deref();
            evaluate::run(&config, file, &data, report.as_deref(), scores.as_deref(), local)
        }
        Command::Init(flags) => init(flags.load(false)?),
        Command::Models => models(),
    }
}

/// Finds the usage errors that need neither a cluster nor the data.
fn check_options(command: Command, is_local: bool) -> anyhow::Result<()> {
    match command {
        Command::Train(flags) | Command::Init(flags) => {
            flags.load(is_local)?;
        }
        Command::Evaluate { checkpoint, flags, .. } => {
            flags.load(is_local)?;
            let problem =
                "`evaluate` requires --checkpoint, because the local cluster starts empty";
            ensure!(checkpoint.is_some() || !is_local, Usage(problem.into()));
        }
        Command::Models => {}
    }
    Ok(())
}

/// Exit status for usage errors, matching clap.
const EXIT_USAGE: u8 = 2;

/// Exit status after a signal: 128 + SIGTERM, following shell convention.
const EXIT_STOPPED: u8 = 143;

fn init(mut config: Config) -> anyhow::Result<()> {
    config.job.worker.get_or_insert(0);
    let data = data::Data { validation: None, test: None, ..data::Data::for_training(&config)? };
    let setup = setup::Setup::new(&config, setup::Purpose::Train, &data, None)?;
    setup.job.save_automatically()?;
    setup.job.schedule_checkpoints()?;
    setup.job.finish()?;
    let job = config.job_name()?;
    let tables = Vec::from_iter(setup.tables.into_keys());
    Ok(writeln!(std::io::stderr(), "job {job:?} is ready; its tables are: {}", tables.join(", "))?)
}

fn models() -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    for (_, name, about) in downpour::models::Kind::ALL {
        writeln!(out, "{name:<10} {about}")?;
    }
    Ok(())
}
