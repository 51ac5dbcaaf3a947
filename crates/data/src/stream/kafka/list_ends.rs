//! Ends the ranges of a topic's tasks between two lists.

use std::sync::Arc;
use std::time::Duration;

use downpour_features::encode::lists::ListBoundary;
use downpour_features::{Encoder, Result, Split};

use super::{LATEST, TaskReader, Topic};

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
                if let Some(found) = self.search((partition, next, stop), &mut boundary)? {
                    return Ok(found);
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

    fn wait(&mut self) -> Result<()> {
        std::thread::sleep(QUIET);
        let ends = self.topic.client.offsets(self.ends.len(), LATEST)?;
        self.earlier_ends = std::mem::replace(&mut self.ends, ends);
        self.waits += 1;
        Ok(())
    }

    fn search(&self, range: super::Range, boundary: &mut ListBoundary) -> Result<Option<i64>> {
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
        Ok(boundary.find(&ids).map(|offset| offset as i64))
    }
}
