//! The loss of a schema's labels, independent of any tensor library.

use downpour_data::row_in_file;
use downpour_features::{Encoded, Label, Objective, Schema};

use crate::{Error, Result};

/// The targets and weights that define the loss of a batch: `Σ weights[i] · ℓ(outputs[i],
/// values[i])`, where ℓ is the elementwise loss of the label's [`Objective`].
///
/// This equals the sum over the labels of `loss_weight` times the label's mean loss. The mean
/// covers the rows that have the label. Sample weights and class weights scale the losses but not
/// the divisor, like `weight` and `pos_weight` in `torch.nn.BCEWithLogitsLoss`.
#[derive(Clone, Debug, PartialEq)]
pub struct Targets {
    /// The targets, as a row-major `[samples, labels]` matrix. All are finite. That of a
    /// multiclass label is the index of the class.
    pub values: Vec<f32>,
    /// The weight of each target. It is 0 for a missing label.
    pub weights: Vec<f32>,
}

impl Targets {
    /// Computes the targets of a batch that was encoded with `schema`. A label that names no
    /// objective is binary. The sample weights are divided by `mean_weight`, which must not be the
    /// batch's own in training: see [`Step::mean_weight`](crate::Step::mean_weight).
    ///
    /// # Errors
    /// Fails if a binary label is outside [0, 1], where the cross-entropy is unbounded below, or
    /// if an objective compares the rows of a list.
    pub fn new(schema: &Schema, batch: &Encoded, mean_weight: f64) -> Result<Self> {
        let mut values = vec![0.0; batch.labels.len()];
        let mut weights = values.clone();
        let width = schema.labels().len();
        for (column, label) in schema.labels().iter().enumerate() {
            if label.ranks() {
                return Err(Error::usage(format!(
                    "label {:?}: only `job.fit` in Python has the pairwise and listwise losses; \
                     use that, compute the loss yourself, or set another `objective`",
                    label.name
                )));
            }
            let rows = (0..batch.rows()).filter(|row| !batch.labels[row * width + column].is_nan());
            let sample_weight = |row: usize| batch.weights.get(row).map_or(1.0, |&w| f64::from(w));
            let total = rows.clone().count() as f64 * mean_weight;
            for row in rows {
                let at = row * width + column;
                let (value, class_weight) = match (label.objective, batch.labels[at]) {
                    (Some(Objective::Regression | Objective::Multiclass), value) => (value, 1.0),
                    // a·y·ln p + b·(1 − y)·ln(1 − p) is a scaled cross-entropy of another target.
                    (_, y @ 0.0..=1.0) => {
                        let positive = label.positive_weight * y;
                        let sum = positive + label.negative_weight * (1.0 - y);
                        (positive / sum, sum)
                    }
                    (_, value) => return Err(out_of_range(label, value, batch, row)),
                };
                values[at] = value;
                weights[at] =
                    (sample_weight(row) / total) as f32 * class_weight * label.loss_weight;
            }
        }
        Ok(Self { values, weights })
    }
}

pub(crate) fn out_of_range(label: &Label, value: f32, batch: &Encoded, row: usize) -> Error {
    let origin = &batch.origins[row];
    // Many datasets mark unlabeled rows with -1, which a threshold would turn into negatives.
    let unlabeled = match value < 0.0 {
        true => format!(
            "if it marks unlabeled rows, set `missing = [\"{value}\"]` at the top of the schema \
             and `optional = true` for the [[label]]; otherwise, "
        ),
        false => String::new(),
    };
    let reason = format!(
        "label {value} is outside [0, 1]; {unlabeled}for this [[label]] in the schema, set \
         `objective = \"regression\"` to predict the number, or `threshold` to make it binary, \
         or list its values in `classes`"
    );
    let file = origin.split.file.clone();
    let row = row_in_file(&origin.split, origin.row);
    downpour_features::Error::Value { file, row, column: label.column.clone(), reason }.into()
}
