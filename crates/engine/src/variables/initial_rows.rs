//! Writes the rows that a table starts with, once per job and before any worker trains.
//!
//! The upload is a claim that is declared before the table, so a table without one has its rows.

use downpour_core::protocol::claims::Work;

use super::Variables;
use crate::Result;
use crate::spec::TableHandle;

impl Variables {
    /// Announces initial rows for `tables`. Call it before defining them. Returns those that still
    /// need [`Variables::write_initial_rows`].
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn announce_initial_rows(&self, tables: Vec<String>) -> Result<Vec<String>> {
        let mut due = Vec::new();
        for table in tables {
            if self.connection.declare(Work::InitialRows(table.clone()), 1, String::new())? {
                due.push(table);
            }
        }
        Ok(due)
    }

    /// Writes announced rows as [`Self::assign_rows`] does, or waits while another worker does.
    ///
    /// # Errors
    /// Fails as [`Variables::assign_rows`] does. The next call then starts again.
    pub fn write_initial_rows(
        &self,
        table: &TableHandle,
        keys: &[u64],
        values: &[f32],
    ) -> Result<()> {
        self.connection.carry_out(Work::InitialRows(table.name().into()), |_, _| {
            self.assign_rows(table, keys, values)
        })
    }
}
