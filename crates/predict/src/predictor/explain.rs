//! Shows what a model makes of each input of one row (docs/reference/evaluation.md#explanations).

use std::sync::Arc;

use arrow_array::RecordBatch;
use downpour_data::json_value;
use downpour_features::drift::EDGE_SLACK;
use downpour_features::pool::PADDING_KEY;
use downpour_features::{Chunk, Encoded, Number, ParallelKind, Source, Split};
use serde::Serialize;
use serde_json::Value;

use super::{Predictor, Selection};
use crate::{ColumnKind, Error, Result};

/// The score of one row, and what each input has to do with it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Explanation {
    /// The [version](Predictor::version) of the model.
    pub version: String,
    /// The name of the explained output.
    pub output: String,
    /// For a multiclass label, the most probable class, whose probability is the score.
    pub class: Option<String>,
    /// The prediction.
    pub score: f32,
    /// The input whose absence changes the score most comes first.
    pub inputs: Vec<ExplainedInput>,
}

/// A feature, a number, or another column that a model reads.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ExplainedInput {
    /// The name of the feature or the column.
    pub name: String,
    /// `key`, `bucket`, `cross`, `number`, `weights`, `time` or `parallel`.
    pub kind: &'static str,
    /// The column's value, or for a cross a list of those of its columns.
    pub value: Value,
    /// For a feature, the number of keys that the model gets.
    pub keys: Option<usize>,
    /// How many of them have a row. It is `None` if the model does not look them up as they are.
    pub found: Option<usize>,
    /// For a number, the lowest and the highest value in the export's sample of the training data.
    pub range: Option<[f64; 2]>,
    /// Whether the value is beyond `range`.
    pub is_outside: bool,
    /// The score without this input, minus the score. It is `None` if the input cannot be missing.
    pub change: Option<f32>,
}

impl ExplainedInput {
    /// Says in a few words what training has seen of the input, if that is known.
    #[must_use]
    pub fn in_training(&self) -> String {
        match (self.keys.zip(self.found), self.range) {
            (Some((1, 1)), _) => "seen".into(),
            (Some((1, 0)), _) => "unseen".into(),
            (Some((keys @ 2.., found)), _) => format!("{found} of {keys} seen"),
            (_, Some([low, high])) if self.is_outside => format!("outside {low} to {high}"),
            (_, Some([low, high])) => format!("{low} to {high}"),
            _ => String::new(),
        }
    }
}

/// A row that is being explained.
struct Subject<'a> {
    model: &'a Predictor,
    chunk: &'a Chunk,
    encoded: Encoded,
    selection: Selection,
    /// The index of the output, and that of the score among its values.
    place: (usize, usize),
    score: f32,
}

impl Predictor {
    /// Explains an output for the only row of `batch`. The default is the first that is not
    /// optional. It scores the row once for each input.
    ///
    /// # Errors
    /// Fails unless there is one row, for an unknown output or a vector, or as
    /// [`Predictor::predict`] does.
    pub fn explain(&self, batch: &RecordBatch, output: Option<&str>) -> Result<Explanation> {
        let chunk = Chunk::new(self.select(Selection::default(), batch)?, 1);
        self.explain_chunk(&self.shared.split, &chunk, output)
    }

    /// Like [`Predictor::explain`], for a row of a file.
    ///
    /// # Errors
    /// See [`Predictor::explain`].
    pub fn explain_chunk(
        &self,
        split: &Arc<Split>,
        chunk: &Chunk,
        output: Option<&str>,
    ) -> Result<Explanation> {
        if chunk.rows.len() != 1 {
            let problem = format!("there are {} rows; pass one", chunk.rows.len());
            return Err(Error::Request { field: "row".into(), problem });
        }
        let index = self.explained_output(output)?;
        let output = &self.outputs()[index];
        let selection = self.selection(&[index]);
        let encoded = self.encode_for(selection, split, chunk)?;
        let values = self.run_for(selection, encoded.clone(), None)?.values.swap_remove(index);
        let best = (0..values.len()).rev().max_by(|&a, &b| values[a].total_cmp(&values[b]));
        let place = (index, best.unwrap_or(0));
        let score = values[place.1];
        let subject = Subject { model: self, chunk, encoded, selection, place, score };
        let mut inputs = subject.features()?;
        inputs.extend(subject.numbers()?);
        inputs.extend(subject.other_columns()?);
        let size = |input: &ExplainedInput| input.change.map_or(-1.0, f32::abs);
        inputs.sort_by(|a, b| size(b).total_cmp(&size(a)));
        Ok(Explanation {
            version: self.version.clone(),
            output: output.name.clone(),
            class: output.classes.get(place.1).cloned(),
            score,
            inputs,
        })
    }

    fn explained_output(&self, name: Option<&str>) -> Result<usize> {
        let all = self.outputs().iter().enumerate();
        let scores = all.filter(|(_, output)| output.width == 1 || !output.classes.is_empty());
        let found =
            scores.clone().find(|(_, own)| name.map_or(!own.optional, |name| own.name == name));
        found.map(|(index, _)| index).ok_or_else(|| {
            let names = Vec::from_iter(scores.map(|(_, output)| &output.name));
            let problem = format!("it must be one of the model's scores, which are {names:?}");
            Error::Request { field: "output".into(), problem }
        })
    }
}

impl Subject<'_> {
    fn features(&self) -> Result<Vec<ExplainedInput>> {
        let schema = self.model.schema();
        let lookups = self.model.shared.feed.lookups();
        let mut inputs = Vec::new();
        for (index, feature) in schema.features().iter().enumerate() {
            if !schema.uses_feature(&feature.name) {
                continue;
            }
            let mut keys = self.encoded.features[index].keys.clone();
            keys.retain(|&key| key != PADDING_KEY);
            let table = lookups.iter().find(|(own, _)| *own == index);
            let missing = table
                .map(|&(_, table)| self.model.missing_keys(&self.model.tables[table].name, &keys));
            let columns = feature.columns();
            let (kind, value, change) = match feature.source {
                Source::Cross { .. } => (
                    "cross",
                    columns.iter().map(|column| self.value(column)).collect(),
                    self.change(|row| row.retain_keys(schema, index, |_| false))?,
                ),
                Source::Bucket { .. } => {
                    ("bucket", self.value(columns[0]), self.without(columns[0])?)
                }
                Source::Column { .. } => ("key", self.value(columns[0]), self.without(columns[0])?),
            };
            inputs.push(ExplainedInput {
                name: feature.name.clone(),
                kind,
                value,
                keys: Some(keys.len()),
                found: missing.transpose()?.map(|missing| keys.len() - missing.len()),
                change,
                ..ExplainedInput::default()
            });
        }
        Ok(inputs)
    }

    fn numbers(&self) -> Result<Vec<ExplainedInput>> {
        let schema = self.model.schema();
        let mut inputs = Vec::new();
        for (index, number) in schema.numbers().iter().enumerate() {
            let (0, length) = number.element.unwrap_or((0, 1)) else { continue };
            if !schema.uses_number(number) {
                continue;
            }
            let range = self.model.profile.range(index);
            let given = &self.encoded.numbers[index..][..length as usize];
            inputs.push(ExplainedInput {
                name: number.column.clone(),
                kind: "number",
                value: self.value(&number.column),
                range: range.map(|ends| ends.map(|end| rounded_value(number, end))),
                is_outside: range
                    .is_some_and(|[low, high]| given.iter().any(|&x| x < low || x > high)),
                change: self.without(&number.column)?,
                ..ExplainedInput::default()
            });
        }
        Ok(inputs)
    }

    /// Returns the columns that accompany the keys of a feature.
    fn other_columns(&self) -> Result<Vec<ExplainedInput>> {
        let mut inputs = Vec::new();
        for column in self.model.columns() {
            let (kind, change) = match column.kind {
                ColumnKind::Weights => ("weights", None),
                ColumnKind::Time | ColumnKind::Times => ("time", None),
                ColumnKind::ParallelNumbers => ("parallel", self.without(&column.name)?),
                ColumnKind::Key | ColumnKind::Number | ColumnKind::Numbers(_) => continue,
            };
            let (name, value) = (column.name.clone(), self.value(&column.name));
            inputs.push(ExplainedInput { name, kind, value, change, ..ExplainedInput::default() });
        }
        Ok(inputs)
    }

    fn value(&self, column: &str) -> Value {
        let index = self.chunk.batch.schema_ref().index_of(column);
        index.map_or(Value::Null, |index| json_value(&self.chunk.batch, index, 0))
    }

    /// Returns the change of the score if a column has no value. That takes its buckets and crosses
    /// along, and for a history its parallel columns.
    fn without(&self, column: &str) -> Result<Option<f32>> {
        let schema = self.model.schema();
        self.change(|row| {
            for (index, feature) in schema.features().iter().enumerate() {
                match feature.along {
                    _ if !feature.columns().contains(&column) => {}
                    Some(_) => row.features[index].keys.fill(PADDING_KEY),
                    None => row.retain_keys(schema, index, |_| false),
                }
            }
            let numbers = schema.numbers().iter().zip(&mut row.numbers);
            numbers.filter(|(own, _)| own.column == column).for_each(|(_, x)| *x = f32::NAN);
            for parallel in schema.parallel() {
                if parallel.column == column && parallel.kind == ParallelKind::Number {
                    row.parallel_floats[parallel.span.clone()].fill(0.0);
                }
            }
        })
    }

    fn change(&self, remove: impl FnOnce(&mut Encoded)) -> Result<Option<f32>> {
        let mut row = self.encoded.clone();
        remove(&mut row);
        match self.model.run_for(self.selection, row, None) {
            Ok(scored) => Ok(Some(scored.values[self.place.0][self.place.1] - self.score)),
            Err(error) if error.is_bad_input() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the value of a column for an end of its range, with only the digits that are known.
fn rounded_value(number: &Number, end: f32) -> f64 {
    let slack = f64::from(2.0 * EDGE_SLACK * end.abs() + f32::EPSILON);
    let value = number.value_for(end.into());
    let error = (number.value_for(f64::from(end) + slack) - value).abs();
    let exponent = (2.0 * error).log10().ceil();
    // The text has no binary rounding error, and the sum turns -0 into 0.
    let text = format!("{}e{exponent}", (value / 10f64.powf(exponent)).round());
    text.parse().unwrap_or(value) + 0.0
}
