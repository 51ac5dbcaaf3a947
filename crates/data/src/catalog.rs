//! A table of items that is held in memory, to be looked up by ID and filtered by attributes.

use std::sync::{Arc, OnceLock};

use arrow_array::cast::AsArray as _;
use arrow_array::{Array, ArrayRef, BooleanArray, RecordBatch, StringArray};
use arrow_cast::display::array_value_to_string;
use arrow_schema::{ArrowError, DataType, Field};
use downpour_features::encode::canonical::write_uuid;
use downpour_features::filter::Filter;
use downpour_features::filter::attribute::{self, Attribute, Truth};
use downpour_features::{
    Chunk, Columns, Encoder, Error, FileSpec, KeySpec, Result, Schema, Spec, Split,
};
use foldhash::HashMap;
use serde_json::Value;

use crate::{Listed, Unlabeled, encode_from_file, row_in_file};

/// The names that a column of IDs is recognized by, in lower case and without separators.
const ID_NAMES: [&str; 3] = ["itemid", "item", "id"];

/// Each comparison may take a pass over all items, so this bounds the time of a request.
const COMPARISONS_MAX: usize = 256;

/// One version of a table that has a row for each item. An item is known by its position in it.
pub struct Catalog {
    paths: Vec<String>,
    id: String,
    /// Changes with any of the files.
    revision: u64,
    items: RecordBatch,
    /// The hash of each item's ID.
    keys: Vec<u64>,
    positions: HashMap<u64, u32>,
    /// One for each column, once a filter has used it.
    attributes: Vec<OnceLock<std::result::Result<Attribute, String>>>,
    warnings: Vec<String>,
}

fn list(paths: &[String]) -> Result<Listed> {
    let listed = Listed::new(paths, &FileSpec::default(), &[])?;
    listed.require_finished()?;
    Ok(listed)
}

impl Catalog {
    /// Reads all columns of `paths`, which are as for [`open`](crate::open). Text files need a
    /// header line. `id` defaults to a column that is named like `item_id`, `item` or `id`. Of rows
    /// with the same ID, the last one counts.
    ///
    /// # Errors
    /// Fails if the data is invalid or changes while it is read, or if a row has no ID.
    pub fn read(paths: &[String], id: Option<&str>) -> Result<Self> {
        let name = paths.join(", ");
        let failed = |error: ArrowError| Error::file(&name, error);
        let listed = list(paths)?;
        let revision = listed.revision();
        let columns = Unlabeled::columns(listed)?;
        let columns = Vec::from_iter(columns.iter().map(String::as_str));
        let id = id.or_else(|| default_id(&columns)).ok_or_else(|| {
            let columns = columns.join(", ");
            Error::file(&name, format!("name the column of item IDs, which is one of: {columns}"))
        })?;
        let hasher = hasher(id)?;
        let data = Unlabeled::open(paths, hasher.schema(), &FileSpec::default(), &[id], &columns)?;
        let schema = Arc::new(arrow_schema::Schema::new(Vec::from_iter(
            data.kept().iter().map(|field| plain(field)),
        )));
        let mut keys = Vec::new();
        let mut batches = Vec::new();
        for rows in data.rows()? {
            let rows = rows?;
            keys.extend(hash(&hasher, &rows.split, &rows.chunk)?);
            let arrays = rows.kept.iter().zip(schema.fields());
            let arrays = arrays.map(|(array, field)| arrow_cast::cast(array, field.data_type()));
            let arrays = arrays.collect::<std::result::Result<_, _>>().map_err(failed)?;
            batches.push(RecordBatch::try_new(schema.clone(), arrays).map_err(failed)?);
        }
        if list(paths)?.revision() != revision {
            return Err(Error::file(&name, "it changed while it was read; try again"));
        }
        u32::try_from(keys.len()).map_err(|_| Error::file(&name, "it has too many rows"))?;
        let mut items = arrow_select::concat::concat_batches(&schema, &batches).map_err(failed)?;
        let bytes = items.column_by_name(id).and_then(|ids| ids.as_binary_opt::<i32>());
        let is_opaque = items.schema_ref().field_with_name(id).is_ok_and(|field| {
            matches!(field.data_type(), DataType::FixedSizeBinary(_)) && !is_uuid(field)
        });
        if is_opaque
            || bytes.is_some_and(|ids| ids.iter().flatten().any(|id| str::from_utf8(id).is_err()))
        {
            let problem =
                format!("column {id:?} has IDs that JSON cannot hold; write them as text");
            return Err(Error::file(&name, problem));
        }
        let mut positions: HashMap<u64, u32> = keys.iter().copied().zip(0..).collect();
        let mut warnings = data.summary().warnings.clone();
        if positions.len() < keys.len() {
            let count = keys.len() - positions.len();
            warnings.push(format!("{name}: skipped {count} rows whose ID is in a later row too"));
            let is_last =
                Vec::from_iter(keys.iter().zip(0..).map(|(key, at)| positions[key] == at));
            keys =
                keys.iter().zip(&is_last).filter_map(|(key, last)| last.then_some(*key)).collect();
            positions = keys.iter().copied().zip(0..).collect();
            items = arrow_select::filter::filter_record_batch(&items, &BooleanArray::from(is_last))
                .map_err(failed)?;
        }
        let attributes = columns.iter().map(|_| OnceLock::new()).collect();
        let paths = paths.into();
        Ok(Self { paths, id: id.into(), revision, items, keys, positions, attributes, warnings })
    }

    /// Lists the files, and returns a number that differs from [`Catalog::revision`] if they have
    /// changed.
    ///
    /// # Errors
    /// Fails if the files are missing.
    pub fn latest_revision(&self) -> Result<u64> {
        Ok(list(&self.paths)?.revision())
    }

    /// Identifies the files that were read.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the name of the column of IDs.
    #[must_use]
    pub fn id_column(&self) -> &str {
        &self.id
    }

    /// Returns one row for each item.
    #[must_use]
    pub fn items(&self) -> &RecordBatch {
        &self.items
    }

    /// Returns messages about the files and rows that were left out.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the position of each ID, or `None` if no item has it.
    ///
    /// # Errors
    /// Fails if a text cannot be an ID. The error calls the IDs `source`.
    pub fn find(&self, source: &str, ids: &[String]) -> Result<Vec<Option<u32>>> {
        let array: ArrayRef = Arc::new(StringArray::from_iter_values(ids));
        let batch = RecordBatch::try_from_iter([(&self.id, array)]);
        let chunk = Chunk::new(batch.map_err(|error| Error::file(source, error))?, 1);
        let keys = hash(&hasher(&self.id)?, &Split::whole(source).into(), &chunk)?;
        Ok(keys.iter().map(|key| self.positions.get(key).copied()).collect())
    }

    /// Returns true if `other` has the same items at the same positions.
    #[must_use]
    pub fn has_items_of(&self, other: &Self) -> bool {
        self.keys == other.keys
    }

    /// Returns the position that an item has in another version of the catalog.
    #[must_use]
    pub fn position_in(&self, other: &Self, item: u32) -> Option<u32> {
        let key = self.keys.get(item as usize)?;
        // Most items keep their place, and the map is too large for the CPU's cache.
        match other.keys.get(item as usize) == Some(key) {
            true => Some(item),
            false => other.positions.get(key).copied(),
        }
    }

    /// Returns the index of a column in [`Catalog::items`], or a message that lists the columns.
    pub fn column(&self, name: &str) -> std::result::Result<usize, String> {
        let fields = self.items.schema_ref().fields();
        fields.find(name).map(|(index, _)| index).ok_or_else(|| {
            let names = Vec::from_iter(fields.iter().map(|field| field.name().as_str()));
            format!("the catalog has no column {name:?}; it has {}", names.join(", "))
        })
    }

    /// Returns an item's value in a column. Times and other types that JSON lacks become text.
    #[must_use]
    pub fn value(&self, column: usize, item: u32) -> Value {
        json_value(&self.items, column, item as usize)
    }

    /// Returns for each item whether it satisfies a condition, or else what is wrong with that.
    ///
    /// The syntax is that of conditions on partitions. A comparison with a list holds if it does
    /// for any element, except that `!=` must hold for all.
    pub fn select(&self, condition: &str) -> std::result::Result<Vec<bool>, String> {
        let filter = Filter::parse(condition)?;
        if filter.comparisons() > COMPARISONS_MAX {
            return Err(format!("it has more than {COMPARISONS_MAX} comparisons; use fewer"));
        }
        Ok(self.evaluate(&filter)?.into_iter().map(|truth| truth == Truth::True).collect())
    }

    fn evaluate(&self, filter: &Filter) -> std::result::Result<Vec<Truth>, String> {
        let columns = filter.columns();
        match columns.first().filter(|_| columns.len() == 1) {
            Some(name) => self.attribute(name)?.evaluate(filter),
            None => attribute::combine(filter, |part| self.evaluate(part)),
        }
    }

    /// Returns the positions of `values` by descending value, or `None` if they are not numbers.
    /// Missing values come last.
    #[must_use]
    pub fn descending(values: &ArrayRef) -> Option<Vec<u32>> {
        let numbers = Attribute::new(values).ok()?.numbers()?;
        let mut items = Vec::from_iter(0..numbers.len() as u32);
        items.sort_by(|&a, &b| numbers[b as usize].total_cmp(&numbers[a as usize]));
        Some(items)
    }

    fn attribute(&self, name: &str) -> std::result::Result<&Attribute, String> {
        let column = self.column(name)?;
        let attribute = self.attributes[column].get_or_init(|| {
            Attribute::new(self.items.column(column))
                .map_err(|error| format!("column {name:?} cannot be compared: {error}"))
        });
        attribute.as_ref().map_err(Clone::clone)
    }
}

fn default_id<'a>(columns: &[&'a str]) -> Option<&'a str> {
    let is_named = |column: &str, name| column.to_lowercase().replace(['_', '.', '-'], "") == name;
    ID_NAMES.iter().find_map(|&name| columns.iter().copied().find(|column| is_named(column, name)))
}

/// Returns a field with one kind of list and no dictionary, whose chunks can be concatenated.
fn plain(field: &Field) -> Field {
    field.clone().with_data_type(match field.data_type() {
        DataType::Dictionary(_, values) => {
            return plain(&field.clone().with_data_type(DataType::clone(values)));
        }
        DataType::LargeBinary | DataType::BinaryView => DataType::Binary,
        DataType::FixedSizeBinary(_) if field.extension_type_name().is_none() => DataType::Binary,
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            DataType::List(plain(item).into())
        }
        other => other.clone(),
    })
}

/// Hashes IDs as keys, so that 42 in Parquet and `"42"` in a request are the same item.
fn hasher(id: &str) -> Result<Encoder> {
    let key = KeySpec { columns: Columns::One(id.into()), ..KeySpec::default() };
    Ok(Encoder::new(Schema::new(Spec { dim: Some(1), keys: vec![key], ..Spec::default() })?))
}

fn hash(hasher: &Encoder, split: &Arc<Split>, chunk: &Chunk) -> Result<Vec<u64>> {
    let ids = encode_from_file(hasher, split, chunk)?.features.swap_remove(0);
    let Some(row) = (0..chunk.rows.len()).find(|&row| ids.row(row).len() != 1) else {
        return Ok(ids.keys);
    };
    Err(Error::Row {
        file: split.file.clone(),
        row: row_in_file(split, chunk.rows[row]),
        reason: "the item's ID is missing or is a list; give it one value".into(),
    })
}

/// Returns one value of a batch. Times and other types that JSON lacks become text.
#[must_use]
pub fn json_value(batch: &RecordBatch, column: usize, row: usize) -> Value {
    let array = batch.column(column);
    if is_uuid(batch.schema_ref().field(column))
        && let Some(uuids) = array.as_fixed_size_binary_opt()
        && uuids.is_valid(row)
    {
        let mut text = String::new();
        write_uuid(uuids.value(row), &mut text);
        return text.into();
    }
    to_json(array, row)
}

fn to_json(array: &dyn Array, row: usize) -> Value {
    let kind = array.data_type();
    if array.is_null(row) || kind.is_null() {
        return Value::Null;
    }
    if let Some(lists) = array.as_list_opt::<i32>() {
        let list = lists.value(row);
        return (0..list.len()).map(|element| to_json(&list, element)).collect();
    }
    if let Some(text) =
        array.as_binary_opt::<i32>().and_then(|all| str::from_utf8(all.value(row)).ok())
    {
        return text.into();
    }
    let text = array_value_to_string(array, row).unwrap_or_default();
    match kind.is_integer() || kind.is_floating() || *kind == DataType::Boolean {
        true => text.parse().unwrap_or_default(),
        false => text.into(),
    }
}

fn is_uuid(field: &Field) -> bool {
    field.extension_type_name() == Some("arrow.uuid")
}
