//! The command line of `cargo xtask`.

use std::ffi::OsString;

use clap::builder::{BoolValueParser, PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Parser, ValueEnum};

use crate::steps::{STEPS, Step, Tier};

const EXAMPLES: &str = "\
Examples:
  cargo xtask demo --python
  cargo xtask demo -o json
  cargo xtask train -- train --model deepfm --schema schema.toml --train train.parquet
  cargo xtask bench feed --quick
  cargo xtask bench python -o json
  cargo xtask bench --profile release state -o json
  cargo xtask chaos --scenario mixed --seconds 60 --seed 7
  cargo xtask chaos --scenario soak --seconds 7200
  cargo xtask sim --seeds 1..101
  KUBECONFIG=~/.kube/config cargo xtask k8s --only dev --restarts 1
  cargo xtask fuzz requests --minutes 5
  cargo xtask dist
  cargo xtask pytest python/tests/test_nn.py -x
  cargo xtask test --changed
  cargo xtask test --changed origin/main
  cargo xtask test --full
  cargo xtask test --only fmt --only tidy";

/// Build, run and test Downpour
#[derive(Parser)]
#[command(bin_name = "cargo xtask", after_help = EXAMPLES)]
pub(crate) enum Command {
    /// Start a local cluster and train a model on it
    Demo {
        /// Build the Python package and run the README's example, instead of the Rust worker
        #[arg(long)]
        python: bool,
        /// Format of the report
        #[arg(short, long, default_value = "text")]
        output: Output,
    },
    /// Train on a local cluster; passes all arguments to `psctl local`
    Train { args: Vec<OsString> },
    /// Build and run a benchmark; without a name, list them
    #[command(after_help = crate::bench::list(), arg_required_else_help = true)]
    Bench {
        /// The build to measure: `demo` is that of `pip install .`, and `release` the fastest
        #[arg(long, default_value = "demo", value_parser = ["demo", "release"])]
        profile: String,
        /// The benchmark, followed by its own options, such as `-o json` or `--help`
        #[arg(value_name = "NAME", required = true, trailing_var_arg = true)]
        words: Vec<OsString>,
    },
    /// Inject faults into a local cluster; passes all arguments to `downpour-chaos`, or with
    /// `--scenario soak` or `reshard` to that script in chaos-tests/
    Chaos { args: Vec<OsString> },
    /// Simulate clusters under faults; passes all arguments to `downpour-sim`
    Sim { args: Vec<OsString> },
    /// Run the commands of deploy/k8s/README.md and a rolling upgrade on the cluster that
    /// KUBECONFIG names; see `cargo xtask k8s --help`
    K8s { args: Vec<OsString> },
    /// Run the checks that CI runs, without changing the repository
    Test {
        /// Also run the slow checks that CI skips
        #[arg(long = "full", action = ArgAction::SetTrue, value_parser = tier_parser())]
        tier: Tier,
        /// Run only this step, even if it belongs to the full tier; can be repeated
        #[arg(long, value_name = "STEP", value_parser = step_parser())]
        only: Vec<&'static Step>,
        /// Run only what the changes since a commit can affect [default: HEAD]
        #[arg(long, value_name = "COMMIT", num_args = 0..=1, default_missing_value = "HEAD")]
        changed: Option<String>,
        /// List the steps and their tiers instead of running them
        #[arg(long)]
        list: bool,
    },
    /// Build only the Python package's native module, and pass all arguments to pytest
    Pytest { args: Vec<OsString> },
    /// Build the programs as the tests do, and print their directory
    Programs,
    /// Build and check the wheel and the source distribution in target/dist; publishes nothing
    Dist,
    /// Test both SDKs and run the benchmark on a CUDA GPU, and print a report to share
    Gpu {
        /// The device to check
        #[arg(long, default_value = "cuda")]
        device: String,
    },
    /// Fuzz the decoders of frames, requests and files; needs nightly Rust
    Fuzz {
        /// Run only this target, instead of all in turn
        #[arg(value_parser = crate::fuzz::TARGETS)]
        target: Option<String>,
        /// Time for each target
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
        minutes: u32,
    },
    /// Run the unit tests of the server and the core under AddressSanitizer
    Asan,
    /// Regenerate the CLI, configuration and metrics pages in docs/reference
    Reference,
    /// Build the docs site in target/docs/site, and fail if a link is broken
    Docs,
    /// Download LibTorch into .cache/libtorch, unless LIBTORCH is set
    Libtorch,
    /// Download ONNX Runtime into .cache/onnxruntime, unless ORT_DYLIB_PATH is set
    Onnxruntime,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Text,
    Json,
}

fn tier_parser() -> impl TypedValueParser<Value = Tier> {
    BoolValueParser::new().map(|full| if full { Tier::Full } else { Tier::Default })
}

fn step_parser() -> impl TypedValueParser<Value = &'static Step> {
    PossibleValuesParser::new(STEPS.iter().map(|step| step.name))
        .try_map(|name| STEPS.iter().find(|step| step.name == name).ok_or("unknown step"))
}

/// Parses a command line that starts with the program name.
pub(crate) fn parse(mut args: Vec<OsString>) -> Result<Command, clap::Error> {
    // Without this separator, clap would consume `--help` and a leading `--` itself.
    let passing_through = ["train", "chaos", "sim", "k8s", "pytest"];
    if args.get(1).is_some_and(|name| passing_through.iter().any(|one| name == *one)) {
        args.insert(2, "--".into());
    }
    Command::try_parse_from(args)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Command, clap::Error> {
        parse(format!("xtask {line}").split_whitespace().map(OsString::from).collect())
    }

    fn step_names(line: &str) -> Vec<&'static str> {
        let Ok(Command::Test { tier, only, .. }) = parse_line(line) else { panic!("{line}") };
        crate::steps::select(only, tier).iter().map(|step| step.name).collect()
    }

    #[test]
    fn test_runs_the_steps_of_its_tier_or_the_named_ones() {
        let mut names = Vec::from_iter(STEPS.iter().map(|step| step.name));
        assert_eq!(step_names("test --full"), names);
        names.retain(|name| !name.starts_with("doc"));
        assert_eq!(step_names("test"), names);
        assert_eq!(step_names("test --only doc"), ["doc"]);
        assert_eq!(step_names("test --only tidy --only fmt"), ["tidy", "fmt"]);
    }

    #[test]
    fn wrappers_of_programs_pass_all_arguments_through() {
        for rest in ["", "--help -- -o json --only x", "-- train -h", "--seeds 1..3 --help"] {
            for name in ["train", "chaos", "sim", "k8s", "pytest"] {
                let ((Ok(Command::Train { args }), "train")
                | (Ok(Command::Chaos { args }), "chaos")
                | (Ok(Command::Sim { args }), "sim")
                | (Ok(Command::Pytest { args }), "pytest")
                | (Ok(Command::K8s { args }), "k8s")) =
                    (parse_line(&format!("{name} {rest}")), name)
                else {
                    panic!("{name} {rest}")
                };
                assert_eq!(args, Vec::from_iter(rest.split_whitespace()));
            }
        }
    }

    #[test]
    fn demo_accepts_every_spelling_of_output() {
        for line in ["demo -o json", "demo --output json", "demo --output=json"] {
            assert!(matches!(parse_line(line), Ok(Command::Demo { output: Output::Json, .. })));
        }
        assert!(matches!(parse_line("demo"), Ok(Command::Demo { output: Output::Text, .. })));
        assert!(matches!(parse_line("demo --python"), Ok(Command::Demo { python: true, .. })));
    }

    #[test]
    fn bench_passes_the_options_after_the_name_through() {
        for rest in ["python", "python --help", "state -o json --mib 1", "size --profile x"] {
            let Ok(Command::Bench { profile, words }) = parse_line(&format!("bench {rest}")) else {
                panic!("{rest}")
            };
            assert_eq!(profile, "demo");
            assert_eq!(words, Vec::from_iter(rest.split_whitespace()));
        }
    }

    #[test]
    fn usage_errors_name_the_invalid_argument() {
        for (line, name) in [
            ("", "<COMMAND>"),
            ("tets", "tets"),
            ("test --only", "--only"),
            ("test --only nothing", "nothing"),
            ("test --fast", "--fast"),
            ("test --list more", "more"),
            ("demo -o", "--output"),
            ("demo -o yaml", "yaml"),
            ("bench --slow", "--slow"),
            ("bench", "recommend"),
            ("bench --profile fast size", "fast"),
            ("fuzz parquet", "parquet"),
            ("fuzz --minutes 0", "--minutes"),
            ("libtorch now", "now"),
        ] {
            let error = parse_line(line).err().unwrap_or_else(|| panic!("accepted `{line}`"));
            assert!(error.exit_code() == 2 && error.to_string().contains(name), "{line}: {error}");
        }
    }
}
