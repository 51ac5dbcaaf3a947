//! Ends the ranges of a topic's tasks between two lists.

use std::sync::Arc;
use std::time::Duration;

use downpour_features::encode::lists::{ListBoundary, ListId};
use downpour_features::{Encoder, Result, Split};

use super::{EARLIEST, LATEST, Range, TaskReader, Topic};

/// The list at the end of a partition is complete once the partition has not grown for this long.
const QUIET: Duration = Duration::from_millis(500);
/// The most times that one cut waits for that.
const WAITS_MAX: u32 = 6;
/// The offsets that are read at first. The number doubles while no list ends.
const WINDOW: i64 = 256;
/// A list of more offsets is cut. No block of a task could hold it.
const SEARCH_MAX: i64 = 1 << 17;

/// The search for the ends of lists during one cut.
pub(super) struct ListEnds<'a> {
    topic: &'a Arc<Topic>,
    topic_id: String,
    encoder: &'a Encoder,
    /// The last stable offset of each partition, and the same before the latest wait.
    ends: Vec<i64>,
    earlier_ends: Vec<i64>,
    waits: u32,
}

impl<'a> ListEnds<'a> {
    pub(super) fn new(
        topic: &'a Arc<Topic>,
        topic_id: String,
        encoder: &'a Encoder,
        ends: Vec<i64>,
    ) -> Self {
        Self { topic, topic_id, encoder, ends, earlier_ends: Vec::new(), waits: 0 }
    }

    /// Returns the first offset from `offset` on before which a list ends. The partition must have
    /// the offset before it.
    pub(super) fn find(&mut self, partition: usize, offset: i64) -> Result<i64> {
        let mut boundary = ListBoundary::default();
        let mut next = offset - 1;
        let mut window = WINDOW;
        while next - offset < SEARCH_MAX {
            let end = self.ends.get(partition).copied().unwrap_or(offset);
            if next.max(offset) < end {
                let stop = end.min(next + window);
                if let Some(found) = boundary.find(&self.read((partition, next, stop))?) {
                    return Ok(found as i64);
                }
                next = stop;
                window *= 2;
            } else if self.earlier_ends.get(partition) == Some(&end) || self.waits == WAITS_MAX {
                break;
            } else {
                self.wait()?;
            }
        }
        Ok(next.max(offset))
    }

    /// Warns of each range that begins with the rest of a list that was taken to be complete.
    pub(super) fn warn_if_divided(&self, ranges: &[Range]) {
        if ranges.is_empty() {
            return;
        }
        // The reader of a task reports the errors of the brokers.
        let firsts = self.topic.client.offsets(self.ends.len(), EARLIEST).unwrap_or_default();
        for &range in ranges {
            let (partition, start, _) = range;
            let first = firsts.get(partition).copied().unwrap_or(start);
            if first < start && self.continues_list(first, range).unwrap_or(false) {
                tracing::warn!(
                    "{}, partition {partition}, offset {start}: the rest of a list is trained \
                     without its earlier rows, because the producer paused within it or the job \
                     began there; write each list in a transaction",
                    self.topic.path
                );
            }
        }
    }

    /// Returns true if the first row of a range is in the list of the last row before it. Any
    /// number of offsets between them may have no row, because of `where` or a transaction.
    /// `first` is the partition's oldest offset.
    fn continues_list(&self, first: i64, (partition, start, end): Range) -> Result<bool> {
        let mut window = 1;
        loop {
            let from = first.max(start - window);
            let until = end.min(start + window);
            let ids = self.read((partition, from, until))?;
            let (before, after) =
                ids.split_at(ids.partition_point(|(offset, _)| *offset < start as u64));
            let earlier = before.iter().rev().find_map(|(_, id)| *id);
            let later = after.iter().find_map(|(_, id)| *id);
            match (earlier, later) {
                (Some(earlier), Some(later)) => return Ok(earlier == later),
                (None, _) if from == first => return Ok(false),
                // The cut that takes the next row checks it.
                (_, None) if until == end => return Ok(false),
                _ if window == SEARCH_MAX => return Ok(false),
                _ => window = SEARCH_MAX.min(16 * window),
            }
        }
    }

    fn wait(&mut self) -> Result<()> {
        std::thread::sleep(QUIET);
        let ends = self.topic.client.offsets(self.ends.len(), LATEST)?;
        self.earlier_ends = std::mem::replace(&mut self.ends, ends);
        self.waits += 1;
        Ok(())
    }

    /// Returns the offset and the list of each record, in order.
    fn read(&self, range: Range) -> Result<Vec<(u64, ListId)>> {
        let task = (self.topic_id.clone(), vec![range]);
        let mut reader = TaskReader::new(self.topic, task, self.encoder.schema())?;
        let mut ids = Vec::new();
        while let Some(records) = reader.next()? {
            let split = Split::whole(&records.source);
            ids.extend(records.malformed.iter().map(|(offset, _)| (*offset, None)));
            for chunk in &records.chunks {
                ids.extend(self.encoder.list_ids(&split, chunk));
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }
}
