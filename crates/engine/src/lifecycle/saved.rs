//! Reads the variables of a model from a running job, a checkpoint or an export.

mod lift;
mod locate;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use downpour_checkpoint::chain::{ChainReader, Rows};
use downpour_checkpoint::head::ShardHeader;
use downpour_checkpoint::layout::Scope;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::reference::Reference;
use downpour_checkpoint::repository::Repository;
use downpour_client::{Page, Session};
use downpour_core::id::ShardId;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::{DenseSpec, Shape, Variable, VariableSpec};
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_core::protocol::marks::{Marks, RunMarks};
use downpour_model::ModelSpec;
use downpour_model::claims::PinnedSource;
use downpour_model::export::{Export, FrozenBy};
use downpour_model::inherited::InheritedMeaning;

use crate::connection::{CLOSE_TIMEOUT, Cluster};
use crate::{Error, Result};
use lift::Lift;
pub(super) use lift::is_averaged;
pub use lift::{Alignment, DenseLayout, SourceLayout};

/// Approximate number of floats in a page of an export's table.
const PAGE_FLOATS: usize = 1 << 18;
/// The least that is worth a part of its own, when workers divide a checkpoint.
const PART_BYTES: u64 = 4 << 20;
const PARTS_MAX: u64 = 1024;

/// The kind and size of a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VariableShape {
    /// A table with this many floats per row.
    Table(u32),
    /// A dense tensor of this shape.
    Dense(Vec<u64>),
}

impl From<&Shape> for VariableShape {
    fn from(shape: &Shape) -> Self {
        match shape {
            Shape::Table(table) => Self::Table(table.dim),
            Shape::Dense(dense) => Self::Dense(dense.shape.clone()),
        }
    }
}

impl fmt::Display for VariableShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(dim) => write!(f, "rows of {dim} floats"),
            Self::Dense(shape) => write!(f, "shape {shape:?}"),
        }
    }
}

/// A variable of a [`SavedModel`].
#[derive(Clone, Debug, PartialEq)]
pub struct SavedVariable {
    /// The variable's kind and size.
    pub shape: VariableShape,
    /// The optimizer whose state is stored. An export has none.
    pub optimizer: Option<OptimizerSpec>,
    /// Who froze the variable, if it is frozen.
    pub frozen: Option<FrozenBy>,
    /// For a table, the values of the keys that have no row.
    pub init: Option<Init>,
}

/// Some rows of a table, or an entire dense variable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Piece {
    /// The keys of the rows. A dense variable is one row, with key 0.
    pub keys: Vec<u64>,
    /// For each row, its weights and then the slots of its optimizer state, if any.
    pub values: Vec<f32>,
    /// If `values` has the state of [`SavedVariable::optimizer`], the number of updates behind it.
    pub steps: Option<u64>,
    /// The keys of the rows that were imported.
    pub imported: Vec<u64>,
}

impl Piece {
    /// Drops the optimizer state, given the number of weights per row.
    #[must_use]
    pub fn without_state(self, weights: usize) -> Self {
        let rows = self.values.chunks((self.values.len() / self.keys.len().max(1)).max(1));
        let mut values = Vec::with_capacity(self.values.len().min(self.keys.len() * weights));
        rows.for_each(|row| values.extend_from_slice(&row[..weights.min(row.len())]));
        Self { values, steps: None, ..self }
    }

    /// Splits the rows into the imported ones and the others, and leaves out an empty part.
    pub(super) fn split_imported(mut self) -> Vec<Self> {
        if self.imported.is_empty() || self.imported.len() == self.keys.len() {
            return vec![self];
        }
        self.imported.sort_unstable();
        let mut trained = Self { steps: self.steps, ..Self::default() };
        let mut imported = Self { imported: self.imported, ..trained.clone() };
        let width = (self.values.len() / self.keys.len().max(1)).max(1);
        for (key, row) in self.keys.iter().zip(self.values.chunks(width)) {
            let is_imported = imported.imported.binary_search(key).is_ok();
            let part = if is_imported { &mut imported } else { &mut trained };
            part.keys.push(*key);
            part.values.extend(row);
        }
        vec![imported, trained]
    }
}

impl From<Page> for Piece {
    fn from(Page { keys, values, steps, imported }: Page) -> Self {
        Self { keys, values, steps: Some(steps), imported }
    }
}

/// A model in a running job, a checkpoint or an export. Opened by [`Cluster::saved_model`].
pub struct SavedModel {
    cluster: Cluster,
    name: String,
    model: ModelSpec,
    /// What the model's own warm start has copied before it had a schema.
    pub(super) inherited: Option<InheritedMeaning>,
    variables: BTreeMap<String, SavedVariable>,
    storage: Storage,
    /// The variables as they are stored, before any of the `lifts`.
    stored: BTreeMap<String, SavedVariable>,
    lifts: BTreeMap<String, Lift>,
    /// See [`Alignment::schema`].
    pub(super) aligned_to: Option<downpour_features::Schema>,
    /// Protects a checkpoint from the first read on.
    reference: OnceLock<Reference>,
}

enum Storage {
    Job(Session),
    /// The checkpoint is the last of the chain.
    Checkpoint(Repository, Arc<[Manifest]>),
    Export(Box<Export>),
}

impl SavedModel {
    /// Returns a description of the source for messages, such as `job "ctr"`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the model's name, options and schema, as far as they are stored.
    #[must_use]
    pub fn model(&self) -> &ModelSpec {
        &self.model
    }

    /// Returns the variables by name.
    #[must_use]
    pub fn variables(&self) -> &BTreeMap<String, SavedVariable> {
        &self.variables
    }

    /// Returns the seed that gives the keys without a row their values.
    #[must_use]
    pub fn seed(&self) -> u64 {
        match &self.storage {
            Storage::Job(session) => session.state().view.spec.seed,
            Storage::Checkpoint(_, chain) => chain.last().map_or(0, |manifest| manifest.job.seed),
            Storage::Export(export) => export.features().seed,
        }
    }

    pub(super) fn is_job(&self, name: &str) -> bool {
        matches!(&self.storage, Storage::Job(session) if session.state().view.spec.name == name)
    }

    /// Keeps retention from deleting a checkpoint while this value lives.
    pub(super) fn protect(&self) -> Result<()> {
        if let Storage::Checkpoint(repository, chain) = &self.storage
            && let (Some(manifest), None) = (chain.last(), self.reference.get())
        {
            _ = self
                .reference
                .set(self.cluster.block_on_interruptible(repository.protect(manifest))?);
        }
        Ok(())
    }

    /// Fails if the model is an export with a damaged table. This reads all of the export.
    pub(super) fn verify(&self) -> Result<()> {
        let Storage::Export(export) = &self.storage else { return Ok(()) };
        for part in 0..export.parts() {
            export.verify_part(part)?;
            // Tables in a bucket are verified as they are downloaded.
            export.part(part)?;
        }
        Ok(())
    }

    /// Identifies this version of the model, if it is large enough to be read in parts.
    pub(super) fn pinned(&self) -> Option<PinnedSource> {
        let (location, checkpoint, parts) = match &self.storage {
            Storage::Job(_) => return None,
            Storage::Checkpoint(repository, chain) => {
                let Manifest { job, checkpoint, .. } = chain.last()?;
                let directory = repository.object(&job.name, checkpoint, "").ok()?;
                let location = repository.store().full_name(directory.trim_end_matches('/'));
                let parts =
                    (repository.chain_bytes(chain).ok()? / PART_BYTES).min(job.shards.into());
                (location, checkpoint.to_string(), parts)
            }
            Storage::Export(export) => {
                (export.name().into(), export.features().checkpoint.clone(), export.parts() as u64)
            }
        };
        // The dense variables are one more part.
        (parts > 1).then(|| PinnedSource {
            location,
            checkpoint,
            parts: parts.min(PARTS_MAX) as u32 + 1,
        })
    }

    /// Returns the checkpoint, if the model is one.
    pub(super) fn checkpoint(&self) -> Option<(&Repository, &Manifest)> {
        let Storage::Checkpoint(repository, chain) = &self.storage else { return None };
        Some((repository, chain.last()?))
    }

    /// Returns the marks of each shard of a checkpoint. Other models have none.
    pub(super) fn marks(&self) -> Result<Vec<Marks>> {
        let Storage::Checkpoint(repository, chain) = &self.storage else { return Ok(Vec::new()) };
        self.protect()?;
        let read = |shard| {
            let mut reader = ChainReader::new(repository, chain, ShardId(shard), Scope::Weights)?;
            self.cluster.block_on_interruptible(reader.open_next())?;
            let stored = reader.file().into_iter().flat_map(|file| &file.header().metadata.marks);
            let runs: std::result::Result<_, _> = stored.cloned().map(RunMarks::try_from).collect();
            Ok(Marks(runs.map_err(downpour_client::Error::from)?))
        };
        (0..chain.last().map_or(0, |manifest| manifest.job.shards)).map(read).collect()
    }

    /// Passes the contents of the variables that `wanted` accepts to `each`, with their names.
    ///
    /// Each row is passed once, in pieces of about 1 MiB. Only the dense variables, and the keys of
    /// one shard of a checkpoint, are held in memory. A job that is training is read as it changes.
    ///
    /// # Errors
    /// Fails if the source cannot be read or is damaged, a dense variable has no values, or `each`
    /// fails.
    pub fn read(
        &self,
        wanted: impl Fn(&str) -> bool,
        each: impl FnMut(&str, Piece) -> Result<()>,
    ) -> Result<()> {
        self.read_part((0, 1), wanted, each)
    }

    fn read_stored_part(
        &self,
        (part, parts): (u32, u32),
        wanted: impl Fn(&str) -> bool,
        mut each: impl FnMut(&str, Piece) -> Result<()>,
    ) -> Result<()> {
        let is_dense = |name: &str| {
            self.stored
                .get(name)
                .is_some_and(|saved| matches!(saved.shape, VariableShape::Dense(_)))
        };
        let wanted = |name: &str| wanted(name) && (parts == 1 || is_dense(name) == (part == 0));
        let share = |files: usize| match (part as usize, parts as usize - 1) {
            (_, 0) => 0..files,
            (part, parts) => part.saturating_sub(1) * files / parts..part * files / parts,
        };
        let mut dense: BTreeMap<String, Blocks> = BTreeMap::new();
        let mut add = |spec: &VariableSpec, piece: Piece| {
            // The optimizer may have changed while the source was being written or read.
            let listed = self.stored.get(&spec.name).and_then(|variable| variable.optimizer);
            let has_state = listed.is_some_and(|listed| same_state(&listed, &spec.optimizer));
            match &spec.shape {
                Shape::Table(_) if has_state => each(&spec.name, piece),
                Shape::Table(table) => each(&spec.name, piece.without_state(table.dim as usize)),
                Shape::Dense(shape) => {
                    dense.entry(spec.name.clone()).or_default().add(
                        shape,
                        &spec.optimizer,
                        has_state,
                        &piece,
                    );
                    Ok(())
                }
            }
        };
        let variables = match &self.storage {
            Storage::Export(export) => {
                if part == 0 {
                    for (name, tensor) in
                        export.dense()?.into_iter().filter(|(name, _)| wanted(name))
                    {
                        each(
                            &name,
                            Piece { keys: vec![0], values: tensor.values, ..Piece::default() },
                        )?;
                    }
                }
                return share(export.parts())
                    .try_for_each(|file| read_export(export, file, wanted, &mut each));
            }
            Storage::Checkpoint(repository, chain) => {
                let Some(manifest) = chain.last() else { return Ok(()) };
                self.protect()?;
                let shards = manifest.job.shards as usize;
                let is_dense_part = part == 0 && parts > 1;
                let files = if is_dense_part {
                    (0..shards, Scope::Dense)
                } else {
                    (share(shards), Scope::All)
                };
                self.read_checkpoint(repository, chain, files, wanted, &mut add)?;
                manifest.variables.clone()
            }
            Storage::Job(session) => {
                let variables = session.state().view.variables.clone();
                for Variable { id, spec, .. } in
                    variables.iter().filter(|variable| wanted(&variable.spec.name))
                {
                    let mut scan = session.scan(*id);
                    while let Some(page) = self.cluster.block_on_interruptible(scan.next())? {
                        add(spec, page.into())?;
                    }
                }
                variables
            }
        };
        for Variable { spec, .. } in variables.iter().filter(|variable| wanted(&variable.spec.name))
        {
            let Shape::Dense(shape) = &spec.shape else { continue };
            let piece =
                dense.remove(&spec.name).unwrap_or_default().join(shape).ok_or_else(|| {
                    Error::usage(format!(
                        "{}: variable {:?} has no values yet",
                        self.name, spec.name
                    ))
                })?;
            each(&spec.name, piece)?;
        }
        Ok(())
    }

    fn read_checkpoint(
        &self,
        repository: &Repository,
        chain: &Arc<[Manifest]>,
        (shards, scope): (Range<usize>, Scope),
        wanted: impl Fn(&str) -> bool,
        mut add: impl FnMut(&VariableSpec, Piece) -> Result<()>,
    ) -> Result<()> {
        for shard in shards {
            let mut reader = ChainReader::new(repository, chain, ShardId(shard as u32), scope)?;
            while self.cluster.block_on_interruptible(reader.open_next())? {
                while let Some(rows) = reader.next_rows()? {
                    let piece = reader.file().and_then(|file| piece(file.header(), &rows, &wanted));
                    if let Some((spec, piece)) = piece {
                        add(spec, piece)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Converts rows of the file with this `header`, if their variable is wanted. The variable is as
/// that file defines it, because its optimizer may have changed since.
fn piece<'a>(
    header: &'a ShardHeader,
    rows: &Rows,
    wanted: impl Fn(&str) -> bool,
) -> Option<(&'a VariableSpec, Piece)> {
    let mut variables = header.variables().iter().zip(&header.metadata.variables);
    let (Variable { spec, .. }, stored) = variables
        .find(|(variable, _)| variable.id == rows.variable && wanted(&variable.spec.name))?;
    let count_bytes = usize::from(spec.storage().counts_updates()) * FLOAT_BYTES;
    let mut piece = Piece {
        steps: Some(stored.steps),
        imported: rows.imported().collect(),
        ..Piece::default()
    };
    for (key, row) in rows.iter() {
        piece.keys.push(key);
        piece.values.extend(floats(&row[..row.len() - count_bytes]));
    }
    Some((spec, piece))
}

fn read_export(
    export: &Export,
    part: usize,
    wanted: impl Fn(&str) -> bool,
    mut each: impl FnMut(&str, Piece) -> Result<()>,
) -> Result<()> {
    export.verify_part(part)?;
    let mut imported = export.imported()?;
    let tables = export.features().tables.iter().zip(export.part(part)?);
    for ((name, info), table) in tables.filter(|((name, _), _)| wanted(name)) {
        let imported = imported.remove(name).unwrap_or_default();
        table.read_ahead();
        let page_rows = PAGE_FLOATS.div_ceil(info.dim);
        for (page, keys) in table.keys().chunks(page_rows).enumerate() {
            let mut values = vec![0.0; keys.len() * info.dim];
            for (index, row) in (page * page_rows..).zip(values.chunks_exact_mut(info.dim)) {
                table.read(index, row);
            }
            let is_imported = |key: &u64| imported.binary_search(key).is_ok();
            let imported = keys.iter().copied().filter(is_imported).collect();
            each(name, Piece { keys: keys.into(), values, steps: None, imported })?;
        }
    }
    Ok(())
}

impl Drop for SavedModel {
    fn drop(&mut self) {
        if let Some(reference) = self.reference.take() {
            _ = self.cluster.block_on(reference.release());
        }
        if let Storage::Job(session) = &self.storage {
            // If this fails, the session expires because it is no longer renewed.
            _ = self
                .cluster
                .block_on(async { tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await });
        }
    }
}

/// Returns true if one optimizer can continue from the other's state.
pub(super) fn same_state(one: &OptimizerSpec, other: &OptimizerSpec) -> bool {
    std::mem::discriminant(&one.rule) == std::mem::discriminant(&other.rule)
        && one.slots().len() == other.slots().len()
}

/// The blocks of a dense variable that have been read so far.
#[derive(Default)]
struct Blocks {
    /// The weights and any optimizer slots of each block.
    floats: BTreeMap<u32, Vec<f32>>,
    steps: u64,
}

impl Blocks {
    fn add(
        &mut self,
        shape: &DenseSpec,
        optimizer: &OptimizerSpec,
        has_state: bool,
        piece: &Piece,
    ) {
        let stored = |weights| weights + optimizer.state_width(weights);
        let blocks = piece.values.chunks(stored(shape.block_floats as usize));
        for (block, floats) in piece.keys.iter().map(|&block| block as u32).zip(blocks) {
            let kept = if has_state { floats.len() } else { shape.block_len(block) };
            self.floats.insert(block, floats.iter().take(kept).copied().collect());
        }
        self.steps = self.steps.max(piece.steps.unwrap_or(0));
    }

    /// Joins the blocks' weights, and then each of their slots. Returns `None` if one is missing.
    fn join(self, shape: &DenseSpec) -> Option<Piece> {
        if !self.floats.keys().copied().eq(0..shape.blocks()) {
            return None;
        }
        let parts =
            || self.floats.iter().map(|(&block, floats)| floats.chunks(shape.block_len(block)));
        let count = parts().map(|parts| parts.len()).min()?;
        let values = (0..count).flat_map(|part| parts().filter_map(move |mut all| all.nth(part)));
        Some(Piece {
            keys: vec![0],
            values: values.flatten().copied().collect(),
            steps: (count > 1).then_some(self.steps),
            imported: Vec::new(),
        })
    }
}
