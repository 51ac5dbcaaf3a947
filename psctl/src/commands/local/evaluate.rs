//! `psctl local -- evaluate`: evaluates a checkpoint on a cluster that exists only for this.

use std::path::PathBuf;

use anyhow::Context as _;
use serde_json::{Map, Value};

use super::plan::{ArgList, BINARY};
use super::watch;
use crate::cli::Exit;
use crate::local::control::Control;
use crate::local::{Interrupt, LocalCluster, Process};
use crate::output::{self, Format};

/// A validated `evaluate` command line.
pub(super) struct CheckpointEvaluation {
    args: ArgList,
    /// The user's `--report` file.
    report: Option<PathBuf>,
    /// The user's `--scores` file. With it, there is no report.
    scores: Option<String>,
}

impl CheckpointEvaluation {
    /// Returns `None` if `command` is not `evaluate`.
    pub(super) fn parse(command: &[String]) -> Result<Option<Self>, Exit> {
        if command.first().is_none_or(|verb| verb != "evaluate") {
            return Ok(None);
        }
        let args = ArgList(command.to_vec());
        if args.value("--coordinators")?.is_some() {
            let problem = "--coordinators is set by psctl; remove it from the arguments after `--`";
            return Err(Exit::Usage(problem.into()));
        }
        if args.value("--checkpoint")?.is_none() {
            let problem =
                "`evaluate` requires --checkpoint, because the local cluster starts empty";
            return Err(Exit::Usage(problem.into()));
        }
        let (report, scores) = (args.value("--report")?.map(Into::into), args.value("--scores")?);
        Ok(Some(Self { args, report, scores }))
    }

    /// Runs the evaluation and prints its report.
    pub(super) fn run(
        self,
        cluster: &mut LocalCluster,
        control: &mut Control,
        interrupt: &Interrupt,
        format: Format,
    ) -> anyhow::Result<()> {
        let Self { mut args, report, scores } = self;
        args.push("--coordinators", &cluster.coordinator_addresses());
        let path = report.clone().unwrap_or_else(|| cluster.dir().join("report.json"));
        if report.is_none() && scores.is_none() {
            args.push("--report", &path.to_string_lossy());
        }
        print_status!("evaluating");
        let mut process = [cluster.run("evaluate", BINARY, args.0)?];
        watch(cluster, control, &mut process, interrupt, |process| {
            process.iter_mut().try_for_each(Process::check)
        })?;
        let report: Map<String, Value> = match scores {
            Some(scores) => Map::from_iter([("scores".into(), scores.into())]),
            None => std::fs::read_to_string(&path)
                .and_then(|text| Ok(serde_json::from_str(&text)?))
                .with_context(|| format!("cannot read {}", path.display()))?,
        };
        if format == Format::Json {
            return output::json(&report);
        }
        let rows = report.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| {
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Number(n) if n.is_f64() => format!("{:.5}", n.as_f64().unwrap_or_default()),
                other => other.to_string(),
            };
            vec![name.clone(), text]
        });
        output::line(&output::table(&["NAME", "VALUE"], rows))
    }
}
