//! Lists, verifies and deletes the checkpoints in a store.
//!
//! A store may be a folder that the user also keeps other things in. A file is deleted only if both
//! its directory and the file itself have names that Downpour generates.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use downpour_core::id::{Lsn, ShardId};
use downpour_core::model::spec::Shape;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tracing::warn;

use crate::history::History;
use crate::layout::Scope;
use crate::manifest::{Manifest, ShardEntry};
use crate::migration::version_1;
use crate::name::{
    CheckpointName, DELETED, MANIFEST, is_shard_object, job_dir_name, job_from_dir_name,
};
use crate::progress::Tracker;
use crate::read::ShardReader;
use crate::schedule::restore_points;
use crate::store::{BLOCK_BYTES, Store, Stored};
use crate::write::ShardFile;
use crate::{Error, Malformed, blocking};

/// Maximum size of a manifest. Large enough for 65,536 shards and 4,096 variables.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;
/// The number of shard files that a verification or an export reads at the same time.
pub(crate) const CONCURRENT_READS: usize = 4;
/// The total size of the files that are opened together. A small file is downloaded when it opens.
const OPENED_BYTES_MAX: u64 = 16 << 20;
/// The smallest range that is requested for the dense variables of a file.
const DENSE_RANGE_BYTES_MIN: u64 = 64 << 10;
/// Maximum number of checkpoints that one sweep inspects for leftover files.
const SWEPT_MAX: usize = 100;

/// The checkpoints of one store.
#[derive(Clone, Debug)]
pub struct Repository {
    store: Store,
}

/// One of the files that a shard is restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainFile {
    /// The checkpoint that contains the file.
    pub checkpoint: CheckpointName,
    /// The file's entry in that checkpoint's manifest.
    pub entry: ShardEntry,
}

/// The result of [`Repository::latest`].
#[derive(Debug)]
pub struct Latest {
    /// The manifest of the newest complete checkpoint.
    pub manifest: Manifest,
    /// Newer checkpoints that were skipped, newest first, each with its error.
    pub damaged: Vec<(CheckpointName, Error)>,
}

/// The result of [`Repository::prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneResult {
    /// The retained checkpoints, oldest first.
    pub kept: Vec<CheckpointName>,
    /// The deleted checkpoints, newest first.
    pub deleted: Vec<CheckpointName>,
}

/// A job's checkpoints, split into those to retain and those to delete.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RetentionPlan {
    /// The checkpoints to retain, oldest first.
    pub kept: Vec<CheckpointName>,
    /// Older checkpoints that are no longer needed, newest first, so that an incremental checkpoint
    /// precedes its base.
    pub surplus: Vec<Manifest>,
}

impl Repository {
    /// Creates a repository of the checkpoints in `store`.
    #[must_use]
    pub fn new(store: Store) -> Self {
        Repository { store }
    }

    /// Returns the underlying store.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the names of the jobs that have a directory in the store.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn jobs(&self) -> Result<Vec<String>, Error> {
        let dirs = self.store.list_dirs("").await?;
        Ok(dirs.iter().filter_map(|dir| job_from_dir_name(dir)).collect())
    }

    /// Returns the names of a job's checkpoint directories, oldest first. This includes unfinished
    /// checkpoints, which have no manifest. A directory counts only if [`CheckpointName::at`] can
    /// generate its name: all others belong to the user.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn names(&self, job: &str) -> Result<Vec<CheckpointName>, Error> {
        let dirs = self.store.list_dirs(&self.job_dir(job)?).await?;
        let names = dirs.into_iter().filter_map(|name| CheckpointName::new(name).ok());
        Ok(names.filter(|name| name.unix_ms().is_some()).collect())
    }

    /// Returns a job's complete checkpoints, oldest first. A damaged manifest appears as an error
    /// in its entry.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if a newer release has written a checkpoint. Nothing
    /// is deleted then, because that checkpoint may need any other file.
    pub async fn list(
        &self,
        job: &str,
    ) -> Result<Vec<(CheckpointName, Result<Manifest, Error>)>, Error> {
        let manifests = self.names(job).await?.into_iter().map(|name| async move {
            let manifest = self.manifest(job, &name).await;
            (name, manifest)
        });
        // Read concurrently: there may be thousands of manifests, and object stores have high
        // latency.
        let mut manifests = stream::iter(manifests).buffered(self.store.concurrent_lookups());
        let mut listed = Vec::new();
        while let Some((name, manifest)) = manifests.next().await {
            match manifest {
                Err(Error::Missing(_)) => {}
                Err(error) if !error.is_damage() => return Err(error),
                manifest => listed.push((name, manifest)),
            }
        }
        Ok(listed)
    }

    /// Reads the manifest of a checkpoint.
    ///
    /// # Errors
    /// Fails if the manifest is missing or damaged, or the checkpoint is marked for deletion.
    pub async fn manifest(&self, job: &str, name: &CheckpointName) -> Result<Manifest, Error> {
        let manifest = self.manifest_even_if_marked(job, name).await?;
        // Check the marker last. Deletion writes the marker first, so if there is none, the
        // checkpoint was complete when its manifest was read.
        if self.is_deleted(job, name).await? {
            return Err(Error::Missing(self.store.full_name(&self.object(job, name, MANIFEST)?)));
        }
        Ok(manifest)
    }

    /// Returns true if the checkpoint is marked for deletion, even if some of its files remain.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn is_deleted(&self, job: &str, name: &CheckpointName) -> Result<bool, Error> {
        self.store.exists(&self.object(job, name, DELETED)?).await
    }

    pub(crate) async fn stored_manifest(
        &self,
        job: &str,
        name: &CheckpointName,
    ) -> Result<Bytes, Error> {
        self.store.read(&self.object(job, name, MANIFEST)?, MANIFEST_BYTES_MAX).await
    }

    pub(crate) async fn manifest_even_if_marked(
        &self,
        job: &str,
        name: &CheckpointName,
    ) -> Result<Manifest, Error> {
        let object = self.object(job, name, MANIFEST)?;
        let text = self.stored_manifest(job, name).await?;
        let bad = |bad: Malformed| bad.in_object(self.store.full_name(&object));
        let manifest = Manifest::from_json(&text).map_err(bad)?;
        if manifest.checkpoint != *name || manifest.job.name != job {
            let found = format!("{} of job {:?}", manifest.checkpoint, manifest.job.name);
            let problem = format!(
                "manifest describes {found}, but is stored in another checkpoint's directory"
            );
            return Err(bad(Malformed::new("checkpoint", problem)));
        }
        Ok(manifest)
    }

    /// Returns the current model: the first checkpoint in the job's [`History`] whose manifest is
    /// valid and whose files [exist](Repository::check_files). Logs a warning for each one it
    /// skips.
    ///
    /// # Errors
    /// Fails if there is no checkpoint ([`Error::Missing`]), all checkpoints are damaged, or the
    /// store cannot be read.
    pub async fn latest(&self, job: &str) -> Result<Latest, Error> {
        self.latest_before(job, None).await
    }

    /// Like [`Repository::latest`], but considers only checkpoints older than `before`.
    ///
    /// # Errors
    /// See [`Repository::latest`].
    pub async fn latest_before(
        &self,
        job: &str,
        before: Option<&CheckpointName>,
    ) -> Result<Latest, Error> {
        let mut damaged = Vec::new();
        let mut history = History::new(self, job, self.newest_ownership(job).await?).await?;
        while let Some((name, manifest)) = history.next().await? {
            if before.is_some_and(|before| name >= *before) {
                continue;
            }
            let found = match manifest {
                Ok(manifest) => self.check_files(&manifest).await.map(|()| manifest),
                broken => broken,
            };
            match found {
                Ok(manifest) => return Ok(Latest { manifest, damaged }),
                Err(error) if error.is_damage() => {
                    warn!(job, checkpoint = %name, %error, "checkpoint is damaged; trying an older one");
                    damaged.push((name, error));
                }
                Err(error) => return Err(error),
            }
        }
        let dir = self.store.full_name(&self.job_dir(job)?);
        match damaged.first() {
            // Not `Error::Missing`: callers treat that as a reason to start training from scratch.
            Some((_, error)) => {
                Err(Malformed::new("checkpoints", format!("all are damaged: {error}"))
                    .in_object(dir))
            }
            None => Err(Error::Missing(format!("complete checkpoint in {dir}"))),
        }
    }

    /// Stores a shard file that is in memory, and returns its manifest entry.
    ///
    /// # Errors
    /// Fails if the file already exists or the store cannot be written.
    pub async fn create_file(
        &self,
        job: &str,
        name: &CheckpointName,
        shard: ShardId,
        attempt: u32,
        file: ShardFile,
    ) -> Result<ShardEntry, Error> {
        let ShardFile { entry, content } = file;
        let entry = ShardEntry { attempt, ..entry };
        let object = self.object(job, name, &entry.object(shard))?;
        let stored = self.store.create(&object, entry.bytes, io::Cursor::new(content)).await?;
        Ok(ShardEntry { crc32: stored.crc32, ..entry })
    }

    /// Writes the manifest, which completes the checkpoint. All shard files must already be stored.
    ///
    /// # Errors
    /// Fails if the manifest already exists, the checkpoint or one of its bases was deleted in the
    /// meantime, or the store cannot be written.
    pub async fn create_manifest(&self, manifest: &Manifest) -> Result<(), Error> {
        let Manifest { checkpoint, job, .. } = manifest;
        let object = self.object(&job.name, checkpoint, MANIFEST)?;
        let json = manifest.to_json();
        let stored = self.store.create(&object, json.len() as u64, io::Cursor::new(json)).await;
        let created = match stored {
            // The previous writer may have crashed before the check below, so run it in this case
            // too.
            created @ (Ok(_) | Err(Error::Exists(_))) => created.map(drop),
            Err(error) => return Err(error),
        };
        // This writer may have been paused while another one wrote and deleted the same checkpoint.
        // A base may also be gone: deletion writes its marker first and only then looks for
        // dependents.
        if let Some(one) = self.first_deleted(manifest).await? {
            // Only clean up our own manifest. One from another writer may already be committed,
            // which is decided elsewhere.
            if created.is_ok() {
                self.mark(&job.name, checkpoint).await?;
                self.erase(&job.name, checkpoint).await?;
            }
            return Err(Error::Missing(
                self.store.full_name(&self.checkpoint_dir(&job.name, one)?),
            ));
        }
        created
    }

    /// Returns the manifests that `manifest` is based on, oldest first, followed by `manifest`
    /// itself. Deletion markers on bases are ignored: they only prevent new dependents.
    ///
    /// # Errors
    /// Fails if a manifest is missing or damaged, or the manifests do not form a chain.
    pub async fn chain(&self, manifest: Manifest) -> Result<Vec<Manifest>, Error> {
        self.chain_from(manifest, 0).await
    }

    /// Like [`Repository::chain`], but leaves out the oldest `skipped` bases.
    ///
    /// # Errors
    /// See [`Repository::chain`].
    pub async fn chain_from(
        &self,
        manifest: Manifest,
        skipped: usize,
    ) -> Result<Vec<Manifest>, Error> {
        let names = manifest.chain.iter().skip(skipped);
        let reads = Vec::from_iter(
            names.map(|name| self.manifest_even_if_marked(&manifest.job.name, name)),
        );
        let mut chain = self.look_up(reads).await?;
        for (position, base) in (skipped..).zip(&chain) {
            let name = &base.checkpoint;
            let complete = base.chain == manifest.chain[..position];
            if !complete
                || base.job.shards != manifest.job.shards
                || base.job.seed != manifest.job.seed
            {
                let object = self.object(&manifest.job.name, name, MANIFEST)?;
                let problem =
                    format!("not the base that checkpoint {} was taken from", manifest.checkpoint);
                return Err(
                    Malformed::new("chain", problem).in_object(self.store.full_name(&object))
                );
            }
        }
        chain.push(manifest);
        Ok(chain)
    }

    /// Returns the chain of a checkpoint if it can be the base of an incremental checkpoint.
    ///
    /// # Errors
    /// Fails if the checkpoint or one of its bases is missing, marked for deletion or damaged.
    pub async fn base(&self, job: &str, name: &CheckpointName) -> Result<Vec<Manifest>, Error> {
        let base = self.manifest_even_if_marked(job, name).await?;
        let chain = self.chain(base.clone()).await?;
        if let Some(deleted) = self.first_deleted(&base).await? {
            return Err(Error::Missing(self.store.full_name(&self.checkpoint_dir(job, deleted)?)));
        }
        self.check_chain(&chain).await?;
        Ok(chain)
    }

    /// Returns the checkpoint or one of its bases, if that is marked for deletion.
    async fn first_deleted<'a>(
        &self,
        manifest: &'a Manifest,
    ) -> Result<Option<&'a CheckpointName>, Error> {
        let names = Vec::from_iter([&manifest.checkpoint].into_iter().chain(&manifest.chain));
        let checks =
            Vec::from_iter(names.iter().map(|name| self.is_deleted(&manifest.job.name, name)));
        let marks = self.look_up(checks).await?;
        Ok(names.into_iter().zip(marks).find_map(|(name, is_deleted)| is_deleted.then_some(name)))
    }

    /// Runs small requests concurrently, and returns their results in order.
    async fn look_up<T>(
        &self,
        requests: Vec<impl Future<Output = Result<T, Error>>>,
    ) -> Result<Vec<T>, Error> {
        stream::iter(requests).buffered(self.store.concurrent_lookups()).try_collect().await
    }

    /// Opens the first of `files`, and with it as many of the next ones as fit a budget. This hides
    /// the latency of a bucket from a reader of small increments.
    ///
    /// # Errors
    /// See [`Repository::open_file`].
    pub async fn open_some(
        &self,
        files: &[(&Manifest, ShardId)],
        scope: Scope,
    ) -> Result<Vec<ShardReader>, Error> {
        let mut bytes: u64 = 0;
        let mut requests = Vec::new();
        for &(manifest, shard) in files.iter().take(self.store.concurrent_lookups()) {
            let entry = manifest.files.get(shard.0 as usize);
            bytes = bytes.saturating_add(entry.map_or(0, |entry| entry.bytes));
            if bytes <= OPENED_BYTES_MAX || requests.is_empty() {
                requests.push(self.open_scope(manifest, shard, scope));
            }
        }
        self.look_up(requests).await
    }

    /// Opens a shard file of a checkpoint and verifies its size and header. The reader verifies
    /// the checksum before it returns the last piece.
    ///
    /// # Errors
    /// Fails if the file is missing or truncated, or its header is invalid or belongs to another
    /// checkpoint.
    pub async fn open_file(
        &self,
        manifest: &Manifest,
        shard: ShardId,
    ) -> Result<ShardReader, Error> {
        self.open_scope(manifest, shard, Scope::All).await
    }

    /// Like [`Repository::open_file`], for only a `scope`. With [`Scope::Dense`], a bucket sends
    /// little of the file's tables.
    ///
    /// # Errors
    /// See [`Repository::open_file`].
    pub async fn open_scope(
        &self,
        manifest: &Manifest,
        shard: ShardId,
        scope: Scope,
    ) -> Result<ShardReader, Error> {
        let Some(entry) = manifest.files.get(shard.0 as usize) else {
            return Err(Error::Missing(format!("shard {shard} of {}", manifest.checkpoint)));
        };
        let object = self.object(&manifest.job.name, &manifest.checkpoint, &entry.object(shard))?;
        let expected = Stored { bytes: entry.bytes, crc32: entry.crc32 };
        let file = match scope {
            Scope::Dense => {
                let range_bytes = dense_range_bytes(manifest, entry);
                self.store.download_in_blocks(&object, expected, range_bytes).await?
            }
            _ => self.store.download(&object, expected).await?,
        };
        let name = self.store.full_name(&object);
        let mut reader = blocking(name.clone(), move || ShardReader::open(file)).await?;
        version_1::count_progress(reader.header_mut(), manifest);
        if let Err(bad) = manifest.check_header(shard, reader.header()) {
            blocking(name.clone(), move || reader.verify_checksum()).await?;
            return Err(bad.in_object(name));
        }
        Ok(reader.with_scope(scope))
    }

    /// Returns a `full` checkpoint as an increment on the `previous` one, if all shards have a
    /// [file of changes](ShardEntry::changes_attempt). Only their weights have a checksum.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn as_increment(
        &self,
        mut full: Manifest,
        previous: &Manifest,
    ) -> Result<Option<Manifest>, Error> {
        let directory = self.checkpoint_dir(&full.job.name, &full.checkpoint)?;
        let sizes = self.store.list_sizes(&directory).await?;
        for ((shard, entry), before) in (0..).zip(&mut full.files).zip(&previous.files) {
            entry.attempt = ShardEntry::changes_attempt(entry.attempt);
            entry.newer_than = before.lsn;
            let Some(&bytes) = sizes.get(&entry.object(ShardId(shard))) else { return Ok(None) };
            entry.bytes = bytes;
        }
        let is_continued =
            (&full.life, full.writer_epoch) == (&previous.life, previous.writer_epoch);
        Ok(is_continued.then_some(full))
    }

    /// Returns the total size of the files that restore the last checkpoint of `chain`.
    ///
    /// # Errors
    /// See [`chain_files`].
    pub fn chain_bytes(&self, chain: &[Manifest]) -> Result<u64, Error> {
        let mut bytes: u64 = 0;
        for shard in (0..chain.last().map_or(0, |last| last.job.shards)).map(ShardId) {
            let files = chain_files(chain, shard).map_err(|bad| bad.in_object(self.store.uri()))?;
            bytes = files.iter().fold(bytes, |sum, (_, file)| sum.saturating_add(file.entry.bytes));
        }
        Ok(bytes)
    }

    /// Checks that all files of a checkpoint and its bases exist and have the expected size. Their
    /// contents are verified when they are read.
    ///
    /// # Errors
    /// Fails if a file is missing or has the wrong size.
    pub async fn check_files(&self, manifest: &Manifest) -> Result<(), Error> {
        self.check_chain(&self.chain(manifest.clone()).await?).await
    }

    /// Like [`Repository::check_files`], for the result of [`Repository::chain`].
    ///
    /// # Errors
    /// See [`Repository::check_files`].
    pub async fn check_chain(&self, chain: &[Manifest]) -> Result<(), Error> {
        let mut files = Vec::new();
        for shard in (0..chain.last().map_or(0, |last| last.job.shards)).map(ShardId) {
            for (owner, chain_file) in
                chain_files(chain, shard).map_err(|bad| bad.in_object(self.store.uri()))?
            {
                files.push(self.file(owner, shard, &chain_file.entry)?);
            }
        }
        self.check_sizes(files).await
    }

    /// Like [`Repository::check_files`], but ignores the checkpoint's bases.
    ///
    /// # Errors
    /// See [`Repository::check_files`].
    pub async fn check_own_files(&self, manifest: &Manifest) -> Result<(), Error> {
        let files = (0..).map(ShardId).zip(&manifest.files);
        let files = files.filter(|(_, entry)| entry.has_file());
        let files = files.map(|(shard, entry)| self.file(manifest, shard, entry));
        self.check_sizes(files.collect::<Result<_, _>>()?).await
    }

    /// Checks that each object exists with the given size. Uses directory listings, because one
    /// request per file takes minutes on an object store with a thousand shards and incremental
    /// checkpoints.
    async fn check_sizes(&self, files: Vec<(String, u64)>) -> Result<(), Error> {
        let mut dirs: BTreeMap<String, Vec<(String, u64)>> = BTreeMap::new();
        for (object, bytes) in files {
            let (dir, name) = object.rsplit_once('/').unwrap_or(("", &object));
            dirs.entry(dir.into()).or_default().push((name.into(), bytes));
        }
        let lists = dirs.into_iter().map(|(dir, files)| self.not_listed(dir, files));
        let suspects =
            stream::iter(lists).buffer_unordered(self.store.concurrent_lookups()).concat().await;
        // A listing may be stale, or fail on the name of an unrelated file. Check each suspect file
        // directly before reporting an error.
        let check = |(object, bytes): (String, u64)| async move {
            self.store.check_size(&object, bytes).await
        };
        let checks = suspects.into_iter().map(check);
        stream::iter(checks).buffer_unordered(self.store.concurrent_lookups()).try_collect().await
    }

    /// Returns the objects among `files` that the directory listing does not show with the expected
    /// size.
    async fn not_listed(&self, dir: String, files: Vec<(String, u64)>) -> Vec<(String, u64)> {
        let listed = self.store.list_sizes(&dir).await.unwrap_or_default();
        let others = files.into_iter().filter(|(name, bytes)| listed.get(name) != Some(bytes));
        others.map(|(name, bytes)| (format!("{dir}/{name}"), bytes)).collect()
    }

    /// Reads and verifies every byte of a checkpoint and its bases. Calls `progress` with the
    /// number of bytes verified so far and the total.
    ///
    /// # Errors
    /// Fails on the first invalid file.
    pub async fn verify(
        &self,
        manifest: Manifest,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<(), Error> {
        for name in manifest.attachments() {
            self.attachment(&manifest.job.name, name).await?;
        }
        let chain = self.chain(manifest).await?;
        let tracker = Tracker::new(self.chain_bytes(&chain)?, progress);
        let shards = chain.last().map_or(0, |manifest| manifest.job.shards);
        let checks = (0..shards).map(|shard| self.verify_shard(&chain, ShardId(shard), &tracker));
        let checks: Vec<_> = checks.collect();
        stream::iter(checks).buffered(CONCURRENT_READS).try_collect().await
    }

    async fn verify_shard(
        &self,
        chain: &[Manifest],
        shard: ShardId,
        tracker: &Tracker,
    ) -> Result<(), Error> {
        let files = chain_files(chain, shard).map_err(|bad| bad.in_object(self.store.uri()))?;
        for (manifest, file) in files {
            let reader = self.open_file(manifest, shard).await?;
            let meter = tracker.meter();
            blocking(file.entry.object(shard), move || meter.check(reader)).await?;
        }
        Ok(())
    }

    /// Deletes a checkpoint, even one that is unfinished or already marked for deletion. The
    /// manifest is removed first, so the checkpoint is never listed without its files.
    ///
    /// # Errors
    /// Fails if the checkpoint does not exist, a channel, a reader or another checkpoint needs it,
    /// or the store fails.
    pub async fn delete(&self, job: &str, name: &CheckpointName) -> Result<(), Error> {
        if !self.names(job).await?.contains(name) {
            return Err(Error::Missing(self.store.full_name(&self.checkpoint_dir(job, name)?)));
        }
        if let Some(channel) = Box::pin(self.needed_by_channels(job, None)).await?.remove(name) {
            return Err(Error::Served { object: name.to_string(), channel });
        }
        if let Some(reference) = self.referenced(job).await?.remove(name) {
            return Err(Error::Referenced { object: name.to_string(), reference });
        }
        for (other, manifest) in self.list(job).await? {
            if manifest.is_ok_and(|manifest| manifest.chain.contains(name)) {
                return Err(Error::Needed { object: name.to_string(), by: other.to_string() });
            }
        }
        match self.delete_all(job, std::slice::from_ref(name)).await?.pop() {
            Some((name, by)) => Err(Error::Needed { object: name.to_string(), by: by.to_string() }),
            None => Ok(()),
        }
    }

    /// Determines which of a job's checkpoints to retain: the newest `count`, those in `used`, the
    /// best one, and their bases. All others are surplus. Checkpoints after `latest` may still be
    /// aborted, so they are retained in addition to `count`. So are those of other lives than its.
    ///
    /// Those that a reference or a channel needs stay too. If `latest` is from a stream and `count`
    /// is above 1, so do some older ones, because bad records are often noticed late.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn plan_retention(
        &self,
        job: &str,
        count: usize,
        used: &[CheckpointName],
        latest: Option<&CheckpointName>,
    ) -> Result<RetentionPlan, Error> {
        let listed = self.list(job).await?;
        let readable = listed.into_iter().filter_map(|(name, read)| Some((name, read.ok()?)));
        let readable: BTreeMap<CheckpointName, Manifest> = readable.collect();
        let life = latest.map(|latest| readable.get(latest).map(|manifest| manifest.life.clone()));
        let (complete, spared): (BTreeMap<_, _>, BTreeMap<_, _>) =
            readable.into_iter().partition(|(_, manifest)| {
                life.as_ref().is_none_or(|life| life.as_ref() == Some(&manifest.life))
            });
        let later =
            complete.keys().filter(|name| latest.is_some_and(|latest| *name > latest)).count();
        let newest = complete.values().rev().take(later.saturating_add(count));
        let recent = complete.values().rev().take(later + 1);
        let best: Vec<_> =
            recent.flat_map(|manifest| [manifest.best(), manifest.approved()]).flatten().collect();
        // Abandoned checkpoints and those of an unfinished import must not displace a usable one.
        let whole = self.whole_models(job, count).await?;
        let referenced = self.referenced(job).await?;
        let life = life.flatten();
        let served = Box::pin(self.needed_by_channels(job, life.as_deref())).await?;
        let used = used.iter().chain(&best).chain(&whole);
        let used = used.chain(referenced.keys()).chain(served.keys());
        let used = used.filter_map(|name| complete.get(name));
        let is_stream = latest.and_then(|latest| complete.get(latest)?.stream()).is_some();
        let older = complete.values().filter(|_| is_stream && count > 1);
        let older =
            Vec::from_iter(older.map(|manifest| (manifest.created_ms, manifest.chain.len())));
        let times = restore_points(&older);
        let needed: BTreeSet<CheckpointName> = newest
            .chain(used)
            .chain(complete.values().filter(|manifest| times.contains(&manifest.created_ms)))
            .flat_map(|manifest| manifest.chain.iter().chain([&manifest.checkpoint]))
            .cloned()
            .collect();
        let (kept, surplus): (Vec<_>, Vec<_>) =
            complete.into_iter().partition(|(name, _)| needed.contains(name));
        let mut kept = Vec::from_iter(kept.into_iter().chain(spared).map(|(name, _)| name));
        kept.sort_unstable();
        Ok(RetentionPlan {
            kept,
            surplus: surplus.into_iter().rev().map(|(_, manifest)| manifest).collect(),
        })
    }

    /// Deletes the checkpoints of all lives that [`Repository::plan_retention`] reports as surplus,
    /// except the current model, and its best and approved checkpoints.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn prune(
        &self,
        job: &str,
        count: usize,
        used: &[CheckpointName],
    ) -> Result<PruneResult, Error> {
        let mut used = used.to_vec();
        match self.latest(job).await {
            Ok(Latest { manifest, .. }) => {
                used.extend(manifest.best());
                used.extend(manifest.approved());
                used.push(manifest.checkpoint);
            }
            Err(Error::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        let RetentionPlan { mut kept, surplus } =
            self.plan_retention(job, count, &used, None).await?;
        let mut deleted: Vec<_> = surplus.into_iter().map(|manifest| manifest.checkpoint).collect();
        for (name, _) in self.delete_all(job, &deleted).await? {
            deleted.retain(|one| *one != name);
            kept.push(name);
        }
        kept.sort_unstable();
        Ok(PruneResult { kept, deleted })
    }

    /// Deletes the given checkpoints, complete or not, except those that are pinned or
    /// that other checkpoints are based on. Returns each of the latter with one of its dependents.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn delete_all(
        &self,
        job: &str,
        names: &[CheckpointName],
    ) -> Result<Vec<(CheckpointName, CheckpointName)>, Error> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        // An operator may have pinned one since it was chosen, and a marker would hide it. A
        // damaged channel fails the deletion below, but an aborted checkpoint must be marked first.
        let channels = match self.channels(job).await {
            Err(error) if error.is_damage() => BTreeMap::new(),
            channels => channels?,
        };
        let pinned = Vec::from_iter(channels.values().filter_map(|channel| channel.choice.pin()));
        let mut names = names.to_vec();
        names.retain(|name| !pinned.contains(name));
        for name in &names {
            self.mark(job, name).await?;
        }
        // List only after marking. The writer of an incremental checkpoint checks for markers after
        // writing its manifest, so at least one side sees the other.
        let listed = self.list(job).await?;
        // A later sweep erases a checkpoint that a reader has protected just before its marker.
        let referenced = self.referenced(job).await?;
        let mut needed = Vec::new();
        for name in &names {
            if referenced.contains_key(name) {
                continue;
            }
            let builds_on = |manifest: &Manifest| manifest.chain.contains(name);
            let mut others = listed.iter();
            match others.find(|(_, manifest)| manifest.as_ref().is_ok_and(builds_on)) {
                None => self.erase(job, name).await?,
                // Keep the marker: a concurrent deletion may have listed before the dependent
                // existed, and may still delete this checkpoint.
                Some((by, _)) => needed.push((name.clone(), by.clone())),
            }
        }
        if referenced.keys().all(|name| listed.iter().any(|(other, _)| other == name)) {
            self.delete_unused_attachments(job, &listed).await?;
        }
        Ok(needed)
    }

    /// Removes the leftovers of unfinished or deleted checkpoints older than `before`: files that a
    /// server wrote too late, and deletion markers.
    ///
    /// `before` must be old enough that no writer from that time is still active. Bases of other
    /// checkpoints are retained, marked or not. Checkpoints in `kept` (sorted oldest first) are
    /// skipped. Of the rest, only the newest are inspected: earlier sweeps covered the older ones,
    /// and there may be thousands that are never deleted.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn sweep(
        &self,
        job: &str,
        before: &CheckpointName,
        kept: &[CheckpointName],
    ) -> Result<(), Error> {
        let mut leftovers = Vec::new();
        let is_old = |name: &CheckpointName| name < before && kept.binary_search(name).is_err();
        let old = self.names(job).await?.into_iter().filter(is_old);
        for name in old.rev().take(SWEPT_MAX) {
            if let Err(Error::Missing(_)) = self.manifest(job, &name).await {
                leftovers.push(name);
            }
        }
        if leftovers.is_empty() {
            return Ok(());
        }
        let listed = self.list(job).await?;
        let referenced = self.referenced(job).await?;
        let complete = listed.iter().filter_map(|(_, manifest)| manifest.as_ref().ok());
        let bases =
            BTreeSet::from_iter(complete.flat_map(|one| &one.chain).chain(referenced.keys()));
        for name in leftovers.iter().filter(|name| !bases.contains(name)) {
            // Remove the manifest first and the marker last, so that an interrupted sweep leaves
            // nothing that looks like a complete checkpoint.
            self.erase(job, name).await?;
            self.store
                .delete_files(&self.checkpoint_dir(job, name)?, |file| file == DELETED)
                .await?;
        }
        Ok(())
    }

    /// Marks a checkpoint for deletion. The marker also invalidates a manifest that a delayed
    /// writer stores later.
    async fn mark(&self, job: &str, name: &CheckpointName) -> Result<(), Error> {
        match self.store.create(&self.object(job, name, DELETED)?, 0, io::empty()).await {
            Ok(_) | Err(Error::Exists(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Deletes a marked checkpoint except for its marker. The manifest is removed first, so the
    /// checkpoint is never listed without its files. Files with other names are the user's.
    async fn erase(&self, job: &str, name: &CheckpointName) -> Result<(), Error> {
        self.store.delete(&self.object(job, name, MANIFEST)?).await?;
        // The manifest's name matches the staging file of a writer that was killed.
        let is_own = |file: &str| file == MANIFEST || is_shard_object(file);
        self.store.delete_files(&self.checkpoint_dir(job, name)?, is_own).await
    }

    /// Returns the object name and size of a shard file.
    fn file(
        &self,
        owner: &Manifest,
        shard: ShardId,
        entry: &ShardEntry,
    ) -> Result<(String, u64), Error> {
        let object = self.object(&owner.job.name, &owner.checkpoint, &entry.object(shard))?;
        Ok((object, entry.bytes))
    }

    pub(crate) fn checkpoint_dir(&self, job: &str, name: &CheckpointName) -> Result<String, Error> {
        Ok(format!("{}/{name}", self.job_dir(job)?))
    }

    pub(crate) fn job_dir(&self, job: &str) -> Result<String, Error> {
        job_dir_name(job).map_err(|bad| bad.in_object(self.store.uri()))
    }

    /// Returns the name in the store of a checkpoint's file.
    ///
    /// # Errors
    /// Fails if `job` is not a valid job name.
    pub fn object(&self, job: &str, name: &CheckpointName, file: &str) -> Result<String, Error> {
        Ok(format!("{}/{file}", self.checkpoint_dir(job, name)?))
    }
}

/// Returns the size of the ranges in which to request a file's dense variables: about that of their
/// weights.
fn dense_range_bytes(manifest: &Manifest, entry: &ShardEntry) -> u64 {
    let mut floats: u64 = 0;
    let mut blocks: u64 = 0;
    for variable in &manifest.variables {
        if let Shape::Dense(dense) = &variable.spec.shape {
            floats = floats.saturating_add(dense.floats());
            blocks += u64::from(dense.blocks());
        }
    }
    let own_floats = (floats / blocks.max(1)).saturating_mul(entry.blocks);
    own_floats.saturating_mul(FLOAT_BYTES as u64).clamp(DENSE_RANGE_BYTES_MIN, BLOCK_BYTES)
}

/// Returns the files that restore a shard, in order: its newest full file, then the incremental
/// files after it. Each incremental file must start at the LSN where the previous file ends.
///
/// # Errors
/// Fails if there is a gap between two files.
pub fn chain_files(
    chain: &[Manifest],
    shard: ShardId,
) -> Result<Vec<(&Manifest, ChainFile)>, Malformed> {
    let chain_file = |manifest: &Manifest| {
        let entry = manifest.files.get(shard.0 as usize)?.clone();
        Some(ChainFile { checkpoint: manifest.checkpoint.clone(), entry })
    };
    let mut chain_files = Vec::new();
    for (manifest, chain_file) in
        chain.iter().filter_map(|manifest| Some((manifest, chain_file(manifest)?)))
    {
        if chain_file.entry.newer_than == Lsn::ZERO {
            chain_files.clear();
        }
        let before = chain_files
            .last()
            .map_or(Lsn::ZERO, |(_, chain_file): &(_, ChainFile)| chain_file.entry.lsn);
        if chain_file.entry.newer_than != before {
            let from = chain_file.entry.newer_than;
            let name = &chain_file.checkpoint;
            let problem = format!(
                "shard {shard} of {name} starts at LSN {from}, but its base ends at {before}"
            );
            return Err(Malformed::new("chain", problem));
        }
        if chain_file.entry.has_file() {
            chain_files.push((manifest, chain_file));
        }
    }
    Ok(chain_files)
}
