//! The tables in which a retrieval job keeps its items (docs/internals/protocol.md 2.19).
//!
//! They belong to the embedding table of the items' IDs, whose name and keys they share.

use super::optimizer::Count;

const INFIX: &str = ".item_set.";
const COUNTS: &str = "counts";

/// Returns the embedding table that `table` belongs to, if it is a part of an item set.
#[must_use]
pub fn owner(table: &str) -> Option<&str> {
    table.rsplit_once(INFIX).map(|(owner, _)| owner)
}

/// Returns the name of the table with the counts of the items in `owner`.
#[must_use]
pub fn counts_table(owner: &str) -> String {
    format!("{owner}{INFIX}{COUNTS}")
}

/// Returns the name of the table with the latest inputs. `layout` identifies their encoding.
#[must_use]
pub fn inputs_table(owner: &str, layout: &str) -> String {
    format!("{owner}{INFIX}inputs-{layout}")
}

/// Returns true for a table of inputs. Exports omit it, because they are served with a catalog.
#[must_use]
pub fn is_inputs_table(table: &str) -> bool {
    table.rsplit_once(INFIX).is_some_and(|(_, part)| part != COUNTS)
}

/// A row of counts: its [period](Count), how often the item was chosen, and how often it occurred.
pub type Counts = [f32; 3];

/// Returns how often each item was chosen, as of the latest period.
#[must_use]
pub fn popularity(rows: &[Counts]) -> Vec<f32> {
    let latest = rows.iter().map(|[period, ..]| *period).fold(0.0, f32::max);
    rows.iter().map(|[period, chosen, _]| chosen * Count::decay(latest - period)).collect()
}
