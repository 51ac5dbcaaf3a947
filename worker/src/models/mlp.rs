use downpour_model::Norm;
use tch::Tensor;
use tch::nn::{self, Init, Path};

use super::{Inputs, Options};
use crate::Result;
use crate::job::BATCH_NORM_MOMENTUM;

/// PyTorch's default for both normalizations.
const EPSILON: f64 = 1e-5;

/// A multilayer perceptron: hidden layers with normalization, ReLU and dropout, followed by a
/// linear output layer.
#[derive(Debug)]
pub(super) struct Mlp {
    hidden: Vec<(nn::Linear, Option<NormLayer>)>,
    last: nn::Linear,
    dropout: f64,
}

#[derive(Debug)]
struct NormLayer {
    weight: Tensor,
    bias: Tensor,
    /// The running mean and variance, for batch normalization.
    running: Option<(Tensor, Tensor)>,
}

impl Mlp {
    pub(super) fn new(path: &Path, input: i64, inputs: &Inputs, options: &Options) -> Self {
        let linear = |i: usize, input: i64, output| {
            let mut config = nn::LinearConfig::default();
            // Without normalization, tch's He initialization preserves the scale of activations.
            // With it, the scale only sets the effective learning rate, so follow torch.nn.Linear.
            if options.norm != Norm::None {
                let bound = 1.0 / (input as f64).sqrt();
                config.ws_init = Init::Uniform { lo: -bound, up: bound };
            }
            nn::linear(path / i, input, output, config)
        };
        let mut width = input;
        let mut hidden = Vec::new();
        for (i, &next) in options.hidden.iter().enumerate() {
            let norm = NormLayer::new(&(path / i / "norm"), next, options.norm);
            hidden.push((linear(i, width, next), norm));
            width = next;
        }
        let last = linear(hidden.len(), width, inputs.labels);
        Self { hidden, last, dropout: options.dropout }
    }

    pub(super) fn forward(&self, input: &Tensor, train: bool) -> Result<Tensor> {
        let mut x = input.shallow_clone();
        for (linear, norm) in &self.hidden {
            x = x.f_linear(&linear.ws, linear.bs.as_ref())?;
            if let Some(norm) = norm {
                x = norm.forward(&x, train)?;
            }
            x = x.f_relu()?;
            if self.dropout > 0.0 {
                x = x.f_dropout(self.dropout, train)?;
            }
        }
        Ok(x.f_linear(&self.last.ws, self.last.bs.as_ref())?)
    }
}

impl NormLayer {
    fn new(path: &Path, width: i64, norm: Norm) -> Option<Self> {
        let running = match norm {
            Norm::None => return None,
            Norm::Layer => None,
            Norm::Batch => Some((
                path.zeros_no_train("running_mean", &[width]),
                path.ones_no_train("running_var", &[width]),
            )),
        };
        Some(Self {
            weight: path.ones("weight", &[width]),
            bias: path.zeros("bias", &[width]),
            running,
        })
    }

    fn forward(&self, x: &Tensor, train: bool) -> Result<Tensor> {
        let weight = Some(&self.weight);
        let bias = Some(&self.bias);
        let Some((mean, variance)) = &self.running else {
            return Ok(x.f_layer_norm(
                self.weight.size().as_slice(),
                weight,
                bias,
                EPSILON,
                true,
            )?);
        };
        // A single row has no variance, so it uses the running statistics and does not update them.
        let train = train && x.size()[0] > 1;
        let momentum = BATCH_NORM_MOMENTUM.into();
        Ok(x.f_batch_norm(
            weight,
            bias,
            Some(mean),
            Some(variance),
            train,
            momentum,
            EPSILON,
            true,
        )?)
    }
}
