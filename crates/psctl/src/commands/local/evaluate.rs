//! `psctl local -- evaluate`: evaluates a checkpoint on a cluster that exists only for this.

use std::path::PathBuf;

use downpour_local::control::Control;
use downpour_local::{Interrupt, LocalCluster};

use super::plan::ArgList;
use super::{metrics, read_evaluation, run_evaluator};
use crate::cli::Exit;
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
        run_evaluator(cluster, control, args.0, &mut super::Messages::default(), interrupt)?;
        if let Some(scores) = scores {
            let report = serde_json::json!({"scores": scores});
            return output::properties(format, &report, |_| vec![("scores", scores.clone())]);
        }
        output::properties(format, &read_evaluation(&path)?, |report| {
            let warnings =
                report.get("warnings").and_then(|it| it.as_array()).into_iter().flatten();
            let warnings = warnings.filter_map(|it| Some(("warning", it.as_str()?.to_owned())));
            metrics::lines(report, "test").into_iter().chain(warnings).collect()
        })
    }
}
