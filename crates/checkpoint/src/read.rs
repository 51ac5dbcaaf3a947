//! Validates a shard file and reads its rows and blocks in pieces of bounded size.
//!
//! The contents are untrusted even when the checksum matches. A file is rejected if a tensor's
//! offset or size does not match the variable definitions, a key belongs to another shard, an LSN
//! is outside the file's range, or a value is not finite.
//!
//! Each byte is read once, so the checksum is known only at the end. A caller must discard what it
//! built from the pieces unless it receives [`Chunk::End`].

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::spec::{DenseSpec, Shape, TableSpec, Variable};
use downpour_core::model::tensor_bytes::{self, FLOAT_BYTES, all_finite};
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use serde_json::value::RawValue;

use crate::head::ShardHeader;
use crate::layout::{
    Column, Dtype, Scope, Tensor, checksums_column, columns, float_widths, key_columns,
};
use crate::store::Download;
use crate::{Error, Malformed};

/// Maximum header size: enough for 65,536 session states and 4,096 variable definitions. The
/// safetensors limit is 100 MB.
const HEADER_BYTES_MAX: u64 = 96 << 20;
/// Approximate size of the row data in one piece, which stays in the CPU's cache while it is
/// hashed, validated and loaded.
const PIECE_BYTES: usize = 256 << 10;
/// Maximum number of session states in one piece.
const SESSIONS_PER_PIECE_MAX: usize = 256;

/// Reads a shard file. The structure is validated on open, the values as they are read, and the
/// checksum before the last piece.
///
/// Its methods block, so async code must call them on a blocking thread.
pub struct ShardReader {
    input: Download,
    header: ShardHeader,
    /// The variables that have not been fully read.
    remaining: VecDeque<Tensors>,
    /// The keys read so far from the current table.
    keys: Vec<u64>,
    /// The id and LSN of each unread block of the current dense variable.
    unread_blocks: VecDeque<(u32, u64)>,
    /// The number of values read so far from the current dense variable.
    floats_done: u64,
    /// The number of rows in the entire file.
    rows: u64,
    blocks: u64,
    stage: Stage,
    scope: Scope,
    /// The offset of the checksums of the scopes. Not every file of format version 1 has them.
    checksums_start: Option<u64>,
}

/// The reason that reading stopped.
enum Fault {
    Malformed(Malformed),
    Unreadable(Error),
}

impl From<Malformed> for Fault {
    fn from(bad: Malformed) -> Self {
        Fault::Malformed(bad)
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Fault::Unreadable(error)
    }
}

impl Fault {
    /// Returns the error to report. Corruption usually shows as an invalid field before the end of
    /// the file, but the checksum is the better explanation.
    fn explain(self, input: &mut Download) -> Error {
        match self {
            Fault::Malformed(bad) => {
                input.verify().err().unwrap_or_else(|| bad.in_object(input.name()))
            }
            Fault::Unreadable(error) => error,
        }
    }
}

enum Stage {
    Metadata,
    /// Reading session states; holds the number read so far.
    Sessions(usize),
    Parameters,
    End,
}

struct Tensors {
    /// The variable's index in the header.
    index: usize,
    /// The number of rows or blocks.
    entry_count: u64,
    /// The number of values of a dense variable.
    values: u64,
    /// The file offset of each column.
    starts: Vec<u64>,
    /// The unread file offsets of the removed keys and of the admission counters.
    unread_keys: [Range<u64>; 2],
}

impl ShardReader {
    /// Opens a file that is in memory. Its checksum is not known, and therefore not verified.
    ///
    /// # Errors
    /// Fails if the file is malformed. The error names `object` and the field.
    pub fn from_bytes(object: &str, content: impl Into<Bytes>) -> Result<Self, Error> {
        Self::open(Download::of(object, content.into()))
    }

    /// Reads the header and validates the layout of every tensor.
    pub(crate) fn open(mut input: Download) -> Result<Self, Error> {
        let (head, left, checksums_start) =
            read_header(&mut input).map_err(|fault| fault.explain(&mut input))?;
        let lines = |table: bool| {
            let of = |left: &&Tensors| matches!(shape(&head, left), Shape::Table(_)) == table;
            left.iter().filter(of).map(|tensors| tensors.entry_count).sum()
        };
        let rows = lines(true);
        let blocks = lines(false);
        Ok(ShardReader {
            input,
            header: head,
            remaining: left.into(),
            keys: Vec::new(),
            unread_blocks: VecDeque::new(),
            floats_done: 0,
            rows,
            blocks,
            stage: Stage::Metadata,
            scope: Scope::All,
            checksums_start,
        })
    }

    /// Skips what is outside of `scope`. With [`Scope::Weights`], no piece has optimizer state.
    #[must_use]
    pub fn with_scope(mut self, scope: Scope) -> Self {
        if scope == Scope::Dense {
            self.remaining
                .retain(|tensors| matches!(shape(&self.header, tensors), Shape::Dense(_)));
        }
        if scope == Scope::Weights {
            self.remaining.iter_mut().for_each(|tensors| tensors.unread_keys[1] = 0..0);
        }
        ShardReader { scope, ..self }
    }

    /// Returns the number of bytes read from the file so far.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.input.bytes_read()
    }

    /// Skips the remaining pieces and verifies the checksum. A caller that rejects a piece can use
    /// this to find out whether the file is corrupt.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn verify_checksum(mut self) -> Result<(), Error> {
        self.input.verify()
    }

    /// Returns the file's header.
    #[must_use]
    pub fn header(&self) -> &ShardHeader {
        &self.header
    }

    pub(crate) fn header_mut(&mut self) -> &mut ShardHeader {
        &mut self.header
    }

    /// Returns the number of rows and the number of blocks in the file.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.rows, self.blocks)
    }

    /// Returns the next piece of the stored snapshot, or `None` after the last one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt, or a tensor is invalid. The error names the
    /// file, and the tensor if the checksum matches.
    pub fn next_piece(&mut self) -> Result<Option<Chunk>, Error> {
        let sessions = &self.header.sessions;
        match self.stage {
            Stage::Metadata => {
                self.stage = Stage::Sessions(0);
                Ok(Some(Chunk::Metadata(self.header.metadata.clone())))
            }
            Stage::Sessions(read) if read < sessions.len() => {
                let sessions =
                    sessions[read..].iter().take(SESSIONS_PER_PIECE_MAX).cloned().collect();
                self.stage = Stage::Sessions(read + SESSIONS_PER_PIECE_MAX);
                Ok(Some(Chunk::Sessions(v1::SnapshotSessions { sessions, ..Default::default() })))
            }
            Stage::Sessions(_) | Stage::Parameters => {
                self.stage = Stage::Parameters;
                let piece = self.parameters().map_err(|fault| fault.explain(&mut self.input))?;
                if piece.is_some() {
                    return Ok(piece);
                }
                match self.checksums_start.filter(|_| self.scope != Scope::All) {
                    Some(start) => self.input.verify_partly(start + 4 * self.scope as u64)?,
                    None => self.input.verify()?,
                }
                self.stage = Stage::End;
                Ok(Some(Chunk::End(v1::SnapshotEnd { rows: self.rows, blocks: self.blocks })))
            }
            Stage::End => Ok(None),
        }
    }

    /// Reads and validates the rest of the file, discarding the data.
    ///
    /// # Errors
    /// See [`ShardReader::next_piece`].
    pub fn check(mut self) -> Result<(), Error> {
        while self.next_piece()?.is_some() {}
        Ok(())
    }

    fn parameters(&mut self) -> Result<Option<Chunk>, Fault> {
        while let Some(tensors) = self.remaining.front_mut() {
            if let Some(at) = tensors.unread_keys.iter().position(|range| !range.is_empty()) {
                let unread = &mut tensors.unread_keys[at];
                let mut parts = [Bytes::new(), Bytes::new()];
                let bytes = (unread.end - unread.start).min(PIECE_BYTES as u64);
                parts[at] = self.input.read(unread.start, bytes as usize)?.into();
                unread.start += bytes;
                let ([removed, counts], variable) = (parts, tensors.index as u32 + 1);
                return Ok(Some(Chunk::Keys(v1::SnapshotKeys { variable, removed, counts })));
            }
            let piece = match shape(&self.header, tensors).clone() {
                Shape::Table(table) => self.rows_piece(&table)?,
                Shape::Dense(dense) => self.block_piece(&dense)?,
            };
            if piece.is_some() {
                return Ok(piece);
            }
            self.remaining.pop_front();
            (self.keys, self.floats_done) = (Vec::new(), 0);
        }
        Ok(None)
    }

    /// Reads the next rows of the current table. Returns `None` after the last ones.
    fn rows_piece(&mut self, table: &TableSpec) -> Result<Option<Chunk>, Fault> {
        let tensors = &self.remaining[0];
        let variable = &self.header.variables()[tensors.index];
        let columns = columns(variable);
        let mut widths = float_widths(variable, table.dim as usize);
        if self.scope == Scope::Weights {
            widths.truncate(1);
        }
        let stride = widths.iter().sum::<usize>() * FLOAT_BYTES;
        let done = self.keys.len() as u64;
        let expected_rows = tensors.entry_count;
        let count = (PIECE_BYTES / stride).max(1).min((expected_rows - done) as usize);
        if count == 0 {
            check_unique(&columns[0].name, "key", &mut self.keys)?;
            return Ok(None);
        }
        let mut column = |index: usize, width: usize| {
            self.input.read(tensors.starts[index] + done * width as u64, count * width)
        };
        let keys = column(0, 8)?;
        let lsns = column(1, 8)?;
        let is_foreign = is_foreign(&self.header, variable);
        if let Some(key) = tensor_bytes::keys(&keys).find(|&key| is_foreign(key)) {
            let problem = format!("key {key} belongs to another shard");
            return Err(Malformed::new(&columns[0].name, problem).into());
        }
        self.keys.extend(tensor_bytes::keys(&keys));
        let stamps = tensor_bytes::keys(&lsns).map(RowStamp);
        check_lsns(&columns[1].name, stamps.map(RowStamp::lsn), &self.header)?;
        let mut parts = Vec::with_capacity(widths.len());
        for (&width, index) in widths.iter().zip(2..) {
            let part = column(index, width * FLOAT_BYTES)?;
            check_finite(&columns[index].name, &part)?;
            parts.push(part);
        }
        let floats = if parts.len() == 1 {
            parts.swap_remove(0)
        } else {
            let mut floats = Vec::with_capacity(count * stride);
            for row in 0..count {
                for (part, width) in parts.iter().zip(&widths) {
                    let bytes = width * FLOAT_BYTES;
                    floats.extend_from_slice(&part[row * bytes..][..bytes]);
                }
            }
            floats
        };
        let variable = variable.id.0;
        let keys = keys.into();
        let lsns = lsns.into();
        let floats = floats.into();
        Ok(Some(Chunk::Rows(v1::SnapshotRows { variable, keys, lsns, floats, expected_rows })))
    }

    /// Reads the next block of the current dense variable. Its offset is the total length of the
    /// blocks before it. Returns `None` after the last block.
    fn block_piece(&mut self, dense: &DenseSpec) -> Result<Option<Chunk>, Fault> {
        let tensors = &self.remaining[0];
        let variable = &self.header.variables()[tensors.index];
        let columns = columns(variable);
        if self.floats_done == 0 {
            let count = tensors.entry_count as usize;
            let ids = self.input.read(tensors.starts[0], count * 4)?;
            let ids: Vec<u32> = ids.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
            let is_foreign = is_foreign(&self.header, variable);
            check_blocks(&columns[0].name, &ids, (tensors.values, dense), is_foreign)?;
            let lsns = self.input.read(tensors.starts[1], count * 8)?;
            check_lsns(&columns[1].name, tensor_bytes::keys(&lsns).map(Lsn), &self.header)?;
            self.unread_blocks = ids.into_iter().zip(tensor_bytes::keys(&lsns)).collect();
        }
        let Some((block, lsn)) = self.unread_blocks.pop_front() else { return Ok(None) };
        let bytes = dense.block_len(block) * FLOAT_BYTES;
        let start = self.floats_done * FLOAT_BYTES as u64;
        let mut floats = Vec::new();
        for (index, column) in columns.iter().enumerate().skip(2) {
            let values = self.input.read(tensors.starts[index] + start, bytes)?;
            check_finite(&column.name, &values)?;
            if index == 2 {
                floats = values;
            } else if self.scope != Scope::Weights {
                floats.extend_from_slice(&values);
            }
        }
        let variable = variable.id.0;
        self.floats_done += (bytes / FLOAT_BYTES) as u64;
        let blocks = vec![block];
        let lsns = vec![lsn];
        let floats = floats.into();
        Ok(Some(Chunk::Blocks(v1::SnapshotBlocks { variable, blocks, lsns, floats })))
    }
}

impl std::fmt::Debug for ShardReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardReader").field("object", &self.input.name()).finish_non_exhaustive()
    }
}

fn shape<'a>(head: &'a ShardHeader, tensors: &Tensors) -> &'a Shape {
    &head.variables()[tensors.index].spec.shape
}

fn read_header(input: &mut Download) -> Result<(ShardHeader, Vec<Tensors>, Option<u64>), Fault> {
    let bytes = input.size();
    let length = tensor_bytes::keys(&input.read(0, bytes.min(8) as usize)?).next();
    let length = length.ok_or_else(|| Malformed::new("header", "is missing"))?;
    if length > HEADER_BYTES_MAX || length > bytes - 8 {
        let problem = format!("length of {length} bytes is invalid for a file of {bytes} bytes");
        return Err(Malformed::new("header", problem).into());
    }
    let json = input.read(8, length as usize)?;
    let json_error = |error: serde_json::Error| Malformed::new("header", error.to_string());
    let mut entries: BTreeMap<String, &RawValue> =
        serde_json::from_slice(&json).map_err(json_error)?;
    let metadata = entries
        .remove("__metadata__")
        .ok_or_else(|| Malformed::new("__metadata__", "is missing"))?;
    let metadata: BTreeMap<String, String> =
        serde_json::from_str(metadata.get()).map_err(json_error)?;
    let head = metadata
        .get("downpour")
        .ok_or_else(|| Malformed::new("__metadata__.downpour", "is missing"))?;
    let head = ShardHeader::from_json(head)?;
    let mut left = Vec::new();
    let mut offsets = Vec::new();
    for (index, variable) in head.variables().iter().enumerate() {
        // An increment has no tensors for a variable without changes.
        let is_omitted = head.newer_than() != Lsn::ZERO
            && !entries.contains_key(&format!("{}/lsn", variable.spec.name));
        let (lines, values, tensors) =
            if is_omitted { Default::default() } else { take_tensors(variable, &mut entries)? };
        // `check_offsets` rejects an offset that saturates.
        let start = |tensor: &Tensor| tensor.data_offsets[0].saturating_add(8 + length);
        let starts = tensors.iter().map(start).collect();
        offsets.extend(tensors.iter().map(|tensor| tensor.data_offsets));
        let mut unread_keys = [0..0, 0..0];
        for (unread, (column, count)) in unread_keys.iter_mut().zip(key_columns(&head, index)) {
            if count > 0 {
                let tensor = take_tensor(&column, &mut Some(count), &mut entries)?;
                *unread = start(&tensor)..tensor.data_offsets[1].saturating_add(8 + length);
                offsets.push(tensor.data_offsets);
            }
        }
        let has_keys = unread_keys.iter().any(|range| !range.is_empty());
        if !is_omitted || (has_keys && matches!(variable.spec.shape, Shape::Table(_))) {
            left.push(Tensors { index, entry_count: lines, values, starts, unread_keys });
        }
    }
    let mut checksums_start = None;
    if head.format > 1 || entries.contains_key(&checksums_column().name) {
        let checksums = take_tensor(&checksums_column(), &mut Some(2), &mut entries)?;
        checksums_start = Some(checksums.data_offsets[0].saturating_add(8 + length));
        offsets.push(checksums.data_offsets);
    }
    if let Some((name, _)) = entries.first_key_value() {
        return Err(Malformed::new(name, "does not belong to any variable in the file").into());
    }
    check_offsets(offsets, bytes - 8 - length)?;
    Ok((head, left, checksums_start))
}

/// Removes a variable's tensors from `entries` and validates them. Returns the number of rows or
/// blocks, the number of dense values, and the tensors in column order.
fn take_tensors(
    variable: &Variable,
    entries: &mut BTreeMap<String, &RawValue>,
) -> Result<(u64, u64, Vec<Tensor>), Malformed> {
    let mut lines = None;
    let mut values = None;
    let mut tensors = Vec::new();
    for column in columns(variable) {
        // Keys, block ids, LSNs and table floats have one entry per row or block. Each slot of a
        // dense variable has as many floats as its values.
        let flat_floats = column.dtype == Dtype::F32 && column.width.is_none();
        let length = if flat_floats { &mut values } else { &mut lines };
        tensors.push(take_tensor(&column, length, entries)?);
    }
    Ok((lines.unwrap_or_default(), values.unwrap_or_default(), tensors))
}

/// Removes a tensor from `entries` and validates it. Its first dimension must be `length`, or sets
/// `length` if that is unknown.
fn take_tensor(
    column: &Column,
    length: &mut Option<u64>,
    entries: &mut BTreeMap<String, &RawValue>,
) -> Result<Tensor, Malformed> {
    let bad = |problem: String| Malformed::new(&column.name, problem);
    let json = entries.remove(&column.name).ok_or_else(|| bad("is missing".into()))?;
    let tensor: Tensor =
        serde_json::from_str(json.get()).map_err(|error| bad(error.to_string()))?;
    if tensor.dtype != column.dtype {
        return Err(bad(format!("has dtype {:?}, expected {:?}", tensor.dtype, column.dtype)));
    }
    let length = *length.get_or_insert(tensor.shape.first().copied().unwrap_or_default());
    let shape: Vec<u64> =
        std::iter::once(length).chain(column.width.map(|width| width as u64)).collect();
    if tensor.shape != shape {
        return Err(bad(format!("has shape {:?}, expected {shape:?}", tensor.shape)));
    }
    let elements = shape.iter().try_fold(1u64, |product, &size| product.checked_mul(size));
    let bytes = elements.and_then(|elements| elements.checked_mul(column.dtype.bytes()));
    let [start, end] = tensor.data_offsets;
    if bytes.is_none() || bytes != end.checked_sub(start) {
        return Err(bad(format!("offsets {start} to {end} do not match shape {shape:?}")));
    }
    Ok(tensor)
}

/// Checks that the tensors are contiguous and fill the file.
fn check_offsets(mut offsets: Vec<[u64; 2]>, bytes: u64) -> Result<(), Malformed> {
    offsets.sort_unstable();
    let end = offsets.iter().try_fold(0, |at, place| (place[0] == at).then_some(place[1]));
    if end == Some(bytes) {
        return Ok(());
    }
    let problem = format!("tensors do not fill the {bytes} bytes after the header without gaps");
    Err(Malformed::new("data_offsets", problem))
}

/// Returns a test for the keys or block ids of `variable` that belong to another shard.
fn is_foreign(head: &ShardHeader, variable: &Variable) -> impl Fn(u64) -> bool + use<> {
    let router = variable.spec.router(head.owner.shards);
    let shard = head.owner.shard;
    move |key| router.shard_of(key) != shard
}

fn check_unique(name: &str, noun: &str, ids: &mut [u64]) -> Result<(), Malformed> {
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Malformed::new(name, format!("{noun} {} appears twice", pair[0]))),
        None => Ok(()),
    }
}

/// Checks that the blocks are unique, belong to this shard, and have `values` weights in total.
fn check_blocks(
    name: &str,
    blocks: &[u32],
    (values, dense): (u64, &DenseSpec),
    is_foreign: impl Fn(u64) -> bool,
) -> Result<(), Malformed> {
    let other = |&&block: &&u32| block >= dense.blocks() || is_foreign(block.into());
    if let Some(block) = blocks.iter().find(other) {
        return Err(Malformed::new(name, format!("block {block} does not belong to this shard")));
    }
    let floats: u64 = blocks.iter().map(|&block| dense.block_len(block) as u64).sum();
    if floats != values {
        let problem = format!("the blocks need {floats} floats, but the file has {values}");
        return Err(Malformed::new(name, problem));
    }
    check_unique(name, "block", &mut Vec::from_iter(blocks.iter().copied().map(u64::from)))
}

fn check_lsns(
    name: &str,
    mut lsns: impl Iterator<Item = Lsn>,
    head: &ShardHeader,
) -> Result<(), Malformed> {
    let after = head.newer_than();
    let last = head.lsn();
    match lsns.find(|&lsn| lsn <= after || lsn > last) {
        Some(lsn) => {
            Err(Malformed::new(name, format!("LSN {lsn} is outside the range ({after}, {last}]")))
        }
        None => Ok(()),
    }
}

fn check_finite(name: &str, floats: &[u8]) -> Result<(), Malformed> {
    if all_finite(floats) {
        Ok(())
    } else {
        Err(Malformed::new(name, "contains a value that is not finite"))
    }
}
