use downpour_engine::batch::TableGradient;
use downpour_engine::{GradientStats, VariableId};
use tch::Tensor;

use crate::{Result, engine};

/// The gradients of one step, which can be inspected, clipped, scaled and pushed. Dropping them
/// skips the step if the loop continues.
#[derive(Debug)]
pub struct Grads {
    inner: engine::Step,
    /// `None` if the step is skipped, because its loss or another member's step is not finite.
    step: Option<StepGradients>,
}

#[derive(Debug)]
struct StepGradients {
    tables: Vec<TableGradient>,
    dense: Vec<DenseGradient>,
    /// The changes of running statistics and other buffers. They are pushed unscaled.
    observed: Vec<(VariableId, Vec<f32>)>,
    loss: f64,
}

#[derive(Debug)]
pub(crate) struct DenseGradient {
    pub(crate) name: String,
    pub(crate) id: VariableId,
    pub(crate) shape: Vec<i64>,
    pub(crate) values: Vec<f32>,
}

/// The gradient of one variable, as returned by [`Grads::inspect`].
#[derive(Debug)]
pub struct Gradient<'a> {
    /// The name of the variable.
    pub name: &'a str,
    /// For a table, the unique keys, one per row of `tensor`. `None` for a dense variable.
    pub keys: Option<&'a [u64]>,
    /// A copy of the gradient on the CPU. Its shape is `[keys, dim]` for a table, and the
    /// variable's for a dense variable.
    pub tensor: Tensor,
}

impl Grads {
    pub(crate) fn new(
        tables: Vec<TableGradient>,
        dense: Vec<DenseGradient>,
        observed: Vec<(VariableId, Vec<f32>)>,
        loss: f64,
        inner: engine::Step,
    ) -> Self {
        Self { inner, step: Some(StepGradients { tables, dense, observed, loss }) }
    }

    pub(crate) fn skipped(inner: engine::Step) -> Self {
        Self { inner, step: None }
    }

    /// Returns the gradient of each variable that the loss depends on: first tables, then dense
    /// variables.
    pub fn inspect(&self) -> impl Iterator<Item = Gradient<'_>> {
        self.step.iter().flat_map(|step| {
            let tables = step.tables.iter().map(|t| Gradient {
                name: t.table.name(),
                keys: Some(&t.keys),
                tensor: Tensor::from_slice(&t.gradient).view([t.keys.len() as i64, -1]),
            });
            let dense = step.dense.iter().map(|dense| Gradient {
                name: &dense.name,
                keys: None,
                tensor: Tensor::from_slice(&dense.values).view(dense.shape.as_slice()),
            });
            tables.chain(dense)
        })
    }

    /// Returns the global L2 norm of all gradients.
    #[must_use]
    pub fn norm(&self) -> f64 {
        let Some(step) = &self.step else { return 0.0 };
        let mut stats = GradientStats::default();
        let tables = step.tables.iter().map(|table| &table.gradient[..]);
        for gradient in tables.chain(step.dense.iter().map(|dense| &dense.values[..])) {
            stats.add(gradient);
        }
        stats.squares().sqrt()
    }

    /// Multiplies every gradient by `factor`.
    pub fn scale(&mut self, factor: f64) {
        if let Some(step) = &mut self.step {
            for table in &mut step.tables {
                table.gradient = table.gradient.iter().map(|value| value * factor as f32).collect();
            }
            for dense in &mut step.dense {
                dense.values.iter_mut().for_each(|value| *value *= factor as f32);
            }
        }
    }

    /// Scales all gradients so that their norm is at most `norm_max`, like PyTorch's
    /// `clip_grad_norm_`. Returns the norm before clipping.
    ///
    /// In a round without backup workers, this waits for the other members, and uses the norm of
    /// their mean gradient. If that of any member is not finite, the norm is infinite and all skip
    /// the step. In other modes, it uses [`Grads::norm`].
    ///
    /// # Errors
    /// Fails if a member of the round does not come, or the cluster is unreachable.
    pub fn clip_norm(&mut self, norm_max: f64) -> Result<f64> {
        let own_norm = self.norm();
        let norm = match &self.step {
            // Otherwise, `push` tells the other members.
            Some(step) if self.inner.is_in_fixed_round() && own_norm.is_finite() => {
                let dense = step.dense.iter().map(|dense| (dense.id, dense.values.clone()));
                self.inner.averaged_norm(step.tables.clone(), dense.collect())?
            }
            _ => own_norm,
        };
        if norm.is_finite() && norm > norm_max {
            self.scale(norm_max / norm);
        } else if !norm.is_finite() && own_norm.is_finite() {
            self.step = None;
        }
        Ok(norm)
    }

    /// Queues the gradients to be pushed in the background. Errors from the push are returned by a
    /// later [`Steps::next`](crate::Steps::next).
    ///
    /// # Errors
    /// Fails if a gradient is NaN or infinite, unless such steps are skipped (see
    /// [`OnNonFinite`](crate::OnNonFinite)).
    pub fn push(self) -> Result<()> {
        let Some(step) = self.step else { return Ok(()) };
        let dense = step.dense.into_iter().map(|dense| (dense.id, dense.values));
        Ok(self.inner.push(step.loss, step.tables, dense.chain(step.observed).collect())?)
    }
}
