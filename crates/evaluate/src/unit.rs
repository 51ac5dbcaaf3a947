//! Decides which rows of a comparison are independent of each other.

use downpour_engine::metrics::{Code, part_of};
use downpour_features::encode::canonical;
use downpour_features::{Encoded, Salt, Schema};
use downpour_predict::{ColumnKind, Predictor};

use crate::Options;

/// The usual names of a column of users, in lower case and without separators or a final "id".
const USER_NAMES: [&str; 7] = ["user", "u", "customer", "visitor", "member", "account", "client"];

/// Returns the column whose values are the independent units, or `None` if each row is one.
/// `group` is the column of the data's lists.
pub(crate) fn column(
    models: &[&Predictor],
    options: &Options,
    group: Option<&String>,
) -> Option<String> {
    // Few schemas name their user, and an interval that ignores it would be too narrow.
    let mut keys = models.iter().flat_map(|model| model.columns());
    let is_user = |name: &str| {
        let name = name.to_lowercase().replace(['_', '.', '-', ' '], "");
        name != "u" && USER_NAMES.contains(&name.strip_suffix("id").unwrap_or(&name))
    };
    let named = keys.find(|column| column.kind == ColumnKind::Key && is_user(&column.name));
    let user = models.iter().find_map(|model| model.training_schema().spec().user.as_ref());
    options.by.as_ref().or(user).or_else(|| named.map(|column| &column.name)).or(group).cloned()
}

/// Gives each row the part of its unit.
pub(crate) struct Units {
    /// The index of the units' column among the passthrough columns, and the number of those.
    column: Option<(usize, usize)>,
    rows: u64,
}

impl Units {
    /// `schema` must pass `column` through.
    pub(crate) fn new(schema: &Schema, column: Option<&str>) -> Self {
        let all = schema.passthrough();
        let index = all.iter().position(|own| Some(own.column.as_str()) == column);
        Self { column: index.map(|index| (index, all.len())), rows: 0 }
    }

    /// A row without a value is a unit of its own, and a list belongs to that of its first row.
    pub(crate) fn parts(&mut self, batch: &Encoded) -> Vec<Code> {
        let mut parts = Vec::<Code>::with_capacity(batch.rows());
        let (salt, mut scratch) = (Salt::new(""), String::new());
        for row in 0..batch.rows() {
            self.rows += 1;
            let value =
                self.column.and_then(|(at, width)| batch.passthrough[row * width + at].as_ref());
            let value = value.filter(|value| !value.is_empty());
            // One user is 7 in one file, and 7.0 in another.
            let key = value.map_or(self.rows, |value| {
                salt.key(canonical::text(value, &mut scratch).unwrap_or(value))
            });
            let continues =
                row > 0 && batch.groups.get(row).is_some_and(|&id| id == batch.groups[row - 1]);
            parts.push(if continues { parts[row - 1] } else { part_of(key) });
        }
        parts
    }
}
