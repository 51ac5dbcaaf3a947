//! The properties of a table that are the same on all of its shards, which therefore share them.

use std::sync::Arc;

use downpour_core::model::init::{Init, Initializer};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::storage::{RowLayout, Storage};

use crate::storage::interner::Interner;

static SHARED: Interner<Settings> = Interner::new();

/// The dimension, initializer and optimizer of a table.
pub(crate) struct TableConfig {
    /// Number of weights per row.
    pub dim: usize,
    /// Initializer of new rows.
    pub init: Init,
    /// Optimizer that pushes apply.
    pub optimizer: OptimizerSpec,
    /// Seed of the job.
    pub seed: u64,
    /// Salt of the variable's name.
    pub salt: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) dim: usize,
    pub(super) initializer: Initializer,
    pub(super) optimizer: OptimizerSpec,
    pub(super) salt: u64,
    pub(super) layout: RowLayout,
    /// A shard's share of the table's budget, or `u64::MAX`.
    pub(super) rows_max: u64,
    /// Whether keys are counted before they get a row.
    pub(super) admits: bool,
}

impl Settings {
    /// Returns the settings with the default storage.
    pub(super) fn new(TableConfig { dim, init, optimizer, seed, salt }: TableConfig) -> Self {
        let initializer = Initializer::new(init, seed, salt);
        let layout = Storage::default().layout(dim, &optimizer);
        Self { dim, initializer, optimizer, salt, layout, rows_max: u64::MAX, admits: false }
    }

    pub(super) fn with(
        &self,
        optimizer: OptimizerSpec,
        storage: Storage,
        shards: u32,
    ) -> Arc<Self> {
        let layout = storage.layout(self.dim, &optimizer);
        let rows_max = storage.shard_rows_max(layout, shards).unwrap_or(u64::MAX);
        let admits = storage.admit_after > 1;
        SHARED.intern(self.salt, &Self { optimizer, layout, rows_max, admits, ..*self })
    }
}
