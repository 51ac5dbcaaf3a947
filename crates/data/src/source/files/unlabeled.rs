//! Reads the rows that a trained model scores, with the columns to copy into its predictions.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow_array::{ArrayRef, new_empty_array};
use arrow_schema::{DataType, Field, Fields};
use downpour_features::{Chunk, Error, FileSpec, Result, Schema, Split};

use super::{EmptyRows, Files, SPLIT_ROWS, Summary, columns_of, names};
use crate::source::avro_file::AvroFile;
use crate::source::parquet::Footer;
use crate::source::storage::in_parallel;
use crate::source::survey::{Content, DataFile, Expected};
use crate::source::{kept, libfm, nested};
use crate::{Dataset as _, Listed, prefetching, row_in_file};

/// The number of files that give the kept columns of all parts their types.
const TYPED_FILES_MAX: usize = 256;

/// A dataset that needs no labels, and that is read once and in order.
pub struct Unlabeled {
    files: Files,
    kept: Fields,
}

/// Consecutive rows of an [`Unlabeled`] dataset.
pub struct Rows {
    pub split: Arc<Split>,
    /// The model's input columns, for an [`Encoder`](downpour_features::Encoder).
    pub chunk: Chunk,
    /// One array for each of [`Unlabeled::kept`].
    pub kept: Vec<ArrayRef>,
}

impl Unlabeled {
    /// Opens `paths` like [`open`](crate::open), to read the columns `inputs` and `keep`.
    ///
    /// `file` describes text files. The data may differ from the training data of `schema`: a
    /// header line that names the inputs is always followed, and a file without a header may lack
    /// the label columns. A name in `keep` may also be that of a whole struct.
    ///
    /// # Errors
    /// Also fails if a file lacks a column, or if no type can hold a kept column of all files.
    pub fn open<S: AsRef<str>>(
        paths: &[S],
        schema: &Schema,
        file: &FileSpec,
        inputs: &[&str],
        keep: &[&str],
    ) -> Result<Self> {
        Self::new(Listed::new(paths, file, &[])?, schema, inputs, keep)
    }

    /// Like [`Unlabeled::open`], for only the files of `part`, which is an index and the number of
    /// parts. A file's name and partition values decide its part. All parts get the same types.
    pub fn open_part<S: AsRef<str>>(
        paths: &[S],
        schema: &Schema,
        file: &FileSpec,
        inputs: &[&str],
        keep: &[&str],
        part: (u32, u32),
    ) -> Result<Self> {
        let mut listed = Listed::new(paths, file, &[])?;
        let has_files = listed.keep_part(part);
        let mut own = Self::new(listed, schema, inputs, keep)?;
        if !has_files {
            own.files.splits.get_or_init(Vec::new);
        }
        if part.1 == 1 || keep.is_empty() {
            return Ok(own);
        }
        let mut sample = Listed::new(paths, file, &[])?;
        sample.keep_sample(TYPED_FILES_MAX);
        let shared = Self::new(sample, schema, inputs, keep)?.kept;
        let has_rows = has_files && own.summary().rows > 0;
        for (shared, field) in shared.iter().zip(&own.kept).filter(|_| has_rows) {
            if kept::widen(shared, field).is_none_or(|wide| wide.data_type() != shared.data_type())
            {
                return Err(Error::Column {
                    file: super::describe(&own.files.listing.paths),
                    column: field.name().clone(),
                    reason: format!(
                        "its type is {} in this part and {} in the others; give it one type in all \
                         files, or score them as one part",
                        field.data_type(),
                        shared.data_type()
                    ),
                });
            }
        }
        own.kept = shared;
        Ok(own)
    }

    fn new(listed: Listed, schema: &Schema, inputs: &[&str], keep: &[&str]) -> Result<Self> {
        let wanted = BTreeSet::from_iter(inputs.iter().chain(keep));
        let wanted: Arc<[String]> = wanted.into_iter().map(|&name| name.into()).collect();
        let expected = Expected { inputs, partial: false, labels: schema.label_columns() };
        let listing = listed.finish(&wanted, Some(&expected))?;
        let empty_rows = EmptyRows::KeptAmong(columns_of(schema));
        let structs = keep.iter().map(|&name| name.into()).collect();
        // One reader has no need to split text, which is unsafe if fields contain line breaks.
        let files = Files { structs, empty_rows, ..Files::new(listing, Some(wanted)) }
            .split_size(SPLIT_ROWS.1, u64::MAX);

        let all =
            files.listing.files.iter().filter(|file| !(file.columns.is_empty() && file.exact));
        let mut all = Vec::from_iter(all);
        // Writers guess the types of a file without rows.
        if all.iter().any(|file| file.rows > 0) {
            all.retain(|file| file.rows > 0 || !file.exact);
        }
        let mut kept =
            Vec::from_iter(keep.iter().map(|&name| Field::new(name, DataType::Null, true)));
        for group in all.chunks(1024) {
            let found = in_parallel(group, |file| files.fields(file, keep))?;
            for (file, fields) in group.iter().zip(found) {
                for (known, field) in kept.iter_mut().zip(fields) {
                    *known = kept::widen(known, &field).ok_or_else(|| Error::Column {
                        file: file.path().into(),
                        column: known.name().clone(),
                        reason: format!(
                            "its type is {} here and {} in other files, and no type holds both \
                             without loss; score these files separately",
                            field.data_type(),
                            known.data_type()
                        ),
                    })?;
                }
            }
        }
        Ok(Self { files, kept: kept.into() })
    }

    /// Returns the names of all columns.
    pub(crate) fn columns(listed: Listed) -> Result<Vec<String>> {
        let files = listed.finish(&[], None)?.files;
        let columns = BTreeSet::from_iter(files.iter().flat_map(names));
        Ok(columns.into_iter().map(String::from).collect())
    }

    /// Returns those of `columns` that at least one of the files has.
    pub fn present<'a, S: AsRef<str>>(
        paths: &[S],
        schema: &Schema,
        file: &FileSpec,
        columns: &[&'a str],
    ) -> Result<Vec<&'a str>> {
        let wanted: Arc<[String]> = columns.iter().map(|&name| name.into()).collect();
        let expected = Expected { inputs: columns, partial: true, labels: schema.label_columns() };
        let listing = Listed::new(paths, file, &[])?.finish(&wanted, Some(&expected))?;
        let opened = Files::new(listing, Some(wanted));
        let files = &opened.listing.files;
        let respelled = files.iter().flat_map(|file| opened.respelled(file).into_keys());
        let respelled = BTreeSet::from_iter(respelled);
        let aliases = |name: &str| file.aliases.get(name).into_iter().flatten();
        let has = |file: &DataFile, name| match file.content {
            _ if aliases(name).any(|alias| file.columns.contains(alias)) => true,
            Content::Libfm if libfm::is_column(name) => true,
            _ => names(file).contains(&name) || file.has_object(name),
        };
        Ok(columns
            .iter()
            .copied()
            .filter(|name| respelled.contains(*name) || files.iter().any(|file| has(file, name)))
            .collect())
    }

    #[must_use]
    pub fn summary(&self) -> &Summary {
        self.files.summary()
    }

    /// Returns the paths of the files in sorted order.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        self.files.files()
    }

    /// Returns the kept columns, with the types that their writer declared. Those of text files and
    /// partition folders are strings. If the files differ, the type is one that holds all values.
    #[must_use]
    pub fn kept(&self) -> &Fields {
        &self.kept
    }

    /// Returns all rows, in the order of the paths and then of the file names. There may be none.
    pub fn rows(&self) -> Result<impl Iterator<Item = Result<Rows>> + Send + '_> {
        let mut splits = match self.files.splits() {
            Err(Error::NoData { .. }) => Vec::new(),
            splits => splits?,
        };
        splits.sort_by_key(|split| self.files.listing.positions.get(&split.file));
        Ok(prefetching(Arc::new(self.files.clone()), splits).flat_map(move |split| {
            let failed = |error| Box::new(std::iter::once(Err(error))) as _;
            let chunks = self.files.open(&split).unwrap_or_else(failed);
            let split = Arc::new(split);
            chunks.map(move |chunk| self.with_kept(&split, chunk?))
        }))
    }

    fn with_kept(&self, split: &Arc<Split>, chunk: Chunk) -> Result<Rows> {
        let convert = |field: &Field| {
            let index = chunk.batch.schema_ref().index_of(field.name())?;
            let from = chunk.batch.schema_ref().field(index);
            kept::convert(from, chunk.batch.column(index), field.data_type())
        };
        let column = |field: &Arc<Field>| {
            convert(field).map_err(|error| Error::Column {
                file: split.file.clone(),
                column: field.name().clone(),
                reason: format!(
                    "a value at or after row {} cannot be copied as {} ({error})",
                    row_in_file(split, chunk.rows.first().copied().unwrap_or(1)),
                    field.data_type()
                ),
            })
        };
        let kept = self.kept.iter().map(column).collect::<Result<_>>()?;
        Ok(Rows { split: split.clone(), chunk, kept })
    }
}

impl Files {
    /// Checks that `file` has all wanted columns, and returns the types of the columns `keep`.
    fn fields(&self, file: &DataFile, keep: &[&str]) -> Result<Vec<Field>> {
        let (stored, _) = self.columns(file)?;
        let declared = match (&file.found.table, &file.content) {
            (Some(table), _) => table.fields.clone(),
            (None, Content::Parquet { .. }) if !keep.is_empty() => {
                let handle = self.listing.storage.open(&file.found.object)?;
                Footer::read(file.path(), &handle)?.declared_fields()
            }
            (None, Content::Avro) if !keep.is_empty() => {
                let handle = self.listing.storage.open(&file.found.object)?;
                AvroFile::open(file.path(), &handle, 0..0)?.decoder()?.fields
            }
            (None, Content::Records { lists, .. }) => {
                let list = DataType::new_list(DataType::Utf8, true);
                lists.iter().map(|name| Field::new(name, list.clone(), true)).collect()
            }
            _ => Fields::empty(),
        };
        let respelled = self.respelled(file);
        let field = |&name: &&str| {
            let mut spellings =
                self.spellings(file, name).into_iter().chain(respelled.get(name).copied());
            let Some(found) = spellings.find_map(|name| nested::find(&declared, name)) else {
                let is_libfm = matches!(file.content, Content::Libfm) && stored.contains(&name);
                let data_type = if is_libfm { libfm::data_type(name) } else { DataType::Utf8 };
                return Ok(Field::new(name, data_type, true));
            };
            let empty = new_empty_array(found.path[0].data_type());
            let (field, _) = nested::extract(&found.path[0], &empty, &found.path[1..])
                .map_err(|error| Error::file(file.path(), error))?;
            if file.found.table.as_ref().is_some_and(|table| table.renames_inside(&field)) {
                let reason = "it has a struct, and the table uses column mapping; keep the \
                              fields of the struct, such as `user.id`, instead";
                let file = file.path().into();
                let column = name.into();
                return Err(Error::Column { file, column, reason: reason.into() });
            }
            let field = nested::map_leaves(&field, &mut kept::without_int128);
            let mut metadata = field.metadata().clone();
            metadata.retain(|key, _| !key.starts_with("PARQUET:") && !key.starts_with("delta."));
            Ok(Field::new(name, field.data_type().clone(), true).with_metadata(metadata))
        };
        keep.iter().map(field).collect()
    }
}
