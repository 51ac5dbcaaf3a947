use tch::{Kind, Reduction, Tensor};

use super::Objective;
use crate::{Error, Result, Step};

/// Returns the scalar loss that the step's schema defines: the sum of each label's mean loss times
/// its `loss_weight`, with sample and class weights, and with missing labels masked (see
/// [`Targets`](crate::Targets)). The sample weights are those of [`Step::loss_weights`].
/// A label that names no objective is binary.
///
/// `outputs` holds logits for binary labels and predictions for regressions.
///
/// # Errors
/// Fails if `outputs` does not have the shape of [`Step::labels`], if a binary label is outside
/// [0, 1], or if a label is multiclass.
pub fn loss(outputs: &Tensor, step: &Step) -> Result<Tensor> {
    super::refuse_classes(step.schema())?;
    let labels = step.schema().labels();
    let mut shape = vec![step.len() as i64];
    shape.extend((labels.len() != 1).then_some(labels.len() as i64));
    if outputs.size() != shape {
        return Err(Error::usage(format!(
            "the model returned shape {:?}, but the labels have shape {shape:?}; return one value \
             per sample and label",
            outputs.size()
        )));
    }
    let (values, weights) = step.targets()?;
    let like_outputs = |flat: &Tensor| flat.f_view(shape.as_slice())?.f_to_device(outputs.device());
    let values = like_outputs(&values)?;
    let squared_error = || outputs.f_mse_loss(&values, Reduction::None);
    let cross_entropy = || {
        outputs.f_binary_cross_entropy_with_logits::<Tensor>(&values, None, None, Reduction::None)
    };
    let is_binary: Vec<bool> =
        labels.iter().map(|label| label.objective != Some(Objective::Regression)).collect();
    let losses = match (is_binary.contains(&true), is_binary.contains(&false)) {
        (_, false) => cross_entropy()?,
        (false, true) => squared_error()?,
        (true, true) => {
            let both = [squared_error()?, cross_entropy()?];
            let mut columns = Vec::new();
            for (label, &is_binary) in is_binary.iter().enumerate() {
                columns.push(both[usize::from(is_binary)].f_select(1, label as i64)?);
            }
            Tensor::f_stack(&columns, 1)?
        }
    };
    Ok(losses.f_mul(&like_outputs(&weights)?)?.f_sum(Kind::Float)?)
}
