//! Gives the dense variables of a checkpoint the layout of today's model.
//!
//! Only the model knows how its layers have changed, so this step cannot run while reading. It adds
//! an incremental checkpoint with the changed variables, and copies no rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::{
    BLOCK_FLOATS_DEFAULT, DenseSpec, Shape, Variable, VariableSpec, dense_blocks_on,
};
use downpour_core::model::tensor_bytes::floats;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_proto::v1::{self, snapshot_chunk::Chunk};

use crate::chain::{ChainReader, Rows};
use crate::head::ShardHeader;
use crate::layout::Scope;
use crate::manifest::{CHAIN_MAX, GRAPH_PROPERTY, Manifest, ShardEntry, WITHDRAWN};
use crate::name::CheckpointName;
use crate::repository::Repository;
use crate::write::ShardFile;
use crate::{Error, Malformed};

/// A dense variable that gets another shape, or that is new.
#[derive(Clone, Debug)]
pub struct DenseChange {
    /// The variable's name.
    pub name: String,
    /// Its new shape.
    pub shape: Vec<u64>,
    /// Its new rule, which a new variable must have. Default: it keeps its rule.
    pub optimizer: Option<OptimizerSpec>,
    /// For each element, the index of the old one whose value and optimizer state it takes.
    pub sources: Vec<Option<usize>>,
    /// The value of each element that has no source. Its optimizer state is the initial one.
    pub initial: Vec<f32>,
}

/// The weights of a dense variable, and then each slot of its optimizer state.
type Columns = Vec<Vec<f32>>;

impl Repository {
    /// Writes a checkpoint that is `base` with `changes`, and returns its name. The caller's job
    /// must own the location and have the model of `base`, and restores the result next.
    ///
    /// The result depends only on the arguments, so all workers of a job may call this at once.
    ///
    /// # Errors
    /// Fails if a change does not fit `base`, or if the store does.
    pub async fn relayout(
        &self,
        job: &str,
        base: &CheckpointName,
        changes: &[DenseChange],
    ) -> Result<CheckpointName, Error> {
        let chain = Box::pin(self.base(job, base)).await?;
        // Early stopping may return to its best model, so that needs the new layout too.
        let best = chain.last().and_then(Manifest::best).filter(|best| best != base);
        let best = match best {
            Some(best) => match Box::pin(self.base(job, &best)).await {
                Err(error) if error.is_damage() => None,
                found => Some(Box::pin(self.write_relayout(found?, changes, None)).await?),
            },
            None => None,
        };
        Box::pin(self.write_relayout(chain, changes, best)).await
    }

    /// The result sorts after `best`. Without that, it is its own best model if its base is.
    async fn write_relayout(
        &self,
        chain: Vec<Manifest>,
        changes: &[DenseChange],
        best: Option<CheckpointName>,
    ) -> Result<CheckpointName, Error> {
        let chain: Arc<[Manifest]> = chain.into();
        let base = chain.last().ok_or_else(|| Error::Missing("checkpoint".into()))?;
        let job = &base.job.name;
        let unfit = |bad: Malformed| bad.intact().in_object(base.checkpoint.to_string());
        let shards = BTreeSet::from_iter((0..base.job.shards).map(ShardId));
        let headers = self.headers(&chain, &shards).await?;
        if chain.len() > CHAIN_MAX || headers.iter().any(|one| one.variables() != base.variables) {
            let problem = "cannot be the base of another one; save the job, and try again";
            return Err(unfit(Malformed::new("checkpoint", problem)));
        }
        let mut manifest = base.clone();
        let mut values = BTreeMap::new();
        let old = self.dense_columns(&chain).await?;
        for change in changes {
            let (id, columns) = change.apply(&mut manifest, &old).map_err(unfit)?;
            values.insert(id, columns);
        }
        let mut files = Vec::new();
        let mut nonce = crc32fast::Hasher::new();
        for header in &headers {
            let file = shard_file(header, &manifest.variables, &values).map_err(unfit)?;
            nonce.update(&file.content);
            files.push(file);
        }

        let ownership = self.newest_ownership(job).await?;
        let names_from_ms = ownership.as_ref().map_or(0, |ownership| ownership.names_from_ms);
        let after_best_ms = best.as_ref().and_then(CheckpointName::unix_ms).map_or(0, |ms| ms + 1);
        manifest.created_ms = (base.created_ms + 1).max(names_from_ms).max(after_best_ms);
        manifest.checkpoint = CheckpointName::at(manifest.created_ms, nonce.finalize());
        manifest.writer_epoch = ownership.map_or(base.writer_epoch, |ownership| ownership.epoch);
        manifest.chain.push(base.checkpoint.clone());
        // The stored network takes the old weights.
        manifest.properties.insert(GRAPH_PROPERTY.into(), WITHDRAWN.into());
        let is_best = base.best().as_ref() == Some(&base.checkpoint);
        if let Some(best) = best.or_else(|| is_best.then(|| manifest.checkpoint.clone())) {
            set_best(&mut manifest, &best).map_err(unfit)?;
        }
        for ((shard, file), entry) in shards.into_iter().zip(files).zip(&mut manifest.files) {
            let crc32 = crc32fast::hash(&file.content);
            *entry = ShardEntry { attempt: 1, crc32, ..file.entry };
            allow_copy(self.create_file(job, &manifest.checkpoint, shard, 1, file).await)?;
        }
        allow_copy(Box::pin(self.create_manifest(&manifest)).await)?;
        Ok(manifest.checkpoint)
    }

    /// Reads the initialized dense variables of the last checkpoint of `chain`.
    async fn dense_columns(
        &self,
        chain: &Arc<[Manifest]>,
    ) -> Result<BTreeMap<VariableId, Columns>, Error> {
        let mut blocks = BTreeMap::new();
        let Some(manifest) = chain.last() else { return Ok(BTreeMap::new()) };
        for shard in (0..manifest.job.shards).map(ShardId) {
            let add = |blocks: &mut BTreeMap<_, Vec<f32>>, rows: Rows| {
                let own =
                    rows.iter().map(|(id, bytes)| ((rows.variable, id), floats(bytes).collect()));
                blocks.extend(own);
                Ok::<_, Error>(())
            };
            blocks = ChainReader::new(self, chain, shard, Scope::Dense)?.fold(blocks, add).await?;
        }
        let mut variables = BTreeMap::<VariableId, Columns>::new();
        for ((id, _), block) in blocks {
            let Some(variable) = manifest.variables.iter().find(|one| one.id == id) else {
                continue;
            };
            let count = 1 + variable.spec.optimizer.slots().len();
            let columns = variables.entry(id).or_insert_with(|| vec![Vec::new(); count]);
            for (column, part) in columns.iter_mut().zip(block.chunks(block.len().div_ceil(count)))
            {
                column.extend_from_slice(part);
            }
        }
        Ok(variables)
    }
}

/// Accepts that another worker has written the same file.
fn allow_copy<T>(written: Result<T, Error>) -> Result<(), Error> {
    match written {
        Ok(_) | Err(Error::Exists(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

fn set_best(manifest: &mut Manifest, best: &CheckpointName) -> Result<(), Malformed> {
    let Some(queue) = &mut manifest.task_queue else { return Ok(()) };
    let mut record = v1::TaskQueueRecord::from(&*queue);
    if let Some(named) = record.validation.as_mut().and_then(|own| own.best.as_mut()) {
        named.checkpoint = best.to_string();
    }
    *queue = TaskQueue::try_from(record)?;
    Ok(())
}

impl DenseChange {
    /// Returns the new weights, and then each slot of the state of `optimizer`. `old` has the
    /// earlier weights, and the slots that are to be kept.
    ///
    /// # Errors
    /// Fails if the change does not fit its shape or `old`.
    pub fn columns(
        &self,
        old: &[&[f32]],
        optimizer: Option<&OptimizerSpec>,
    ) -> Result<Vec<Vec<f32>>, Malformed> {
        let unfit = |problem: &str| Malformed::new(&self.name, problem);
        let length = self.shape.iter().product::<u64>() as usize;
        if [self.sources.len(), self.initial.len()] != [length; 2] {
            return Err(unfit("has another number of values than its shape"));
        }
        let mut columns = vec![self.initial.clone()];
        if let Some(optimizer) = optimizer {
            let mut slot = vec![0.0; length];
            optimizer.init_state(&mut slot);
            columns.resize(1 + optimizer.slots().len(), slot);
        }
        for (index, column) in columns.iter_mut().enumerate().take(old.len().max(1)) {
            for (value, source) in column.iter_mut().zip(&self.sources) {
                let Some(source) = *source else { continue };
                let found = old.get(index).and_then(|before| before.get(source));
                *value = *found.ok_or_else(|| unfit("has fewer stored values than it needs"))?;
            }
        }
        Ok(columns)
    }

    /// Changes the variable's definition in `manifest`, and returns its ID and its new values.
    fn apply(
        &self,
        manifest: &mut Manifest,
        old: &BTreeMap<VariableId, Columns>,
    ) -> Result<(VariableId, Columns), Malformed> {
        let unfit = |problem: &str| Malformed::new(&self.name, problem);
        let known = manifest.variables.iter().find(|variable| variable.spec.name == self.name);
        let optimizer = self.optimizer.or_else(|| known.map(|known| known.spec.optimizer));
        let optimizer = optimizer.ok_or_else(|| unfit("is not in the checkpoint"))?;
        let shape = self.shape.clone();
        let dense = DenseSpec { shape, block_floats: BLOCK_FLOATS_DEFAULT, striped: true };
        let spec = VariableSpec { name: self.name.clone(), optimizer, shape: Shape::Dense(dense) };
        spec.validate()?;

        let new_id = VariableId(manifest.variables.len() as u32 + 1);
        let id = known.map_or(new_id, |known| known.id);
        let keeps_state = known.is_some_and(|old| old.spec.optimizer.shares_state_with(&optimizer));
        let before = old.get(&id).into_iter().flatten().map(Vec::as_slice);
        let before = Vec::from_iter(before.take(if keeps_state { usize::MAX } else { 1 }));
        let columns = self.columns(&before, Some(&optimizer))?;

        let mut history = known.map(|known| known.history).unwrap_or_default();
        if known.is_none() {
            manifest.variables.push(Variable { id, spec, history });
            manifest.initialized.push(id);
            return Ok((id, columns));
        }
        // A loader takes this for a sign that the file has all blocks of the variable.
        history.revision += 1;
        history.reset_revision = history.revision;
        history.declared.take_if(|_| self.optimizer.is_some());
        manifest.variables[id.0 as usize - 1] = Variable { id, spec, history };
        Ok((id, columns))
    }
}

/// Builds the file that follows the one of `header`, with the shard's blocks of `values`.
fn shard_file(
    header: &ShardHeader,
    variables: &[Variable],
    values: &BTreeMap<VariableId, Columns>,
) -> Result<ShardFile, Malformed> {
    let mut metadata = header.metadata.clone();
    metadata.newer_than = metadata.lsn;
    metadata.lsn += 1;
    metadata.variables.resize_with(variables.len(), Default::default);
    for (saved, variable) in metadata.variables.iter_mut().zip(variables) {
        saved.variable = Some(variable.into());
        saved.table.iter_mut().for_each(|table| table.removed = 0);
    }
    let lsn = metadata.lsn;
    let sessions = v1::SnapshotSessions { sessions: header.sessions.clone(), ..Default::default() };
    let mut pieces = vec![Chunk::Metadata(metadata), Chunk::Sessions(sessions)];
    let mut blocks = 0;
    for variable in variables {
        let Some(columns) = values.get(&variable.id) else { continue };
        let Shape::Dense(dense) = &variable.spec.shape else { continue };
        for block in dense_blocks_on(&variable.spec, header.owner.shard, header.owner.shards) {
            let start = block as usize * dense.block_floats as usize;
            let own = columns.iter().flat_map(|column| &column[start..][..dense.block_len(block)]);
            pieces.push(Chunk::Blocks(v1::SnapshotBlocks {
                variable: variable.id.0,
                blocks: vec![block],
                lsns: vec![lsn],
                floats: own.flat_map(|value| value.to_le_bytes()).collect(),
            }));
            blocks += 1;
        }
    }
    pieces.push(Chunk::End(v1::SnapshotEnd { rows: 0, blocks }));
    ShardFile::new(header.owner.clone(), &pieces)
}
