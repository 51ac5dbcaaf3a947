//! Changes the optimizer and storage of an existing variable (docs/internals/protocol.md 2.9).

use downpour_core::id::{Lsn, VariableId};
use downpour_core::model::spec::Variable;
use downpour_core::model::storage::Age;
use downpour_core::sim_bugs::{Bug, planted};

use super::{ApplyError, ApplyStats, Parameters, ShardState};
use crate::storage::snapshot::SnapshotId;

impl ShardState {
    /// Returns true if this shard does not have `variable` yet, or has an earlier revision of it.
    pub(crate) fn lacks(&self, variable: &Variable) -> bool {
        self.variable(variable.id).is_none_or(|known| {
            let skipped = planted(Bug::SkipRateChange) && !known.variable.is_reset_by(variable);
            is_revision(&known.variable, variable) && !skipped
        })
    }

    /// Returns true if the snapshot has not been closed.
    pub(crate) fn is_open(&self, snapshot: SnapshotId) -> bool {
        self.snapshots.ids().any(|id| id == snapshot)
    }

    pub(super) fn is_frozen(&self, id: VariableId) -> bool {
        self.variable(id).is_some_and(|state| state.variable.spec.optimizer.frozen)
    }

    /// Gives an existing variable a later revision of its settings.
    pub(super) fn redefine(
        &mut self,
        variable: &Variable,
        lsn: Lsn,
    ) -> Result<ApplyStats, ApplyError> {
        let shards = self.identity.shards;
        self.prepare_growth(variable);
        let state =
            self.variable_mut(variable.id).filter(|state| is_revision(&state.variable, variable));
        let state = state.ok_or(ApplyError::Mismatch(lsn))?;
        let optimizer = variable.spec.optimizer;
        let resets = state.variable.is_reset_by(variable);
        let runs = variable.history.finished_runs;
        let known = state.variable.history;
        let has_run_ended = (runs, variable.history.last_run_extensions)
            > (known.finished_runs, known.last_run_extensions);
        let rewritten = match &mut state.parameters {
            Parameters::Table(table) => {
                let storage = variable.spec.storage();
                let rewritten = table.configure((optimizer, storage), shards, resets, lsn);
                if matches!(storage.expire_after, Some(Age::Runs(_))) && has_run_ended {
                    table.mark(runs, lsn);
                }
                rewritten
            }
            Parameters::Dense(dense) => {
                dense.set_optimizer(optimizer, resets.then_some(lsn));
                resets
            }
        };
        state.variable = super::shared(variable);
        if resets {
            state.steps = 0;
        }
        if resets || optimizer.frozen {
            self.averaging.forget(variable.id);
        }
        if rewritten {
            // An open snapshot has announced the previous layout. Its reader starts again.
            self.close_snapshots();
        }
        self.update_is_rewriting();
        self.recount_reserved_bytes();
        Ok(ApplyStats::default())
    }
}

/// Returns true if `later` is a later revision of `known`.
pub(super) fn is_revision(known: &Variable, later: &Variable) -> bool {
    known.history.revision < later.history.revision && known.is_same_variable(later)
}

/// Returns true if a checkpoint replaces all blocks of a dense variable by those of another shape
/// (docs/reference/checkpoint-format.md).
pub(super) fn is_relayout(known: &Variable, later: &Variable) -> bool {
    use downpour_core::model::spec::Shape::Dense;
    matches!((&known.spec.shape, &later.spec.shape), (Dense(_), Dense(_)))
        && known.spec.name == later.spec.name
        && known.history.revision < later.history.reset_revision
}
