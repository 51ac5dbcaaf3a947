//! Checks that an update matches the shard's variables (docs/internals/protocol.md 2.2).

use downpour_core::id::VariableId;
use downpour_core::model::encoding::Encoding;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_proto::tensor::Keys;

use super::{Parameters, ShardState, VariableState};
use crate::storage::record::{Change, Update};
use crate::storage::table;

/// Whether validation scans the floats for non-finite values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FiniteCheck {
    /// Scan the floats, as the primary does.
    Required,
    /// Skip the scan, because it was done before.
    Skipped,
}

/// Whether gradients are accepted for blocks that have no values yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UninitializedBlocks {
    /// Used for snapshots, in which contributions precede the block values.
    Allowed,
    /// Used for pushes, which must follow the block values.
    Rejected,
}

impl ShardState {
    /// Checks an update of a push. The error names its first invalid variable.
    pub(super) fn check(&self, update: &Update, finite: FiniteCheck) -> Result<(), Rejection> {
        let Update { change, compressed, .. } = update;
        let first = update.variable();
        let Some((keys, gradients)) = change.rows().filter(|_| change.is_gradient()) else {
            return self
                .check_shape(first, change, *compressed, finite, UninitializedBlocks::Rejected)
                .map_err(|reason| Rejection { reason, variable: first });
        };
        let encoding = Encoding::RowGradients.when(*compressed);
        // One scan covers the whole pack. If it fails, one scan per table finds the culprit.
        let is_finite = finite == FiniteCheck::Skipped
            || self.table(first).is_some_and(|table| {
                table::fits(keys, gradients, encoding.row_bytes(table.dim()))
                    && encoding.is_finite(gradients, table.dim())
            });
        let finite = if is_finite { FiniteCheck::Skipped } else { FiniteCheck::Required };
        update.lists().try_for_each(|list| {
            let variable = list.variable();
            let state = self.variable(variable).ok_or(RejectionReason::UnknownVariable);
            state
                .and_then(|state| state.check_rows(list.keys, list.values, encoding, finite))
                .map_err(|reason| Rejection { reason, variable })
        })
    }

    /// Checks a change of one variable.
    pub(super) fn check_shape(
        &self,
        id: VariableId,
        change: &Change,
        compressed: bool,
        finite: FiniteCheck,
        uninitialized: UninitializedBlocks,
    ) -> Result<(), RejectionReason> {
        let variable = self.variable(id).ok_or(RejectionReason::UnknownVariable)?;
        let change = match change {
            Change::Assignment(assignment) => return variable.check_assignment(assignment, finite),
            Change::Contribution { gradients, .. } => gradients,
            change => change,
        };
        match (&variable.parameters, change) {
            (_, Change::Rows { keys, gradients }) => {
                let encoding = Encoding::RowGradients.when(compressed);
                variable.check_rows(Keys::trusted(keys), gradients, encoding, finite)
            }
            (Parameters::Dense(dense), Change::Gradients(blocks) | Change::Values(blocks)) => {
                let encoding = Encoding::DenseGradients.when(compressed);
                let is_ready = !change.is_gradient()
                    || uninitialized == UninitializedBlocks::Allowed
                    || dense.initialized(&blocks.numbers);
                if !is_ready || !dense.fits(&blocks.numbers, &blocks.floats, encoding) {
                    return Err(RejectionReason::WrongShape);
                }
                if finite == FiniteCheck::Required
                    && !dense.is_finite(&blocks.numbers, &blocks.floats, encoding)
                {
                    return Err(RejectionReason::NotFinite);
                }
                Ok(())
            }
            _ => Err(RejectionReason::WrongShape),
        }
    }
}

impl VariableState {
    #[inline]
    fn check_rows(
        &self,
        keys: Keys<'_>,
        gradients: &[u8],
        encoding: Encoding,
        finite: FiniteCheck,
    ) -> Result<(), RejectionReason> {
        let Parameters::Table(table) = &self.parameters else {
            return Err(RejectionReason::WrongShape);
        };
        let fits = table::fits(keys.as_bytes(), gradients, encoding.row_bytes(table.dim()));
        if !fits || !self.partition.contains_all(keys) {
            return Err(RejectionReason::WrongShape);
        }
        if finite == FiniteCheck::Required && !encoding.is_finite(gradients, table.dim()) {
            return Err(RejectionReason::NotFinite);
        }
        Ok(())
    }
}
