//! Reads the optimizer state that a worker needs to replay its own pushes
//! (docs/internals/protocol.md 2.16).

use std::borrow::Cow;

use bytes::BytesMut;
use downpour_core::id::{SessionId, VariableId};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_proto::tensor::put_floats;
use downpour_proto::v1;

use super::{Parameters, ShardState};

/// The most rows whose state one part may ask for, which bounds the time under the shard's lock.
const ROWS_MAX: usize = 1 << 15;
/// Maximum encoded size of a step count, in bytes.
const STEPS_BYTES_MAX: usize = 10;

impl ShardState {
    /// Returns the sequence number of the last push that the shard has applied for `session`.
    pub(crate) fn last_sequence(&self, session: SessionId) -> u64 {
        self.dedup_table.next(session) - 1
    }

    /// Returns the optimizer state that `part` asks for, or `None` if the request does not match
    /// the part or the result would exceed `bytes_max`. The floats are split off the empty `out`.
    /// `hints` are from [`ShardState::pull_rows`], and may be missing or wrong.
    pub(crate) fn pull_state(
        &self,
        part: &v1::PullPart,
        mut hints: &[u32],
        bytes_max: usize,
        out: &mut BytesMut,
    ) -> Option<v1::PulledState> {
        let wanted = part.state.as_ref()?;
        let mut marks = &wanted.marks[..];
        let tables: usize = part.rows.iter().map(|rows| rows.pack().variable_count()).sum();
        let mut steps = Vec::with_capacity(tables + part.dense.len());
        let mut rows = Vec::with_capacity(marks.len().min(ROWS_MAX));
        let mut floats = 0;
        for (id, keys) in part.rows.iter().flat_map(|rows| rows.pack().lists()) {
            let variable = self.variable(id)?;
            let Parameters::Table(table) = &variable.parameters else { return None };
            steps.push(variable.steps);
            let hints = hints.split_off(..keys.len()).unwrap_or_default();
            let keys = keys.iter().enumerate().zip(marks.split_off(..keys.len())?);
            let marked = keys.filter(|(_, mark)| **mark != 0).take(ROWS_MAX + 1 - rows.len());
            for ((at, key), _) in marked {
                let hinted = hints.get(at).and_then(|&hint| table.hinted_words(key, hint));
                let words = hinted.map(Cow::Borrowed).or_else(|| table.words(key));
                // Fetching all rows before the first is copied overlaps their cache misses.
                if let Some(slots) = words.as_ref().and_then(|words| words.get(table.dim()..)) {
                    Prefetcher::best().range(slots.as_ptr(), slots.len());
                }
                rows.push((table, words));
                floats += table.width() - table.dim();
            }
        }
        let mut blocks = Vec::new();
        for wanted in &part.dense {
            let variable = self.variable(VariableId(wanted.variable))?;
            let Parameters::Dense(dense) = &variable.parameters else { return None };
            steps.push(variable.steps);
            if *marks.split_off_first()? != 0 {
                blocks.extend(dense.slots(wanted.blocks()).inspect(|slots| floats += slots.len()));
            }
        }
        // The message's other fields take less than three step counts.
        if rows.len() > ROWS_MAX
            || floats * FLOAT_BYTES + (steps.len() + 3) * STEPS_BYTES_MAX > bytes_max
        {
            return None;
        }
        out.reserve(floats * FLOAT_BYTES);
        rows.into_iter().for_each(|(table, words)| table.put_slots(words.as_deref(), out));
        blocks.into_iter().for_each(|slots| put_floats(out, slots));
        let sequence = self.last_sequence(SessionId(wanted.session));
        Some(v1::PulledState { sequence, steps, floats: out.split().freeze() })
    }
}
