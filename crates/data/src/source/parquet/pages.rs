//! Hands the pages of a file to the Parquet library's decoders.

use std::collections::{HashMap, HashSet};
use std::io::{BufReader, Chain, Read as _};
use std::ops::Range;
use std::sync::Arc;

use bytes::buf::Reader;
use bytes::{Buf as _, Bytes};
use downpour_features::Split;
use parking_lot::Mutex;
use parquet::arrow::arrow_reader::RowGroups;
use parquet::basic::Compression;
use parquet::column::page::{Page, PageIterator, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;

use crate::source::split::start_of;
use crate::source::storage::{Cursor, Handle};

/// Data with more row groups has splits so long that their dictionaries are a small part of them.
const KEPT_GROUPS_MAX: usize = 16;
const KEPT_BYTES_MAX: usize = 128 << 20;

/// The first bytes of the pages that have been visited, by offset. Without an offset index, every
/// split reads the headers of all earlier pages in its row group.
pub(super) type Headers = Arc<Mutex<HashMap<u64, Bytes>>>;

/// A file as the Parquet library reads it.
pub(super) struct Source {
    pub(super) handle: Handle,
    pub(super) headers: Headers,
}

impl Length for Source {
    fn len(&self) -> u64 {
        self.handle.size()
    }
}

impl ChunkReader for Source {
    type T = Chain<Reader<Bytes>, BufReader<Cursor>>;

    fn get_read(&self, start: u64) -> Result<Self::T> {
        const HEADER_BYTES: usize = 128;
        const HEADERS_MAX: usize = 8192;
        let end = start.saturating_add(HEADER_BYTES as u64).min(self.len());
        let cached = self.headers.lock().get(&start).cloned();
        let header = cached.map_or_else(|| self.handle.read(start..end), Ok)?;
        let mut headers = self.headers.lock();
        if headers.len() >= HEADERS_MAX {
            headers.clear();
        }
        headers.entry(start).or_insert_with(|| header.clone());
        let rest = BufReader::with_capacity(HEADER_BYTES, self.handle.cursor(end..end));
        Ok(header.reader().chain(rest))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        self.handle.read(start..start.saturating_add(length as u64)).map_err(ParquetError::from)
    }
}

/// The path of a file, the number of a row group in it, and that of a column.
type ColumnChunk = (Arc<str>, usize, usize);

/// The decompressed dictionaries of a shuffled epoch, and their bytes.
///
/// Each shuffle buffer takes a few thousand rows from every row group of small data, and a
/// dictionary can be many times their size. The first ones stay, because all are used in turn.
#[derive(Default)]
pub(super) struct Dictionaries(Mutex<(HashMap<ColumnChunk, Page>, usize)>);

impl Dictionaries {
    /// Returns an empty cache, if `splits` go back within a few row groups.
    pub(super) fn for_plan(splits: &[Split]) -> Option<Arc<Self>> {
        let groups: HashSet<_> = splits.iter().filter_map(Split::row_group).collect();
        let is_divided = groups.len() <= KEPT_GROUPS_MAX && groups.len() < splits.len();
        (is_divided && !splits.is_sorted_by_key(start_of)).then(Arc::default)
    }

    fn get_or_read(
        &self,
        chunk: &ColumnChunk,
        read: impl FnOnce() -> Result<Option<Page>>,
    ) -> Result<Option<Page>> {
        if let Some(page) = self.0.lock().0.get(chunk) {
            return Ok(Some(page.clone()));
        }
        let Some(page) = read()? else { return Ok(None) };
        let (pages, bytes) = &mut *self.0.lock();
        let total = *bytes + page.buffer().len();
        if total <= KEPT_BYTES_MAX && pages.insert(chunk.clone(), page.clone()).is_none() {
            *bytes = total;
        }
        Ok(Some(page))
    }
}

/// Consecutive row groups of a file.
#[derive(Clone)]
pub(super) struct Groups {
    pub(super) path: Arc<str>,
    pub(super) source: Arc<Source>,
    pub(super) metadata: Arc<ParquetMetaData>,
    pub(super) numbers: Range<usize>,
    pub(super) dictionaries: Option<Arc<Dictionaries>>,
}

impl RowGroups for Groups {
    fn num_rows(&self) -> usize {
        self.row_groups().map(|group| group.num_rows() as usize).sum()
    }

    fn column_chunks(&self, column: usize) -> Result<Box<dyn PageIterator>> {
        Ok(Box::new(ColumnChunks { groups: self.clone(), column }))
    }

    fn row_groups(&self) -> Box<dyn Iterator<Item = &RowGroupMetaData> + '_> {
        Box::new(self.metadata.row_groups()[self.numbers.clone()].iter())
    }

    fn metadata(&self) -> &ParquetMetaData {
        &self.metadata
    }
}

/// The pages of one column in each of the row groups that are left.
struct ColumnChunks {
    groups: Groups,
    column: usize,
}

impl ColumnChunks {
    fn open(&self, number: usize) -> Result<Box<dyn PageReader>> {
        let Groups { path, source, metadata, dictionaries, .. } = &self.groups;
        let group = metadata.row_group(number);
        let chunk = group.column(self.column);
        let index = metadata.page_index_for_row_group(number);
        let locations = index.page_locations(self.column).cloned();
        let pages =
            SerializedPageReader::new(source.clone(), chunk, group.num_rows() as usize, locations)?;
        // An uncompressed page may be a view that would keep a whole downloaded block in memory.
        let is_compressed = chunk.compression() != Compression::UNCOMPRESSED;
        Ok(match dictionaries.clone().filter(|_| is_compressed) {
            Some(dictionaries) => {
                let chunk = (path.clone(), number, self.column);
                Box::new(Pages { pages, dictionaries, chunk, is_deferred: false })
            }
            None => Box::new(pages),
        })
    }
}

impl Iterator for ColumnChunks {
    type Item = Result<Box<dyn PageReader>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.groups.numbers.next().map(|number| self.open(number))
    }
}

impl PageIterator for ColumnChunks {}

/// The pages of a column chunk whose dictionary is kept.
///
/// A decoder that begins by skipping rows also skips the dictionary, and asks for it once a page
/// needs it. That is every decoder of a row group but the one of its first split.
struct Pages {
    pages: SerializedPageReader<Source>,
    dictionaries: Arc<Dictionaries>,
    chunk: ColumnChunk,
    /// Whether the dictionary has been skipped, and not been asked for since.
    is_deferred: bool,
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        self.pages.get_next_page()
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.pages.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.is_deferred |= self.pages.peek_next_page()?.is_some_and(|page| page.is_dict);
        self.pages.skip_next_page()
    }

    fn supports_deferred_dictionary(&self) -> bool {
        self.pages.supports_deferred_dictionary()
    }

    fn take_deferred_dictionary(&mut self) -> Result<Option<Page>> {
        if !std::mem::take(&mut self.is_deferred) {
            return Ok(None);
        }
        self.dictionaries.get_or_read(&self.chunk, || self.pages.take_deferred_dictionary())
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        self.pages.at_record_boundary()
    }
}

impl Iterator for Pages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

#[cfg(test)]
mod tests {
    use downpour_features::Part;

    use super::*;

    #[test]
    fn only_a_shuffle_of_few_divided_groups_keeps_dictionaries() {
        let keeps = |groups: u32, starts: &[u64]| {
            let split = |group, start| Split {
                part: Part::Rows { group, start, end: start + 1 },
                ..Split::whole("a")
            };
            let splits =
                (0..groups).flat_map(|group| starts.iter().map(move |&at| split(group, at)));
            Dictionaries::for_plan(&Vec::from_iter(splits)).is_some()
        };
        assert!(keeps(1, &[1, 0]) && keeps(16, &[1, 0]));
        assert!(!keeps(17, &[1, 0]) && !keeps(2, &[0, 1]) && !keeps(2, &[0]));
    }
}
