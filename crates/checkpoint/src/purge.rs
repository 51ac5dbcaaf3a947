//! Finds and removes the checkpoints that have certain keys of a table
//! (docs/internals/protocol.md 8.20).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::item_set;
use downpour_core::model::spec::{Shape, Variable};
use foldhash::HashSet;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::chain::Change;
use crate::layout::Scope;
use crate::manifest::{Manifest, ShardEntry};
use crate::name::{CheckpointName, is_shard_object};
use crate::read::ShardReader;
use crate::repository::{CONCURRENT_READS, Repository};
use crate::{Error, blocking};

/// Why a checkpoint stays although it may have the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The channel of this name serves it.
    Served(String),
    /// A program or an operator has asked for it.
    Requested,
    /// A reader protects it with this reference.
    Referenced(String),
    /// It is a base of this checkpoint, which stays.
    Base(CheckpointName),
    /// It is not older than the purge's own checkpoint, so the rows have been trained again.
    Recent,
    /// It was needed, or got more files, while it was being removed.
    Changed,
}

/// The checkpoints that may have the keys, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgePlan {
    /// Those that can go.
    pub removed: Vec<CheckpointName>,
    /// The others.
    pub kept: BTreeMap<CheckpointName, Kept>,
}

/// Tells whether the content of an attachment has one of the keys.
pub type AttachmentSearch<'a> = &'a (dyn Fn(&[u8]) -> bool + Sync);

/// A search for keys in the checkpoints of one job. It reads each checkpoint at most once.
pub struct Purge<'a> {
    repository: &'a Repository,
    job: &'a str,
    table: &'a str,
    keys: Arc<HashSet<u64>>,
    /// A property whose attachment may have keys too.
    attached: Option<(&'a str, AttachmentSearch<'a>)>,
    /// Whether a checkpoint or one of its bases has a key.
    searched: BTreeMap<CheckpointName, bool>,
}

impl<'a> Purge<'a> {
    /// Prepares to look for `keys` in a table of `job`, and in its item set.
    #[must_use]
    pub fn new(repository: &'a Repository, job: &'a str, table: &'a str, keys: &[u64]) -> Self {
        let keys = Arc::new(keys.iter().copied().collect());
        Self { repository, job, table, keys, attached: None, searched: BTreeMap::new() }
    }

    /// Also looks into the attachment of `property`.
    #[must_use]
    pub fn with_attachment(self, property: &'a str, has_keys: AttachmentSearch<'a>) -> Self {
        Self { attached: Some((property, has_keys)), ..self }
    }

    /// Returns what [`Purge::run`] will do if the job takes its checkpoint now. Changes none.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or has a checkpoint of a newer release.
    pub async fn preview(&mut self) -> Result<PurgePlan, Error> {
        Box::pin(self.plan(None)).await
    }

    /// Removes the checkpoints before `full` that have a key and that nothing needs.
    ///
    /// # Errors
    /// Fails as [`Purge::preview`] does, or if the store cannot be written.
    pub async fn run(&mut self, full: &CheckpointName) -> Result<PurgePlan, Error> {
        let Self { repository, job, .. } = *self;
        // On another machine, the location may be a directory of the same name.
        repository.manifest(job, full).await?;
        let PurgePlan { mut removed, .. } = Box::pin(self.plan(Some(full))).await?;
        let newest_first = Vec::from_iter(removed.iter().rev().cloned());
        repository.delete_all(job, &newest_first).await?;
        for name in repository.names(job).await?.iter().filter(|&name| name <= full) {
            self.remove_unlisted_files(name).await?;
        }
        // A pin, a reader or a late writer may have come since the plan.
        let PurgePlan { removed: late, mut kept } = Box::pin(self.plan(Some(full))).await?;
        kept.extend(late.into_iter().map(|name| (name, Kept::Changed)));
        removed.retain(|name| !kept.contains_key(name));
        Ok(PurgePlan { removed, kept })
    }

    async fn plan(&mut self, full: Option<&CheckpointName>) -> Result<PurgePlan, Error> {
        let found = self.search(full).await?;
        let mut reasons = Box::pin(self.reasons(full.is_none())).await?;
        for name in found.keys().filter(|&name| full.is_some_and(|full| name >= full)) {
            reasons.insert(name.clone(), Kept::Recent);
        }
        reasons.retain(|name, _| found.contains_key(name));
        for name in Vec::from_iter(reasons.keys().cloned()) {
            for base in found[&name].iter().filter(|&base| found.contains_key(base)) {
                reasons.entry(base.clone()).or_insert_with(|| Kept::Base(name.clone()));
            }
        }
        let removed = found.into_keys().filter(|name| !reasons.contains_key(name)).collect();
        Ok(PurgePlan { removed, kept: reasons })
    }

    /// Returns the checkpoints that something has named. In a preview, a channel that follows the
    /// latest one is expected to go on to the next.
    async fn reasons(&self, is_preview: bool) -> Result<BTreeMap<CheckpointName, Kept>, Error> {
        let Self { repository, job, .. } = *self;
        let mut served = Box::pin(repository.needed_by_channels(job, None)).await?;
        if is_preview && let Ok(latest) = repository.latest(job).await {
            let name = Some(latest.manifest.checkpoint);
            let channels = repository.channels(job).await?;
            if channels.values().all(|channel| channel.choice.pin() != name) {
                served.retain(|own, _| Some(own) != name.as_ref());
            }
        }
        let mut reasons = BTreeMap::new();
        let referenced = repository.referenced(job).await?;
        reasons.extend(referenced.into_iter().map(|(name, by)| (name, Kept::Referenced(by))));
        reasons.extend(
            repository.requested(job).await?.into_iter().map(|name| (name, Kept::Requested)),
        );
        reasons.extend(served.into_iter().map(|(name, channel)| (name, Kept::Served(channel))));
        Ok(reasons)
    }

    /// Returns the checkpoints that may have a key, each with its bases.
    async fn search(
        &mut self,
        full: Option<&CheckpointName>,
    ) -> Result<BTreeMap<CheckpointName, Vec<CheckpointName>>, Error> {
        let mut found = BTreeMap::new();
        for name in self.repository.names(self.job).await? {
            let manifest = match self.repository.manifest_even_if_marked(self.job, &name).await {
                Ok(manifest) => manifest,
                // Nothing tells what the files of an aborted or damaged checkpoint have.
                Err(error) if error.is_damage() => {
                    let may_be_open = full.is_some_and(|full| name > *full);
                    if !may_be_open && self.has_shard_files(&name).await? {
                        found.insert(name, Vec::new());
                    }
                    continue;
                }
                Err(error) => return Err(error),
            };
            let has_keys = match self.searched.get(&name) {
                Some(&has_keys) => has_keys,
                None => {
                    manifest.chain.iter().any(|base| found.contains_key(base))
                        || self.attachment_has_keys(&manifest).await?
                        || self.has_keys(&manifest).await?
                }
            };
            self.searched.insert(name.clone(), has_keys);
            if has_keys {
                found.insert(name, manifest.chain);
            }
        }
        Ok(found)
    }

    async fn has_shard_files(&self, name: &CheckpointName) -> Result<bool, Error> {
        let directory = self.repository.checkpoint_dir(self.job, name)?;
        let files = self.repository.store().list_sizes(&directory).await?;
        Ok(files.keys().any(|file| is_shard_object(file)))
    }

    async fn attachment_has_keys(&self, manifest: &Manifest) -> Result<bool, Error> {
        let Some((property, has_keys)) = self.attached else { return Ok(false) };
        let name = manifest.properties.get(property).and_then(|text| AttachmentName::parse(text));
        let Some(name) = name else { return Ok(false) };
        match self.repository.attachment(self.job, name).await {
            Err(error) if error.is_damage() => Ok(true),
            content => Ok(has_keys(&content?)),
        }
    }

    /// Returns true if a checkpoint's own files have a row or a removal of a key, or are damaged.
    async fn has_keys(&self, manifest: &Manifest) -> Result<bool, Error> {
        let is_searched = |variable: &&Variable| {
            let name = variable.spec.name.as_str();
            matches!(variable.spec.shape, Shape::Table(_))
                && (name == self.table || item_set::owner(name) == Some(self.table))
        };
        let tables = Vec::from_iter(manifest.variables.iter().filter(is_searched));
        let mut shards = BTreeSet::new();
        for table in &tables {
            let router = table.spec.router(manifest.job.shards);
            shards.extend(self.keys.iter().map(|&key| router.shard_of(key)));
        }
        shards
            .retain(|shard| manifest.files.get(shard.0 as usize).is_some_and(ShardEntry::has_file));
        let ids = Vec::from_iter(tables.iter().map(|table| table.id));
        let search = |shard: ShardId| {
            let (ids, keys) = (ids.clone(), Arc::clone(&self.keys));
            async move {
                let reader = self.repository.open_scope(manifest, shard, Scope::Weights).await?;
                blocking(format!("shard {shard}"), move || file_has_keys(reader, &ids, &keys)).await
            }
        };
        let searches = stream::iter(shards).map(search).buffer_unordered(CONCURRENT_READS);
        match searches.try_any(std::future::ready).await {
            Err(error) if error.is_damage() => Ok(true),
            found => found,
        }
    }

    /// Removes the files of failed attempts, and the changes beside a full file. No restore reads
    /// them, and they may have keys that the checkpoint lacks.
    async fn remove_unlisted_files(&self, name: &CheckpointName) -> Result<(), Error> {
        let files = match self.repository.manifest_even_if_marked(self.job, name).await {
            Ok(manifest) => manifest.files,
            Err(Error::Missing(_)) => Vec::new(),
            Err(error) if error.is_damage() => return Ok(()),
            Err(error) => return Err(error),
        };
        let listed = (0..).map(ShardId).zip(&files).map(|(shard, file)| file.object(shard));
        let listed = BTreeSet::from_iter(listed);
        let is_unlisted = move |file: &str| is_shard_object(file) && !listed.contains(file);
        let directory = self.repository.checkpoint_dir(self.job, name)?;
        self.repository.store().delete_files(&directory, is_unlisted).await
    }
}

fn file_has_keys(
    mut reader: ShardReader,
    tables: &[VariableId],
    keys: &HashSet<u64>,
) -> Result<bool, Error> {
    while let Some(piece) = reader.next_piece()? {
        let is_found = match Change::decode(piece) {
            Some(Change::Written(rows)) if tables.contains(&rows.variable) => {
                rows.iter().any(|(key, _)| keys.contains(&key))
            }
            Some(Change::Removed(table, removed)) if tables.contains(&table) => {
                removed.iter().any(|key| keys.contains(key))
            }
            _ => false,
        };
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}
