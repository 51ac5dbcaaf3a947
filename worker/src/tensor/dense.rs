//! Binds the tensors of a `VarStore` to the job's dense variables.

use downpour_core::id::VariableId;
use tch::{Kind, Tensor};

use crate::Result;

/// A trainable tensor of a `VarStore` and the dense variable that it mirrors.
#[derive(Debug)]
pub(crate) struct DenseVariable {
    pub(crate) name: String,
    pub(crate) id: VariableId,
    /// Shares its storage with the `VarStore`.
    pub(crate) tensor: Tensor,
}

impl DenseVariable {
    /// Overwrites the tensor in place. Calling this between a forward pass and its backward pass
    /// produces wrong gradients without any error.
    pub(crate) fn write(&self, values: &[f32]) -> Result<()> {
        let source = Tensor::f_from_slice(values)?.f_view(self.tensor.size().as_slice())?;
        tch::no_grad(|| self.tensor.shallow_clone().f_copy_(&source))?;
        Ok(())
    }

    pub(crate) fn shallow_clone(&self) -> Self {
        Self { name: self.name.clone(), tensor: self.tensor.shallow_clone(), ..*self }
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
