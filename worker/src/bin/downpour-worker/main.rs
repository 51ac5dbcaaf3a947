//! Trains and evaluates the built-in models on a cluster, using only a schema file, data files and
//! flags.

#[path = "../common/mod.rs"]
mod common;
mod data;
mod evaluate;
mod local;
mod optimizers;
mod options;
mod setup;
mod stored;
mod stream;
mod train;
mod validation;
mod wording;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Parser, Subcommand};

use local::Local;
use options::{Options, Usage};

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
    #[command(after_help = "Examples:
  downpour-worker train --coordinators 127.0.0.1:7070 --job ctr --model deepfm --schema ctr.toml \\
      --train 'data/train/*.parquet' --epochs 2 --out runs/ctr
  downpour-worker train --config ctr.toml --lr-dense 0.0005
  downpour-worker train --config ctr.toml --train 's3://logs/clicks where day < 2026-12-01' \\
      --test 's3://logs/clicks where day = 2026-12-01'
  downpour-worker train --config ctr.toml --epochs 50 --eval-every 1epoch --eval-data valid.csv \\
      --patience 3 --plateau-patience 1 --checkpoint-to /var/lib/downpour/checkpoints
Exit status: 0 success, 1 failure, 2 usage error, 76 evicted from the job,
143 aborted by Ctrl-C during a stop. After a graceful stop, the value of --stopped-status.")]
    Train {
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Create a job and its variables without training it
    #[command(after_help = "Example:
  downpour-worker init --config ctr.toml
  psctl table import ctr item --from items.parquet
  downpour-worker train --config ctr.toml
Accepts all options of `train`. --train is needed only to find the length of list columns.
Exit status: 0 success, 1 failure, 2 usage error.")]
    Init {
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Evaluate a trained model without modifying it
    #[command(mut_args = options::hide_unused_by_evaluate, after_help = "\
Examples:
  downpour-worker evaluate --coordinators 127.0.0.1:7070 --job ctr --data test.parquet
  psctl local -- evaluate --checkpoint /var/lib/downpour/checkpoints --data test.parquet
The model and schema are stored with the job. Model flags that are given must match them.
Accepts all options of `train`, so both commands can share a --config file.
Options that are not listed here are ignored.
`mf-bpr` requires the --train files, to exclude each user's training items from the ranking.
Exit status: 0 success, 1 failure, 2 usage error, 143 stopped before the evaluation finished.")]
    Evaluate {
        /// Data to evaluate on: files, directories, patterns, s3:// URIs or Delta tables, as for
        /// --train [default: the value of --test]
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
        /// input files in name order. Predictions are logits, or the user-item dot product for
        /// `mf-bpr`. The data needs no labels. For probabilities next to row IDs, export the model
        /// and run `psctl predict`
        #[arg(long, value_name = "FILE", conflicts_with = "report")]
        scores: Option<PathBuf>,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// List the built-in models
    Models,
}

fn main() -> ExitCode {
    downpour_core::setting::set_wording(wording::flag);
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
        Command::Train { options } => {
            let mut options = options.with_file()?;
            if let Some(local) = local {
                local.configure(&mut options);
                local.configure_training(&mut options);
            }
            if options.worker_index.is_none() {
                options.worker_index = Some(downpour_local::Rank::from_env()?.index as usize);
            }
            *stopped = options.stopped_status.map_or(ExitCode::SUCCESS, ExitCode::from);
            downpour::handle_signals()?;
            train::run(&options, local)
        }
        Command::Evaluate { data, checkpoint, report, scores, options } => {
            // Unlike training, an evaluation cannot be resumed, so a stop leaves its output
            // incomplete.
            *stopped = ExitCode::from(EXIT_STOPPED);
            let mut options = Options { checkpoint, ..options.with_file()? };
            if let Some(local) = local {
                local.configure(&mut options);
            }
            downpour::handle_signals()?;
            evaluate::run(&options, &data, report.as_deref(), scores.as_deref(), local)
        }
        Command::Init { options } => init(&options.with_file()?),
        Command::Models => models(),
    }
}

/// Finds the usage errors that need neither a cluster nor the data.
fn check_options(command: Command, is_local: bool) -> anyhow::Result<()> {
    match command {
        Command::Train { options } | Command::Init { options } => {
            if is_local {
                local::check_flags(&options)?;
            }
            let options = options.with_file()?;
            options.validation()?;
            options.job_options()?;
        }
        Command::Evaluate { checkpoint, options, .. } => {
            if is_local {
                local::check_flags(&options)?;
                let problem =
                    "`evaluate` requires --checkpoint, because the local cluster starts empty";
                ensure!(checkpoint.is_some(), Usage(problem.into()));
            }
            options.with_file()?;
        }
        Command::Models => {}
    }
    Ok(())
}

/// Exit status for usage errors, matching clap.
const EXIT_USAGE: u8 = 2;

/// Exit status after a signal: 128 + SIGTERM, following shell convention.
const EXIT_STOPPED: u8 = 143;

fn init(options: &Options) -> anyhow::Result<()> {
    let data = data::Data { validation: None, test: None, ..data::Data::for_training(options)? };
    let setup = setup::Setup::new(options, setup::Purpose::Train, &data, None)?;
    setup.job.save()?;
    setup.job.schedule_checkpoints()?;
    setup.job.finish()?;
    let job = options::required(&options.job, "--job")?;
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn evaluate_accepts_train_options_but_hides_unused_ones() {
        let mut command = Cli::command();
        let evaluate = command.find_subcommand_mut("evaluate").expect("the subcommand exists");
        let help = evaluate.render_long_help().to_string();
        assert!(help.contains("--report") && help.contains("--hidden"), "{help}");
        assert!(!help.contains("--fresh") && !help.contains("--lr-dense"), "{help}");
        let line = "downpour-worker evaluate --data test.csv --fresh --lr-dense 0.1";
        assert!(Cli::try_parse_from(line.split(' ')).is_ok());
    }
}
