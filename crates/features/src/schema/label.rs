//! The labels of a schema: how they are read, and how each contributes to the loss.

use serde::{Deserialize, Serialize};

use super::{LabelSpec, SamplingRate};
use crate::{Classes, Error, Result};

/// One column of the label matrix.
#[derive(Clone, Debug, PartialEq)]
pub struct Label {
    pub name: String,
    pub column: String,
    pub rule: LabelRule,
    /// The objective, if the schema names one.
    pub objective: Option<Objective>,
    /// The factor of this label's loss in the total loss.
    pub loss_weight: f32,
    /// The loss factor of the positive class.
    pub positive_weight: f32,
    /// The loss factor of the negative class.
    pub negative_weight: f32,
    /// See [`LabelSpec::negative_sampling_rate`].
    pub negative_sampling_rate: Option<SamplingRate>,
    /// See [`LabelSpec::optional`].
    pub optional: Option<bool>,
}

/// The rule that converts a value into a label.
#[derive(Clone, Debug, PartialEq)]
pub enum LabelRule {
    /// Uses the number unchanged.
    Number,
    /// 1 if the value is above the threshold, otherwise 0.
    Above(f64),
    /// 1 if the value is in `positive`, otherwise 0. If `negative` is not empty, a value in neither
    /// list is an error.
    OneOf { positive: Vec<String>, negative: Vec<String> },
    /// The index of the value among the classes. Any other value is an error.
    Classes(Classes),
}

/// The loss function of a label.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Objective {
    /// Binary cross-entropy with logits. Labels must be in [0, 1].
    #[default]
    Binary,
    /// Mean squared error.
    Regression,
    /// Cross-entropy of the softmax of one logit per class. A label with `classes` has it.
    Multiclass,
    /// The logistic loss of each pair of a list's rows whose labels differ (RankNet).
    Pairwise,
    /// The cross-entropy between a list's labels and the softmax of its scores (ListNet).
    Listwise,
}

impl Objective {
    /// Returns the name used in schemas.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Objective::Binary => "binary",
            Objective::Regression => "regression",
            Objective::Multiclass => "multiclass",
            Objective::Pairwise => "pairwise",
            Objective::Listwise => "listwise",
        }
    }

    /// Returns true if the model's results only order the rows of a list.
    #[must_use]
    pub fn ranks(self) -> bool {
        matches!(self, Objective::Pairwise | Objective::Listwise)
    }

    /// Looks up an objective by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let all = [Objective::Binary, Objective::Regression, Objective::Multiclass];
        let ranking = [Objective::Pairwise, Objective::Listwise];
        all.into_iter().chain(ranking).find(|known| known.name() == name)
    }
}

impl Label {
    /// Returns true if the label has a pairwise or a listwise objective.
    #[must_use]
    pub fn ranks(&self) -> bool {
        self.objective.is_some_and(Objective::ranks)
    }

    /// Returns the objective that the schema names, or that its other settings imply.
    #[must_use]
    pub fn implied_objective(&self) -> Option<Objective> {
        let is_weighted = self.positive_weight != 1.0 || self.negative_weight != 1.0;
        let has_classes = is_weighted || self.rule != LabelRule::Number;
        self.objective.or_else(|| has_classes.then_some(Objective::Binary))
    }

    /// Returns the classes of a multiclass label. Any other label has none.
    #[must_use]
    pub fn classes(&self) -> &[String] {
        match &self.rule {
            LabelRule::Classes(classes) => classes.names(),
            _ => &[],
        }
    }

    pub(super) fn new(spec: &LabelSpec) -> Result<Self> {
        let name = spec.name.clone().unwrap_or_else(|| spec.column.clone());
        let invalid = |problem: &str| Error::schema(format!("label {name:?}: {problem}"));
        let classes = classes(spec).map_err(|problem| invalid(&problem))?;
        let mut objective = classes.as_ref().map(|_| Objective::Multiclass).or(spec.objective);
        let rule = match (spec.threshold, spec.positive.is_empty()) {
            (Some(threshold), true) if threshold.is_finite() => LabelRule::Above(threshold),
            (None, false) => LabelRule::OneOf {
                positive: spec.positive.clone(),
                negative: spec.negative.clone(),
            },
            (None, true) if spec.negative.is_empty() => {
                classes.map_or(LabelRule::Number, LabelRule::Classes)
            }
            _ => {
                return Err(invalid(
                    "set either a finite `threshold`, or `positive` (and optionally `negative`), \
                     or neither",
                ));
            }
        };
        let has_class_weights = spec.positive_weight.or(spec.negative_weight).is_some();
        if spec.objective.is_some_and(Objective::ranks)
            && (has_class_weights || spec.negative_sampling_rate.is_some())
        {
            return Err(invalid(
                "its objective learns an order and no probabilities; remove `positive_weight`, \
                 `negative_weight` and `negative_sampling_rate`",
            ));
        }
        let loss_weight = spec.loss_weight.unwrap_or(1.0);
        if !(loss_weight.is_finite() && loss_weight >= 0.0) {
            return Err(invalid("`loss_weight` must be finite and at least 0"));
        }
        let class_weight = |option: &str, weight: Option<f32>| match weight {
            None => Ok(1.0),
            Some(_) if spec.objective == Some(Objective::Regression) => Err(invalid(&format!(
                "a regression has no classes; remove `{option}`, or set `objective = \"binary\"`"
            ))),
            Some(weight) if weight.is_finite() && weight > 0.0 => Ok(weight),
            Some(_) => Err(invalid(&format!("`{option}` must be finite and above 0"))),
        };
        if spec.negative_sampling_rate.is_some() {
            if objective.replace(Objective::Binary) == Some(Objective::Regression) {
                return Err(invalid(
                    "a regression has no negatives; remove `negative_sampling_rate`",
                ));
            }
            if spec.positive_weight.unwrap_or(1.0) != spec.negative_weight.unwrap_or(1.0) {
                return Err(invalid(
                    "class weights would shift the probabilities that `negative_sampling_rate` \
                     corrects; remove `positive_weight` and `negative_weight`",
                ));
            }
        }
        Ok(Self {
            negative_sampling_rate: spec.negative_sampling_rate,
            positive_weight: class_weight("positive_weight", spec.positive_weight)?,
            negative_weight: class_weight("negative_weight", spec.negative_weight)?,
            name,
            column: spec.column.clone(),
            rule,
            objective,
            loss_weight,
            optional: spec.optional,
        })
    }
}

/// Returns the classes of a multiclass label, whose other settings must suit them.
fn classes(spec: &LabelSpec) -> std::result::Result<Option<Classes>, String> {
    if spec.classes.is_empty() {
        return match spec.objective {
            Some(Objective::Multiclass) => {
                Err("a multiclass label needs its values; list them in `classes`".into())
            }
            _ => Ok(None),
        };
    }
    let reweigh = ", and give the rows a `weight` column instead";
    let conflicts = [
        ("objective", spec.objective.is_some_and(|named| named != Objective::Multiclass), ""),
        ("threshold", spec.threshold.is_some(), ""),
        ("positive", !spec.positive.is_empty(), ""),
        ("negative", !spec.negative.is_empty(), ""),
        ("positive_weight", spec.positive_weight.is_some(), reweigh),
        ("negative_weight", spec.negative_weight.is_some(), reweigh),
        ("negative_sampling_rate", spec.negative_sampling_rate.is_some(), reweigh),
    ];
    if let Some((setting, _, fix)) = conflicts.into_iter().find(|&(_, is_set, _)| is_set) {
        return Err(format!("`{setting}` does not suit a label with `classes`; remove it{fix}"));
    }
    Classes::new(&spec.classes).map(Some)
}
