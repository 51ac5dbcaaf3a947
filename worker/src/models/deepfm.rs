use tch::nn::Path;
use tch::{Kind, Tensor};

use super::mlp::Mlp;
use super::{Batch, Inputs, Model, Network, Options, SharedTerms, as_labels, common_dim};
use crate::{Result, Step};

/// DeepFM (Guo et al., 2017, <https://arxiv.org/abs/1703.04247>): the sum of a linear model,
/// pairwise feature interactions and an MLP. The last two share their embeddings.
///
/// Each table row holds the key's linear weight followed by its embedding. Dense features feed the
/// linear model and the MLP.
#[derive(Debug)]
pub struct DeepFm {
    /// The embedding dimension, excluding the linear weight.
    dim: usize,
    numbers: Option<Tensor>,
    deep: Mlp,
    shared: SharedTerms,
}

impl DeepFm {
    /// Creates the model with its dense weights under `path`.
    ///
    /// # Errors
    /// Fails if there are no categorical features or their dimensions differ.
    pub fn new(path: &Path, inputs: &Inputs, options: &Options) -> Result<Self> {
        let dim = common_dim(inputs)? - 1;
        let width = dim * inputs.dims.len() as i64 + inputs.numbers;
        let numbers =
            (inputs.numbers > 0).then(|| path.zeros("numbers", &[inputs.numbers, inputs.labels]));
        let deep = Mlp::new(&(path / "deep"), width, inputs, options);
        Ok(Self {
            dim: dim as usize,
            numbers,
            deep,
            shared: SharedTerms::new(inputs, path.device()),
        })
    }
}

impl Model for DeepFm {
    fn forward(&self, step: &Step, train: bool) -> Result<Tensor> {
        self.run(step, train)
    }
}

impl Network for DeepFm {
    fn run(&self, batch: &dyn Batch, train: bool) -> Result<Tensor> {
        let parts = batch.stacked(&[1, self.dim]);
        let linear = parts[0].f_sum_dim_intlist(1, false, Kind::Float)?;
        let vectors = &parts[1];
        // Σ_{i<j} ⟨v_i, v_j⟩ = ½ (‖Σ v_i‖² − Σ ‖v_i‖²)
        let square_of_sum = vectors.f_sum_dim_intlist(1, false, Kind::Float)?.f_square()?;
        let sum_of_squares = vectors.f_square()?.f_sum_dim_intlist(1, false, Kind::Float)?;
        let pairs =
            square_of_sum.f_sub(&sum_of_squares)?.f_sum_dim_intlist(1, true, Kind::Float)?;
        let dense = batch.numbers();
        let deep = Tensor::f_cat(&[vectors.f_flatten(1, 2)?, dense.shallow_clone()], 1)?;
        let logits = self.shared.add(&self.deep.forward(&deep, train)?, &linear)?;
        let mut logits = self.shared.add(&logits, &pairs.f_mul_scalar(0.5)?)?;
        if let Some(numbers) = &self.numbers {
            logits = logits.f_add(&dense.f_matmul(numbers)?)?;
        }
        as_labels(&logits)
    }
}
