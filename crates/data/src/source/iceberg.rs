//! Apache Iceberg tables. The manifests of one snapshot list the data files, which are then read
//! like those of a Delta table. See <https://iceberg.apache.org/spec/>.

mod catalog;

use std::collections::HashMap;
use std::io::Read as _;

use arrow_array::ArrayRef;
use arrow_cast::display::array_value_to_string;
use arrow_schema::{DataType, Field, Fields, TimeUnit};
use chrono::NaiveDate;
use downpour_features::filter::Partitions;
use downpour_features::{Error, Result};
use serde_json::Value;

use crate::source::avro_file::AvroFile;
use crate::source::delta::{COLUMN_ID, LiveFile, Table, TableSchema};
use crate::source::storage::{Object, Storage, in_parallel};

// tidy: not a location: a table in a catalog
const CATALOG_SCHEME: &str = "iceberg://";
const FORMAT_VERSION_MAX: u64 = 3;
/// The status of a manifest entry whose file is no longer part of the table.
const DELETED: &str = "2";

/// Returns true for the path of a metadata file, or of a table in a catalog.
pub(crate) fn is_table(path: &str) -> bool {
    path.starts_with(CATALOG_SCHEME) || path.trim_end_matches(".gz").ends_with(".metadata.json")
}

/// Lists the files of the snapshot with the ID `version`, or of the current one. The columns are
/// those of the schema with the ID `schema_id`, or of the current one.
pub(crate) fn open(
    storage: &Storage,
    path: &str,
    version: Option<u64>,
    schema_id: Option<u64>,
) -> Result<Table> {
    let metadata = match path.strip_prefix(CATALOG_SCHEME) {
        Some(name) => catalog::load_table(path, name)?,
        None => read_metadata(storage, path)?,
    };
    let schema = schema(&metadata, schema_id).map_err(|reason| Error::file(path, reason))?;
    let Some(version) = version.or_else(|| metadata["current-snapshot-id"].as_u64()) else {
        let reason = "the Iceberg table has no rows".into();
        return Err(Error::NoData { path: path.into(), reason });
    };
    let snapshot = find(&metadata["snapshots"], "snapshot-id", &version.into());
    let Some(list) = snapshot["manifest-list"].as_str() else {
        let fix = "check the ID, and that the snapshot has not expired";
        let reason =
            format!("the Iceberg table has no manifest list for snapshot {version}; {fix}");
        return Err(Error::file(path, reason));
    };
    let manifests = read_avro(storage, list, &["manifest_path", "partition_spec_id"])?;
    let files = in_parallel(&manifests, |manifest| {
        let [Some(uri), Some(spec)] = &manifest[..] else { return Err(incomplete(list)) };
        let spec = spec.parse().unwrap_or_default();
        let spec = find(&metadata["partition-specs"], "spec-id", &spec);
        let fields = spec.get("fields").unwrap_or_else(|| &metadata["partition-spec"]);
        live_files(storage, uri, items(fields), &schema)
    })?;
    Ok(Table::without_log(path, version, schema, files.into_iter().flatten().collect()))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the object of `list` whose `key` is `value`, or null.
fn find<'a>(list: &'a Value, key: &str, value: &Value) -> &'a Value {
    items(list).iter().find(|item| item[key] == *value).unwrap_or(&Value::Null)
}

fn read_metadata(storage: &Storage, path: &str) -> Result<Value> {
    let handle = storage.open_path(path)?;
    let stored = handle.read(0..handle.size()).map_err(|error| Error::file(path, error))?;
    let mut text = String::new();
    let read = match stored.starts_with(b"\x1f\x8b") {
        true => flate2::read::MultiGzDecoder::new(&*stored).read_to_string(&mut text),
        false => (&*stored).read_to_string(&mut text),
    };
    read.and_then(|_| Ok(serde_json::from_str(&text)?))
        .map_err(|error| Error::file(path, format!("not a valid Iceberg metadata file ({error})")))
}

fn schema(metadata: &Value, id: Option<u64>) -> std::result::Result<TableSchema, String> {
    if metadata["format-version"].as_u64().is_none_or(|version| version > FORMAT_VERSION_MAX) {
        let formats = format!("format version 1 to {FORMAT_VERSION_MAX}");
        return Err(format!("this is not the metadata of an Iceberg table of {formats}"));
    }
    let current_id = metadata["current-schema-id"].as_u64().unwrap_or(0);
    let id = id.unwrap_or(current_id);
    let stated = match find(&metadata["schemas"], "schema-id", &id.into()) {
        Value::Null if id == current_id => &metadata["schema"],
        Value::Null => {
            return Err(format!("the Iceberg table no longer has schema {id}; start a new run"));
        }
        stated => stated,
    };
    let mapping = metadata["properties"]["schema.name-mapping.default"].as_str().unwrap_or("[]");
    let mapping = serde_json::from_str(mapping)
        .map_err(|error| format!("the table's name mapping is invalid ({error})"))?;
    let mut names = HashMap::new();
    add_names(&mapping, &mut names);
    Ok(TableSchema::iceberg(id, fields(stated)?, names))
}

fn add_names(mapping: &Value, names: &mut HashMap<String, Vec<String>>) {
    for field in items(mapping) {
        let own = items(&field["names"]).iter().filter_map(Value::as_str).map(String::from);
        names.insert(field["field-id"].to_string(), own.collect());
        add_names(&field["fields"], names);
    }
}

fn fields(parent: &Value) -> std::result::Result<Fields, String> {
    let mut fields = Vec::new();
    for stated in items(&parent["fields"]) {
        let name = stated["name"].as_str().unwrap_or_default();
        if !stated["initial-default"].is_null() {
            return Err(format!(
                "column {name:?} has an initial default, which Downpour cannot apply; write the \
                 rows to a new table"
            ));
        }
        let mut field = field(name, &stated["type"])?;
        field.metadata_mut().insert(COLUMN_ID.to_owned(), stated["id"].to_string());
        fields.push(field);
    }
    Ok(fields.into())
}

fn field(name: &str, stated: &Value) -> std::result::Result<Field, String> {
    let text = stated.as_str().or_else(|| stated["type"].as_str()).unwrap_or_default();
    let decimal = || {
        let (precision, scale) =
            text.strip_prefix("decimal(")?.strip_suffix(')')?.split_once(',')?;
        Some(DataType::Decimal128(precision.trim().parse().ok()?, scale.trim().parse().ok()?))
    };
    let zone = text.contains("tz").then(|| "UTC".into());
    let data_type = match text {
        "struct" => DataType::Struct(fields(stated)?),
        "list" => DataType::List(field("element", &stated["element"])?.into()),
        "map" => {
            let key = field("key", &stated["key"])?.with_nullable(false);
            let value = field("value", &stated["value"])?;
            return Ok(Field::new_map(name, "key_value", key, value, false, true));
        }
        "boolean" => DataType::Boolean,
        "int" => DataType::Int32,
        "long" => DataType::Int64,
        "float" => DataType::Float32,
        "double" => DataType::Float64,
        "string" => DataType::Utf8,
        "date" => DataType::Date32,
        "time" => DataType::Time64(TimeUnit::Microsecond),
        "timestamp" | "timestamptz" => DataType::Timestamp(TimeUnit::Microsecond, zone),
        "timestamp_ns" | "timestamptz_ns" => DataType::Timestamp(TimeUnit::Nanosecond, zone),
        "uuid" => DataType::FixedSizeBinary(16),
        // A struct without fields has no columns, so a schema cannot name it.
        "variant" => DataType::Struct(Fields::empty()),
        _ => decimal().unwrap_or(DataType::Binary),
    };
    Ok(Field::new(name, data_type, true))
}

/// Converts a location to a path. Unlike a URI, a location is not escaped.
fn path_of(location: &str) -> String {
    match location.strip_prefix("file:") {
        Some(local) => format!("/{}", local.trim_start_matches('/')),
        None => location.into(),
    }
}

/// Returns the columns `names` of a manifest or manifest list as text, and then the partition.
fn read_avro(
    storage: &Storage,
    location: &str,
    names: &[&str],
) -> Result<Vec<Vec<Option<String>>>> {
    let path = path_of(location);
    let file = AvroFile::open(&path, &storage.open_path(&path)?, 0..u64::MAX)?;
    let mut partition = file.decoder()?.columns();
    partition.retain(|name| name.starts_with("data_file.partition."));
    let mut rows = Vec::new();
    for chunk in file.read(names.iter().map(|&name| name.into()).chain(partition).collect())? {
        let batch = chunk?.batch;
        for row in 0..batch.num_rows() {
            let text = |column: &ArrayRef| {
                let is_valid = column.is_valid(row) && !column.data_type().is_null();
                let text = is_valid.then(|| array_value_to_string(column, row)).transpose();
                text.map_err(|error| Error::file(&path, error))
            };
            rows.push(batch.columns().iter().map(text).collect::<Result<_>>()?);
        }
    }
    Ok(rows)
}

fn incomplete(location: &str) -> Error {
    Error::file(location, "this Iceberg manifest lacks a required field; check its writer")
}

fn live_files(
    storage: &Storage,
    manifest: &str,
    spec: &[Value],
    schema: &TableSchema,
) -> Result<Vec<LiveFile>> {
    const COLUMNS: [&str; 5] = [
        "status",
        "data_file.content",
        "data_file.file_path",
        "data_file.file_format",
        "data_file.file_size_in_bytes",
    ];
    let mut files = Vec::new();
    for entry in read_avro(storage, manifest, &COLUMNS)? {
        let [Some(status), content, Some(location), Some(format), Some(size), values @ ..] =
            &entry[..]
        else {
            return Err(incomplete(manifest));
        };
        if status == DELETED {
            continue;
        }
        let path = path_of(location);
        if content.as_deref().is_some_and(|content| content != "0") {
            let reason = "the Iceberg table has this delete file, which Downpour cannot apply; \
                          compact the table with `rewrite_data_files` and its option \
                          `remove-dangling-deletes`, or write it in copy-on-write mode";
            return Err(Error::file(path, reason));
        }
        if !format.eq_ignore_ascii_case("parquet") {
            let fix = "rewrite the table's data files as Parquet";
            return Err(Error::file(path, format!("this Iceberg data file is {format}; {fix}")));
        }
        let size = size.parse().ok().filter(|&size| size > 0 && values.len() == spec.len());
        let size = size.ok_or_else(|| incomplete(manifest))?;
        let object = Object { path, size, ..Object::default() };
        files.push(LiveFile::new(object, partitions(spec, values, schema)));
    }
    Ok(files)
}

/// Returns the partitions by identity and by day. The other transforms give opaque numbers.
fn partitions(spec: &[Value], values: &[Option<String>], schema: &TableSchema) -> Partitions {
    let partition = |(field, value): (&Value, &Option<String>)| match field["transform"].as_str()? {
        "identity" => {
            let id = field["source-id"].to_string();
            // The text of bytes would give other keys, so those are read from the file.
            let is_source = |field: &Field| {
                field.metadata().get(COLUMN_ID) == Some(&id)
                    && !matches!(field.data_type(), DataType::Binary | DataType::FixedSizeBinary(_))
            };
            let mut columns = schema.columns.iter();
            let source = columns.find(|column| column.path.iter().any(|field| is_source(field)))?;
            Some((source.name.clone(), value.clone()))
        }
        "day" => {
            let name = field["name"].as_str()?;
            // Some writers store a date, and others the number of days.
            let date =
                value.as_ref().and_then(|days| NaiveDate::from_epoch_days(days.parse().ok()?));
            let date = date.map(|date| date.to_string()).or_else(|| value.clone());
            schema.columns.iter().all(|column| column.name != name).then(|| (name.into(), date))
        }
        _ => None,
    };
    spec.iter().zip(values).filter_map(partition).collect()
}
