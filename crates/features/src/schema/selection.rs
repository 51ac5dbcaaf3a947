//! Reduces a schema to the columns that some data has, such as a catalog of items.

use super::{Columns, Feature, Filter, KeySpec, NumberSpec, Schema, Spec};
use crate::Result;

impl Schema {
    /// Returns the inputs that need no other than these `columns`, with one section for each.
    pub fn select(&self, columns: &[&str]) -> Result<Self> {
        let has = |column: &str| columns.contains(&column);
        let is_complete = |feature: &Feature| {
            feature.columns().into_iter().chain(feature.weight_column()).all(has)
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
        let mut crosses = self.features[self.features.len() - spec.crosses.len()..].iter();
        spec.crosses.retain(|_| crosses.next().is_some_and(is_complete));
        spec.buckets.retain(|bucket| has(&bucket.column));
        spec.labels.retain(|label| has(&label.column));
        spec.weight.take_if(|column| !has(column));
        let tested = self.condition.iter().flat_map(Filter::columns);
        spec.condition.take_if(|_| !tested.into_iter().all(has));
        spec.user.take_if(|column| !has(column));
        Self::new(spec)
    }
}
