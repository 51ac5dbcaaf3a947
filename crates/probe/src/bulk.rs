//! A table with rows of realistic size ([`Bulk`]). It provides data that must move when a cluster
//! is resized, and that pushes update meanwhile.

use std::collections::VecDeque;

use anyhow::{Context, Result};
use downpour_client::{PushBatch, PushTicket, RowGradients, Session, TableRows};
use downpour_core::hash::mix64;
use downpour_core::id::VariableId;
use downpour_core::model::init::Init;
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};

use crate::counting_table;

/// Size of a row on a server in bytes, including its key and LSN.
pub const ROW_BYTES: u64 = 256;
const DIM: usize = 60;
/// Number of rows per request when filling or reading the table.
const CHUNK_ROWS: u64 = 16_384;
/// Maximum number of in-flight pushes while filling the table.
const IN_FLIGHT_MAX: usize = 4;

/// A table in which every float of a row counts the pushes to that row.
#[derive(Debug)]
pub struct Bulk {
    variable: VariableId,
    draws: KeySampler,
    /// Gradients for the largest possible push.
    gradients: Vec<f32>,
}

impl Bulk {
    /// Creates `rows` rows by pushing each once. Each later probe push updates up to `per_push` of
    /// them, chosen by its serial number.
    ///
    /// # Errors
    /// Fails if the table cannot be defined or a push fails.
    pub async fn fill(session: &Session, rows: u64, per_push: u64) -> Result<Bulk> {
        let name = "probe/bulk";
        let shape = Shape::Table(TableSpec::new(DIM as u32, Init::Zeros, name));
        let table = VariableSpec { shape, ..counting_table(name) };
        let variable = session.define(&[table]).await?[0].variable.id;
        let gradients = vec![-1.0; per_push.max(CHUNK_ROWS) as usize * DIM];
        let bulk = Bulk { variable, draws: KeySampler { rows, per_push }, gradients };
        let mut waiting = VecDeque::new();
        for keys in bulk.chunks() {
            let batch = PushBatch { rows: vec![bulk.push(&keys)], ..PushBatch::default() };
            waiting.push_back(session.push(&batch).await?);
            if waiting.len() > IN_FLIGHT_MAX {
                wait_for_oldest(&mut waiting).await?;
            }
        }
        while !waiting.is_empty() {
            wait_for_oldest(&mut waiting).await?;
        }
        Ok(bulk)
    }

    fn chunks(&self) -> impl Iterator<Item = Vec<u64>> + use<> {
        let rows = self.draws.rows;
        let firsts = (0..rows).step_by(CHUNK_ROWS as usize);
        firsts.map(move |first| (first..rows.min(first + CHUNK_ROWS)).collect())
    }

    /// Returns the sorted, unique keys that the push `serial` updates.
    pub(crate) fn keys_of(&self, serial: u64) -> Vec<u64> {
        self.draws.keys_of(serial)
    }

    pub(crate) fn push<'a>(&'a self, keys: &'a [u64]) -> RowGradients<'a> {
        let gradients = &self.gradients[..keys.len() * DIM];
        RowGradients { variable: self.variable, keys, gradients: gradients.into() }
    }

    /// Reads all rows, and returns the largest numbers of missing and of extra pushes in any row.
    /// `pushes` yields each serial and whether its outcome is known.
    pub(crate) async fn compare(
        &self,
        session: &Session,
        pushes: impl Iterator<Item = (u64, bool)>,
    ) -> Result<(u64, u64)> {
        let expected = self.draws.expected(pushes);
        let mut lost = 0;
        let mut duplicated = 0;
        let mut values = vec![0.0; CHUNK_ROWS as usize * DIM];
        for keys in self.chunks() {
            let values = &mut values[..keys.len() * DIM];
            let rows = TableRows { variable: self.variable, keys: &keys, values };
            session.pull(&mut [rows], None).await.context("cannot read the bulk table")?;
            for (key, row) in keys.iter().zip(values.chunks_exact(DIM)) {
                let (missing, surplus) = expected[*key as usize].deviation(row);
                (lost, duplicated) = (lost.max(missing), duplicated.max(surplus));
            }
        }
        Ok((lost, duplicated))
    }
}

/// Waits for the oldest in-flight push.
async fn wait_for_oldest(waiting: &mut VecDeque<PushTicket>) -> Result<()> {
    if let Some(ticket) = waiting.pop_front() {
        ticket.await?.applied()?;
    }
    Ok(())
}

/// Chooses the rows that each push updates.
#[derive(Debug)]
struct KeySampler {
    rows: u64,
    per_push: u64,
}

impl KeySampler {
    fn keys_of(&self, serial: u64) -> Vec<u64> {
        let draws = 0..if self.rows > 0 { self.per_push } else { 0 };
        let seed = mix64(serial + 1);
        let mut keys: Vec<u64> =
            draws.map(|draw| mix64(seed.wrapping_add(draw)) % self.rows).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the expected push count of every row, including the initial fill.
    fn expected(&self, pushes: impl Iterator<Item = (u64, bool)>) -> Vec<Expected> {
        let mut expected = vec![Expected { min: 1, max: 1 }; self.rows as usize];
        for (serial, known) in pushes {
            for key in self.keys_of(serial) {
                let row = &mut expected[key as usize];
                row.min += u32::from(known);
                row.max += 1;
            }
        }
        expected
    }
}

/// The range of possible push counts of a row: without and with the pushes whose outcome is
/// unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Expected {
    min: u32,
    max: u32,
}

impl Expected {
    /// Returns the largest numbers of missing and of extra pushes over the floats of `row`.
    fn deviation(self, row: &[f32]) -> (u64, u64) {
        // An `f32` counter is exact up to 2^24.
        let pushes = row.iter().map(|float| *float as u32);
        pushes.fold((0, 0), |(missing, surplus), pushes| {
            let less = self.min.saturating_sub(pushes);
            let more = pushes.saturating_sub(self.max);
            (missing.max(less.into()), surplus.max(more.into()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn push_keys_are_unique_and_depend_on_the_serial() {
        let draws = KeySampler { rows: 1000, per_push: 100 };
        let keys = draws.keys_of(7);
        assert!(keys.is_sorted_by(|a, b| a < b) && keys.iter().all(|&key| key < 1000));
        assert!((80..=100).contains(&keys.len()), "{}", keys.len());
        assert_eq!(keys, draws.keys_of(7));
        assert_ne!(keys, draws.keys_of(8));
        assert_eq!(KeySampler { rows: 0, per_push: 5 }.keys_of(1), [0; 0]);
    }

    #[test]
    fn missing_and_extra_pushes_are_detected() {
        let draws = KeySampler { rows: 10, per_push: 1 };
        let expected = draws.expected([(3, true), (3, true), (3, false)].into_iter());
        let key = draws.keys_of(3)[0] as usize;
        assert_eq!(expected[key], Expected { min: 3, max: 4 });
        assert_eq!(expected[(key + 1) % 10], Expected { min: 1, max: 1 });
        assert_eq!(expected[key].deviation(&[3.0, 4.0]), (0, 0));
        assert_eq!(expected[key].deviation(&[3.0, 1.0, 3.0]), (2, 0));
        assert_eq!(expected[key].deviation(&[5.0, 3.0]), (0, 1));
    }
}
