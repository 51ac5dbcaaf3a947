//! Decodes and shuffles a buffer on a thread of its own, while the previous one is trained.
//! With enough cores, a pool helps it to decode.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use downpour_features::{Encoded, Encoder, Error, Result};
use downpour_threads::DECODING;

use super::{TaskReader, permutation};
use crate::{Batches, prefetching};

/// The rows of a buffer, as a sequence of blocks. Most buffers have a single block.
pub(super) struct ShuffleBuffer {
    pub(super) number: u32,
    /// The latest block. It is empty before the first [`ShuffleBuffer::advance`].
    pub(super) block: Encoded,
    /// With a `group`, the slots of each list of the block.
    pub(super) lists: Vec<Range<usize>>,
    has_lists: bool,
    blocks_read: u64,
    /// Delivers the blocks and then `None`. It is unset after the last block.
    blocks: Option<Receiver<Option<Result<Encoded>>>>,
    /// The buffer's first file, for errors.
    file: String,
    /// The thread opens no further split once this is dropped.
    _wanted: Arc<()>,
}

impl ShuffleBuffer {
    pub(super) fn open(reader: &TaskReader, number: u32) -> Result<Self> {
        let Some(splits) = reader.splits.get(number as usize) else {
            return Err(Error::file("the dataset", format!("an epoch has no buffer {number}")));
        };
        let file = splits.first().map(|split| split.file.clone()).unwrap_or_default();
        let dataset = reader.dataset.planned(splits).unwrap_or_else(|| reader.dataset.clone());
        let rows: u64 = splits.iter().filter_map(|split| split.rows).sum();
        let wanted = Arc::new(());
        let interest = Arc::downgrade(&wanted);
        let splits = prefetching(reader.dataset.clone(), splits.clone())
            .take_while(move |_| interest.strong_count() > 0);
        let encoder = Encoder::new(reader.schema.clone());
        let has_lists = encoder.has_lists();
        let block_rows = reader.layout.block_rows();
        let blocks = Batches::new(dataset, encoder, splits, block_rows)
            .expecting(rows as usize)
            .in_pool(&DECODING)
            .watched_by(reader.watcher.clone())
            .with_whole_lists();
        // The epoch's own seed deals the splits.
        let seed = reader.layout.seed_of(reader.epoch).map(|seed| seed ^ (u64::from(number) + 1));
        let (sender, receiver) = sync_channel(0);
        let decode = move || {
            for (round, mut block) in (0..).zip(blocks) {
                if let (Ok(block), Some(seed)) = (&mut block, seed) {
                    let order = if has_lists {
                        let lists = block.lists();
                        let order = permutation(lists.len(), seed, round);
                        order.into_iter().flat_map(|list| lists[list].clone()).collect()
                    } else {
                        permutation(block.slots(), seed, round)
                    };
                    block.reorder_slots(&order);
                }
                if sender.send(Some(block)).is_err() {
                    return;
                }
            }
            _ = sender.send(None);
        };
        let thread = std::thread::Builder::new().name("downpour-reader".into()).spawn(decode);
        thread.map_err(|error| Error::file(&file, format!("cannot start a thread: {error}")))?;
        let block = Encoded::default();
        Ok(Self {
            number,
            block,
            lists: Vec::new(),
            has_lists,
            blocks_read: 0,
            blocks: Some(receiver),
            file,
            _wanted: wanted,
        })
    }

    /// Returns true if no block has been discarded, so that any task can be read from its start.
    pub(super) fn is_at_start(&self) -> bool {
        self.blocks_read <= 1
    }

    /// Waits for the next block. Returns false, and keeps the last block, if there is none.
    pub(super) fn advance(&mut self) -> Result<bool> {
        let Some(blocks) = &self.blocks else { return Ok(false) };
        // Datasets can be user code, and a dead thread must not look like the end of the data.
        let Ok(block) = blocks.recv() else {
            return Err(Error::file(&self.file, "the data reader panicked; see the panic message"));
        };
        let Some(block) = block else {
            self.blocks = None;
            return Ok(false);
        };
        self.block = block?;
        if self.has_lists {
            self.lists = self.block.lists();
        }
        self.blocks_read += 1;
        Ok(true)
    }
}
