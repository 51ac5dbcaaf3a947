//! Writes and lists the values of variables outside of training.

use downpour_client::{Assignment, Content, DenseTensor, PushBatch};
use downpour_core::model::optimizer::Rule;
use downpour_core::model::spec::Shape;
use downpour_core::protocol::claims::Work;

use super::Variables;
use crate::connection::with_session_error;
use crate::spec::TableHandle;
use crate::{Error, Result};

/// A write of up to this many floats is a single push, which costs less than asking every shard.
const SMALL_WRITE_FLOATS: usize = 1 << 18;

impl Variables {
    /// Overwrites the rows of `keys`, which must be unique, and resets their optimizer state.
    /// `values` is row-major with shape `[keys.len(), table.dim()]`. Returns when every in-sync
    /// replica has the rows. They count as imported, so they never expire and are never evicted.
    ///
    /// # Errors
    /// Fails without changing anything if a key is repeated, a value is not finite, the shape is
    /// wrong or the rows do not fit. If a server reaches its memory limit meanwhile, some of the
    /// rows may have been stored.
    pub fn assign_rows(&self, table: &TableHandle, keys: &[u64], values: &[f32]) -> Result<()> {
        self.write_rows(table, keys, values, Content::Weights)
    }

    /// Like [`Self::assign_rows`], but the rows keep their optimizer state. Use it to correct rows
    /// during training.
    ///
    /// # Errors
    /// Fails as [`Self::assign_rows`] does.
    pub fn update_rows(&self, table: &TableHandle, keys: &[u64], values: &[f32]) -> Result<()> {
        self.write_rows(table, keys, values, Content::WeightsKeepingState)
    }

    fn write_rows(
        &self,
        table: &TableHandle,
        keys: &[u64],
        values: &[f32],
        content: Content,
    ) -> Result<()> {
        // A budget that this process has declared would otherwise apply only after the write.
        self.optimizers.apply_storage(table.id())?;
        let state = self.connection.session().state();
        let budget = state.view.variable(table.id()).and_then(|table| table.spec.row_budget());
        if budget.is_some() || values.len() > SMALL_WRITE_FLOATS {
            self.check_room(table, keys)?;
        }
        let write = || self.assign(table, keys, values, content);
        if values.len() <= SMALL_WRITE_FLOATS {
            return write();
        }
        // Invalid rows must not leave an unfinished import behind.
        Assignment { variable: table.id(), keys, values, content, imported: true }
            .check(&state.view)?;
        self.connection.carry_out(Work::Import(table.name().into()), |_, _| write())
    }

    /// Overwrites a dense variable with row-major `values`, and resets its optimizer state.
    ///
    /// # Errors
    /// Fails if the job has no such variable, or if the values do not fit it or are not finite.
    pub fn assign_dense(&self, name: &str, values: &[f32]) -> Result<()> {
        let session = self.connection.session();
        let state = session.state();
        let found = state.variable_named(name).map(|found| (found.id, &found.spec.shape));
        let Some((variable, Shape::Dense(dense))) = found else {
            return Err(Error::usage(format!("the job has no dense variable {name:?}")));
        };
        // A round that is still open would apply an earlier step on top of the new values.
        self.connection.wait_for_pushes()?;
        let keys = &Vec::from_iter(0..u64::from(dense.blocks()));
        let assignment =
            Assignment { variable, keys, values, content: Content::Weights, imported: false };
        self.connection.cluster().block_on_interruptible(async {
            with_session_error(session, self.assign_in_turn(assignment).await).await
        })
    }

    /// Merges a [change](crate::Merge::change) that belongs to no step into a buffer, after this
    /// process's earlier pushes. It does not wait for a round.
    ///
    /// # Errors
    /// Fails if the job has no such buffer, or if the change does not fit it or is not finite.
    pub fn merge_dense(&self, name: &str, change: &[f32]) -> Result<()> {
        if !matches!(self.rule(name)?, Rule::Merge(_)) {
            return Err(Error::usage(format!("variable {name:?} has no merge rule")));
        }
        let session = self.connection.session();
        let stored = session.state().variable_named(name).map(|found| found.spec.optimizer.rule);
        if !matches!(stored, Some(Rule::Merge(_))) {
            // The variable was a weight, and no loop has applied this process's definition yet.
            self.optimizers.apply()?;
        }
        self.connection.wait_for_pushes()?;
        let dense = vec![DenseTensor { variable: self.id(name)?, floats: change.into() }];
        let batch = PushBatch { dense, ..PushBatch::default() };
        let push = async {
            session.push(&batch).await?.await?.applied()?;
            Ok::<(), Error>(())
        };
        let merged = async { with_session_error(session, push.await).await };
        let merged = self.connection.cluster().block_on_interruptible(merged);
        self.asynchrony.lock().note_assignment();
        merged
    }

    /// Passes all stored rows of a table to `each`, about 512 KiB at a time: their keys, and their
    /// weights with shape `[keys.len(), table.dim()]`. Rows that were never written are not listed.
    ///
    /// # Errors
    /// Fails if a shard does not respond within the job's `timeout`.
    pub fn scan_rows(
        &self,
        table: &TableHandle,
        mut each: impl FnMut(&[u64], &[f32]),
    ) -> Result<()> {
        let mut scan = self.connection.session().scan_weights(table.id());
        while let Some(mut page) = self.connection.cluster().block_on_interruptible(scan.next())? {
            self.connection.session().state().view.project(table.id(), &mut page.values);
            each(&page.keys, &page.values);
        }
        Ok(())
    }

    pub(crate) fn check_room(&self, table: &TableHandle, keys: &[u64]) -> Result<()> {
        self.connection
            .cluster()
            .block_on_interruptible(self.connection.session().check_import(table.id(), keys))
    }

    pub(crate) fn assign(
        &self,
        table: &TableHandle,
        keys: &[u64],
        values: &[f32],
        content: Content,
    ) -> Result<()> {
        let assignment = Assignment { variable: table.id(), keys, values, content, imported: true };
        self.connection.cluster().block_on_interruptible(self.assign_in_turn(assignment))
    }

    /// Overwrites values, and makes the steps that were pulled ahead see them.
    async fn assign_in_turn(&self, assignment: Assignment<'_>) -> Result<()> {
        let assigned = self.connection.session().assign(assignment).await;
        self.asynchrony.lock().note_assignment();
        Ok(assigned?)
    }
}
