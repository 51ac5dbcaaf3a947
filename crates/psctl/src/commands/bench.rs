//! `psctl bench`: options and cluster setup for the benchmarks, which are implemented in
//! `downpour_probe::bench`.

use downpour_probe::bench::worker;

use crate::output::Format;

mod dense;
mod sparse;
mod target;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Benchmark pulls and pushes of embedding rows
    Sparse(sparse::Args),
    /// Benchmark pulls and pushes of one large dense tensor
    Dense(dense::Args),
    /// Run as a child process of a benchmark (internal)
    #[command(
        hide = true,
        after_help = "\
Exchanges JSON lines over stdin and stdout.

Examples:
  psctl bench child < role.json"
    )]
    Child,
}

impl Command {
    pub(crate) fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::Sparse(args) => sparse::run(args, format),
            Self::Dense(args) => dense::run(&args, format),
            Self::Child => match worker::main() {
                Ok(()) => Ok(()),
                // The error has already been sent to the parent.
                Err(_) => std::process::exit(1),
            },
        }
    }
}

/// Fails if verification found wrong values. Call this after printing the report, so that the
/// output is still complete.
fn require_correct(workload: &str, check_err: f64, is_correct: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        is_correct,
        "{workload}: verification failed: values differ from the expected ones by up to \
         {check_err}"
    );
    Ok(())
}

/// Formats a CPU measurement, which is available only for processes that this command started.
fn or_unknown(number: Option<f64>) -> String {
    number.map_or_else(|| "unknown".into(), |number| format!("{number:.3}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Exit;

    #[test]
    fn wrong_values_are_a_failure_not_a_usage_error() {
        assert!(require_correct("S-16", 1e-7, true).is_ok());
        let error = require_correct("S-16", 0.001, false).expect_err("values differ");
        assert!(error.downcast_ref::<Exit>().is_none(), "{error}");
        assert!(error.to_string().contains("S-16") && error.to_string().contains("0.001"));
    }
}
