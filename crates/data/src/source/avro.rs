//! Decodes Avro records of one schema.

use std::collections::HashMap;
use std::sync::Arc;

use arrow_array::{ArrayRef, NullArray, RecordBatch};
use arrow_avro::reader::{Decoder, DecoderMode, ReaderBuilder};
use arrow_avro::schema::{AvroSchema, Fingerprint, FingerprintAlgorithm, SchemaStore};
use arrow_schema::{ArrowError, DataType, Field, Fields};
use serde_json::Value;

use crate::source::nested;
use crate::source::split;

/// A decoder that collects records into a batch. After an error, it must be [reset](Self::reset).
pub(crate) struct AvroDecoder {
    schema: String,
    decoder: Decoder,
    pub(crate) fields: Fields,
}

impl AvroDecoder {
    /// `references` has the named types that `schema` uses without defining them.
    pub(crate) fn new(
        schema: &str,
        mut references: HashMap<String, Value>,
    ) -> Result<Self, String> {
        let mut schema = serde_json::from_str(schema).map_err(|error| unsupported(&error))?;
        prepare(&mut schema, "", &mut references);
        let schema = schema.to_string();
        let decoder = decoder(&schema).map_err(|error| unsupported(&error))?;
        let stored = decoder.schema();
        let fields = stored.fields().iter().map(|field| nested::map_leaves(field, &mut mark_uuid));
        Ok(Self { schema, decoder, fields: fields.collect() })
    }

    pub(crate) fn reset(&mut self) -> Result<(), String> {
        self.decoder = decoder(&self.schema).map_err(|error| unsupported(&error))?;
        Ok(())
    }

    /// Returns the dotted names of all columns.
    pub(crate) fn columns(&self) -> Vec<String> {
        nested::flatten(&self.fields).into_iter().map(|column| column.name).collect()
    }

    /// Adds the record at the start of `bytes`, and returns its length.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<usize, String> {
        self.decoder.decode(bytes).map_err(|error| error.to_string())
    }

    /// Returns the columns `names` of the added records. Those that the schema lacks are null.
    pub(crate) fn flush(&mut self, names: &[String]) -> Result<RecordBatch, String> {
        let stored = self.decoder.flush().map_err(|error| error.to_string())?;
        let stored = stored.ok_or("there is no record")?;
        let columns = names.iter().map(|name| self.column(&stored, name));
        let (fields, arrays): (Vec<Field>, _) =
            columns.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        split::batch("Avro", arrow_schema::Schema::new(fields).into(), arrays, stored.num_rows())
            .map_err(|error| error.to_string())
    }

    fn column(&self, stored: &RecordBatch, name: &str) -> Result<(Field, ArrayRef), ArrowError> {
        let Some(found) = nested::find(&self.fields, name) else {
            let nulls = Arc::new(NullArray::new(stored.num_rows()));
            return Ok((Field::new(name, DataType::Null, true), nulls));
        };
        let top = &found.path[0];
        let mut array = stored.column(stored.schema_ref().index_of(top.name())?).clone();
        if array.data_type() != top.data_type() {
            array = arrow_cast::cast(&array, top.data_type())?;
        }
        let (field, array) = nested::extract(top, &array, &found.path[1..])?;
        Ok((field.with_name(name), array))
    }
}

fn unsupported(error: &dyn std::error::Error) -> String {
    format!("the Avro schema cannot be read ({error}); it must be a record without recursive types")
}

fn decoder(schema: &str) -> Result<Decoder, ArrowError> {
    let mut store = SchemaStore::new_with_type(FingerprintAlgorithm::Id);
    store.set(Fingerprint::Id(0), AvroSchema::new(schema.into()))?;
    ReaderBuilder::new()
        .with_writer_schema_store(store)
        .with_decoder_mode(DecoderMode::UnframedDatum)
        .with_batch_size(usize::MAX)
        .build_decoder()
}

fn mark_uuid(mut field: Field) -> Field {
    if field.metadata().get("logicalType").is_some_and(|name| name == "uuid")
        && *field.data_type() == DataType::FixedSizeBinary(16)
    {
        field.metadata_mut().insert("ARROW:extension:name".to_owned(), "arrow.uuid".to_owned());
    }
    field
}

/// Defines each of `references` where it is first used, and reads UUID strings as text.
fn prepare(schema: &mut Value, namespace: &str, references: &mut HashMap<String, Value>) {
    if let Value::String(name) = schema
        && let Some(definition) =
            references.remove(&format!("{namespace}.{name}")).or_else(|| references.remove(name))
    {
        *schema = definition;
    }
    let in_name = schema["name"].as_str().and_then(|name| Some(name.rsplit_once('.')?.0));
    let namespace =
        in_name.or_else(|| schema["namespace"].as_str()).unwrap_or(namespace).to_owned();
    if schema["logicalType"] == "uuid" && schema["type"] == "string" && schema["name"].is_null() {
        *schema = "string".into();
    }
    for member in schema.as_array_mut().into_iter().flatten() {
        prepare(member, &namespace, references);
    }
    for key in ["type", "fields", "items", "values"] {
        if let Some(inner) = schema.get_mut(key) {
            prepare(inner, &namespace, references);
        }
    }
}
