//! Writes the snapshot of one shard as a safetensors file.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use downpour_core::id::Lsn;
use downpour_core::model::spec::{Shape, Variable, VariableSpec};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::KEY_BYTES;
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use serde::Serialize;

use crate::Malformed;
use crate::checksum::Checksum;
use crate::head::{ShardHeader, ShardIdentity};
use crate::layout::{
    Dtype, Scope, Tensor, WEIGHTS_COLUMN, checksums_column, columns, encode_header, float_widths,
    key_columns,
};
use crate::manifest::ShardEntry;
use crate::store::Extent;

/// How much of a variable a snapshot contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VariableSize {
    /// The number of table rows or dense blocks.
    pub entries: u64,
    /// The number of weights in the dense blocks. Unused for a table.
    pub values: u64,
}

/// Turns the pieces of a snapshot into the extents of a shard file. It holds no rows: the sizes of
/// all tensors are known in advance, so every piece goes straight to its place in the file.
#[derive(Debug)]
pub struct ShardWriter {
    owner: ShardIdentity,
    sizes: Vec<VariableSize>,
    head: Option<ShardHeader>,
    /// Set once the header has been written.
    body: Option<Body>,
}

#[derive(Debug)]
struct Body {
    entry: ShardEntry,
    /// The unwritten range of each tensor, by variable and column. The two key columns come last.
    tensors: Vec<Vec<(Range<u64>, Scope)>>,
    /// Those of [`Scope::Dense`] and [`Scope::Weights`].
    checksums: [Checksum; 2],
    checksums_start: u64,
}

impl ShardWriter {
    /// Creates a writer for a snapshot whose variables have these sizes, in order of definition.
    #[must_use]
    pub fn new(owner: ShardIdentity, sizes: Vec<VariableSize>) -> Self {
        ShardWriter { owner, sizes, head: None, body: None }
    }

    /// Returns the file's manifest entry without its attempt and checksum. It is known as soon as
    /// the first extent has been written.
    #[must_use]
    pub fn entry(&self) -> Option<&ShardEntry> {
        self.body.as_ref().map(|body| &body.entry)
    }

    /// Appends the extents of the next piece to `out`. Returns true after the last piece.
    ///
    /// # Errors
    /// Fails if the piece is inconsistent with the sizes or with the previous pieces.
    pub fn write_piece(&mut self, piece: Chunk, out: &mut Vec<Extent>) -> Result<bool, Malformed> {
        match (piece, &mut self.head) {
            (Chunk::Metadata(metadata), None) => {
                self.head = Some(ShardHeader::new(self.owner.clone(), metadata, Vec::new())?);
            }
            (Chunk::Sessions(sessions), Some(head)) if self.body.is_none() => {
                head.add_sessions(sessions.sessions);
            }
            // Contributions are not stored. Their round is over by the time the file is loaded:
            // either all sessions have ended, or the shard has missed the end of the round.
            // Attachments have files of their own. Without leads, a job resumes from its average.
            (Chunk::Contribution(_) | Chunk::Attachment(_) | Chunk::Leads(_), Some(_)) => {}
            (piece, Some(head)) => {
                let body = self.body.get_or_insert_with(|| Body::new(head, &self.sizes, out));
                match piece {
                    Chunk::Keys(keys) => body.keys(keys, out)?,
                    Chunk::Rows(rows) => body.rows(head, rows, out)?,
                    Chunk::Blocks(blocks) => body.blocks(head, &blocks, out)?,
                    Chunk::End(end) => return body.end(end, out).map(|()| true),
                    _ => return Err(out_of_order()),
                }
            }
            _ => return Err(out_of_order()),
        }
        Ok(false)
    }
}

fn out_of_order() -> Malformed {
    Malformed::new("piece", "arrived out of order")
}

impl Body {
    /// Lays out the tensors and writes the header.
    fn new(head: &ShardHeader, sizes: &[VariableSize], out: &mut Vec<Extent>) -> Self {
        let mut rows = 0;
        let mut blocks = 0;
        let mut all = Vec::new();
        let mut tensors = Vec::new();
        for (at, variable) in head.variables().iter().enumerate() {
            let VariableSize { entries, values } = sizes.get(at).copied().unwrap_or_default();
            match variable.spec.shape {
                Shape::Table(_) => rows += entries,
                Shape::Dense(_) => blocks += entries,
            }
            let columns = columns(variable);
            let removed_keys = columns.len();
            let scope = |index| match variable.spec.shape {
                Shape::Dense(_) => Scope::Dense,
                _ if index <= WEIGHTS_COLUMN || index == removed_keys => Scope::Weights,
                _ => Scope::All,
            };
            tensors.push(Vec::from_iter((0..columns.len() + 2).map(|index| (0..0, scope(index)))));
            for (index, (column, length)) in (columns.len()..).zip(key_columns(head, at)) {
                all.extend(
                    (length > 0).then(|| (column, vec![length], scope(index), Some((at, index)))),
                );
            }
            if entries == 0 && head.newer_than() != Lsn::ZERO {
                continue;
            }
            for (index, column) in columns.into_iter().enumerate() {
                let shape = match (column.dtype, column.width) {
                    (_, Some(width)) => vec![entries, width as u64],
                    (Dtype::F32, None) => vec![values],
                    (_, None) => vec![entries],
                };
                all.push((column, shape, scope(index), Some((at, index))));
            }
        }
        // The 8-byte tensors come first, so that every tensor is aligned to its element size.
        all.sort_by_key(|(column, _, scope, _)| (column.dtype != Dtype::U64, *scope));
        all.insert(0, (checksums_column(), vec![2], Scope::All, None));
        let mut named = BTreeMap::new();
        let mut end = 0;
        for (column, shape, _, place) in all {
            let start = end;
            end += shape.iter().product::<u64>() * column.dtype.bytes();
            if let Some((at, index)) = place {
                tensors[at][index].0 = start..end;
            }
            let tensor = Tensor { dtype: column.dtype, shape, data_offsets: [start, end] };
            named.insert(column.name, tensor);
        }
        let header = header(head, &named);
        let start = header.len() as u64;
        for (range, _) in tensors.iter_mut().flatten() {
            *range = start + range.start..start + range.end;
        }
        let mut checksums: [Checksum; 2] = Default::default();
        checksums.iter_mut().for_each(|checksum| checksum.update(0, &header));
        out.push((0, header.into()));
        let lsn = head.lsn();
        let newer_than = head.newer_than();
        let bytes = start + end;
        let entry = ShardEntry { lsn, newer_than, attempt: 0, bytes, crc32: 0, rows, blocks };
        Body { entry, tensors, checksums, checksums_start: start }
    }

    fn keys(&mut self, keys: v1::SnapshotKeys, out: &mut Vec<Extent>) -> Result<(), Malformed> {
        let at = variable_index(keys.variable);
        let unknown = || Malformed::new("keys.variable", "is not in this snapshot");
        let mut columns = vec![Bytes::new(); self.tensors.get(at).ok_or_else(unknown)?.len() - 2];
        columns.extend([keys.removed, keys.counts]);
        self.append(at, columns, out)
    }

    fn rows(
        &mut self,
        head: &ShardHeader,
        rows: v1::SnapshotRows,
        out: &mut Vec<Extent>,
    ) -> Result<(), Malformed> {
        let at = variable_index(rows.variable);
        let Some(variable @ Variable { spec: VariableSpec { shape: Shape::Table(table), .. }, .. }) =
            head.variables().get(at)
        else {
            return Err(Malformed::new("rows.variable", "is not a table in this snapshot"));
        };
        let widths = float_widths(variable, table.dim as usize);
        let row_bytes = widths.iter().sum::<usize>() * FLOAT_BYTES;
        let count = rows.keys.len() / KEY_BYTES;
        let expected = (count * KEY_BYTES, count * KEY_BYTES, count * row_bytes);
        if (rows.keys.len(), rows.lsns.len(), rows.floats.len()) != expected {
            return Err(Malformed::new("rows.floats", "length does not match the number of keys"));
        }
        let mut columns = vec![rows.keys, rows.lsns];
        if widths.len() == 1 {
            columns.push(rows.floats);
        } else {
            let column = |width: &usize| Vec::with_capacity(count * width * FLOAT_BYTES);
            let mut floats: Vec<_> = widths.iter().map(column).collect();
            rows.floats.chunks_exact(row_bytes).for_each(|row| split(row, &widths, &mut floats));
            columns.extend(floats.into_iter().map(Bytes::from));
        }
        self.append(at, columns, out)
    }

    /// Appends dense blocks. They may arrive in any order: their ids are stored, and a reader finds
    /// each block by summing the lengths of those before it.
    fn blocks(
        &mut self,
        head: &ShardHeader,
        blocks: &v1::SnapshotBlocks,
        out: &mut Vec<Extent>,
    ) -> Result<(), Malformed> {
        let at = variable_index(blocks.variable);
        let Some(variable @ Variable { spec: VariableSpec { shape: Shape::Dense(dense), .. }, .. }) =
            head.variables().get(at)
        else {
            return Err(Malformed::new("blocks.variable", "is not dense"));
        };
        let mut rest = &blocks.floats[..];
        let mut columns = vec![Vec::new(); self.tensors[at].len()];
        for (&number, &lsn) in blocks.blocks.iter().zip(&blocks.lsns) {
            let widths = float_widths(variable, dense.block_len(number));
            let bytes = widths.iter().sum::<usize>() * FLOAT_BYTES;
            let Some((block, tail)) = rest.split_at_checked(bytes) else {
                return Err(Malformed::new("blocks.floats", "is too short for the blocks"));
            };
            columns[0].extend(number.to_le_bytes());
            columns[1].extend(lsn.to_le_bytes());
            split(block, &widths, &mut columns[2..]);
            rest = tail;
        }
        if !rest.is_empty() || blocks.blocks.len() != blocks.lsns.len() {
            return Err(Malformed::new("blocks.floats", "is too long for the blocks"));
        }
        self.append(at, columns.into_iter().map(Bytes::from).collect(), out)
    }

    /// Appends to each tensor of the variable with index `at`.
    fn append(
        &mut self,
        at: usize,
        columns: Vec<Bytes>,
        out: &mut Vec<Extent>,
    ) -> Result<(), Malformed> {
        for ((unwritten, scope), bytes) in self.tensors[at].iter_mut().zip(columns) {
            let start = unwritten.start;
            unwritten.start += bytes.len() as u64;
            if unwritten.start > unwritten.end {
                return Err(Malformed::new("piece", "has more rows or blocks than were counted"));
            }
            for checksum in &mut self.checksums[*scope as usize..] {
                checksum.update(start, &bytes);
            }
            out.extend((!bytes.is_empty()).then_some((start, bytes)));
        }
        Ok(())
    }

    fn end(&self, end: v1::SnapshotEnd, out: &mut Vec<Extent>) -> Result<(), Malformed> {
        let is_full = self.tensors.iter().flatten().all(|(range, _)| range.is_empty());
        if is_full && (end.rows, end.blocks) == (self.entry.rows, self.entry.blocks) {
            let checksums = self.checksums.iter().map(Checksum::partial);
            out.push((self.checksums_start, checksums.flat_map(u32::to_le_bytes).collect()));
            return Ok(());
        }
        Err(Malformed::new("end", "row and block counts do not match the pieces received"))
    }
}

/// Returns a variable's index in the header.
fn variable_index(variable: u32) -> usize {
    (variable as usize).wrapping_sub(1)
}

/// Appends the weights and each optimizer slot of a row or block to their columns.
fn split(mut floats: &[u8], widths: &[usize], columns: &mut [Vec<u8>]) {
    for (column, width) in columns.iter_mut().zip(widths) {
        let (part, rest) = floats.split_at(width * FLOAT_BYTES);
        column.extend_from_slice(part);
        floats = rest;
    }
}

/// Builds the safetensors header of a shard file.
fn header(head: &ShardHeader, tensors: &BTreeMap<String, Tensor>) -> Vec<u8> {
    #[derive(Serialize)]
    struct Header<'a> {
        __metadata__: BTreeMap<&'a str, String>,
        #[serde(flatten)]
        tensors: &'a BTreeMap<String, Tensor>,
    }
    let metadata =
        BTreeMap::from([("format", "downpour".to_owned()), ("downpour", head.to_json())]);
    encode_header(&Header { __metadata__: metadata, tensors })
}

/// A whole shard file in memory, for tests and tools. Servers stream with a [`ShardWriter`].
#[derive(Debug)]
pub struct ShardFile {
    /// The manifest entry, without the attempt and the checksum.
    pub entry: ShardEntry,
    /// The file's contents.
    pub content: Vec<u8>,
}

impl ShardFile {
    /// Builds the file from all pieces of a snapshot.
    ///
    /// # Errors
    /// Fails if the pieces are inconsistent or incomplete.
    pub fn new(owner: ShardIdentity, pieces: &[Chunk]) -> Result<Self, Malformed> {
        let Some(Chunk::Metadata(metadata)) = pieces.first() else { return Err(out_of_order()) };
        let head = ShardHeader::new(owner.clone(), metadata.clone(), Vec::new())?;
        let size = |variable: &Variable| {
            let mut size = VariableSize::default();
            for piece in pieces {
                match (piece, &variable.spec.shape) {
                    (Chunk::Rows(rows), _) if rows.variable == variable.id.0 => {
                        size.entries += (rows.keys.len() / KEY_BYTES) as u64;
                    }
                    (Chunk::Blocks(some), Shape::Dense(dense))
                        if some.variable == variable.id.0 =>
                    {
                        size.entries += some.blocks.len() as u64;
                        let lengths =
                            some.blocks.iter().map(|&block| dense.block_len(block) as u64);
                        size.values += lengths.sum::<u64>();
                    }
                    _ => {}
                }
            }
            size
        };
        let mut writer = ShardWriter::new(owner, head.variables().iter().map(size).collect());
        let mut extents = Vec::new();
        let mut is_complete = false;
        for piece in pieces {
            is_complete = writer.write_piece(piece.clone(), &mut extents)?;
        }
        let entry = writer.entry().filter(|_| is_complete).cloned();
        let entry = entry.ok_or_else(|| Malformed::new("end", "is missing"))?;
        extents.sort_by_key(|(offset, _)| *offset);
        let parts: Vec<&[u8]> = extents.iter().map(|(_, bytes)| &bytes[..]).collect();
        Ok(ShardFile { entry, content: parts.concat() })
    }
}
