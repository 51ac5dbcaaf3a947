pub(crate) mod contents;
pub(crate) mod listed;
mod spelling;
mod stage;
pub(crate) mod unlabeled;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use arrow_array::{ArrayRef, StringArray};
use arrow_schema::{DataType, Field};
use downpour_core::hash::mix64;
use downpour_features::encode::notation::Notation;
use downpour_features::schema::Content as Passed;
use downpour_features::{Chunk, Error, FileSpec, Part, Result, Schema, Split};
use lru::LruCache;
use parking_lot::Mutex;

use self::spelling::EmptyRows;
use self::stage::Stage;
use crate::source::avro_file::AvroFile;
use crate::source::bucket::CACHE_BYTES;
use crate::source::discover::{Finder, Found};
use crate::source::header::Wanted;
use crate::source::lines::{OVERHANG, Rejects};
use crate::source::parquet::{self, Footer, ReadOrder};
use crate::source::record::Projection;
use crate::source::split::start_of;
use crate::source::storage::{self, Handle, READ_AHEAD, Storage, in_parallel};
use crate::source::survey::{self, Content, DataFile, Survey};
use crate::source::{aliases, csv, iceberg, libfm, split, text};
use crate::{BatchReader, CHUNK_ROWS_MAX, Dataset, Inventory, Listed, Neighbors};

/// Minimum number of splits, unless they would become too small. A shuffle mixes sorted data by
/// combining distant splits.
const TARGET_SPLITS: u64 = 128;
/// Minimum and maximum rows of a Parquet split. Opening a split in the middle of a row group has to
/// skip all earlier rows of the group.
const SPLIT_ROWS: (u64, u64) = (1024, 1 << 16);
/// Minimum and maximum bytes of a text split. Text files can be opened at any offset.
const SPLIT_BYTES: (u64, u64) = (64 << 10, 16 << 20);
/// Minimum per file, and total, of the text that is parsed to count rows and to find line breaks
/// inside quotes, in bytes.
const SAMPLE_BYTES: (u64, u64) = (128 << 10, 16 << 20);
const CACHED_FOOTERS: NonZeroUsize = NonZeroUsize::new(32).unwrap();

/// A [`Dataset`] of files, whose [formats](downpour_features::Format) can be mixed. The list of
/// files is fixed when it is opened, and clones share it.
#[derive(Clone)]
pub struct Files {
    listing: Arc<Listing>,
    /// The columns to read. `None` stands for all columns of each file.
    wanted: Option<Arc<[String]>>,
    /// The [`Schema::selection_id`]. With another one, each task has other rows.
    selection: u64,
    /// The wanted columns that may be whole structs.
    structs: Arc<[String]>,
    /// The wanted columns of delimited files that need not be text.
    binary: Arc<[String]>,
    empty_rows: EmptyRows,
    /// For the frames of a sample, the notation of the files that their rows are from.
    notations: Arc<HashMap<String, Notation>>,
    /// Maximum split size as (Parquet rows, text bytes).
    split_max: (u64, u64),
    splits: Arc<OnceLock<Vec<Split>>>,
    order: Arc<ReadOrder>,
    stage: Stage,
}

struct Listing {
    paths: Vec<String>,
    spec: FileSpec,
    storage: Storage,
    /// Sorted by path.
    files: Vec<DataFile>,
    inventory: Inventory,
    /// With several paths, the index of the first one that reaches each file.
    positions: HashMap<String, usize>,
    /// See [`Dataset::versions`].
    versions: Vec<u64>,
    summary: Summary,
    /// Recently used Parquet footers, by the index of the file.
    footers: Mutex<LruCache<usize, Arc<Footer>>>,
}

/// The name and value of a partition column.
type Constant<'a> = (&'a str, Option<&'a str>);

/// The size and origin of a dataset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub files: usize,
    /// Number of rows, without those that a Delta table has deleted.
    pub rows: u64,
    /// False if `rows` is extrapolated from the start of large text files.
    pub exact: bool,
    /// The size of the files as they are stored.
    pub bytes: u64,
    /// The path and version of each table. The version of an Iceberg table is a snapshot ID.
    pub tables: Vec<(String, u64)>,
    /// The names of the partition columns.
    pub partitions: Vec<String>,
    /// Messages that name the files and folders that are not read, except hidden and empty ones.
    pub warnings: Vec<String>,
}

/// Opens a dataset, and logs its [`Summary`]. Only the columns that the schema uses are read.
///
/// Each path is a file, a folder, a Delta table or a glob pattern, local or in a bucket (`s3://`,
/// `gs://`, `az://`). `PATH@v12` selects a version of a Delta table, and `PATH where day >=
/// 2026-12-01` selects partitions. An Iceberg table is named by its metadata file, or as
/// `iceberg://CATALOG/NAMESPACE.TABLE`. See `docs/guides/data.md`.
///
/// # Errors
/// Fails if a path has no data, is in a table whose live files are unknown, has an unfinished
/// write, or includes a file that is damaged or has an unsupported format or compression.
pub fn open<S: AsRef<str>>(paths: &[S], schema: &Schema) -> Result<Files> {
    open_at(paths, schema, &[])
}

/// Like [`open`], but opens the Delta tables at these [versions](Dataset::versions).
pub fn open_at<S: AsRef<str>>(paths: &[S], schema: &Schema, versions: &[u64]) -> Result<Files> {
    Listed::new(paths, &schema.spec().file, versions)?.open(schema)
}

/// Returns the [versions](Dataset::versions) that [`open`] would use now, without reading any data
/// file.
pub fn latest_versions<S: AsRef<str>>(paths: &[S]) -> Result<Vec<u64>> {
    let mut finder = Finder::default();
    paths.iter().try_for_each(|path| finder.add(path.as_ref()))?;
    Ok(finder.versions())
}

/// Like [`open`], but reads every column. The fields of structs become columns with dotted names,
/// text columns are binary, and the partition columns come last.
pub fn open_all_columns<S: AsRef<str>>(paths: &[S], spec: &FileSpec) -> Result<Files> {
    Ok(Files::new(Listed::new(paths, spec, &[])?.finish(&[], None)?, None))
}

fn columns_of(schema: &Schema) -> Arc<[String]> {
    schema.columns().into_iter().map(String::from).collect()
}

fn binary_columns(schema: &Schema) -> Arc<[String]> {
    let passed = schema.passthrough().iter().filter(|passed| passed.content == Passed::Bytes);
    let aliases = |column| schema.spec().file.aliases.get(column).into_iter().flatten();
    passed.flat_map(|passed| aliases(&passed.column).chain([&passed.column])).cloned().collect()
}

impl Listing {
    fn index(&self, path: &str) -> Result<usize> {
        let found = self.files.binary_search_by(|file| file.path().cmp(path));
        found.map_err(|_| Error::file(path, "the file is not part of the dataset"))
    }
}

/// Names the paths of a dataset in a message.
fn describe(paths: &[String]) -> String {
    match paths {
        [] => "data".into(),
        [first, _, _, _, ..] => format!("{first} and {} more paths", paths.len() - 1),
        _ => paths.join(", "),
    }
}

impl Summary {
    fn new(files: &[DataFile], mut finder: Finder) -> Self {
        // One path may read what another leaves out.
        let mut read = HashSet::new();
        for file in files {
            let folders = std::iter::successors(Some(file.path()), |path| storage::parent(path));
            _ = folders.take_while(|&path| read.insert(path)).count();
        }
        finder
            .skipped
            .values_mut()
            .for_each(|paths| paths.retain(|path| !read.contains(path.as_str())));
        let skipped = finder.skipped.iter().filter(|(_, paths)| !paths.is_empty());
        let mut seen = BTreeSet::new();
        let partitions =
            files.iter().flat_map(|file| &file.found.partitions).map(|partition| &partition.0);
        let unlabeled = files.iter().find_map(|file| match &file.content {
            Content::Delimited { layout, .. } if layout.lacks_labels => Some(format!(
                "{} has no header line and fewer columns than the training data, so the labels \
                 are assumed to be the absent ones",
                file.path()
            )),
            _ => None,
        });
        Self {
            files: files.len(),
            rows: files.iter().fold(0, |sum, file| sum.saturating_add(file.rows)),
            exact: files.iter().all(|file| file.exact),
            bytes: files.iter().map(|file| file.found.object.size).sum(),
            tables: finder
                .tables
                .iter()
                .map(|(table, _)| (table.path.clone(), table.version))
                .collect(),
            partitions: partitions.filter(|name| seen.insert(*name)).cloned().collect(),
            warnings: skipped.map(|(why, paths)| why.warning(paths)).chain(unlabeled).collect(),
        }
    }
}

/// Formats a summary such as `3 files, 120 rows, 4120 bytes, Delta version 2`.
impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { files, rows, bytes, .. } = self;
        let plural = if *files == 1 { "" } else { "s" };
        let about = if self.exact { "" } else { "about " };
        write!(f, "{files} file{plural}, {about}{rows} rows, {bytes} bytes")?;
        self.tables.iter().try_for_each(|(path, version)| match iceberg::is_table(path) {
            true => write!(f, ", Iceberg snapshot {version}"),
            false => write!(f, ", Delta version {version}"),
        })
    }
}

impl Files {
    fn new(listing: Listing, wanted: Option<Arc<[String]>>) -> Self {
        let mut rows = 0_u64;
        let mut bytes = 0;
        for file in &listing.files {
            match file.content {
                Content::Parquet { .. } => rows = rows.saturating_add(file.rows),
                _ => bytes += file.found.object.size,
            }
        }
        let share = |of: u64, (min, max): (u64, u64)| (of / TARGET_SPLITS).clamp(min, max);
        let split_max = (share(rows, SPLIT_ROWS), share(bytes, SPLIT_BYTES));
        let (structs, binary, empty_rows, notations, splits, order, stage) = Default::default();
        Self {
            listing: Arc::new(listing),
            wanted,
            selection: 0,
            structs,
            binary,
            empty_rows,
            notations,
            split_max,
            splits,
            order,
            stage,
        }
    }

    /// Selects the columns and the rows of `schema`.
    pub(crate) fn read_for(self, schema: &Schema) -> Self {
        let selection = schema.selection_id();
        let wanted = Some(columns_of(schema));
        let empty_rows = EmptyRows::of(schema);
        Self { wanted, selection, binary: binary_columns(schema), empty_rows, ..self }
    }

    /// Opens files without a listing or a log message. Returns `None` if none has a known format.
    /// A schema without columns selects all columns.
    pub(crate) fn of_found(
        storage: &Storage,
        found: &[Found],
        schema: &Schema,
        warning: Option<String>,
    ) -> Result<Option<Self>> {
        let spec = &schema.spec().file;
        let wanted = columns_of(schema);
        let header = &Wanted::new(schema.columns(), spec);
        let sample_bytes = SAMPLE_BYTES.0;
        let survey = Survey { storage, spec, wanted: header, sample_bytes, expected: None };
        let mut files: Vec<DataFile> = Vec::new();
        for found in found {
            let Some(file) = survey.examine(found)? else { continue };
            files.insert(files.partition_point(|other| other.path() < file.path()), file);
        }
        let mut summary = Summary::new(&files, Finder::default());
        summary.warnings.extend(warning);
        let listing = Listing {
            paths: files.iter().map(|file| file.path().into()).collect(),
            spec: spec.clone(),
            storage: storage.clone(),
            files,
            inventory: Inventory::default(),
            positions: HashMap::new(),
            versions: Vec::new(),
            summary,
            footers: LruCache::new(CACHED_FOOTERS).into(),
        };
        let opened = Self::new(listing, (!wanted.is_empty()).then_some(wanted));
        let opened = Self { binary: binary_columns(schema), ..opened };
        for file in opened.listing.files.iter().filter(|file| file.rows > 0) {
            opened.columns(file)?;
        }
        Ok((!opened.listing.files.is_empty()).then_some(opened))
    }

    /// Returns the same files, read for another schema. They are listed again, at the same table
    /// versions, only if that schema has another `[file]` section, or if a header was guessed
    /// without a schema.
    pub fn with_schema(&self, schema: &Schema) -> Result<Self> {
        let Listing { paths, spec, versions, files, .. } = &*self.listing;
        let is_guessed = |file: &DataFile| match &file.content {
            Content::Delimited { layout, .. } => !layout.is_plain(),
            _ => false,
        };
        if *spec == schema.spec().file && (self.wanted.is_some() || !files.iter().any(is_guessed)) {
            return Ok(self.clone().read_for(schema));
        }
        open_at(paths, schema, versions)
    }

    /// Returns the same paths as they were earlier: with their Delta tables at other
    /// [versions](Dataset::versions), and with only the files whose
    /// [IDs](Files::file_ids) pass `keep`.
    pub fn as_of(&self, versions: &[u64], keep: impl Fn(u64) -> bool) -> Result<Self> {
        let Listing { paths, spec, inventory, .. } = &*self.listing;
        let mut listed = Listed::new(paths, spec, versions)?;
        listed.set_inventory(inventory.clone());
        listed.accept_unfinished();
        let mut listing = listed.finish(self.wanted.as_deref().unwrap_or_default(), None)?;
        for file in listing.files.extract_if(.., |file| !keep(file.id())) {
            listing.summary.files -= 1;
            listing.summary.rows = listing.summary.rows.saturating_sub(file.rows);
            listing.summary.bytes -= file.found.object.size;
        }
        if listing.files.is_empty() {
            let reason = "none of the earlier files is left".into();
            return Err(Error::NoData { path: describe(paths), reason });
        }
        Ok(Self {
            selection: self.selection,
            binary: self.binary.clone(),
            empty_rows: self.empty_rows.clone(),
            ..Self::new(listing, self.wanted.clone())
        })
    }

    /// Returns a short ID of each file, which does not depend on where the dataset is stored.
    pub fn file_ids(&self) -> impl ExactSizeIterator<Item = u64> {
        self.listing.files.iter().map(DataFile::id)
    }

    /// Returns the file paths in sorted order.
    pub fn files(&self) -> impl ExactSizeIterator<Item = &str> {
        self.listing.files.iter().map(DataFile::path)
    }

    /// Returns the numbers of files, rows and bytes, and what was left out.
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.listing.summary
    }

    /// Returns the files whose format can store lists of a fixed length.
    pub(crate) fn files_with_lists(&self) -> impl Iterator<Item = &str> {
        let files = self.listing.files.iter();
        files
            .filter(|file| !matches!(file.content, Content::Delimited { .. } | Content::Libfm))
            .map(DataFile::path)
    }

    /// Limits each split to `rows_max` rows (Parquet) or `bytes_max` bytes (uncompressed text).
    ///
    /// By default the data has at least 128 splits, with the size limit clamped to between
    /// 1,024 and 65,536 rows, or 64 KiB and 16 MiB. A compressed text file is always one split.
    #[must_use]
    pub fn split_size(self, rows_max: u64, bytes_max: u64) -> Self {
        Self { split_max: (rows_max.max(1), bytes_max.max(1)), splits: Arc::default(), ..self }
    }

    /// Divides a file into splits. A line of text belongs to the byte range in which it starts.
    fn splits_of(&self, file: &DataFile) -> Result<Vec<Split>> {
        let mut ends = Vec::from_iter(
            split::divide(file.found.object.size, self.split_max.1).map(|range| range.end),
        );
        match &file.content {
            Content::Parquet { groups } => {
                return Ok(parquet::splits(&file.found, groups, self.split_max.0));
            }
            _ if file.is_blank() => return Ok(Vec::new()),
            _ if !file.is_splittable() => return Ok(vec![Split::whole(file.path())]),
            Content::Delimited { layout, multiline: true } if ends.len() > 1 => {
                let handle = self.listing.storage.open(&file.found.object)?;
                let all = 0..u64::MAX;
                survey::align(layout.records(file.lines(&handle, all.clone())?, &all)?, &mut ends)?;
                ends.dedup();
            }
            _ => {}
        }
        let split = |(&start, &end)| Split {
            part: Part::Bytes { start, end },
            ..Split::whole(file.path())
        };
        Ok([0].iter().chain(&ends).zip(&ends).map(split).collect())
    }

    /// Returns the columns to read from a file, and those to fill with its partition values.
    fn columns<'a>(&'a self, file: &'a DataFile) -> Result<(Vec<&'a str>, Vec<Constant<'a>>)> {
        let all = self.wanted.is_none().then(|| names(file));
        let wanted = self.wanted.iter().flat_map(|names| names.iter().map(String::as_str));
        let mut stored = Vec::new();
        let mut constant = Vec::new();
        let respelled = self.respelled(file);
        let mut spelled = Vec::from_iter(wanted.flat_map(|name| match respelled.get(name) {
            Some(&stored) => vec![stored],
            None => self.spellings(file, name),
        }));
        let mut seen = HashSet::new();
        spelled.retain(|name| seen.insert(*name));
        for name in spelled.into_iter().chain(all.into_iter().flatten()) {
            let is_stored = file.columns.iter().any(|column| column == name);
            match file.found.partitions.iter().find(|(partition, _)| partition == name) {
                Some((_, value)) if !is_stored || file.found.table.is_some() => {
                    constant.push((name, value.as_deref()));
                }
                _ if is_stored || matches!(file.content, Content::Libfm) => stored.push(name),
                // Writers omit null fields, so a single file does not show which columns exist.
                _ if (file.is_followed || self.is_renamed(file, name))
                    && matches!(file.content, Content::Records { .. }) =>
                {
                    stored.push(name);
                }
                _ if file.has_object(name) && self.structs.iter().all(|parent| parent != name) => {
                    stored.push(name);
                }
                _ if self.structs.iter().any(|parent| parent == name)
                    && matches!(file.content, Content::Parquet { .. } | Content::Avro)
                    && has_fields_of(file, name) =>
                {
                    stored.push(name);
                }
                _ => return Err(self.missing(file, name)),
            }
        }
        Ok((stored, constant))
    }

    /// Returns the names under which a file may have a column: its own one or its aliases.
    fn spellings<'a>(&'a self, file: &DataFile, column: &'a str) -> Vec<&'a str> {
        let Some(aliases) = self.listing.spec.aliases.get(column) else { return vec![column] };
        let mut all =
            Vec::from_iter([column].into_iter().chain(aliases.iter().map(String::as_str)));
        // A producer may have renamed the field in the middle of a file of records.
        if !matches!(file.content, Content::Records { .. }) {
            let present = names(file);
            all.retain(|name| present.contains(name));
        }
        if all.is_empty() { vec![column] } else { all }
    }

    /// Returns true if `name` is one of several names of a column that the file has.
    fn is_renamed(&self, file: &DataFile, name: &str) -> bool {
        self.listing.spec.aliases.iter().any(|(column, aliases)| {
            let mut all = aliases.iter().chain([column]);
            all.clone().any(|other| other == name) && all.any(|other| file.columns.contains(other))
        })
    }

    fn missing(&self, file: &DataFile, column: &str) -> Error {
        let hint = match file.content {
            _ if has_fields_of(file, column) => {
                Some("This column is a struct or a list of structs; name one of its fields")
            }
            _ if self.summary().partitions.iter().any(|name| name == column) => {
                Some("Other files have it in their folder names; move this file into such a folder")
            }
            Content::Records { .. } => Some(
                "These are the fields of the first records; for a rarer one, set `format` and list \
                 it in `columns` under [file]",
            ),
            Content::Delimited { .. } => csv::hint(&file.columns, &self.listing.spec),
            _ => None,
        };
        let present = names(file).into_iter().map(String::from).collect();
        Error::MissingColumn { file: file.path().into(), column: column.into(), present, hint }
    }

    fn scan(
        &self,
        split: &Split,
        index: usize,
        handle: &Handle,
        stored: &[&str],
    ) -> Result<parquet::Scan> {
        let Listing { footers, files, .. } = &*self.listing;
        let cached = footers.lock().get(&index).cloned();
        let footer = match cached {
            Some(footer) => footer,
            None => Arc::new(Footer::read(&split.file, handle)?),
        };
        footers.lock().put(index, footer.clone());
        parquet::Scan::new(split, &files[index].found, footer, stored)
    }

    /// Opens a split. With `rejects`, the reader skips the rows that it cannot parse.
    pub(crate) fn read(&self, split: &Split, rejects: Option<Rejects>) -> Result<BatchReader> {
        let index = self.listing.index(&split.file)?;
        let file = &self.listing.files[index];
        if file.is_blank() {
            return Ok(Box::new(std::iter::empty()));
        }
        let (stored, constant) = self.columns(file)?;
        let handle = self.listing.storage.open(&file.found.object)?;
        let names = || stored.iter().map(|&name| name.into()).collect();
        let reader = match &file.content {
            Content::Avro => {
                AvroFile::open(file.path(), &handle, byte_range(split, file)?)?.read(names())?
            }
            Content::Records { format, lists } => {
                let range = byte_range(split, file)?;
                let mut records = file.records(&handle, split.clone(), *format, range)?;
                records.lines.rejects = rejects;
                records.read(Projection::new(names(), self.wanted.is_some()), lists)
            }
            Content::Parquet { .. } => {
                let scan = self.scan(split, index, &handle, &stored)?;
                let handle = self.stage.handle(split, &scan, handle);
                scan.open(&file.found, handle, self.order.clone())?
            }
            Content::Delimited { layout, .. } => {
                let range = byte_range(split, file)?;
                let lines = file.lines(&handle, range.clone())?.with_rejects(rejects);
                if self.wanted.is_none() && stored.iter().any(|name| text::is_garbled(name)) {
                    return Err(Error::file(file.path(), text::not_utf8("the header")));
                }
                let mut records = layout.records(lines, &range)?;
                records.skips_empty_rows = self.skips_empty_rows(file);
                csv::open(split, records, &file.columns, &stored, &self.binary)?
            }
            Content::Libfm => {
                let lines = file.lines(&handle, byte_range(split, file)?)?.with_rejects(rejects);
                libfm::open(split, lines, &stored)?
            }
        };
        let listing = self.listing.clone();
        let notation = self.notation(file);
        let respelled = self.respelled(file).into_iter();
        let respelled =
            respelled.map(|(name, stored)| (name.into(), vec![stored.into()])).collect();
        Ok(Box::new(with_constants(reader, split, &constant).map(move |chunk| {
            let Chunk { batch, rows } = chunk?;
            let path = listing.files[index].path();
            let batch = aliases::merge(path, &listing.spec.aliases, batch)?;
            let batch = aliases::merge(path, &respelled, batch)?;
            Ok(Chunk { batch: spelling::attach(path, notation, batch)?, rows })
        })))
    }

    fn start_prefetch(&self, split: &Split) -> Result<()> {
        let index = self.listing.index(&split.file)?;
        let file = &self.listing.files[index];
        let handle = self.listing.storage.open(&file.found.object)?;
        let Handle::Remote(remote) = &handle else { return Ok(()) };
        if !matches!(file.content, Content::Parquet { .. }) {
            let Range { start, end } = byte_range(split, file)?;
            handle.prefetch(start.saturating_sub(1)..end.min(start + READ_AHEAD) + OVERHANG);
            return Ok(());
        }
        // The ranges depend on the footer, which may have to be downloaded first.
        let files = self.clone();
        let split = split.clone();
        let runtime = remote.runtime.clone();
        runtime.spawn_blocking(move || {
            let (stored, _) = files.columns(&files.listing.files[index])?;
            let scan = files.scan(&split, index, &handle, &stored);
            scan.map(|scan| scan.prefetch(&files.stage.handle(&split, &scan, handle)))
        });
        Ok(())
    }
}

fn has_fields_of(file: &DataFile, column: &str) -> bool {
    file.columns
        .iter()
        .any(|name| name.strip_prefix(column).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the names of a file's stored columns, followed by those of its other partitions.
fn names(file: &DataFile) -> Vec<&str> {
    let partitions = file
        .found
        .partitions
        .iter()
        .map(|partition| &partition.0)
        .filter(|name| !file.columns.contains(name));
    file.columns.iter().chain(partitions).map(String::as_str).collect()
}

impl Dataset for Files {
    fn splits(&self) -> Result<Vec<Split>> {
        if let Some(splits) = self.splits.get() {
            return Ok(splits.clone());
        }
        let splits = in_parallel(&self.listing.files, |file| self.splits_of(file))?.concat();
        if splits.is_empty() || (self.summary().exact && self.summary().rows == 0) {
            let reason = format!("no rows in any of {} files", self.listing.files.len());
            return Err(Error::NoData { path: self.listing.files[0].path().into(), reason });
        }
        Ok(self.splits.get_or_init(|| splits).clone())
    }

    fn open(&self, split: &Split) -> Result<BatchReader> {
        self.read(split, None)
    }

    fn open_with_rejects(&self, split: &Split, rejects: Rejects) -> Result<BatchReader> {
        self.read(split, Some(rejects))
    }

    fn fingerprint(&self) -> Result<u64> {
        Ok(self.listing.files.iter().fold(self.selection, |sum, file| mix64(sum ^ file.hash)))
    }

    fn prefetch(&self, split: &Split) {
        // Opening the split reports the same error.
        _ = downpour_store::BucketPath::split(&split.file).map(|_| self.start_prefetch(split));
    }

    fn planned(&self, splits: &[Split]) -> Option<Arc<dyn Dataset>> {
        Some(Arc::new(Self { order: self.order.planned(splits).into(), ..self.clone() }))
    }

    fn staged(&self, splits: &[Split]) -> Option<Arc<dyn Dataset>> {
        let is_remote = self.files().any(|file| downpour_store::BucketPath::split(file).is_some());
        if !is_remote || self.summary().bytes <= CACHE_BYTES {
            return None;
        }
        Some(Arc::new(Self { stage: self.stage.followed_by(splits), ..self.clone() }))
    }

    fn divide(&self, split: &Split, rows_max: u64) -> Vec<Split> {
        if let Part::Rows { group, start, end } = split.part
            && end.saturating_sub(start) > rows_max
            && let Ok(file) = self.listing.index(&split.file).map(|at| &self.listing.files[at])
            && let Content::Parquet { groups } = &file.content
        {
            let first = groups.iter().take(group as usize).sum();
            return parquet::divide(&file.found, (group, first), start..end, rows_max).collect();
        }
        vec![split.clone()]
    }

    fn neighbors(&self, split: &Split) -> Result<Neighbors> {
        if self.splits.get().is_none() {
            self.splits()?;
        }
        let splits = self.splits.get().map_or(&[][..], Vec::as_slice);
        let after = splits.partition_point(|known| start_of(known) <= start_of(split));
        let index = after.checked_sub(1).ok_or_else(|| split::nonexistent(split))?;
        let mut neighbors = Neighbors { is_first: index == 0, next: splits.get(after).cloned() };
        // A divided split has neighbors within the one that it was made from.
        let file = &self.listing.files[self.listing.index(&split.file)?];
        if let Part::Rows { group, start, end } = split.part
            && let Part::Rows { start: outer_start, end: outer_end, .. } = splits[index].part
            && let Content::Parquet { groups } = &file.content
        {
            let first: u64 = groups.iter().take(group as usize).sum();
            let live = |rows| parquet::divide(&file.found, (group, first), rows, u64::MAX).next();
            neighbors.is_first &= live(outer_start.min(start)..start).is_none();
            neighbors.next = live(end..outer_end.max(end)).or(neighbors.next);
        }
        Ok(neighbors)
    }

    fn present(&self, file: &str) -> Result<Vec<String>> {
        let file = &self.listing.files[self.listing.index(file)?];
        let mut present = names(file);
        let wanted = self.wanted.iter().flat_map(|names| names.iter().map(String::as_str));
        let unseen = wanted.filter(|name| match file.content {
            Content::Libfm => libfm::is_column(name) && !present.contains(name),
            Content::Records { .. } => !present.contains(name) && file.has_object(name),
            _ => false,
        });
        present.extend(Vec::from_iter(unseen));
        present.extend(self.respelled(file).into_keys());
        for name in self.listing.spec.aliases.keys() {
            if !present.contains(&name.as_str()) && self.is_renamed(file, name) {
                present.push(name);
            }
        }
        Ok(present.into_iter().map(String::from).collect())
    }

    fn estimated_rows(&self) -> Option<u64> {
        Some(self.summary().rows)
    }

    fn versions(&self) -> &[u64] {
        &self.listing.versions
    }
}

/// Appends columns that have the same text, or null, in every row.
fn with_constants(reader: BatchReader, split: &Split, constants: &[Constant]) -> BatchReader {
    if constants.is_empty() {
        return reader;
    }
    let constant = |&(name, value): &Constant| {
        let values = StringArray::from(vec![value; CHUNK_ROWS_MAX]);
        (Arc::new(Field::new(name, DataType::Utf8, true)), Arc::new(values) as ArrayRef)
    };
    let file = split.file.clone();
    let constants = Vec::from_iter(constants.iter().map(constant));
    Box::new(reader.map(move |chunk| {
        let Chunk { batch, rows } = chunk?;
        let (schema, mut arrays, count) = batch.into_parts();
        let fields =
            schema.fields().iter().chain(constants.iter().map(|constant| &constant.0)).cloned();
        let schema = Arc::new(arrow_schema::Schema::new(Vec::from_iter(fields)));
        arrays.extend(constants.iter().map(|(_, values)| values.slice(0, count)));
        Ok(Chunk { batch: split::batch(&file, schema, arrays, count)?, rows })
    }))
}

/// Returns the index of `column` in `present`. Fails if it is missing or duplicated.
pub(crate) fn column_index(column: &str, present: &[impl AsRef<str>], file: &str) -> Result<usize> {
    let mut matches = (0..present.len()).filter(|&index| present[index].as_ref() == column);
    match (matches.next(), matches.next()) {
        (Some(index), None) => Ok(index),
        (Some(_), Some(_)) => {
            Err(Error::file(file, format!("column {column:?} appears more than once")))
        }
        (None, _) => Err(Error::MissingColumn {
            file: file.into(),
            column: column.into(),
            present: present.iter().map(|name| name.as_ref().into()).collect(),
            hint: None,
        }),
    }
}

/// Returns the byte range of a text split.
fn byte_range(split: &Split, file: &DataFile) -> Result<Range<u64>> {
    match split.part {
        Part::Whole => Ok(0..u64::MAX),
        Part::Bytes { start, end } if file.is_splittable() => Ok(start..end),
        _ => Err(split::nonexistent(split)),
    }
}
