//! A request for recommendations and its response, as the server and Python exchange them in JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::builder::{Float64Builder, MapBuilder, StringBuilder};
use arrow_array::{
    ArrayRef, BooleanArray, Float64Array, ListArray, NullArray, RecordBatch, StringArray,
};
use arrow_buffer::OffsetBuffer;
use arrow_schema::Field;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Error, Result};

/// The most items that a request may get, or have a ranking model score.
pub(super) const ITEMS_MAX: usize = 10_000;

const FIELDS: &str =
    "user, similar_to, k, filter, exclude, candidates, ranker, retrieve, output and attributes";

/// What to recommend. `docs/reference/serving.md` describes the fields.
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub(super) user: Map<String, Value>,
    /// One row with further values of the user, as a file has them.
    pub(super) row: Option<RecordBatch>,
    pub(super) similar_to: Option<Value>,
    pub(super) k: Option<usize>,
    pub(super) filter: Option<String>,
    pub(super) exclude: Vec<Value>,
    /// The positions of further excluded items in the catalog.
    pub(super) excluded: Vec<u32>,
    pub(super) candidates: Option<Vec<Value>>,
    /// The name of the model that orders the retrieved items.
    pub ranker: Option<String>,
    pub(super) retrieve: Option<usize>,
    pub(super) output: Option<Order>,
    /// The catalog's columns to return.
    pub attributes: Vec<String>,
}

/// Which of a ranking model's outputs order the items.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "it must be the name of an output, or a weight for each name")]
pub(super) enum Order {
    Output(String),
    WeightedSum(BTreeMap<String, f32>),
}

impl Request {
    /// Reads a JSON object. A field that is null counts as absent.
    ///
    /// # Errors
    /// Fails with the name of a field that is unknown or invalid.
    pub fn parse(json: Value) -> Result<Self> {
        let mut fields: Map<String, Value> =
            serde_json::from_value(json).map_err(|error| invalid("the request", error))?;
        let request = Self {
            user: take(&mut fields, "user")?.unwrap_or_default(),
            similar_to: take(&mut fields, "similar_to")?,
            k: take_count(&mut fields, "k")?,
            filter: take(&mut fields, "filter")?,
            exclude: take(&mut fields, "exclude")?.unwrap_or_default(),
            candidates: take(&mut fields, "candidates")?,
            ranker: take(&mut fields, "ranker")?,
            retrieve: take_count(&mut fields, "retrieve")?,
            output: take(&mut fields, "output")?,
            attributes: take(&mut fields, "attributes")?.unwrap_or_default(),
            ..Self::default()
        };
        // A misspelled `exclude` must not return the excluded items.
        if let Some(name) = fields.keys().next() {
            return Err(invalid(name, format!("there is no such field; a request has {FIELDS}")));
        }
        if request.candidates.as_ref().is_some_and(|ids| ids.len() > ITEMS_MAX) {
            return Err(invalid("candidates", format!("there may be at most {ITEMS_MAX}")));
        }
        if request.retrieve.is_some() && request.ranker.is_none() {
            return Err(invalid("retrieve", "it needs a ranker; without one, use k"));
        }
        if request.retrieve.is_some_and(|count| count < request.k.unwrap_or(0)) {
            return Err(invalid("retrieve", "it must be at least k"));
        }
        if let Some(Order::WeightedSum(weights)) = &request.output {
            if weights.is_empty() {
                return Err(invalid("output", "it has no weight; name at least one output"));
            }
            if let Some((name, _)) = weights.iter().find(|(_, weight)| !weight.is_finite()) {
                return Err(invalid("output", format!("the weight of {name:?} is too large")));
            }
        }
        Ok(request)
    }

    /// Returns this request for the user whose values are the only row of `row`, and without the
    /// items at these positions of the catalog.
    #[must_use]
    pub fn for_row(&self, row: RecordBatch, excluded: Vec<u32>) -> Self {
        Self { row: Some(row), excluded, ..self.clone() }
    }

    /// Returns the number of items in the response.
    #[must_use]
    pub fn k(&self) -> usize {
        self.k.or_else(|| self.candidates.as_ref().map(Vec::len)).unwrap_or(10)
    }
}

fn take<T: DeserializeOwned>(fields: &mut Map<String, Value>, name: &str) -> Result<Option<T>> {
    serde_json::from_value(fields.remove(name).unwrap_or_default())
        .map_err(|error| invalid(name, error))
}

fn take_count(fields: &mut Map<String, Value>, name: &str) -> Result<Option<usize>> {
    let count = |value: Value| {
        let count = value.as_u64().filter(|count| (1..=ITEMS_MAX as u64).contains(count));
        let problem = || format!("it must be an integer from 1 to {ITEMS_MAX}, got {value}");
        count.map(|count| count as usize).ok_or_else(|| invalid(name, problem()))
    };
    take(fields, name)?.map(count).transpose()
}

pub(super) fn invalid(field: &str, problem: impl std::fmt::Display) -> Error {
    Error::Request { field: field.into(), problem: problem.to_string() }
}

pub(super) fn id_text(field: &str, id: &Value) -> Result<String> {
    match id {
        Value::String(text) if !text.is_empty() => Ok(text.clone()),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        _ => Err(invalid(field, format!("{id} is no ID; send a string or a 64-bit integer"))),
    }
}

/// Converts one of the user's values to a column of one row.
pub(super) fn to_column(value: &Value) -> Option<ArrayRef> {
    Some(match value {
        Value::Array(values) if values.is_empty() => Arc::new(NullArray::new(1)),
        Value::Array(values) => {
            let elements = scalars(values)?;
            let field = Field::new_list_field(elements.data_type().clone(), true);
            let offsets = OffsetBuffer::from_lengths([values.len()]);
            Arc::new(ListArray::try_new(field.into(), offsets, elements, None).ok()?)
        }
        Value::Object(weights) => {
            let mut map = MapBuilder::new(None, StringBuilder::new(), Float64Builder::new());
            for (key, weight) in weights {
                map.keys().append_value(key);
                map.values().append_value(weight.as_f64()?);
            }
            map.append(true).ok()?;
            Arc::new(map.finish())
        }
        Value::Null => Arc::new(NullArray::new(1)),
        value => scalars(std::slice::from_ref(value))?,
    })
}

/// Integers become text, which has the same keys and numbers, and holds both signs at 64 bits.
fn scalars(values: &[Value]) -> Option<ArrayRef> {
    let all = |test: fn(&Value) -> bool| values.iter().all(|value| value.is_null() || test(value));
    if values.iter().any(Value::is_f64) && all(Value::is_number) {
        return Some(Arc::new(Float64Array::from_iter(values.iter().map(Value::as_f64))));
    }
    if all(Value::is_boolean) {
        return Some(Arc::new(BooleanArray::from_iter(values.iter().map(Value::as_bool))));
    }
    let text = |value: &Value| match value {
        Value::Null => Some(None),
        Value::String(text) => Some(Some(text.clone())),
        Value::Bool(_) | Value::Number(_) => Some(Some(value.to_string())),
        Value::Array(_) | Value::Object(_) => None,
    };
    Some(Arc::new(values.iter().map(text).collect::<Option<StringArray>>()?))
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Response {
    /// The version of the model that was asked.
    pub model_version: String,
    /// The version of the ranker, if the request named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ranker_version: Option<String>,
    /// The best item first.
    pub items: Vec<Item>,
    /// The candidates that the catalog does not have.
    pub unknown: Vec<Value>,
    /// How the items were chosen, if the retrieval model can use none of the user's values.
    pub fallback: Option<Fallback>,
}

/// One recommended item.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Item {
    /// The ID as the catalog has it.
    pub id: Value,
    /// `None` for a fallback that no ranker has scored.
    pub score: Option<f32>,
    /// Each output of a score that is a weighted sum.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub outputs: BTreeMap<String, f32>,
    /// The item's row in the catalog.
    #[serde(skip)]
    pub position: u32,
    /// The values of the requested columns.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub attributes: Map<String, Value>,
}

/// The order of the items for an unknown user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fallback {
    /// By the catalog's column `popularity`, or else by the counts of the model's item set.
    Popularity,
    /// As in the catalog, if there are neither.
    CatalogOrder,
}
