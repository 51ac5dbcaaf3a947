//! Keeps the rows of one version that other servers have sent, so that they are not asked again.
//!
//! A version's rows never change, and each version has its own cache. A full cache drops the rows
//! of the table that has the most, so small tables stay whole.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use crate::table::{Changes, Row};
use crate::{RowSource, TableKeys};

/// The source of one version's other rows, and those that it has sent.
pub(crate) struct PeerRows {
    pub(crate) source: Arc<dyn RowSource>,
    tables: Vec<RwLock<Changes>>,
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl PeerRows {
    pub(crate) fn new(source: Arc<dyn RowSource>, tables: usize, bytes_max: usize) -> Self {
        let tables = (0..tables).map(|_| RwLock::default()).collect();
        Self { source, tables, bytes: AtomicUsize::new(0), bytes_max }
    }

    /// Copies the cached rows of `wanted` to `fetched`, and leaves only the other keys.
    pub(crate) fn take(&self, wanted: &mut TableKeys, dim: usize, fetched: &mut Changes) {
        let cached = self.tables[wanted.table].read();
        // Finding all rows before the first is copied overlaps their cache misses.
        let mut rows = Vec::with_capacity(wanted.keys.len());
        wanted.keys.retain(|&key| cached.get(key, dim).map(|row| rows.push((key, row))).is_none());
        rows.into_iter().for_each(|(key, row)| put(fetched, key, row));
    }

    /// Keeps the rows that the source has sent for `wanted`, which `fetched` has.
    pub(crate) fn keep(&self, wanted: &TableKeys, dim: usize, fetched: &Changes) {
        let mut cached = self.tables[wanted.table].write();
        let before = cached.bytes();
        for &key in &wanted.keys {
            fetched.get(key, dim).into_iter().for_each(|row| put(&mut cached, key, row));
        }
        // An insertion never frees memory.
        let added = cached.bytes().saturating_sub(before);
        self.bytes.fetch_add(added, Ordering::Relaxed);
        drop(cached);
        while self.bytes.load(Ordering::Relaxed) > self.bytes_max
            && let Some(largest) = self.tables.iter().max_by_key(|rows| rows.read().bytes())
        {
            let mut rows = largest.write();
            self.bytes.fetch_sub(std::mem::take(&mut *rows).bytes(), Ordering::Relaxed);
        }
    }
}

fn put(rows: &mut Changes, key: u64, row: Row<'_>) {
    match row {
        Row::Changed(floats) => rows.insert(key, floats),
        Row::Unseen(_) => rows.remove(key),
        Row::Stored(..) => unreachable!("`Changes` has no stored rows"),
    }
}
