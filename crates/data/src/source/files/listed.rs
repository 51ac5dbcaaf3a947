//! Opens a dataset in two stages, between which an [`Inventory`] can spare it most of the reading.

use std::collections::{HashMap, HashSet};

use downpour_core::hash::{mix64, salt};
use downpour_core::routing::shard_of;
use downpour_features::{Error, FileSpec, Result, Schema};
use lru::LruCache;

use super::{CACHED_FOOTERS, Files, Listing, SAMPLE_BYTES, Summary, columns_of, describe, names};
use crate::source::discover::{Finder, Found, Skipped};
use crate::source::format::FileName;
use crate::source::header::Wanted;
use crate::source::inventory::{Inventory, stamp};
use crate::source::spark;
use crate::source::storage::{self, Storage, in_parallel};
use crate::source::survey::{Content, DataFile, Expected, Survey};

/// The number of files that are examined between two reports of progress.
const BATCH_FILES: usize = 1024;

/// The files of a dataset, none of which has been opened yet.
pub struct Listed {
    paths: Vec<String>,
    spec: FileSpec,
    storage: Storage,
    finder: Finder,
    /// Each file and its [`stamp`], sorted by path.
    found: Vec<(Found, u64)>,
    positions: HashMap<String, usize>,
    sample_bytes: u64,
    inventory: Inventory,
}

impl Listed {
    /// Lists the paths that [`open_at`](super::open_at) takes.
    ///
    /// # Errors
    /// Fails if a path has no data or cannot be listed.
    pub fn new<S: AsRef<str>>(paths: &[S], spec: &FileSpec, versions: &[u64]) -> Result<Self> {
        Self::list(paths.iter().map(|path| path.as_ref().into()).collect(), spec, versions)
    }

    fn list(paths: Vec<String>, spec: &FileSpec, versions: &[u64]) -> Result<Self> {
        spec.check_syntax()?;
        if paths.is_empty() {
            let reason = "no files were specified".into();
            return Err(Error::NoData { path: describe(&paths), reason });
        }
        let storage = Storage::default();
        let mut finder = Finder::new(storage.clone(), versions.into());
        let mut positions = HashMap::new();
        for (position, path) in paths.iter().enumerate() {
            let before = finder.found.len();
            finder.add(path)?;
            for file in finder.found[before..].iter().filter(|_| paths.len() > 1) {
                positions.entry(file.object.path.clone()).or_insert(position);
            }
        }
        let mut found = std::mem::take(&mut finder.found);
        // Drop duplicates, such as a symlink `latest.csv` next to its target.
        found.sort_by(|a, b| (&a.object.path, !a.named).cmp(&(&b.object.path, !b.named)));
        let mut real = HashSet::new();
        found.retain(|file| real.insert(storage::canonical(&file.object.path)));
        if let [only] = &found[..]
            && only.object.size == 0
        {
            return Err(Error::file(&only.object.path, "the file is empty"));
        }
        found.retain(|file| file.object.size > 0);
        let all = HashSet::<String>::from_iter(found.iter().map(|file| file.object.path.clone()));
        found.retain(|file| {
            let path = &file.object.path;
            let name = storage::file_name(&file.object.path);
            let plain = &path[..path.len() - name.len() + FileName::new(name).plain.len()];
            let is_copy = plain != path && all.contains(plain);
            if is_copy {
                finder.skip(Skipped::CompressedCopy, path);
            }
            !is_copy
        });
        let sample_bytes = (SAMPLE_BYTES.1 / found.len().max(1) as u64).max(SAMPLE_BYTES.0);
        let options = salt(&format!("{} {spec:?} {sample_bytes}", env!("CARGO_PKG_VERSION")));
        let stamps = Vec::from_iter(found.iter().map(|file| stamp(file, options)));
        let found = found.into_iter().zip(stamps).collect();
        let spec = spec.clone();
        let inventory = Inventory::default();
        Ok(Self { paths, spec, storage, finder, found, positions, sample_bytes, inventory })
    }

    /// Replaces what is known of the files.
    pub fn set_inventory(&mut self, inventory: Inventory) {
        self.inventory = inventory;
    }

    /// Returns the number of files that the inventory lacks.
    #[must_use]
    pub fn unknown_files(&self) -> usize {
        self.found.iter().filter(|(_, stamp)| !self.inventory.contains(*stamp)).count()
    }

    /// Adds the unknown files to the inventory, and returns it. Calls `progress` now and then.
    ///
    /// # Errors
    /// Fails if a file is damaged or has an unsupported format, or if `progress` fails.
    pub fn complete_inventory<E: From<Error>>(
        &mut self,
        progress: impl FnMut() -> std::result::Result<(), E>,
    ) -> std::result::Result<&Inventory, E> {
        self.examine(&Wanted::default(), None, progress)?;
        self.inventory.renew(&self.found.iter().map(|(_, stamp)| *stamp).collect());
        Ok(&self.inventory)
    }

    fn examine<E: From<Error>>(
        &mut self,
        wanted: &Wanted,
        expected: Option<&Expected>,
        mut progress: impl FnMut() -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let Self { storage, spec, found, inventory, .. } = self;
        let survey = Survey { storage, spec, wanted, sample_bytes: self.sample_bytes, expected };
        let unknown = Vec::from_iter(found.iter().filter(|(_, stamp)| !inventory.contains(*stamp)));
        for batch in unknown.chunks(BATCH_FILES) {
            let examined = in_parallel(batch, |(found, _)| survey.examine(found))?;
            for ((found, stamp), file) in batch.iter().zip(examined) {
                match file {
                    Some(file) => inventory.insert(*stamp, file),
                    None => self.finder.skip(Skipped::UnknownFormat, &found.object.path),
                }
            }
            progress()?;
        }
        Ok(())
    }

    /// Examines the unknown files, and returns the dataset for the columns of `schema`.
    ///
    /// # Errors
    /// Fails as [`open`](super::open) does.
    pub fn open(self, schema: &Schema) -> Result<Files> {
        Ok(Files::new(self.finish(&columns_of(schema), None)?, None).read_for(schema))
    }

    /// Leaves only the files of a part. If it has none, one file stays to give the columns their
    /// types, and the result is false.
    pub(super) fn keep_part(&mut self, (index, count): (u32, u32)) -> bool {
        // With a file's position instead of its name, a new file would move others between parts.
        let is_own = |(found, _): &(Found, u64)| {
            let path = &found.object.path;
            let pattern = &self.paths[self.positions.get(path).copied().unwrap_or(0)];
            let name = salt(matched_path(pattern, path));
            let values = found.partitions.iter().filter_map(|(_, value)| value.as_deref());
            shard_of(values.fold(name, |hash, value| mix64(hash ^ salt(value))), 0, count).0
                == index
        };
        let has_files = self.found.iter().any(is_own);
        if has_files {
            self.found.retain(is_own);
        } else {
            self.found.truncate(1);
        }
        has_files
    }

    /// Leaves up to `count` files, which are the same in every process.
    pub(super) fn keep_sample(&mut self, count: usize) {
        let step = self.found.len().div_ceil(count).max(1);
        self.found = self.found.drain(..).step_by(step).collect();
    }

    /// Fails if a job such as Spark's has begun to write the files, and has not committed them.
    pub(crate) fn require_finished(&self) -> Result<()> {
        self.finder.unfinished.as_deref().map_or(Ok(()), |folder| Err(spark::unfinished(folder)))
    }

    /// Lets the files be opened during such a write. Returns the error that this prevents.
    pub fn accept_unfinished(&mut self) -> Option<Error> {
        self.finder.unfinished.take().as_deref().map(spark::unfinished)
    }

    /// Returns a hash that changes when a file does.
    pub(crate) fn revision(&self) -> u64 {
        self.found.iter().fold(0, |hash, (_, stamp)| mix64(hash ^ stamp))
    }

    /// Examines the files, for reading the `columns`, or all if there are none.
    pub(super) fn finish(
        mut self,
        columns: &[String],
        expected: Option<&Expected>,
    ) -> Result<Listing> {
        self.require_finished()?;
        let wanted = &Wanted::new(columns.iter().map(String::as_str), &self.spec);
        // The inventory of training data is shared, so it must not depend on the columns.
        let any = &Wanted::default();
        self.examine(if expected.is_some() { wanted } else { any }, expected, || Result::Ok(()))?;
        let Self { paths, spec, storage, finder, found, positions, sample_bytes, inventory } = self;
        let files = found.into_iter().filter_map(|(found, stamp)| inventory.get(stamp, &found));
        let mut files = Vec::from_iter(files);
        let survey = Survey { storage: &storage, spec: &spec, wanted, sample_bytes, expected };
        if expected.is_none() && !wanted.is_empty() && spec.columns.is_empty() {
            let doubtful = (0..files.len()).filter(|&at| may_have_other_header(&files[at], wanted));
            let doubtful = Vec::from_iter(doubtful);
            let examined = in_parallel(&doubtful, |&at| survey.examine(&files[at].found))?;
            for (at, file) in doubtful.into_iter().zip(examined) {
                file.into_iter().for_each(|file| files[at] = file);
            }
        }
        survey.share_columns(&mut files)?;
        if files.is_empty() {
            return Err(Error::NoData { path: describe(&paths), reason: finder.why_empty() });
        }
        let versions = finder.versions();
        let summary = Summary::new(&files, finder);
        tracing::info!("reading {}: {summary}", describe(&paths));
        summary.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let footers = LruCache::new(CACHED_FOOTERS).into();
        Ok(Listing {
            paths,
            spec,
            storage,
            files,
            inventory,
            positions,
            versions,
            summary,
            footers,
        })
    }
}

/// Returns true if the `wanted` columns may show another header than the shape of the file did.
fn may_have_other_header(file: &DataFile, wanted: &Wanted) -> bool {
    let Content::Delimited { layout, .. } = &file.content else { return false };
    let is_as_good = |plain: &Vec<String>| wanted.count_in(plain) >= wanted.count_in(&file.columns);
    wanted.count_in(&names(file)) < wanted.len()
        || layout.plain_names.as_ref().is_some_and(is_as_good)
}

/// Returns the end of `path` that the wildcards of `pattern` have matched, or else its file name.
/// The rest may differ between machines.
fn matched_path<'a>(pattern: &str, path: &'a str) -> &'a str {
    let base = pattern.split_once('*').map(|(start, _)| start.trim_end_matches(|last| last != '/'));
    base.and_then(|base| path.strip_prefix(base)).unwrap_or_else(|| storage::file_name(path))
}
