//! Recognizes trained rows in a new file of a folder.
//!
//! Sizes and row counts alone cannot tell compaction from retention, and a compactor may write its
//! output long before it deletes its input. So the cursor has a few hashes of each file's rows.
//! They cover the encoded values, which are the same in every format.

use std::collections::HashSet;

use downpour_core::hash::{FNV_OFFSET, mix64};
use downpour_features::{Encoded, Result};
use downpour_store::BucketPath;

use super::pieces::FileReader;
use super::{CutLimits, unix_ms};
use crate::source::discover::Found;

/// The number of rows at the start of a file that identify it.
const HEAD_ROWS: usize = 256;
/// Fewer distinct rows than this may recur by chance.
const DISTINCT_ROWS_MIN: usize = 8;
/// Rows that a new file would have by a higher chance than this are no sign of a rewrite.
const CHANCE_MAX: f64 = 0.01;

/// A hash of a file's path in the folder.
pub(super) type FileId = [u8; 6];

/// What the cursor knows about the rows of a file.
#[derive(Clone, Copy)]
pub(super) struct Sketch {
    pub(super) id: FileId,
    /// A hash of the first [`HEAD_ROWS`] rows.
    head: [u8; 6],
    first_row: u32,
    rows: u32,
    /// The [`checksum`] of the file, or 0 if it is unknown.
    pub(super) checksum: u32,
}

impl Sketch {
    /// The stored size without the checksum, which the cursor keeps in a list of its own.
    pub(super) const BYTES: usize = 20;

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (&id, bytes) = bytes.split_first_chunk()?;
        let (&head, bytes) = bytes.split_first_chunk()?;
        let first_row = u32::from_le_bytes(*bytes.first_chunk()?);
        Some(Self {
            id,
            head,
            first_row,
            rows: u32::from_le_bytes(*bytes.last_chunk()?),
            checksum: 0,
        })
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        [&self.id[..], &self.head, &self.first_row.to_le_bytes(), &self.rows.to_le_bytes()].concat()
    }
}

/// Where the rows of a file come from.
pub(super) enum Origin {
    New,
    /// The file has the first rows and the row count of this one, which has left the folder.
    Replaces(FileId),
    /// The file has rows of earlier files, and perhaps new ones too.
    Rewrite,
}

/// Compares a new file with the `known` ones, oldest first, of which the folder still has those in
/// `present`. Returns `None` if the file has no valid row.
pub(super) fn examine(
    reader: &FileReader,
    (id, found): (FileId, &Found),
    limits: CutLimits,
    known: &[Sketch],
    present: &HashSet<FileId>,
) -> Result<Option<(Sketch, Origin)>> {
    let (rows, mut blocks) = reader.scan(found, limits, HEAD_ROWS)?;
    let mut hashes = Vec::new();
    while hashes.len() < HEAD_ROWS
        && let Some(block) = blocks.next()
    {
        hashes.extend(row_hashes(&block?.rows));
    }
    let Some(&first_row) = hashes.first() else { return Ok(None) };
    let mut sketch = Sketch {
        id,
        head: [0; 6],
        first_row,
        rows: rows as u32,
        checksum: checksum(reader, found)?,
    };
    let modified_ms = found.object.modified.map_or(0, unix_ms);
    let mut distinct = HashSet::new();
    let mut prefixes = foldhash::HashSet::default();
    let mut prefix = 0;
    for &hash in hashes.iter().take(HEAD_ROWS) {
        distinct.insert(hash);
        prefix = mix64(prefix ^ u64::from(hash));
        let is_telling = distinct.len() >= DISTINCT_ROWS_MIN;
        // A local file keeps its time when it is renamed, which tells it from a chance match.
        let [head @ .., _, _] = (prefix ^ if is_telling { 0 } else { modified_ms }).to_le_bytes();
        sketch.head = head;
        prefixes.extend(is_telling.then_some(head));
    }
    let gone = known.iter().rev().filter(|old| !present.contains(&old.id));
    if let Some(old) = gone.clone().find(|old| (old.head, old.rows) == (sketch.head, sketch.rows)) {
        return Ok(Some((sketch, Origin::Replaces(old.id))));
    }
    if known.iter().any(|old| prefixes.contains(&old.head)) {
        return Ok(Some((sketch, Origin::Rewrite)));
    }

    // A compactor may also reorder rows. Only a matching row count is worth a scan of the file.
    let mut total = 0;
    let mut sought = HashSet::new();
    for old in gone {
        total += u64::from(old.rows);
        sought.insert(old.first_row);
        if total >= rows {
            break;
        }
    }
    if total != rows || sought.len() < 2 {
        return Ok(Some((sketch, Origin::New)));
    }
    let mut all = hashes;
    for block in blocks {
        all.extend(row_hashes(&block?.rows));
    }
    all.sort_unstable();
    let has_all = sought.iter().all(|hash| all.binary_search(hash).is_ok());
    // By the Good-Turing estimate, the file has an unrelated row as often as it repeats its own.
    let single = all.chunk_by(PartialEq::eq).filter(|equal| equal.len() == 1).count();
    let chance = (1.0 - single as f64 / all.len() as f64).powi(sought.len() as i32);
    let is_rewrite = has_all && chance <= CHANCE_MAX;
    Ok(Some((sketch, if is_rewrite { Origin::Rewrite } else { Origin::New })))
}

/// Returns true if a file that has been touched is known to be the one that `old` describes.
pub(super) fn is_unchanged(
    reader: &FileReader,
    found: &Found,
    limits: CutLimits,
    old: &Sketch,
) -> Result<bool> {
    if old.checksum != 0 {
        return Ok(checksum(reader, found)? == old.checksum);
    }
    // An entity tag changes with the contents. A local file without a checksum has only its rows.
    if BucketPath::split(&found.object.path).is_some() {
        return Ok(false);
    }
    let now = examine(reader, (old.id, found), limits, &[], &HashSet::new())?;
    Ok(now.is_some_and(|(now, _)| (now.first_row, now.rows) == (old.first_row, old.rows)))
}

/// Returns a checksum of all bytes of a local file, and 0 for one in a bucket.
fn checksum(reader: &FileReader, Found { object, .. }: &Found) -> Result<u32> {
    const BLOCK_BYTES: u64 = 1 << 20;
    if BucketPath::split(&object.path).is_some() {
        return Ok(0);
    }
    let starts = (0..object.size).step_by(BLOCK_BYTES as usize);
    Ok(reader.storage.checksum(object, starts.map(|start| start..start + BLOCK_BYTES))?.max(1))
}

fn row_hashes(encoded: &Encoded) -> Vec<u32> {
    let hash = |row: usize| {
        let keys = encoded.features.iter().flat_map(|feature| feature.row(row)).copied();
        let times = encoded.times.len() / encoded.rows();
        let times = encoded.times[row * times..][..times].iter().map(|time| time.cast_unsigned());
        let floats = [&encoded.numbers, &encoded.labels, &encoded.parallel_floats];
        let values = floats.into_iter().flat_map(|values| {
            let width = values.len() / encoded.rows();
            values[row * width..][..width].iter().map(|value| u64::from(value.to_bits()))
        });
        let width = encoded.passthrough.len() / encoded.rows();
        let texts = encoded.passthrough[row * width..][..width].iter().flatten();
        let values = values.chain(texts.map(|text| downpour_core::hash::fnv1a(FNV_OFFSET, text)));
        keys.chain(values).chain(times).fold(FNV_OFFSET, |hash, value| mix64(hash ^ value)) as u32
    };
    (0..encoded.rows()).map(hash).collect()
}
