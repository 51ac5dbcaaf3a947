//! Lets a simulation inspect the coordinators in its process without using the network
//! (docs/internals/simulation.md).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use parking_lot::Mutex;

use crate::state::State;

/// Number of entries between state comparisons. Encoding the state costs as much as applying a few
/// hundred entries.
const COMPARE_INTERVAL: u64 = 32;

/// For each log index, the first member that reached it and the hash of that member's state.
static STATES: Mutex<BTreeMap<u64, (u64, u64)>> = Mutex::new(BTreeMap::new());
static DIVERGENCE: Mutex<Option<String>> = Mutex::new(None);

/// Compares a member's state at `index` with the first state recorded there. Called before the next
/// entry is applied, however the member got there: normally, by replay or from a snapshot.
pub(crate) fn record_state(member: u64, index: u64, state: &State) {
    if !index.is_multiple_of(COMPARE_INTERVAL) {
        return;
    }
    let mut hasher = DefaultHasher::new();
    state.snapshot().hash(&mut hasher);
    let hash = hasher.finish();
    let (first, expected) = *STATES.lock().entry(index).or_insert((member, hash));
    if hash != expected {
        let description = format!("members {first} and {member} after entry {index}");
        DIVERGENCE.lock().get_or_insert(description);
    }
}

/// Returns a description of the first two members whose states differed at the same log index, if
/// any.
#[must_use]
pub fn divergence() -> Option<String> {
    DIVERGENCE.lock().clone()
}
