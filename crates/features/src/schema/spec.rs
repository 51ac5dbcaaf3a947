use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::{Error, Objective, ParallelSpec, Result, SamplingRate};

/// The contents of a schema file. See `docs/reference/schema.md` for each key.
///
/// To build a schema in code, fill in a `Spec` and call [`crate::Schema::new`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Spec {
    /// The version of the rules that turn values into keys and numbers. If set, it must be
    /// [`ENCODING`](super::ENCODING).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<u32>,
    /// Default embedding dimension, for features that do not set their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dim: Option<u32>,
    /// Strings to treat as missing values, in addition to the empty string.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The column that holds sample weights.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<String>,
    /// The column that holds the user ID, for per-user and ranking metrics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The column that holds the ID of a row's list, such as a request. The rows of a list are
    /// adjacent in the data, and stay together in one batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The rows to train and evaluate on, in the syntax of SQL's `WHERE`. Default: all.
    #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    pub file: FileSpec,
    #[serde(rename = "column", skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<ColumnSpec>,
    #[serde(rename = "key", skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<KeySpec>,
    #[serde(rename = "bucket", skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<BucketSpec>,
    #[serde(rename = "cross", skip_serializing_if = "Vec::is_empty")]
    pub crosses: Vec<CrossSpec>,
    #[serde(rename = "number", skip_serializing_if = "Vec::is_empty")]
    pub numbers: Vec<NumberSpec>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub passthrough: Vec<PassthroughSpec>,
    #[serde(rename = "label", skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<LabelSpec>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parallel: Vec<ParallelSpec>,
    #[serde(rename = "table", skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<StorageSpec>,
}

/// How one column of the data is read, whichever inputs use it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ColumnSpec {
    pub name: String,
    /// Other names of the column. A row takes the first one under which it has a value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Replaces [`Spec::missing`] for this column.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<Vec<String>>,
    /// The share of consecutive training rows, from 0 to 1, that may lack a value before the run
    /// stops. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_missing: Option<f64>,
    /// Whether training warns if the column drifts, and stops if it changes its form, and whether
    /// the order and the unit of its times are checked. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<bool>,
}

/// The storage settings of embedding tables. A later section overrides single settings of an
/// earlier one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StorageSpec {
    /// Names of tables, ranges such as `C1..C26`, or patterns such as `C*`. Default: all tables.
    #[serde(default, alias = "name", skip_serializing_if = "Columns::is_empty")]
    pub names: Columns,
    /// The fields of [`Storage`](downpour_core::model::storage::Storage), by name.
    #[serde(flatten)]
    pub settings: BTreeMap<String, Setting>,
}

/// The value of a storage setting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "a [[table]] setting must be a whole number or a string")]
pub enum Setting {
    Number(i64),
    Text(String),
}

/// Options for reading files. Unset options are inferred from the file extension.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FileSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
    /// Column names for a text file without a header line.
    #[serde(skip_serializing_if = "Columns::is_empty")]
    pub columns: Columns,
    /// Whether the first line of a text file is a header. Default: true if `columns` is not set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The text between two fields, of one or more characters. Default: a comma, a semicolon, a tab
    /// or a bar, whichever gives the wanted columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delimiter: Option<String>,
    /// The character before a quote inside a quoted field: `"` as in RFC 4180, or `\` as Spark
    /// writes it. Default: the one with which the row is valid.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub escape: Option<char>,
    /// Whether to search each text file completely for line breaks inside quotes before it is cut
    /// into splits. Default: false, which searches only the start of a large file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub multiline: bool,
    /// Whether fields of a text file may be enclosed in `"`. Default: true, except in the rows of a
    /// TSV file that are valid only if quotes are ordinary characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quotes: Option<bool>,
    /// Whether to strip whitespace around the fields of a text file. Default: true if the header
    /// has the wanted columns only with such whitespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trim: Option<bool>,
    /// The encoding of text files, by a label of the WHATWG Encoding Standard. Default: UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The decimal mark of delimited text, `.` or `,`. Default: a point, and beside semicolons the
    /// mark that the numbers show.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decimal: Option<char>,
    /// The order in a date such as `03/04/2026`. Default: none, so that such a date is an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub date_order: Option<DateOrder>,
    /// The [aliases](ColumnSpec::aliases) by column, which [`crate::Schema::new`] fills in.
    #[serde(skip)]
    pub aliases: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Format {
    Parquet,
    Csv,
    Tsv,
    /// `label field:index:value …`. Also accepts the libsvm notation.
    Libfm,
    /// `label index:value …`
    Libsvm,
    /// One JSON object per line or message.
    Json,
    /// Avro container files, or messages with the ID of a schema in a registry.
    Avro,
    /// TFRecord files of `tf.train.Example`.
    Tfrecord,
}

/// The order of the day, the month and the year in a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DateOrder {
    Dmy,
    Mdy,
    Ymd,
}

/// A column name, or a list of names and ranges such as `"C1..C26"`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Columns {
    One(String),
    Many(Vec<String>),
}

/// Categorical columns. Each column becomes one embedding feature.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KeySpec {
    #[serde(alias = "column")]
    pub columns: Columns,
    /// The feature name. Default: the column name. In `name`, `table` and `salt`, `{column}`
    /// expands to the column name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The embedding table. Default: the feature name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dim: Option<u32>,
    /// Whether to use integer values as keys without hashing them. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub raw: bool,
    /// The hash salt. Default: the table name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub salt: Option<String>,
    /// The separator between multiple keys in one string.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub separator: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<Pooling>,
    /// Maximum number of keys per row. Further keys are dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_len: Option<u32>,
    /// Which keys of a list that is longer than `max_len` are kept. Default: the first.
    #[serde(skip_serializing_if = "Keep::is_first")]
    pub keep: Keep,
    /// Whether the data has the newest item of a list first. Each list is then read from its end,
    /// with its weights and parallel columns. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub newest_first: bool,
    /// The column that holds one weight per key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<String>,
    /// The list feature whose last key this feature takes in training and evaluation. Only
    /// predictions then read this feature's own column.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_of: Option<String>,
    /// The padded feature for each of whose keys this column has one value, such as an action.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub along: Option<String>,
}

/// The end of a list that `max_len` keeps. The keys stay in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Keep {
    #[default]
    First,
    /// The newest items of a history that starts with the oldest.
    Last,
}

impl Keep {
    fn is_first(&self) -> bool {
        *self == Self::First
    }
}

/// How the embeddings of a multi-valued feature are combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pooling {
    #[default]
    Sum,
    Mean,
    /// The sum divided by the square root of the number of keys. With weights, the divisor is the
    /// square root of the sum of the squared weights.
    Sqrtn,
    /// No pooling. Each sample has `max_len` embeddings and a mask.
    Padded,
}

/// A numeric column that is bucketized into a categorical feature.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BucketSpec {
    pub column: String,
    /// The feature name, which crosses can refer to. Default: `{column}_bucket`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Strictly increasing boundaries. Bucket `i` holds `boundaries[i - 1] <= x < boundaries[i]`.
    pub boundaries: Vec<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dim: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub salt: Option<String>,
    /// If true, the bucket is only an input to crosses and is not a feature itself. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
}

/// A feature cross: several columns or buckets hashed into one key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CrossSpec {
    pub columns: Vec<String>,
    /// The feature name. Default: the column names joined with `_x_`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dim: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub salt: Option<String>,
}

/// Numeric columns for the dense part of a model. Each column becomes one input.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NumberSpec {
    #[serde(alias = "column")]
    pub columns: Columns,
    pub transform: Transform,
    /// The mean to subtract after the transform. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mean: Option<f64>,
    /// The standard deviation to divide by after subtracting the mean. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub std: Option<f64>,
    /// The input for a missing value. It is neither transformed nor standardized. Default: 0.
    pub default: f32,
    /// The length of each column's lists, whose elements become one input each. Default: the column
    /// is not a list, unless the training data has lists in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub length: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transform {
    #[default]
    Raw,
    /// `sign(x) * ln(1 + |x|)`
    Log,
}

/// Columns of text or bytes that reach the program unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PassthroughSpec {
    #[serde(alias = "column")]
    pub columns: Columns,
    #[serde(rename = "type")]
    pub content: Content,
}

/// What the values of a passthrough column are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// Valid UTF-8.
    #[default]
    Text,
    Bytes,
}

/// A prediction target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LabelSpec {
    pub column: String,
    /// The label name. Default: the column name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Strings that map to 1. All others map to 0.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub positive: Vec<String>,
    /// Strings that map to 0. If set, a string that is neither positive nor negative is an error.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub negative: Vec<String>,
    /// The values of a label with many classes. Each maps to its index, and any other is an error.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "class_names")]
    pub classes: Vec<String>,
    /// Numbers above this threshold map to 1, and all others to 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threshold: Option<f64>,
    /// The loss function. Default: the worker's `model.objective`, or else binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objective: Option<Objective>,
    /// The factor of this label's loss in the total loss. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_weight: Option<f32>,
    /// The loss factor of the positive class, like `pos_weight` in PyTorch. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub positive_weight: Option<f32>,
    /// The loss factor of the negative class. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub negative_weight: Option<f32>,
    /// The share of the negative rows that the training data has kept. Default: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub negative_sampling_rate: Option<SamplingRate>,
    /// Whether the label may be missing. By default, it may be missing in rows that have another
    /// label. A row may lack all labels only if all are optional.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub optional: Option<bool>,
}

/// Reads whole numbers as their text, so that a schema is the same with either spelling.
fn class_names<'de, D: Deserializer<'de>>(from: D) -> std::result::Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a class must be a string or a whole number")]
    enum Class {
        Number(i64),
        Text(String),
    }
    let names = Vec::<Class>::deserialize(from)?.into_iter().map(|class| match class {
        Class::Number(number) => number.to_string(),
        Class::Text(text) => text,
    });
    Ok(names.collect())
}

impl FileSpec {
    /// Checks the settings of text files, which may also come from flags.
    pub fn check_syntax(&self) -> Result<()> {
        if let Some(delimiter) = &self.delimiter
            && (delimiter.is_empty() || delimiter.contains(['\n', '\r', '"']))
        {
            return Err(Error::schema(format!(
                "[file] delimiter {delimiter:?} must not be empty or contain a quote or line break"
            )));
        }
        if let Some(escape) = self.escape.filter(|escape| !matches!(escape, '"' | '\\')) {
            return Err(Error::schema(format!(
                "[file] escape {escape:?} must be a double quote or a backslash"
            )));
        }
        if let Some(decimal) = self.decimal.filter(|decimal| !matches!(decimal, '.' | ',')) {
            return Err(Error::schema(format!(
                "[file] decimal {decimal:?} must be a point or a comma"
            )));
        }
        if let Some(label) = &self.encoding
            && encoding_rs::Encoding::for_label_no_replacement(label.as_bytes()).is_none()
        {
            return Err(Error::schema(format!(
                "[file] encoding {label:?} is unknown; use a label of the WHATWG Encoding \
                 Standard, such as \"utf-8\", \"windows-1252\", \"shift_jis\" or \"utf-16\""
            )));
        }
        Ok(())
    }
}

impl Default for Columns {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl Columns {
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Many(names) if names.is_empty())
    }

    /// Returns the column names with ranges expanded.
    pub fn expand(&self) -> Result<Vec<String>> {
        self.expand_within(&mut Budget::default())
    }

    pub(super) fn expand_within(&self, budget: &mut Budget) -> Result<Vec<String>> {
        let names = match self {
            Self::One(name) => std::slice::from_ref(name),
            Self::Many(names) => names,
        };
        names
            .iter()
            .map(|name| expand_range(name, budget))
            .collect::<Result<Vec<_>>>()
            .map(|all| all.concat())
    }
}

impl<S: Into<String>> FromIterator<S> for Columns {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> Self {
        Self::Many(names.into_iter().map(Into::into).collect())
    }
}

impl From<&str> for Columns {
    fn from(name: &str) -> Self {
        Self::One(name.into())
    }
}

/// The memory that a schema has used so far, in bytes. Ranges, lengths and `{column}` multiply, so
/// a few lines could otherwise expand to many gigabytes.
#[derive(Default)]
pub(super) struct Budget(usize);

impl Budget {
    const BYTES_MAX: usize = 64 << 20;

    /// Accounts for `count` items of `bytes` each, before they are allocated for `column`.
    pub(super) fn spend(&mut self, column: &str, count: usize, bytes: usize) -> Result<()> {
        self.0 = self.0.saturating_add(count.saturating_mul(bytes));
        if self.0 > Self::BYTES_MAX {
            return Err(Error::schema(format!(
                "column {column:?}: the names and inputs of the schema expand to more than {} MiB; \
                 use smaller column ranges or a smaller `length`",
                Self::BYTES_MAX >> 20
            )));
        }
        Ok(())
    }
}

/// Expands `C1..C26` to C1, C2, …, C26. Zero padding, as in `x01..x12`, is preserved. Other names
/// are returned unchanged, also those with two dots that are no range, such as R's `price..usd.`.
fn expand_range(name: &str, budget: &mut Budget) -> Result<Vec<String>> {
    const NAMES_MAX: u64 = 100_000;
    let Some((first, last)) = name.split_once("..") else { return Ok(vec![name.into()]) };
    let bad = || {
        Error::schema(format!("invalid column range {name:?}; expected a range like \"C1..C26\""))
    };
    let prefix_len = |end: &str| end.trim_end_matches(|c: char| c.is_ascii_digit()).len();
    let (prefix, from) = first.split_at(prefix_len(first));
    let (prefix_last, to) = last.split_at(prefix_len(last));
    if prefix != prefix_last || from.is_empty() || to.is_empty() {
        return Ok(vec![name.into()]);
    }
    let (start, end): (u64, u64) =
        (from.parse().map_err(|_| bad())?, to.parse().map_err(|_| bad())?);
    if end < start || end - start >= NAMES_MAX {
        return Err(bad());
    }
    budget.spend(name, (end - start + 1) as usize, size_of::<String>() + name.len())?;
    // `format!` panics on a width that does not fit in 16 bits.
    let width = if from.starts_with('0') { from.len() } else { 0 };
    let width = usize::from(u16::try_from(width).map_err(|_| bad())?);
    Ok((start..=end).map(|i| format!("{prefix}{i:0width$}")).collect())
}
