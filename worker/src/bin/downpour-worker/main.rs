//! Trains and evaluates ready-made models on a cluster: a schema file, data files and flags, no code.

#[path = "../common/mod.rs"]
mod common;
mod evaluate;
mod optimizers;
mod options;
mod setup;
mod train;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use options::{Options, Usage};

#[derive(Parser)]
#[command(
    name = "downpour-worker",
    version,
    about = "Trains and evaluates models on a Downpour cluster",
    arg_required_else_help = true
)]
struct Cli {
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

Exit status: 0 done, 1 failed, 2 wrong usage, 76 an operator evicted this worker (psctl worker evict), 143 told to stop twice;
what --stopped-status says where a signal ended it.")]
    Train {
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Measure a trained model on data; changes nothing
    #[command(mut_args = options::listed_by_evaluate, after_help = "\
Takes every option of `train`, so that one --config serves both; those that are not listed do nothing here.
`mf-bpr` needs the --train of the training: what users had there is not ranked.

Exit status: 0 done, 1 failed, 2 wrong usage, 143 told to stop before all data was measured.")]
    Evaluate {
        /// The data to measure on [default: that of --test]
        #[arg(long, value_name = "FILE", num_args = 1..)]
        data: Vec<String>,
        /// Also write the report to this file
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
        /// Write what the model gives for each row to this file instead, a line each, file by file in the order of their names (logits; for `mf-bpr` the product of user and item)
        #[arg(long, value_name = "FILE", conflicts_with = "report")]
        scores: Option<PathBuf>,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// List the models
    Models,
}

fn main() -> ExitCode {
    common::init();
    let mut stopped = ExitCode::SUCCESS;
    let outcome = match Cli::parse().command {
        Command::Train { options } => options.with_file().and_then(|options| {
            stopped = options.stopped_status.map_or(stopped, ExitCode::from);
            downpour::handle_signals()?;
            train::run(&options)
        }),
        Command::Evaluate { data, report, scores, options } => {
            // Unlike a training, it is not gone on with: what it has written is not all.
            stopped = ExitCode::from(EXIT_STOPPED);
            options.with_file().and_then(|options| {
                downpour::handle_signals()?;
                evaluate::run(&options, &data, report.as_deref(), scores.as_deref())
            })
        }
        Command::Models => models(),
    };
    let misused = outcome.as_ref().is_err_and(anyhow::Error::is::<Usage>);
    common::exit(outcome, stopped, if misused { EXIT_USAGE.into() } else { ExitCode::FAILURE })
}

/// As clap ends with where it refuses an argument by itself.
const EXIT_USAGE: u8 = 2;

/// 128 + SIGTERM, as a shell would say.
const EXIT_STOPPED: u8 = 143;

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
    fn evaluate_takes_every_option_of_a_training_and_lists_those_that_it_heeds() {
        let mut command = Cli::command();
        let evaluate = command.find_subcommand_mut("evaluate").expect("there is such a command");
        let help = evaluate.render_long_help().to_string();
        assert!(help.contains("--report") && help.contains("--hidden"), "{help}");
        assert!(!help.contains("--fresh") && !help.contains("--lr-dense"), "{help}");
        let line = "downpour-worker evaluate --data test.csv --fresh --lr-dense 0.1";
        assert!(Cli::try_parse_from(line.split(' ')).is_ok());
    }
}
