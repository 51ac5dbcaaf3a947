//! Writes a Parquet, CSV or TSV file that appears only when it is complete.
//!
//! Rows go to a temporary file without a name, which the kernel deletes however the process ends.
//! Only the final copy has to react to signals.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::{DataType, Field, Schema, SchemaRef};
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_data::CsvWriter;
use downpour_features::{Part, Split};
use downpour_local::Interrupt;
use downpour_predict::Interruptible;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::arrow::{ArrowSchemaConverter, ArrowWriter};
use parquet::basic::{Compression, LogicalType};
use parquet::file::properties::WriterProperties;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};

use crate::cli::Exit;

/// A row group is buffered in memory until it has this many bytes, or a million rows.
const ROW_GROUP_BYTES: usize = 64 << 20;

/// The checked value of `--to`.
pub(crate) struct Destination {
    name: String,
    place: Place,
    /// `None` for Parquet.
    delimiter: Option<u8>,
    replace: bool,
    keeps_formulas: bool,
}

enum Place {
    File(PathBuf),
    Bucket { store: Store, object: String, runtime: Box<tokio::runtime::Runtime> },
}

impl Destination {
    pub(super) fn new(to: &str, replace: bool, keeps_formulas: bool) -> anyhow::Result<Self> {
        let usage = |problem: &str| Exit::Usage(format!("--to {to}: {problem}"));
        let delimiter =
            match to.rsplit_once('.').map(|parts| parts.1.to_ascii_lowercase()).as_deref() {
                Some("parquet" | "parq" | "pq") => None,
                Some("csv") => Some(b','),
                Some("tsv") => Some(b'\t'),
                _ => bail!(usage("the name must end in .parquet, .csv or .tsv")),
            };
        // Only the folder is resolved, so that --force replaces a link and not the file behind it.
        let (folder, name) = to.split_at(to.rfind('/').map_or(0, |slash| slash + 1));
        let folder = if folder.is_empty() && !Location::is_uri(name) { "." } else { folder };
        let folder = Location::parse(folder).map_err(|error| usage(&error.to_string()))?;
        let (place, exists) = match folder.directory() {
            Some(directory) => {
                let path = directory.join(name);
                if path.exists() && !path.is_file() {
                    bail!(usage("this is not a regular file; choose another name"));
                }
                let exists = path.symlink_metadata().is_ok();
                (Place::File(path), exists)
            }
            None => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                let store = runtime.block_on(Store::connect(folder.uri(), Access::Write))?;
                let exists = runtime.block_on(store.exists(name))?;
                (Place::Bucket { store, object: name.into(), runtime: runtime.into() }, exists)
            }
        };
        if exists && !replace {
            bail!(usage("the file already exists; pass --force to replace it"));
        }
        Ok(Self { name: to.into(), place, delimiter, replace, keeps_formulas })
    }

    /// Fails if the output would replace one of the input files.
    pub(crate) fn check_is_none_of<'a>(
        &self,
        mut inputs: impl Iterator<Item = &'a str>,
    ) -> Result<(), Exit> {
        let real = match &self.place {
            Place::File(path) => fs::canonicalize(path).ok(),
            Place::Bucket { .. } => None,
        };
        let is_same = |input: &str| {
            input == self.name || (real.is_some() && fs::canonicalize(input).ok() == real)
        };
        match inputs.any(is_same) {
            true => Err(Exit::Usage(format!(
                "--to {}: this file is part of the input; choose another name",
                self.name
            ))),
            false => Ok(()),
        }
    }

    fn failed(&self) -> String {
        format!("cannot write {}", self.name)
    }

    fn temporary_file(&self) -> io::Result<File> {
        match &self.place {
            Place::File(path) => {
                let existing = path.ancestors().skip(1).find(|folder| folder.exists());
                tempfile::tempfile_in(existing.unwrap_or(path))
            }
            Place::Bucket { .. } => tempfile::tempfile(),
        }
    }

    fn publish(&self, mut file: File) -> anyhow::Result<()> {
        let bytes = file.stream_position()?;
        file.rewind()?;
        let interrupt = Interrupt::on_signals()?;
        let mut content = Interruptible(file, move || interrupt.is_set());
        match &self.place {
            Place::File(path) => {
                let folder = path.parent().unwrap_or(path);
                fs::create_dir_all(folder)?;
                let mut builder = tempfile::Builder::new();
                let mut copy =
                    builder.permissions(Permissions::from_mode(0o666)).tempfile_in(folder)?;
                io::copy(&mut content, &mut copy)?;
                copy.as_file().sync_all()?;
                let copy = copy.into_temp_path();
                if self.replace {
                    fs::rename(&copy, path)?;
                } else {
                    downpour_checkpoint::store::rename_new(&copy, path)?;
                }
            }
            Place::Bucket { store, object, runtime } => {
                // A store never overwrites an object.
                if self.replace {
                    runtime.block_on(store.delete(object))?;
                }
                runtime.block_on(store.create(object, bytes, content))?;
            }
        }
        Ok(())
    }
}

/// An output file that is being written.
pub(crate) struct Sink {
    destination: Destination,
    schema: SchemaRef,
    writer: Writer,
    split: Option<Arc<Split>>,
}

enum Writer {
    Parquet(Box<ArrowWriter<File>>),
    Text(CsvWriter, BufWriter<File>),
}

impl Sink {
    pub(crate) fn new(destination: Destination, fields: Vec<Field>) -> anyhow::Result<Self> {
        let schema = Arc::new(Schema::new(fields));
        let start = || {
            let file = destination
                .temporary_file()
                .map_err(|error| anyhow!("{error}; choose a writable directory"))?;
            let Some(delimiter) = destination.delimiter else {
                let properties = WriterProperties::builder().set_compression(Compression::SNAPPY);
                let options = ArrowWriterOptions::new()
                    .with_properties(properties.build())
                    .with_parquet_schema(parquet_schema(&schema)?);
                let writer = ArrowWriter::try_new_with_options(file, schema.clone(), options)?;
                return Ok(Writer::Parquet(writer.into()));
            };
            let mut writer = CsvWriter::new(delimiter, !destination.keeps_formulas);
            let mut file = BufWriter::new(file);
            writer.write_header(&schema, &mut file)?;
            anyhow::Ok(Writer::Text(writer, file))
        };
        let writer = start().with_context(|| destination.failed())?;
        Ok(Self { destination, schema, writer, split: None })
    }

    /// Announces the origin of the next rows. The dictionaries of two input row groups may together
    /// have more values than 8-bit or 16-bit indices can address, so they stay apart.
    pub(super) fn start_split(&mut self, split: Arc<Split>) -> anyhow::Result<()> {
        let is_narrow = |field: &&Field| match field.data_type() {
            DataType::Dictionary(key, _) => key.primitive_width() < Some(4),
            _ => false,
        };
        let starts_group = !matches!(split.part, Part::Rows { start: 1.., .. });
        if let Writer::Parquet(writer) = &mut self.writer
            && self.split.replace(split.clone()).is_some_and(|last| last != split && starts_group)
            && self.schema.flattened_fields().iter().any(is_narrow)
        {
            writer.flush().with_context(|| self.destination.failed())?;
        }
        Ok(())
    }

    pub(crate) fn write(&mut self, columns: Vec<ArrayRef>) -> anyhow::Result<()> {
        let batch = RecordBatch::try_new(self.schema.clone(), columns)?;
        self.writer.write(&batch).with_context(|| self.destination.failed())
    }

    /// Completes the file and gives it its name.
    pub(crate) fn publish(self) -> anyhow::Result<()> {
        if let Writer::Text(writer, _) = &self.writer
            && let count @ 1.. = writer.escaped()
        {
            print_status!(
                "warning: {count} cells begin with an apostrophe, because a spreadsheet would \
                 compute them as formulas; to write them unchanged, pass --raw-text"
            );
        }
        let published = self.writer.finish().and_then(|file| self.destination.publish(file));
        published.with_context(|| self.destination.failed())
    }
}

impl Writer {
    fn write(&mut self, batch: &RecordBatch) -> anyhow::Result<()> {
        match self {
            Self::Parquet(writer) => {
                writer.write(batch)?;
                if writer.memory_size() >= ROW_GROUP_BYTES {
                    writer.flush()?;
                }
            }
            Self::Text(writer, file) => writer.write(batch, file)?,
        }
        Ok(())
    }

    fn finish(self) -> anyhow::Result<File> {
        Ok(match self {
            Self::Parquet(writer) => writer.into_inner()?,
            Self::Text(_, file) => file.into_inner()?,
        })
    }
}

/// Converts `schema`, and marks its UUID columns for readers that ignore Arrow's metadata.
fn parquet_schema(schema: &Schema) -> anyhow::Result<SchemaDescriptor> {
    let plain = ArrowSchemaConverter::new().convert(schema)?;
    let mark = |(column, field): (&TypePtr, &Arc<Field>)| match field.extension_type_name() {
        Some("arrow.uuid") if field.data_type() == &DataType::FixedSizeBinary(16) => {
            let uuid = Type::primitive_type_builder(field.name(), column.get_physical_type());
            uuid.with_length(16).with_logical_type(Some(LogicalType::Uuid)).build().map(Arc::new)
        }
        _ => Ok(column.clone()),
    };
    let columns = plain.root_schema().get_fields().iter().zip(schema.fields()).map(mark);
    let root =
        Type::group_type_builder(plain.name()).with_fields(columns.collect::<Result<_, _>>()?);
    Ok(SchemaDescriptor::new(root.build()?.into()))
}
