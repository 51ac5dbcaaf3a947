//! Reads the blocks of an Avro container file that start in a byte range.
//!
//! The file reader of `arrow-avro` cannot start in the middle, and accepts a truncated file.

use std::collections::HashMap;
use std::io::{self, BufReader, Read as _};
use std::ops::Range;

use arrow_avro::compression::CompressionCodec;
use arrow_avro::reader::{HeaderInfo, read_header_info};
use downpour_features::{Chunk, Error, Result};

use crate::source::avro::AvroDecoder;
use crate::source::lines::OVERHANG;
use crate::source::split;
use crate::source::storage::{Cursor, Handle};
use crate::{BatchReader, CHUNK_BYTES_MAX, CHUNK_ROWS_MAX};

pub(crate) const MAGIC: &[u8] = b"Obj\x01";
const SYNC_BYTES: u64 = 16;
/// Maximum size of a block, before and after decompression.
const BLOCK_BYTES_MAX: u64 = 1 << 30;

pub(crate) struct AvroFile {
    path: String,
    header: HeaderInfo,
    codec: Option<CompressionCodec>,
    input: BufReader<Cursor>,
    /// From the offset of the next block to the end of the range.
    pub(crate) unread: Range<u64>,
}

impl AvroFile {
    pub(crate) fn open(path: &str, handle: &Handle, range: Range<u64>) -> Result<Self> {
        let header = read_header_info(BufReader::new(handle.cursor(0..0)))
            .map_err(|error| damaged(path, &error))?;
        let codec = match header.compression() {
            Ok(Some(CompressionCodec::Bzip2 | CompressionCodec::Xz)) | Err(_) => {
                let reason = "the file's Avro codec cannot be read; write it with deflate, snappy \
                              or zstandard";
                return Err(Error::file(path, reason));
            }
            Ok(codec) => codec,
        };
        let end = range.end.min(handle.size());
        let start = first_block(handle, &header, range.start..end)
            .map_err(|error| Error::file(path, error))?;
        let input = BufReader::new(handle.cursor(start..end + OVERHANG));
        Ok(Self { path: path.into(), header, codec, input, unread: start..end })
    }

    /// Checks that `tail`, the end of the file, is also the end of a block.
    pub(crate) fn check_end(&self, tail: &[u8]) -> Result<()> {
        match tail.ends_with(&self.header.sync()) {
            true => Ok(()),
            false => Err(damaged(&self.path, &"its last block is incomplete")),
        }
    }

    pub(crate) fn decoder(&self) -> Result<AvroDecoder> {
        let schema = self.header.writer_schema().map_err(|error| damaged(&self.path, &error))?;
        AvroDecoder::new(&schema.json_string, HashMap::new())
            .map_err(|reason| Error::file(&self.path, reason))
    }

    /// Skips the remaining blocks, and returns the number of their records.
    pub(crate) fn count(&mut self) -> Result<u64> {
        let mut rows = 0_u64;
        while !self.unread.is_empty() {
            let (records, _) = self.block().map_err(|error| damaged(&self.path, &error))?;
            rows = rows.saturating_add(records);
        }
        Ok(rows)
    }

    /// Reads the columns `names` of the remaining blocks.
    pub(crate) fn read(mut self, names: Vec<String>) -> Result<BatchReader> {
        let mut decoder = self.decoder()?;
        let path = self.path.clone();
        let mut block = Vec::new();
        let mut offset = 0;
        let mut records_left = 0;
        let mut next_row = 1;
        let mut next = move || -> std::result::Result<_, Box<dyn std::error::Error>> {
            let mut rows = 0;
            let mut bytes = 0;
            while rows < CHUNK_ROWS_MAX && bytes < CHUNK_BYTES_MAX {
                if records_left > 0 {
                    let length = decoder.push(&block[offset..])?;
                    offset += length;
                    bytes += length;
                    rows += 1;
                    records_left -= 1;
                } else if offset < block.len() {
                    return Err("a block has more records than it states".into());
                } else if self.unread.is_empty() {
                    break;
                } else {
                    let (records, stored) = self.block()?;
                    block = decompress(self.codec, stored)?;
                    records_left = records;
                    offset = 0;
                }
            }
            if rows == 0 {
                return Ok(None);
            }
            let chunk = Chunk::new(decoder.flush(&names)?, next_row);
            next_row += rows as u64;
            Ok(Some(chunk))
        };
        Ok(split::reader(move || next().map_err(|error| damaged(&path, &error))))
    }

    /// Returns the number of records and the stored bytes of the next block.
    fn block(&mut self) -> io::Result<(u64, Vec<u8>)> {
        let records = self.length()?;
        let size = self.length()?;
        let mut stored = Vec::new();
        (&mut self.input).take(size).read_to_end(&mut stored)?;
        let mut sync = [0; SYNC_BYTES as usize];
        self.input.read_exact(&mut sync)?;
        self.unread.start += size + SYNC_BYTES;
        match sync == self.header.sync() {
            true => Ok((records, stored)),
            false => Err(io::Error::other("a block lacks its sync marker")),
        }
    }

    /// Reads a zigzag-encoded count.
    fn length(&mut self) -> io::Result<u64> {
        let mut zigzag = 0;
        for shift in [0, 7, 14, 21, 28] {
            let mut byte = [0];
            self.input.read_exact(&mut byte)?;
            self.unread.start += 1;
            zigzag |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] < 0x80 && zigzag % 2 == 0 && zigzag / 2 <= BLOCK_BYTES_MAX {
                return Ok(zigzag / 2);
            }
        }
        Err(io::Error::other("a block has an invalid length"))
    }
}

/// Returns the offset of the first block in `range`, or one at or after its end. Every block
/// follows a sync marker.
fn first_block(handle: &Handle, header: &HeaderInfo, range: Range<u64>) -> io::Result<u64> {
    const WINDOW_BYTES: u64 = 64 << 10;
    if range.start <= header.header_len() {
        return Ok(header.header_len());
    }
    for start in range.clone().step_by(WINDOW_BYTES as usize) {
        let window = handle.read(start - SYNC_BYTES..range.end.min(start + WINDOW_BYTES))?;
        if let Some(at) = memchr::memmem::find(&window, &header.sync()) {
            return Ok(start + at as u64);
        }
    }
    Ok(range.end)
}

fn decompress(codec: Option<CompressionCodec>, stored: Vec<u8>) -> io::Result<Vec<u8>> {
    let input: Box<dyn io::Read> = match codec {
        Some(CompressionCodec::Deflate) => Box::new(flate2::read::DeflateDecoder::new(&*stored)),
        Some(CompressionCodec::ZStandard) => Box::new(zstd::Decoder::new(&*stored)?),
        Some(CompressionCodec::Snappy) => {
            let (data, checksum) = stored.split_last_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
            if snap::raw::decompress_len(data)? as u64 > BLOCK_BYTES_MAX {
                return Err(io::Error::other("a block has an invalid length"));
            }
            let block = snap::raw::Decoder::new().decompress_vec(data)?;
            return match crc32fast::hash(&block) == u32::from_be_bytes(*checksum) {
                true => Ok(block),
                false => Err(io::Error::other("a block has a wrong checksum")),
            };
        }
        _ => return Ok(stored),
    };
    let mut block = Vec::new();
    input.take(BLOCK_BYTES_MAX).read_to_end(&mut block)?;
    Ok(block)
}

fn damaged(path: &str, cause: &dyn std::fmt::Display) -> Error {
    let fix = "check that it was written and copied completely";
    Error::file(path, format!("not a valid Avro file ({cause}); {fix}"))
}
