//! Runs one side of a retrieval model, and checks that it does not depend on the other.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow_array::{ArrayRef, NullArray, RecordBatch};
use arrow_schema::{DataType, Field};
use downpour_core::setting::Setting;
use downpour_data::{Rows, encode_from_file};
use downpour_features::{Chunk, Encoded, Encoder};
use downpour_model::signature::Side;

use super::known;
use crate::fetch::block_on;
use crate::sides::{SIDES, VECTORS, vector_outputs};
use crate::{ColumnKind, Error, Predictions, Predictor, Result, Tally, onnx};

/// The largest accepted difference between a score and the dot product, relative to its terms.
const SCORE_TOLERANCE: f32 = 1e-4;

pub(super) struct Towers<'a> {
    model: &'a Predictor,
    encoder: Encoder,
    /// The indices of the outputs `user` and `item`.
    outputs: [usize; 2],
    /// The columns that the network reads.
    columns: BTreeSet<&'a str>,
}

/// Fails if both vectors of a retrieval model depend on one column.
pub(super) fn require_separable(model: &Predictor) -> Result<()> {
    let mut names = model.columns().iter().map(|column| &column.name);
    match names.find(|&name| model.signature().sides.get(name) == Some(&Side::Both)) {
        Some(name) => Err(inseparable(model, &format!("both vectors depend on {name:?}"))),
        None => Ok(()),
    }
}

fn inseparable(model: &Predictor, cause: &str) -> Error {
    let problem = format!(
        "its users and items cannot be scored separately, because {cause}; write one row per \
         user and candidate item, and score them with `psctl predict`"
    );
    Error::model(format!("model {:?}", model.job()), problem)
}

impl<'a> Towers<'a> {
    pub(super) fn new(model: &'a Predictor) -> Result<Self> {
        let Some(outputs) = vector_outputs(model) else {
            let problem = "it is not a retrieval model, because it lacks the vectors `user` and \
                    `item`. To rank with it, write one row per user and candidate item, and score \
                    them with `psctl predict`. To search all items, train a two-tower model \
                    (docs/guides/predict.md)";
            return Err(Error::model(format!("model {:?}", model.job()), problem));
        };
        require_separable(model)?;
        let schema = model.schema();
        let mut names = BTreeSet::new();
        let mut columns = BTreeSet::new();
        for input in &model.shared.graph.inputs {
            match &input.source {
                onnx::Source::Rows { parts } => {
                    names.extend(parts.iter().flat_map(|part| part.features.iter().flatten()));
                }
                onnx::Source::Keys { features } | onnx::Source::Lengths { features } => {
                    names.extend(features);
                }
                onnx::Source::Parallel { features } => {
                    let read = schema.parallel().iter().filter(|own| features.contains(&own.name));
                    names.extend(read.map(|own| &schema.features()[own.history].name));
                }
                onnx::Source::Numbers { range } => {
                    let [start, end] = range.unwrap_or([0, usize::MAX]);
                    let numbers = schema.numbers().iter().take(end).skip(start);
                    columns.extend(numbers.map(|number| number.column.as_str()));
                }
                onnx::Source::MissingNumbers => {
                    columns.extend(schema.numbers().iter().map(|number| number.column.as_str()));
                }
                onnx::Source::Argument => {}
            }
        }
        for (index, feature) in schema.features().iter().enumerate() {
            if names.contains(&feature.name) {
                columns.extend(schema.columns_with(index));
            }
        }
        columns.retain(|name| model.columns().iter().any(|column| column.name == *name));
        Ok(Self { model, encoder: Encoder::new(schema.clone()), outputs, columns })
    }

    pub(super) fn dim(&self) -> usize {
        self.model.outputs()[self.outputs[0]].width
    }

    pub(super) fn columns(&self) -> Vec<&'a str> {
        self.columns.iter().copied().collect()
    }

    fn side_of(&self, column: &str) -> Option<usize> {
        let side = self.model.signature().sides.get(column)?;
        SIDES.iter().position(|known| known == side)
    }

    pub(super) fn id_column(&self, side: usize) -> Result<&'a str> {
        self.model.signature().ids.get(&SIDES[side]).map(String::as_str).ok_or_else(|| {
            let name = VECTORS[side];
            let keys = self.model.columns().iter().filter(|column| column.kind == ColumnKind::Key);
            let known = Vec::from_iter(keys.map(|column| column.name.as_str())).join(", ");
            let fix = format!("name the column of {name} IDs with {}", Setting::EntityIds);
            self.error(format!("it has the keys {known}; {fix}"))
        })
    }

    /// Encodes each column from the rows that `source` selects for it. A column that is not there
    /// is missing. Errors refer to `rows`, which must not be longer than any source.
    fn encode<'r>(
        &self,
        rows: &Rows,
        source: impl Fn(&str) -> Option<&'r Rows>,
    ) -> Result<Encoded> {
        let count = rows.chunk.rows.len();
        let (fields, arrays): (Vec<_>, Vec<ArrayRef>) = (self.model.columns().iter())
            .map(|column| {
                let name = column.name.as_str();
                let batch = source(name).map(|rows| &rows.chunk.batch);
                let batch = batch.filter(|_| self.columns.contains(name));
                match batch
                    .and_then(|batch| Some((batch, batch.schema_ref().column_with_name(name)?)))
                {
                    Some((batch, (at, field))) => (field.clone(), batch.column(at).slice(0, count)),
                    None => (
                        Field::new(name, DataType::Null, true),
                        Arc::new(NullArray::new(count)) as _,
                    ),
                }
            })
            .unzip();
        let batch = RecordBatch::try_new(arrow_schema::Schema::new(fields).into(), arrays);
        let batch = batch.map_err(|error| self.error(error))?;
        let chunk = Chunk { batch, rows: rows.chunk.rows.clone() };
        let mut encoded = encode_from_file(&self.encoder, &rows.split, &chunk)?;
        if let Some(ids) = &self.model.ids {
            ids.fill(&mut encoded, |name| {
                chunk.batch.column_by_name(name).is_some_and(|array| array.data_type().is_null())
            });
        }
        known::skip_unknown_items(self.model, &mut encoded)?;
        Ok(encoded)
    }

    fn differ(&self, side: usize, a: &Predictions, b: &Predictions) -> bool {
        let [a, b] = [a, b]
            .map(|predictions| predictions.values[self.outputs[side]].iter().map(|x| x.to_bits()));
        a.ne(b)
    }

    /// Returns the inputs and the vectors of one side, without the other side's columns.
    pub(super) fn vectors(
        &self,
        side: usize,
        rows: &Rows,
        tally: &mut Tally,
    ) -> Result<(Encoded, Vec<f32>)> {
        let names = self.model.columns().iter().map(|column| column.name.as_str());
        let others = Vec::from_iter(names.filter(|name| self.side_of(name) == Some(1 - side)));
        let inputs = self.encode(rows, |name| (!others.contains(&name)).then_some(rows))?;
        let inputs = self.model.with_computed_features(inputs)?;
        let has_others = others.iter().any(|name| rows.chunk.batch.column_by_name(name).is_some());
        let mut own = if has_others {
            let full = self.model.run(&[&self.encode(rows, |_| Some(rows))?])?;
            let own = self.model.run_and_count(&[&inputs], tally)?;
            if self.differ(side, &full, &own) {
                return Err(self.depends_on_other(side));
            }
            own
        } else {
            // The other tower can cost a hundred times as much, so it runs for only one row.
            block_on(self.model.fetch_sharing(inputs.clone(), &others))?.run(Some(tally))?
        };
        let vectors = own.values.swap_remove(self.outputs[side]);
        if let Some(at) = vectors.iter().position(|x| !x.is_finite()) {
            let file = rows.split.file.clone();
            let row = rows.chunk.rows[at / self.dim()];
            let reason = format!("the model's `{}` vector is not finite", VECTORS[side]);
            return Err(downpour_features::Error::Row { file, row, reason }.into());
        }
        Ok((inputs, vectors))
    }

    /// Checks that the data of each side has all columns of that side.
    pub(super) fn check_columns(&self, present: &[Vec<&str>]) -> Result<()> {
        for column in self.columns() {
            let absent_from =
                match (self.side_of(column), [0, 1].map(|side| present[side].contains(&column))) {
                    (_, [false, false]) => "neither the users nor the items have it",
                    (Some(0), [false, _]) => "the users lack it",
                    (Some(1), [_, false]) => "the items lack it",
                    _ => continue,
                };
            return Err(self.error(format!(
                "it reads the column {column:?}, but {absent_from}; add the column, or name the \
                 columns of a file without a header line with {}",
                Setting::FileColumns
            )));
        }
        Ok(())
    }

    /// Checks that rows made of a user and an item get the scores that the search computes.
    pub(super) fn check_pairs(&self, samples: [&Rows; 2]) -> Result<()> {
        let shorter =
            samples[usize::from(samples[1].chunk.rows.len() < samples[0].chunk.rows.len())];
        let side_of = |name: &str| {
            let in_users = samples[0].chunk.batch.column_by_name(name).is_some();
            self.side_of(name).unwrap_or_else(|| usize::from(!in_users))
        };
        let run = |sides: &[usize]| {
            let source =
                |name: &str| sides.contains(&side_of(name)).then(|| samples[side_of(name)]);
            self.model.run(&[&self.encode(shorter, source)?])
        };
        let pairs = run(&[0, 1])?;
        for side in [0, 1] {
            if self.differ(side, &pairs, &run(&[side])?) {
                return Err(self.depends_on_other(side));
            }
        }
        let score = self
            .model
            .outputs()
            .iter()
            .position(|output| output.name == "score" && output.width == 1);
        let [users, items] = self.outputs.map(|at| pairs.values[at].chunks(self.dim()));
        for ((user, item), score) in
            users.zip(items).zip(score.iter().flat_map(|&at| &pairs.values[at]))
        {
            let terms = user.iter().zip(item).map(|(a, b)| a * b);
            let limit = SCORE_TOLERANCE * terms.clone().map(f32::abs).sum::<f32>();
            if (terms.sum::<f32>() - score).abs() > limit + f32::EPSILON {
                return Err(inseparable(
                    self.model,
                    "`score` is not the dot product of the vectors",
                ));
            }
        }
        Ok(())
    }

    fn depends_on_other(&self, side: usize) -> Error {
        let name = VECTORS[side];
        let other = VECTORS[1 - side];
        inseparable(self.model, &format!("the {name} vector depends on the {other}'s columns"))
    }

    fn error(&self, problem: impl std::fmt::Display) -> Error {
        Error::model(format!("model {:?}", self.model.job()), problem)
    }
}
