//! Converts and sorts the rows of a part, and lays out their files.

use downpour_checkpoint::export::header;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_model::export::{CHECKED_BYTES, CHECKSUMS};

use crate::RowType;

const BLOCK_ROWS: usize = 256;
/// Sorted rows are copied from random places, which are prefetched this many rows ahead.
const PREFETCH_ROWS: usize = 16;

/// The rows of one table in their stored form, in the order in which they were read.
pub(super) struct TableRows {
    dim: usize,
    row_type: RowType,
    /// Each key with the index of its row.
    keys: Vec<(u64, usize)>,
    scales: Vec<[f32; 2]>,
    /// A single vector would be copied whenever it grows.
    blocks: Vec<Vec<u8>>,
}

#[derive(Clone, Copy)]
enum Column {
    Keys,
    Scales,
    Rows,
}

impl TableRows {
    pub(super) fn new(dim: usize, row_type: RowType) -> Self {
        let (keys, scales, blocks) = Default::default();
        Self { dim, row_type, keys, scales, blocks }
    }

    /// Adds a row. Returns false if a value does not fit the type.
    #[inline(always)]
    pub(super) fn push(&mut self, key: u64, row: &[f32]) -> bool {
        let index = self.keys.len();
        if index.is_multiple_of(BLOCK_ROWS) {
            self.blocks.push(Vec::with_capacity(self.blocks.last().map_or(0, Vec::len)));
        }
        self.keys.push((key, index));
        let scale = self.row_type.encode(row, &mut self.blocks[index / BLOCK_ROWS]);
        if self.row_type == RowType::Int8 {
            self.scales.extend(scale);
        }
        scale.is_some()
    }

    fn append(&self, column: Column, file: &mut Vec<u8>) {
        let row_bytes = self.dim * self.row_type.element().1;
        let row = |index: usize| {
            &self.blocks[index / BLOCK_ROWS][index % BLOCK_ROWS * row_bytes..][..row_bytes]
        };
        let prefetcher = Prefetcher::best();
        for (position, &(key, index)) in self.keys.iter().enumerate() {
            match column {
                Column::Keys => file.extend_from_slice(&key.to_le_bytes()),
                Column::Scales => file.extend_from_slice(bytemuck::bytes_of(&self.scales[index])),
                Column::Rows => {
                    if let Some(&(_, later)) = self.keys.get(position + PREFETCH_ROWS) {
                        prefetcher.range(row(later).as_ptr(), row_bytes);
                    }
                    file.extend_from_slice(row(index));
                }
            }
        }
    }
}

struct Tensor<'a> {
    name: String,
    dtype: String,
    element_bytes: usize,
    shape: Vec<u64>,
    source: (&'a TableRows, Column),
}

impl Tensor<'_> {
    fn bytes(&self) -> u64 {
        self.shape.iter().product::<u64>() * self.element_bytes as u64
    }
}

/// Returns a safetensors file with these tables, each given with the prefix of its tensors.
pub(super) fn file(mut tables: Vec<(String, TableRows)>, has_checksums: bool) -> Vec<u8> {
    let mut tensors = Vec::new();
    for (prefix, table) in &mut tables {
        table.keys.sort_unstable_by_key(|&(key, _)| key);
        let table = &*table;
        let count = table.keys.len() as u64;
        let mut add = |name: &str, dtype: &str, element_bytes, shape, column| {
            let name = format!("{prefix}{name}");
            tensors.push(Tensor {
                name,
                dtype: dtype.into(),
                element_bytes,
                shape,
                source: (table, column),
            });
        };
        add("keys", "U64", 8, vec![count], Column::Keys);
        if table.row_type == RowType::Int8 {
            add("scales", "F32", 4, vec![count, 2], Column::Scales);
        }
        let (dtype, size) = table.row_type.element();
        add("rows", &format!("{dtype:?}"), size, vec![count, table.dim as u64], Column::Rows);
    }
    // This order aligns every tensor to its element size.
    tensors.sort_by_key(|tensor| std::cmp::Reverse(tensor.element_bytes));
    let bytes: u64 = tensors.iter().map(Tensor::bytes).sum();
    // The header states the number of pages, which depends on the header's length.
    let mut pages = 0;
    let mut file = loop {
        let entries = tensors.iter().map(|tensor| {
            (tensor.name.as_str(), tensor.dtype.as_str(), tensor.shape.clone(), tensor.bytes())
        });
        let checksums = has_checksums.then(|| (CHECKSUMS, "U8", vec![pages, 4], 4 * pages));
        let header = header(entries.chain(checksums));
        let needed = (header.len() as u64 + bytes).div_ceil(CHECKED_BYTES as u64);
        if std::mem::replace(&mut pages, needed) == needed {
            break header;
        }
    };
    file.reserve_exact((bytes + 4 * pages) as usize);
    for Tensor { source: (table, column), .. } in tensors {
        table.append(column, &mut file);
    }
    if has_checksums {
        let checksums = file.chunks(CHECKED_BYTES).map(crc32fast::hash);
        file.extend(Vec::from_iter(checksums.flat_map(u32::to_le_bytes)));
    }
    file
}
