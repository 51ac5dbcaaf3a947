//! Presents the fields of structs as columns with dotted names, such as `user.id`.

use std::ops::Range;
use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::{Array as _, ArrayRef, BooleanArray, ListArray, RecordBatch};
use arrow_cast::cast;
use arrow_schema::{ArrowError, DataType, Field, FieldRef, Fields};
use downpour_features::Error;
use downpour_features::encode::column::is_vector;

/// A column that a schema can name: a top-level column, or a field of a struct or of a list of
/// structs. A Spark ML vector is one column.
#[derive(Clone, Debug)]
pub(crate) struct Flat {
    pub(crate) name: String,
    /// The fields from the top-level column down to this one.
    pub(crate) path: Vec<FieldRef>,
    /// The Parquet columns that store it.
    pub(crate) leaves: Range<usize>,
}

/// Lists the columns of `fields` in order.
pub(crate) fn flatten(fields: &Fields) -> Vec<Flat> {
    fn visit(fields: &Fields, parents: &[FieldRef], out: &mut Vec<Flat>) {
        for field in fields {
            let path = [parents, std::slice::from_ref(field)].concat();
            if let Some(children) = children(field.data_type()) {
                visit(children, &path, out);
                continue;
            }
            let name = Vec::from_iter(path.iter().map(|field| field.name().as_str())).join(".");
            let start = out.last().map_or(0, |last| last.leaves.end);
            out.push(Flat { name, path, leaves: start..start + leaves(field.data_type()) });
        }
    }
    let mut columns = Vec::new();
    visit(fields, &[], &mut columns);
    // A top-level column with a dot in its name hides the field of that name.
    columns.retain(|column| column.path.len() == 1 || fields.find(&column.name).is_none());
    columns
}

/// Returns the column of `fields` that has the dotted `name`, which may be a whole struct.
pub(crate) fn find(fields: &Fields, name: &str) -> Option<Flat> {
    let start =
        |index: usize| fields[..index].iter().map(|field| leaves(field.data_type())).sum::<usize>();
    if let Some((index, field)) = fields.find(name) {
        let path = vec![field.clone()];
        let leaves = start(index)..start(index + 1);
        return Some(Flat { name: name.into(), path, leaves });
    }
    fields.iter().enumerate().find_map(|(index, field)| {
        let rest = name.strip_prefix(field.name().as_str())?.strip_prefix('.')?;
        let Flat { path, leaves, .. } = find(children(field.data_type())?, rest)?;
        let path = [std::slice::from_ref(field), &path].concat();
        let leaves = start(index) + leaves.start..start(index) + leaves.end;
        Some(Flat { name: name.into(), path, leaves })
    })
}

/// Returns the columns `names` of `batch`, where a dotted name selects a field of a struct.
///
/// # Errors
/// Fails if a column is absent. The error calls the batch `source`.
pub fn select_columns<'a>(
    source: &str,
    batch: &RecordBatch,
    names: impl IntoIterator<Item = &'a str>,
) -> downpour_features::Result<RecordBatch> {
    let all = flatten(batch.schema_ref().fields());
    let mut fields = Vec::new();
    let mut columns = Vec::new();
    for name in names {
        let found = all.iter().find(|column| column.name == name);
        let found =
            found.and_then(|column| Some((column, batch.column_by_name(column.path[0].name())?)));
        let (Flat { path, .. }, top) = found.ok_or_else(|| Error::MissingColumn {
            file: source.into(),
            column: name.into(),
            present: all.iter().map(|column| column.name.clone()).collect(),
            hint: None,
        })?;
        let (field, column) =
            extract(&path[0], top, &path[1..]).map_err(|error| Error::file(source, error))?;
        fields.push(field.with_name(name));
        columns.push(column);
    }
    super::split::batch(source, arrow_schema::Schema::new(fields).into(), columns, batch.num_rows())
}

fn children(data_type: &DataType) -> Option<&Fields> {
    match data_type {
        DataType::Struct(fields) if !is_vector(fields) => Some(fields),
        _ => children(list_item(data_type)?.data_type()),
    }
}

fn list_item(data_type: &DataType) -> Option<&FieldRef> {
    match data_type {
        DataType::List(item)
        | DataType::LargeList(item)
        | DataType::FixedSizeList(item, _)
        | DataType::ListView(item)
        | DataType::LargeListView(item) => Some(item),
        _ => None,
    }
}

fn leaves(data_type: &DataType) -> usize {
    match data_type {
        DataType::Struct(fields) => fields.iter().map(|field| leaves(field.data_type())).sum(),
        DataType::List(item) | DataType::Map(item, _) => leaves(item.data_type()),
        _ => 1,
    }
}

/// Replaces each primitive field of `field`, in the order of the Parquet columns.
pub(crate) fn map_leaves(field: &Field, change: &mut impl FnMut(Field) -> Field) -> FieldRef {
    let data_type = match field.data_type() {
        DataType::Struct(fields) => {
            DataType::Struct(fields.iter().map(|field| map_leaves(field, change)).collect())
        }
        DataType::List(item) => DataType::List(map_leaves(item, change)),
        DataType::LargeList(item) => DataType::LargeList(map_leaves(item, change)),
        DataType::ListView(item) => DataType::ListView(map_leaves(item, change)),
        DataType::LargeListView(item) => DataType::LargeListView(map_leaves(item, change)),
        DataType::FixedSizeList(item, n) => DataType::FixedSizeList(map_leaves(item, change), *n),
        DataType::Map(entries, sorted) => DataType::Map(map_leaves(entries, change), *sorted),
        _ => return Arc::new(change(field.clone())),
    };
    Arc::new(field.clone().with_data_type(data_type))
}

/// Returns the values at `path` inside `array`, which has the type `field`. A field of a null
/// struct is null, and a field of a list of structs is a list.
pub(crate) fn extract(
    field: &Field,
    array: &ArrayRef,
    path: &[FieldRef],
) -> Result<(Field, ArrayRef), ArrowError> {
    let Some((next, rest)) = path.split_first() else {
        return Ok((field.clone().with_nullable(true), array.clone()));
    };
    if let Some(item) = list_item(array.data_type()) {
        let list = cast(array, &DataType::List(item.clone()))?;
        let list = list.as_list::<i32>();
        let (item, items) = extract(item, list.values(), path)?;
        let offsets = list.offsets().clone();
        let nulls = list.nulls().cloned();
        let list = ListArray::try_new(item.into(), offsets, items, nulls)?;
        return Ok((Field::new("", list.data_type().clone(), true), Arc::new(list)));
    }
    let found =
        array.as_struct_opt().and_then(|parent| Some((parent, parent.fields().find(next.name())?)));
    let (parent, (index, field)) =
        found.ok_or_else(|| ArrowError::SchemaError(format!("no field {:?}", next.name())))?;
    let (field, values) = extract(field, parent.column(index), rest)?;
    let nulls = parent.nulls().filter(|_| !values.data_type().is_null());
    let Some(nulls) = nulls else { return Ok((field, values)) };
    let is_null = BooleanArray::new(!nulls.inner(), None);
    Ok((field, arrow_select::nullif::nullif(&values, &is_null)?))
}
