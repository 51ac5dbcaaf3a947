use downpour_engine::batch::TableGradient;
use downpour_engine::{GradientStats, VariableId};
use tch::{Kind, Tensor};

use crate::tensor::dense::floats;
use crate::{Result, engine};

/// Gradients of one step: to look at, to clip, to scale, and to push. Dropping them skips the step, if the loop goes on.
#[derive(Debug)]
pub struct Grads {
    inner: engine::Step,
    /// Nothing after a loss that was not finite, where such steps are skipped.
    step: Option<StepGradients>,
}

#[derive(Debug)]
struct StepGradients {
    tables: Vec<TableGradient>,
    dense: Vec<(String, VariableId, Tensor)>,
    loss: f64,
}

/// What [`Grads::inspect`] shows of one variable.
#[derive(Debug)]
pub struct Gradient<'a> {
    /// Name of the variable.
    pub name: &'a str,
    /// Of a table: the keys, each once, one for each row of the tensor.
    pub keys: Option<&'a [u64]>,
    /// The gradient; that of a table is a copy on the CPU.
    pub tensor: Tensor,
}

impl Grads {
    pub(crate) fn new(
        tables: Vec<TableGradient>,
        dense: Vec<(String, VariableId, Tensor)>,
        loss: f64,
        inner: engine::Step,
    ) -> Self {
        Self { inner, step: Some(StepGradients { tables, dense, loss }) }
    }

    pub(crate) fn skipped(inner: engine::Step) -> Self {
        Self { inner, step: None }
    }

    /// The gradient of each variable that the loss depended on: tables, then dense variables.
    pub fn inspect(&self) -> impl Iterator<Item = Gradient<'_>> {
        self.step.iter().flat_map(|step| {
            let tables = step.tables.iter().map(|t| Gradient {
                name: t.table.name(),
                keys: Some(&t.keys),
                tensor: Tensor::from_slice(&t.gradient).view([t.keys.len() as i64, -1]),
            });
            let dense = step.dense.iter().map(|(name, _, tensor)| Gradient {
                name,
                keys: None,
                tensor: tensor.shallow_clone(),
            });
            tables.chain(dense)
        })
    }

    /// Euclidean norm over all variables.
    #[must_use]
    pub fn norm(&self) -> f64 {
        let Some(step) = &self.step else { return 0.0 };
        let tables = step.tables.iter().map(|table| {
            let mut stats = GradientStats::default();
            stats.add(&table.gradient);
            stats.squares()
        });
        let dense = step
            .dense
            .iter()
            .map(|(.., tensor)| tensor.square().sum(Kind::Double).double_value(&[]));
        tables.chain(dense).sum::<f64>().sqrt()
    }

    /// Multiplies every gradient by `factor`.
    pub fn scale(&mut self, factor: f64) {
        if let Some(step) = &mut self.step {
            for table in &mut step.tables {
                table.gradient.iter_mut().for_each(|g| *g *= factor as f32);
            }
            for (_, _, gradient) in &mut step.dense {
                *gradient = &*gradient * factor;
            }
        }
    }

    /// Scales all gradients together so that [`Grads::norm`] is at most `norm_max`; returns the norm that they had.
    pub fn clip_norm(&mut self, norm_max: f64) -> f64 {
        let norm = self.norm();
        if norm > norm_max {
            self.scale(norm_max / norm);
        }
        norm
    }

    /// Hands the gradients to the pipeline, which sends them in the background; what goes wrong there is told by
    /// [`Steps::next`](crate::Steps::next).
    pub fn push(self) -> Result<()> {
        let Some(step) = self.step else { return Ok(()) };
        let dense = step.dense.into_iter().map(|(_, id, gradient)| Ok((id, floats(&gradient)?)));
        Ok(self.inner.push(step.loss, step.tables, dense.collect::<Result<_>>()?)?)
    }
}
