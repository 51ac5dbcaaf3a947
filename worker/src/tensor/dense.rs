//! Binds the tensors of a `VarStore` to the job's dense variables.

use std::sync::Arc;

use downpour_core::id::VariableId;
use downpour_engine::Average;
use parking_lot::Mutex;
use tch::{Kind, Tensor};

use crate::Result;

/// A tensor of a `VarStore` and the dense variable that it mirrors.
#[derive(Debug)]
pub(crate) struct DenseVariable {
    pub(crate) name: String,
    pub(crate) id: VariableId,
    /// Shares its storage with the `VarStore`.
    pub(crate) tensor: Tensor,
    /// Set if the tensor is a running statistic.
    pub(crate) statistic: Option<Statistic>,
}

/// The state from which the observed value of a running statistic is recovered.
#[derive(Clone, Debug)]
pub(crate) struct Statistic {
    pub(crate) average: Average,
    /// The tensor's values before the forward pass.
    pub(crate) before: Arc<Mutex<Vec<f32>>>,
}

impl DenseVariable {
    /// Overwrites the tensor in place. Calling this between a forward pass and its backward pass
    /// produces wrong gradients without any error.
    pub(crate) fn write(&self, values: &[f32]) -> Result<()> {
        let source = Tensor::f_from_slice(values)?.f_view(self.tensor.size().as_slice())?;
        tch::no_grad(|| self.tensor.shallow_clone().f_copy_(&source))?;
        if let Some(statistic) = &self.statistic {
            values.clone_into(&mut statistic.before.lock());
        }
        Ok(())
    }

    /// Returns the value that a running statistic has observed since the last write or call, if
    /// any.
    pub(crate) fn take_observed(&self) -> Result<Option<(VariableId, Vec<f32>)>> {
        let Some(Statistic { average, before }) = &self.statistic else { return Ok(None) };
        let after = floats(&self.tensor)?;
        let mut before = before.lock();
        let observed = average.observed(&before, &after);
        *before = after;
        Ok(observed.map(|observed| (self.id, observed)))
    }

    pub(crate) fn shallow_clone(&self) -> Self {
        let name = self.name.clone();
        let statistic = self.statistic.clone();
        Self { name, id: self.id, tensor: self.tensor.shallow_clone(), statistic }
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
