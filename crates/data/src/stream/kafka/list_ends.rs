//! Ends the ranges of a topic's tasks between two lists.
//!
//! The last list of a partition may lack rows that its producer has yet to write. It waits until
//! another list follows, its transaction is committed, or the partition has been quiet for long.

use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_features::encode::lists::{ListBoundary, ListId};
use downpour_features::{Encoder, Error, Result, Split};

use super::{Cursor, Cut, CutLimits, EARLIEST, Range, TaskReader, Topic, lost, plan};

/// How long a partition must not grow before its last list counts as complete.
const QUIET: Duration = Duration::from_secs(60);
/// The same for a run that does not follow the topic, whose end waits for that list.
const QUIET_AT_END: Duration = Duration::from_secs(5);
/// The offsets that are read at first. The number grows while no list ends.
const WINDOW: i64 = 256;
/// A list of more offsets is cut. No block of a task could hold it.
const SEARCH_MAX: i64 = 1 << 17;

type ListIds = Vec<(u64, ListId)>;

/// The end of a partition.
#[derive(Clone, Copy)]
pub(super) struct Tail {
    /// The last stable offset.
    end: i64,
    /// When the partition was first seen to end there.
    since: Instant,
    /// The offset from which its records may belong to an incomplete list.
    open_from: i64,
}

/// The search for the ends of lists during one cut.
pub(super) struct ListEnds<'a> {
    topic: &'a Arc<Topic>,
    topic_id: String,
    encoder: &'a Encoder,
    follows: bool,
}

impl<'a> ListEnds<'a> {
    pub(super) fn new(
        topic: &'a Arc<Topic>,
        topic_id: String,
        encoder: &'a Encoder,
        follows: bool,
    ) -> Self {
        Self { topic, topic_id, encoder, follows }
    }

    /// Like [`plan`], for whole lists. `latest` has the last stable offsets, which may be beyond
    /// the `wanted` ends.
    pub(super) fn cut(
        &self,
        cursor: &mut Cursor,
        wanted: &[i64],
        latest: &[i64],
        limits: CutLimits,
    ) -> Result<Cut> {
        let reach = limits.tasks as i64 * (limits.task_records as i64 + SEARCH_MAX) + SEARCH_MAX;
        let mut complete = wanted.to_vec();
        for (partition, end) in complete.iter_mut().enumerate() {
            let next = cursor.offsets[partition];
            if next < *end {
                *end = latest.get(partition).copied().unwrap_or(*end).max(*end);
                if *end - next <= reach {
                    *end = self.complete_end((partition, next, *end))?;
                }
            }
        }
        let ends = Vec::from_iter(wanted.iter().zip(&complete).map(|(&own, &all)| own.min(all)));
        self.check_starts(cursor, &ends, &complete)?;
        let extend = |partition, end| self.find((partition, end, complete[partition]));
        let cut = plan(cursor, &ends, limits, extend)?;
        let is_held = wanted.iter().zip(&cursor.offsets).any(|(end, next)| next < end);
        if is_held && cut.tasks.is_empty() && !self.follows {
            let reason = format!(
                "the last list of a partition may be incomplete, so it is trained once nothing has \
                 arrived there for {} s; to avoid this wait, write each list in a transaction",
                QUIET_AT_END.as_secs()
            );
            return Err(Error::Unavailable { path: self.topic.path.clone(), reason });
        }
        Ok(Cut { backlog: cut.backlog.max((is_held && !self.follows).into()), ..cut })
    }

    /// Returns the offset up to which the lists are complete in the last range of a partition.
    fn complete_end(&self, range: Range) -> Result<i64> {
        let (partition, start, end) = range;
        let known = self.topic.tails.lock().get(&partition).copied();
        let tail = match known.filter(|tail| tail.end == end) {
            Some(tail) => tail,
            None => Tail { end, since: Instant::now(), open_from: self.last_list(range)? },
        };
        self.topic.tails.lock().insert(partition, tail);
        let is_quiet = tail.since.elapsed() >= if self.follows { QUIET } else { QUIET_AT_END };
        Ok(if is_quiet { end } else { tail.open_from.max(start) })
    }

    /// Returns the first offset of the last list of a range, or its end if that list is complete.
    fn last_list(&self, (partition, start, end): Range) -> Result<i64> {
        let mut window = WINDOW;
        loop {
            let from = start.max(end - window);
            let (ids, last) = self.read_with_last((partition, from, end))?;
            // The marker that ends a transaction takes an offset, but is no record.
            if last != Some(end as u64 - 1) {
                return Ok(end);
            }
            let mut boundary = ListBoundary::default();
            let found = ids.iter().fold(None, |found, (offset, id)| {
                boundary.is_before(*id).then_some(*offset).or(found)
            });
            match found {
                Some(offset) => return Ok(offset as i64),
                None if from == start => return Ok(if ids.is_empty() { end } else { start }),
                None if window == SEARCH_MAX => return Ok(end),
                None => window = SEARCH_MAX.min(16 * window),
            }
        }
    }

    /// Returns the first offset of a range before which a list ends, or else the range's end. The
    /// partition must have the offset before the range.
    fn find(&self, (partition, start, end): Range) -> Result<i64> {
        let mut boundary = ListBoundary::default();
        let mut next = start - 1;
        let mut window = WINDOW;
        while next.max(start) < end && next - start < SEARCH_MAX {
            let stop = end.min(next + window);
            if let Some(found) = boundary.find(&self.read((partition, next, stop))?) {
                return Ok(found as i64);
            }
            next = stop;
            window *= 2;
        }
        Ok(next.max(start))
    }

    /// Moves the cursor past the rest of each list that began before the job's start.
    ///
    /// # Errors
    /// Fails if a partition goes on with a list whose earlier rows have been cut.
    fn check_starts(&self, cursor: &mut Cursor, ends: &[i64], complete: &[i64]) -> Result<()> {
        let waiting = Vec::from_iter((0..ends.len()).filter(|&at| cursor.offsets[at] < ends[at]));
        if waiting.is_empty() {
            return Ok(());
        }
        let firsts = self.topic.client.offsets(ends.len(), EARLIEST)?;
        for partition in waiting {
            let start = cursor.offsets[partition];
            let range = (partition, start, complete[partition]);
            // The cut that takes the next row checks it.
            let Some(continues) = self.continues_list(firsts[partition], range)? else { continue };
            let is_unread = cursor.unread.remove(&partition);
            if continues && is_unread {
                cursor.offsets[partition] = self.find(range)?;
            } else if continues {
                let cause = format!(
                    "partition {partition} goes on at offset {start} with a list whose earlier rows \
                     were trained as a whole list, because its producer had paused; write each list \
                     in one transaction, and give it an ID of its own"
                );
                return Err(lost(&self.topic.path, &cause));
            }
        }
        Ok(())
    }

    /// Returns whether the first row of a range is in the list of the last row before it, or `None`
    /// if it has no row. Any number of offsets between them may have no row, because of `where` or
    /// a transaction. `first` is the partition's oldest offset.
    fn continues_list(&self, first: i64, (partition, start, end): Range) -> Result<Option<bool>> {
        if first >= start {
            return Ok(Some(false));
        }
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
                (Some(earlier), Some(later)) => return Ok(Some(earlier == later)),
                (None, _) if from == first => return Ok(Some(false)),
                (_, None) if until == end => return Ok(None),
                _ if window == SEARCH_MAX => return Ok(Some(false)),
                _ => window = SEARCH_MAX.min(16 * window),
            }
        }
    }

    /// Returns the offset and the list of each record, in order.
    fn read(&self, range: Range) -> Result<ListIds> {
        self.read_with_last(range).map(|(ids, _)| ids)
    }

    /// Also returns the offset of the last record, even if the schema leaves that out.
    fn read_with_last(&self, range: Range) -> Result<(ListIds, Option<u64>)> {
        let task = (self.topic_id.clone(), vec![range]);
        let mut reader = TaskReader::new(self.topic, task, self.encoder.schema())?;
        let mut ids = Vec::new();
        let mut last = None;
        while let Some(records) = reader.next()? {
            last = last.max(records.times.last().map(|(offset, _)| *offset));
            let split = Split::whole(&records.source);
            ids.extend(records.malformed.iter().map(|(offset, _)| (*offset, None)));
            for chunk in &records.chunks {
                ids.extend(self.encoder.list_ids(&split, chunk));
            }
        }
        ids.sort_unstable();
        Ok((ids, last))
    }
}
