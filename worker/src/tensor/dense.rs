//! Binds the tensors of a `VarStore` to the job's dense variables.

use std::sync::Arc;

use downpour_core::id::VariableId;
use downpour_engine::{MergeRule, Rule};
use parking_lot::Mutex;
use tch::{Kind, Tensor};

use crate::{Error, Result};

/// A tensor of a `VarStore` and the dense variable that it mirrors.
#[derive(Debug)]
pub(crate) struct DenseVariable {
    pub(crate) name: String,
    pub(crate) id: VariableId,
    /// Shares its storage with the `VarStore`.
    pub(crate) tensor: Tensor,
    /// Set if the tensor is a running statistic or has a merge rule.
    pub(crate) buffer: Option<Buffer>,
}

/// The state from which a step's change of a buffer is recovered.
#[derive(Clone, Debug)]
pub(crate) struct Buffer {
    rule: Rule,
    known: Arc<Mutex<KnownValues>>,
}

#[derive(Debug, Default)]
struct KnownValues {
    /// The tensor's values after the last write or backward pass.
    values: Vec<f32>,
    /// Whether that was a backward pass, so that no step would push a further change.
    is_after_step: bool,
}

impl Buffer {
    /// Returns `None` for the rule of a weight.
    pub(crate) fn with_rule(rule: Rule) -> Option<Self> {
        let is_buffer = matches!(rule, Rule::Average(_) | Rule::Merge(_));
        is_buffer.then(|| Self { rule, known: Arc::default() })
    }
}

impl DenseVariable {
    /// Overwrites the tensor in place. Calling this between a forward pass and its backward pass
    /// produces wrong gradients without any error.
    pub(crate) fn write(&self, values: &[f32]) -> Result<()> {
        self.write_from(values, &Tensor::f_from_slice(values)?)
    }

    /// Like [`DenseVariable::write`], but copies from `source`, a flat tensor of the same values.
    pub(crate) fn write_from(&self, values: &[f32], source: &Tensor) -> Result<()> {
        if let Some(Buffer { rule, known }) = &self.buffer {
            let new = KnownValues { values: values.to_vec(), is_after_step: false };
            let old = std::mem::replace(&mut *known.lock(), new);
            if matches!(rule, Rule::Merge(_))
                && old.is_after_step
                && old.values.iter().all(|value| value.is_finite())
                && old.values != floats(&self.tensor)?
            {
                return Err(Error::usage(format!(
                    "buffer {:?} was changed between two steps, so the change would be lost; \
                     change it before `Step::backward`",
                    self.name
                )));
            }
        }
        let source = source.f_view(self.tensor.size().as_slice())?;
        tch::no_grad(|| self.tensor.shallow_clone().f_copy_(&source))?;
        Ok(())
    }

    /// Returns what to push for the change of a buffer since the last write or call, if any.
    /// `after` has the tensor's current values.
    pub(crate) fn take_observed(&self, after: Vec<f32>) -> Result<Option<(VariableId, Vec<f32>)>> {
        let Some(Buffer { rule, known }) = &self.buffer else { return Ok(None) };
        let mut known = known.lock();
        let is_lowered = || known.values.iter().zip(&after).any(|(old, new)| new < old);
        let observed = match rule {
            Rule::Merge(merge) if merge.rule == MergeRule::Max && is_lowered() => {
                return Err(Error::usage(format!(
                    "a step has lowered buffer {:?}, which keeps its maximum; use `MergeRule::Last`",
                    self.name
                )));
            }
            Rule::Merge(merge) => merge.change(&known.values, &after),
            Rule::Average(average) => average.observed(&known.values, &after),
            _ => None,
        };
        *known = KnownValues { values: after, is_after_step: true };
        Ok(observed.map(|observed| (self.id, observed)))
    }

    pub(crate) fn shallow_clone(&self) -> Self {
        let name = self.name.clone();
        let buffer = self.buffer.clone();
        Self { name, id: self.id, tensor: self.tensor.shallow_clone(), buffer }
    }
}

/// Copies a tensor on any device into a row-major vector.
pub(crate) fn floats(tensor: &Tensor) -> Result<Vec<f32>> {
    let tensor = tensor.f_detach()?.f_to_device(tch::Device::Cpu)?.f_to_kind(Kind::Float)?;
    let tensor = tensor.f_contiguous()?;
    let mut values = vec![0.0; tensor.numel()];
    tensor.f_copy_data(&mut values, tensor.numel())?;
    Ok(values)
}
