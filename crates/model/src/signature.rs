//! What a model's outputs mean, and which side each of its columns describes
//! (docs/reference/export-format.md#signature).

use std::collections::BTreeMap;

use downpour_features::{Objective, Schema};
use serde::{Deserialize, Serialize};

/// What is known about a model's outputs and columns. Whatever it does not list is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Signature {
    /// The model's results, by name.
    pub outputs: BTreeMap<String, Output>,
    /// The objective of each label. The training data decides where the schema does not.
    pub objectives: BTreeMap<String, Objective>,
    /// The side of each raw column of a retrieval model.
    pub sides: BTreeMap<String, Side>,
    /// The column that identifies a user, and the one that identifies an item.
    pub ids: BTreeMap<Side, String>,
}

/// One result of a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// What the numbers are.
    pub kind: OutputKind,
    /// The label that the result predicts, if any.
    pub label: Option<String>,
    /// True if the kind, or the objective that it presumes, was inferred rather than declared.
    #[serde(default)]
    pub inferred: bool,
}

/// What the numbers of an [`Output`] are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputKind {
    /// Log-odds, which the sigmoid turns into probabilities, or for a multiclass label the softmax.
    Logits,
    /// Probabilities.
    Probabilities,
    /// Numbers that are used as they are, such as those of a regression.
    Values,
    /// The user's or the item's vector of a retrieval model.
    Vectors,
}

/// The vector of a retrieval model that depends on a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// The user's vector.
    User,
    /// The item's vector.
    Item,
    /// Both vectors. Such a model can score pairs, but cannot search.
    Both,
}

impl Output {
    /// Returns a declared output that predicts `label`.
    #[must_use]
    pub fn of_label(label: &str, kind: OutputKind) -> Self {
        Self { kind, label: Some(label.into()), inferred: false }
    }

    /// Returns the label if the output is declared to predict its probability.
    fn binary_label(&self) -> Option<&str> {
        let is_binary = matches!(self.kind, OutputKind::Logits | OutputKind::Probabilities);
        self.label.as_deref().filter(|_| is_binary && !self.inferred)
    }
}

impl Signature {
    /// Returns the signature of a model with one result per label: a value for a regression, and
    /// one of `kind` for any other label.
    #[must_use]
    pub fn ranker(schema: &Schema, kind: OutputKind) -> Self {
        let mut signature = Self::default();
        for label in schema.labels() {
            let objective = label.objective.unwrap_or_default();
            let has_values = objective == Objective::Regression || objective.ranks();
            let kind = if has_values { OutputKind::Values } else { kind };
            signature.outputs.insert(label.name.clone(), Output::of_label(&label.name, kind));
            signature.objectives.insert(label.name.clone(), objective);
        }
        signature
    }

    /// Returns the signature of a model with the vectors `user` and `item`. The arguments name the
    /// features and numbers of each side. The first of `item` is the feature with the item's ID.
    /// The parallel columns of a history are on its side.
    #[must_use]
    pub fn retriever(schema: &Schema, user: &[&str], item: &[&str]) -> Self {
        let mut signature = Self::default();
        for (vector, side, names) in [("user", Side::User, user), ("item", Side::Item, item)] {
            let output = Output { kind: OutputKind::Vectors, label: None, inferred: false };
            signature.outputs.insert(vector.into(), output);
            let features = schema.features().iter().enumerate();
            let features = features.filter(|(_, feature)| names.contains(&&*feature.name));
            let keys = features.flat_map(|(index, _)| schema.columns_with(index));
            let numbers = schema.numbers().iter().map(|number| number.column.as_str());
            for column in keys.chain(numbers.filter(|column| names.contains(column))) {
                let known = signature.sides.entry(column.into()).or_insert(side);
                if *known != side {
                    *known = Side::Both;
                }
            }
        }
        let column_of = |name: &&str| {
            let feature = schema.features().iter().find(|feature| feature.name == *name)?;
            let [column] = feature.columns()[..] else { return None };
            Some(column.to_owned())
        };
        signature.ids.extend(schema.spec().user.clone().map(|column| (Side::User, column)));
        signature.ids.extend(item.first().and_then(column_of).map(|column| (Side::Item, column)));
        signature
    }

    /// Returns true if nothing is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the kind of the output that predicts `label`.
    #[must_use]
    pub fn kind_for(&self, label: &str) -> Option<OutputKind> {
        let output = self.outputs.values().find(|output| output.label.as_deref() == Some(label));
        output.map(|output| output.kind)
    }

    /// Adds what `given` knows. A declaration replaces an earlier one, but an inferred output only
    /// fills a gap, so that all workers follow the first.
    ///
    /// A label stays a regression even if later data has only zeros and ones, unless its output is
    /// declared to be logits or probabilities.
    pub fn merge(&mut self, given: &Self) {
        for (name, output) in &given.outputs {
            if !(output.inferred && self.outputs.contains_key(name)) {
                self.outputs.insert(name.clone(), output.clone());
            }
        }
        for (label, &objective) in &given.objectives {
            if objective.ranks() || self.objectives.get(label) != Some(&Objective::Regression) {
                self.objectives.insert(label.clone(), objective);
            }
        }
        for output in self.outputs.values_mut() {
            let objective = output.label.as_ref().and_then(|label| self.objectives.get(label));
            if objective == Some(&Objective::Multiclass) {
                continue;
            }
            if objective.is_some_and(|objective| objective.ranks()) {
                output.kind = OutputKind::Values;
            } else if let Some(label) = output.binary_label() {
                self.objectives.insert(label.into(), Objective::Binary);
            } else if objective == Some(&Objective::Regression) {
                output.kind = OutputKind::Values;
            }
        }
        self.sides.extend(given.sides.clone());
        self.ids.extend(given.ids.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::OutputKind::{Logits, Probabilities, Values};
    use super::*;

    fn output(kind: OutputKind, inferred: bool) -> Signature {
        let output = Output { inferred, ..Output::of_label("y", kind) };
        Signature { outputs: [("y".into(), output)].into(), ..Signature::default() }
    }

    fn data(objective: Objective) -> Signature {
        Signature { objectives: [("y".into(), objective)].into(), ..Signature::default() }
    }

    #[test]
    fn declarations_outrank_data_and_data_outranks_inference() {
        let mut stored = data(Objective::Binary);
        for (given, kind, objective) in [
            (output(Logits, true), Logits, Objective::Binary),
            (output(Probabilities, true), Logits, Objective::Binary),
            (data(Objective::Regression), Values, Objective::Regression),
            (data(Objective::Binary), Values, Objective::Regression),
            (output(Probabilities, false), Probabilities, Objective::Binary),
            (data(Objective::Regression), Probabilities, Objective::Binary),
            (output(Logits, false), Logits, Objective::Binary),
        ] {
            stored.merge(&given);
            assert_eq!((stored.kind_for("y"), stored.objectives["y"]), (Some(kind), objective));
        }
    }

    #[test]
    fn sides_of_features_become_those_of_their_columns() {
        let schema = Schema::parse(
            "dim = 2\nuser = 'who'\n[[key]]\ncolumn = 'sku'\nname = 'product'\n[[key]]\n\
             column = 'tags'\nweights = 'counts'\n[[bucket]]\ncolumn = 'hour'\nboundaries = [12]\n\
             [[number]]\ncolumns = ['hour', 'unused']",
        );
        let signature =
            Signature::retriever(&schema.unwrap(), &["tags", "hour"], &["product", "hour_bucket"]);
        let stored = serde_json::json!(signature);
        let sides =
            serde_json::json!({"sku": "item", "tags": "user", "counts": "user", "hour": "both"});
        assert_eq!(stored["sides"], sides);
        assert_eq!(stored["ids"], serde_json::json!({"user": "who", "item": "sku"}));
    }
}
