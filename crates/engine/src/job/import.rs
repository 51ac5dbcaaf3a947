//! Loads pre-trained vectors from files into a table.

use downpour_client::Content;
use downpour_core::protocol::claims::Work;
use downpour_core::setting::Setting;
use downpour_data::{VectorFiles, VectorTarget};
use downpour_features::Columns;
use downpour_model::ModelSpec;

use super::{Job, KeyRule};
use crate::connection::ReportProgress;
use crate::lifecycle::record_row_change;
use crate::spec::TableHandle;
use crate::{Error, Result};

/// Number of floats that an import collects before it sends them.
const BATCH_FLOATS: usize = 1 << 20;

/// The vectors to load into a table. See [`Job::import`].
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// The files and their columns.
    pub files: VectorFiles,
    /// The feature whose hashing applies, if the table's features differ in that.
    pub feature: Option<String>,
    /// Whether the IDs are the table's keys already, and are not hashed.
    pub keys: bool,
    /// Whether a vector is an entire row, including a built-in model's linear weights.
    pub whole_rows: bool,
}

/// An import whose files are valid. Returned by [`Job::import`].
#[must_use = "call `run`"]
pub struct Import {
    job: Job,
    table: TableHandle,
    files: VectorFiles,
    target: VectorTarget,
    /// The number of rows in the files.
    pub rows: u64,
    /// The columns of the table's rows that the vectors replace.
    pub columns: std::ops::Range<u32>,
}

/// Returns how training turns IDs into the keys of a table.
fn hashing(model: &ModelSpec, table: &str, feature: Option<&str>) -> Result<VectorTarget> {
    let refuse = |problem: &str| {
        Error::usage(format!("cannot turn IDs into keys of table {table:?}: {problem}"))
    };
    let schema = model.schema.as_ref().ok_or_else(|| {
        refuse(&format!(
            "the job has no stored schema; train it or run `downpour-worker init` with its schema, \
             or import keys with {}",
            Setting::ImportKeys
        ))
    })?;
    let rule = KeyRule::new(Some(schema), table, feature);
    let id_columns = rule.columns();
    let Some(first) = id_columns.first() else {
        let keys = Setting::ImportKeys;
        return Err(refuse(&format!("no such [[key]] feature uses it; import keys with {keys}")));
    };
    let salt = rule.salt().map_err(Error::usage)?.cloned();
    Ok(VectorTarget { salt, missing: schema.missing_in(first).to_vec(), id_columns, width: 0 })
}

impl Import {
    /// See [`Job::import`].
    pub(super) fn new(
        job: &Job,
        table: &str,
        mut options: ImportOptions,
        progress: impl FnMut(u64),
    ) -> Result<Self> {
        let (handle, _) = job.listed_table(table)?;
        // A warm start that ends later would overwrite the imported rows.
        job.finish_warm_start()?;
        let model = job.model_record().model()?;
        let layout = model
            .row_layout(table, handle.dim())
            .filter(|&(_, dim)| dim > 0 && !options.whole_rows);
        let columns = layout.map_or(0, |(linear, _)| linear)..handle.dim();
        let mut target = match options.keys {
            true => VectorTarget {
                id_columns: vec!["keys".into(), "key".into()],
                ..VectorTarget::default()
            },
            false => hashing(&model, table, options.feature.as_deref())?,
        };
        target.id_columns.extend([table, "id", "ids"].map(String::from));
        target.width = columns.len();
        options.files.columns = Columns::Many(options.files.columns).expand()?;
        let keys = options.files.check(&target, progress)?;
        job.variables().check_room(&handle, &keys)?;
        let rows = keys.len() as u64;
        Ok(Self { job: job.clone(), table: handle, files: options.files, target, rows, columns })
    }

    /// Takes a checkpoint [where the job would resume](crate::Checkpointer::save_periodic), because
    /// no worker may be running to take the next. Returns the checkpoint's name.
    ///
    /// # Errors
    /// Fails as [`Checkpointer::save`](crate::Checkpointer::save) does.
    pub fn save(&self) -> Result<Option<String>> {
        self.job.checkpointer().save_periodic()
    }

    /// Writes the vectors to the table and resets the optimizer state of their rows. `progress`
    /// receives the number of rows written so far. The job's next validation forgets the
    /// [best model](crate::Validation::keep_best), which lacks these rows.
    ///
    /// # Errors
    /// Fails if a server is at its memory limit or the cluster fails. Some rows may then have been
    /// written, and the job cannot be trained, evaluated or exported until the import is repeated.
    pub fn run(&self, mut progress: impl FnMut(u64)) -> Result<()> {
        let work = Work::Import(self.table.name().into());
        self.job.connection().carry_out(work, |_, report| self.write(report, &mut progress))?;
        record_row_change(self.job.connection(), "import")
    }

    fn write(&self, report: ReportProgress<'_>, mut progress: impl FnMut(u64)) -> Result<()> {
        let content =
            Content::Columns { first: self.columns.start, count: self.columns.len() as u32 };
        let mut keys = Vec::new();
        let mut values = Vec::new();
        let mut read = 0;
        self.files.for_each(&self.target, |rows| {
            read += rows.keys.len() as u64;
            keys.extend(rows.keys);
            values.extend(rows.values);
            if values.len() >= BATCH_FLOATS || read == self.rows {
                self.job.variables().assign(
                    &self.table,
                    &std::mem::take(&mut keys),
                    &std::mem::take(&mut values),
                    content,
                )?;
                progress(read);
                report()?;
            }
            Ok::<_, Error>(())
        })?;
        match read == self.rows {
            true => Ok(()),
            false => Err(Error::usage("the files changed during the import; run it again")),
        }
    }
}
