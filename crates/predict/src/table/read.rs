//! Reads many rows at once: from memory if they are there, and otherwise together from disk.
//!
//! A page fault waits for one page at a time. So each step of the search among the mapped keys
//! first announces its pages for all keys, which lets the disk work on them in parallel.

use std::hint::black_box;
use std::time::{Duration, Instant};

use downpour_model::export::TableFile;
use downpour_platform::will_need;
use tokio::runtime::Handle;

use super::search::{Search, position};
use super::{Row, Table};
use crate::{Result, TableKeys, TableRows, blocking};

/// The number of keys whose pages are read together. More could evict each other before their use.
const KEYS_MAX: usize = 512;
/// A search that takes longer has probably waited for the disk.
const RESIDENT_SEARCH_MAX: Duration = Duration::from_micros(20);
/// How far from its last guess a search usually ends, in keys.
const MARGIN: usize = 8;

/// Like [`TableRows`], but with a row for every key, so that it can be filled in any order.
struct Answer {
    dim: usize,
    found: Vec<bool>,
    values: Vec<f32>,
}

impl Answer {
    fn row(&mut self, index: usize) -> &mut [f32] {
        &mut self.values[index * self.dim..][..self.dim]
    }

    fn set(&mut self, index: usize, row: Row) {
        self.found[index] = !matches!(row, Row::Unseen(_));
        match row {
            Row::Changed(floats) => self.row(index).copy_from_slice(floats),
            Row::Stored(file, place) => file.read(place, self.row(index)),
            Row::Unseen(_) => {}
        }
    }

    fn finish(self) -> TableRows {
        let Self { dim, found, mut values } = self;
        let mut end = 0;
        for index in (0..found.len()).filter(|&index| found[index]) {
            values.copy_within(index * dim..(index + 1) * dim, end);
            end += dim;
        }
        values.truncate(end);
        TableRows { found, values }
    }
}

/// A key whose row is not in memory.
struct Miss {
    key: u64,
    /// The position of its answer, and its own within that.
    answer: usize,
    index: usize,
}

/// Reads the rows of `wanted`, which `tables` must hold. Inside a runtime, another thread waits for
/// the disk. Outside of one, the caller has nothing else to do, and may be a forked process.
pub(crate) async fn read(tables: &[Table], wanted: &[TableKeys]) -> Result<Vec<TableRows>> {
    let (mut answers, misses) = read_from_memory(tables, wanted);
    if !misses.is_empty() {
        let mut own_tables = Vec::new();
        for keys in wanted {
            own_tables.push(tables[keys.table].clone());
        }
        let read = move || {
            for chunk in misses.chunks(KEYS_MAX) {
                read_from_disk(&own_tables, chunk, &mut answers)?;
            }
            Ok(answers)
        };
        let has_runtime = Handle::try_current().is_ok();
        answers = if has_runtime { blocking(read).await? } else { read()? };
    }
    Ok(answers.into_iter().map(Answer::finish).collect())
}

fn read_from_memory(tables: &[Table], wanted: &[TableKeys]) -> (Vec<Answer>, Vec<Miss>) {
    let mut answers = Vec::with_capacity(wanted.len());
    let mut misses = Vec::new();
    for TableKeys { table, keys } in wanted {
        let table = &tables[*table];
        let dim = table.dim;
        let values = vec![0.0; keys.len() * dim];
        let mut answer = Answer { dim, found: vec![false; keys.len()], values };
        let Some(cache) = &table.cache else {
            table.find_all(keys, |index, row| answer.set(index, row));
            answers.push(answer);
            continue;
        };
        for (index, &key) in keys.iter().enumerate() {
            if let Some(row) = table.find_changed(key) {
                answer.set(index, row);
            } else if let Some(is_found) = cache.get(key, answer.row(index)) {
                answer.found[index] = is_found;
            } else {
                misses.push(Miss { key, answer: answers.len(), index });
            }
        }
        answers.push(answer);
    }
    (answers, misses)
}

/// Brings the pages with the keys of `misses` into memory.
fn load_keys(tables: &[Table], misses: &[Miss]) {
    let mut searches: Vec<(&[u64], u64)> = Vec::new();
    for miss in misses {
        let table = &tables[miss.answer];
        let spilled = table.spilled.iter().map(|spilled| spilled.keys());
        let exported = table.file_of(miss.key).map(TableFile::keys);
        let files = spilled.chain(exported).filter(|keys| !keys.is_empty());
        searches.extend(files.map(|keys| (keys, miss.key)));
    }
    // Announcing pages that are already there would take a sixth of a request's CPU time.
    let first_wait = searches.iter().position(|&(keys, key)| {
        let start = Instant::now();
        black_box(position(keys, key).is_ok());
        start.elapsed() > RESIDENT_SEARCH_MAX
    });
    let Some(first_wait) = first_wait else { return };
    let later = searches[first_wait + 1..].iter();
    let mut later = Vec::from_iter(later.map(|&(keys, key)| (keys, Search::new(keys, key))));
    // The second guess is nearly always on the right page.
    for _ in 0..2 {
        for (keys, search) in &mut later {
            let guess = search.interpolate();
            let near = guess.saturating_sub(MARGIN)..keys.len().min(guess + MARGIN);
            will_need(&keys[near]);
        }
    }
}

/// `tables` has the table of each answer.
fn read_from_disk(tables: &[Table], misses: &[Miss], answers: &mut [Answer]) -> Result<()> {
    load_keys(tables, misses);
    // Spilled rows have no checksums, and are read through the page cache.
    let mut spilled = Vec::new();
    let mut exported = Vec::new();
    let mut rows = Vec::new();
    for miss in misses {
        let table = &tables[miss.answer];
        if let Some(floats) = table.spilled.iter().rev().find_map(|file| file.floats_of(miss.key)) {
            will_need(floats);
            spilled.push(miss);
        } else if let Some(file) = table.file_of(miss.key) {
            let found = position(file.keys(), miss.key);
            let (Ok(index) | Err(index)) = found;
            file.verify_keys(index);
            if found.is_ok() {
                exported.push(miss);
                rows.push((file, index));
            }
        }
    }
    TableFile::read_together(&rows, |position, values| {
        let Miss { answer, index, .. } = *exported[position];
        answers[answer].set(index, Row::Changed(values));
    })?;
    for &Miss { key, answer, index } in spilled {
        answers[answer].set(index, tables[answer].find(key));
    }
    for &Miss { key, answer, index } in misses {
        // A damaged row gets here too, but by then the whole model refuses to answer.
        if let Some(cache) = &tables[answer].cache {
            let answer = &mut answers[answer];
            let is_found = answer.found[index];
            cache.insert(key, is_found, answer.row(index));
        }
    }
    Ok(())
}
