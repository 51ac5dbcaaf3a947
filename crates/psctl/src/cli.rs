//! The command tree and the arguments that commands share.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Arg, ArgAction, Args, Parser, Subcommand};
use downpour_client::{Coordinators, tls};
use downpour_proto::status::Cluster;

use crate::commands::{
    bench, certs, checkpoint, completions, coordinator, data, evaluate, events, explain, export,
    job, local, model, node, predict, recommend, run, scale, shard, status, stream, table, top,
    verify, worker,
};
use crate::output::{self, Format};

/// Inspect and manage a Downpour cluster
#[derive(Debug, Parser)]
#[command(name = "psctl", version, max_term_width = 120, after_help = EXAMPLES)]
pub(crate) struct Cli {
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value_t,
        help_heading = "Output"
    )]
    output: Format,
    /// Directory with ca.crt, tls.crt and tls.key for mutual TLS [default: DOWNPOUR_TLS_DIR]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Connection")]
    tls_dir: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  psctl data inspect t.parquet --write-schema s.toml                     # summarize a dataset
  psctl local -- train --model deepfm --schema s.toml --train t.parquet  # train on this machine
  psctl local --workers 4 -- python train.py                             # run a Python script
  psctl status --coordinators 127.0.0.1:7070,127.0.0.1:7071              # show cluster status
  psctl shard list --job ctr -o json                                     # list shards as JSON
  psctl bench sparse --local                                             # benchmark this machine

Exit status: 0 success, 1 failure, 2 usage error, 3 a requested condition was not met.";

/// Connection options for commands that contact a cluster. They are not global, because
/// `psctl local` uses `--coordinators` for a count.
#[derive(Debug, Args)]
pub(crate) struct Connection {
    /// Coordinator addresses; a subset of the group is enough
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "DOWNPOUR_COORDINATORS",
        hide_env_values = true,
        default_value = "127.0.0.1:7070",
        value_parser = addresses,
        help_heading = "Connection"
    )]
    pub(crate) coordinators: String,
    /// Timeout for each request, including retries
    #[arg(
        long,
        value_name = "TIME",
        default_value = "10s",
        value_parser = humantime::parse_duration,
        help_heading = "Connection"
    )]
    pub(crate) timeout: Duration,
}

/// Validates and normalizes the comma-separated value of `--coordinators`.
pub(crate) fn addresses(text: &str) -> Result<String, String> {
    let entries = text.split(',').map(str::trim).filter(|address| !address.is_empty());
    Ok(entries.map(address).collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Returns `text` unchanged if it has the form `host:port`.
pub(crate) fn address(text: &str) -> Result<&str, String> {
    let valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if valid { Ok(text) } else { Err(format!("invalid address {text:?}: expected HOST:PORT")) }
}

/// Returns a no-op `--yes` flag for commands that change state without prompting, so that scripts
/// can always pass it.
pub(crate) fn noop_yes_flag() -> Arg {
    let yes = Arg::new("yes").long("yes").short('y').action(ArgAction::SetTrue);
    yes.help("Accepted for use in scripts; this command never prompts")
}

/// Options of the commands that change the cluster.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Confirm {
    /// Show what would change without changing it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
}

/// Parses a time in UTC, `now` or an age such as `2h`, into milliseconds since the Unix epoch.
pub(crate) fn unix_ms(text: &str) -> Result<u64, &'static str> {
    let age = humantime::parse_duration(if text == "now" { "0s" } else { text });
    let time = match age {
        Ok(age) => SystemTime::now().checked_sub(age),
        Err(_) => humantime::parse_rfc3339_weak(text).ok(),
    };
    let since = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let expected = "expected a UTC time such as 2026-12-01T14:00:00Z, an age such as 2h, or `now`";
    Ok(since.ok_or(expected)?.as_millis() as u64)
}

/// Arguments of a command that changes one job or server.
#[derive(Debug, Args)]
pub(crate) struct TargetArgs {
    /// Name of the job or server
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) confirm: Confirm,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster on this machine and optionally train on it
    Local(local::Args),
    /// Run one node of a training run that brings its own cluster
    Run(run::Args),
    /// Inspect training data, without a cluster
    #[command(subcommand)]
    Data(data::Command),
    /// Show an overview of the cluster and its health
    Status(status::Args),
    /// Manage the coordinator group
    #[command(subcommand)]
    Coordinator(coordinator::Command),
    /// Manage parameter servers
    #[command(subcommand)]
    Node(node::Command),
    /// Change the number of servers in a local or Kubernetes cluster
    #[command(subcommand)]
    Scale(scale::Command),
    /// Inspect, move and rebalance shards
    #[command(subcommand)]
    Shard(shard::Command),
    /// Manage training jobs
    #[command(subcommand)]
    Job(job::Command),
    /// List embedding tables, limit their memory, and load rows into them
    #[command(subcommand)]
    Table(table::Command),
    /// List and evict workers
    #[command(subcommand)]
    Worker(worker::Command),
    /// Create, inspect and restore checkpoints
    #[command(subcommand)]
    Checkpoint(checkpoint::Command),
    /// Choose what model servers serve, without a cluster
    #[command(subcommand)]
    Model(model::Command),
    /// Show and change a job's position in its stream
    #[command(subcommand)]
    Stream(stream::Command),
    /// Show a live view of server load, latency, hot shards and workers
    Top(top::Args),
    /// Show recent coordinator decisions and their reasons
    Events(events::Args),
    /// Export a model from a checkpoint for use without a cluster
    Export(export::Args),
    /// Score rows with an exported model, without a cluster
    Predict(predict::Args),
    /// Find the best items for each user with an exported retrieval model
    Recommend(recommend::Args),
    /// Show what each input of one row does to its score
    Explain(explain::Args),
    /// Compute the metrics of an exported model on labeled data, without a cluster
    Evaluate(evaluate::Args),
    /// Compare two exported models on the same rows, with confidence intervals
    Compare(evaluate::CompareArgs),
    /// Check that the cluster neither loses nor duplicates pushes
    Verify(verify::Args),
    /// Run benchmarks on an existing or temporary cluster
    #[command(subcommand)]
    Bench(bench::Command),
    /// Create and renew certificates for mutual TLS
    #[command(subcommand)]
    Certs(certs::Command),
    /// Generate a shell completion script
    Completions(completions::Args),
}

/// An error that maps to a specific exit status.
#[derive(Debug, thiserror::Error)]
pub enum Exit {
    /// Invalid usage (exit status 2).
    #[error("{0}")]
    Usage(String),
    /// The command ran, but a requested condition was not met (exit status 3).
    #[error("{0}")]
    Condition(String),
    /// A run has ended with this exit status.
    #[error("{1}")]
    Run(u8, String),
}

/// Returns the error message for an unknown object. `psctl {noun} list` must be a valid command.
pub(crate) fn not_found(noun: &str, name: &str) -> String {
    format!("{noun} {name:?} not found; run `psctl {noun} list` to see what exists")
}

/// Runs `psctl`. `args` starts with the program name. Exits the process for `--help`, `--version`
/// and arguments that cannot be parsed.
pub fn main(args: Vec<OsString>) -> ExitCode {
    downpour_core::setting::set_wording(crate::wording::flag);
    exit_code("psctl", Cli::parse_from(args).run())
}

/// Prints the error, if any, and returns the exit status: 0 for success, 1 for failure, 2 for a
/// usage error and 3 if a requested condition was not met.
pub fn exit_code(program: &str, result: anyhow::Result<()>) -> ExitCode {
    let Some(error) = result.err().filter(|error| !output::is_broken_pipe(error)) else {
        return ExitCode::SUCCESS;
    };
    print_status!("{program}: {error:#}");
    match error.downcast_ref() {
        Some(Exit::Usage(_)) => ExitCode::from(2),
        Some(Exit::Condition(_)) => ExitCode::from(3),
        Some(Exit::Run(status, _)) => ExitCode::from(*status),
        None => ExitCode::FAILURE,
    }
}

impl Cli {
    fn run(self) -> anyhow::Result<()> {
        let format = self.output;
        if let Some(dir) = &self.tls_dir {
            tls::install(Some(dir))?;
        }
        let call = match self.command {
            Command::Certs(command) => return command.run(format),
            Command::Local(args) => return local::run(args, format),
            Command::Run(args) => return run::run(&args, format),
            Command::Data(command) => return command.run(format),
            Command::Completions(args) => return completions::run(&args),
            Command::Bench(command) => return command.run(format),
            Command::Verify(args) => return verify::run(&args, format),
            Command::Predict(args) => return predict::run(&args, format),
            Command::Recommend(args) => return recommend::run(&args, format),
            Command::Explain(args) => return explain::run(&args, format),
            Command::Evaluate(args) => return evaluate::run(&args, format),
            Command::Compare(args) => return evaluate::compare(&args, format),
            call => call,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(async {
            match call {
                Command::Status(args) => status::run(args, format).await,
                Command::Coordinator(command) => command.run(format).await,
                Command::Node(command) => command.run(format).await,
                Command::Scale(command) => command.run(format).await,
                Command::Shard(command) => command.run(format).await,
                Command::Job(command) => command.run(format).await,
                Command::Table(command) => command.run(format).await,
                Command::Worker(command) => command.run(format).await,
                Command::Checkpoint(command) => Box::pin(command.run(format)).await,
                Command::Model(command) => Box::pin(command.run(format)).await,
                Command::Stream(command) => Box::pin(command.run(format)).await,
                Command::Top(args) => top::run(args, format).await,
                Command::Events(args) => events::run(args, format).await,
                Command::Export(args) => export::run(args, format).await,
                Command::Local(_)
                | Command::Run(_)
                | Command::Certs(_)
                | Command::Data(_)
                | Command::Completions(_)
                | Command::Bench(_)
                | Command::Predict(_)
                | Command::Recommend(_)
                | Command::Explain(_)
                | Command::Evaluate(_)
                | Command::Compare(_)
                | Command::Verify(_) => {
                    unreachable!("these commands were dispatched before the runtime was built")
                }
            }
        });
        // After Ctrl-C, an export's background task may have much left to do.
        runtime.shutdown_background();
        result
    }
}

impl Connection {
    pub(crate) fn coordinators(&self) -> anyhow::Result<Coordinators> {
        let parsed = Coordinators::parse(&self.coordinators);
        Ok(parsed.map_err(|error| Exit::Usage(error.to_string()))?.with_deadline(self.timeout))
    }

    /// Fetches the current committed state of the cluster.
    pub(crate) async fn cluster(&self) -> anyhow::Result<Cluster> {
        Ok(self.coordinators()?.cluster().await?.into())
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn leaf_commands_have_examples_and_mutating_ones_take_yes() {
        fn leaves(command: &clap::Command, path: &str) {
            let path = format!("{path} {}", command.get_name());
            if command.has_subcommands() {
                return command.get_subcommands().for_each(|inner| leaves(inner, &path));
            }
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains(path.trim()), "no example in{path}");
            let takes = |id: &str| command.get_arguments().any(|argument| argument.get_id() == id);
            assert!(takes("yes") || !takes("dry_run"), "no --yes in{path}");
        }
        leaves(&Cli::command(), "");
    }

    #[test]
    fn global_options_are_accepted_in_any_position() {
        for line in
            ["psctl -o json node list", "psctl node list -o json", "psctl node -o json list"]
        {
            let cli = Cli::try_parse_from(line.split(' ')).expect("valid");
            assert_eq!(cli.output, Format::Json, "{line}");
        }
    }

    #[test]
    fn arguments_after_double_dash_go_to_the_worker() {
        let line = "psctl -o json local --workers 3 -- train -o x --workers 9";
        let cli = Cli::try_parse_from(line.split(' ')).expect("valid");
        let Command::Local(args) = cli.command else { panic!("local") };
        assert_eq!((args.workers, args.command.join(" ").as_str()), (3, "train -o x --workers 9"));
    }

    #[test]
    fn durations_require_a_unit() {
        assert!(Cli::try_parse_from(["psctl", "status", "--timeout", "5"]).is_err());
        assert!(Cli::try_parse_from(["psctl", "status", "--timeout", "500ms"]).is_ok());
    }
}
