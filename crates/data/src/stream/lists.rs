//! Finds the lists among the records of a block, and takes out those that cannot be trained.
//!
//! A stream must go on, so a list that would be an error in a file counts as malformed.

use std::ops::Range;

use downpour_features::encode::lists::{SCATTERED, list_ranges, too_long};
use downpour_features::{Origin, Schema};
use foldhash::HashMap;

use super::{Block, Content, Record};

impl Block {
    /// Returns the records of each list. The schema must have a `group`.
    pub(super) fn lists(&self) -> Vec<Range<usize>> {
        let records = self.records.iter().enumerate();
        let included = records.filter(|(_, record)| !matches!(record.content, Content::Excluded));
        list_ranges(included.map(|(index, record)| (index, record.list)), self.records.len())
    }

    /// Leaves out each list that has a malformed record, and counts the records of a list as
    /// malformed if it is scattered or has more than `batch_size` rows.
    pub fn reject_broken_lists(&mut self, schema: &Schema, batch_size: usize) {
        if schema.spec().group.is_none() {
            return;
        }
        let lists = self.lists();
        let id_of = |records: &[Record]| records.iter().find_map(|record| record.list);
        let mut occurrences: HashMap<Option<u64>, usize> = HashMap::default();
        for list in &lists {
            *occurrences.entry(id_of(&self.records[list.clone()])).or_default() += 1;
        }
        let is_malformed = |record: &Record| matches!(record.content, Content::Malformed(_));
        let is_row = |record: &&Record| matches!(record.content, Content::Row(_));
        let mut has_changed = false;
        for list in lists {
            let records = &mut self.records[list];
            let reason = if records.iter().any(is_malformed) {
                None
            } else if occurrences[&id_of(records)] > 1 {
                Some(SCATTERED.to_owned())
            } else if records.iter().filter(is_row).count() > batch_size {
                Some(too_long(batch_size))
            } else {
                continue;
            };
            has_changed = true;
            for record in records {
                match (&mut record.content, &reason) {
                    (Content::Row(row), Some(reason)) => {
                        let Origin { split, row: number } = &self.rows.origins[*row];
                        let problem = format!("{}, record {number}: {reason}", split.file);
                        record.content = Content::Malformed(problem);
                    }
                    (Content::Row(_), None) => record.content = Content::Excluded,
                    (Content::Malformed(problem), _) => problem.push_str(crate::LIST_SKIPPED),
                    (Content::Excluded, _) => {}
                }
            }
        }
        if has_changed {
            let records = std::mem::take(&mut self.records);
            *self = Self::gather(schema, &self.rows, records);
        }
    }
}
