//! Starts a new job from the variables of another model (`docs/guides/warm-start.md`).
//!
//! The copy is a claim that is declared before the job has variables. The workers divide its parts.
//! If a session ends, another repeats its part, which is safe because nothing trains in the
//! meantime. Checkpoints contain the claim, so a restored job is not started again.

mod copier;
mod overlap;
mod plan;
mod positions;

use std::collections::BTreeMap;
use std::time::Duration;

use downpour_core::model::pattern;
use downpour_core::protocol::claims::Work;
use downpour_core::setting::Setting;
use downpour_model::ModelSpec;
use downpour_model::claims::{PinnedSource, WarmStartDefinition, warm_start};
use parking_lot::Mutex;

use super::JobBuilder;
use super::saved::{Alignment, SavedModel, SourceLayout, VariableShape};
use crate::connection::{Connection, status};
use crate::records::ModelRecord;
use crate::variables::Variables;
use crate::{Error, Result};
use copier::Copier;
use plan::Plan;
use positions::Positions;

/// Time that a worker without a source waits for one with a source to start the copy.
const UNCLAIMED_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a new job's variables start from. See [`JobOptions`](crate::options::JobOptions).
#[derive(Clone, Debug, Default)]
pub(crate) struct WarmStart {
    /// A job, checkpoint or export, as for [`Cluster::saved_model`](crate::Cluster::saved_model).
    pub source: String,
    /// The variables to take: names in which `*` matches any text. A pattern that starts with `!`
    /// excludes variables. Default: every variable whose name, shape and meaning match.
    pub variables: Vec<String>,
    /// Whether to also take variables of another size, or with other inputs or labels, by copying
    /// the part that both have.
    pub overlap: bool,
    /// The new job's model and variables, if they are known in advance. The warm start is then
    /// checked before the job is created.
    pub expected: Option<(ModelSpec, BTreeMap<String, VariableShape>)>,
}

impl WarmStart {
    fn definition(&self, pinned: Option<PinnedSource>) -> WarmStartDefinition {
        let Self { source, variables, overlap, .. } = self.clone();
        WarmStartDefinition { source, variables, overlap, pinned }
    }

    /// Returns true if the patterns allow a variable to be taken.
    fn selects(&self, name: &str) -> bool {
        let mut excluded = self.variables.iter().filter_map(|text| text.strip_prefix('!'));
        let mut included = self.variables.iter().filter(|text| !text.starts_with('!')).peekable();
        !excluded.any(|text| pattern::matches(text, name))
            && (included.peek().is_none() || included.any(|text| pattern::matches(text, name)))
    }

    /// Opens the source, at the version with which the copy has begun.
    fn open(&self, connection: &Connection, pinned: Option<&PinnedSource>) -> Result<SavedModel> {
        let location = pinned.map_or(&self.source, |pinned| &pinned.location);
        let source = connection.cluster().saved_model(location).inspect_err(|_| {
            if pinned.is_some() {
                tracing::warn!(
                    "the warm start began with {location}; if that is gone, use {} to begin again",
                    Setting::Fresh
                );
            }
        })?;
        if pinned.is_some() && source.pinned().as_ref() != pinned {
            return Err(Error::usage(format!(
                "{} was replaced during the warm start; use {} to begin again",
                source.name(),
                Setting::Fresh
            )));
        }
        Ok(source)
    }

    /// Returns true if the job has finished this warm start. Fails if it has other weights.
    fn is_done(&self, job: &str, status: Option<&downpour_proto::v1::JobStatus>) -> Result<bool> {
        let Some(status) = status else { return Ok(false) };
        let has_variables = status.view.as_ref().is_some_and(|view| !view.variables.is_empty());
        let origin = match warm_start(&status::claims(status)?)? {
            None if !has_variables => return Ok(false),
            None => "already has weights".to_owned(),
            Some((begun, _)) if begun.source != self.source => {
                format!("was already warm-started from {}", begun.source)
            }
            Some((begun, is_done)) if is_done || begun == self.definition(begun.pinned.clone()) => {
                return Ok(is_done);
            }
            Some(_) => "has begun a warm start with other options".to_owned(),
        };
        let restored =
            status::restored_from(status).map(|(uri, _)| format!(" (restored from {uri})"));
        Err(Error::usage(format!(
            "job {job:?}{} {origin}, and a warm start applies only to a new job; choose another \
             job name, add {} to replace this one, or omit {} to continue it",
            restored.unwrap_or_default(),
            Setting::Fresh,
            Setting::WarmStart
        )))
    }
}

impl JobBuilder {
    /// Declares the model and the variables that this worker will define, so that a warm start is
    /// checked before the job is created. Call it after [`JobBuilder::options`].
    pub fn expect(mut self, model: ModelSpec, shapes: BTreeMap<String, VariableShape>) -> Self {
        if let Some(warm_start) = &mut self.warm_start {
            warm_start.expected = Some((model, shapes));
        }
        self
    }

    /// Checks the warm start before the job is created or replaced, and adopts its source's seed.
    /// Returns the source, if it is read in parts.
    pub(super) fn check_warm_start(&mut self) -> Result<Option<SavedModel>> {
        let Some(warm_start) = &self.warm_start else { return Ok(None) };
        let requested_seed = self.seed.take();
        let coordinators = self.cluster.coordinators();
        if !self.start_over {
            let status = self.cluster.block_on_interruptible(async {
                if let Some(checkpoints) = &self.checkpoints {
                    // A warm start that is refused must not take the location from its writer.
                    self.resume(&checkpoints.to, |_| false).await?;
                }
                status::fetch(coordinators, &self.name).await
            })?;
            if warm_start.is_done(&self.name, status.as_ref())? {
                tracing::info!(source = warm_start.source, "the job has finished its warm start");
                return Ok(None);
            }
        }
        let source = self.cluster.saved_model(&warm_start.source)?;
        if source.is_job(&self.name) {
            return Err(Error::usage(format!(
                "job {:?} cannot be warm-started from itself; choose another job name, or name one \
                 of its checkpoints as the source",
                self.name
            )));
        }
        if let Some((model, variables)) = &warm_start.expected {
            Plan::new(warm_start, &source, model, variables)?;
        }
        self.seed_if_new = source.seed();
        // The marks of a shard are valid only for the same keys.
        if let Some((_, manifest)) = source.checkpoint() {
            self.shards_if_new = manifest.job.shards;
            if let Some(shards) = self.shards.filter(|&shards| shards != manifest.job.shards) {
                // If steps would be repeated, every worker fails here, while the old job is intact.
                Positions::read(&self.cluster, &source, shards)?;
            }
        }
        if let Some(requested) = requested_seed.filter(|&seed| seed != source.seed()) {
            tracing::warn!(
                "job {:?} takes the seed {} of {} in place of {requested}, because the keys \
                 without a row must keep their values; omit the seed",
                self.name,
                source.seed(),
                source.name()
            );
        }
        // Only the chief replaces a job, and whichever worker copies verifies the source again.
        if self.worker == 0 && (self.start_over || source.pinned().is_none()) {
            source.verify()?;
        }
        if source.pinned().is_none() {
            return Ok(None);
        }
        source.protect()?;
        Ok(Some(source))
    }
}

/// This process's part in the warm start of a job, which another process may have asked for.
pub(crate) struct WarmStarter {
    connection: Connection,
    options: Option<WarmStart>,
    /// Protects the checkpoint of the warm start until it is copied.
    pinned_source: Mutex<Option<SavedModel>>,
    alignment: Mutex<Alignment>,
}

impl WarmStarter {
    /// Marks a new job as waiting for the warm start in `options`, before it has any variables.
    pub(super) fn announce(
        connection: Connection,
        options: Option<WarmStart>,
        source: Option<SavedModel>,
    ) -> Result<Self> {
        if let Some(options) = &options {
            let pinned = source.as_ref().and_then(SavedModel::pinned);
            let parts = pinned.as_ref().map_or(1, |pinned| pinned.parts);
            let definition = serde_json::json!(options.definition(pinned)).to_string();
            connection.declare(Work::WarmStart, parts, definition)?;
            // The job may have had weights, or another worker's warm start.
            options.is_done(&connection.job_name(), Some(&connection.status()?))?;
        }
        let pinned_source = Mutex::new(source);
        Ok(Self { connection, options, pinned_source, alignment: Mutex::default() })
    }

    /// Returns the source that this process has named.
    pub(crate) fn source(&self) -> Option<&str> {
        self.options.as_ref().map(|options| options.source.as_str())
    }

    /// Describes the source, if this process has yet to copy from it.
    pub(crate) fn source_layout(&self) -> Result<SourceLayout> {
        let Some(own) = &self.options else { return Ok(SourceLayout::default()) };
        let Some((definition, false)) = warm_start(&self.connection.claims()?)? else {
            return Ok(SourceLayout::default());
        };
        let mut layout = own.open(&self.connection, definition.pinned.as_ref())?.layout()?;
        for (name, (_, _, values)) in &mut layout.dense {
            values.take_if(|_| !own.selects(name));
        }
        Ok(layout)
    }

    pub(crate) fn set_alignment(&self, alignment: Alignment) {
        *self.alignment.lock() = alignment;
    }

    /// See [`Job::finish_warm_start`](crate::Job::finish_warm_start).
    pub(crate) fn finish(&self, variables: &Variables, model: &ModelRecord) -> Result<()> {
        let _protected = self.pinned_source.lock().take();
        let Some((definition, false)) = warm_start(&self.connection.claims()?)? else {
            return Ok(());
        };
        let Some(own) = &self.options else {
            return self.connection.wait_for(Work::WarmStart, UNCLAIMED_TIMEOUT);
        };
        let mut opened = None;
        self.connection.carry_out(Work::WarmStart, |part, report| {
            let copier = match &mut opened {
                Some(copier) => copier,
                none => {
                    let (connection, pinned) = (&self.connection, definition.pinned.as_ref());
                    let mut source = own.open(connection, pinned)?;
                    source.lift(&self.alignment.lock());
                    none.insert(Copier::new(connection, variables, model, own, source, pinned)?)
                }
            };
            copier.copy(part, report)
        })?;
        opened.map_or(Ok(()), |copier| copier.log())
    }

    /// Returns true if the job has a warm start. A stop signal does not interrupt this.
    pub(crate) fn is_warm_started(&self) -> Result<bool> {
        let name = self.connection.job_name();
        let cluster = self.connection.cluster();
        let status = cluster.block_on(status::fetch(cluster.coordinators(), &name))??;
        Ok(status::claims(&status.unwrap_or_default())?.get(&Work::WarmStart).is_some())
    }
}
