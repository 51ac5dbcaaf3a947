//! Initializes dense variables: one session pushes the initial values while the others wait.

use std::time::Duration;

use downpour_core::id::VariableId;
use downpour_core::model::spec::{Shape, VariableSpec};
use tokio::time::sleep;

use crate::push::{DenseTensor, PushBatch};
use crate::session::{Defined, Session};
use crate::{Error, RejectionKind};

/// The interval between checks for initial values from another session.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Session {
    /// Defines variables like [`Session::define`], then waits until all dense variables are
    /// initialized.
    ///
    /// `initial` has one slice per variable: the full tensor in row-major order, or an empty slice
    /// for a table. It is used only if this session is chosen as the initializer. Otherwise, the
    /// call waits without a timeout. If the initializer's session ends first, another session takes
    /// over.
    ///
    /// # Errors
    /// See [`Session::define`] and [`Session::push`].
    pub async fn define_with_values(
        &self,
        variables: &[VariableSpec],
        initial: &[&[f32]],
    ) -> Result<Vec<Defined>, Error> {
        loop {
            let defined = self.define(variables).await?;
            let uninitialized = |one: &&Defined| {
                matches!(one.variable.spec.shape, Shape::Dense(_)) && !one.initialized
            };
            if !defined.iter().any(|one| uninitialized(&one)) {
                return Ok(defined);
            }
            let mine = defined
                .iter()
                .zip(initial)
                .filter(|(one, _)| uninitialized(one) && one.initializer);
            let values: Vec<DenseTensor> = mine
                .map(|(one, &floats)| DenseTensor {
                    variable: one.variable.id,
                    floats: floats.into(),
                })
                .collect();
            let pushed: Vec<VariableId> = values.iter().map(|tensor| tensor.variable).collect();
            if !pushed.is_empty() {
                let batch = PushBatch { values, ..PushBatch::default() };
                self.push(&batch).await?.await?.applied()?;
                match self.mark_initialized(&pushed).await {
                    // A shard was rolled back to a checkpoint in the meantime, so some values may
                    // be lost. Retry.
                    Err(Error::Rejected { code: RejectionKind::FailedPrecondition, .. }) => {}
                    marked => {
                        marked?;
                        continue;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
