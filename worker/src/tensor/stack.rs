//! Stacks the pooled embeddings of all features into one tensor. On the CPU they are gathered
//! directly into it, so LibTorch creates and differentiates a single tensor regardless of the
//! number of tables.

use std::ops::Range;

use downpour_engine::batch::Spacing;
use tch::{Kind, Tensor};

use super::memory::{filled, with_rows};
use super::rows::{Gather, Leaf};
use crate::Result;

/// A feature, as the index of its table's leaf and its gather.
pub(crate) type Layer<'a> = (usize, &'a Gather);

/// A range of embedding columns of all features, with shape `[bags, features, floats]`.
#[derive(Debug)]
pub(crate) struct Stack {
    pub(crate) floats: Range<usize>,
    /// The autograd leaf.
    pub(crate) value: Tensor,
}

impl Stack {
    /// Builds the stack. Requires at least one feature, and leaves on the CPU.
    pub(crate) fn new(leaves: &[Leaf], layers: &[Layer<'_>], floats: Range<usize>) -> Result<Self> {
        let shape = [layers[0].1.index.bags.len(), layers.len(), floats.len()];
        let value = filled(&shape.map(|size| size as i64), |out| {
            let spacing = Spacing::PerBag(layers.len() * floats.len());
            for (at, &(leaf, gather)) in layers.iter().enumerate() {
                leaves[leaf].gather_into(gather, &floats, &mut out[at * floats.len()..], spacing);
            }
        })?;
        let trains = layers.iter().any(|&(leaf, gather)| leaves[leaf].needs_gradient(gather));
        Ok(Self { floats, value: value.f_set_requires_grad(trains)? })
    }

    /// Adds the stack's gradient to the row gradients. `sums` has one entry per leaf, which is
    /// `None` until it receives a gradient.
    pub(crate) fn scatter(
        &self,
        leaves: &[Leaf],
        layers: &[Layer<'_>],
        gradient: &Tensor,
        sums: &mut [Option<Vec<f32>>],
    ) -> Result<()> {
        with_rows(&gradient.f_flatten(1, 2)?, |bags, stride| {
            for (at, &(leaf, gather)) in layers.iter().enumerate() {
                let (leaf, sums) = (&leaves[leaf], &mut sums[leaf]);
                if leaf.needs_gradient(gather) {
                    let sums = sums.get_or_insert_with(|| leaf.zeros());
                    let own = &bags[at * self.floats.len()..];
                    leaf.scatter(gather, &self.floats, own, Spacing::PerBag(stride), sums);
                }
            }
        })
    }
}

/// Computes the value of a [`Stack`] for each range in `parts` with LibTorch operations, on any
/// device.
pub(crate) fn stack_on_device(
    leaves: &[Leaf],
    layers: &[Layer<'_>],
    parts: impl Iterator<Item = Range<usize>>,
) -> Result<Vec<Tensor>> {
    let layer = |&(leaf, gather): &Layer<'_>| Ok(summed(leaves[leaf].gather(gather)?));
    let stacked = Tensor::f_stack(&layers.iter().map(layer).collect::<Result<Vec<_>>>()?, 1)?;
    parts.map(|floats| Ok(stacked.f_narrow(2, floats.start as i64, floats.len() as i64)?)).collect()
}

/// Reduces a feature's embedding to `[bags, dim]` by summing over the positions of a padded
/// feature.
pub(crate) fn summed(rows: Tensor) -> Tensor {
    if rows.dim() > 2 { rows.sum_dim_intlist(1, false, Kind::Float) } else { rows }
}
