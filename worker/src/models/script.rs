use std::cell::RefCell;
use std::path::Path as FilePath;

use tch::nn::Path;
use tch::{IValue, Tensor, TrainableCModule};

use super::{Model, as_labels, pooled};
use crate::{Error, Result, Step};

/// A TorchScript module exported from Python. Its parameters become dense variables.
///
/// The module must implement `forward(self, features: List[Tensor], dense: Tensor) ->
/// Tensor`. `features` holds one pooled `[batch, dim]` embedding per feature, in schema order, and
/// `dense` has shape `[batch, count]`. The result must be logits of shape `[batch]` or
/// `[batch, labels]`.
#[derive(Debug)]
pub struct Script {
    /// Switched to training or evaluation mode before each forward pass, which controls dropout.
    module: RefCell<TrainableCModule>,
}

/// The name of BatchNorm's running mean. Attribute names appear verbatim in the module file.
const RUNNING_MEAN: &[u8] = b"running_mean";

impl Script {
    /// Loads a module saved with `torch.jit.script(module).save(file)`.
    ///
    /// # Errors
    /// Fails if `file` is missing or not TorchScript, or if the module has running statistics.
    /// These are not parameters, so they would not be shared with other workers or evaluators.
    pub fn load(path: &Path, file: Option<&FilePath>) -> Result<Self> {
        let file = file.ok_or_else(|| Error::usage("--model script requires --model-file"))?;
        let file_error =
            |reason: String| Error::usage(format!("--model-file {}: {reason}", file.display()));
        let module = TrainableCModule::load(file, path.clone())
            .map_err(|error| file_error(format!("not a TorchScript module: {error}")))?;
        let bytes = std::fs::read(file).map_err(|error| file_error(error.to_string()))?;
        if bytes.windows(RUNNING_MEAN.len()).any(|part| part == RUNNING_MEAN) {
            let reason = "layers with running statistics, such as BatchNorm, are not supported because \
                 the statistics are not shared with other workers or evaluators; use LayerNorm \
                 instead";
            return Err(file_error(reason.into()));
        }
        Ok(Self { module: module.into() })
    }
}

impl Model for Script {
    fn forward(&self, step: &Step, train: bool) -> Result<Tensor> {
        let mut module = self.module.borrow_mut();
        if train {
            module.f_set_train()?;
        } else {
            module.f_set_eval()?;
        }
        let inputs = [IValue::TensorList(pooled(step)), IValue::Tensor(step.dense())];
        match module.forward_is(&inputs)? {
            IValue::Tensor(logits) => as_labels(&logits),
            _ => Err(Error::usage(
                "--model-file: forward(features: List[Tensor], dense: Tensor) must return a tensor",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use tch::Device;
    use tch::nn::VarStore;

    use super::*;

    #[test]
    fn module_with_running_statistics_is_rejected() {
        let load = |name: &str| {
            let file = FilePath::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name);
            let vars = VarStore::new(Device::Cpu);
            Script::load(&vars.root(), Some(file.as_path()))
        };
        assert!(load("two_towers.pt").is_ok());
        let error = load("batch_norm.pt").unwrap_err().to_string();
        assert!(error.contains("LayerNorm"), "{error}");
    }
}
