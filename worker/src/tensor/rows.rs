//! Gathers feature embeddings from a table's pulled rows, and scatters their gradients back.
//!
//! A leaf holds each key of a step once, so the gradients of equal keys are summed in it. On the
//! CPU, this module does the gather and scatter itself: the gathered tensors are the autograd
//! leaves, and their gradients are summed into the rows that are pushed.

use std::cell::RefCell;
use std::ops::Range;

use downpour_engine::batch::{self, JaggedIndices, Spacing, UniqueKeys};
use tch::{Device, Kind, Tensor};

use super::dense::floats;
use super::memory::{filled, with_rows};
use crate::Result;

/// The pulled rows of one table, with shape `[keys, dim]`, into which gradients are accumulated.
#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) keys: UniqueKeys,
    dim: usize,
    /// True if gradients are required.
    trains: bool,
    rows: Rows,
}

#[derive(Debug)]
enum Rows {
    Host(Vec<f32>),
    /// Rows on a non-CPU device, where LibTorch gathers and differentiates.
    Device(Tensor),
}

/// Selects the rows of a feature, and caches the tensors that were gathered for it.
#[derive(Debug)]
pub(crate) struct Gather {
    pub(crate) index: batch::Gather,
    /// The tensors gathered so far.
    gathered: RefCell<Vec<Gathered>>,
}

/// A gathered tensor and the range of row columns that it covers.
#[derive(Debug)]
struct Gathered {
    floats: Range<usize>,
    value: Tensor,
}

impl Gather {
    pub(crate) fn new(bags: JaggedIndices, width: Option<usize>) -> Self {
        Self { index: batch::Gather { bags, width }, gathered: RefCell::default() }
    }
}

impl Leaf {
    /// Creates a leaf from `dim` floats per key. If `trains` is false, as in evaluation, it tracks
    /// no gradients.
    pub(crate) fn new(
        keys: UniqueKeys,
        values: Vec<f32>,
        dim: u32,
        device: Device,
        trains: bool,
    ) -> Result<Self> {
        let rows = match device {
            Device::Cpu => Rows::Host(values),
            _ => Rows::Device(
                Tensor::f_from_slice(&values)?
                    .f_view([keys.len() as i64, i64::from(dim)])?
                    .f_to_device(device)?
                    .f_set_requires_grad(trains)?,
            ),
        };
        Ok(Self { keys, dim: dim as usize, trains, rows })
    }

    /// Returns the pooled embeddings, `[bags, dim]`. A padded feature gives `[bags, width, dim]`,
    /// with zeros after the keys of each bag.
    pub(crate) fn gather(&self, gather: &Gather) -> Result<Tensor> {
        self.gather_floats(gather, 0..self.dim)
    }

    /// Like [`Leaf::gather`], but only for the columns `floats` of each row.
    pub(crate) fn gather_floats(&self, gather: &Gather, floats: Range<usize>) -> Result<Tensor> {
        let mut gathered = gather.gathered.borrow_mut();
        if let Some(before) = gathered.iter().find(|gathered| gathered.floats == floats) {
            return Ok(before.value.shallow_clone());
        }
        let value = match &self.rows {
            Rows::Host(_) => self.gather_on_cpu(gather, &floats)?,
            Rows::Device(rows) => {
                let start = floats.start as i64;
                let length = floats.len() as i64;
                self.gather_on_device(rows, gather)?.f_narrow(-1, start, length)?
            }
        };
        // Do not cache a tensor gathered under `tch::no_grad`, because a later call may need its
        // gradient.
        if value.requires_grad() || !self.trains {
            gathered.push(Gathered { floats, value: value.shallow_clone() });
        }
        Ok(value)
    }

    fn shape(&self, gather: &Gather, dim: usize) -> Vec<i64> {
        let bags = gather.index.bags.len() as i64;
        let dim = dim as i64;
        gather.index.width.map_or_else(|| vec![bags, dim], |width| vec![bags, width as i64, dim])
    }

    fn gather_on_cpu(&self, gather: &Gather, floats: &Range<usize>) -> Result<Tensor> {
        let value = filled(&self.shape(gather, floats.len()), |out| {
            self.gather_into(gather, floats, out, Spacing::PerElement(floats.len()));
        })?;
        Ok(value.f_set_requires_grad(self.needs_gradient(gather))?)
    }

    /// Gathers the columns `floats` of a feature into the zeroed buffer `out`. For CPU leaves only.
    pub(crate) fn gather_into(
        &self,
        gather: &Gather,
        floats: &Range<usize>,
        out: &mut [f32],
        spacing: Spacing,
    ) {
        let Rows::Host(rows) = &self.rows else {
            unreachable!("LibTorch gathers on other devices")
        };
        gather.index.gather_into(rows, self.dim, floats, out, spacing);
    }

    /// Returns true if a gradient can reach this leaf through `gather`.
    pub(crate) fn needs_gradient(&self, gather: &Gather) -> bool {
        self.trains && !gather.index.bags.positions.is_empty()
    }

    /// Returns a zeroed gradient buffer.
    pub(crate) fn zeros(&self) -> Vec<f32> {
        vec![0.0; self.keys.len() * self.dim]
    }

    fn gather_on_device(&self, rows: &Tensor, gather: &Gather) -> Result<Tensor> {
        let device = rows.device();
        let bags = &gather.index.bags;
        let on_device = |values: Vec<i64>| Tensor::f_from_slice(&values)?.f_to_device(device);
        let wide = |values: &[u32]| on_device(values.iter().map(|&value| value.into()).collect());
        if bags.positions.is_empty() {
            return Ok(Tensor::f_zeros(
                self.shape(gather, self.dim).as_slice(),
                (Kind::Float, device),
            )?);
        }
        if let Some(width) = gather.index.width {
            let (positions, coefficients, mask) = bags.padded(width);
            let column =
                |values: &[f32]| Tensor::f_from_slice(values)?.f_to_device(device)?.f_unsqueeze(1);
            let rows = rows.f_index_select(0, &on_device(positions)?)?;
            // Padding points at row 0. Mask it, because a NaN gradient times zero would still reach
            // that row.
            return Ok(rows
                .f_mul(&column(&coefficients)?)?
                .f_masked_fill(&column(&mask)?.f_eq(0.0)?, 0.0)?
                .f_view(self.shape(gather, self.dim).as_slice())?);
        }
        let positions = wide(&bags.positions)?;
        if bags.one_each() {
            return Ok(rows.f_index_select(0, &positions)?);
        }
        let offsets = wide(&bags.offsets)?;
        let coefficients = match bags.coefficients.as_slice() {
            [] => None,
            some => Some(Tensor::f_from_slice(some)?.f_to_device(device)?),
        };
        let (pooled, ..) = Tensor::f_embedding_bag(
            rows,
            &positions,
            &offsets,
            false,
            EMBEDDING_BAG_SUM,
            false,
            coefficients.as_ref(),
            true,
        )?;
        Ok(pooled)
    }

    /// Returns the tensors whose gradients [`Leaf::gradient`] needs, given all gathers of this
    /// leaf.
    pub(crate) fn inputs(&self, gathers: &[&Gather]) -> Vec<Tensor> {
        let mut inputs = Vec::new();
        match &self.rows {
            Rows::Host(_) => self.for_each_gathered(gathers, |_, gathered| {
                inputs.push(gathered.value.shallow_clone());
            }),
            Rows::Device(rows) if !self.keys.is_empty() => inputs.push(rows.shallow_clone()),
            Rows::Device(_) => {}
        }
        inputs
    }

    fn for_each_gathered(&self, gathers: &[&Gather], mut each: impl FnMut(&Gather, &Gathered)) {
        for gather in gathers {
            let gathered = gather.gathered.borrow();
            gathered
                .iter()
                .filter(|gathered| gathered.value.requires_grad())
                .for_each(|t| each(gather, t));
        }
    }

    /// Computes the gradient of the rows from the gradients of [`Leaf::inputs`]. Returns `None` if
    /// the loss depends on none of them.
    pub(crate) fn gradient(
        &self,
        gathers: &[&Gather],
        gradients: &[Tensor],
    ) -> Result<Option<Vec<f32>>> {
        if gradients.iter().all(|gradient| !gradient.defined()) {
            return Ok(None);
        }
        if let Rows::Device(_) = self.rows {
            return Ok(Some(floats(&gradients[0])?));
        }
        let mut sums = self.zeros();
        let mut gradients = gradients.iter();
        let mut result = Ok(());
        self.for_each_gathered(gathers, |gather, gathered| {
            if let Some(gradient) = gradients.next().filter(|gradient| gradient.defined()) {
                result = std::mem::replace(&mut result, Ok(())).and_then(|()| {
                    with_rows(gradient, |rows, stride| {
                        self.scatter(
                            gather,
                            &gathered.floats,
                            rows,
                            Spacing::PerElement(stride),
                            &mut sums,
                        );
                    })
                });
            }
        });
        result.map(|()| Some(sums))
    }

    /// Adds the gradient of a gathered tensor to the row gradients `sums`.
    pub(crate) fn scatter(
        &self,
        gather: &Gather,
        floats: &Range<usize>,
        gradient: &[f32],
        spacing: Spacing,
        sums: &mut [f32],
    ) {
        gather.index.scatter(self.dim, floats, gradient, spacing, sums);
    }
}

const EMBEDDING_BAG_SUM: i64 = 0;

#[cfg(test)]
mod tests {
    use downpour_features::Pooling;
    use serde::Deserialize;

    use super::*;
    use downpour_client::Arrangement;
    use downpour_engine::batch::unique;

    use crate::tensor::stack::{Stack, stack_on_device};

    #[derive(Deserialize)]
    struct Golden {
        cases: Vec<Case>,
    }

    #[derive(Deserialize)]
    struct Case {
        pool: Pooling,
        dim: u32,
        table: Vec<Vec<f32>>,
        bags: Vec<Vec<u64>>,
        weights: Vec<Vec<f32>>,
        upstream: Vec<Vec<f32>>,
        output: Vec<Vec<f32>>,
        gradient: Vec<Vec<f32>>,
    }

    impl Case {
        fn bags(&self) -> (UniqueKeys, JaggedIndices) {
            let (keys, mut positions) =
                unique(Arrangement { salt: 0, shards: 1 }, &[&self.bags.concat()]);
            let mut offsets = vec![0];
            for bag in &self.bags {
                offsets.push(offsets[offsets.len() - 1] + bag.len() as u32);
            }
            let bags = JaggedIndices::new(
                self.pool,
                positions.remove(0),
                &offsets,
                &self.weights.concat(),
            );
            (keys, bags)
        }

        fn leaf(&self, keys: UniqueKeys) -> Leaf {
            let values: Vec<f32> =
                keys.iter().flat_map(|&key| self.table[key as usize].clone()).collect();
            Leaf::new(keys, values, self.dim, Device::Cpu, true).unwrap()
        }
    }

    impl Leaf {
        /// Returns a copy that uses the code path of non-CPU devices.
        fn on_device(&self) -> Self {
            let Rows::Host(rows) = &self.rows else { unreachable!() };
            let rows = Tensor::from_slice(rows).view([-1, self.dim as i64]);
            let rows = Rows::Device(rows.set_requires_grad(true));
            Self { keys: self.keys.clone(), rows, ..*self }
        }
    }

    fn gradient_of(leaf: &Leaf, gather: &Gather, upstream: &[f32]) -> Vec<f32> {
        let value = leaf.gather(gather).unwrap();
        let loss = (&value * Tensor::from_slice(upstream).view_as(&value)).sum(Kind::Float);
        let gradients = Tensor::run_backward(&[loss], &leaf.inputs(&[gather]), false, false);
        leaf.gradient(&[gather], &gradients).unwrap().expect("the loss depends on the leaf")
    }

    fn near(found: &[f32], wanted: &[f32], context: &str) {
        assert_eq!(found.len(), wanted.len(), "{context}");
        let far = found.iter().zip(wanted).find(|(a, b)| (**a - **b).abs() > 1e-6);
        assert_eq!(far, None, "{context}: {found:?} {wanted:?}");
    }

    #[test]
    fn pooling_and_gradients_match_pytorch() {
        let golden: Golden =
            serde_json::from_str(include_str!("../../testdata/embedding_bag.json")).unwrap();
        assert_eq!(golden.cases.len(), 9);
        for (number, case) in golden.cases.iter().enumerate() {
            let context = format!("case {number}, {:?}", case.pool);
            let (keys, bags) = case.bags();
            let leaf = case.leaf(keys);
            let gather = Gather::new(bags, None);
            let pooled = leaf.gather(&gather).unwrap();
            near(&floats(&pooled).unwrap(), &case.output.concat(), &context);
            let on_device = leaf.on_device();
            let Rows::Device(rows) = &on_device.rows else { unreachable!() };
            let pooled_on_device = on_device.gather_on_device(rows, &gather).unwrap();
            near(&floats(&pooled_on_device).unwrap(), &case.output.concat(), &context);
            let gradient = gradient_of(&leaf, &gather, &case.upstream.concat());
            let fresh = Gather::new(gather.index.bags, None);
            let gradient_on_device = gradient_of(&on_device, &fresh, &case.upstream.concat());
            near(&gradient_on_device, &gradient, &context);
            let mut of_table = vec![0.0; case.gradient.concat().len()];
            let dim = case.dim as usize;
            for (i, &key) in leaf.keys.iter().enumerate() {
                let row = &gradient[i * dim..(i + 1) * dim];
                of_table[key as usize * dim..][..dim].copy_from_slice(row);
            }
            near(&of_table, &case.gradient.concat(), &context);
        }
    }

    #[test]
    fn feature_without_keys_is_zero_and_has_no_gradient() {
        let host = Leaf::new(Vec::new(), Vec::new(), 4, Device::Cpu, true).unwrap();
        for leaf in [host.on_device(), host] {
            let bags = || JaggedIndices::new(Pooling::Mean, Vec::new(), &[0, 0, 0], &[]);
            let pooled = Gather::new(bags(), None);
            let padded = Gather::new(bags(), Some(3));
            assert_eq!(floats(&leaf.gather(&pooled).unwrap()).unwrap(), [0.0; 8]);
            assert_eq!(leaf.gather(&padded).unwrap().size(), [2, 3, 4]);
            assert!(!leaf.gather(&pooled).unwrap().requires_grad());
            assert!(leaf.inputs(&[&pooled, &padded]).is_empty());
        }
    }

    #[test]
    fn padding_is_zero_and_blocks_gradients() {
        let values = vec![1.0, 2.0, 3.0, 4.0];
        let host = Leaf::new(vec![5, 9], values, 2, Device::Cpu, true).unwrap();
        for leaf in [host.on_device(), host] {
            let bags = JaggedIndices::new(Pooling::Padded, vec![1, 0, 1], &[0, 2, 2, 3], &[]);
            let gather = Gather::new(bags, Some(2));
            let rows = leaf.gather(&gather).unwrap();
            assert_eq!(rows.size(), [3, 2, 2]);
            let wanted = [3.0, 4.0, 1.0, 2.0, 0.0, 0.0, 0.0, 0.0, 3.0, 4.0, 0.0, 0.0];
            assert_eq!(floats(&rows).unwrap(), wanted);
            let upstream = wanted.map(|value| if value == 0.0 { f32::NAN } else { 1.0 });
            assert_eq!(gradient_of(&leaf, &gather, &upstream), [1.0, 1.0, 2.0, 2.0]);
        }
    }

    #[test]
    fn stacking_is_identical_on_cpu_and_device_paths() {
        let host = Leaf::new(vec![5, 9], vec![1.0, 2.0, 3.0, 4.0], 2, Device::Cpu, true).unwrap();
        let one = Gather::new(JaggedIndices::single(vec![1, 0]), None);
        let padded =
            Gather::new(JaggedIndices::new(Pooling::Padded, vec![1, 0], &[0, 2, 2], &[]), Some(3));
        let layers = [(0, &one), (0, &padded)];
        let on_device = stack_on_device(&[host.on_device()], &layers, [0..1, 1..2].into_iter())
            .unwrap()
            .remove(1);
        for stacked in [on_device, Stack::new(&[host], &layers, 1..2).unwrap().value] {
            assert_eq!((stacked.size(), stacked.requires_grad()), (vec![2, 2, 1], true));
            assert_eq!(floats(&stacked).unwrap(), [4.0, 6.0, 2.0, 0.0]);
        }
    }

    #[test]
    fn gather_under_no_grad_does_not_prevent_training() {
        let host = Leaf::new(vec![5, 9], vec![1.0, 2.0], 1, Device::Cpu, true).unwrap();
        for leaf in [host.on_device(), host] {
            let gather = Gather::new(JaggedIndices::single(vec![1, 0, 1]), None);
            let seen = tch::no_grad(|| floats(&leaf.gather(&gather).unwrap())).unwrap();
            assert_eq!(seen, [2.0, 1.0, 2.0]);
            assert_eq!(gradient_of(&leaf, &gather, &[1.0; 3]), [1.0, 2.0]);
        }
    }

    #[test]
    fn gradients_of_features_sharing_a_row_are_summed() {
        let leaf = Leaf::new(vec![5, 9], vec![0.0; 2], 1, Device::Cpu, true).unwrap();
        let gathers = [vec![0, 1], vec![1, 1], vec![0, 0]]
            .map(|p| Gather::new(JaggedIndices::single(p), None));
        let [one, two, unused] = &gathers;
        let all = [one, unused, two];
        let loss = Tensor::cat(&[leaf.gather(one).unwrap(), leaf.gather(two).unwrap()], 1);
        let loss = (loss * Tensor::from_slice(&[1.0f32, 10.0])).sum(Kind::Float);
        let gradients = Tensor::run_backward(&[loss], &leaf.inputs(&all), false, false);
        assert_eq!(leaf.gradient(&all, &gradients).unwrap().unwrap(), [1.0, 21.0]);
        assert_eq!(leaf.gradient(&[unused], &[]).unwrap(), None);
    }
}
