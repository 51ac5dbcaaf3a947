use tch::Tensor;
use tch::nn::Path;

use super::{Batch, Inputs, Model, Network};
use crate::{Error, Result, Step};

/// Logistic regression with one weight per key (tables of dimension 1), one weight per dense
/// feature, and a bias.
#[derive(Debug)]
pub struct Logistic {
    numbers: Option<Tensor>,
    bias: Tensor,
}

impl Logistic {
    /// Creates the model with zero-initialized dense weights under `path`.
    ///
    /// # Errors
    /// Fails unless there is exactly one label.
    pub fn new(path: &Path, inputs: &Inputs) -> Result<Self> {
        if inputs.labels != 1 {
            return Err(Error::usage(
                "lr supports only one label; keep a single [[label]] in the schema",
            ));
        }
        let numbers = (inputs.numbers > 0).then(|| path.zeros("numbers", &[inputs.numbers]));
        Ok(Self { numbers, bias: path.zeros("bias", &[]) })
    }
}

impl Model for Logistic {
    fn forward(&self, step: &Step, train: bool) -> Result<Tensor> {
        self.run(step, train)
    }
}

impl Network for Logistic {
    fn run(&self, batch: &dyn Batch, _: bool) -> Result<Tensor> {
        let rows = batch.pooled();
        let mut logit = match &self.numbers {
            Some(weights) => batch.numbers().f_mv(weights)?,
            None => batch.numbers().f_sum_dim_intlist(1, false, tch::Kind::Float)?,
        };
        if !rows.is_empty() {
            logit = logit.f_add(&Tensor::f_cat(&rows, 1)?.f_sum_dim_intlist(
                1,
                false,
                tch::Kind::Float,
            )?)?;
        }
        Ok(logit.f_add(&self.bias)?)
    }
}
