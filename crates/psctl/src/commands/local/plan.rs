//! Builds the worker command lines from the user's arguments and those that psctl adds.

use std::fs;
use std::path::Path;

use toml::{Table, Value};

use super::Args;
use crate::cli::Exit;
use crate::output::plural;

/// The binary that trains and evaluates.
pub(super) const BINARY: &str = "downpour-worker";

/// The parameters of one training run.
#[derive(Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) workers: usize,
    pub(super) job: String,
    pub(super) dataset: String,
    /// `None` if the run uses the model that is stored with the job.
    pub(super) model: Option<String>,
    /// Arguments for `evaluate`, if there is test data.
    pub(super) evaluation: Option<Vec<String>>,
    /// A warning if the replica count was reduced to the number of servers.
    pub(super) replica_warning: Option<String>,
    /// Arguments for `train`.
    train: Vec<String>,
}

impl Plan {
    /// Plans a run of `args.command`, which starts with `train`.
    pub(super) fn new(args: &Args) -> Result<Self, Exit> {
        let mut train = ArgList(args.command.iter().skip(1).cloned().collect());
        for reserved in ["--coordinators", "--worker-index", "--out"] {
            if train.value(reserved)?.is_some() {
                return Err(Exit::Usage(format!(
                    "{reserved} is set by psctl; remove it from the arguments after `--`"
                )));
            }
        }
        // Flags override the config file, so add a default only if the file does not set the key.
        let file = train.file()?;
        if train.value("--job")?.is_none() && !file.contains_key("job") {
            train.push("--job", "local");
        }
        if train.value("--replicas")?.is_none() && !file.contains_key("replicas") {
            train.push("--replicas", &args.replicas.to_string());
        }
        // The coordinators reject a job that has more replicas than there are servers.
        let replicas = match train.value("--replicas")? {
            Some(value) => value.parse().ok(),
            None => file.get("replicas").and_then(Value::as_integer),
        };
        let replica_warning = replicas.and_then(|count| replica_warning(count, args.servers));
        if replica_warning.is_some() {
            train.remove("--replicas")?;
            train.push("--replicas", &args.servers.to_string());
        }
        let text = |name: &str| match file.get(name)? {
            Value::Array(all) => all.first()?.as_str().map(str::to_owned),
            value => value.as_str().map(str::to_owned),
        };
        let job = train.value("--job")?.or_else(|| text("job"));
        let data = train.value("--train")?.or_else(|| text("train"));
        let dataset = args.dataset.clone().or_else(|| dataset_of(&data?));
        let model = train.value("--model")?.or_else(|| text("model"));
        // `evaluate` accepts all arguments of `train` and evaluates on the `--test` files.
        let evaluation = train.clone();
        let evaluates = train.value("--test")?.is_some() || file.contains_key("test");
        if evaluates {
            // The workers check the test data before they train, but only one process evaluates it.
            train.0.push("--only-check-test".into());
        }
        Ok(Self {
            workers: args.workers.into(),
            job: job.unwrap_or_default(),
            dataset: dataset.unwrap_or_else(|| "unnamed".into()),
            model,
            evaluation: evaluates.then_some(evaluation.0),
            replica_warning,
            train: train.0,
        })
    }

    /// Lets a worker check its options, which is much faster than starting the cluster.
    pub(super) fn check_options(args: &Args) -> anyhow::Result<()> {
        let binary = downpour_local::binary(BINARY, args.bin_dir.as_deref())?;
        let mut command = std::process::Command::new(binary);
        command.args(["train", "--check-options"]).args(args.command.iter().skip(1));
        // Any other failure is reported when the workers start.
        match command.output() {
            Ok(output) if output.status.code() == Some(2) => {
                let error = String::from_utf8_lossy(&output.stderr);
                let error = error.split("\n\nUsage:").next().unwrap_or_default().trim();
                Err(Exit::Usage(error.trim_start_matches("error: ").into()).into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn worker_args(&self, coordinators: &str, index: usize, out: &Path) -> Vec<String> {
        let mut args = ArgList(vec!["train".into()]);
        args.push("--coordinators", coordinators);
        args.push("--worker-index", &index.to_string());
        args.push("--out", &out.to_string_lossy());
        args.0.extend(self.train.iter().cloned());
        args.0
    }
}

/// Returns a warning if `replicas` must be reduced to the number of servers.
pub(super) fn replica_warning(replicas: i64, servers: u16) -> Option<String> {
    (replicas > i64::from(servers)).then(|| {
        let actual = plural(servers, "replica");
        format!("using {actual} per shard, because {replicas} replicas need {replicas} servers")
    })
}

pub(super) fn evaluate_args(
    evaluation: &[String],
    coordinators: &str,
    report: &Path,
) -> Vec<String> {
    let mut args = ArgList(vec!["evaluate".into()]);
    args.push("--coordinators", coordinators);
    args.push("--report", &report.to_string_lossy());
    args.0.extend(evaluation.iter().cloned());
    args.0
}

/// Returns the default dataset name: the name of the directory that contains the data.
fn dataset_of(data: &str) -> Option<String> {
    // A filter on partitions or the version of a table is not part of the name.
    let path = Path::new(downpour_data::selected_path(data));
    let dir = if path.extension().is_some() { path.parent()? } else { path };
    Some(dir.file_name()?.to_string_lossy().into_owned())
}

/// Raw command-line arguments, in the form `--name value ...` or `--name=value`.
#[derive(Clone)]
pub(super) struct ArgList(pub(super) Vec<String>);

impl ArgList {
    /// Finds an option. Returns its position, its first value and the number of arguments it spans.
    fn find(&self, name: &str) -> Result<Option<(usize, String, usize)>, Exit> {
        for (at, argument) in self.0.iter().enumerate() {
            if argument == name {
                let values = self.0[at + 1..].iter().take_while(|value| !value.starts_with("--"));
                let length = 1 + values.count();
                let value = self.0[at..at + length].get(1);
                let value = value.ok_or_else(|| Exit::Usage(format!("{name} requires a value")))?;
                return Ok(Some((at, value.clone(), length)));
            }
            if let Some(value) = argument.strip_prefix(name).and_then(|rest| rest.strip_prefix('='))
            {
                return Ok(Some((at, value.to_owned(), 1)));
            }
        }
        Ok(None)
    }

    pub(super) fn value(&self, name: &str) -> Result<Option<String>, Exit> {
        Ok(self.find(name)?.map(|(_, value, _)| value))
    }

    /// Reads the `--config` file. Returns an empty table if there is none.
    fn file(&self) -> Result<Table, Exit> {
        let Some(path) = self.value("--config")? else { return Ok(Table::new()) };
        let usage_error = |error: String| Exit::Usage(format!("--config {path}: {error}"));
        let text = fs::read_to_string(&path).map_err(|error| usage_error(error.to_string()))?;
        toml::from_str(&text).map_err(|error| usage_error(error.to_string()))
    }

    /// Removes every occurrence of an option. Returns true if there was one.
    fn remove(&mut self, name: &str) -> Result<bool, Exit> {
        let mut found = false;
        while let Some((at, _, length)) = self.find(name)? {
            self.0.drain(at..at + length);
            found = true;
        }
        Ok(found)
    }

    pub(super) fn push(&mut self, name: &str, value: &str) {
        self.0.extend([name.to_owned(), value.to_owned()]);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn plan(line: &str) -> Result<Plan, Exit> {
        Plan::new(&Line::parse_from(format!("local {line}").split_whitespace()).args)
    }

    #[test]
    fn workers_get_their_index_and_the_user_arguments() {
        let plan =
            plan("--workers 3 -- train --model lr --train data/census/train.parquet --epochs 2")
                .expect("valid");
        let args = plan.worker_args("a:1,b:2", 1, Path::new("out")).join(" ");
        assert_eq!(
            args,
            "train --coordinators a:1,b:2 --worker-index 1 --out out \
             --model lr --train data/census/train.parquet --epochs 2 --job local --replicas 2"
        );
        assert_eq!((plan.dataset.as_str(), plan.model.as_deref()), ("census", Some("lr")));
        assert_eq!((plan.job.as_str(), plan.evaluation), ("local", None));
    }

    #[test]
    fn workers_check_the_test_files_without_evaluating() {
        let plan = plan("-- train --schema=s.toml --test t1.csv t2.csv --model lr --job j")
            .expect("valid");
        assert_eq!(
            plan.worker_args("a:1", 0, Path::new("out"))[7..].join(" "),
            "--schema=s.toml --test t1.csv t2.csv --model lr --job j --replicas 2 --only-check-test"
        );
        let args = evaluate_args(&plan.evaluation.expect("test files"), "a:1", Path::new("r.json"))
            .join(" ");
        assert_eq!(
            args,
            "evaluate --coordinators a:1 --report r.json \
             --schema=s.toml --test t1.csv t2.csv --model lr --job j --replicas 2"
        );
    }

    #[test]
    fn config_file_values_are_not_overridden() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("run.toml");
        let file =
            "job = \"exp-a\"\ntrain = [\"data/census/a.csv\"]\ntest = [\"b.csv\"]\nmodel = \"lr\"";
        std::fs::write(&path, file).expect("written");
        let line = format!("-- train --config {}", path.display());
        let plan = plan(&line).expect("valid");
        let out = dir.path();
        let args = plan.worker_args("a:1", 0, out)[7..].join(" ");
        assert_eq!(args, format!("--config {} --replicas 2 --only-check-test", path.display()));
        assert_eq!((plan.dataset.as_str(), plan.model.as_deref()), ("census", Some("lr")));
        assert_eq!(plan.job, "exp-a");
        let evaluation = format!("--config {} --replicas 2", path.display());
        assert_eq!(plan.evaluation.map(|args| args.join(" ")), Some(evaluation));
    }

    #[test]
    fn warns_if_replicas_exceed_servers() {
        for (line, too_few_servers) in [
            ("-- train", false),
            ("--replicas 3 -- train", true),
            ("--replicas 3 -- train --replicas=1", false),
            ("-- train --replicas 3", true),
        ] {
            let plan = plan(line).expect("valid");
            assert_eq!(plan.replica_warning.is_some(), too_few_servers, "{line}");
        }
    }

    #[test]
    fn replicas_are_reduced_to_the_number_of_servers() {
        let config = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&config, "replicas = 3").expect("written");
        let from_file = format!("-- train --config {}", config.path().display());
        for line in ["-- train", "--replicas 3 -- train", "-- train --replicas=2", &from_file] {
            let plan = plan(&format!("--servers 1 {line} --test t.csv")).expect("valid");
            for args in [&plan.train, plan.evaluation.as_ref().expect("test files")] {
                let replicas = ArgList(args.clone()).value("--replicas").expect("valid");
                assert_eq!(replicas.as_deref(), Some("1"), "{line}");
            }
            let warning = plan.replica_warning.expect("a warning");
            assert!(warning.starts_with("using 1 replica per shard"), "{warning}");
        }
    }

    #[test]
    fn dataset_is_named_after_its_directory() {
        for data in
            ["data/census/train.parquet", "data/census/*.parquet", "data/census", "/data/census/"]
        {
            assert_eq!(dataset_of(data).as_deref(), Some("census"), "{data}");
        }
        for data in ["s3://bucket/census", "census@v3", "data/census/ where rate > 0.5"] {
            assert_eq!(dataset_of(data).as_deref(), Some("census"), "{data}");
        }
        assert_eq!(dataset_of("train.parquet"), None);
    }

    #[test]
    fn reserved_and_invalid_worker_arguments_are_rejected() {
        for line in ["-- train --worker-index 2", "-- train --coordinators=a:1", "-- train --test"]
        {
            assert!(matches!(plan(line), Err(Exit::Usage(_))), "{line}");
        }
    }
}
