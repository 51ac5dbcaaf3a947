//! Runs a built-in model on synthetic weights and inputs. An export runs its own implementation of
//! the model on the same values, and fails if the results differ.

use downpour_engine::variable_name;
use downpour_model::graph::{Check, probe};
use tch::nn::VarStore;
use tch::{Device, Tensor};

use super::{Batch, Inputs, Kind, Options, network};
use crate::tensor::dense::floats;
use crate::{Result, Schema};

/// Number of synthetic samples.
const ROWS: i64 = 3;

/// Returns the value for [`BuiltIn::check`](crate::BuiltIn::check), for a model whose dense
/// variables are named `net/…`. It builds a copy of the model, which advances LibTorch's random
/// number generator, so call it before seeding.
///
/// # Errors
/// Fails as [`build`](super::build) does.
pub fn check(kind: Kind, schema: &Schema, options: &Options) -> Result<Check> {
    let vars = VarStore::new(Device::Cpu);
    let inputs = Inputs::new(kind, schema)?;
    let model = network(kind, &vars, &inputs, options)?;
    let _no_grad = tch::no_grad_guard();
    for (name, mut tensor) in vars.variables() {
        tensor.f_copy_(&synthetic(&variable_name("net", &name)?, &tensor.size(), true)?)?;
    }
    let rows = synthetic("rows", &[ROWS, inputs.dims.iter().sum()], false)?;
    let batch = Synthetic {
        rows: rows.f_split_with_sizes(&inputs.dims, 1)?,
        numbers: synthetic("numbers", &[ROWS, inputs.numbers], false)?,
    };
    let outputs = vec![floats(&model.run(&batch, false)?)?];
    Ok(Check { rows: ROWS as usize, outputs, ..Check::default() })
}

fn synthetic(name: &str, shape: &[i64], is_weight: bool) -> Result<Tensor> {
    let sizes = Vec::from_iter(shape.iter().map(|&size| size as u64));
    Ok(Tensor::f_from_slice(&probe(name, &sizes, is_weight))?.f_view(shape)?)
}

struct Synthetic {
    rows: Vec<Tensor>,
    numbers: Tensor,
}

impl Batch for Synthetic {
    fn pooled(&self) -> Vec<Tensor> {
        self.rows.iter().map(Tensor::shallow_clone).collect()
    }

    fn stacked(&self, widths: &[usize]) -> Vec<Tensor> {
        let widths = Vec::from_iter(widths.iter().map(|&width| width as i64));
        Tensor::stack(&self.rows, 1).split_with_sizes(widths, 2)
    }

    fn numbers(&self) -> Tensor {
        self.numbers.shallow_clone()
    }
}
