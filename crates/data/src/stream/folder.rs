//! A folder as a stream.
//!
//! Neither the name nor the modification time of a file tells whether it is new, so the cursor has
//! a short hash of every file that has been cut.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use downpour_core::hash::{FNV_OFFSET, fnv1a, mix64};
use downpour_core::setting::Setting;
use downpour_features::{Error, Format, Result, Schema, filter};
use downpour_store::BucketPath;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::pieces::{FileReader, Packer, Piece, SAMPLE_FILES};
use super::sketch::{self, FileId, Origin, Sketch};
use super::{BUCKET_POLL, Blocks, Cut, CutLimits, Start, Stream, StreamOptions};
use super::{from_text, lost, name_below, to_text, unix_ms};
use crate::Files;
use crate::source::discover::{Finder, Found};
use crate::source::format::FileName;
use crate::source::selector::Selector;
use crate::source::spark::SinkLog;
use crate::source::storage::{Entry, Object, canonical, file_name, join, parent};

/// The most files that a folder may hold.
const FILES_MAX: usize = 18_000;
/// The room for files and sketches that keeps the text of a cursor below 256 KiB.
const CURSOR_BYTES_MAX: usize = 194_000;
/// A local file is taken to be complete once it has not changed for this long.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long a Parquet file may lack its footer after its last change.
const FOOTER_TIMEOUT: Duration = Duration::from_secs(3600);

/// Two bytes each of the hashes of a file's size and of its modification time or entity tag.
type Stamp = [u8; 4];

#[derive(Clone, Default)]
struct Cursor {
    done: BTreeMap<FileId, Stamp>,
    /// What remains of the file that was begun.
    rest: Option<Piece>,
    /// The files that were begun or passed most recently, oldest first.
    sketches: Vec<Sketch>,
}

/// The files, the rest, the sketches and their checksums of a [`Cursor`], as a JSON array.
#[derive(Serialize, Deserialize)]
struct Stored(String, Option<Piece>, String, #[serde(default)] String);

impl Cursor {
    fn parse(path: &str, text: &str) -> Result<Self> {
        let Stored(done, rest, sketches, checksums) = from_text(path, text)?;
        let decode = |text| BASE64_STANDARD.decode(text).map_err(|error| Error::file(path, error));
        let mut sketches =
            Vec::from_iter(decode(sketches)?.chunks(Sketch::BYTES).filter_map(Sketch::parse));
        for (sketch, checksum) in sketches.iter_mut().zip(decode(checksums)?.as_chunks().0) {
            sketch.checksum = u32::from_le_bytes(*checksum);
        }
        let bytes = decode(done)?;
        let mut done = BTreeMap::new();
        for entry in bytes.chunks(size_of::<(FileId, Stamp)>()) {
            done.extend(entry.first_chunk().zip(entry.last_chunk()));
        }
        Ok(Self { done, rest, sketches })
    }

    fn text(&self) -> String {
        let bytes = self.done.iter().flat_map(|(id, stamp)| id.iter().chain(stamp)).copied();
        let sketches = self.sketches.iter().skip(self.excess_sketches());
        let checksums = sketches.clone().flat_map(|sketch| sketch.checksum.to_le_bytes());
        let [done, sketches, checksums] = [
            Vec::from_iter(bytes),
            sketches.flat_map(Sketch::bytes).collect(),
            checksums.collect(),
        ]
        .map(|bytes| BASE64_STANDARD.encode(bytes));
        to_text(&Stored(done, self.rest.clone(), sketches, checksums))
    }

    /// Returns the number of sketches by which the cursor exceeds its room.
    fn excess_sketches(&self) -> usize {
        let files = self.done.len() * size_of::<(FileId, Stamp)>();
        let each = Sketch::BYTES + size_of::<u32>();
        (files + self.sketches.len() * each).saturating_sub(CURSOR_BYTES_MAX).div_ceil(each)
    }
}

fn hash(text: &str) -> [u8; 8] {
    mix64(fnv1a(FNV_OFFSET, text.as_bytes())).to_le_bytes()
}

/// Returns the ID of the file with this path in the folder.
fn id_of(name: &str) -> FileId {
    let [id @ .., _, _] = hash(FileName::new(name).plain);
    id
}

struct File {
    found: Found,
    id: FileId,
    stamp: Stamp,
    /// False while its writer may still be at work.
    is_complete: bool,
}

/// The files of the folder, by modification time and path.
type Listing = Arc<BTreeMap<(u64, String), File>>;

pub(super) struct FolderStream {
    /// The canonical folder, followed by any pattern and condition.
    path: String,
    /// The canonical folder, with a slash at its end.
    root: String,
    options: StreamOptions,
    reader: FileReader,
    /// The last listing, and when it expires.
    listing: Mutex<Option<(Listing, Instant)>>,
    spark_log: Mutex<SinkLog>,
    warned: Mutex<HashSet<String>>,
}

impl FolderStream {
    pub(super) fn new(
        path: String,
        root: &str,
        options: &StreamOptions,
        reader: FileReader,
    ) -> Self {
        let (listing, spark_log, warned) = Default::default();
        let options = options.clone();
        Self { path, root: join(root, ""), options, reader, listing, spark_log, warned }
    }

    fn warn_once(&self, warning: String) {
        if self.warned.lock().insert(warning.clone()) {
            tracing::warn!("{warning}");
        }
    }

    fn name_of<'a>(&self, found: &'a Found) -> &'a str {
        found.object.path.strip_prefix(&self.root).unwrap_or(&found.object.path)
    }

    fn find(&self, name: &str) -> Result<Found> {
        let path = join(&self.root, name);
        let Some(Entry::File(object)) = self.reader.storage.find(&path)? else {
            return Err(lost(&path, "the file was deleted before it was trained; put it back"));
        };
        Ok(Found::plain(object, filter::partitions(parent(&path).unwrap_or_default())))
    }

    /// Returns the names of the files that Spark's streaming sink has committed, if it writes here.
    fn committed(&self) -> Result<Option<HashSet<String>>> {
        let storage = &self.reader.storage;
        let mut folder = self.root.as_str();
        let log = loop {
            if let Some(Entry::Folder(log)) = storage.find(&join(folder, "_spark_metadata/"))? {
                break log;
            }
            match filter::partition(file_name(folder)).and_then(|_| parent(folder)) {
                Some(above) => folder = above,
                None => return Ok(None),
            }
        };
        self.spark_log.lock().committed(storage, &log).map(Some)
    }

    fn is_complete(&self, object: &Object) -> bool {
        // An object appears in a bucket all at once.
        let is_local = BucketPath::split(&object.path).is_none();
        let Some(modified) = object.modified.filter(|_| is_local) else { return true };
        let age = modified.elapsed().unwrap_or_else(|ahead| ahead.duration());
        let is_parquet = FileName::new(file_name(&object.path)).format == Some(Format::Parquet);
        if !is_parquet || !(SETTLE_TIME..FOOTER_TIMEOUT).contains(&age) {
            return age >= SETTLE_TIME;
        }
        // The same four bytes also start the file.
        let tail = object.size.saturating_sub(4).max(4)..object.size;
        let Ok(handle) = self.reader.storage.open(object) else { return true };
        let has_footer = handle.read(tail).is_ok_and(|magic| magic == b"PAR1"[..]);
        if !has_footer {
            self.warn_once(format!("not reading {} until it is completely written", object.path));
        }
        has_footer
    }

    fn list(&self) -> Result<Listing> {
        // A file may be renamed or deleted while the folder is listed.
        match self.list_once() {
            Err(Error::File { .. }) => self.list_once(),
            listing => listing,
        }
    }

    fn list_once(&self) -> Result<Listing> {
        let started = Instant::now();
        // The log comes first, so that the listing has the final size of each committed file.
        let committed = self.committed()?;
        let mut finder = Finder::new(self.reader.storage.clone(), Vec::new());
        finder.add_any(&Selector::parse(&self.path)?)?;
        let has_other_log = finder.has_streaming_log && committed.is_none();
        if has_other_log || finder.found.iter().any(|found| found.table.is_some()) {
            let reason = "these files belong to a table or to the output of a Spark stream; to \
                 follow a Delta table or such an output, create it first and name its own folder";
            return Err(Error::file(&self.path, reason));
        }
        for (why, paths) in finder.skipped {
            // Writers give their unfinished files ever new names, which are not worth a line each.
            if self.warned.lock().insert(format!("{why:?}")) {
                tracing::warn!("{}", why.warning(&paths));
            }
        }
        let paths: HashSet<_> =
            finder.found.iter().map(|found| found.object.path.clone()).collect();
        let mut files = BTreeMap::new();
        for found in finder.found {
            let Object { path, size, modified, e_tag, .. } = &found.object;
            // A link or a compressed copy next to its original has no new rows.
            let originals = [&canonical(path), FileName::new(path).plain];
            let is_copy = originals.iter().any(|&other| other != path && paths.contains(other));
            let is_uncommitted =
                committed.as_ref().is_some_and(|names| !names.contains(file_name(path)));
            if *size == 0 || is_copy || is_uncommitted {
                continue;
            }
            let modified_ms = modified.map_or(0, unix_ms);
            let id = id_of(self.name_of(&found));
            let size = mix64(*size).to_le_bytes();
            let version = hash(&e_tag.clone().unwrap_or_else(|| modified_ms.to_string()));
            let stamp = [size[0], size[1], version[0], version[1]];
            let is_complete = committed.is_some() || self.is_complete(&found.object);
            files.insert((modified_ms, path.clone()), File { found, id, stamp, is_complete });
        }
        if files.len() > FILES_MAX {
            let reason = format!(
                "the folder has {} files, but a stream can keep track of only {FILES_MAX}; move \
                 trained files out of it, or write a Delta table",
                files.len()
            );
            return Err(Error::file(&self.path, reason));
        }
        let files = Arc::new(files);
        let shortest = BucketPath::split(&self.root).map_or(Duration::ZERO, |_| BUCKET_POLL);
        let lifetime = (started.elapsed() * 10).clamp(shortest, Duration::from_secs(30));
        *self.listing.lock() = Some((files.clone(), Instant::now() + lifetime));
        Ok(files)
    }

    /// Lists the folder, and gives the files that were just written the time to count as complete.
    fn list_settled(&self) -> Result<Listing> {
        let files = self.list()?;
        if files.values().all(|file| file.is_complete) {
            return Ok(files);
        }
        std::thread::sleep(SETTLE_TIME);
        self.list()
    }

    /// Returns the cursor after all complete files, or after those that are older than `time`.
    fn cursor_before(&self, time: Option<SystemTime>) -> Result<String> {
        let mut cursor = Cursor::default();
        for file in self.list_settled()?.values() {
            if file.is_complete && (time.is_none() || file.found.object.modified < time) {
                cursor.done.insert(file.id, file.stamp);
            }
        }
        Ok(cursor.text())
    }

    /// Adds a file to the cut unless its rows have been trained. Returns false if the cut is full
    /// before the file's end.
    fn add(
        &self,
        file: &File,
        present: &HashSet<FileId>,
        cursor: &mut Cursor,
        packer: &mut Packer,
    ) -> Result<bool> {
        let File { found, id, stamp, .. } = file;
        let path = &found.object.path;
        let examined = match cursor.rest {
            Some(_) => None,
            None => sketch::examine(
                &self.reader,
                (*id, found),
                packer.limits,
                &cursor.sketches,
                present,
            )?,
        };
        let (sketch, origin) = examined.unzip();
        let mut is_done = true;
        match origin {
            None | Some(Origin::New) => {
                is_done = packer.add(self.name_of(found), found, &mut cursor.rest)?;
            }
            Some(Origin::Replaces(old)) if cursor.done.get(&old) == Some(stamp) => {
                tracing::info!("{path} was trained under another name, and is not trained again");
                cursor.sketches.retain(|sketch| sketch.id != old);
            }
            Some(_) if self.options.skip_rewrites => {
                self.warn_once(format!("{path} repeats rows of earlier files, and is skipped"));
            }
            Some(_) => {
                let reason = format!(
                    "the file repeats rows of earlier files, as a copy or a compaction does, so \
                     new rows cannot be told from trained ones; move it out of the folder, or use \
                     {} to skip such files, including any new rows in them",
                    Setting::SkipRewrites
                );
                return Err(Error::file(path, reason));
            }
        }
        cursor.sketches.extend(sketch.filter(|_| is_done || cursor.rest.is_some()));
        Ok(is_done)
    }

    /// Fails if a file that has kept its size, but not its time, may have other rows.
    fn check_touched(&self, file: &File, cursor: &Cursor, limits: CutLimits) -> Result<()> {
        let path = &file.found.object.path;
        if let Some(old) = cursor.sketches.iter().rfind(|sketch| sketch.id == file.id)
            && sketch::is_unchanged(&self.reader, &file.found, limits, old)?
        {
            return Ok(());
        }
        if self.options.skip_rewrites {
            self.warn_once(format!("{path} was written again, and is skipped"));
            return Ok(());
        }
        let reason = format!(
            "the file was written again after the stream had passed it, so new rows cannot be told \
             from trained ones; move it out of the folder and add its new rows as a new file, or \
             use {} to skip such files",
            Setting::SkipRewrites
        );
        Err(Error::file(path, reason))
    }

    /// Forgets deleted files if the cursor is full. Until then, they can safely be put back.
    fn make_room(&self, cursor: &mut Cursor, present: &HashSet<FileId>) -> Result<()> {
        /// Fewer files are not worth a listing. A cursor has room for them beyond [`FILES_MAX`].
        const FORGOTTEN_MIN: usize = 500;
        let excess = cursor.excess_sketches();
        if excess == 0 {
            return Ok(());
        }
        // A file that still has a sketch may turn out to be renamed.
        let mut kept = present.clone();
        kept.extend(cursor.sketches.iter().skip(excess).map(|sketch| sketch.id));
        if cursor.done.keys().filter(|&id| !kept.contains(id)).count() >= FORGOTTEN_MIN {
            // Only a listing that is newer than the cursor shows that a file is gone.
            kept.extend(self.list()?.values().map(|file| file.id));
            cursor.done.retain(|id, _| kept.contains(id));
        }
        Ok(())
    }

    /// Sketches recognize only some rewrites, but every rewrite deletes its input. `files` must be
    /// newer than `cursor`.
    fn warn_of_deletions(&self, files: &Listing, cursor: &Cursor) {
        let done = &cursor.done;
        if files.values().filter(|file| done.contains_key(&file.id)).count() < done.len() {
            self.warn_once(format!(
                "files that the stream had passed have left {}. That is harmless if they were \
                 deleted or renamed. If they were sorted or compacted into new files, their rows \
                 may be trained again; write a Delta table instead",
                self.path
            ));
        }
    }

    fn cut_from(
        &self,
        files: &Listing,
        mut cursor: Cursor,
        end: Option<&Cursor>,
        limits: CutLimits,
    ) -> Result<Cut> {
        let mut begun = cursor.rest.as_ref().map(|rest| rest.file.as_str());
        let mut waiting = Vec::new();
        for file in files.values() {
            let path = &file.found.object.path;
            match cursor.done.get(&file.id) {
                Some(stamp) if stamp[..2] != file.stamp[..2] => {
                    let reason = "the file changed after the stream had passed it; move it out of \
                         the folder, and add its new rows as a new file. A slow writer must use a \
                         name that starts with a dot, and rename the file when it is complete";
                    return Err(Error::file(path, reason));
                }
                Some(stamp) if *stamp != file.stamp => {
                    self.check_touched(file, &cursor, limits)?;
                    cursor.done.insert(file.id, file.stamp);
                }
                Some(_) => {}
                None if begun.take_if(|name| *name == self.name_of(&file.found)).is_some() => {
                    waiting.insert(0, file);
                }
                None if end.map_or(file.is_complete, |end| end.done.contains_key(&file.id)) => {
                    waiting.push(file);
                }
                None => {}
            }
        }
        if let Some(name) = begun {
            let cause = "the file was deleted while it was being trained; put it back";
            return Err(lost(&join(&self.root, name), cause));
        }
        let mut packer = Packer::new(&self.reader, limits);
        let mut waiting = waiting.into_iter();
        let present: HashSet<_> = files.values().map(|file| file.id).collect();
        while let Some(file) = waiting.next()
            && self.add(file, &present, &mut cursor, &mut packer)?
        {
            cursor.done.insert(file.id, file.stamp);
        }
        self.make_room(&mut cursor, &present)?;
        Ok(packer.finish(cursor.text(), waiting.map(|file| file.found.object.size).sum()))
    }
}

impl Stream for FolderStream {
    fn name(&self) -> String {
        self.path.clone()
    }

    fn first_cursor(&self) -> Result<String> {
        match self.options.start {
            Start::Earliest => Ok(Cursor::default().text()),
            Start::Latest => self.cursor_before(None),
            Start::Time(time) => self.cursor_before(Some(time)),
        }
    }

    fn end_cursor(&self) -> Result<String> {
        self.cursor_before(None)
    }

    fn cut(&self, cursor: &str, end: Option<&str>, limits: CutLimits) -> Result<Cut> {
        let cursor = Cursor::parse(&self.path, cursor)?;
        let end = end.map(|end| Cursor::parse(&self.path, end)).transpose()?;
        let cached = self.listing.lock().clone().filter(|(_, expiry)| Instant::now() < *expiry);
        // An old listing may delay a file, but it must neither fail nor end a run.
        if let Some((files, _)) = cached
            && let Ok(cut) = self.cut_from(&files, cursor.clone(), end.as_ref(), limits)
            && (end.is_none() || cut.backlog > 0)
        {
            return Ok(cut);
        }
        let files = self.list()?;
        self.warn_of_deletions(&files, &cursor);
        self.cut_from(&files, cursor, end.as_ref(), limits)
    }

    fn jump(&self, cursor: &str, target: &str) -> Result<String> {
        // The trained files must still be recognized when they are renamed or compacted.
        let mut cursor = Cursor::parse(&self.path, cursor)?;
        let present: HashSet<_> = self.list()?.values().map(|file| file.id).collect();
        cursor.done.extend(Cursor::parse(&self.path, target)?.done);
        if cursor.rest.take().is_some() {
            // The begun file starts over unless it is skipped, and is no copy of itself.
            cursor.sketches.pop_if(|begun| !cursor.done.contains_key(&begun.id));
        }
        self.make_room(&mut cursor, &present)?;
        Ok(cursor.text())
    }

    fn passed(&self, cursor: &str, files: &Files) -> Result<Vec<bool>> {
        let Cursor { done, rest, .. } = Cursor::parse(&self.path, cursor)?;
        let begun = rest.map(|rest| rest.file);
        let is_passed = |name: String| done.contains_key(&id_of(&name)) || Some(name) == begun;
        Ok(files.files().map(|path| name_below(&self.root, path).is_some_and(is_passed)).collect())
    }

    fn read(&self, task: &str, schema: &Schema, block_rows: usize) -> Result<Blocks> {
        let mut pieces = Vec::new();
        for piece in from_text::<Vec<Piece>>(&self.path, task)? {
            let found = self.find(&piece.file)?;
            let written_ms = found.object.modified.map_or(0, unix_ms);
            pieces.push((piece, found, written_ms));
        }
        self.reader.read(pieces, schema, block_rows)
    }

    fn sample(&self, schema: &Schema) -> Result<Option<Files>> {
        let files = self.list_settled()?;
        let newest = files.values().rev().filter(|file| file.is_complete).take(SAMPLE_FILES);
        let newest = Vec::from_iter(newest.map(|file| file.found.clone()));
        self.reader.sample(&self.path, &newest, schema)
    }
}
