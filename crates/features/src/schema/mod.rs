//! Maps columns to model inputs: the schema file ([`Spec`]) and its validated form ([`Schema`]).

mod columns;
mod label;
mod parallel;
mod passthrough;
mod sampling;
mod selection;
mod spec;
mod target;
mod times;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use downpour_core::model::pattern;
use downpour_core::model::storage::Storage;
pub use label::{Label, LabelRule, Objective};
pub use parallel::{Parallel, ParallelKind, ParallelSpec, TimeUnit};
pub use passthrough::Passthrough;
pub use sampling::{SamplingCheck, SamplingRate};
pub use selection::UnusedInputs;
use spec::Budget;
pub use spec::{
    BucketSpec, ColumnSpec, Columns, CrossSpec, DateOrder, FileSpec, Format, Keep, KeySpec,
    LabelSpec, NumberSpec, Pooling, Setting, Spec, StorageSpec, Transform,
};
pub use spec::{Content, PassthroughSpec};
pub(crate) use target::Target;
pub use times::TimeUnits;

use crate::filter::Filter;
use crate::{Error, Result, Salt};

/// The version of the rules that turn values into keys and numbers (docs/reference/schema.md).
pub const ENCODING: u32 = 2;
/// Maximum `length` of a number that is a list.
pub const LENGTH_MAX: u32 = 16_384;
const PADDED_LEN_MAX: u32 = 1 << 20;

/// A validated schema, with defaults applied and column ranges expanded.
#[derive(Clone, Debug, PartialEq)]
pub struct Schema {
    spec: Spec,
    text_columns: Vec<String>,
    features: Vec<Feature>,
    numbers: Vec<Number>,
    passthrough: Vec<Passthrough>,
    labels: Vec<Label>,
    label_columns: Vec<String>,
    parallel: Vec<Parallel>,
    /// The indices of the features that have parallel columns.
    histories: BTreeSet<usize>,
    storage: BTreeMap<String, Storage>,
    pub(crate) target: Option<Target>,
    condition: Option<Filter>,
    /// The features for which a list or a map is an invalid value.
    pub(crate) single_valued: BTreeSet<String>,
    /// The features for which keys without weights are an invalid value.
    pub map_features: BTreeSet<String>,
    time_units: TimeUnits,
    unused: UnusedInputs,
    /// For training, the share of nearby records in files that may be malformed and skipped.
    pub max_malformed: Option<f64>,
}

/// A categorical feature that is looked up in an embedding table.
#[derive(Clone, Debug, PartialEq)]
pub struct Feature {
    pub name: String,
    /// The embedding table that the keys index. Several features may share a table.
    pub table: String,
    pub dim: u32,
    pub pooling: Pooling,
    /// Maximum number of keys per row. Further keys are dropped. Always set with
    /// [`Pooling::Padded`].
    pub max_len: Option<u32>,
    /// The end of a list that `max_len` keeps.
    pub keep: Keep,
    /// Whether the data has each list in reverse order.
    pub newest_first: bool,
    /// The index of the history for each of whose keys this feature has one. A missing key is
    /// then [padding](crate::pool::PADDING_KEY).
    pub along: Option<usize>,
    pub source: Source,
}

impl Feature {
    /// Returns the columns from which the keys are made.
    #[must_use]
    pub fn columns(&self) -> Vec<&str> {
        match &self.source {
            Source::Column { column, .. } => vec![column],
            Source::Bucket { bucket, .. } => vec![&bucket.column],
            Source::Cross { parts, .. } => parts.iter().map(Part::column).collect(),
        }
    }

    /// Returns true if equal values of both features have the same row.
    #[must_use]
    pub fn shares_keys_with(&self, other: &Self) -> bool {
        match (&self.source, &other.source) {
            (Source::Column { hash, .. }, Source::Column { hash: other_hash, .. }) => {
                self.table == other.table && hash == other_hash
            }
            _ => self == other,
        }
    }

    /// Returns true if `max_len` keeps the end of a list as the data has it.
    pub(crate) fn keeps_stored_end(&self) -> bool {
        (self.keep == Keep::Last) != self.newest_first
    }

    /// Returns the column that has the weights of the keys.
    #[must_use]
    pub fn weight_column(&self) -> Option<&str> {
        match &self.source {
            Source::Column { weights, .. } => weights.as_deref(),
            Source::Bucket { .. } | Source::Cross { .. } => None,
        }
    }
}

/// The source of a [`Feature`]'s keys.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    Column {
        column: String,
        hash: Option<Salt>,
        separator: Option<String>,
        weights: Option<String>,
    },
    Bucket {
        bucket: Bucket,
        salt: Salt,
    },
    Cross {
        parts: Vec<Part>,
        salt: Salt,
    },
}

/// One input of a feature cross.
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    Column(String),
    Bucket(Bucket),
}

/// Maps a numeric column to the index of the interval that contains the value.
#[derive(Clone, Debug, PartialEq)]
pub struct Bucket {
    pub column: String,
    pub boundaries: Vec<f64>,
}

/// One column of the dense feature matrix.
#[derive(Clone, Debug, PartialEq)]
pub struct Number {
    pub column: String,
    pub transform: Transform,
    pub mean: f64,
    pub std: f64,
    pub default: f32,
    /// For an element of a list, its index and the list's length.
    pub element: Option<(u32, u32)>,
}

impl Number {
    /// Returns the value of the column that becomes this input.
    #[must_use]
    pub fn value_for(&self, input: f64) -> f64 {
        let x = input * self.std + self.mean;
        match self.transform {
            Transform::Raw => x,
            Transform::Log => x.abs().exp_m1().copysign(x),
        }
    }
}

impl Bucket {
    /// Returns the bucket index of `x`: the number of boundaries that are at most `x`.
    #[must_use]
    pub fn index(&self, x: f64) -> usize {
        self.boundaries.partition_point(|boundary| *boundary <= x)
    }
}

impl Schema {
    /// Reads and validates a TOML schema file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let text = std::fs::read_to_string(path)
            .map_err(|error| Error::file(path.display().to_string(), error))?;
        Self::parse(&text).map_err(|error| match error {
            Error::Schema(kind) => Error::Schema(format!("{}: {kind}", path.display())),
            other => other,
        })
    }

    pub fn parse(text: &str) -> Result<Self> {
        Self::new(toml::from_str(text).map_err(|error| Error::schema(error.to_string()))?)
    }

    /// Validates `spec`, applies defaults and expands column ranges.
    pub fn new(mut spec: Spec) -> Result<Self> {
        let budget = &mut Budget::default();
        let text_columns = spec.file.columns.expand_within(budget)?;
        unique("file column", &text_columns)?;
        spec.file.check_syntax()?;
        // A schema is the same whether it names its encoding or not.
        spec.encoding.take().map(check_encoding).transpose().map_err(|problem| {
            Error::schema(format!("{problem}; remove `encoding` from the schema"))
        })?;
        let mut features = features(&spec, budget)?;
        parallel::align_features(&spec, &mut features)?;
        let mut numbers = Vec::new();
        for number in &spec.numbers {
            let std = number.std.unwrap_or(1.0);
            let mean = number.mean.unwrap_or(0.0);
            if !(std > 0.0 && std.is_finite() && mean.is_finite() && number.default.is_finite()) {
                return Err(Error::schema(format!(
                    "number {:?}: mean, std and default must be finite, and std must be positive",
                    number.columns.expand()?
                )));
            }
            for column in number.columns.expand_within(budget)? {
                let elements = match number.length {
                    None => vec![None],
                    Some(length @ 1..=LENGTH_MAX) => {
                        (0..length).map(|index| Some((index, length))).collect()
                    }
                    Some(length) => {
                        return Err(Error::schema(format!(
                            "number {column:?}: length {length} must be between 1 and \
                             {LENGTH_MAX}; use a long sparse vector as a [[key]]"
                        )));
                    }
                };
                budget.spend(&column, elements.len(), size_of::<Number>() + column.len())?;
                numbers.extend(elements.into_iter().map(|element| Number {
                    column: column.clone(),
                    transform: number.transform,
                    mean,
                    std,
                    default: number.default,
                    element,
                }));
            }
        }
        let passthrough = passthrough::expand(&spec, budget)?;
        for label in &mut spec.labels {
            label.negative_sampling_rate.take_if(|rate| *rate == SamplingRate::ALL);
        }
        let labels = spec.labels.iter().map(Label::new).collect::<Result<Vec<_>>>()?;
        if labels.len() > 1 && labels.iter().any(|label| label.negative_sampling_rate.is_some()) {
            return Err(Error::schema(
                "`negative_sampling_rate` needs a schema with one label, because sampling by one \
                 label distorts the others; use a `weight` column instead, with 1 / rate in the \
                 sampled rows and 1 in the rest",
            ));
        }
        if labels.iter().map(|label| label.loss_weight).reduce(f32::max) == Some(0.0) {
            return Err(Error::schema("the `loss_weight` of at least one label must be above 0"));
        }
        if let Some(label) = labels.iter().find(|label| label.ranks() && spec.group.is_none()) {
            return Err(Error::schema(format!(
                "label {:?}: its objective compares the rows of a list; name the column of the \
                 lists' IDs at the top of the schema, as in `group = \"request\"`",
                label.name
            )));
        }
        unique("feature", features.iter().map(|feature| &feature.name))?;
        unique("label", labels.iter().map(|label| &label.name))?;
        let parallel = parallel::resolve(&spec, &features)?;
        for column in &parallel {
            budget.spend(&column.column, column.span.len(), size_of::<i64>())?;
        }
        let histories = features.iter().filter_map(|feature| feature.along);
        let histories = histories.chain(parallel.iter().map(|column| column.history)).collect();
        let label_columns = labels.iter().map(|label| label.column.clone()).collect();
        let storage = storage(&spec, &features, budget)?;
        let target = Target::find(&spec, &features)?;
        spec.file.aliases = columns::aliases(&spec)?;
        columns::check_limits(&spec)?;
        let condition = spec.condition.as_deref().map(Filter::parse).transpose();
        let condition =
            condition.map_err(|problem| Error::schema(format!("`where`: {problem}")))?;
        let single_valued = BTreeSet::new();
        let mut schema = Self {
            spec,
            text_columns,
            features,
            numbers,
            passthrough,
            labels,
            label_columns,
            parallel,
            histories,
            storage,
            target,
            condition,
            single_valued,
            map_features: BTreeSet::new(),
            time_units: TimeUnits::new(),
            unused: UnusedInputs::default(),
            max_malformed: None,
        };
        if schema.columns().contains("") {
            return Err(Error::schema(
                "a [[key]], [[bucket]], [[number]], [[label]] or [[parallel]] names no column",
            ));
        }
        schema.tables()?;
        schema.time_units = schema.checked_times();
        Ok(schema)
    }

    /// Returns the schema with `objective` set for each label that names none.
    ///
    /// # Errors
    /// Fails if a label with class weights would become a regression.
    pub fn with_default_objective(&self, objective: Objective) -> Result<Self> {
        let mut spec = self.spec.clone();
        for label in spec.labels.iter_mut().filter(|label| label.classes.is_empty()) {
            label.objective.get_or_insert(objective);
        }
        Self::new(spec)
    }

    /// Returns the schema of the rows that a trained model scores. It has no labels, sample weight,
    /// user, group or passthrough columns, and encodes a missing number as NaN, so that the caller
    /// can count it before substituting the [default](Number::default).
    #[must_use]
    pub fn for_prediction(&self) -> Self {
        let mut spec = Spec {
            passthrough: Vec::new(),
            labels: Vec::new(),
            weight: None,
            user: None,
            group: None,
            condition: None,
            ..self.spec.clone()
        };
        spec.keys.iter_mut().for_each(|key| key.last_of = None);
        let numbers =
            self.numbers.iter().map(|number| Number { default: f32::NAN, ..number.clone() });
        let mut unused = self.unused.clone();
        let labels = self.parallel.iter().filter(|parallel| parallel.kind == ParallelKind::Label);
        unused.features.extend(labels.map(|label| label.name.clone()));
        Self {
            spec,
            unused,
            numbers: numbers.collect(),
            passthrough: Vec::new(),
            labels: Vec::new(),
            target: None,
            condition: None,
            ..self.clone()
        }
    }

    /// Like [`Schema::for_prediction`], but for rows in the form of the training data.
    #[must_use]
    pub fn for_profile(&self) -> Self {
        Self { target: self.target, condition: self.condition.clone(), ..self.for_prediction() }
    }

    /// Returns the schema of `spec`, which must have the same inputs. It keeps what training and
    /// the export have found out about those.
    pub fn with_spec(&self, spec: Spec) -> Result<Self> {
        Ok(Self {
            map_features: self.map_features.clone(),
            time_units: self.time_units.clone(),
            unused: self.unused.clone(),
            ..Self::new(spec)?
        })
    }

    /// Returns true if the feature at `index` is the [last key](KeySpec::last_of) of a list.
    pub fn is_target(&self, index: usize) -> bool {
        self.target.is_some_and(|target| target.feature == index)
    }

    /// Returns this schema with another column of sample weights.
    #[must_use]
    pub fn with_weight(&self, column: &str) -> Self {
        Self { spec: Spec { weight: Some(column.into()), ..self.spec.clone() }, ..self.clone() }
    }

    /// Returns this schema with `label` as its only label, which a row may lack.
    #[must_use]
    pub fn with_optional_label(&self, label: &Label) -> Self {
        Self { labels: vec![Label { optional: Some(true), ..label.clone() }], ..self.clone() }
    }

    /// Returns the rate at which the training data has kept the negatives of its only label.
    #[must_use]
    pub fn negative_sampling_rate(&self) -> Option<SamplingRate> {
        self.labels.first()?.negative_sampling_rate
    }

    /// Returns the embedding features: keys, then buckets, then crosses, each in file order.
    #[must_use]
    pub fn features(&self) -> &[Feature] {
        &self.features
    }

    #[must_use]
    pub fn numbers(&self) -> &[Number] {
        &self.numbers
    }

    #[must_use]
    pub fn labels(&self) -> &[Label] {
        &self.labels
    }

    /// Returns the columns of the training data's labels, also after [`Schema::for_prediction`].
    pub fn label_columns(&self) -> &[String] {
        &self.label_columns
    }

    /// Returns the spec that this schema was built from.
    #[must_use]
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the column names given under `[file]`, for text files without a header.
    #[must_use]
    pub fn text_columns(&self) -> &[String] {
        &self.text_columns
    }

    /// Returns the dimension of each embedding table, by name.
    pub fn tables(&self) -> Result<BTreeMap<&str, u32>> {
        let mut tables = BTreeMap::new();
        for feature in &self.features {
            let dim = *tables.entry(feature.table.as_str()).or_insert(feature.dim);
            if dim != feature.dim {
                return Err(Error::schema(format!(
                    "table {:?} has dim {dim}, but feature {:?} uses it with dim {}",
                    feature.table, feature.name, feature.dim
                )));
            }
        }
        Ok(tables)
    }

    /// Returns the storage settings of a table, or `None` if no `[[table]]` section selects it.
    #[must_use]
    pub fn storage(&self, table: &str) -> Option<Storage> {
        self.storage.get(table).copied()
    }

    /// Returns the names of all columns that must be read.
    #[must_use]
    pub fn columns(&self) -> BTreeSet<&str> {
        let mut columns = BTreeSet::new();
        for (index, feature) in self.features.iter().enumerate() {
            match &feature.source {
                _ if !self.reads_feature(index) => {}
                Source::Column { column, weights, .. } => {
                    columns.insert(column.as_str());
                    columns.extend(weights.as_deref());
                }
                Source::Bucket { bucket, .. } => _ = columns.insert(bucket.column.as_str()),
                Source::Cross { parts, .. } => columns.extend(parts.iter().map(Part::column)),
            }
        }
        let numbers = self.numbers.iter().filter(|number| self.uses_number(number));
        columns.extend(numbers.map(|number| number.column.as_str()));
        columns.extend(self.passthrough.iter().map(|passthrough| passthrough.column.as_str()));
        let parallel = self.parallel.iter().filter(|parallel| self.reads_parallel(parallel));
        columns.extend(parallel.map(|parallel| parallel.column.as_str()));
        columns.extend(self.labels.iter().map(|label| label.column.as_str()));
        columns.extend(self.spec.weight.as_deref());
        columns.extend(self.spec.user.as_deref());
        columns.extend(self.spec.group.as_deref());
        columns.extend(self.condition.iter().flat_map(Filter::columns));
        columns
    }
}

/// Checks that keys of this encoding are those that this version computes.
///
/// # Errors
/// Fails for any other than [`ENCODING`]. The caller adds the object and the fix to the message.
pub fn check_encoding(encoding: u32) -> std::result::Result<(), String> {
    if encoding == ENCODING {
        return Ok(());
    }
    Err(format!(
        "encoding {encoding} is not supported: this version of Downpour reads only encoding \
         {ENCODING}"
    ))
}

impl Part {
    /// Returns the name of the column that this part reads.
    #[must_use]
    pub fn column(&self) -> &str {
        match self {
            Self::Column(column) | Self::Bucket(Bucket { column, .. }) => column,
        }
    }
}

fn features(spec: &Spec, budget: &mut Budget) -> Result<Vec<Feature>> {
    const DIM_MAX: u32 = 65_536;
    let dim = |name: &str, own: Option<u32>| match own.or(spec.dim) {
        Some(dim @ 1..=DIM_MAX) => Ok(dim),
        Some(dim) => Err(Error::schema(format!(
            "feature {name:?}: dim {dim} must be between 1 and {DIM_MAX}"
        ))),
        None => Err(Error::schema(format!(
            "feature {name:?} has no dim; set `dim` on the feature or at the top of the \
                 schema"
        ))),
    };
    let mut features = Vec::new();
    for key in &spec.keys {
        let columns = key.columns.expand_within(budget)?;
        if columns.is_empty() {
            return Err(Error::schema("a [[key]] names no column"));
        }
        for column in columns {
            let separator_bytes = key.separator.as_ref().map_or(0, String::len);
            budget.spend(&column, 1, size_of::<Feature>() + separator_bytes)?;
            let mut fill = |text: &str| {
                budget.spend(&column, 1, text.len())?;
                budget.spend(&column, text.matches("{column}").count(), column.len())?;
                Ok::<_, Error>(text.replace("{column}", &column))
            };
            let name = fill(key.name.as_deref().unwrap_or("{column}"))?;
            let table = fill(key.table.as_deref().unwrap_or(&name))?;
            let salt = fill(key.salt.as_deref().unwrap_or(&table))?;
            let weights = key.weights.as_deref().map(fill).transpose()?;
            let pooling = key.pool.unwrap_or_default();
            if key.max_len == Some(0) || (pooling == Pooling::Padded && key.max_len.is_none()) {
                return Err(Error::schema(format!(
                    "feature {name:?}: max_len must be set to a positive value"
                )));
            }
            if pooling == Pooling::Padded && key.max_len > Some(PADDED_LEN_MAX) {
                return Err(Error::schema(format!(
                    "feature {name:?}: max_len must be at most {PADDED_LEN_MAX} for a padded \
                     feature, because each row takes that many keys"
                )));
            }
            if key.keep == Keep::Last && key.max_len.is_none() {
                return Err(Error::schema(format!(
                    "feature {name:?}: `keep` has no effect without `max_len`; set both"
                )));
            }
            if key.raw && key.salt.is_some() {
                return Err(Error::schema(format!(
                    "feature {name:?}: raw keys cannot have a salt"
                )));
            }
            if key.separator.as_deref() == Some("") {
                return Err(Error::schema(format!("feature {name:?}: the separator is empty")));
            }
            features.push(Feature {
                dim: dim(&name, key.dim)?,
                pooling,
                max_len: key.max_len,
                keep: key.keep,
                newest_first: key.newest_first,
                along: None,
                source: Source::Column {
                    hash: (!key.raw).then(|| Salt::new(&salt)),
                    separator: key.separator.clone(),
                    weights,
                    column,
                },
                name,
                table,
            });
        }
    }
    let mut buckets = BTreeMap::new();
    for spec in &spec.buckets {
        let name = spec.name.clone().unwrap_or_else(|| format!("{}_bucket", spec.column));
        let bucket = Bucket { column: spec.column.clone(), boundaries: spec.boundaries.clone() };
        let increasing = spec.boundaries.windows(2).all(|pair| pair[0] < pair[1]);
        if !increasing
            || spec.boundaries.is_empty()
            || !spec.boundaries.iter().all(|b| b.is_finite())
        {
            return Err(Error::schema(format!(
                "bucket {name:?}: boundaries must be non-empty, finite and strictly increasing"
            )));
        }
        if buckets.insert(name.clone(), bucket.clone()).is_some() {
            return Err(Error::schema(format!("duplicate bucket name {name:?}")));
        }
        if !spec.hidden {
            let table = spec.table.clone().unwrap_or_else(|| name.clone());
            let salt = Salt::new(spec.salt.as_ref().unwrap_or(&table));
            features.push(Feature {
                dim: dim(&name, spec.dim)?,
                pooling: Pooling::Sum,
                max_len: None,
                keep: Keep::First,
                newest_first: false,
                along: None,
                source: Source::Bucket { bucket, salt },
                name,
                table,
            });
        }
    }
    for spec in &spec.crosses {
        let name = spec.name.clone().unwrap_or_else(|| spec.columns.join("_x_"));
        if spec.columns.len() < 2 {
            return Err(Error::schema(format!(
                "cross {name:?}: at least two columns are required"
            )));
        }
        let table = spec.table.clone().unwrap_or_else(|| name.clone());
        for bucket in spec.columns.iter().filter_map(|part| buckets.get(part)) {
            budget.spend(
                &bucket.column,
                1,
                size_of_val(&*bucket.boundaries) + bucket.column.len(),
            )?;
        }
        let parts = spec.columns.iter().map(|part| match buckets.get(part) {
            Some(bucket) => Part::Bucket(bucket.clone()),
            None => Part::Column(part.clone()),
        });
        features.push(Feature {
            dim: dim(&name, spec.dim)?,
            pooling: Pooling::Sum,
            max_len: None,
            keep: Keep::First,
            newest_first: false,
            along: None,
            source: Source::Cross {
                parts: parts.collect(),
                salt: Salt::new(spec.salt.as_ref().unwrap_or(&table)),
            },
            name,
            table,
        });
    }
    Ok(features)
}

fn storage(
    spec: &Spec,
    features: &[Feature],
    budget: &mut Budget,
) -> Result<BTreeMap<String, Storage>> {
    let tables: BTreeSet<&str> = features.iter().map(|feature| feature.table.as_str()).collect();
    let mut settings: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
    for section in &spec.tables {
        let mut patterns = section.names.expand_within(budget)?;
        patterns.extend(patterns.is_empty().then(|| "*".into()));
        for one in patterns {
            budget.spend(&one, tables.len(), one.len())?;
            let matching =
                Vec::from_iter(tables.iter().filter(|table| pattern::matches(&one, table)));
            if matching.is_empty() {
                let known = Vec::from_iter(tables).join(", ");
                return Err(Error::schema(format!(
                    "[[table]] {one:?} matches no table; the tables are: {known}"
                )));
            }
            for table in matching {
                let of_table = settings.entry(table).or_default();
                for (name, value) in &section.settings {
                    let text = match value {
                        Setting::Number(number) => number.to_string(),
                        Setting::Text(text) => text.clone(),
                    };
                    budget.spend(table, 1, size_of::<(&str, String)>() + text.len())?;
                    of_table.insert(name, text);
                }
            }
        }
    }
    let parse = |(table, settings): (&str, BTreeMap<&str, String>)| {
        let invalid = |invalid| Error::schema(format!("table {table:?}: {invalid}"));
        Ok((table.into(), Storage::default().with(settings).map_err(invalid)?))
    };
    settings.into_iter().map(parse).collect()
}

fn unique<'a>(kind: &str, names: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let mut seen = BTreeSet::new();
    match names.into_iter().find(|name| !seen.insert(name.as_str())) {
        None => Ok(()),
        Some(name) => Err(Error::schema(format!("duplicate {kind} name {name:?}"))),
    }
}
