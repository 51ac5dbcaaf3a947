//! The `evaluate` command.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context as _, bail};
use downpour::Paths;

use crate::config::{Config, Usage};
use crate::data::Data;
use crate::local::Local;
use crate::setup::{Purpose, Setup};

pub(crate) fn run(
    config: &Config,
    config_file: Option<&Path>,
    data: &[String],
    report: Option<&Path>,
    scores: Option<&Path>,
    local: Option<&Local>,
) -> anyhow::Result<()> {
    let data = match (data, &config.data.test) {
        ([], Some(test)) => test,
        ([], None) => bail!(Usage("--data is required: specify the files to evaluate on".into())),
        (data, _) => &data.to_vec(),
    };
    let data = &Paths::new(data);
    let inputs =
        Data { test: Some(data.clone()), only_scores: scores.is_some(), ..Data::default() };
    let setup = Setup::new(config, Purpose::Evaluate, &inputs, None)?;
    let files = data.files(&setup.schema)?;
    let others = config.model.schema.as_deref().into_iter().chain(config_file);
    let inputs = Vec::from_iter(files.files().map(Path::new).chain(others));
    for (flag, output) in [("--scores", scores), ("--report", report)] {
        if let Some(output) = output.filter(|output| is_one_of(output, &inputs)) {
            setup.job.finish()?;
            let name = output.display();
            bail!(Usage(format!("{flag} {name}: this file is an input; choose another name")));
        }
    }
    if let Some(path) = scores {
        let file = File::create(path)
            .with_context(|| format!("cannot write --scores {}", path.display()))?;
        setup.scores(data, BufWriter::new(file))?;
        if let Some(local) = local {
            local.report.lock().scores = Some(path.display().to_string());
        }
        return Ok(setup.job.finish()?);
    }
    let mut result = setup.final_report(data)?;
    result["model"] = setup.kind.name().into();
    if let Some(checkpoint) = setup.job.checkpoint() {
        result["checkpoint"] = checkpoint.into();
    }
    match local {
        Some(local) => local.report.lock().evaluation = result.as_object().cloned(),
        None => writeln!(std::io::stdout(), "{result}").context("cannot write to stdout")?,
    }
    if let Some(path) = report {
        std::fs::write(path, format!("{result}\n"))
            .with_context(|| format!("cannot write --report {}", path.display()))?;
    }
    setup.job.finish()?;
    Ok(())
}

/// Returns true if `file` exists, and one of `others` leads to the same file.
fn is_one_of(file: &Path, others: &[&Path]) -> bool {
    let Ok(file) = file.canonicalize() else { return false };
    others.iter().any(|other| other.canonicalize().is_ok_and(|other| other == file))
}
