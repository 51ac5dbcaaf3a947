//! Examines each file once when a dataset is opened: its format, its columns and its size in rows.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use downpour_core::hash::{FNV_OFFSET, fnv1a, mix64};
use downpour_features::{Columns, Error, FileSpec, Format, Result, Split};

use crate::source::avro_file::AvroFile;
use crate::source::dialect::{Dialect, Records};
use crate::source::discover::Found;
use crate::source::format::{Compression, FileName};
use crate::source::header::Wanted;
use crate::source::lines::{Lines, OVERHANG, Rejects};
use crate::source::record_file::RecordFile;
use crate::source::storage::{Handle, Storage, file_name};
use crate::source::text::{self, TextForm};
use crate::source::{csv, libfm, parquet};

/// Number of bytes that the fingerprint covers at each end of a file.
pub(crate) const FINGERPRINT_BYTES: u64 = 16 << 10;

/// A data file, and what is known about it without reading all of it.
pub(crate) struct DataFile {
    pub(crate) found: Found,
    pub(crate) content: Content,
    pub(crate) compression: Option<Compression>,
    pub(crate) text: TextForm,
    /// The names of the stored columns. Without a schema or header, those of the first rows.
    pub(crate) columns: Arc<[String]>,
    /// Number of rows. It is an estimate unless `exact` is set.
    pub(crate) rows: u64,
    pub(crate) exact: bool,
    /// A hash of the file's length, its first and last bytes, and its deleted rows. Other
    /// changes take the [contents](crate::Contents) to detect.
    pub(crate) hash: u64,
    /// True for a file of a stream, whose malformed rows are skipped.
    pub(crate) is_followed: bool,
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) enum Content {
    /// `groups` has the number of rows in each row group.
    Parquet {
        groups: Vec<u64>,
    },
    /// `multiline` is set if a record may have several lines.
    Delimited {
        layout: csv::Layout,
        multiline: bool,
    },
    Libfm,
    Avro,
    /// JSON Lines or TFRecord. `lists` names the columns that hold lists.
    Records {
        format: Format,
        #[serde(serialize_with = "write_names", deserialize_with = "read_names")]
        lists: Arc<[String]>,
    },
}

fn write_names<S: serde::Serializer>(
    names: &[String],
    output: S,
) -> std::result::Result<S::Ok, S::Error> {
    output.collect_seq(names)
}

fn read_names<'de, D: serde::Deserializer<'de>>(
    input: D,
) -> std::result::Result<Arc<[String]>, D::Error> {
    serde::Deserialize::deserialize(input).map(Vec::<String>::into)
}

/// Options for examining the files of one dataset.
pub(crate) struct Survey<'a> {
    pub(crate) storage: &'a Storage,
    pub(crate) spec: &'a FileSpec,
    /// The columns by which the header of a delimited file is found.
    pub(crate) wanted: &'a Wanted,
    /// Number of bytes to parse at the start of a text file.
    pub(crate) sample_bytes: u64,
    /// Set for the data of a prediction, whose files need not be like those that `spec` describes.
    pub(crate) expected: Option<&'a Expected<'a>>,
}

/// The columns of a trained model.
pub(crate) struct Expected<'a> {
    pub(crate) inputs: &'a [&'a str],
    /// True if the files may have only some of the inputs.
    pub(crate) partial: bool,
    pub(crate) labels: &'a [String],
}

impl Survey<'_> {
    /// Returns `None` for a file of an unknown format that was found in a folder.
    pub(crate) fn examine(&self, found: &Found) -> Result<Option<DataFile>> {
        let path = found.object.path.as_str();
        let size = found.object.size;
        let handle = self.storage.open(&found.object).map_err(|error| match found.table {
            Some(_) => Error::file(
                path,
                "the table lists this file, but it is missing or damaged; check that the table was \
                 copied completely, and that VACUUM or snapshot expiry has kept this version",
            ),
            None => error,
        })?;
        let ends = [0..size.min(FINGERPRINT_BYTES), size.saturating_sub(FINGERPRINT_BYTES)..size];
        ends.iter().for_each(|range| handle.prefetch(range.clone()));
        let [head, tail] =
            ends.map(|range| handle.read(range).map_err(|error| Error::file(path, error)));
        let head = head?;
        let tail = tail?;
        let name = FileName::new(file_name(path));
        // Parquet is recognized by its content.
        let declared = self.spec.format.filter(|format| {
            *format != Format::Parquet || self.expected.is_none() || name.format.is_none()
        });
        let detected = name.detect(&head, declared);
        let (format, compression) = match detected.map_err(|reason| Error::file(path, reason))? {
            Some(detected) => detected,
            None if !found.named || is_documentation(path) => return Ok(None),
            None => {
                let reason = "cannot infer the format from the file name (.parquet, .csv, .tsv, \
                     .jsonl, .avro, .tfrecord, .libfm, .libsvm); set `format` under [file] in the \
                     schema, or use `psctl data inspect --format`";
                return Err(Error::file(path, reason));
            }
        };
        let hash = match found.object.frame {
            // The name covers all values, whereas the bytes also depend on their writer.
            Some(_) => fnv1a(FNV_OFFSET, path.as_bytes()),
            None => [&size.to_le_bytes()[..], &head, &tail].into_iter().fold(FNV_OFFSET, fnv1a),
        };
        let mut file = DataFile {
            found: found.clone(),
            content: Content::Libfm,
            compression,
            text: TextForm::default(),
            columns: Arc::default(),
            rows: 0,
            exact: true,
            is_followed: self.storage.buckets.is_followed,
            hash: found.deleted.iter().fold(mix64(hash), |hash, row| mix64(hash ^ row)),
        };
        if !matches!(format, Format::Parquet | Format::Avro | Format::Tfrecord) {
            file.text = TextForm::declared(self.spec);
            let mut lines = self.sample(&file, &handle)?;
            text::refuse_utf16(path, lines.peek_bytes(2)?)?;
            file.text.ends_in_return = lines.ends_in_return();
        }
        match (format, self.with_header(&file, &handle, [Some(format), name.format])) {
            (Format::Parquet, _) => self.parquet(&mut file, &handle)?,
            (_, Some((format, spec))) => self.delimited(&mut file, &handle, format, &spec)?,
            (Format::Csv | Format::Tsv, _) => {
                self.delimited(&mut file, &handle, format, self.spec)?;
            }
            (Format::Avro, _) => self.avro(&mut file, &handle, &tail)?,
            (Format::Json | Format::Tfrecord, _) => self.records(&mut file, &handle, format)?,
            (Format::Libfm | Format::Libsvm, _) => self.libfm(&mut file, &handle)?,
        }
        Ok(Some(file))
    }

    /// Returns the options with which the first line of a file names the expected inputs, if any:
    /// the schema's format and delimiter, or else those of the file's name.
    fn with_header(
        &self,
        file: &DataFile,
        handle: &Handle,
        formats: [Option<Format>; 2],
    ) -> Option<(Format, FileSpec)> {
        let expected = self.expected.filter(|_| formats[0] != Some(Format::Parquet))?;
        let is_listed = !self.spec.columns.is_empty();
        // A number is more likely a value than a name.
        let names = expected.inputs.iter().copied().filter(|name| {
            file.found.partitions.iter().all(|partition| partition.0 != *name)
                && !(is_listed && name.parse::<f64>().is_ok())
        });
        let names = Wanted::new(names, self.spec);
        let renames = is_listed && self.spec.header == Some(true);
        let needed = match (renames, expected.partial) {
            (true, _) => names.len().max(1),
            (_, true) => 1,
            // Following such a header gives the clearest error about the other names.
            _ => names.len() / 2 + 1,
        };
        formats.into_iter().zip([self.spec.delimiter.clone(), None]).find_map(
            |(format, delimiter)| {
                let format = format.filter(|format| matches!(format, Format::Csv | Format::Tsv))?;
                let columns = Columns::default();
                let header = Some(true);
                let spec = FileSpec { columns, header, delimiter, ..self.spec.clone() };
                let dialect = Dialect::new(&spec, format, file.path());
                let lines = self.sample(file, handle).ok()?;
                let (layout, first) =
                    csv::Layout::read(lines, dialect, &spec, self.wanted, &[]).ok()?;
                // Where the columns are listed, the lines above would be rows.
                let needed =
                    if is_listed && !layout.has_no_title() { names.len().max(2) } else { needed };
                (names.count_in(&first) >= needed).then_some((format, spec))
            },
        )
    }

    fn parquet(&self, file: &mut DataFile, handle: &Handle) -> Result<()> {
        let footer = parquet::Footer::read(file.path(), handle)?;
        if file.found.table.as_ref().is_some_and(|table| !table.can_resolve(&footer.columns)) {
            let fix = "set the Iceberg table's property `schema.name-mapping.default`";
            return Err(Error::file(file.path(), format!("the file has no field IDs; {fix}")));
        }
        let columns = file.found.table.as_ref().map_or(&footer.columns, |table| &table.columns);
        file.columns = columns.iter().map(|column| column.name.clone()).collect();
        if let Some(table) = file.found.table.as_ref().filter(|table| table.id.is_some()) {
            // A renamed or replaced Iceberg column changes the data without changing a file.
            for name in file.columns.iter() {
                if let Some(stored) = table.find(name, &footer.columns) {
                    file.hash = fnv1a(fnv1a(file.hash, name.as_bytes()), stored.name.as_bytes());
                }
            }
        }
        let rows = footer.groups.iter().fold(0, |sum: u64, rows| sum.saturating_add(*rows));
        file.rows = rows.saturating_sub(file.found.deleted.len() as u64);
        file.content = Content::Parquet { groups: footer.groups };
        Ok(())
    }

    fn delimited(
        &self,
        file: &mut DataFile,
        handle: &Handle,
        format: Format,
        spec: &FileSpec,
    ) -> Result<()> {
        let dialect = Dialect::new(spec, format, file.path());
        let labels = self.expected.map_or(&[][..], |expected| expected.labels);
        let (mut layout, columns) =
            csv::Layout::read(self.sample(file, handle)?, dialect, spec, self.wanted, labels)?;
        let mut records = layout.records(self.sample(file, handle)?, &(0..u64::MAX))?;
        // The reader reports a malformed row when it gets there.
        records.lines.rejects = Some(Rejects::default());
        let mut rows = 0;
        let mut outcome = Ok(Some(0));
        while matches!(outcome, Ok(Some(_))) && records.lines.position < self.sample_bytes {
            outcome = records.next(|_, _| {});
            rows += u64::from(!matches!(outcome, Ok(None)));
        }
        file.count(rows, &mut records.lines);
        file.columns = columns.into();
        // The rows that are valid in one way tell how to read those that are valid in both.
        if records.second_escape {
            layout.dialect.swap_escapes();
        }
        let multiline = records.multiline || self.spec.multiline;
        file.content = Content::Delimited { layout, multiline };
        Ok(())
    }

    fn libfm(&self, file: &mut DataFile, handle: &Handle) -> Result<()> {
        const NAMING_ROWS: u64 = 1000;
        let mut lines = self.sample(file, handle)?;
        let mut rows = 0;
        let mut columns = BTreeSet::new();
        while lines.position < self.sample_bytes
            && let Some(line) = lines.next()?.map(libfm::without_comment)
        {
            rows += u64::from(!line.is_empty());
            if rows <= NAMING_ROWS {
                columns.extend(libfm::columns(line));
            }
        }
        file.count(rows, &mut lines);
        file.columns = columns.into_iter().collect();
        Ok(())
    }

    fn avro(&self, file: &mut DataFile, handle: &Handle, tail: &[u8]) -> Result<()> {
        let mut avro = AvroFile::open(file.path(), handle, 0..u64::MAX)?;
        avro.check_end(tail)?;
        let Range { start, end } = avro.unread;
        avro = AvroFile::open(file.path(), handle, start..start + self.sample_bytes)?;
        let rows = avro.count()?;
        let scale = (end - start) as f64 / (avro.unread.start - start).max(1) as f64;
        file.rows = (rows as f64 * scale) as u64;
        file.exact = avro.unread.start == end;
        file.columns = avro.decoder()?.columns().into();
        file.content = Content::Avro;
        Ok(())
    }

    fn records(&self, file: &mut DataFile, handle: &Handle, format: Format) -> Result<()> {
        let open = |rejects| -> Result<RecordFile> {
            let split = Split::whole(file.path());
            let mut records =
                file.records(handle, split, format, 0..self.sample_bytes - OVERHANG)?;
            records.lines.end = u64::MAX;
            records.lines.rejects = rejects;
            Ok(records)
        };
        let rejects = Rejects::default();
        let mut records = open(Some(rejects.clone()))?;
        let (rows, outline) = records.sample(self.sample_bytes)?;
        // The reader decides on a few malformed records. With more, the fields would be wrong.
        if rejects.lock().len() as u64 > rows / 10 && !file.is_followed {
            open(None)?.sample(self.sample_bytes)?;
        }
        file.count(rows, &mut records.lines);
        let columns = outline.columns();
        if rows > 0 && columns.is_empty() && !file.is_followed {
            return Err(Error::file(file.path(), "the records have no fields; check their writer"));
        }
        let lists = columns.iter().filter(|(_, is_list)| *is_list).map(|(name, _)| name.clone());
        file.content = Content::Records { format, lists: lists.collect() };
        file.columns = columns.into_iter().map(|(name, _)| name).collect();
        Ok(())
    }

    /// Gives all JSON and TFRecord files the same columns, because writers leave out null fields.
    pub(crate) fn share_columns(&self, files: &mut [DataFile]) -> Result<()> {
        let listed = match self.spec.format {
            Some(Format::Json | Format::Tfrecord) => self.spec.columns.expand()?,
            _ => Vec::new(),
        };
        let mut seen = HashSet::new();
        let mut columns = Vec::new();
        let mut all_lists = HashSet::new();
        for file in files.iter() {
            if let Content::Records { lists, .. } = &file.content {
                let names = file.columns.iter().chain(&listed);
                columns.extend(names.filter(|&name| seen.insert(name)).cloned());
                all_lists.extend(lists.iter());
            }
        }
        let columns = Arc::<[String]>::from(columns);
        let all_lists: Arc<[String]> = all_lists.into_iter().cloned().collect();
        for file in files.iter_mut().filter(|file| !file.columns.is_empty()) {
            if let Content::Records { lists, .. } = &mut file.content {
                *lists = all_lists.clone();
                file.columns = columns.clone();
            }
        }
        Ok(())
    }

    /// Opens a text file, and prefetches only the sample.
    fn sample(&self, file: &DataFile, handle: &Handle) -> Result<Lines> {
        let mut lines = file.lines(handle, 0..self.sample_bytes - OVERHANG)?;
        lines.end = u64::MAX;
        Ok(lines)
    }
}

impl DataFile {
    pub(crate) fn path(&self) -> &str {
        &self.found.object.path
    }

    /// Returns a hash of the file's name, partitions and fingerprint.
    pub(crate) fn id(&self) -> u64 {
        let values = self.found.partitions.iter().filter_map(|(_, value)| value.as_deref());
        let texts = values.chain([file_name(self.path())]);
        mix64(texts.map(str::as_bytes).fold(self.hash, fnv1a))
    }

    pub(crate) fn lines(&self, handle: &Handle, range: Range<u64>) -> Result<Lines> {
        let lines = Lines::open_text(self.path(), handle, self.compression, &self.text, range)?;
        Ok(lines.with_rejects(self.is_followed.then(Rejects::default)))
    }

    pub(crate) fn records(
        &self,
        handle: &Handle,
        split: Split,
        format: Format,
        range: Range<u64>,
    ) -> Result<RecordFile> {
        let lines = match format {
            Format::Tfrecord => Lines::open_binary(self.path(), handle, self.compression, range)?,
            _ => self.lines(handle, range)?,
        };
        let lines = lines.with_rejects(self.is_followed.then(Rejects::default));
        Ok(RecordFile { split, format, lines })
    }

    /// Returns true if the file has neither a header nor a row.
    pub(crate) fn is_blank(&self) -> bool {
        self.columns.is_empty() && self.exact && self.rows == 0
    }

    /// Returns true if a reader can start at any byte. TFRecord has no markers between records.
    pub(crate) fn is_splittable(&self) -> bool {
        self.compression.is_none()
            && self.text.keeps_offsets()
            && !matches!(self.content, Content::Records { format: Format::Tfrecord, .. })
    }

    /// Returns true if some columns are fields of the JSON object `name`, which is also a map.
    pub(crate) fn has_object(&self, name: &str) -> bool {
        let prefix = format!("{name}.");
        matches!(self.content, Content::Records { format: Format::Json, .. })
            && self.columns.iter().any(|column| column.starts_with(&prefix))
    }

    /// Extrapolates the number of rows from the `rows` that have been read from `lines`.
    fn count(&mut self, rows: u64, lines: &mut Lines) {
        let rows = rows + lines.rejects.as_ref().map_or(0, |rejects| rejects.lock().len() as u64);
        self.exact = matches!(lines.peek(), Ok(None));
        let scale = if self.exact {
            1.0
        } else {
            self.found.object.size as f64 / lines.stored_bytes().max(1.0)
        };
        self.rows = (rows as f64 * scale) as u64;
    }
}

/// Returns true for the files that a pattern such as `folder/*` matches by accident.
fn is_documentation(path: &str) -> bool {
    [".md", ".toml", ".yaml", ".yml", ".log"].iter().any(|extension| path.ends_with(extension))
}

/// Moves each of the increasing `offsets` to the start of the next record.
pub(crate) fn align(mut records: Records, offsets: &mut [u64]) -> Result<()> {
    records.lines.rejects = Some(Rejects::default());
    for offset in offsets {
        while records.lines.position < *offset && records.next(|_, _| {})?.is_some() {}
        *offset = records.lines.position;
    }
    Ok(())
}
