//! Validates a shard file and reads its rows and blocks in pieces of bounded size.
//!
//! The contents are untrusted even when the checksum matches. A file is rejected if a tensor's
//! offset or size does not match the variable definitions, a key belongs to another shard, an LSN
//! is outside the file's range, or a value is not finite.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Seek, SeekFrom};

use downpour_core::id::{Lsn, ShardId};
use downpour_core::model::spec::{DenseSpec, Shape, TableSpec, Variable};
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, all_finite};
use downpour_core::routing::shard_of;
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use serde_json::value::RawValue;

use crate::head::ShardHeader;
use crate::layout::{Dtype, Tensor, columns, float_widths};
use crate::{Error, Malformed};

/// Maximum header size: enough for 65,536 session states and 4,096 variable definitions. The
/// safetensors limit is 100 MB.
const HEADER_BYTES_MAX: u64 = 96 << 20;
/// Approximate size of the row data in one piece.
const PIECE_BYTES: usize = 1 << 20;
/// Maximum number of session states in one piece.
const SESSIONS_PER_PIECE_MAX: usize = 256;

/// A seekable input for a [`ShardReader`].
pub trait Source: Read + Seek + Send {}

impl<T: Read + Seek + Send> Source for T {}

/// Reads a shard file. The structure is validated on open, and the values as they are read.
pub struct ShardReader {
    object: String,
    input: Box<dyn Source>,
    header: ShardHeader,
    /// The variables that have not been fully read.
    remaining: VecDeque<Tensors>,
    entries_done: u64,
    /// The number of values read so far from the current dense variable.
    floats_done: u64,
    /// The number of rows in the entire file.
    rows: u64,
    blocks: u64,
    stage: Stage,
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
}

impl ShardReader {
    /// Reads the header of a file of `bytes` bytes and validates the layout of every tensor.
    ///
    /// # Errors
    /// Fails if the file is malformed. The error names `object` and the field.
    pub fn open(object: &str, bytes: u64, input: impl Source + 'static) -> Result<Self, Error> {
        let mut input: Box<dyn Source> = Box::new(input);
        let header = read_header(&mut input, bytes).map_err(|bad| bad.in_object(object))?;
        let (head, left) = header;
        let lines = |table: bool| {
            let of = |left: &&Tensors| matches!(shape(&head, left), Shape::Table(_)) == table;
            left.iter().filter(of).map(|tensors| tensors.entry_count).sum()
        };
        let (rows, blocks) = (lines(true), lines(false));
        let mut reader = ShardReader {
            object: object.to_owned(),
            input,
            header: head,
            remaining: left.into(),
            entries_done: 0,
            floats_done: 0,
            rows,
            blocks,
            stage: Stage::Metadata,
        };
        reader.check_keys_and_blocks()?;
        Ok(reader)
    }

    /// Returns the file's header.
    #[must_use]
    pub fn header(&self) -> &ShardHeader {
        &self.header
    }

    /// Returns the number of rows and the number of blocks in the file.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.rows, self.blocks)
    }

    /// Returns the next piece of the stored snapshot, or `None` after the last one.
    ///
    /// # Errors
    /// Fails if a tensor is unreadable or invalid. The error names the file and the tensor.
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
                Ok(Some(Chunk::Sessions(v1::SnapshotSessions { sessions })))
            }
            Stage::Sessions(_) | Stage::Parameters => {
                self.stage = Stage::Parameters;
                let piece = self.parameters().map_err(|bad| bad.in_object(self.object.as_str()))?;
                if piece.is_some() {
                    return Ok(piece);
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

    fn parameters(&mut self) -> Result<Option<Chunk>, Malformed> {
        while let Some(tensors) = self.remaining.front() {
            if self.entries_done == tensors.entry_count {
                self.remaining.pop_front();
                (self.entries_done, self.floats_done) = (0, 0);
                continue;
            }
            return match shape(&self.header, tensors).clone() {
                Shape::Table(table) => self.rows_piece(&table).map(Some),
                Shape::Dense(dense) => self.block_piece(&dense).map(Some),
            };
        }
        Ok(None)
    }

    /// Checks that all keys and block ids are unique and belong to this shard.
    fn check_keys_and_blocks(&mut self) -> Result<(), Error> {
        for at in 0..self.remaining.len() {
            let Tensors { index, entry_count: lines, values, ref starts } = self.remaining[at];
            let (start, variable) = (starts[0], &self.header.variables()[index]);
            let of = &self.header.owner;
            let place = (variable.spec.routing_salt(), of.shards, of.shard);
            let columns = columns(variable);
            let checked = match &variable.spec.shape {
                Shape::Table(_) => read_at(&mut self.input, start, lines * 8)
                    .and_then(|bytes| check_keys(&bytes, place)),
                Shape::Dense(dense) => read_at(&mut self.input, start, lines * 4)
                    .and_then(|bytes| check_blocks(&bytes, values, dense, place)),
            };
            checked.map_err(|error| {
                Malformed::new(&columns[0].name, error.to_string()).in_object(self.object.as_str())
            })?;
        }
        Ok(())
    }

    fn rows_piece(&mut self, table: &TableSpec) -> Result<Chunk, Malformed> {
        let tensors = &self.remaining[0];
        let variable = &self.header.variables()[tensors.index];
        let columns = columns(variable);
        let dim = table.dim as usize;
        let widths = float_widths(variable, dim);
        let stride = widths.iter().sum::<usize>() * FLOAT_BYTES;
        let count =
            (PIECE_BYTES / stride).max(1).min((tensors.entry_count - self.entries_done) as usize);
        let done = self.entries_done;
        let mut column = |index: usize, width: usize| {
            let start = tensors.starts[index] + done * width as u64;
            read_at(&mut self.input, start, (count * width) as u64)
                .map_err(|error| Malformed::new(&columns[index].name, error.to_string()))
        };
        let (keys, lsns) = (column(0, 8)?, column(1, 8)?);
        check_lsns(&columns[1].name, &lsns, &self.header)?;
        let mut floats = vec![0; count * stride];
        let mut place = 0;
        for (&width, index) in widths.iter().zip(2..) {
            let bytes = width * FLOAT_BYTES;
            let part = column(index, bytes)?;
            check_finite(&columns[index].name, &part)?;
            for (row, part) in floats.chunks_exact_mut(stride).zip(part.chunks_exact(bytes)) {
                row[place..place + bytes].copy_from_slice(part);
            }
            place += bytes;
        }
        let variable = variable.id.0;
        self.entries_done += count as u64;
        let (keys, lsns, floats) = (keys.into(), lsns.into(), floats.into());
        Ok(Chunk::Rows(v1::SnapshotRows { variable, keys, lsns, floats }))
    }

    /// Reads the next block. Its offset is the total length of the blocks before it.
    fn block_piece(&mut self, dense: &DenseSpec) -> Result<Chunk, Malformed> {
        let tensors = &self.remaining[0];
        let variable = &self.header.variables()[tensors.index];
        let columns = columns(variable);
        let done = self.entries_done;
        let mut part = |index: usize, start: u64, bytes: usize| {
            read_at(&mut self.input, tensors.starts[index] + start, bytes as u64)
                .map_err(|error| Malformed::new(&columns[index].name, error.to_string()))
        };
        let number = part(0, done * 4, 4)?;
        let block = u32_of(&number);
        let lsn = part(1, done * 8, 8)?;
        check_lsns(&columns[1].name, &lsn, &self.header)?;
        let bytes = dense.block_len(block) * FLOAT_BYTES;
        let start = self.floats_done * FLOAT_BYTES as u64;
        let mut floats = Vec::with_capacity(bytes * (columns.len() - 2));
        for (index, column) in columns.iter().enumerate().skip(2) {
            let values = part(index, start, bytes)?;
            check_finite(&column.name, &values)?;
            floats.extend_from_slice(&values);
        }
        let variable = variable.id.0;
        self.entries_done += 1;
        self.floats_done += (bytes / FLOAT_BYTES) as u64;
        let (blocks, lsns, floats) = (vec![block], vec![u64_of(&lsn)], floats.into());
        Ok(Chunk::Blocks(v1::SnapshotBlocks { variable, blocks, lsns, floats }))
    }
}

impl std::fmt::Debug for ShardReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardReader").field("object", &self.object).finish_non_exhaustive()
    }
}

fn shape<'a>(head: &'a ShardHeader, tensors: &Tensors) -> &'a Shape {
    &head.variables()[tensors.index].spec.shape
}

fn read_header(
    input: &mut dyn Source,
    bytes: u64,
) -> Result<(ShardHeader, Vec<Tensors>), Malformed> {
    let broken = |error: io::Error| Malformed::new("header", error.to_string());
    let mut length = [0; 8];
    input.seek(SeekFrom::Start(0)).map_err(broken)?;
    input.read_exact(&mut length).map_err(broken)?;
    let length = u64::from_le_bytes(length);
    if length > HEADER_BYTES_MAX || length > bytes.saturating_sub(8) {
        let problem = format!("length of {length} bytes is invalid for a file of {bytes} bytes");
        return Err(Malformed::new("header", problem));
    }
    let mut json = vec![0; length as usize];
    input.read_exact(&mut json).map_err(broken)?;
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
        let (lines, values, tensors) = take_tensors(variable, &mut entries)?;
        // `check_offsets` rejects an offset that saturates.
        let start = |tensor: &Tensor| tensor.data_offsets[0].saturating_add(8 + length);
        let starts = tensors.iter().map(start).collect();
        offsets.extend(tensors.iter().map(|tensor| tensor.data_offsets));
        left.push(Tensors { index, entry_count: lines, values, starts });
    }
    if let Some((name, _)) = entries.first_key_value() {
        return Err(Malformed::new(name, "does not belong to any variable in the file"));
    }
    check_offsets(offsets, bytes - 8 - length)?;
    Ok((head, left))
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
        let bad = |problem: String| Malformed::new(&column.name, problem);
        let json = entries.remove(&column.name).ok_or_else(|| bad("is missing".into()))?;
        let tensor: Tensor =
            serde_json::from_str(json.get()).map_err(|error| bad(error.to_string()))?;
        if tensor.dtype != column.dtype {
            return Err(bad(format!("has dtype {:?}, expected {:?}", tensor.dtype, column.dtype)));
        }
        // Keys, block ids, LSNs and table floats have one entry per row or block. Each slot of a
        // dense variable has as many floats as its values.
        let flat_floats = column.dtype == Dtype::F32 && column.width.is_none();
        let expected = if flat_floats { &mut values } else { &mut lines };
        let first = tensor.shape.first().copied().unwrap_or_default();
        let lines = *expected.get_or_insert(first);
        let shape: Vec<u64> =
            std::iter::once(lines).chain(column.width.map(|width| width as u64)).collect();
        if tensor.shape != shape {
            return Err(bad(format!("has shape {:?}, expected {shape:?}", tensor.shape)));
        }
        let elements = shape.iter().try_fold(1u64, |product, &size| product.checked_mul(size));
        let bytes = elements.and_then(|elements| elements.checked_mul(column.dtype.bytes()));
        let [start, end] = tensor.data_offsets;
        if bytes.is_none() || bytes != end.checked_sub(start) {
            return Err(bad(format!("offsets {start} to {end} do not match shape {shape:?}")));
        }
        tensors.push(tensor);
    }
    Ok((lines.unwrap_or_default(), values.unwrap_or_default(), tensors))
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

/// The routing salt, the shard count and the file's shard.
type ShardRouting = (u64, u32, ShardId);

fn check_keys(bytes: &[u8], (salt, shards, shard): ShardRouting) -> io::Result<()> {
    let mut keys: Vec<u64> = bytes.chunks_exact(8).map(u64_of).collect();
    if let Some(key) = keys.iter().find(|&&key| shard_of(key, salt, shards) != shard) {
        return Err(io::Error::other(format!("key {key} belongs to another shard")));
    }
    keys.sort_unstable();
    match keys.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(io::Error::other(format!("key {} appears twice", pair[0]))),
        None => Ok(()),
    }
}

fn check_blocks(
    bytes: &[u8],
    values: u64,
    dense: &DenseSpec,
    place: ShardRouting,
) -> io::Result<()> {
    let (salt, shards, shard) = place;
    let mut blocks: Vec<u32> = bytes.chunks_exact(4).map(u32_of).collect();
    let other =
        |&&block: &&u32| block >= dense.blocks() || shard_of(block.into(), salt, shards) != shard;
    if let Some(block) = blocks.iter().find(other) {
        return Err(io::Error::other(format!("block {block} does not belong to this shard")));
    }
    let floats: u64 = blocks.iter().map(|&block| dense.block_len(block) as u64).sum();
    if floats != values {
        let problem = format!("the blocks need {floats} floats, but the file has {values}");
        return Err(io::Error::other(problem));
    }
    blocks.sort_unstable();
    match blocks.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(io::Error::other(format!("block {} appears twice", pair[0]))),
        None => Ok(()),
    }
}

fn check_lsns(name: &str, lsns: &[u8], head: &ShardHeader) -> Result<(), Malformed> {
    let (after, last) = (head.newer_than(), head.lsn());
    let mut lsns = lsns.chunks_exact(8).map(|word| Lsn(u64_of(word)));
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

fn u32_of(word: &[u8]) -> u32 {
    word.iter().rev().fold(0, |sum, &byte| sum << 8 | u32::from(byte))
}

fn u64_of(word: &[u8]) -> u64 {
    word.iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte))
}

/// Reads `bytes` bytes at offset `start`. The caller must have checked the file's length.
fn read_at(input: &mut dyn Source, start: u64, bytes: u64) -> io::Result<Vec<u8>> {
    let mut content = vec![0; bytes as usize];
    input.seek(SeekFrom::Start(start))?;
    input.read_exact(&mut content)?;
    Ok(content)
}
