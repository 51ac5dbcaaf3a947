//! Reads the configuration: the `--config` file, then `--set`, then the other flags. Each flag is
//! a short way to set one key.

use std::path::PathBuf;

use clap::Args;
use toml::{Table, Value};

use crate::config::{Config, Usage};

/// The flags of every command that opens a job.
#[derive(Args, Default)]
pub(crate) struct Flags {
    /// TOML file with the options of the run. Flags override it
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Set keys of that file, such as sparse.lr=0.02 or 'model.hidden=[64,32]'. A value that is not
    /// TOML is a string
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is the text of --help")]
    #[arg(long, value_name = "KEY=VALUE", num_args = 1..)]
    set: Vec<String>,
    /// Comma-separated coordinator addresses (host:port) [key: connect.coordinators]
    #[arg(long, value_name = "LIST")]
    coordinators: Option<String>,
    /// Job name [key: name]
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Model: deepfm or lr [key: model.name] [default: the job's]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Schema file that maps columns to features and labels [key: model.schema] [default: the
    /// job's]
    #[arg(long, value_name = "FILE")]
    schema: Option<String>,
    /// Device: cpu, cuda, cuda:N or auto [key: device]
    #[arg(long)]
    device: Option<String>,
}

/// The flags of `train` and `init`.
#[derive(Args)]
pub(crate) struct TrainFlags {
    #[command(flatten)]
    common: Flags,
    /// Data to train on: files, directories, patterns, Delta tables or a Kafka topic, local or at
    /// s3://, gs:// or az://. 'PATH where day >= 2026-12-01' selects partitions, and PATH@v3 a
    /// version of a table [key: data.train]
    #[arg(long, value_name = "PATH", num_args = 1..)]
    train: Option<Vec<String>>,
    /// Data to evaluate on after training. The report is printed to stdout [key: data.test]
    #[arg(long, value_name = "PATH", num_args = 1..)]
    test: Option<Vec<String>>,
    /// Batch size, in samples [key: train.batch_size]
    #[arg(long, value_name = "ROWS")]
    batch_size: Option<u32>,
    /// Number of epochs [key: train.epochs]
    #[arg(long)]
    epochs: Option<u32>,
    /// Checkpoint location (a directory or s3://bucket/prefix). If the cluster no longer has the
    /// job, training resumes from the latest checkpoint there [key: job.checkpoints]
    #[arg(long, value_name = "LOCATION")]
    checkpoints: Option<String>,
    /// Delete the job from the cluster and train from scratch. Checkpoints are kept but not loaded
    #[arg(long)]
    fresh: bool,
}

/// A key, as the path through its tables, and its value.
type Assignment = (Vec<String>, Value);

/// The keys whose values come from `psctl local`. In a file they are only overridden, so that the
/// file can also serve on a real cluster.
const SET_BY_PSCTL: [&str; 3] = ["connect.coordinators", "job.worker", "train.log_dir"];

impl Flags {
    /// Returns the configuration. `is_local` is true for a worker of `psctl local`.
    pub(crate) fn load(&self, is_local: bool) -> Result<Config, Usage> {
        self.load_with(Vec::new(), is_local)
    }

    fn load_with(&self, more: Vec<(&str, Option<Value>)>, is_local: bool) -> Result<Config, Usage> {
        let own = [
            ("connect.coordinators", &self.coordinators),
            ("name", &self.job),
            ("model.name", &self.model),
            ("model.schema", &self.schema),
            ("device", &self.device),
        ];
        let flags = own.into_iter().map(|(key, text)| (key, text.clone().map(Value::from)));
        let flags = flags
            .chain(more)
            .filter_map(|(key, value)| Some((key.split('.').map(String::from).collect(), value?)));
        let assignments = self.set.iter().map(|text| parse_assignment(text)).chain(flags.map(Ok));
        let mut table = self.read_file()?;
        for assignment in assignments {
            let (path, value) = assignment?;
            let key = path.join(".");
            if is_local && SET_BY_PSCTL.contains(&key.as_str()) {
                let problem = "is set by psctl; remove it from the arguments after `--`";
                return Err(Usage(format!("`{key}` {problem}")));
            }
            assign(&mut table, &path, value)?;
        }
        to_config(table).map_err(Usage)
    }

    fn read_file(&self) -> Result<Table, Usage> {
        let Some(path) = &self.config else { return Ok(Table::new()) };
        let invalid = |problem: String| Usage(format!("--config {}: {problem}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
        let table = text.parse::<Table>().map_err(|error| invalid(error.to_string()))?;
        if to_config(table.clone()).map_err(invalid)?.job.fresh {
            let problem = "`job.fresh` would delete the job at every restart; pass --fresh instead";
            return Err(invalid(problem.into()));
        }
        Ok(table)
    }
}

impl TrainFlags {
    /// Like [`Flags::load`], and checks the options of training.
    pub(crate) fn load(&self, is_local: bool) -> anyhow::Result<Config> {
        let flags = vec![
            ("data.train", self.train.clone().map(Value::from)),
            ("data.test", self.test.clone().map(Value::from)),
            ("train.batch_size", self.batch_size.map(Value::from)),
            ("train.epochs", self.epochs.map(Value::from)),
            ("job.checkpoints", self.checkpoints.clone().map(Value::from)),
            ("job.fresh", self.fresh.then_some(Value::Boolean(true))),
        ];
        let config = self.common.load_with(flags, is_local)?;
        config.check()?;
        Ok(config)
    }
}

fn to_config(table: Table) -> Result<Config, String> {
    // The message has the key on a line of its own.
    let one_line = |error: toml::de::Error| error.to_string().trim().replace('\n', " ");
    Value::Table(table).try_into().map_err(one_line)
}

/// Parses `KEY=VALUE`. The key has TOML's syntax, so a part with a dot or a `*` is quoted.
fn parse_assignment(text: &str) -> Result<Assignment, Usage> {
    let invalid = || {
        Usage(format!(
            "--set {text}: expected KEY=VALUE, such as sparse.lr=0.02 or \
             'variables.lr.\"net/*\"=0.1'"
        ))
    };
    let (key, value) = text.split_once('=').ok_or_else(invalid)?;
    let mut nested = Value::Table(format!("{key} = 0").parse().map_err(|_| invalid())?);
    let mut path = Vec::new();
    while let Value::Table(table) = nested {
        let (name, inner) = table.into_iter().next().ok_or_else(invalid)?;
        path.push(name);
        nested = inner;
    }
    Ok((path, value.parse().unwrap_or_else(|_| Value::from(value))))
}

fn assign(mut table: &mut Table, path: &[String], value: Value) -> Result<(), Usage> {
    let Some((last, parents)) = path.split_last() else { return Ok(()) };
    for name in parents {
        let inner = table.entry(name.as_str()).or_insert_with(|| Value::Table(Table::new()));
        let not_a_table =
            || Usage(format!("cannot set `{}`: `{name}` is no table", path.join(".")));
        table = inner.as_table_mut().ok_or_else(not_a_table)?;
    }
    table.insert(last.clone(), value);
    Ok(())
}

/// Returns the part of the help that lists all keys, with the defaults of the engine.
pub(crate) fn keys_help() -> String {
    let mut help = include_str!("keys.txt").to_owned();
    let defaults = downpour::engine::options::defaults();
    for table in ["job", "train", "validation", "stream"] {
        help += &format!("  [{table}]\n");
        for (key, default) in defaults[table].as_object().into_iter().flatten() {
            let default = if default.is_null() { String::new() } else { format!(" = {default}") };
            help += &format!("    {key}{default}\n");
        }
    }
    help
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        flags: TrainFlags,
    }

    /// Returns the configuration that a file and a command line describe.
    pub(crate) fn load(file: &str, line: &str) -> Result<Config, String> {
        downpour_core::setting::set_wording(crate::wording::key);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run.toml");
        std::fs::write(&path, file).unwrap();
        let start = ["train", "--config", path.to_str().unwrap()];
        let command = Command::parse_from(start.into_iter().chain(line.split_whitespace()));
        command.flags.load(false).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn flags_override_set_which_overrides_the_file() {
        let file = "[train]\nbatch_size = 64\nepochs = 2\nseed = 5\n[sparse]\nlr = 0.5";
        let line = "--batch-size 32 --set train.batch_size=16 train.epochs=3 --job 7";
        let config = load(file, line).unwrap();
        assert_eq!((config.train.batch_size, config.train.epochs, config.train.seed), (32, 3, 5));
        assert_eq!((config.sparse.lr, config.name.as_deref()), (Some(0.5), Some("7")));
    }

    #[test]
    fn set_takes_toml_values_quoted_keys_and_bare_strings() {
        let line = "--train in --set model.hidden=[8,4] dense.lr=1 train.log_every=5steps \
            data.validation=day=1/a.csv stream.start=2026-12-01T00:00:00Z \
            stream.properties.\"security.protocol\"=SSL";
        let config = load("", line).unwrap();
        assert_eq!(config.network_options().hidden, [8, 4]);
        assert_eq!((config.dense.lr, config.train.log_every.as_str()), (Some(1.0), "5steps"));
        assert_eq!(config.data.validation.unwrap(), ["day=1/a.csv"]);
        let stream = config.stream.unwrap();
        assert_eq!(stream.start, "2026-12-01T00:00:00Z");
        assert_eq!(stream.properties.unwrap()["security.protocol"], "SSL");
    }

    #[test]
    fn errors_name_the_key_and_the_fix() {
        for (file, line, words) in [
            ("[train]\nbatch = 64", "", &["run.toml", "unknown field `batch`", "`batch_size`"][..]),
            ("epochs = 2", "", &["run.toml", "unknown field `epochs`"]),
            ("[job]\nfresh = true", "", &["`job.fresh`", "--fresh"]),
            ("", "--set job.shard=2", &["unknown field `shard`", "`shards`", "`job`"]),
            ("", "--set train.epochs=many", &["\"many\"", "`train.epochs`"]),
            ("", "--set train.epochs", &["expected KEY=VALUE"]),
            ("threads = 2", "--set threads.count=1", &["`threads` is no table"]),
            ("", "--epochs 0", &["`train.epochs` must be positive"]),
            ("", "--set job.compression=8bit", &["`job.compression`", "auto, on or off"]),
            ("", "--set job.keep_checkpoints=1", &["`job.checkpoints` is required"]),
            ("", "--set validation.patience=2", &["`data.validation` is required"]),
            ("", "--train in --set stream.min_auc=2", &["`stream.min_auc`", "from 0 to 1"]),
            ("", "--train a b --set stream.follow=false", &["exactly one path"]),
        ] {
            let error = load(file, line).err().expect(line);
            assert!(words.iter().all(|word| error.contains(word)), "{file} {line}: {error}");
        }
    }

    #[test]
    fn help_lists_every_key() {
        let help = keys_help();
        for table in ["", "connect.", "data.", "model.", "sparse.", "variables.", "job."] {
            let error = load("", &format!("--set {table}unknown=1")).err().unwrap();
            let (_, expected) = error.split_once("expected").unwrap();
            for key in expected.split('`').skip(1).step_by(2) {
                assert!(help.contains(key), "{table}{key}");
            }
        }
    }
}
