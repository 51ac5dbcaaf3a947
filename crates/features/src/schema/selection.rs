//! Reduces a schema to the columns that some data has, or to the inputs that a model uses.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    Columns, Feature, Filter, KeySpec, Number, NumberSpec, Objective, PassthroughSpec, Schema, Spec,
};
use crate::Result;

/// The inputs of a schema that a model does not need, such as a position that only training uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnusedInputs {
    /// The names of the features and of the [parallel columns](Schema::parallel).
    pub features: BTreeSet<String>,
    /// The columns of the numbers.
    pub numbers: BTreeSet<String>,
}

impl UnusedInputs {
    /// Returns true if the model needs all inputs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.features.is_empty() && self.numbers.is_empty()
    }
}

impl Schema {
    /// Returns a schema that reads no column for the `unused` inputs. They keep their positions,
    /// and are encoded as missing.
    #[must_use]
    pub fn without(&self, unused: &UnusedInputs) -> Self {
        let mut unused = unused.clone();
        self.keep_histories(&mut unused);
        Self { unused, ..self.clone() }
    }

    /// Returns false if the feature or parallel column has been [left out](Schema::without).
    #[must_use]
    pub fn uses_feature(&self, name: &str) -> bool {
        !self.unused.features.contains(name)
    }

    /// Returns false if the number has been [left out](Schema::without).
    #[must_use]
    pub fn uses_number(&self, number: &Number) -> bool {
        !self.unused.numbers.contains(&number.column)
    }

    /// Returns true if the encoder reads the columns of the feature at `index`.
    pub(crate) fn reads_feature(&self, index: usize) -> bool {
        let has_target = self.target.is_some_and(|target| target.list == index);
        !self.is_target(index) && (has_target || self.uses_feature(&self.features[index].name))
    }

    /// Returns the inputs that need no other than these `columns`, with one section for each.
    pub fn select(&self, columns: &[&str]) -> Result<Self> {
        let has = |column: &str| columns.contains(&column);
        let is_complete = |feature: &Feature| {
            let history = feature.along.into_iter().flat_map(|at| self.features[at].columns());
            feature.columns().into_iter().chain(feature.weight_column()).chain(history).all(has)
        };
        let mut spec =
            Spec { keys: Vec::new(), numbers: Vec::new(), tables: Vec::new(), ..self.spec.clone() };
        let has_list = self.target.is_some_and(|target| is_complete(&self.features[target.list]));
        let mut features = self.features.iter();
        for key in &self.spec.keys {
            for (column, feature) in key.columns.expand()?.into_iter().zip(&mut features) {
                let last_of = key.last_of.clone().filter(|_| has_list && !has(&column));
                if last_of.is_some() || is_complete(feature) {
                    spec.keys.push(KeySpec {
                        columns: Columns::One(column),
                        last_of,
                        ..key.clone()
                    });
                }
            }
        }
        for number in &self.spec.numbers {
            for column in number.columns.expand()?.into_iter().filter(|column| has(column)) {
                spec.numbers.push(NumberSpec { columns: Columns::One(column), ..number.clone() });
            }
        }
        let passthrough = self.passthrough.iter().filter(|passthrough| has(&passthrough.column));
        let passthrough = passthrough.map(|passthrough| PassthroughSpec {
            columns: Columns::One(passthrough.column.clone()),
            content: passthrough.content,
        });
        spec.passthrough = passthrough.collect();
        let has_target = spec.keys.iter().any(|key| key.last_of.is_some());
        let mut lists = self.parallel.iter().filter(|parallel| parallel.now_of.is_none());
        spec.parallel.retain_mut(|section| {
            let Some(list) = lists.next() else { return false };
            let gives_target = self.target.is_some_and(|target| target.list == list.history);
            section.now.take_if(|now| !(has(now) || (has_target && gives_target)));
            has(&list.column) && is_complete(&self.features[list.history])
        });
        let mut crosses = self.features[self.features.len() - spec.crosses.len()..].iter();
        spec.crosses.retain(|_| crosses.next().is_some_and(is_complete));
        spec.buckets.retain(|bucket| has(&bucket.column));
        spec.labels.retain(|label| has(&label.column));
        spec.weight.take_if(|column| !has(column));
        let tested = self.condition.iter().flat_map(Filter::columns);
        spec.condition.take_if(|_| !tested.into_iter().all(has));
        spec.user.take_if(|column| !has(column));
        if spec.group.take_if(|column| !has(column)).is_some() {
            spec.labels.retain(|label| !label.objective.is_some_and(Objective::ranks));
        }
        Self::new(spec)
    }
}
