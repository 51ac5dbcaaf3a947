//! Deletes and inspects single rows (docs/internals/protocol.md 2.23).

use downpour_client::{Deletion, RowStatus};
use downpour_core::model::spec::Variable;
use downpour_features::Schema;
use downpour_features::drift::InputProfile;
use downpour_model::properties::{INPUT_PROFILE, LAST_IMPORT};
use foldhash::HashSet;
use serde::Serialize;

use super::Job;
use crate::batch::PADDING_KEY;
use crate::lifecycle::record_row_change;
use crate::spec::TableHandle;
use crate::variables::dim_of;
use crate::{Error, Result};

/// The most rows that an inspection pulls at once.
const PULLED_ROWS_MAX: usize = 1 << 14;

/// What a table has for one key. Returned by [`Job::inspect_rows`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RowInfo {
    /// Whether the key has a row. Otherwise a pull returns its initial value.
    pub exists: bool,
    /// The L2 norm of the row's weights.
    pub norm: Option<f64>,
    /// Whether the row was imported, so that it never expires and is never evicted.
    pub imported: bool,
    /// If rows expire after a time: the Unix time of the row's last update, in seconds. It may be
    /// late by 1/64 of that time.
    pub last_update: Option<u64>,
    /// If rows expire after runs: the number of runs that have finished without updating the row.
    pub idle_runs: Option<u64>,
    /// With LFU eviction, the number of the row's updates. For a key without a row in a table with
    /// `admit_after`, the number of its pushes so far.
    pub count: Option<u64>,
}

/// Keys of a table, which the profile of the job's inputs names if they are frequent.
pub struct ProfiledKeys {
    features: Vec<String>,
    keys: HashSet<u64>,
}

impl ProfiledKeys {
    /// Returns true if `content`, the attachment of a profile, has one of the keys.
    #[must_use]
    pub fn are_in(&self, content: &[u8]) -> bool {
        INPUT_PROFILE.decode(content).is_ok_and(|mut profile| self.remove_from(&mut profile))
    }

    fn remove_from(&self, profile: &mut InputProfile) -> bool {
        profile.forget(&self.features, |key| self.keys.contains(&key))
    }
}

impl Job {
    /// Like [`Job::existing_table`], with an error that lists the job's tables.
    pub(super) fn listed_table(&self, table: &str) -> Result<(TableHandle, Variable)> {
        let state = self.session().state();
        let found = self.existing_table(table).ok().zip(state.variable_named(table).cloned());
        found.ok_or_else(|| {
            let tables = state.view.variables.iter().filter(|variable| dim_of(&variable.spec) > 0);
            let tables: Vec<&str> = tables.map(|variable| variable.spec.name.as_str()).collect();
            Error::usage(format!(
                "job {:?} has no table {table:?}; its tables are: {}",
                state.view.spec.name,
                tables.join(", ")
            ))
        })
    }

    /// Prepares to look for `keys` of a table in profiles of the job's inputs.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn profiled_keys(&self, table: &str, keys: &[u64]) -> Result<ProfiledKeys> {
        let schema = self.model_record().model()?.schema;
        let features = schema.iter().flat_map(Schema::features);
        let features = features.filter(|feature| feature.table == table);
        let features = features.map(|feature| feature.name.clone()).collect();
        Ok(ProfiledKeys { features, keys: keys.iter().copied().collect() })
    }

    /// Removes `keys` from a table, from its item set and from the profile of the job's inputs, and
    /// returns how many had a row. No step that began before this call returns brings one back. The
    /// job's next validation forgets the [best model](crate::Validation::keep_best), which has the
    /// rows.
    ///
    /// Checkpoints keep the rows, so a restore brings them back until the job is
    /// [saved](crate::Checkpointer::save_periodic).
    ///
    /// # Errors
    /// Fails if the job has no such table or an unfinished import, or if the cluster fails. Some
    /// rows may then be gone, and the call can be repeated.
    pub fn delete_rows(&self, table: &str, keys: &[u64]) -> Result<u64> {
        let (_, table) = self.listed_table(table)?;
        // A warm start or an import that ends later would write the rows again.
        self.finish_warm_start()?;
        self.connection().require_whole_model()?;
        self.wait_for_pushes()?;
        let mut rows = 0;
        for keys in keys.chunks(Deletion::KEYS_MAX) {
            let deleting = self.session().delete_rows(&table, keys);
            let deletion = self.cluster().block_on_interruptible(Box::pin(deleting))?;
            self.asynchrony().lock().note_assignment();
            // Workers look for this when they see the deletion's end, so it comes first.
            let recorded = record_row_change(self.connection(), "deletion");
            rows += self.cluster().block_on_interruptible(deletion.end())?;
            recorded?;
        }
        let properties = self.connection().properties();
        if let Some(mut profile) = properties.get_attached(&INPUT_PROFILE)?
            && self.profiled_keys(&table.spec.name, keys)?.remove_from(&mut profile)
        {
            properties.set_attached(&INPUT_PROFILE, Some(&profile))?;
        }
        Ok(rows)
    }

    /// Returns a value that changes with every import and deletion. A deletion changes it before
    /// the job's [revision](Job::revision) shows its end.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn last_row_change(&self) -> Result<Option<u64>> {
        self.connection().properties().get(LAST_IMPORT)
    }

    /// Returns a number that rises whenever a session of the job ends, as each deletion does.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.session().revision()
    }

    /// Returns what a table has for each of `keys`, in their order.
    ///
    /// # Errors
    /// Fails if the job has no such table, or as [`Job::pull`] does.
    pub fn inspect_rows(&self, table: &str, keys: &[u64]) -> Result<Vec<RowInfo>> {
        let (handle, table) = self.listed_table(table)?;
        self.wait_for_pushes()?;
        let found =
            self.cluster().block_on_interruptible(self.session().inspect_rows(&table, keys))?;
        let describe = |status: RowStatus| RowInfo {
            exists: status.exists,
            norm: None,
            imported: status.imported,
            last_update: status.updated_seconds,
            idle_runs: status.idle_runs,
            count: status.count,
        };
        let mut infos = Vec::from_iter(found.into_iter().map(describe));
        let dim = handle.dim() as usize;
        for (keys, infos) in keys.chunks(PULLED_ROWS_MAX).zip(infos.chunks_mut(PULLED_ROWS_MAX)) {
            let stored =
                keys.iter().zip(&*infos).filter(|(key, info)| info.exists && **key != PADDING_KEY);
            let mut stored = Vec::from_iter(stored.map(|(key, _)| *key));
            stored.sort_unstable();
            stored.dedup();
            let rows = self.pull(&[(&handle, &stored)])?.concat();
            for (key, info) in keys.iter().zip(infos) {
                let row = stored.binary_search(key).ok().map(|at| &rows[at * dim..][..dim]);
                let squares =
                    row.map(|row| row.iter().map(|&weight| f64::from(weight).powi(2)).sum::<f64>());
                info.norm = squares.map(f64::sqrt);
            }
        }
        Ok(infos)
    }
}
