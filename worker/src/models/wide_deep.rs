use tch::Tensor;
use tch::nn::Path;

use super::mlp::Mlp;
use super::{Batch, Inputs, Model, Network, Options, SharedTerms, as_labels};
use crate::{Error, Result, Step};

/// Wide & Deep (Cheng et al., 2016, <https://arxiv.org/abs/1606.07792>): a linear model over keys
/// and crosses, plus an MLP over their embeddings and the dense features.
///
/// Each table row holds the key's linear weight followed by its embedding.
#[derive(Debug)]
pub struct WideDeep {
    deep: Mlp,
    shared: SharedTerms,
}

impl WideDeep {
    /// Creates the model with its dense weights under `path`.
    ///
    /// # Errors
    /// Fails if there are no categorical features.
    pub fn new(path: &Path, inputs: &Inputs, options: &Options) -> Result<Self> {
        if inputs.dims.is_empty() {
            return Err(Error::usage(
                "wide-deep needs at least one key, bucket or cross in the schema",
            ));
        }
        let width = inputs.dims.iter().map(|dim| dim - 1).sum::<i64>() + inputs.numbers;
        let deep = Mlp::new(&(path / "deep"), width, inputs, options);
        Ok(Self { deep, shared: SharedTerms::new(inputs, path.device()) })
    }
}

impl Model for WideDeep {
    fn forward(&self, step: &Step, train: bool) -> Result<Tensor> {
        self.run(step, train)
    }
}

impl Network for WideDeep {
    fn run(&self, batch: &dyn Batch, train: bool) -> Result<Tensor> {
        let mut wide = Vec::new();
        let mut deep = Vec::new();
        for rows in batch.pooled() {
            wide.push(rows.f_narrow(1, 0, 1)?);
            deep.push(rows.f_narrow(1, 1, rows.size()[1] - 1)?);
        }
        deep.push(batch.numbers());
        let wide = Tensor::f_cat(&wide, 1)?.f_sum_dim_intlist(1, true, tch::Kind::Float)?;
        as_labels(&self.shared.add(&self.deep.forward(&Tensor::f_cat(&deep, 1)?, train)?, &wide)?)
    }
}
