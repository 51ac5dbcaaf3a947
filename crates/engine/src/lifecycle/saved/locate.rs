//! Finds the job, checkpoint or export that a source names.

use std::collections::BTreeMap;
use std::path::Path;

use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_client::{Job, Session, SessionKind, SessionOptions};
use downpour_core::model::spec::{Shape, Variable};
use downpour_model::claims::require_finished;
use downpour_model::export::{Export, FrozenBy};
use downpour_model::properties::{DESCRIPTION, INHERITED_MEANING, PropertyMap};
use downpour_proto::v1;

use super::{SavedModel, SavedVariable, Storage, VariableShape};
use crate::connection::{Cluster, status};
use crate::lifecycle::temporary;
use crate::{Error, Result};

impl Cluster {
    /// Opens a model for reading. `source` is one of:
    ///
    /// - `LOCATION/JOB/CHECKPOINT`, where `LOCATION` is a directory or `s3://bucket/prefix`.
    ///   This process must be able to read it.
    /// - `LOCATION/JOB`, or `LOCATION` if it holds one job, for the latest approved checkpoint.
    /// - `LOCATION/JOB/best` for the checkpoint with the best validation score.
    /// - The location of an export.
    /// - `job:NAME`, or `NAME` if it is none of the above, for a job in this cluster.
    ///
    /// # Errors
    /// Fails if there is no such model, or it cannot be read.
    pub fn saved_model(&self, source: &str) -> Result<SavedModel> {
        // An invalid location is the caller's mistake, and not a damaged export.
        temporary::parse_location(source)?;
        if let Some(export) = Export::find(source)? {
            return self.exported(export);
        }
        self.block_on_interruptible(async {
            // `best` is not a directory, but the name of a checkpoint that a manifest records.
            let listed = temporary::parse_location(source.strip_suffix("/best").unwrap_or(source));
            let is_location = Location::is_uri(source)
                || listed.is_ok_and(|listed| listed.directory().is_some_and(Path::is_dir));
            if is_location && let Some(found) = self.checkpointed(source).await? {
                return Ok(found);
            }
            self.running(source.strip_prefix("job:").unwrap_or(source)).await?.ok_or_else(|| {
                Error::usage(format!(
                    "{source:?} is not a job, a checkpoint or an export; see `psctl job list` and \
                     `psctl checkpoint list`"
                ))
            })
        })
    }

    async fn running(&self, job: &str) -> Result<Option<SavedModel>> {
        let Some(status) = status::fetch(self.coordinators(), job).await? else { return Ok(None) };
        let name = format!("job {job:?}");
        require_finished(&name, &status::claims(&status)?)?;
        let options =
            SessionOptions { kind: SessionKind::Evaluator, ..SessionOptions::worker("reader") };
        let session =
            Session::open(self.coordinators(), &Job::Existing(job.into()), options).await?;
        let variables = listed(&session.state().view.variables);
        self.saved(name, &status.properties, variables, Storage::Job(session)).map(Some)
    }

    async fn checkpointed(&self, source: &str) -> Result<Option<SavedModel>> {
        let (uri, found) = temporary::find(source, "").await?;
        let v1::RestoreJobRequest { uri: location, job, checkpoint, .. } = match found.as_slice() {
            // A listing shows whether the cause is a missing directory or a lack of access.
            [] => return Ok(Store::open(&uri, Access::Read)?.list_dirs("").await.map(|_| None)?),
            [one] => one,
            several => {
                let jobs: Vec<&str> = several.iter().map(|one| one.job.as_str()).collect();
                return Err(Error::usage(format!(
                    "{uri} has checkpoints of several jobs ({}); name one, as in {uri}/{}",
                    jobs.join(", "),
                    jobs[0]
                )));
            }
        };
        let repository = Repository::new(Store::open(location, Access::Read)?);
        let manifest = match CheckpointName::new(checkpoint) {
            Ok(name) => repository.manifest(job, &name).await?,
            Err(_) => repository.approved(job).await?.manifest,
        };
        let name = format!("checkpoint {} of job {job:?} in {location}", manifest.checkpoint);
        require_finished(&name, &manifest.claims)?;
        let chain = repository.chain(manifest.clone()).await?;
        repository.check_chain(&chain).await?;
        let variables = listed(&manifest.variables);
        self.saved(
            name,
            &manifest.properties,
            variables,
            Storage::Checkpoint(repository, chain.into()),
        )
        .map(Some)
    }

    fn exported(&self, export: Export) -> Result<SavedModel> {
        let mut variables = BTreeMap::new();
        let mut add = |name: String, shape, init| {
            let frozen = export.features().frozen.get(&name).copied();
            variables.insert(name, SavedVariable { shape, optimizer: None, frozen, init })
        };
        for (name, table) in &export.features().tables {
            add(name.clone(), VariableShape::Table(table.dim as u32), Some(table.init.into()));
        }
        for (name, tensor) in export.dense()? {
            add(name, VariableShape::Dense(tensor.shape), None);
        }
        Ok(SavedModel {
            cluster: self.clone(),
            name: format!("the export in {}", export.name()),
            model: export.features().model.clone(),
            inherited: export.features().inherited_meaning.clone(),
            stored: variables.clone(),
            variables,
            storage: Storage::Export(export.into()),
            lifts: BTreeMap::new(),
            aligned_to: None,
            reference: Default::default(),
        })
    }

    fn saved(
        &self,
        name: String,
        properties: &impl PropertyMap,
        variables: BTreeMap<String, SavedVariable>,
        storage: Storage,
    ) -> Result<SavedModel> {
        let model = DESCRIPTION.get(properties)?.unwrap_or_default();
        Ok(SavedModel {
            cluster: self.clone(),
            name,
            model,
            inherited: INHERITED_MEANING.get(properties)?,
            stored: variables.clone(),
            variables,
            storage,
            lifts: BTreeMap::new(),
            aligned_to: None,
            reference: Default::default(),
        })
    }
}

fn listed(variables: &[Variable]) -> BTreeMap<String, SavedVariable> {
    let listed = variables.iter().map(|variable| {
        let spec = &variable.spec;
        let init = match &spec.shape {
            Shape::Table(table) => Some(table.init),
            Shape::Dense(_) => None,
        };
        let saved = SavedVariable {
            shape: (&spec.shape).into(),
            optimizer: Some(spec.optimizer),
            frozen: FrozenBy::of(variable),
            init,
        };
        (spec.name.clone(), saved)
    });
    listed.collect()
}
