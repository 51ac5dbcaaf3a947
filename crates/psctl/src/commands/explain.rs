//! `psctl explain`

use std::num::NonZeroUsize;

use anyhow::bail;
use downpour_data::{Rows, Unlabeled};
use downpour_predict::{ExplainedInput, Explanation, Predictor};
use serde_json::Value;

use super::predict::{FileFlags, with_flags};
use crate::cli::Exit;
use crate::output::{self, Format, number, one_line, plural};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl explain --model models/ctr --data new.parquet --row 17

The table has each input's value, how many of its keys the model has a row for, the range of a number in the \
export's sample of the training data, and how the score changes if the input is missing.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Directory or {s3,gs,az}://bucket/prefix that `psctl export` wrote
    #[arg(long, value_name = "EXPORT")]
    model: String,
    /// Files, directories, patterns, tables or URLs, as for training
    #[arg(long, value_name = "PATH", required = true, num_args = 1..)]
    data: Vec<String>,
    /// The row to explain, counted from 1 as in the result of `psctl predict`
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    row: NonZeroUsize,
    /// The output to explain [default: the first]
    #[arg(long, value_name = "NAME")]
    score: Option<String>,
    #[command(flatten)]
    files: FileFlags,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let explanation = args.explain().map_err(with_flags)?;
    if format == Format::Json {
        return output::json(&explanation);
    }
    let Explanation { version, output, class, score, inputs } = &explanation;
    let name = class.as_ref().map_or_else(|| output.clone(), |class| format!("{output} = {class}"));
    let titles = ["INPUT", "KIND", "VALUE", "IN TRAINING", ">CHANGE IF MISSING"];
    let table = output::table(&titles, inputs.iter().map(cells));
    let score = number(Some((*score).into()));
    output::line(&format!("{}: {score}, model {version}\n\n{table}", one_line(&name)))
}

impl Args {
    fn explain(&self) -> anyhow::Result<Explanation> {
        let model = Predictor::load(&self.model)?;
        let inputs = Vec::from_iter(model.schema().columns());
        let file = self.files.file_spec(&model)?;
        let data = Unlabeled::open(&self.data, model.schema(), &file, &inputs, &[])?;
        let mut before = 0;
        for rows in data.rows()? {
            let Rows { split, chunk, .. } = rows?;
            if self.row.get() <= before + chunk.rows.len() {
                let row = chunk.slice(self.row.get() - 1 - before, 1);
                return Ok(model.explain_chunk(&split, &row, self.score.as_deref())?);
            }
            before += chunk.rows.len();
        }
        bail!(Exit::Usage(format!(
            "--row is {}, but the data has {}",
            self.row,
            plural(before, "row")
        )))
    }
}

fn cells(input: &ExplainedInput) -> Vec<String> {
    let value = match &input.value {
        Value::Null => "(missing)".into(),
        Value::String(text) => one_line(text),
        other => one_line(&other.to_string()),
    };
    let change = number(input.change.map(f64::from));
    vec![one_line(&input.name), input.kind.into(), value, input.in_training(), change]
}
