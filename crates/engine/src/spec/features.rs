use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_features::{FileSpec, Keep, KeySpec, LabelSpec, NumberSpec, Pooling, Schema, Spec};

use super::TableHandle;
use crate::{Error, Result};

/// Maps data columns to embedding tables, dense inputs and labels. The pipeline uses it to prefetch
/// embeddings.
///
/// Strings and integers are hashed with the table name as salt, as in [`TableHandle::key`]. Use
/// [`Features::raw`] for columns that already hold keys. A missing value or an empty list embeds to
/// a zero vector and creates no row. For crosses, buckets and other transforms, use a schema file
/// with [`Features::from_schema`].
///
/// # Example
///
/// ```no_run
/// # use downpour_engine::{Features, Pooling, TableHandle};
/// # fn define(users: TableHandle, items: TableHandle) {
/// let features = Features::new()
///     .one("user_id", &users) // [batch, dim]
///     .bag("last_items", &items, Pooling::Mean) // [batch, dim]
///     .dense(["price", "hour"]) // [batch, 2]
///     .label("click"); // [batch]
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Features {
    spec: Spec,
    tables: BTreeMap<String, TableHandle>,
    /// The name of a modifier that was called before any feature was added.
    misused: Option<&'static str>,
    unchecked: bool,
    normalized_numbers: Vec<String>,
}

impl Features {
    /// Creates an empty set of features.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates features from a schema. `tables` must contain every table that the schema names. The
    /// embedding dimensions come from `tables`, not from the schema.
    #[must_use]
    pub fn from_schema(schema: &Schema, tables: BTreeMap<String, TableHandle>) -> Self {
        Self { spec: schema.spec().clone(), tables, ..Self::default() }
    }

    /// Adds a single-valued categorical column. Its embedding has shape `[batch, dim]`.
    #[must_use]
    pub fn one(self, column: &str, table: &TableHandle) -> Self {
        self.bag(column, table, Pooling::Sum)
    }

    /// Adds a multi-valued categorical column, like PyTorch's `EmbeddingBag`.
    ///
    /// The pooled embedding has shape `[batch, dim]`. [`Pooling::Padded`] requires
    /// [`Features::max_len`] and gives `[batch, max_len, dim]`.
    #[must_use]
    pub fn bag(mut self, column: &str, table: &TableHandle, pooling: Pooling) -> Self {
        self.spec.keys.push(KeySpec {
            columns: column.into(),
            table: Some(table.name().into()),
            dim: Some(table.dim()),
            pool: Some(pooling),
            ..KeySpec::default()
        });
        self.tables.insert(table.name().into(), table.clone());
        self
    }

    /// Uses the integers of the last added feature as keys, without hashing.
    #[must_use]
    pub fn raw(self) -> Self {
        self.change("raw", |key| key.raw = true)
    }

    /// Reads the last added feature as a string of values separated by `separator`.
    #[must_use]
    pub fn separated_by(self, separator: &str) -> Self {
        self.change("separated_by", |key| key.separator = Some(separator.into()))
    }

    /// Truncates the last added feature to its first `len` values.
    #[must_use]
    pub fn max_len(self, len: u32) -> Self {
        self.change("max_len", |key| key.max_len = Some(len))
    }

    /// Truncates the last added feature to its last `len` values, which are the newest ones of a
    /// history that starts with the oldest.
    #[must_use]
    pub fn keep_last(self, len: u32) -> Self {
        self.change("keep_last", |key| (key.max_len, key.keep) = (Some(len), Keep::Last))
    }

    /// Reads one weight per value of the last added feature from `column`.
    #[must_use]
    pub fn weighted_by(self, column: &str) -> Self {
        self.change("weighted_by", |key| key.weights = Some(column.into()))
    }

    fn change(mut self, method: &'static str, change: impl FnOnce(&mut KeySpec)) -> Self {
        match self.spec.keys.last_mut() {
            Some(key) => change(key),
            None => self.misused = Some(method),
        }
        self
    }

    /// Adds numeric columns. They become the columns of [`Step::dense`](crate::Step::dense), in
    /// this order.
    #[must_use]
    pub fn dense<'a>(mut self, columns: impl IntoIterator<Item = &'a str>) -> Self {
        let columns = columns.into_iter().collect();
        self.spec.numbers.push(NumberSpec { columns, ..NumberSpec::default() });
        self
    }

    /// Adds a label column. With several labels, the label tensor has shape `[batch, labels]`.
    #[must_use]
    pub fn label(mut self, column: &str) -> Self {
        self.spec.labels.push(LabelSpec { column: column.into(), ..LabelSpec::default() });
        self
    }

    /// Sets the column of sample weights. By default every sample has weight 1.
    #[must_use]
    pub fn weight(mut self, column: &str) -> Self {
        self.spec.weight = Some(column.into());
        self
    }

    /// Sets the column of user IDs, for per-user metrics.
    #[must_use]
    pub fn user(mut self, column: &str) -> Self {
        self.spec.user = Some(column.into());
        self
    }

    /// Sets the column of list IDs. The rows of a list then stay together in one batch.
    #[must_use]
    pub fn group(mut self, column: &str) -> Self {
        self.spec.group = Some(column.into());
        self
    }

    /// Sets the file format options. By default they are inferred from the file names.
    #[must_use]
    pub fn file(mut self, file: FileSpec) -> Self {
        self.spec.file = file;
        self
    }

    /// Exempts these features from the comparison with the job's schema, for a loop that
    /// deliberately uses other inputs, such as pre-training or scoring rows without labels.
    ///
    /// By default, the first training loop stores its schema with the job, and later training and
    /// evaluation loops fail if theirs differs. See [`ModelRecord`](crate::ModelRecord).
    #[must_use]
    pub fn unchecked(mut self) -> Self {
        self.unchecked = true;
        self
    }

    /// Declares the numeric columns that the model scales by itself, so that no warning blames
    /// their large values for a high loss. Default: none.
    #[must_use]
    pub fn normalized_numbers(mut self, columns: Vec<String>) -> Self {
        self.normalized_numbers = columns;
        self
    }

    /// Returns true if a history has parallel columns.
    #[must_use]
    pub fn has_parallel_columns(&self) -> bool {
        !self.spec.parallel.is_empty() || self.spec.keys.iter().any(|key| key.along.is_some())
    }

    /// Validates the features and resolves the table of each.
    ///
    /// # Errors
    /// Fails if the features do not form a valid schema, or if one uses a table that was not given.
    pub fn layout(self) -> Result<Layout> {
        if let Some(method) = self.misused {
            return Err(Error::usage(format!(
                "{method}() modifies the last added feature, but no feature has been added"
            )));
        }
        let schema = Schema::new(self.spec)?;
        let mut tables: Vec<TableHandle> = Vec::new();
        let mut features = Vec::new();
        for feature in schema.features() {
            let Some(table) = self.tables.get(&feature.table) else {
                return Err(Error::usage(format!(
                    "feature {:?} uses table {:?}, which was not passed to Features",
                    feature.name, feature.table
                )));
            };
            let index = tables.iter().position(|known| known.id() == table.id());
            let index = index.unwrap_or_else(|| {
                tables.push(table.clone());
                tables.len() - 1
            });
            features.push(Feature {
                name: feature.name.clone(),
                table: index,
                pooling: feature.pooling,
                max_len: feature.max_len.map_or(0, |len| len as usize),
            });
        }
        let mut by_width = Vec::from_iter(0..tables.len());
        by_width.sort_by_key(|&table| std::cmp::Reverse(tables[table].dim()));
        let mut features_of = vec![Vec::new(); tables.len()];
        for (index, feature) in features.iter().enumerate() {
            features_of[feature.table].push(index);
        }
        Ok(Layout {
            by_width,
            features_of,
            table_index: tables.iter().map(|table| table.name().to_owned()).zip(0..).collect(),
            schema: Arc::new(schema),
            tables,
            features,
            checked: !self.unchecked,
            normalized_numbers: self.normalized_numbers,
        })
    }
}

/// Validated features with their tables resolved.
#[derive(Debug)]
pub struct Layout {
    /// The schema that input rows are encoded with.
    pub schema: Arc<Schema>,
    /// The distinct tables.
    pub tables: Vec<TableHandle>,
    /// The features, in schema order.
    pub features: Vec<Feature>,
    /// False if the schema is [not compared](Features::unchecked) with the job's.
    pub checked: bool,
    /// See [`Features::normalized_numbers`].
    pub(crate) normalized_numbers: Vec<String>,
    /// The indices of `tables` by descending dimension, which keeps wide rows aligned.
    pub(crate) by_width: Vec<usize>,
    /// The indices of the features of each table.
    pub(crate) features_of: Vec<Vec<usize>>,
    /// The index of each table by its name.
    pub(crate) table_index: foldhash::HashMap<String, usize>,
}

/// A sparse feature of a [`Layout`].
#[derive(Debug)]
pub struct Feature {
    /// The name of the feature.
    pub name: String,
    /// An index into [`Layout::tables`].
    pub table: usize,
    /// How the rows of one sample are combined.
    pub pooling: Pooling,
    /// The sequence length of a padded feature.
    pub max_len: usize,
}

impl Layout {
    /// Returns the index of the named feature.
    ///
    /// # Panics
    ///
    /// Panics if no feature has this name.
    #[must_use]
    pub fn feature(&self, name: &str) -> usize {
        self.features.iter().position(|feature| feature.name == name).unwrap_or_else(|| {
            let names: Vec<&str> = self.features.iter().map(|f| f.name.as_str()).collect();
            panic!("unknown feature {name:?}; available features: {}", names.join(", "))
        })
    }
}
