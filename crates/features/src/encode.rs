//! Turns the values of Arrow columns into keys, numbers and labels.

mod bag;
pub mod canonical;
pub mod classes;
pub mod column;
pub(crate) mod encoded;
pub mod hash;
mod history;
pub mod lists;
pub mod malformed;
pub mod notation;
pub mod rules;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use arrow_array::RecordBatch;
use foldhash::HashMap;

use crate::encode::bag::Bag;
use crate::encode::column::{Column, Fault, RowFault, Scratch};
use crate::encode::hash::fold;
use crate::encode::rules::{Rules, Words};
use crate::schema::{Content, Part, Passthrough};
use crate::{
    Bucket, Chunk, Encoded, Error, Feature, Keys, LabelRule, Number, Result, Salt, Schema, Source,
    Split, Transform,
};

const MISSING_LABEL: &str =
    "the label is missing or NaN; to allow that, set `optional = true` for the [[label]]";

/// Converts Arrow rows into model inputs according to a [`Schema`].
#[derive(Clone, Debug)]
pub struct Encoder {
    schema: Arc<Schema>,
    rules: Rules,
    /// The rules of the columns that have their own.
    own_rules: BTreeMap<String, Rules>,
    reads_stream: bool,
}

impl Encoder {
    pub fn new(schema: impl Into<Arc<Schema>>) -> Self {
        let schema: Arc<Schema> = schema.into();
        let own = schema.missing_by_column().into_iter();
        let rules = |words| Rules::new(words).with_date_order(schema.spec().file.date_order);
        let own_rules = own.map(|(column, words)| (column.into(), rules(words))).collect();
        Self { rules: rules(&schema.spec().missing), own_rules, schema, reads_stream: false }
    }

    /// Creates an encoder that rejects the records for which the schema's condition is unknown. A
    /// renamed field would otherwise use up a stream without a word.
    pub fn for_stream(schema: &Schema) -> Self {
        Self { reads_stream: true, ..Self::new(schema.clone()) }
    }

    pub fn rules(&self, column: &str) -> &Rules {
        self.own_rules.get(column).unwrap_or(&self.rules)
    }

    #[must_use]
    pub fn schema(&self) -> &Arc<Schema> {
        &self.schema
    }

    /// Encodes the rows of a chunk from `split` that meet the schema's condition.
    ///
    /// # Errors
    /// Fails if a column is absent or a value is invalid. The encoder reads no file, so the error
    /// names the [range](Split::scope_of_rows) within which `chunk` numbers its rows.
    pub fn encode(&self, split: &Arc<Split>, chunk: &Chunk) -> Result<Encoded> {
        let mut encoded = Encoded::empty(&self.schema);
        self.append(&mut encoded, split, chunk).map_err(|mut error| {
            if let Error::Value { file, .. } = &mut error {
                *file = split.scope_of_rows();
            }
            error
        })?;
        Ok(encoded)
    }

    /// Encodes `chunk` and appends it to `out`. After an error, whose row is numbered as in
    /// `chunk`, `out` has [unfinished rows](Encoded::discard_unfinished).
    pub fn append(&self, out: &mut Encoded, split: &Arc<Split>, chunk: &Chunk) -> Result<()> {
        let selected = self.schema.filter(split, chunk, self.reads_stream)?;
        let chunk = selected.as_ref().unwrap_or(chunk);
        let rows = Rows::new(self, split, chunk);
        rows.pad_parallel(out);
        for (index, feature) in self.schema.features().iter().enumerate() {
            if self.schema.has_parallel_columns(index) && self.schema.reads_feature(index) {
                rows.history(index, out)?;
            } else if let Some(target) = self.schema.target.filter(|target| target.list == index) {
                let max_len = feature.max_len.map(|len| len.saturating_add(1));
                let mut lists = Keys::default();
                rows.keys(&Feature { max_len, ..feature.clone() }, &mut lists)?;
                target.split(&lists, &mut out.features);
            } else if self.schema.reads_feature(index) {
                // A history appends the features along it.
                if feature.along.is_none() {
                    rows.keys(feature, &mut out.features[index])?;
                }
            } else if !self.schema.is_target(index) {
                for _ in 0..rows.count() {
                    out.features[index].end_row();
                }
            }
        }
        rows.numbers(&mut out.numbers, &mut out.missing_numbers)?;
        rows.passthrough(&mut out.passthrough)?;
        rows.labels(&mut out.labels)?;
        if let Some(name) = &self.schema.spec().weight {
            rows.weights(name, &mut out.weights)?;
        }
        if let Some(name) = &self.schema.spec().user {
            rows.ids(name, "the user ID is missing", &mut out.users)?;
        }
        if let Some(name) = &self.schema.spec().group {
            rows.ids(name, "the ID of the row's list is missing", &mut out.groups)?;
        }
        let origin = |&row| crate::Origin { split: split.clone(), row };
        out.origins.extend(chunk.rows.iter().map(origin));
        out.end_rows(rows.count());
        Ok(())
    }
}

/// The rows being encoded, with their location for error messages.
struct Rows<'a> {
    encoder: &'a Encoder,
    split: &'a Split,
    batch: &'a RecordBatch,
    numbers: &'a [u64],
    /// The position of the first column of each name. Searching the batch for each one would make a
    /// request of one row quadratic in its columns.
    positions: HashMap<&'a str, usize>,
}

impl<'a> Rows<'a> {
    fn new(encoder: &'a Encoder, split: &'a Split, chunk: &'a Chunk) -> Self {
        let fields = chunk.batch.schema_ref().fields().iter().enumerate();
        let positions = fields.rev().map(|(index, field)| (field.name().as_str(), index)).collect();
        Self { encoder, split, batch: &chunk.batch, numbers: &chunk.rows, positions }
    }

    fn count(&self) -> usize {
        self.batch.num_rows()
    }

    fn column(&self, name: &str) -> Result<Column<'a>> {
        self.column_with(name, self.encoder.rules(name))
    }

    fn column_with(&self, name: &str, rules: &'a Rules) -> Result<Column<'a>> {
        let fields = self.batch.schema_ref().fields();
        let Some(&index) = self.positions.get(name) else {
            return Err(Error::MissingColumn {
                file: self.split.file.clone(),
                column: name.into(),
                present: fields.iter().map(|field| field.name().clone()).collect(),
                hint: None,
            });
        };
        Column::new(&fields[index], self.batch.column(index), rules).map_err(|reason| {
            Error::Column { file: self.split.file.clone(), column: name.into(), reason }
        })
    }

    /// Returns a function that builds the error for an invalid value in row `i` of this batch.
    fn fault<'n>(&'n self, i: usize, column: &'n str) -> impl FnOnce(Fault) -> Error + 'n {
        move |reason| Error::Value {
            file: self.split.file.clone(),
            row: self.numbers[i],
            column: column.into(),
            reason,
        }
    }

    fn row_fault<'n>(&'n self, column: &'n str) -> impl FnOnce(RowFault) -> Error + 'n {
        move |(i, reason)| self.fault(i, column)(reason)
    }

    fn keys(&self, feature: &Feature, out: &mut Keys) -> Result<()> {
        match &feature.source {
            Source::Column { column, hash, separator, weights } => {
                let weights = weights
                    .as_deref()
                    .map(|name| self.column_with(name, &rules::PLAIN).map(|column| (name, column)));
                let bag = Bag {
                    values: self.column(column)?,
                    weights: weights.transpose()?,
                    separator: separator.as_deref(),
                    salt: hash.as_ref(),
                    max_len: feature.max_len,
                    keep: feature.keep,
                    backward: feature.keeps_stored_end(),
                    rules: self.encoder.rules(column),
                };
                if self.encoder.schema.single_valued.contains(&feature.name) {
                    bag.require_single_values(self.count()).map_err(self.row_fault(column))?;
                }
                if self.encoder.schema.map_features.contains(&feature.name) {
                    bag.require_weights(self.count()).map_err(self.row_fault(column))?;
                }
                if self.count() > 0 {
                    bag.append(self.count(), out).map_err(self.row_fault(column))?;
                }
            }
            Source::Bucket { bucket, salt } => {
                let numbers = self.column(&bucket.column)?;
                let mut digits = itoa::Buffer::new();
                for i in 0..self.count() {
                    let index =
                        bucket_of(bucket, &numbers, i).map_err(self.fault(i, &bucket.column))?;
                    out.keys.extend(index.map(|index| salt.key(digits.format(index).as_bytes())));
                    out.end_row();
                }
            }
            Source::Cross { parts, salt } => self.cross(parts, salt, out)?,
        }
        Ok(())
    }

    fn cross(&self, parts: &[Part], salt: &Salt, out: &mut Keys) -> Result<()> {
        let mut hashes = vec![Some(salt.start()); self.count()];
        let mut scratch = Scratch::default();
        for part in parts {
            let name = match part {
                Part::Column(name) | Part::Bucket(Bucket { column: name, .. }) => name,
            };
            let column = self.column(name)?;
            for (i, hash) in hashes.iter_mut().enumerate() {
                let value = match part {
                    Part::Column(_) => column.text(i, &mut scratch),
                    Part::Bucket(bucket) => bucket_of(bucket, &column, i)
                        .map(|index| index.map(|index| scratch.digits.format(index).as_bytes())),
                }
                .map_err(self.fault(i, name))?;
                *hash = value.and_then(|value| hash.map(|hash| fold(hash, value)));
            }
        }
        for hash in hashes {
            out.keys.extend(hash);
            out.end_row();
        }
        Ok(())
    }

    fn numbers(&self, out: &mut Vec<f32>, missing: &mut Vec<bool>) -> Result<()> {
        let start = out.len();
        let width = self.encoder.schema.numbers().len();
        out.resize(start + self.count() * width, 0.0);
        let mut values = Vec::new();
        for (j, number) in self.encoder.schema.numbers().iter().enumerate() {
            let name = &number.column;
            match number.element {
                _ if !self.encoder.schema.uses_number(number) => {
                    out[start..].chunks_mut(width).for_each(|row| row[j] = f32::NAN);
                }
                None => {
                    self.column(name)?.numbers(&mut values).map_err(self.row_fault(name))?;
                    let inputs = out[start..].iter_mut().skip(j).step_by(width);
                    transform(number, &values, inputs).map_err(self.row_fault(name))?;
                }
                // The elements of a list are adjacent and have the same settings.
                Some((0, length)) => {
                    let column = self.column(name)?;
                    values.resize(length as usize, 0.0);
                    for (i, row) in out[start..].chunks_mut(width).enumerate() {
                        column.elements(i, &mut values).map_err(self.fault(i, name))?;
                        transform(number, &values, row[j..].iter_mut())
                            .map_err(|(_, fault)| self.fault(i, name)(fault))?;
                    }
                }
                Some(_) => {}
            }
        }
        missing.extend(out[start..].iter().map(|input| input.is_nan()));
        if !missing[start..].contains(&true) {
            return Ok(());
        }
        for row in out[start..].chunks_mut(width.max(1)) {
            for (input, number) in row.iter_mut().zip(self.encoder.schema.numbers()) {
                *input = if input.is_nan() { number.default } else { *input };
            }
        }
        Ok(())
    }

    fn passthrough(&self, out: &mut Vec<Option<Arc<[u8]>>>) -> Result<()> {
        const NOT_TEXT: &str =
            "the value is not UTF-8 text; set `type = \"bytes\"` for the [[passthrough]]";
        let start = out.len();
        let all = self.encoder.schema.passthrough();
        out.resize(start + self.count() * all.len(), None);
        for (j, Passthrough { column: name, content }) in all.iter().enumerate() {
            let column = self.column_with(name, &rules::PLAIN)?;
            let mut scratch = Scratch::default();
            for i in 0..self.count() {
                let value = column.stored(i, &mut scratch).map_err(self.fault(i, name))?;
                let Some(value) = value else { continue };
                if *content == Content::Text && std::str::from_utf8(value).is_err() {
                    return Err(self.fault(i, name)(NOT_TEXT.into()));
                }
                out[start + i * all.len() + j] = Some(Arc::from(value));
            }
        }
        Ok(())
    }

    fn labels(&self, out: &mut Vec<f32>) -> Result<()> {
        let start = out.len();
        let width = self.encoder.schema.labels().len();
        out.resize(start + self.count() * width, 0.0);
        for (j, label) in self.encoder.schema.labels().iter().enumerate() {
            let column = self.column(&label.column)?;
            let words = match &label.rule {
                LabelRule::OneOf { positive, negative } => [&positive[..], negative],
                _ => [&[][..], &[]],
            };
            let words = words.map(Words::new);
            let mut scratch = Scratch::default();
            for i in 0..self.count() {
                let value = match &label.rule {
                    LabelRule::Number => {
                        let fix = "; for a label of words, list the positive ones in `positive`, \
                                   or all in `classes`";
                        let number = column
                            .number(i)
                            .map_err(|problem| problem.replace(column::NOT_A_NUMBER_FIX, fix));
                        number.and_then(|x| x.map(narrow).transpose())
                    }
                    LabelRule::Above(threshold) => {
                        column.comparable(i).map(|x| x.map(|x| f32::from(x > *threshold)))
                    }
                    LabelRule::OneOf { .. } => class_of(&words, &column, i, &mut scratch),
                    LabelRule::Classes(classes) => classes.index_in(&column, i, &mut scratch),
                };
                let value = value.map_err(self.fault(i, &label.column))?;
                if value.is_none() && label.optional == Some(false) {
                    return Err(self.fault(i, &label.column)(MISSING_LABEL.into()));
                }
                out[start + i * width + j] = value.unwrap_or(f32::NAN);
            }
        }
        if let Some(label) =
            self.encoder.schema.labels().iter().find(|label| label.optional != Some(true))
            && let Some(i) =
                out[start..].chunks(width).position(|row| row.iter().all(|y| y.is_nan()))
        {
            let reason = match width {
                1 => MISSING_LABEL,
                _ => {
                    "all labels are missing or NaN; to ignore such rows, set `optional = true` for \
                     every [[label]]"
                }
            };
            return Err(self.fault(i, &label.column)(reason.into()));
        }
        Ok(())
    }

    fn weights(&self, name: &str, out: &mut Vec<f32>) -> Result<()> {
        let column = self.column(name)?;
        for i in 0..self.count() {
            let weight = match column.number(i).map_err(self.fault(i, name))? {
                Some(weight) if weight >= 0.0 => narrow(weight).map_err(self.fault(i, name))?,
                Some(weight) => {
                    return Err(self.fault(i, name)(format!("sample weight {weight} is negative")));
                }
                None => return Err(self.fault(i, name)("the sample weight is missing".into())),
            };
            out.push(weight);
        }
        Ok(())
    }

    fn ids(&self, name: &str, if_missing: &str, out: &mut Vec<u64>) -> Result<()> {
        let column = self.column(name)?;
        let salt = Salt::new("");
        let mut scratch = Scratch::default();
        for i in 0..self.count() {
            let id = column.text(i, &mut scratch).map_err(self.fault(i, name))?;
            let id = id.ok_or_else(|| self.fault(i, name)(if_missing.into()))?;
            out.push(salt.key(id));
        }
        Ok(())
    }
}

/// Converts `values` to model inputs. In both, NaN means missing.
fn transform<'o>(
    number: &Number,
    values: &[f64],
    inputs: impl Iterator<Item = &'o mut f32>,
) -> std::result::Result<(), RowFault> {
    // Most values that take the logarithm are small counts.
    static LN_1P: LazyLock<Vec<f64>> =
        LazyLock::new(|| (0..4096).map(|count| f64::from(count).ln_1p()).collect());
    let table = LN_1P.as_slice();
    for (at, (&x, input)) in values.iter().zip(inputs).enumerate() {
        if x.is_nan() {
            *input = f32::NAN;
            continue;
        }
        let count = x.abs() as u32;
        let x = match (number.transform, table.get(count as usize)) {
            (Transform::Raw, _) => x,
            (Transform::Log, Some(log)) if f64::from(count) == x.abs() => log.copysign(x),
            (Transform::Log, _) => x.abs().ln_1p().copysign(x),
        };
        *input = narrow((x - number.mean) / number.std).map_err(|fault| (at, fault))?;
    }
    Ok(())
}

/// Converts to `f32`. Fails if the result is not finite.
#[inline]
pub fn narrow(x: f64) -> std::result::Result<f32, Fault> {
    let narrow = x as f32;
    if narrow.is_finite() { Ok(narrow) } else { Err(format!("{x} is not a finite 32-bit float")) }
}

fn bucket_of(
    bucket: &Bucket,
    numbers: &Column,
    i: usize,
) -> std::result::Result<Option<usize>, Fault> {
    Ok(numbers.comparable(i)?.map(|x| bucket.index(x)))
}

/// Returns 1 if row `i` is one of the positive words, and otherwise 0.
fn class_of(
    [positive, negative]: &[Words; 2],
    column: &Column,
    i: usize,
    scratch: &mut Scratch,
) -> std::result::Result<Option<f32>, Fault> {
    let class = |is_in: &dyn Fn(&Words) -> bool| match is_in(positive) {
        true => Some(1.0),
        false => (negative.is_empty() || is_in(negative)).then_some(0.0),
    };
    let class = match column.text(i, scratch) {
        Ok(None) => return Ok(None),
        Ok(Some(text)) => {
            let x = if positive.numbers.is_empty() { None } else { column.spelled_number(text)? };
            class(&|words| words.has_text(text) || x.is_some_and(|x| words.numbers.contains(&x)))
                .ok_or_else(|| column::show(text))
        }
        // A number such as 4.5 cannot be a key, but it can match the word "4.5".
        Err(fault) if positive.numbers.is_empty() => return Err(fault),
        Err(fault) => {
            let x = column.comparable(i)?.ok_or(fault)?;
            class(&|words| words.numbers.contains(&x)).ok_or_else(|| x.to_string())
        }
    };
    class.map(Some).map_err(|value| format!("{value} is neither a positive nor a negative label"))
}
