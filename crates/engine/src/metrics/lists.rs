//! The metrics at k of a model that scores rows, for all of them and for each slice.

use std::collections::BTreeMap;

use downpour_core::setting::Setting;
use downpour_features::{Encoded, Schema};

use super::ranking::{Graded, list_weight};
use super::{Code, Ranking};
use crate::{Error, Result};

/// The most rows that are ranked by user. Any user may have another row until the data ends.
const USER_ROWS_MAX: usize = if cfg!(test) { 20_000 } else { 50_000_000 };

/// Ranks the rows of each list as its batch arrives, and those of each user at the end.
pub(super) struct ListRankings {
    has_lists: bool,
    /// The index of each label without classes, and its column among the model's outputs.
    pub(super) labels: Vec<(usize, usize)>,
    columns: Vec<String>,
    blank: Vec<Ranking>,
    /// The metrics of each of `labels`, for all rows and for each column and code.
    pub(super) whole: Vec<Ranking>,
    pub(super) sliced: BTreeMap<(usize, Code), Vec<Ranking>>,
    waiting: Waiting,
}

/// The rows that have yet to be ranked.
#[derive(Default)]
struct Waiting {
    owners: Vec<u64>,
    /// The score and the grade of each row and label. A row that is left out has the grade NaN.
    results: Vec<(f32, f32)>,
    /// Empty if all count equally, as users do.
    weights: Vec<f32>,
    codes: Vec<Vec<Code>>,
}

impl ListRankings {
    /// `columns` names the columns with slices.
    pub(super) fn new(schema: &Schema, cutoffs: &[usize], columns: &[String]) -> Result<Self> {
        let has_lists = schema.spec().group.is_some();
        if !has_lists && schema.spec().user.is_none() {
            return Err(Error::usage(
                "a metric at k ranks the rows of each user or list; set `user` or `group` in the \
                 schema",
            ));
        }
        let mut labels = Vec::new();
        let mut output = 0;
        for (index, label) in schema.labels().iter().enumerate() {
            labels.extend(label.classes().is_empty().then_some((index, output)));
            output += label.classes().len().max(1);
        }
        if labels.is_empty() {
            return Err(Error::usage(
                "a metric at k needs one score per row, but a multiclass label has several; make \
                 the label binary or a regression, or use `downpour.metrics` on your own scores",
            ));
        }
        let blank = vec![Ranking::at(cutoffs); labels.len()];
        Ok(Self {
            has_lists,
            labels,
            columns: columns.into(),
            whole: blank.clone(),
            blank,
            sliced: BTreeMap::new(),
            waiting: Waiting::default(),
        })
    }

    pub(super) fn unit(&self) -> &'static str {
        if self.has_lists { "lists" } else { "users" }
    }

    pub(super) fn add(
        &mut self,
        batch: &Encoded,
        outputs: &[f32],
        codes: &[Vec<Code>],
    ) -> Result<()> {
        let waiting = &mut self.waiting;
        let rows = batch.rows().max(1);
        let (width, labels) = (outputs.len() / rows, batch.labels.len() / rows);
        for row in 0..batch.rows() {
            let counts = batch.weights.get(row).is_none_or(|&weight| weight > 0.0);
            waiting.results.extend(self.labels.iter().map(|&(label, output)| {
                let grade = if counts { batch.labels[row * labels + label] } else { f32::NAN };
                (outputs[row * width + output], grade)
            }));
        }
        waiting.codes.resize(codes.len(), Vec::new());
        waiting.codes.iter_mut().zip(codes).for_each(|(all, codes)| all.extend(codes));
        if self.has_lists {
            waiting.owners.clone_from(&batch.groups);
            waiting.weights.clone_from(&batch.weights);
            return self.rank();
        }
        waiting.owners.extend(&batch.users);
        if waiting.owners.len() > USER_ROWS_MAX {
            return Err(Error::usage(format!(
                "a metric at k over users keeps their rows, of which the data has more than \
                 {USER_ROWS_MAX}; evaluate a sample of the users, or sort the data by user and \
                 name that column as the schema's `group`"
            )));
        }
        Ok(())
    }

    /// Ranks the rows that are waiting.
    pub(super) fn rank(&mut self) -> Result<()> {
        let Waiting { owners, results, weights, codes } = std::mem::take(&mut self.waiting);
        let mut order = Vec::from_iter(0..owners.len() as u32);
        order.sort_unstable_by_key(|&row| (owners[row as usize], row));
        let lists = order.chunk_by(|&a, &b| owners[a as usize] == owners[b as usize]);
        for (column, codes) in self.columns.iter().zip(&codes) {
            let is_split = |rows: &&[u32]| {
                rows.iter().any(|&row| codes[row as usize] != codes[rows[0] as usize])
            };
            if let split @ 1.. = lists.clone().filter(is_split).count() {
                return Err(self.split_error(column, split, lists.count()));
            }
        }
        for rows in lists {
            for label in 0..self.labels.len() {
                let result = |row: &u32| results[*row as usize * self.labels.len() + label];
                let known = rows.iter().filter(|row| !result(row).1.is_nan());
                if known.clone().next().is_none() {
                    continue;
                }
                let weight_of = |row: &u32| weights.get(*row as usize).copied().unwrap_or(1.0);
                let weight = list_weight(known.clone().map(|row| (result(row).1, weight_of(row))));
                let graded = Graded::new(known.map(result));
                self.whole[label].add_graded(&graded, weight);
                for (column, codes) in codes.iter().enumerate() {
                    let slice = self.sliced.entry((column, codes[rows[0] as usize]));
                    slice.or_insert_with(|| self.blank.clone())[label].add_graded(&graded, weight);
                }
            }
        }
        Ok(())
    }

    /// Returns the metrics of each label in a slice.
    pub(super) fn of_slice(&self, place: (usize, Code)) -> &[Ranking] {
        self.sliced.get(&place).unwrap_or(&self.blank)
    }

    fn split_error(&self, column: &str, split: usize, all: usize) -> Error {
        let scope = if self.has_lists { " in one batch" } else { "" };
        Error::usage(format!(
            "the values of '{column}' split {split} of {all} {}{scope}, but a metric at k ranks all \
             rows of each; choose a column that is the same for those rows, or pass an empty {} to \
             get only the metrics of single rows",
            self.unit(),
            Setting::Named("k")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::tests::encode;

    #[test]
    fn only_users_have_a_limit_on_their_rows() {
        let rows = Vec::from_iter((0..USER_ROWS_MAX as u64 / 2 + 1).map(|row| (row / 5, 1.0)));
        for (owner, is_refused) in [("user", true), ("group", false)] {
            let (schema, batch) = encode(&format!("{owner} = 'who'"), &rows);
            let mut rankings = ListRankings::new(&schema, &[3], &[]).unwrap();
            rankings.add(&batch, &batch.labels, &[]).unwrap();
            let error = rankings.add(&batch, &batch.labels, &[]).err();
            let error = error.map(|error| error.to_string()).unwrap_or_default();
            assert_eq!(error.contains("more than 20000; evaluate a sample"), is_refused, "{error}");
        }
    }
}
