//! Digests for comparing the state of replicas.

use downpour_core::hash::mix64;
use downpour_core::id::SessionId;
use downpour_core::protocol::clocks::Round;

use super::{Parameters, ShardState, VariableState};

/// Approximate number of rows, across all tables, in a sampled digest.
const SAMPLED_ROWS: u64 = 4096;
/// Approximate number of floats per dense variable in a sampled digest.
const SAMPLED_FLOATS: usize = 1 << 15;

impl ShardState {
    /// Writes the canonical encoding to `sink`, one word at a time. Replicas at the same LSN
    /// produce identical words.
    pub fn encode(&self, sink: &mut impl FnMut(u64)) {
        sink(self.last().0);
        sink(self.clock);
        self.progress.words().into_iter().for_each(&mut *sink);
        sink(self.row_updates.total);
        sink(self.row_updates.dropped);
        sink(self.rollback_epoch.0);
        // The metadata is small, and its `Debug` output lists every field in a fixed order.
        let metadata = format!("{:?} {:?} {:?}", self.dedup_table, self.lineage, self.clock_table);
        sink(metadata.len() as u64);
        metadata.bytes().for_each(|byte| sink(byte.into()));
        self.contributions.encode(sink);
        self.averaging.encode(sink);
        self.deletions.encode(true, sink);
        for chunk in self.attachments.chunks() {
            chunk.name.sha256.iter().chain(&chunk.data).for_each(|&byte| sink(byte.into()));
        }
        for VariableState { variable, steps, parameters, .. } in &self.variables {
            sink(variable.id.0.into());
            sink(variable.history.revision);
            sink(*steps);
            match parameters {
                Parameters::Table(table) => table.encode(sink),
                Parameters::Dense(dense) => dense.encode(sink),
            }
        }
    }

    /// Returns a hash of the canonical encoding, for comparing replicas at the same LSN.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = 0u64;
        self.encode(&mut |word| digest = mix(digest, word));
        digest
    }

    /// Returns a cheap hash of a sample of the state: all metadata, a few thousand rows and some
    /// blocks. The LSN determines the sample, so replicas at the same LSN choose the same one, and
    /// over time every row and block is covered.
    #[must_use]
    pub fn sample_digest(&self) -> u64 {
        let mut digest = 0u64;
        let mut sink = |word: u64| digest = mix(digest, word);
        sink(self.last().0);
        sink(self.clock);
        self.progress.words().into_iter().for_each(&mut sink);
        sink(self.row_updates.total);
        sink(self.row_updates.dropped);
        sink(self.rollback_epoch.0);
        for (session, session_state) in self.dedup_table.after(SessionId(0)) {
            let words = [
                session.0,
                session_state.last,
                session_state.lsn.0,
                session_state.rejections.len() as u64,
            ];
            words.into_iter().for_each(&mut sink);
        }
        for marks in &self.dedup_table.marks.0 {
            [marks.run, marks.floor]
                .into_iter()
                .chain(marks.rows.values().chain(marks.asynchronous_rows.values()).copied())
                .for_each(&mut sink);
        }
        for (epoch, previous) in self.lineage.starts() {
            [epoch.0, previous.0].into_iter().for_each(&mut sink);
        }
        for (session, participant) in self.clock_table.participants() {
            let words = [
                session.0,
                participant.participant_id,
                participant.clock,
                participant.contributed,
                participant.counted,
            ];
            words.into_iter().for_each(&mut sink);
        }
        self.clock_table
            .left()
            .iter()
            .for_each(|(session, participant)| sink(session.0 ^ participant << 32));
        let seats = self.clock_table.roster().seats.values();
        seats.for_each(|seat| sink(seat.session.0 ^ ((seat.presence as u64) << 32)));
        let Round { number, contributors, effect, .. } = self.clock_table.last_round();
        [self.clock_table.min_clock(), *number, *effect as u64].into_iter().for_each(&mut sink);
        contributors.iter().for_each(|contributor| sink(contributor.0));
        self.clock_table.mode_changes().iter().for_each(|mode_change| sink(mode_change.since));
        self.contributions.sample(&mut sink);
        self.averaging.sample(&mut sink);
        self.deletions.encode(false, &mut sink);
        self.attachments.names().for_each(|name| sink(self.attachments.get(name).len() as u64));
        let seed = mix64(self.last().0);
        // Sample the same fraction of every table.
        let part = ((1 << 32) / self.rows().div_ceil(SAMPLED_ROWS).max(1)).max(1);
        let first = ((seed >> 32) * ((1 << 32) - part)) >> 32;
        let range = first as u32..=(first + part - 1) as u32;
        for VariableState { variable, steps, parameters, .. } in &self.variables {
            sink(variable.history.revision);
            sink(*steps);
            match parameters {
                Parameters::Table(table) => {
                    sink(table.rows());
                    table.sample(range.clone(), &mut sink);
                }
                Parameters::Dense(dense) => {
                    let first = (seed % u64::from(dense.count().max(1))) as u32;
                    dense.sample(first, SAMPLED_FLOATS, &mut sink);
                }
            }
        }
        digest
    }
}

fn mix(digest: u64, word: u64) -> u64 {
    mix64(digest.rotate_left(1) ^ word).wrapping_add(word)
}
