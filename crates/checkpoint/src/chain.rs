//! Reads the rows of a checkpoint from its own files and those of its bases.
//!
//! The newest version of a row wins, and a file's removals apply only to older files.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use downpour_core::id::{RowStamp, ShardId, VariableId};
use downpour_core::model::tensor_bytes;
use downpour_proto::v1::snapshot_chunk::Chunk;
use foldhash::HashSet;

use crate::layout::Scope;
use crate::manifest::Manifest;
use crate::read::ShardReader;
use crate::repository::{Repository, chain_files};
use crate::{Error, blocking};

/// What a shard file records about a variable.
#[derive(Clone, Debug)]
pub enum Change {
    /// These rows or blocks have new values.
    Written(Rows),
    /// The table no longer has the rows of these keys.
    Removed(VariableId, Vec<u64>),
}

/// Some rows of a table, or one block of a dense variable. The key of a block is its number.
#[derive(Clone, Debug)]
pub struct Rows {
    /// The variable.
    pub variable: VariableId,
    /// The size of a row in `floats`.
    pub(crate) row_bytes: usize,
    /// The rows as they were read, including those that `keys` leaves out.
    pub(crate) floats: Bytes,
    /// The [`RowStamp`] of each row in `floats`. A block has none.
    pub(crate) stamps: Bytes,
    /// The position in `floats` and the key of each row.
    pub(crate) keys: Vec<(u32, u64)>,
}

impl Change {
    /// Decodes a piece from a [`ShardReader`]. Returns `None` if it changes no row or block.
    #[must_use]
    pub fn decode(piece: Chunk) -> Option<Self> {
        let (variable, keys, floats, stamps): (_, Vec<_>, _, _) = match piece {
            Chunk::Rows(rows) => (
                rows.variable,
                (0..).zip(tensor_bytes::keys(&rows.keys)).collect(),
                rows.floats,
                rows.lsns,
            ),
            // Blocks can differ in length, but a reader returns one per piece.
            Chunk::Blocks(blocks) => (
                blocks.variable,
                vec![(0, u64::from(*blocks.blocks.first()?))],
                blocks.floats,
                Bytes::new(),
            ),
            Chunk::Keys(keys) if !keys.removed.is_empty() => {
                let removed = tensor_bytes::keys(&keys.removed).collect();
                return Some(Self::Removed(VariableId(keys.variable), removed));
            }
            _ => return None,
        };
        let row_bytes = floats.len().checked_div(keys.len())?;
        Some(Self::Written(Rows {
            variable: VariableId(variable),
            row_bytes,
            floats,
            stamps,
            keys,
        }))
    }
}

impl Rows {
    /// Returns the stamp of each row, in the order of [`Rows::iter`]. A block has none.
    pub fn stamps(&self) -> impl Iterator<Item = RowStamp> {
        let (stamps, _) = self.stamps.as_chunks();
        self.keys.iter().filter_map(|&(position, _)| {
            Some(RowStamp(u64::from_le_bytes(*stamps.get(position as usize)?)))
        })
    }

    /// Returns the keys of the rows that were imported.
    pub fn imported(&self) -> impl Iterator<Item = u64> {
        let rows = self.keys.iter().zip(self.stamps());
        rows.filter(|(_, stamp)| stamp.is_imported()).map(|(&(_, key), _)| key)
    }

    /// Returns each key with the little-endian floats of its row: the weights, followed by the
    /// optimizer's slots and any update count unless the reader leaves those out.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.keys.iter().map(|&(position, key)| {
            (key, &self.floats[position as usize * self.row_bytes..][..self.row_bytes])
        })
    }
}

/// Reads each row and block that one shard has in a checkpoint exactly once. It holds the keys of
/// the shard's incremental files in memory.
///
/// Call [`ChainReader::open_next`] until it returns false, and after each call
/// [`ChainReader::next_rows`] until it returns `None`. Only then has a file's checksum been
/// verified.
pub struct ChainReader {
    repository: Repository,
    chain: Arc<[Manifest]>,
    shard: ShardId,
    scope: Scope,
    /// The positions in `chain` of the shard's files that are still to be opened, oldest first.
    unopened: Vec<usize>,
    file: Option<ShardReader>,
    /// The next files, which were opened together with an earlier one.
    ahead: std::vec::IntoIter<ShardReader>,
    /// The keys that the files read so far hold or removed, by variable.
    newer: BTreeMap<VariableId, HashSet<u64>>,
    /// The removals of the current file.
    removals: Vec<(VariableId, Vec<u64>)>,
    /// The admission counts of the current file.
    counts: BTreeMap<VariableId, Vec<u8>>,
}

impl ChainReader {
    /// Creates a reader for a shard of the last checkpoint in `chain`, which is the result of
    /// [`Repository::chain`].
    ///
    /// # Errors
    /// Fails if the shard's files do not continue each other.
    pub fn new(
        repository: &Repository,
        chain: &Arc<[Manifest]>,
        shard: ShardId,
        scope: Scope,
    ) -> Result<Self, Error> {
        let files =
            chain_files(chain, shard).map_err(|bad| bad.in_object(repository.store().uri()))?;
        let files = files.iter().filter(|(_, file)| scope != Scope::Dense || file.entry.blocks > 0);
        let position = |owner| chain.iter().position(|manifest| std::ptr::eq(manifest, owner));
        Ok(Self {
            repository: repository.clone(),
            chain: Arc::clone(chain),
            shard,
            scope,
            unopened: files.filter_map(|&(owner, _)| position(owner)).collect(),
            file: None,
            ahead: Vec::new().into_iter(),
            newer: BTreeMap::new(),
            removals: Vec::new(),
            counts: BTreeMap::new(),
        })
    }

    /// Passes all rows to `add` on a blocking thread, and returns the final `state`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is damaged, or with the error of `add`.
    pub async fn fold<T: Send + 'static, E: From<Error> + Send + 'static>(
        mut self,
        mut state: T,
        add: fn(&mut T, Rows) -> Result<(), E>,
    ) -> Result<T, E> {
        while self.open_next().await? {
            let name = format!("shard {}", self.shard);
            let read = move || {
                while let Some(rows) = self.next_rows()? {
                    add(&mut state, rows)?;
                }
                Ok::<_, E>((self, state))
            };
            (self, state) = blocking(name, || Ok(read())).await??;
        }
        Ok(state)
    }

    /// Opens the next file, from the newest to the oldest. Returns false if there is none.
    ///
    /// # Errors
    /// See [`Repository::open_file`].
    pub async fn open_next(&mut self) -> Result<bool, Error> {
        self.file = None;
        self.counts.clear();
        if self.unopened.is_empty() {
            return Ok(false);
        }
        for (variable, keys) in self.removals.drain(..) {
            self.newer.entry(variable).or_default().extend(keys);
        }
        if self.ahead.as_slice().is_empty() {
            let files = self.unopened.iter().rev().map(|&at| (&self.chain[at], self.shard));
            let files = Vec::from_iter(files);
            self.ahead = self.repository.open_some(&files, self.scope).await?.into_iter();
        }
        self.unopened.pop();
        self.file = self.ahead.next();
        Ok(true)
    }

    /// Returns the file that is open.
    #[must_use]
    pub fn file(&self) -> Option<&ShardReader> {
        self.file.as_ref()
    }

    /// Takes the admission counts of each table in the open file, once all its rows are read.
    pub fn take_counts(&mut self) -> BTreeMap<VariableId, Vec<u8>> {
        std::mem::take(&mut self.counts)
    }

    /// Returns the next rows of the open file that no newer file has replaced or removed, or `None`
    /// at its end. This blocks.
    ///
    /// # Errors
    /// See [`ShardReader::next_piece`].
    pub fn next_rows(&mut self) -> Result<Option<Rows>, Error> {
        let Some(file) = &mut self.file else { return Ok(None) };
        while let Some(piece) = file.next_piece()? {
            if let Chunk::Keys(keys) = &piece {
                let counts = self.counts.entry(VariableId(keys.variable)).or_default();
                counts.extend_from_slice(&keys.counts);
            }
            match Change::decode(piece) {
                Some(Change::Written(mut rows)) => {
                    let newer = self.newer.entry(rows.variable).or_default();
                    // The oldest file is usually the largest, and no other needs its keys.
                    match self.unopened.len() {
                        0 => rows.keys.retain(|(_, key)| !newer.contains(key)),
                        _ => rows.keys.retain(|&(_, key)| newer.insert(key)),
                    }
                    if !rows.keys.is_empty() {
                        return Ok(Some(rows));
                    }
                }
                Some(Change::Removed(variable, keys)) => self.removals.push((variable, keys)),
                None => {}
            }
        }
        Ok(None)
    }
}
