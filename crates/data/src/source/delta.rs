//! Delta Lake tables. The Delta kernel replays the log and reads the deletion vectors. The data
//! files are then read like other Parquet files.

use std::collections::HashMap;
use std::sync::Arc;

use arrow_schema::{DataType, Field, FieldRef, Fields, Schema as ArrowSchema};
use delta_kernel::Snapshot;
use delta_kernel::engine::arrow_conversion::TryIntoArrow as _;
use delta_kernel::scan::state::{DvInfo, ScanFile};
use delta_kernel::table_features::ColumnMappingMode;
use delta_kernel_default_engine::DefaultEngineBuilder;
use downpour_features::filter::Partitions;
use downpour_features::{Error, Result};
use downpour_store::BucketPath;
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::source::bucket;
use crate::source::nested::{self, Flat};
use crate::source::storage::{Object, join};

const PHYSICAL_NAME: &str = "delta.columnMapping.physicalName";
pub(crate) const COLUMN_ID: &str = "delta.columnMapping.id";

/// One version of a table, with the means to read its deletion vectors.
pub(crate) struct Table {
    pub(crate) path: String,
    /// Differs from that of an earlier table in the same folder.
    pub(crate) id: String,
    pub(crate) version: u64,
    pub(crate) schema: Arc<TableSchema>,
    /// The files of this version, sorted by path.
    pub(crate) files: Vec<LiveFile>,
    /// The name of each partition column, and its key in the log.
    partitions: Vec<(String, String)>,
    /// `None` for an Iceberg table.
    log: Option<(Url, Box<dyn delta_kernel::Engine>)>,
}

pub(crate) struct LiveFile {
    pub(crate) object: Object,
    pub(crate) partitions: Partitions,
    pub(crate) written_ms: u64,
    deleted: DvInfo,
}

impl LiveFile {
    /// Creates a file without deleted rows or a time.
    pub(crate) fn new(object: Object, partitions: Partitions) -> Self {
        Self { object, partitions, written_ms: 0, deleted: DvInfo::default() }
    }
}

/// The columns of a table. A data file may lack some, and may store them under other names.
#[derive(Debug)]
pub(crate) struct TableSchema {
    /// The schema ID of an Iceberg table, whose schema can change without a new snapshot.
    pub(crate) id: Option<u64>,
    pub(crate) fields: Fields,
    pub(crate) columns: Vec<Flat>,
    mapping: ColumnMappingMode,
    /// For an Iceberg table, the names of each field ID in the data files that have no IDs.
    name_mapping: Option<HashMap<String, Vec<String>>>,
}

impl TableSchema {
    /// Creates the schema of an Iceberg table. Each field has its ID in [`COLUMN_ID`].
    pub(crate) fn iceberg(
        id: u64,
        fields: Fields,
        name_mapping: HashMap<String, Vec<String>>,
    ) -> Self {
        let columns = nested::flatten(&fields);
        Self {
            id: Some(id),
            fields,
            columns,
            mapping: ColumnMappingMode::Id,
            name_mapping: Some(name_mapping),
        }
    }

    /// Returns false if nothing tells which of the table's columns a data file has.
    pub(crate) fn can_resolve(&self, stored: &[Flat]) -> bool {
        let key = parquet::arrow::PARQUET_FIELD_ID_META_KEY;
        self.name_mapping.as_ref().is_none_or(|names| !names.is_empty())
            || stored.iter().any(|column| column.path[0].metadata().contains_key(key))
    }

    /// Finds the table's column `name` among the columns of a data file.
    pub(crate) fn find<'a>(&self, name: &str, stored: &'a [Flat]) -> Option<&'a Flat> {
        fn id<'a>(column: &'a Flat, key: &str) -> Option<&'a String> {
            column.path.last()?.metadata().get(key)
        }
        let column = self.columns.iter().find(|column| column.name == name)?;
        let field_id = |stored| id(stored, parquet::arrow::PARQUET_FIELD_ID_META_KEY);
        if self.mapping == ColumnMappingMode::Id
            && stored.iter().any(|field| field_id(field).is_some())
        {
            return stored.iter().find(|field| field_id(field) == id(column, COLUMN_ID));
        }
        if let Some(mapping) = &self.name_mapping {
            let is_mapped = |(field, stored): (&FieldRef, &FieldRef)| {
                let names = field.metadata().get(COLUMN_ID).and_then(|id| mapping.get(id));
                names.is_some_and(|names| names.contains(stored.name()))
            };
            let mut candidates =
                stored.iter().filter(|stored| stored.path.len() == column.path.len());
            return candidates.find(|stored| column.path.iter().zip(&stored.path).all(is_mapped));
        }
        let physical = self.physical_name(column);
        let similar = || stored.iter().find(|field| field.name.eq_ignore_ascii_case(&physical));
        stored.iter().find(|field| field.name == physical).or_else(similar)
    }

    /// Returns true if `field` contains a struct whose fields may have other names in the files.
    pub(crate) fn renames_inside(&self, field: &Field) -> bool {
        match field.data_type() {
            DataType::Struct(_) => self.mapping != ColumnMappingMode::None,
            DataType::List(item) => self.renames_inside(item),
            DataType::Map(entries, _) => matches!(entries.data_type(),
                DataType::Struct(pair) if pair.iter().any(|field| self.renames_inside(field))),
            _ => false,
        }
    }

    fn physical_name(&self, column: &Flat) -> String {
        let names = column.path.iter().map(|field| match field.metadata().get(PHYSICAL_NAME) {
            Some(name) if self.mapping != ColumnMappingMode::None => name.as_str(),
            _ => field.name(),
        });
        Vec::from_iter(names).join(".")
    }
}

impl Table {
    /// Creates a table whose files are already known.
    pub(crate) fn without_log(
        path: &str,
        version: u64,
        schema: TableSchema,
        files: Vec<LiveFile>,
    ) -> Self {
        let (id, partitions, log) = Default::default();
        Self { path: path.into(), id, version, schema: schema.into(), files, partitions, log }
            .sorted()
    }

    fn sorted(mut self) -> Self {
        self.files.sort_by(|a, b| a.object.path.cmp(&b.object.path));
        self
    }

    /// Reads the log of the table in the folder `path`, which must be canonical, up to `version` or
    /// to its end.
    pub(crate) fn open(path: &str, version: Option<u64>) -> Result<Self> {
        Self::load(path, version, true)
    }

    /// Like [`Table::open`], but lists the files only if `with_files` is set.
    pub(crate) fn load(path: &str, version: Option<u64>, with_files: bool) -> Result<Self> {
        let mut store: Arc<dyn ObjectStore> = match BucketPath::split(path) {
            // The kernel has its own runtime, which cannot share connections with ours.
            Some(_) => bucket::connect(path)?,
            None => Arc::new(LocalFileSystem::new()),
        };
        let mut url =
            folder_url(path).ok_or_else(|| Error::file(path, "the path is not a valid URL"))?;
        // Kernel 0.30.1 unescapes the paths that it lists, so it must not see a `%` in a folder.
        if path.contains('%') {
            let folder =
                Path::from_url_path(url.path()).map_err(|error| Error::file(path, error))?;
            store = Arc::new(PrefixStore::new(store, folder));
            url.set_path("/");
        }
        Self::replay(path, url, store, version, with_files).map_err(|error| {
            let reason = match version {
                Some(version) => format!(
                    "cannot read version {version} of the Delta table ({error}); check that this \
                     version exists and that its log has not been cleaned up"
                ),
                None => format!(
                    "cannot read the Delta table ({error}); check that its log is complete, or \
                     write the rows to a new table or folder"
                ),
            };
            Error::file(path, reason)
        })
    }

    fn replay(
        path: &str,
        url: Url,
        store: Arc<dyn ObjectStore>,
        version: Option<u64>,
        with_files: bool,
    ) -> std::result::Result<Self, Box<dyn std::error::Error>> {
        let engine = Box::new(DefaultEngineBuilder::new(store).build());
        let mut builder = Snapshot::builder_for(&url);
        if let Some(version) = version {
            builder = builder.at_version(version);
        }
        let snapshot = builder.build(engine.as_ref())?;
        let configuration = snapshot.table_configuration();
        let fields: ArrowSchema = snapshot.schema().as_ref().try_into_arrow()?;
        let columns = nested::flatten(fields.fields());
        let mapping = configuration.column_mapping_mode();
        let schema =
            TableSchema { id: None, fields: fields.fields, columns, mapping, name_mapping: None };
        // The log keys partition values by physical name.
        let is_partition = |column: &&Flat| {
            let names = configuration.metadata().partition_columns();
            names.iter().any(|name| name.eq_ignore_ascii_case(&column.name))
        };
        let partitions = schema.columns.iter().filter(is_partition);
        let partitions =
            partitions.map(|column| (column.name.clone(), schema.physical_name(column)));
        let mut table = Self {
            path: path.into(),
            id: configuration.metadata().id().into(),
            version: snapshot.version(),
            partitions: partitions.collect(),
            schema: Arc::new(schema),
            files: Vec::new(),
            log: None,
        };

        let scan = snapshot.clone().scan_builder().without_row_transforms().build()?;
        let batches = with_files.then(|| scan.scan_metadata(engine.as_ref())).transpose()?;
        for batch in batches.into_iter().flatten() {
            for file in batch?.visit_scan_files(Vec::<ScanFile>::new(), Vec::push)? {
                table.files.push(table.file(
                    &file.path,
                    file.size.try_into()?,
                    file.modification_time,
                    &file.partition_values,
                    file.dv_info,
                ));
            }
        }
        table.log = Some((url, engine));
        Ok(table.sorted())
    }

    /// Interprets the fields of an `add` action.
    pub(crate) fn file(
        &self,
        uri: &str,
        size: u64,
        written_ms: i64,
        partition_values: &HashMap<String, String>,
        deleted: DvInfo,
    ) -> LiveFile {
        let partition = |(column, key): &(String, String)| {
            let found = partition_values.iter().find(|(name, _)| name.eq_ignore_ascii_case(key));
            (
                column.clone(),
                found.map(|(_, value)| value.clone()).filter(|value| !value.is_empty()),
            )
        };
        LiveFile {
            object: Object { path: file_path(&self.path, uri), size, ..Object::default() },
            partitions: self.partitions.iter().map(partition).collect(),
            written_ms: written_ms.max(0) as u64,
            deleted,
        }
    }

    /// Returns the indices of the deleted rows of `file`, in increasing order.
    pub(crate) fn deleted_rows(&self, file: &LiveFile) -> Result<Vec<u64>> {
        let Some((url, engine)) = &self.log else { return Ok(Vec::new()) };
        let rows = file.deleted.get_row_indexes(engine.as_ref(), url);
        rows.map(Option::unwrap_or_default).map_err(|error| {
            let fix = "check that the table was copied completely";
            Error::file(
                &file.object.path,
                format!("cannot read its deletion vector ({error}); {fix}"),
            )
        })
    }
}

fn folder_url(path: &str) -> Option<Url> {
    let Some(BucketPath { root, key, .. }) = BucketPath::split(path) else {
        return Url::from_directory_path(path).ok();
    };
    let mut url = Url::parse(root).ok()?;
    url.path_segments_mut()
        .ok()?
        .extend(key.split('/').filter(|segment| !segment.is_empty()))
        .push("");
    Some(url)
}

/// Converts a path in the log, which is a relative or absolute URI, to an unescaped path.
fn file_path(table: &str, uri: &str) -> String {
    let path = percent_decode_str(uri).decode_utf8_lossy();
    match path.strip_prefix("file:") {
        Some(local) => format!("/{}", local.trim_start_matches('/')),
        None if path.starts_with('/') || BucketPath::split(&path).is_some() => path.into(),
        None => join(table, &path),
    }
}
