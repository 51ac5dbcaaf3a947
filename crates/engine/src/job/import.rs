//! Writes and lists the rows of a table outside of training.

use downpour_client::{Assignment, Content};
use downpour_core::model::spec::Shape;
use downpour_core::protocol::claims::Work;
use downpour_core::setting::Setting;
use downpour_data::{Columns, Source, VectorFiles, VectorTarget};

use super::claims::ReportProgress;
use super::{Job, ModelSpec, best, resume, with_session_error};
use crate::spec::TableHandle;
use crate::{Error, Result};

/// Number of floats that an import collects before it sends them.
const BATCH_FLOATS: usize = 1 << 20;
/// A write of up to this many floats is a single push, which costs less than asking every shard.
const SMALL_WRITE_FLOATS: usize = 1 << 18;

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

impl Job {
    /// Overwrites the rows of `keys`, which must be unique, and resets their optimizer state.
    /// `values` is row-major with shape `[keys.len(), table.dim()]`. Returns when every in-sync
    /// replica has the rows. They count as imported, so they never expire and are never evicted.
    ///
    /// # Errors
    /// Fails without changing anything if a key is repeated, a value is not finite, the shape is
    /// wrong or the rows do not fit. If a server reaches its memory limit meanwhile, some of the
    /// rows may have been stored.
    pub fn assign_rows(&self, table: &TableHandle, keys: &[u64], values: &[f32]) -> Result<()> {
        // A budget that this process has declared would otherwise apply only after the write.
        self.apply_storage(table.id())?;
        let state = self.session().state();
        let budget = state.view.variable(table.id()).and_then(|table| table.spec.row_budget());
        if budget.is_some() || values.len() > SMALL_WRITE_FLOATS {
            self.check_room(table, keys)?;
        }
        let content = Content::Weights;
        let write = || self.assign(table, keys, values, content);
        if values.len() <= SMALL_WRITE_FLOATS {
            return write();
        }
        // Invalid rows must not leave an unfinished import behind.
        Assignment { variable: table.id(), keys, values, content, imported: true }
            .check(&state.view)?;
        self.carry_out(Work::Import(table.name().into()), |_, _| write())
    }

    /// Overwrites a dense variable with row-major `values`, and resets its optimizer state.
    ///
    /// # Errors
    /// Fails if the job has no such variable, or if the values do not fit it or are not finite.
    pub fn assign_dense(&self, name: &str, values: &[f32]) -> Result<()> {
        let session = self.session();
        let state = session.state();
        let found = state.variable_named(name).map(|found| (found.id, &found.spec.shape));
        let Some((variable, Shape::Dense(dense))) = found else {
            return Err(Error::usage(format!("the job has no dense variable {name:?}")));
        };
        let keys = &Vec::from_iter(0..u64::from(dense.blocks()));
        let assignment =
            Assignment { variable, keys, values, content: Content::Weights, imported: false };
        self.cluster().block_on_interruptible(async {
            with_session_error(session, self.assign_in_turn(assignment).await).await
        })
    }

    /// Passes all stored rows of a table to `each`, about 512 KiB at a time: their keys, and their
    /// weights with shape `[keys.len(), table.dim()]`. Rows that were never written are not listed.
    ///
    /// # Errors
    /// Fails if a shard does not respond within the job's `timeout`.
    pub fn scan_rows(
        &self,
        table: &TableHandle,
        mut each: impl FnMut(&[u64], &[f32]),
    ) -> Result<()> {
        let mut scan = self.session().scan(table.id());
        while let Some(page) = self.cluster().block_on_interruptible(scan.next())? {
            let piece = super::Piece::from(page).without_state(table.dim() as usize);
            each(&piece.keys, &piece.values);
        }
        Ok(())
    }

    /// Validates pre-trained vectors for a table, and changes nothing. IDs become keys as in
    /// training, by the job's stored schema. `progress` receives the number of rows checked so far.
    ///
    /// # Errors
    /// Fails if the job has no such table or does not say how its IDs are hashed, if the rows
    /// exceed the table's budget or the servers' memory, and as [`VectorFiles::check`] does.
    pub fn import(
        &self,
        table: &str,
        mut options: ImportOptions,
        progress: impl FnMut(u64),
    ) -> Result<Import> {
        let state = self.session().state();
        let handle = self.existing_table(table).map_err(|_| {
            let tables =
                state.view.variables.iter().filter(|variable| super::dim_of(&variable.spec) > 0);
            let tables: Vec<&str> = tables.map(|variable| variable.spec.name.as_str()).collect();
            Error::usage(format!(
                "job {:?} has no table {table:?}; its tables are: {}",
                state.view.spec.name,
                tables.join(", ")
            ))
        })?;
        // A warm start that ends later would overwrite the imported rows.
        self.finish_warm_start()?;
        let model = self.model()?;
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
        self.check_room(&handle, &keys)?;
        let rows = keys.len() as u64;
        Ok(Import { job: self.clone(), table: handle, files: options.files, target, rows, columns })
    }

    fn check_room(&self, table: &TableHandle, keys: &[u64]) -> Result<()> {
        self.cluster().block_on_interruptible(self.session().check_import(table.id(), keys))
    }

    fn assign(
        &self,
        table: &TableHandle,
        keys: &[u64],
        values: &[f32],
        content: Content,
    ) -> Result<()> {
        let assignment = Assignment { variable: table.id(), keys, values, content, imported: true };
        self.cluster().block_on_interruptible(self.assign_in_turn(assignment))
    }

    /// Overwrites values, and makes the steps that were pulled ahead see them.
    async fn assign_in_turn(&self, assignment: Assignment<'_>) -> Result<()> {
        let assigned = self.session().assign(assignment).await;
        self.asynchrony().lock().note_assignment();
        Ok(assigned?)
    }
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
    let features = schema.features().iter().filter(|candidate| {
        candidate.table == table && feature.is_none_or(|name| candidate.name == name)
    });
    let (id_columns, salts): (Vec<String>, Vec<_>) = features
        .filter_map(|feature| match &feature.source {
            Source::Column { column, hash, .. } => Some((column.clone(), hash.clone())),
            Source::Bucket { .. } | Source::Cross { .. } => None,
        })
        .unzip();
    match salts.first() {
        None => Err(refuse(&format!(
            "no such [[key]] feature uses it; import keys with {}",
            Setting::ImportKeys
        ))),
        Some(salt) if salts.iter().all(|other| other == salt) => Ok(VectorTarget {
            salt: salt.clone(),
            missing: schema.missing_in(&id_columns[0]).to_vec(),
            id_columns,
            width: 0,
        }),
        Some(_) => Err(refuse(&format!(
            "its features hash IDs differently; choose one with {}",
            Setting::ImportFeature
        ))),
    }
}

impl Import {
    /// Takes a checkpoint if the job has periodic ones, because no worker may be running to take
    /// the next. Returns the checkpoint's name.
    ///
    /// # Errors
    /// Fails as [`Job::save`] does.
    pub fn save(&self) -> Result<Option<String>> {
        let Some(uri) = self.job.periodic_location()? else { return Ok(None) };
        let cluster = self.job.cluster();
        let job = self.job.session().job();
        Ok(Some(cluster.block_on(resume::save(cluster.coordinators(), job, &uri))??))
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
        self.job.carry_out(work, |_, report| self.write(report, &mut progress))?;
        best::record_import(&self.job)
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
                self.job.assign(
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
