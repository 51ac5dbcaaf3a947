//! Assignments, which overwrite rows and blocks (docs/internals/protocol.md 2.10), and scans, which
//! read them back in the same form.

use downpour_core::id::{Lsn, RowStamp, VariableId};
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, all_finite};
use downpour_core::protocol::dedup::RejectionReason;
use downpour_proto::tensor::Keys;
use downpour_proto::v1;

use super::{FiniteCheck, Parameters, ShardState, VariableState};
use crate::storage::disk::Fetch;
use crate::storage::table;

impl ShardState {
    /// Returns the page of a variable that starts at `cursor`, of about `bytes` bytes, or `None` if
    /// the variable is not defined. `fetch` is empty, or from [`ShardState::plan_scan`].
    #[must_use]
    pub fn scan(
        &self,
        id: VariableId,
        cursor: u32,
        bytes: usize,
        fetch: &Fetch,
    ) -> Option<v1::ScanResponse> {
        let fetched = fetch.tables.first().map_or(&[][..], |(_, reads)| reads);
        let variable = self.variable(id)?;
        let (keys, values, next) = match &variable.parameters {
            Parameters::Table(table) => table.scan(cursor, bytes, fetched),
            Parameters::Dense(dense) => dense.scan(cursor, bytes),
        };
        let is_imported = |key: &u64| self.table(id).is_some_and(|table| table.has_imported(*key));
        let imported_keys =
            keys.iter().copied().filter(is_imported).flat_map(u64::to_le_bytes).collect();
        let keys = keys.into_iter().flat_map(u64::to_le_bytes).collect();
        let steps = Some(variable.steps);
        let page = v1::Assignment { keys, values: values.freeze(), steps, ..Default::default() };
        Some(v1::ScanResponse { page: Some(page), next, imported_keys, ..Default::default() })
    }

    /// Like [`ShardState::scan`], for only the keys and the weights of a table.
    pub(crate) fn scan_weights(
        &self,
        id: VariableId,
        cursor: u32,
        bytes: usize,
        fetch: &Fetch,
    ) -> Option<v1::ScanResponse> {
        let fetched = fetch.tables.first().map_or(&[][..], |(_, reads)| reads);
        let table = self.table(id)?;
        let (keys, values, next) = table.scan_columns(cursor, bytes, fetched, table.dim());
        let keys = keys.into_iter().flat_map(u64::to_le_bytes).collect();
        let page = v1::Assignment { keys, values: values.freeze(), ..Default::default() };
        Some(v1::ScanResponse { page: Some(page), next, ..Default::default() })
    }

    /// Returns the number of rows of a table, or 0 if it is not defined.
    pub(crate) fn table_rows(&self, id: VariableId) -> u64 {
        self.table(id).map_or(0, table::Table::rows)
    }
}

impl VariableState {
    pub(super) fn check_assignment(
        &self,
        assignment: &v1::Assignment,
        finite: FiniteCheck,
    ) -> Result<(), RejectionReason> {
        let keys = Keys::trusted(&assignment.keys);
        let values = &assignment.values;
        let first_column = assignment.first_column;
        let has_state = assignment.steps.is_some();
        let fits = match &self.parameters {
            Parameters::Table(table) => {
                let width = values.len() / FLOAT_BYTES / keys.len().max(1);
                let columns_fit = match has_state {
                    true => first_column == 0 && width == table.width() && !assignment.keeps_state,
                    false => width > 0 && first_column as usize + width <= table.dim(),
                };
                // Without rows, an assignment only sets the table's step count.
                let is_count = has_state && assignment.keys.is_empty() && values.is_empty();
                is_count
                    || (columns_fit && table::fits(&assignment.keys, values, width * FLOAT_BYTES))
            }
            Parameters::Dense(dense) => {
                first_column == 0
                    && !assignment.keeps_state
                    && dense.assigned_bytes(keys, has_state) == Some(values.len())
            }
        };
        if !fits || !self.partition.contains_all(keys) {
            return Err(RejectionReason::WrongShape);
        }
        if finite == FiniteCheck::Required && !all_finite(values) {
            return Err(RejectionReason::NotFinite);
        }
        Ok(())
    }

    /// Applies a validated assignment.
    pub(super) fn assign(&mut self, assignment: &v1::Assignment, lsn: Lsn) {
        let keys = Keys::trusted(&assignment.keys);
        let values = &assignment.values;
        match &mut self.parameters {
            Parameters::Table(_) if keys.is_empty() => {}
            Parameters::Table(table) => {
                let stamp = RowStamp::new(lsn, assignment.imported);
                let first_column = assignment.first_column as usize;
                table.assign(keys, first_column, values, stamp, assignment.keeps_state);
            }
            Parameters::Dense(dense) => dense.assign(keys, assignment.steps.is_some(), values, lsn),
        }
        // Adam's bias correction must match the moments that it corrects.
        self.steps = self.steps.max(assignment.steps.unwrap_or(0));
    }
}
