//! Statistics of a dataset, in memory that does not grow with the number of rows.
//!
//! A [`Profile`] describes every column and can [suggest](Profile::suggest) a schema. [`TableKeys`]
//! counts the rows that a schema's tables will have. Both are pure, mergeable state, which a
//! [`Scan`] fills from a dataset. A profile can be stored with serde.

mod distinct;
mod frequent;
mod keys;
mod overlaps;
mod quantiles;
mod scan;
mod separators;
mod suggest;
mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::ArrayRef;
use arrow_schema::{DataType, Field};
use downpour_features::encode::column::{Column, Fault};
use downpour_features::encode::rules::Rules;
use downpour_features::{Chunk, Result, Split};
use serde::{Deserialize, Serialize};

pub use distinct::Distinct;
pub use frequent::Frequent;
pub use keys::TableKeys;
use overlaps::{Overlaps, Positives};
pub use quantiles::Quantiles;
pub use scan::{Scan, Scanned, Statistics};
pub use suggest::Suggestion;
pub use values::{Kind, Values, format_time};

/// The type of columns whose file does not say what they hold.
const UNTYPED: &str = "text";
const STRING: &str = "string";
const NULL: &str = "null";

/// The statistics of all columns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    /// The columns, in the order in which they first appeared.
    pub columns: Vec<ColumnProfile>,
    /// Strings that count as missing values.
    missing: Vec<String>,
    first_file: Option<String>,
    overlaps: Overlaps,
}

/// The statistics of one column.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ColumnProfile {
    pub name: String,
    /// Number of rows in the files that have the column.
    pub rows: u64,
    /// Each stored type, and the first file that has it.
    pub types: BTreeMap<String, String>,
    /// The first file that lacks the column.
    pub absent_from: Option<String>,
    /// Why the column cannot be read. Its statistics are then incomplete.
    pub unsupported: Option<String>,
    /// `None` if the column is unsupported or has no type.
    pub shape: Option<Shape>,
    /// The single values, the items of lists, the keys of maps, or the indices of the nonzero
    /// entries of vectors.
    pub values: Values,
    /// The lengths of the lists, maps and vectors that are not null.
    pub lengths: Quantiles,
    /// The values of maps, and the nonzero values of vectors.
    pub weights: Quantiles,
    /// Number of rows that are null or have no items, unless the column has single values.
    empty_rows: u64,
}

/// What one row of a column holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shape {
    Single,
    List,
    Map,
    /// A Spark ML vector.
    Vector,
}

impl Profile {
    /// Creates an empty profile, for which the strings in `missing` are missing values.
    #[must_use]
    pub fn new(missing: &[String]) -> Self {
        Self { missing: missing.to_vec(), ..Self::default() }
    }

    #[must_use]
    pub fn column(&self, name: &str) -> Option<&ColumnProfile> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Describes unsupported columns, and those that differ between files or rows.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for column in &self.columns {
            let mut warn = |text| warnings.push(format!("column {:?}: {text}", column.name));
            if let Some(file) = &column.absent_from {
                warn(format!("{file} does not have it"));
            }
            if column.types.len() > 1 {
                let types = column.types.iter().map(|(name, file)| format!("{name} in {file}"));
                warn(format!("it is stored as {}", types.collect::<Vec<_>>().join(", and as ")));
            }
            let values = &column.values;
            if let Some(reason) = &column.unsupported {
                warn(reason.clone());
            } else if let Some(fault) = &values.not_a_number
                && values.kind() != Kind::Text
            {
                warn(fault.clone());
            } else if let Some(example) = &values.not_a_number
                && values.numbers.count() * 2 >= values.present()
            {
                warn(format!("most values are numbers, but {example}"));
            }
        }
        warnings
    }

    /// Returns the positions of the columns that `file` has. It adds the new ones, and marks those
    /// that `file` or the earlier files lack.
    fn align<'a>(&mut self, file: &str, names: impl Iterator<Item = &'a String>) -> Vec<usize> {
        let mut positions = Vec::new();
        let mut present = vec![false; self.columns.len()];
        for (guess, name) in names.enumerate() {
            let mut candidates = [guess].into_iter().chain(0..self.columns.len());
            let found = candidates
                .find(|&at| self.columns.get(at).is_some_and(|column| column.name == *name));
            let at = found.unwrap_or_else(|| {
                let name = name.clone();
                let absent_from = self.first_file.clone();
                self.columns.push(ColumnProfile { name, absent_from, ..ColumnProfile::default() });
                present.push(true);
                present.len() - 1
            });
            present[at] = true;
            positions.push(at);
        }
        for (column, _) in self.columns.iter_mut().zip(present).filter(|(_, present)| !present) {
            column.absent_from.get_or_insert_with(|| file.into());
        }
        self.first_file.get_or_insert_with(|| file.into());
        positions
    }
}

impl Statistics for Profile {
    fn add(&mut self, split: &Arc<Split>, chunk: &Chunk) -> Result<()> {
        let fields = chunk.batch.schema_ref().fields();
        let positions = self.align(&split.file, fields.iter().map(|field| field.name()));
        let rules = Rules::new(&self.missing);
        let mut numeric = Vec::new();
        for ((at, field), array) in positions.into_iter().zip(fields).zip(chunk.batch.columns()) {
            let column = &mut self.columns[at];
            if let Err(reason) = column.add(&split.file, field, array, &rules) {
                column.unsupported.get_or_insert(reason);
            } else if column.shape == Some(Shape::Single)
                && let Ok(values) = Column::new(field, array, &rules)
            {
                numeric
                    .extend(Positives::new(&values, array.len()).map(|rows| (field.name(), rows)));
            }
        }
        self.overlaps.add(&numeric);
        Ok(())
    }

    fn merge(&mut self, other: &Self) {
        let Some(file) = &other.first_file else { return };
        self.overlaps.merge(&other.overlaps);
        let positions = self.align(file, other.columns.iter().map(|column| &column.name));
        for (at, column) in positions.into_iter().zip(&other.columns) {
            self.columns[at].merge(column);
        }
    }
}

impl ColumnProfile {
    /// Returns the number of rows without a value, or without any item.
    #[must_use]
    pub fn missing(&self) -> u64 {
        match self.shape {
            Some(Shape::Single) => self.rows.saturating_sub(self.values.present()),
            _ => self.empty_rows,
        }
    }

    /// Returns the stored type, or the inferred one for a column of a text file.
    #[must_use]
    pub fn type_name(&self) -> String {
        let names = self.types.keys().map(|name| name.replace(UNTYPED, self.values.kind().name()));
        names.reduce(|a, b| format!("{a} or {b}")).unwrap_or_else(|| NULL.into())
    }

    fn is_string(&self) -> bool {
        self.types.contains_key(STRING)
    }

    fn add(
        &mut self,
        file: &str,
        field: &Field,
        array: &ArrayRef,
        rules: &Rules,
    ) -> std::result::Result<(), Fault> {
        self.rows += array.len() as u64;
        if field.data_type().is_null() {
            self.empty_rows += array.len() as u64;
            return Ok(());
        }
        let column = Column::new(field, array, rules);
        let is_vector = column.as_ref().is_ok_and(Column::is_vector);
        let name = if is_vector { "vector".into() } else { type_name(field) };
        self.types.entry(name).or_insert_with(|| file.into());
        let column = column?;
        let stored = leaf(field.data_type());
        let mut entries = Vec::new();
        for i in 0..array.len() {
            let (shape, length) = if let Some((range, items)) = column.list() {
                self.values.add(items, range(i), stored, file);
                (Shape::List, range(i).len())
            } else if let Some((range, [keys, weights])) = column.map() {
                self.values.add(keys, range(i), stored, file);
                for at in range(i) {
                    let weight = weights.number(at).map_err(|fault| {
                        format!("the values of a map are the weights of its keys, but {fault}")
                    })?;
                    weight.into_iter().for_each(|x| self.weights.insert(x));
                }
                (Shape::Map, range(i).len())
            } else if is_vector {
                column.nonzero(i, &mut entries)?;
                for &(index, weight) in &entries {
                    self.values.add_index(index);
                    self.weights.insert(weight);
                }
                (Shape::Vector, column.length(i)?.unwrap_or(0))
            } else {
                self.set_shape(Shape::Single);
                self.values.add(&column, 0..array.len(), stored, file);
                break;
            };
            self.set_shape(shape);
            self.empty_rows += u64::from(column.is_null(i) || length == 0);
            if !column.is_null(i) {
                self.lengths.insert(length as f64);
            }
        }
        Ok(())
    }

    fn merge(&mut self, other: &Self) {
        self.rows += other.rows;
        self.empty_rows += other.empty_rows;
        for (name, file) in &other.types {
            self.types.entry(name.clone()).or_insert_with(|| file.clone());
        }
        keep_first(&mut self.absent_from, &other.absent_from);
        keep_first(&mut self.unsupported, &other.unsupported);
        other.shape.into_iter().for_each(|shape| self.set_shape(shape));
        self.values.merge(&other.values);
        self.lengths.merge(&other.lengths);
        self.weights.merge(&other.weights);
    }

    fn set_shape(&mut self, shape: Shape) {
        if *self.shape.get_or_insert(shape) != shape {
            self.unsupported.get_or_insert_with(|| "the files have incompatible types".into());
        }
    }
}

fn keep_first(first: &mut Option<String>, second: &Option<String>) {
    if first.is_none() {
        first.clone_from(second);
    }
}

/// Returns the type of a column's single values, or of the items of its lists.
fn leaf(data_type: &DataType) -> &DataType {
    match data_type {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            leaf(item.data_type())
        }
        DataType::Dictionary(_, values) => leaf(values),
        other => other,
    }
}

fn type_name(field: &Field) -> String {
    match field.data_type() {
        _ if field.extension_type_name() == Some("arrow.uuid") => "uuid".into(),
        DataType::Binary => UNTYPED.into(),
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => STRING.into(),
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            format!("list<{}>", type_name(item))
        }
        DataType::Map(entries, _) => type_name(entries).replacen("struct", "map", 1),
        DataType::Struct(fields) => {
            let names: Vec<String> = fields.iter().map(|field| type_name(field)).collect();
            format!("struct<{}>", names.join(", "))
        }
        other => other.to_string().to_lowercase(),
    }
}
