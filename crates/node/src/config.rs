//! Layered configuration: defaults < TOML file (`--config`) < environment (`DOWNPOUR_<FIELD>`) <
//! flags.
//!
//! A binary declares one struct that derives `serde` and `clap::Args` ([`Options`]). A field's name
//! is its key in the file. In upper case it is the environment variable, and with dashes it is the
//! flag.
//!
//! Defaults come only from `Default`. An `#[arg]` must not have a `default_value`, because an
//! absent flag must not override the other layers. For the same reason, declare a `bool` as
//! follows, which also lets `--field=false` turn it off:
//!
//! ```text
//! #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
//!       action = clap::ArgAction::Set)]
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;

use clap::{Arg, ArgAction, Command};
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::Table;

use crate::metrics::Registry;

mod common;
#[cfg(test)]
mod tests;

pub use common::{Common, LogFormat, check_host_port};

/// The options struct of a binary.
pub trait Options: clap::Args + Serialize + DeserializeOwned + Default {
    /// Registers all metrics of the binary. If set, the binary has a `--dump-metrics` flag.
    const METRICS: Option<fn(&Registry)> = None;

    /// Validates the options and returns all problems, not only the first.
    fn problems(&self) -> Vec<Problem>;
}

/// A validation error for one field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} {problem}")]
pub struct Problem {
    field: &'static str,
    problem: String,
}

impl Problem {
    /// Creates a problem for `field`, named as in the config file. `problem` is printed after the
    /// field name, for example "must not be 0".
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }
}

/// The description of a binary in `--help` and `--version`.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// Name of the binary.
    pub name: &'static str,
    /// A one-sentence description.
    pub about: &'static str,
}

/// The layer that set a field.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Default,
    File(String),
    Environment(String),
    Flag(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default value"),
            Self::File(path) => write!(f, "file {path}"),
            Self::Environment(variable) => write!(f, "environment variable {variable}"),
            Self::Flag(flag) => write!(f, "flag {flag}"),
        }
    }
}

/// An error from parsing the options.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The command line is invalid, or requests the help or the version.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    /// The options are invalid. There is one message per problem, naming the field and its source.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
}

/// The action requested by the command line.
#[derive(Debug)]
pub enum Outcome<C> {
    /// Run with these options.
    Run(C),
    /// Print this text (`--dump-config`, `--dump-metrics`) and exit.
    Dump(String),
}

/// Loads the options of this process. Call it from `main`. `args` starts with the program name.
///
/// Prints and exits with status 0 for `--help`, `--version` and the `--dump-*` flags, and with
/// status 2 on errors.
pub fn load<C: Options>(program: Program, args: impl IntoIterator<Item = OsString>) -> C {
    let outcome = parse(program, args, |name| std::env::var_os(name));
    match outcome {
        Ok(Outcome::Run(options)) => options,
        Ok(Outcome::Dump(text)) => {
            print!("{text}");
            std::process::exit(0)
        }
        Err(Error::Usage(error)) => error.exit(),
        Err(Error::Invalid(problems)) => {
            for problem in problems {
                eprintln!("{}: {problem}", program.name);
            }
            std::process::exit(2)
        }
    }
}

/// Like [`load`], but takes the arguments and environment as parameters and never exits. `args`
/// starts with the program name.
pub fn parse<C: Options>(
    program: Program,
    args: impl IntoIterator<Item = OsString>,
    environment: impl Fn(&str) -> Option<OsString>,
) -> Result<Outcome<C>, Error> {
    // Treat an empty variable as unset, because deployment templates often produce them.
    let environment = |name: &str| environment(name).filter(|value| !value.is_empty());
    let fields = fields::<C>();
    let flags = command::<C>(program, &fields).try_get_matches_from(args)?;
    if let Some(register) = C::METRICS.filter(|_| flags.get_flag("dump-metrics")) {
        let registry = Registry::new();
        register(&registry);
        return Ok(Outcome::Dump(registry.describe()));
    }

    let mut problems = Vec::new();
    let mut sources = BTreeMap::new();
    let mut options = C::default();
    let file =
        flags.get_one::<OsString>("config").cloned().or_else(|| environment("DOWNPOUR_CONFIG"));
    if let Some(path) = file {
        let path = path.to_string_lossy().into_owned();
        match read_file(&path, &fields) {
            Ok((read, keys)) => {
                options = read;
                sources.extend(keys.into_iter().map(|key| (key, Source::File(path.clone()))));
            }
            Err(found) => {
                problems.extend(found.into_iter().map(|problem| format!("file {path}: {problem}")));
            }
        }
    }
    for field in &fields {
        let variable = format!("DOWNPOUR_{}", field.to_uppercase());
        let Some(value) = environment(&variable) else { continue };
        match set_from_text(&mut options, field, value) {
            Ok(()) => drop(sources.insert(field.clone(), Source::Environment(variable))),
            Err(problem) => problems.push(format!("environment variable {variable}: {problem}")),
        }
    }
    options.update_from_arg_matches(&flags)?;
    for field in fields.iter().filter(|field| flags.contains_id(field)) {
        sources.insert(field.clone(), Source::Flag(flag_of(field)));
    }

    // Skip validation if a layer failed to load, because the errors would be misleading.
    if problems.is_empty() {
        problems.extend(options.problems().into_iter().map(|Problem { field, problem }| {
            let source = sources.get(field).unwrap_or(&Source::Default);
            format!(
                "{field} {problem} ({source}; set it with {}, DOWNPOUR_{} or in the config file)",
                flag_of(field),
                field.to_uppercase()
            )
        }));
    }
    if !problems.is_empty() {
        return Err(Error::Invalid(problems));
    }
    if flags.get_flag("dump-config") {
        return Ok(Outcome::Dump(
            toml::to_string(&table(&options)).expect("a TOML table serializes"),
        ));
    }
    Ok(Outcome::Run(options))
}

fn flag_of(field: &str) -> String {
    format!("--{}", field.replace('_', "-"))
}

/// Returns the names of all fields, including those of flattened structs.
fn fields<C: Options>() -> Vec<String> {
    let command = C::augment_args_for_update(Command::new("fields"));
    command.get_arguments().map(|arg| arg.get_id().to_string()).collect()
}

fn table<C: Serialize>(options: &C) -> Table {
    Table::try_from(options).expect("options are a struct of TOML values")
}

/// Builds the command line. It adds each field's environment variable and default to its help, and
/// the `--config` and `--dump-*` flags.
fn command<C: Options>(program: Program, fields: &[String]) -> Command {
    let defaults = table(&C::default());
    let mut command = C::augment_args_for_update(
        Command::new(program.name).about(program.about).version(env!("CARGO_PKG_VERSION")),
    );
    for field in fields {
        let mut note = format!(" [env: DOWNPOUR_{}]", field.to_uppercase());
        if let Some(value) = defaults.get(field).map(default_text).filter(|text| !text.is_empty()) {
            note += &format!(" [default: {value}]");
        }
        command = command.mut_arg(field, |arg| {
            assert!(
                matches!(arg.get_action(), ArgAction::Set | ArgAction::Append)
                    && arg.get_default_values().is_empty(),
                "option {field}: a clap default would override the config file",
            );
            let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
            let long_help = arg.get_long_help().map(ToString::to_string);
            let arg = arg.help(format!("{help}{note}"));
            match long_help {
                Some(long_help) => arg.long_help(format!("{long_help}{note}")),
                None => arg,
            }
        });
    }
    command
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .value_parser(clap::value_parser!(OsString))
                .help(
                    "Read options from a TOML file; keys are the flag names with underscores \
                     [env: DOWNPOUR_CONFIG]",
                ),
        )
        .arg(
            Arg::new("dump-config")
                .long("dump-config")
                .action(ArgAction::SetTrue)
                .help("Print the effective configuration as TOML and exit"),
        )
        .args(C::METRICS.map(|_| {
            Arg::new("dump-metrics")
                .long("dump-metrics")
                .action(ArgAction::SetTrue)
                .help("Print the name, type, labels and description of every metric and exit")
        }))
}

fn default_text(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(values) => values.iter().map(default_text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Overlays a config file on the defaults. Returns the options and the keys in the file, or all
/// problems with it.
fn read_file<C: Options>(path: &str, fields: &[String]) -> Result<(C, Vec<String>), Vec<String>> {
    let text = std::fs::read_to_string(path).map_err(|error| vec![error.to_string()])?;
    let file: Table = toml::from_str(&text).map_err(|error| vec![error.to_string()])?;
    let mut merged = table(&C::default());
    let mut problems = Vec::new();
    for (key, value) in &file {
        if !fields.contains(key) {
            problems.push(format!("unknown option {key}"));
            continue;
        }
        // Deserialize after each key so that an error can name it. serde loses the field name in
        // flattened structs.
        let previous = merged.insert(key.clone(), value.clone());
        if let Err(error) = merged.clone().try_into::<C>() {
            problems.push(format!("{key}: {}", error.message()));
            match previous {
                Some(previous) => drop(merged.insert(key.clone(), previous)),
                None => drop(merged.remove(key)),
            }
        }
    }
    match merged.try_into() {
        Ok(options) if problems.is_empty() => Ok((options, file.keys().cloned().collect())),
        Ok(_) => Err(problems),
        Err(error) => Err(vec![error.message().to_owned()]),
    }
}

/// Sets one field by parsing `value` as the argument of its flag.
fn set_from_text<C: Options>(options: &mut C, field: &str, value: OsString) -> Result<(), String> {
    let mut flag = OsString::from(flag_of(field));
    flag.push("=");
    flag.push(value);
    let command = C::augment_args_for_update(Command::new("environment").no_binary_name(true));
    command
        .try_get_matches_from([flag])
        .and_then(|matches| options.update_from_arg_matches(&matches))
        .map_err(|error| {
            let text = error.to_string();
            text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
        })
}
