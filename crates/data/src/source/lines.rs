//! Reads the lines of a text file within an arbitrary byte range, and decompresses it if needed.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use downpour_features::{Error, Result};
use parking_lot::Mutex;

use crate::source::avro_file::{self, AvroFile};
use crate::source::format::Compression;
use crate::source::storage::{Handle, Storage};
use crate::source::text::TextForm;

const BUFFER_BYTES: usize = 128 << 10;
/// Maximum length of a row. A longer one suggests that the file is not tabular text.
const ROW_BYTES_MAX: usize = 16 << 20;
/// The bytes at the start of a file that show its line ends and its header.
pub(crate) const HEAD_BYTES: usize = 64 << 10;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// How far beyond its range a reader prefetches, for the end of the last line.
pub(crate) const OVERHANG: u64 = 32 << 10;

/// The number of each row that a reader could not parse and has skipped, and the reason.
pub type Rejects = Arc<Mutex<Vec<(u64, String)>>>;

/// A reader for the lines that start in a byte range of a file.
pub(crate) struct Lines {
    pub(crate) file: String,
    input: Box<dyn Read + Send>,
    /// The offset in the file of the input's next byte, before decompression.
    stored_position: Arc<AtomicU64>,
    buffer: Vec<u8>,
    /// The part of `buffer` that has been read and not yet consumed.
    unread: Range<usize>,
    input_ended: bool,
    /// The offset of the next line, after decompression.
    pub(crate) position: u64,
    pub(crate) end: u64,
    /// Number of lines that have been consumed since the start of the range.
    pub(crate) number: u64,
    /// `None` if a row that cannot be parsed is an error.
    pub(crate) rejects: Option<Rejects>,
}

impl Lines {
    /// Opens a range of a file. The range of a compressed file must start at 0.
    pub(crate) fn open(
        file: &str,
        handle: &Handle,
        compression: Option<Compression>,
        range: Range<u64>,
    ) -> Result<Self> {
        Self::open_text(file, handle, compression, &TextForm::default(), range)
    }

    /// Like [`Lines::open`], for text of any form. Unless it [keeps its
    /// offsets](TextForm::keeps_offsets), the range must start at 0.
    pub(crate) fn open_text(
        file: &str,
        handle: &Handle,
        compression: Option<Compression>,
        form: &TextForm,
        range: Range<u64>,
    ) -> Result<Self> {
        // A line starts at `start` only if the previous byte is a newline.
        let position = range.start.saturating_sub(1);
        let mut lines = Self::open_binary(file, handle, compression, position..range.end)?;
        lines.input = form.convert(lines.input);
        let mark = BYTE_ORDER_MARK.len();
        let skipped = match range.start {
            0 if lines.peek_bytes(mark)?.starts_with(BYTE_ORDER_MARK) => mark,
            0 => 0,
            _ => lines.peek()?.map_or(0, <[u8]>::len),
        };
        lines.consume(skipped, 0);
        lines.end = range.end;
        Ok(lines)
    }

    /// Opens a file exactly at `range.start`. The end of the range limits only the prefetching.
    pub(crate) fn open_binary(
        file: &str,
        handle: &Handle,
        compression: Option<Compression>,
        range: Range<u64>,
    ) -> Result<Self> {
        let position = range.start;
        let cursor = handle.cursor(position..range.end.saturating_add(OVERHANG));
        let stored_position = cursor.position.clone();
        let input: Box<dyn Read + Send> = match compression {
            None => Box::new(cursor),
            Some(Compression::Gzip) => Box::new(flate2::read::MultiGzDecoder::new(cursor)),
            Some(Compression::Zlib) => Box::new(flate2::read::ZlibDecoder::new(cursor)),
            Some(Compression::Zstd) => {
                Box::new(zstd::Decoder::new(cursor).map_err(|error| Error::file(file, error))?)
            }
        };
        Ok(Self {
            file: file.into(),
            input,
            stored_position,
            buffer: vec![0; BUFFER_BYTES.min(handle.size().saturating_mul(8).max(64) as usize)],
            unread: 0..0,
            input_ended: false,
            position,
            end: u64::MAX,
            number: 0,
            rejects: None,
        })
    }

    pub(crate) fn with_rejects(self, rejects: Option<Rejects>) -> Self {
        Self { rejects, ..self }
    }

    /// Opens all lines of an uncompressed file.
    pub(crate) fn of_path(path: &str) -> Result<Self> {
        Self::open(path, &Storage::default().open_path(path)?, None, 0..u64::MAX)
    }

    /// Returns the next line without its terminator, and consumes it.
    pub(crate) fn next(&mut self) -> Result<Option<&[u8]>> {
        let Some(length) = self.peek()?.map(<[u8]>::len) else { return Ok(None) };
        Ok(Some(without_terminator(self.consume(length, 1))))
    }

    /// Returns the next line with its terminator, or `None` at the end of the range.
    pub(crate) fn peek(&mut self) -> Result<Option<&[u8]>> {
        if self.position >= self.end {
            return Ok(None);
        }
        loop {
            if let Some(at) = memchr::memchr(b'\n', &self.buffer[self.unread.clone()]) {
                return Ok(Some(&self.buffer[self.unread.start..][..=at]));
            }
            if self.input_ended {
                return Ok(Some(&self.buffer[self.unread.clone()]).filter(|line| !line.is_empty()));
            }
            if !self.fill()? {
                let limit = ROW_BYTES_MAX >> 20;
                let reason = format!(
                    "the line at byte {} is longer than {limit} MiB; check that this is a text file",
                    self.position
                );
                return Err(Error::file(&self.file, reason));
            }
        }
    }

    /// Returns at least `count` unread bytes, unless the file ends or no row may be that long.
    pub(crate) fn peek_bytes(&mut self, count: usize) -> Result<&[u8]> {
        while self.unread.len() < count && self.fill()? {}
        Ok(&self.buffer[self.unread.clone()])
    }

    /// Returns true if the next line, and most of those after it, end in a carriage return alone.
    /// A few line feeds may be inside quotes. An error is left to the reader of the rows.
    pub(crate) fn ends_in_return(&mut self) -> bool {
        let first_end = |lines: &Self| {
            let unread = &lines.buffer[lines.unread.clone()];
            memchr::memchr2(b'\r', b'\n', unread).map(|at| (at, unread[at]))
        };
        while first_end(self).is_none() && self.fill().unwrap_or(false) {}
        let Some((at, b'\r')) = first_end(self) else { return false };
        let text = self.peek_bytes(at + HEAD_BYTES).unwrap_or_default();
        let text = text.get(at..text.len().min(at + HEAD_BYTES)).unwrap_or_default();
        let is_alone = |at: usize| !matches!(text.get(at + 1), Some(b'\r' | b'\n'));
        let first_run = text.iter().take_while(|byte| **byte == b'\r').count();
        text.get(first_run) != Some(&b'\n')
            && memchr::memchr_iter(b'\r', text).filter(|at| is_alone(*at)).count()
                > memchr::memchr_iter(b'\n', text).count()
    }

    /// Returns all complete lines that are in the buffer, also those beyond the range.
    pub(crate) fn buffered(&self) -> &[u8] {
        let unread = &self.buffer[self.unread.clone()];
        match self.input_ended {
            true => unread,
            false => &unread[..memchr::memrchr(b'\n', unread).map_or(0, |at| at + 1)],
        }
    }

    /// Reads more input into the buffer. Returns false if that cannot change [`Lines::buffered`],
    /// at the end of the file or at the maximum length of a row.
    pub(crate) fn fill(&mut self) -> Result<bool> {
        let kept = self.unread.len();
        if self.input_ended || kept >= ROW_BYTES_MAX {
            return Ok(false);
        }
        self.buffer.copy_within(self.unread.clone(), 0);
        self.buffer.resize(self.buffer.len().max(2 * kept), 0);
        self.unread = 0..kept;
        // Doubling keeps the repeated parsing of a long row linear.
        while !self.input_ended && self.unread.end < (2 * kept).max(1) {
            match self.input.read(&mut self.buffer[self.unread.end..]) {
                Ok(count) => {
                    (self.unread.end, self.input_ended) = (self.unread.end + count, count == 0);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(unreadable(&self.file, &error)),
            }
        }
        Ok(true)
    }

    /// Consumes and returns `bytes` bytes, which make up `lines` lines.
    pub(crate) fn consume(&mut self, bytes: usize, lines: u64) -> &[u8] {
        self.unread.start += bytes;
        self.position += bytes as u64;
        self.number += lines;
        &self.buffer[self.unread.start - bytes..self.unread.start]
    }

    /// Estimates the number of stored bytes that the consumed lines take.
    pub(crate) fn stored_bytes(&self) -> f64 {
        let consumed = self.position as f64 / (self.position + self.unread.len() as u64) as f64;
        self.stored_position.load(Ordering::Relaxed) as f64 * consumed
    }
}

fn unreadable(file: &str, error: &io::Error) -> Error {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    match error.kind() {
        InvalidData | InvalidInput | UnexpectedEof => Error::file(
            file,
            format!("cannot decompress ({error}); check that it was written and copied completely"),
        ),
        _ => Error::file(file, error),
    }
}

pub(crate) fn without_terminator(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// Returns the number of lines or Avro records in the splits of a file before byte `start`.
pub(crate) fn count_before(file: &str, start: u64) -> Result<u64> {
    let handle = Storage::default().open_path(file)?;
    if handle.read(0..avro_file::MAGIC.len() as u64).is_ok_and(|head| head == avro_file::MAGIC) {
        return AvroFile::open(file, &handle, 0..start)?.count();
    }
    let mut form = TextForm::default();
    form.ends_in_return = Lines::open(file, &handle, None, 0..start)?.ends_in_return();
    let mut lines = Lines::open_text(file, &handle, None, &form, 0..start)?;
    while lines.next()?.is_some() {}
    Ok(lines.number)
}
