//! Reads pre-trained vectors and their IDs from Parquet, CSV, TSV or safetensors files.

use std::collections::HashMap;
use std::sync::Arc;

use arrow_array::{ArrayRef, BinaryArray};
use arrow_schema::{DataType, Field};
use downpour_core::setting::Setting;
use downpour_features::encode::column::{Column, Fault, Scratch};
use downpour_features::encode::narrow;
use downpour_features::encode::rules::{PLAIN, Rules};
use downpour_features::{Error, FileSpec, Result, Salt, Split};

use crate::source::files;
use crate::source::lines::Lines;
use crate::{CHUNK_ROWS_MAX, Dataset as _, TensorFile};

/// Files with one ID and one vector per row. In a safetensors file, a tensor is a column.
#[derive(Clone, Debug, Default)]
pub struct VectorFiles {
    /// Files, directories or patterns. A safetensors file must be named explicitly.
    pub paths: Vec<String>,
    /// The column of IDs. Default: the first of [`VectorTarget::id_columns`] that exists, or the
    /// only column that is not a list.
    pub id_column: Option<String>,
    /// For a safetensors file, which cannot store strings: a text file with one ID per line.
    pub id_file: Option<String>,
    /// The columns that form the vector, in order. Default: the only list column, or else all
    /// columns except the IDs.
    pub columns: Vec<String>,
}

/// The table that the vectors are read for.
#[derive(Clone, Debug, Default)]
pub struct VectorTarget {
    /// The salt that turns an ID into a key, or `None` if IDs are integer keys.
    pub salt: Option<Salt>,
    /// The strings that count as missing IDs.
    pub missing: Vec<String>,
    /// The usual names of the ID column, most specific first.
    pub id_columns: Vec<String>,
    /// The number of floats in a vector.
    pub width: usize,
}

/// Consecutive rows of a file.
#[derive(Debug)]
pub struct Vectors<'a> {
    /// The file's path.
    pub file: &'a str,
    /// The number of the row of each vector, counted as in [`Error`].
    pub rows: &'a [u64],
    /// The key of each row.
    pub keys: Vec<u64>,
    /// The vectors, row-major with shape `[keys.len(), width]`.
    pub values: Vec<f32>,
}

/// A column's description and values.
type Named = (Field, ArrayRef);

impl VectorFiles {
    /// Reads and validates all rows, and returns their keys. Needs 8 bytes of memory per row.
    /// `progress` receives the number of rows so far.
    ///
    /// # Errors
    /// Fails if there are no rows, an ID is missing or repeated, or a vector has the wrong width or
    /// a value that is missing or not finite. The error names the file and the row.
    pub fn check(&self, target: &VectorTarget, mut progress: impl FnMut(u64)) -> Result<Vec<u64>> {
        let mut keys = Vec::new();
        self.for_each(target, |rows| {
            keys.extend(rows.keys);
            progress(keys.len() as u64);
            Ok::<_, Error>(())
        })?;
        if keys.is_empty() {
            return Err(Error::NoData { path: self.paths.join(", "), reason: "no rows".into() });
        }
        keys.sort_unstable();
        if let Some(repeated) = keys.windows(2).find(|pair| pair[0] == pair[1]) {
            let mut first = HashMap::new();
            self.for_each(target, |rows| {
                let numbered = rows.keys.iter().zip(rows.rows.iter().copied());
                for (key, row) in numbered.filter(|(key, _)| **key == repeated[0]) {
                    if let Some((file, earlier)) = first.insert(*key, (rows.file.to_owned(), row)) {
                        let reason = format!("duplicate ID, which is also in row {earlier} of {file}; keep one row per ID");
                        return Err(Error::Row { file: rows.file.into(), row, reason });
                    }
                }
                Ok(())
            })?;
        }
        Ok(keys)
    }

    /// Passes all rows to `each`, about a thousand at a time.
    ///
    /// # Errors
    /// Fails like [`VectorFiles::check`], but does not look for repeated IDs.
    pub fn for_each<E: From<Error>>(
        &self,
        target: &VectorTarget,
        mut each: impl FnMut(Vectors<'_>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let (tensors, tables): (Vec<_>, Vec<_>) =
            self.paths.iter().partition(|path| path.ends_with(".safetensors"));
        if let (Some(ids), false) = (&self.id_file, tensors.len() == 1 && tables.is_empty()) {
            return Err(
                Error::file(ids, "a file of IDs requires exactly one safetensors file").into()
            );
        }
        for file in tensors {
            self.read_tensors(file, target, &mut each)?;
        }
        if tables.is_empty() {
            return Ok(());
        }
        let files = files::open_all_columns(&tables, &FileSpec::default())?;
        for file in files.files() {
            for chunk in files.open(&Split::whole(file))? {
                let chunk = chunk?;
                let fields = chunk.batch.schema_ref().fields().iter();
                let names = Vec::from_iter(fields.clone().map(|field| field.name().as_str()));
                // A folder such as `lr=0.1` is not part of the vectors.
                let stored =
                    fields.filter(|field| !files.summary().partitions.contains(field.name()));
                let present = Vec::from_iter(
                    stored.map(|field| (field.name().as_str(), field.data_type().is_nested())),
                );
                let column = |name| {
                    let at = files::column_index(name, &names, file)?;
                    Ok((chunk.batch.schema_ref().field(at).clone(), chunk.batch.column(at).clone()))
                };
                let id = self.id_column(file, &present, target)?;
                let columns = self
                    .vector_columns(&present, id)
                    .into_iter()
                    .map(column)
                    .collect::<Result<Vec<_>>>()?;
                each(convert(file, &chunk.rows, &column(id)?, &columns, target)?)?;
            }
        }
        Ok(())
    }

    fn read_tensors<E: From<Error>>(
        &self,
        file: &str,
        target: &VectorTarget,
        each: &mut impl FnMut(Vectors<'_>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let tensors = TensorFile::open(file)?;
        let present: Vec<_> =
            tensors.shapes().map(|(name, shape)| (name, shape.len() > 1)).collect();
        let mut lines = self.id_file.as_ref().map(|ids| Lines::of_path(ids)).transpose()?;
        let rows_of = |name| Ok::<_, Error>(tensors.shape(name)?.first().copied().unwrap_or(0));
        let (id, rows) = match &self.id_file {
            Some(ids) => {
                let mut lines = Lines::of_path(ids)?;
                let mut count = 0;
                while lines.next()?.is_some() {
                    count += 1;
                }
                (ids.as_str(), count)
            }
            None => self.id_column(file, &present, target).and_then(|id| Ok((id, rows_of(id)?)))?,
        };
        let names = self.vector_columns(&present, id);
        for &name in &names {
            if rows_of(name)? != rows {
                let reason = format!(
                    "tensor {name:?} has {} rows, but {id:?} has {rows} IDs",
                    rows_of(name)?
                );
                return Err(Error::file(file, reason).into());
            }
        }
        for start in (0..rows).step_by(CHUNK_ROWS_MAX) {
            let range = start..rows.min(start + CHUNK_ROWS_MAX as u64);
            let column = |name| {
                let array = tensors.column(name, range.clone())?;
                Ok((Field::new(name, array.data_type().clone(), true), array))
            };
            let ids = match &mut lines {
                Some(lines) => {
                    let ids = range.clone().map(|_| Ok(lines.next()?.map(<[u8]>::to_vec)));
                    (
                        Field::new(id, DataType::Binary, true),
                        Arc::new(ids.collect::<Result<BinaryArray>>()?) as ArrayRef,
                    )
                }
                None => column(id)?,
            };
            let columns = names.iter().copied().map(column).collect::<Result<Vec<_>>>()?;
            let numbers = Vec::from_iter(range.start + 1..=range.end);
            each(convert(file, &numbers, &ids, &columns, target)?)?;
        }
        Ok(())
    }

    /// Chooses the ID column. `present` has each column's name, and whether it is a list.
    fn id_column<'a>(
        &'a self,
        file: &str,
        present: &[(&'a str, bool)],
        target: &VectorTarget,
    ) -> Result<&'a str> {
        let scalars: Vec<&str> = present
            .iter()
            .filter(|(name, is_list)| !is_list && !is_index(name))
            .map(|column| column.0)
            .collect();
        let usual =
            target.id_columns.iter().find_map(|usual| scalars.iter().find(|name| *name == usual));
        // The `keys` of an export are hashed already, so hashing them again must be a choice.
        let only = scalars.first().filter(|&&name| scalars.len() == 1 && name != "keys");
        self.id_column.as_deref().or_else(|| usual.or(only).copied()).ok_or_else(|| {
            let names: Vec<&str> = present.iter().take(10).map(|column| column.0).collect();
            let reason = format!(
                "cannot tell which column has the IDs (columns: {}); use {}, or {} for a \
                 safetensors file without IDs, or {} for the table file of an export",
                names.join(", "),
                Setting::IdColumn,
                Setting::IdFile,
                Setting::ImportKeys
            );
            Error::file(file, reason)
        })
    }

    fn vector_columns<'a>(&'a self, present: &[(&'a str, bool)], id: &str) -> Vec<&'a str> {
        if !self.columns.is_empty() {
            return self.columns.iter().map(String::as_str).collect();
        }
        let has_list = present.iter().any(|(_, is_list)| *is_list);
        let others = present
            .iter()
            .filter(|(name, is_list)| *name != id && !is_index(name) && *is_list == has_list);
        others.map(|(name, _)| *name).collect()
    }
}

/// Returns true for the names under which pandas writes an unnamed index.
fn is_index(column: &str) -> bool {
    column.is_empty() || column.starts_with("__index_level_")
}

fn convert<'a, 'c>(
    file: &'a str,
    rows: &'a [u64],
    ids: &'c Named,
    columns: &'c [Named],
    target: &VectorTarget,
) -> Result<Vectors<'a>> {
    let rules = Rules::new(&target.missing);
    let open = |(field, array): &'c Named, rules| {
        let column = field.name().clone();
        Column::new(field, array, rules).map_err(|reason| Error::Column {
            file: file.into(),
            column,
            reason,
        })
    };
    let id_values = open(ids, &rules)?;
    let readers = columns.iter().map(|column| Ok((column.0.name(), open(column, &PLAIN)?)));
    let readers = readers.collect::<Result<Vec<_>>>()?;
    let mut keys = Vec::new();
    let mut values = Vec::new();
    let mut scratch = Scratch::default();
    let mut numbers = Vec::new();
    for (i, &row) in rows.iter().enumerate() {
        let fault = |column: &str, reason| Error::Value {
            file: file.into(),
            row,
            column: column.into(),
            reason,
        };
        let key = id_values.key(i, target.salt.as_ref(), &mut scratch);
        let key = key.and_then(|key| key.ok_or_else(|| "the ID is missing; remove the row".into()));
        keys.push(key.map_err(|reason| fault(ids.0.name(), reason))?);
        for (name, column) in &readers {
            append(column, i, &mut numbers, &mut values).map_err(|reason| fault(name, reason))?;
        }
        let width = values.len() - i * target.width;
        if width != target.width {
            let reason = format!(
                "the vector has {width} values, but the table takes {}; choose its columns with \
                 {}, or change `dim` in the schema",
                target.width,
                Setting::VectorColumns
            );
            return Err(Error::Row { file: file.into(), row, reason });
        }
    }
    Ok(Vectors { file, rows, keys, values })
}

/// Appends the number, list or vector in row `i` to `out`. `numbers` is scratch space.
fn append(
    column: &Column,
    i: usize,
    numbers: &mut Vec<f64>,
    out: &mut Vec<f32>,
) -> std::result::Result<(), Fault> {
    const LENGTH_MAX: usize = 1 << 20;
    numbers.clear();
    if column.is_list() || column.is_vector() {
        numbers.resize(column.length(i)?.unwrap_or(0).min(LENGTH_MAX), 0.0);
        column.elements(i, numbers)?;
    } else {
        numbers.push(column.number(i)?.unwrap_or(f64::NAN));
    }
    let start = out.len();
    out.extend(numbers.iter().map(|&x| x as f32));
    if out[start..].iter().fold(true, |all, x| all & x.is_finite()) {
        return Ok(());
    }
    numbers.iter().try_for_each(|&x| match x.is_nan() {
        true => Err("a value is missing or NaN; replace it or remove the row".into()),
        false => narrow(x).map(drop),
    })
}
