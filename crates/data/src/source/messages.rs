//! Decodes the values of Kafka messages: bare JSON, and JSON or Avro with Confluent's framing.
//!
//! See <https://docs.confluent.io/platform/current/schema-registry/fundamentals/serdes-develop/>.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use arrow_array::RecordBatch;
use downpour_features::encode::canonical::write_uuid;
use downpour_features::{Error, FileSpec, Format, Result, Schema};
use serde_json::Value;

use crate::source::avro::AvroDecoder;
use crate::source::json;
pub(crate) use crate::source::record::Decoded;
use crate::source::record::{Outline, Projection};
use crate::source::rest::Service;

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(4);
/// The registry's error code for an unknown schema. A 404 without it comes from a wrong URL.
const SCHEMA_NOT_FOUND: u32 = 40403;
/// This many messages that all need a registry are an Avro topic, and not stray records.
const AVRO_MESSAGES_MIN: usize = 8;
const NO_REGISTRY: &str = "the value has a schema ID, but no schema registry is set; set the \
                           option `schema_registry`";

pub(crate) struct Message<'a> {
    pub(crate) value: &'a [u8],
    /// The header `__value_schema_id`.
    pub(crate) schema_header: Option<&'a [u8]>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SchemaId {
    Number(u32),
    Guid([u8; 16]),
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Guid(bytes) => {
                let mut text = String::new();
                write_uuid(bytes, &mut text);
                text.fmt(f)
            }
        }
    }
}

impl<'a> Message<'a> {
    /// Returns the schema ID, if the message has one, and the payload.
    fn unframe(&self) -> (Option<SchemaId>, &'a [u8]) {
        let framed = match self.schema_header.unwrap_or(self.value) {
            // An ID is a positive 32-bit integer.
            [0, rest @ ..] if matches!(rest, [..0x80, ..]) => rest
                .split_first_chunk()
                .map(|(id, rest)| (SchemaId::Number(u32::from_be_bytes(*id)), rest)),
            [1, rest @ ..] if self.schema_header.is_some() => {
                rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest))
            }
            _ => None,
        };
        match framed {
            Some((id, payload)) if self.schema_header.is_none() => (Some(id), payload),
            _ => (framed.map(|(id, _)| id), self.value),
        }
    }
}

/// The index of a message, and its value without the framing.
type Payload<'a> = (usize, &'a [u8]);

/// A decoder for the messages of one topic. It caches the registry's schemas.
pub(crate) struct MessageDecoder {
    source: String,
    format: Option<Format>,
    registry: Option<Service>,
    /// The decoder of each schema, or the reason why its messages are malformed.
    schemas: BTreeMap<SchemaId, std::result::Result<AvroDecoder, String>>,
}

impl MessageDecoder {
    pub(crate) fn new(
        source_name: &str,
        spec: &FileSpec,
        registry_url: Option<&str>,
    ) -> Result<Self> {
        let registry = registry_url.map(|url| {
            let reason = "`schema_registry` is invalid; write it as \
                          http[s]://[USER:PASSWORD@]HOST[:PORT], and percent-encode the password";
            Service::new("schema registry", url, REGISTRY_TIMEOUT)
                .ok_or_else(|| Error::file(source_name, reason))
        });
        Ok(Self {
            source: source_name.into(),
            format: spec.format,
            registry: registry.transpose()?,
            schemas: BTreeMap::new(),
        })
    }

    /// Decodes the columns of `schema`, or all columns. The rows are grouped by their writer's
    /// schema. A column that no row of a batch has, even a misspelled one, has the type `Null`.
    ///
    /// # Errors
    /// Fails if the registry is unavailable, refuses the request, or is needed and not set.
    pub(crate) fn decode(
        &mut self,
        messages: &[Message],
        schema: Option<&Schema>,
    ) -> Result<Decoded> {
        let mut out = Decoded::default();
        let mut objects = Vec::new();
        let mut groups = BTreeMap::<SchemaId, Vec<Payload>>::new();
        for (index, message) in messages.iter().enumerate() {
            match message.unframe() {
                (None, payload) => match json::parse(payload) {
                    Ok(object) => objects.push((index, object)),
                    Err(reason) => out.malformed.push((index, reason)),
                },
                // JSON needs no schema. The two bytes of an empty object could be Avro as well.
                (Some(id), payload) => match (payload.trim_ascii_start().starts_with(b"{"))
                    .then(|| json::parse(payload))
                {
                    Some(Ok(object)) if !object.is_empty() => objects.push((index, object)),
                    _ => groups.entry(id).or_default().push((index, payload)),
                },
            }
        }
        let is_avro = match self.format {
            Some(Format::Avro) => !groups.is_empty(),
            Some(Format::Json) => false,
            _ => objects.is_empty() && groups.values().flatten().count() >= AVRO_MESSAGES_MIN,
        };
        if is_avro && self.registry.is_none() {
            return Err(Error::file(&self.source, NO_REGISTRY));
        }
        let mut names = Vec::new();
        for &id in groups.keys() {
            self.fetch(id)?;
            if let (Some(Ok(decoder)), None) = (self.schemas.get(&id), schema) {
                names.extend(decoder.columns());
            }
        }
        if let Some(schema) = schema {
            let mut columns = schema.columns();
            columns.extend(schema.spec().file.aliases.values().flatten().map(String::as_str));
            names.extend(columns.into_iter().map(String::from));
        } else {
            let mut outline = Outline::default();
            objects.iter().for_each(|(_, object)| outline.add(object));
            names.extend(outline.columns().into_iter().map(|(name, _)| name));
            let mut seen = std::collections::HashSet::new();
            names.retain(|name| seen.insert(name.clone()));
        }
        for (id, payloads) in groups {
            let reason = match self.schemas.get_mut(&id) {
                Some(Ok(decoder)) => {
                    decode_avro(decoder, &payloads, &names, &mut out)
                        .map_err(|reason| Error::file(&self.source, reason))?;
                    continue;
                }
                Some(Err(reason)) => format!("schema {id}: {reason}"),
                None if self.registry.is_none() => NO_REGISTRY.into(),
                None => format!("the schema registry has no schema {id}"),
            };
            out.malformed.extend(payloads.iter().map(|(index, _)| (*index, reason.clone())));
        }
        Projection::new(names, schema.is_some()).convert(&self.source, objects, &mut out)?;
        if let Some(aliases) = schema.map(|schema| &schema.spec().file.aliases) {
            for (batch, indices) in std::mem::take(&mut out.batches) {
                match super::aliases::merge(&self.source, aliases, batch) {
                    Ok(batch) => out.batches.push((batch, indices)),
                    Err(error) => {
                        out.malformed.extend(indices.into_iter().map(|at| (at, error.to_string())));
                    }
                }
            }
        }
        out.malformed.sort_unstable_by_key(|(index, _)| *index);
        Ok(out)
    }

    /// Caches a schema, if there is a registry that has it.
    fn fetch(&mut self, id: SchemaId) -> Result<()> {
        let (Some(registry), false) = (&self.registry, self.schemas.contains_key(&id)) else {
            return Ok(());
        };
        let kind = if matches!(id, SchemaId::Number(_)) { "ids" } else { "guids" };
        let entry = get(registry, &["schemas", kind, &id.to_string()])?;
        let Some(schema) = entry["schema"].as_str() else { return Ok(()) };
        let decoder = match entry["schemaType"].as_str() {
            None | Some("AVRO") => {
                let mut references = HashMap::new();
                fetch_references(registry, &entry, &mut references)?;
                AvroDecoder::new(schema, references)
            }
            Some("JSON") => Err("the value is not a valid JSON object with fields".into()),
            Some(other) => Err(format!("{other} cannot be read; write the topic as Avro or JSON")),
        };
        self.schemas.insert(id, decoder);
        Ok(())
    }
}

/// Returns an entry of the registry, or null for an unknown schema.
fn get(registry: &Service, path: &[&str]) -> Result<Value> {
    let mut url = registry.endpoint(path);
    // Old records outlive the soft deletion of the versions that their schemas refer to.
    url.set_query((path[0] == "subjects").then_some("deleted=true"));
    let (status, body) = registry.request(url, None)?;
    let fix = match status.as_u16() {
        200 if body["schema"].is_string() => return Ok(body),
        404 if body["error_code"] == SCHEMA_NOT_FOUND => return Ok(Value::Null),
        401 | 403 => "check the credentials in `schema_registry` (https://USER:PASSWORD@HOST)",
        _ => "check that `schema_registry` is the address of a schema registry",
    };
    let path = path.join("/");
    let reason = format!("the schema registry did not return {path} ({status}); {fix}");
    Err(Error::file(registry.url.as_str(), reason))
}

fn fetch_references(
    registry: &Service,
    entry: &Value,
    found: &mut HashMap<String, Value>,
) -> Result<()> {
    for reference in entry["references"].as_array().into_iter().flatten() {
        let name = reference["name"].as_str().unwrap_or_default();
        if found.contains_key(name) {
            continue;
        }
        let subject = reference["subject"].as_str().unwrap_or_default();
        let version = reference["version"].to_string();
        let entry = get(registry, &["subjects", subject, "versions", &version])?;
        let schema = serde_json::from_str(entry["schema"].as_str().unwrap_or_default());
        found.insert(name.into(), schema.unwrap_or_default());
        fetch_references(registry, &entry, found)?;
    }
    Ok(())
}

/// Decodes messages of one schema. Some faults show only when a whole batch is built, so the
/// malformed messages are found by bisection.
fn decode_avro(
    decoder: &mut AvroDecoder,
    payloads: &[Payload],
    names: &[String],
    out: &mut Decoded,
) -> std::result::Result<(), String> {
    match (avro_batch(decoder, payloads, names), payloads) {
        (Ok(batch), _) => {
            out.batches.push((batch, payloads.iter().map(|(index, _)| *index).collect()));
            Ok(())
        }
        (Err(cause), [(index, _)]) => {
            out.malformed.push((*index, format!("not a valid Avro record ({cause})")));
            decoder.reset()
        }
        (Err(_), _) => {
            decoder.reset()?;
            let (first, second) = payloads.split_at(payloads.len() / 2);
            decode_avro(decoder, first, names, out)?;
            decode_avro(decoder, second, names, out)
        }
    }
}

fn avro_batch(
    decoder: &mut AvroDecoder,
    payloads: &[Payload],
    names: &[String],
) -> std::result::Result<RecordBatch, String> {
    for (_, payload) in payloads {
        if decoder.push(payload)? < payload.len() {
            return Err("it is longer than its schema allows".into());
        }
    }
    decoder.flush(names)
}

#[cfg(test)]
mod tests;
