//! Writes the snapshot of one shard as a safetensors file.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use downpour_core::id::Lsn;
use downpour_core::model::spec::{Shape, Variable, VariableSpec};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::KEY_BYTES;
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use serde::Serialize;
use thiserror::Error;

pub use crate::spool::SpoolReader;

use crate::Malformed;
use crate::head::{ShardHeader, ShardIdentity};
use crate::layout::{Dtype, Tensor, columns, encode_header, float_widths};
use crate::spool::Spool;

/// Builds a shard file from the pieces of a snapshot. A tensor's offset depends on the sizes of the
/// tensors before it, so the pieces are spooled, in bounded memory, until the last one arrives.
#[derive(Debug)]
pub struct ShardWriter {
    scratch: Scratch,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// No piece has been written yet.
    New(ShardIdentity),
    Open(Box<Open>),
}

#[derive(Debug)]
struct Open {
    head: ShardHeader,
    variables: Vec<Tensors>,
    spool: Spool,
    rows: u64,
    blocks: u64,
}

/// The location of a variable's tensors in the spool.
#[derive(Debug)]
struct Tensors {
    /// The index of the variable's first column.
    column: usize,
    lines: u64,
}

/// Temporary storage for files that are too large for memory.
#[derive(Clone, Debug)]
pub struct Scratch {
    /// The directory for unnamed temporary files. Default: the system's temporary directory.
    pub dir: PathBuf,
    /// The number of bytes above which data spills to disk. Default: 32 MiB.
    pub memory_bytes_max: usize,
}

impl Default for Scratch {
    fn default() -> Self {
        Scratch { dir: std::env::temp_dir(), memory_bytes_max: 32 << 20 }
    }
}

impl Scratch {
    /// Checks that a temporary file can be created, so that a bad directory is detected early.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn check(&self) -> io::Result<()> {
        tempfile::tempfile_in(&self.dir).map(drop)
    }
}

/// A shard file that is ready to be stored.
#[derive(Debug)]
pub struct ShardFile {
    /// The LSN of the snapshot.
    pub lsn: Lsn,
    /// The file holds only the changes after this LSN.
    pub newer_than: Lsn,
    /// The file's contents.
    pub content: SpoolReader,
    /// The total number of rows in all tables.
    pub rows: u64,
    /// The total number of blocks in all dense variables.
    pub blocks: u64,
}

impl ShardWriter {
    /// Creates a writer for one shard.
    #[must_use]
    pub fn new(owner: ShardIdentity, scratch: Scratch) -> Self {
        ShardWriter { scratch, stage: Stage::New(owner) }
    }

    /// Writes the next piece. Returns the finished file after the last piece.
    ///
    /// # Errors
    /// Fails if the piece is inconsistent with the previous ones, or a temporary file cannot be
    /// written.
    pub fn write_piece(mut self, piece: Chunk) -> Result<Progress, WriteError> {
        match (piece, &mut self.stage) {
            (Chunk::Metadata(metadata), Stage::New(owner)) => {
                let head = ShardHeader::new(owner.clone(), metadata, Vec::new())?;
                self.stage = Stage::Open(Box::new(Open::new(head, self.scratch.clone())));
            }
            (Chunk::Sessions(sessions), Stage::Open(open)) => {
                open.head.add_sessions(sessions.sessions);
            }
            // Contributions are not stored. Their round is over by the time the file is loaded:
            // either all sessions have ended, or the shard has missed the end of the round.
            (Chunk::Contribution(_), Stage::Open(_)) => {}
            (Chunk::Rows(rows), Stage::Open(open)) => open.rows(&rows)?,
            (Chunk::Blocks(blocks), Stage::Open(open)) => open.blocks(&blocks)?,
            (Chunk::End(end), Stage::Open(open)) => {
                if (end.rows, end.blocks) != (open.rows, open.blocks) {
                    return Err(Malformed::new(
                        "end",
                        "row and block counts do not match the pieces received",
                    )
                    .into());
                }
                let Stage::Open(open) = self.stage else { return Err(out_of_order().into()) };
                return Ok(Progress::Complete(open.finish()));
            }
            _ => return Err(out_of_order().into()),
        }
        Ok(Progress::More(self))
    }
}

/// The result of writing one piece.
#[derive(Debug)]
pub enum Progress {
    /// More pieces are expected.
    More(ShardWriter),
    /// The last piece was written, and the file is complete.
    Complete(ShardFile),
}

/// An error while building a shard file.
#[derive(Debug, Error)]
pub enum WriteError {
    /// The pieces are inconsistent.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A temporary file could not be written.
    #[error("cannot write a temporary file: {0}")]
    Io(#[from] io::Error),
}

fn out_of_order() -> Malformed {
    Malformed::new("piece", "arrived out of order")
}

impl Open {
    fn new(head: ShardHeader, scratch: Scratch) -> Self {
        let mut next = 0;
        let tensors = |variable: &Variable| {
            let column = next;
            next += columns(variable).len();
            Tensors { column, lines: 0 }
        };
        let variables = head.variables().iter().map(tensors).collect();
        let spool = Spool::new(next, scratch.memory_bytes_max, scratch.dir);
        Open { head, variables, spool, rows: 0, blocks: 0 }
    }

    fn rows(&mut self, rows: &v1::SnapshotRows) -> Result<(), WriteError> {
        let at = variable_index(rows.variable);
        let Some(variable @ Variable { spec: VariableSpec { shape: Shape::Table(table), .. }, .. }) =
            self.head.variables().get(at)
        else {
            return Err(Malformed::new("rows.variable", "is not a table in this snapshot").into());
        };
        let widths = float_widths(variable, table.dim as usize);
        let row_bytes = widths.iter().sum::<usize>() * FLOAT_BYTES;
        let count = rows.keys.len() / KEY_BYTES;
        let expected = (count * KEY_BYTES, count * KEY_BYTES, count * row_bytes);
        if (rows.keys.len(), rows.lsns.len(), rows.floats.len()) != expected {
            return Err(
                Malformed::new("rows.floats", "length does not match the number of keys").into()
            );
        }
        let Tensors { column, lines } = &mut self.variables[at];
        self.spool.append(*column, &rows.keys)?;
        self.spool.append(*column + 1, &rows.lsns)?;
        for row in rows.floats.chunks_exact(row_bytes) {
            split(&mut self.spool, *column + 2, &widths, row)?;
        }
        *lines += count as u64;
        self.rows += count as u64;
        Ok(())
    }

    /// Appends dense blocks. They may arrive in any order: their ids are stored, and a reader finds
    /// each block by summing the lengths of those before it.
    fn blocks(&mut self, blocks: &v1::SnapshotBlocks) -> Result<(), WriteError> {
        let at = variable_index(blocks.variable);
        let Some(variable @ Variable { spec: VariableSpec { shape: Shape::Dense(dense), .. }, .. }) =
            self.head.variables().get(at)
        else {
            return Err(Malformed::new("blocks.variable", "is not dense").into());
        };
        let mut rest = &blocks.floats[..];
        let Tensors { column, lines } = &mut self.variables[at];
        for (&number, &lsn) in blocks.blocks.iter().zip(&blocks.lsns) {
            let widths = float_widths(variable, dense.block_len(number));
            let bytes = widths.iter().sum::<usize>() * FLOAT_BYTES;
            let Some((block, tail)) = rest.split_at_checked(bytes) else {
                return Err(Malformed::new("blocks.floats", "is too short for the blocks").into());
            };
            self.spool.append(*column, &number.to_le_bytes())?;
            self.spool.append(*column + 1, &lsn.to_le_bytes())?;
            split(&mut self.spool, *column + 2, &widths, block)?;
            rest = tail;
            *lines += 1;
            self.blocks += 1;
        }
        if !rest.is_empty() || blocks.blocks.len() != blocks.lsns.len() {
            return Err(Malformed::new("blocks.floats", "is too long for the blocks").into());
        }
        Ok(())
    }

    fn finish(self) -> ShardFile {
        let Open { head, variables, spool, rows, blocks } = self;
        // Write the 8-byte tensors first, so that every tensor is aligned to its element size.
        let mut tensors = BTreeMap::new();
        let mut order = Vec::new();
        let mut at = 0;
        for wide in [true, false] {
            for (Tensors { column: first, lines }, variable) in
                variables.iter().zip(head.variables())
            {
                for (column, index) in columns(variable).into_iter().zip(*first..) {
                    if (column.dtype == Dtype::U64) != wide {
                        continue;
                    }
                    let bytes = spool.bytes(index);
                    let shape = match column.width {
                        Some(width) => vec![*lines, width as u64],
                        None => vec![bytes / column.dtype.bytes()],
                    };
                    let data_offsets = [at, at + bytes];
                    tensors
                        .insert(column.name, Tensor { dtype: column.dtype, shape, data_offsets });
                    order.push(index);
                    at += bytes;
                }
            }
        }
        let header = header(&head, &tensors);
        let (lsn, newer_than) = (head.lsn(), head.newer_than());
        ShardFile { lsn, newer_than, content: spool.into_reader(header, &order), rows, blocks }
    }
}

/// Returns a variable's index in the header.
fn variable_index(variable: u32) -> usize {
    (variable as usize).wrapping_sub(1)
}

/// Appends the weights and optimizer slots of a row or block to consecutive columns, starting at
/// `column`.
fn split(spool: &mut Spool, column: usize, widths: &[usize], mut floats: &[u8]) -> io::Result<()> {
    for (column, width) in (column..).zip(widths) {
        let (part, rest) = floats.split_at(width * FLOAT_BYTES);
        spool.append(column, part)?;
        floats = rest;
    }
    Ok(())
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
