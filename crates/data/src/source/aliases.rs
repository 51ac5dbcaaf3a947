//! Merges the [aliases](downpour_features::ColumnSpec::aliases) of a column into it, as rows are
//! read.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::{Array as _, ArrayRef, BooleanArray, RecordBatch};
use arrow_schema::{ArrowError, DataType, Field};
use arrow_select::zip::zip;
use downpour_features::{Error, Result, Schema};

use super::nested::select_columns;
use super::split;

/// Returns `batch` with a column under each main name of which it has an alias.
pub(super) fn merge(
    source: &str,
    aliases: &BTreeMap<String, Vec<String>>,
    batch: RecordBatch,
) -> Result<RecordBatch> {
    if aliases.is_empty() {
        return Ok(batch);
    }
    let fields = batch.schema_ref().fields().iter().map(|field| Field::clone(field));
    let mut columns = Vec::from_iter(fields.zip(batch.columns().iter().cloned()));
    for (name, others) in aliases {
        for alias in others {
            let find = |name| columns.iter().position(|(field, _)| field.name() == name);
            let Some((field, values)) = find(alias).map(|at| columns[at].clone()) else { continue };
            let other = (field.with_name(name).with_nullable(true), values);
            let Some(at) = find(name) else {
                columns.push(other);
                continue;
            };
            columns[at] = coalesce(columns[at].clone(), other).map_err(|error| Error::Column {
                file: source.into(),
                column: name.clone(),
                reason: format!("its alias {alias:?} has values of another kind: {error}"),
            })?;
        }
    }
    let (fields, arrays): (Vec<_>, _) = columns.into_iter().unzip();
    split::batch(source, Arc::new(arrow_schema::Schema::new(fields)), arrays, batch.num_rows())
}

/// Like [`select_columns`], but also finds the columns under the aliases that `schema` gives them.
pub fn select_inputs(
    source: &str,
    schema: &Schema,
    batch: &RecordBatch,
    names: &[&str],
) -> Result<RecordBatch> {
    let aliases = &schema.spec().file.aliases;
    let mut spellings = Vec::new();
    for &name in names {
        let others = aliases.get(name).into_iter().flatten().map(String::as_str);
        let is_present = |name: &&str| select_columns(source, batch, [*name]).is_ok();
        let present = Vec::from_iter(others.filter(is_present));
        spellings.extend((present.is_empty() || is_present(&name)).then_some(name));
        spellings.extend(present);
    }
    merge(source, aliases, select_columns(source, batch, spellings)?)
}

type Column = (Field, ArrayRef);

fn coalesce(
    (field, own): Column,
    (other_field, other): Column,
) -> std::result::Result<Column, ArrowError> {
    if other.logical_null_count() == other.len() {
        return Ok((field, own));
    }
    let nulls = own.logical_nulls();
    // Text files and data frames have empty texts and NaN in place of nulls.
    let kind = own.data_type();
    let may_be_blank = kind.is_string() || kind.is_floating() || *kind == DataType::Binary;
    let texts = may_be_blank.then(|| arrow_cast::cast(&own, &DataType::Utf8)).transpose()?;
    let blank = if kind.is_floating() { "NaN" } else { "" };
    let has_value = BooleanArray::from_iter((0..own.len()).map(|row| {
        let is_blank = texts.as_ref().is_some_and(|texts| {
            texts.is_valid(row) && texts.as_string::<i32>().value(row) == blank
        });
        Some(!is_blank && nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)))
    }));
    if has_value.false_count() == 0 {
        return Ok((field, own));
    }
    if has_value.true_count() == 0 {
        return Ok((other_field, other));
    }
    // A number and its text are the same key.
    let common = match (own.data_type(), other.data_type()) {
        (own, other) if own == other => own.clone(),
        (own, other) if own.is_nested() || other.is_nested() => {
            DataType::new_list(DataType::Utf8, true)
        }
        _ => DataType::Utf8,
    };
    let merged =
        zip(&has_value, &arrow_cast::cast(&own, &common)?, &arrow_cast::cast(&other, &common)?)?;
    Ok((field.with_data_type(common).with_nullable(true), merged))
}
