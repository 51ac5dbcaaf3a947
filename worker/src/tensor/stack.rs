//! The pooled rows of all features in one tensor. On the CPU they are gathered straight into it, so LibTorch has one tensor to make and to differentiate,
//! however many tables there are.

use std::ops::Range;

use downpour_engine::batch::Spacing;
use tch::{Kind, Tensor};

use super::memory::{filled, with_rows};
use super::rows::{Gather, Leaf};
use crate::Result;

/// A feature: the index of its table's leaf, and which rows it is made of.
pub(crate) type Layer<'a> = (usize, &'a Gather);

/// Some floats of each row, `[bags, features, floats]`.
#[derive(Debug)]
pub(crate) struct Stack {
    pub(crate) floats: Range<usize>,
    /// What autograd begins with.
    pub(crate) value: Tensor,
}

impl Stack {
    /// Of at least one feature, whose leaves are on the CPU.
    pub(crate) fn new(leaves: &[Leaf], layers: &[Layer<'_>], floats: Range<usize>) -> Result<Self> {
        let shape = [layers[0].1.index.bags.len(), layers.len(), floats.len()];
        let value = filled(&shape.map(|size| size as i64), |out| {
            let spacing = Spacing::Bags(layers.len() * floats.len());
            for (at, &(leaf, gather)) in layers.iter().enumerate() {
                leaves[leaf].gather_into(gather, &floats, &mut out[at * floats.len()..], spacing);
            }
        })?;
        let trains = layers.iter().any(|&(leaf, gather)| leaves[leaf].trains_by(gather));
        Ok(Self { floats, value: value.f_set_requires_grad(trains)? })
    }

    /// Adds its gradient to those of the leaves: `sums` has one for each, or none so far.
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
                if leaf.trains_by(gather) {
                    let sums = sums.get_or_insert_with(|| leaf.zeros());
                    let own = &bags[at * self.floats.len()..];
                    leaf.scatter(gather, &self.floats, own, Spacing::Bags(stride), sums);
                }
            }
        })
    }
}

/// The value of a [`Stack`] of each of `parts` by LibTorch, on any device.
pub(crate) fn stacked_there(
    leaves: &[Leaf],
    layers: &[Layer<'_>],
    parts: impl Iterator<Item = Range<usize>>,
) -> Result<Vec<Tensor>> {
    let layer = |&(leaf, gather): &Layer<'_>| Ok(summed(leaves[leaf].gather(gather)?));
    let whole = Tensor::f_stack(&layers.iter().map(layer).collect::<Result<Vec<_>>>()?, 1)?;
    parts.map(|floats| Ok(whole.f_narrow(2, floats.start as i64, floats.len() as i64)?)).collect()
}

/// `[bags, dim]` of the rows of a feature: a padded one is summed.
pub(crate) fn summed(rows: Tensor) -> Tensor {
    if rows.dim() > 2 { rows.sum_dim_intlist(1, false, Kind::Float) } else { rows }
}
