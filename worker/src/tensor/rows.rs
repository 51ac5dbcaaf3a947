//! Gathers feature embeddings from a table's pulled rows, and scatters their gradients back.
//!
//! A leaf holds each key of a step once, so the gradients of equal keys are summed in it. On the
//! CPU, this module does the gather and scatter itself: the gathered tensors are the autograd
//! leaves, and their gradients are summed into the rows that are pushed.

use std::cell::RefCell;
use std::ops::Range;

use downpour_engine::batch::{self, JaggedIndices, Shared, SharedFloats, Spacing};
use tch::{Kind, Tensor};

use super::memory::{filled, with_rows};
use super::transfer::{Part, Upload};
use crate::Result;

/// The pulled rows of one table, with shape `[keys, dim]`, into which gradients are accumulated.
#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) keys: Shared<u64>,
    dim: usize,
    /// True if gradients are required.
    trains: bool,
    rows: Rows,
}

#[derive(Debug)]
enum Rows {
    Host(SharedFloats),
    /// Rows on a non-CPU device, where LibTorch gathers and differentiates.
    Device(Part),
}

/// Selects the rows of a feature, and caches the tensors that were gathered for it.
#[derive(Debug)]
pub(crate) struct Gather {
    pub(crate) index: batch::Gather,
    /// The same index, if the rows are on a device.
    on_device: Option<DeviceIndex>,
    /// The tensors gathered so far.
    gathered: RefCell<Vec<Gathered>>,
}

#[derive(Debug)]
struct DeviceIndex {
    /// The row of each key.
    positions: Part,
    bags: DeviceBags,
}

#[derive(Debug)]
enum DeviceBags {
    OneEach,
    Pooled {
        offsets: Part,
        coefficients: Option<Part>,
    },
    /// The results of [`JaggedIndices::padded`].
    Padded {
        positions: Part,
        coefficients: Part,
        mask: Part,
    },
}

impl DeviceIndex {
    fn new(index: &batch::Gather, upload: &mut Upload<'_>) -> Self {
        let bags = &index.bags;
        let positions = upload.indices(bags.positions.iter().copied());
        let bags = match index.width {
            Some(width) => {
                let (positions, coefficients, mask) = bags.padded(width);
                DeviceBags::Padded {
                    positions: upload.indices(positions.into_iter().map(|row| row as u32)),
                    coefficients: upload.floats(coefficients),
                    mask: upload.floats(mask),
                }
            }
            None if bags.one_each() => DeviceBags::OneEach,
            None => DeviceBags::Pooled {
                offsets: upload.indices(bags.offsets.iter().copied()),
                coefficients: (!bags.coefficients.is_empty())
                    .then(|| upload.floats(bags.coefficients.clone())),
            },
        };
        Self { positions, bags }
    }
}

/// A gathered tensor and the range of row columns that it covers.
#[derive(Debug)]
struct Gathered {
    floats: Range<usize>,
    value: Tensor,
}

impl Gather {
    /// Creates a gather for a leaf on the CPU, or with `upload` for one on its device.
    pub(crate) fn new(index: batch::Gather, upload: Option<&mut Upload<'_>>) -> Self {
        let on_device = upload.map(|upload| DeviceIndex::new(&index, upload));
        Self { index, on_device, gathered: RefCell::default() }
    }

    /// Returns a gather in which each key is a bag of its own, without a weight.
    pub(crate) fn unpooled(&self) -> Self {
        let bags = JaggedIndices::single(self.index.bags.positions.clone());
        let on_device = self
            .on_device
            .as_ref()
            .map(|own| DeviceIndex { positions: own.positions.clone(), bags: DeviceBags::OneEach });
        Self { index: batch::Gather { bags, width: None }, on_device, gathered: RefCell::default() }
    }

    /// Returns a new, flat tensor with 1 for each key of a padded feature, and 0 for its padding.
    pub(crate) fn mask(&self, width: usize) -> Tensor {
        match &self.on_device {
            Some(DeviceIndex { bags: DeviceBags::Padded { mask, .. }, .. }) => mask.tensor().copy(),
            _ => Tensor::from_slice(&self.index.bags.padded(width).2),
        }
    }
}

impl Leaf {
    /// Creates a leaf from `dim` floats per key, on the CPU or on the device of `upload`. If
    /// `trains` is false, as in evaluation, it tracks no gradients.
    pub(crate) fn new(
        keys: Shared<u64>,
        values: SharedFloats,
        dim: u32,
        trains: bool,
        upload: Option<&mut Upload<'_>>,
    ) -> Self {
        let dim = dim as usize;
        let rows = match upload {
            None => Rows::Host(values),
            Some(upload) => Rows::Device(upload.leaf(values.to_vec(), dim, trains)),
        };
        Self { keys, dim, trains, rows }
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
                self.gather_on_device(rows.tensor(), gather)?.f_narrow(-1, start, length)?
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
        let Some(DeviceIndex { positions, bags }) = &gather.on_device else {
            unreachable!("a gather travels with its leaf")
        };
        let shape = self.shape(gather, self.dim);
        if gather.index.bags.positions.is_empty() {
            return Ok(Tensor::f_zeros(shape.as_slice(), (Kind::Float, rows.device()))?);
        }
        let pooled = match bags {
            DeviceBags::OneEach => rows.f_index_select(0, positions.tensor())?,
            DeviceBags::Pooled { offsets, coefficients } => {
                let (pooled, ..) = Tensor::f_embedding_bag(
                    rows,
                    positions.tensor(),
                    offsets.tensor(),
                    false,
                    EMBEDDING_BAG_SUM,
                    false,
                    coefficients.as_ref().map(Part::tensor),
                    true,
                )?;
                pooled
            }
            // Padding points at row 0. Mask it, because a NaN gradient times zero would still reach
            // that row.
            DeviceBags::Padded { positions, coefficients, mask } => rows
                .f_index_select(0, positions.tensor())?
                .f_mul(&coefficients.tensor().f_unsqueeze(1)?)?
                .f_masked_fill(&mask.tensor().f_unsqueeze(1)?.f_eq(0.0)?, 0.0)?
                .f_view(shape.as_slice())?,
        };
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
            Rows::Device(rows) if !self.keys.is_empty() => {
                inputs.push(rows.tensor().shallow_clone());
            }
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

    /// Finds the gradient of a leaf on a device among the gradients of [`Leaf::inputs`].
    pub(crate) fn gradient_on_device<'a>(&self, gradients: &'a [Tensor]) -> Option<&'a Tensor> {
        let is_on_device = matches!(self.rows, Rows::Device(_));
        gradients.first().filter(|gradient| is_on_device && gradient.defined())
    }

    /// Computes the gradient of a leaf on the CPU from the gradients of [`Leaf::inputs`]. Returns
    /// `None` if the loss depends on none of them, or if the leaf is on a device.
    pub(crate) fn gradient(
        &self,
        gathers: &[&Gather],
        gradients: &[Tensor],
    ) -> Result<Option<Vec<f32>>> {
        let is_on_device = matches!(self.rows, Rows::Device(_));
        if is_on_device || gradients.iter().all(|gradient| !gradient.defined()) {
            return Ok(None);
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

    use crate::tensor::dense::floats;
    use crate::tensor::stack::{Stack, stack_on_device};
    use crate::tensor::transfer::Link;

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
        fn bags(&self) -> (Vec<u64>, JaggedIndices) {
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

        fn values(&self, keys: &[u64]) -> Vec<f32> {
            keys.iter().flat_map(|&key| self.table[key as usize].clone()).collect()
        }
    }

    fn pooled(bags: JaggedIndices) -> batch::Gather {
        batch::Gather { bags, width: None }
    }

    fn padded(bags: JaggedIndices, width: usize) -> batch::Gather {
        batch::Gather { bags, width: Some(width) }
    }

    /// Returns a leaf with its gathers, for the code path of the CPU and for that of other devices.
    fn on_both_paths<const N: usize>(
        keys: &[u64],
        values: &[f32],
        dim: u32,
        indices: impl Fn() -> [batch::Gather; N],
    ) -> [(Leaf, [Gather; N]); 2] {
        [Link::new(tch::Device::Cpu), Link::copying_on_cpu()].map(|link| {
            let mut upload = link.upload();
            let leaf =
                Leaf::new(keys.to_vec().into(), values.to_vec().into(), dim, true, upload.as_mut());
            let gathers = indices().map(|index| Gather::new(index, upload.as_mut()));
            upload.map_or(Ok(()), Upload::send).unwrap();
            (leaf, gathers)
        })
    }

    fn gradient_of(leaf: &Leaf, gather: &Gather, upstream: &[f32]) -> Vec<f32> {
        let value = leaf.gather(gather).unwrap();
        let loss = (&value * Tensor::from_slice(upstream).view_as(&value)).sum(Kind::Float);
        let gradients = Tensor::run_backward(&[loss], &leaf.inputs(&[gather]), false, false);
        let on_device = leaf.gradient_on_device(&gradients).map(|own| floats(own).unwrap());
        let on_host = leaf.gradient(&[gather], &gradients).unwrap();
        on_host.xor(on_device).expect("the loss depends on the leaf")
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
            let (keys, _) = case.bags();
            let indices = || [pooled(case.bags().1)];
            for (leaf, [gather]) in on_both_paths(&keys, &case.values(&keys), case.dim, indices) {
                let output = floats(&leaf.gather(&gather).unwrap()).unwrap();
                near(&output, &case.output.concat(), &context);
                let gradient = gradient_of(&leaf, &gather, &case.upstream.concat());
                let mut of_table = vec![0.0; case.gradient.concat().len()];
                let dim = case.dim as usize;
                for (i, &key) in leaf.keys.iter().enumerate() {
                    let row = &gradient[i * dim..(i + 1) * dim];
                    of_table[key as usize * dim..][..dim].copy_from_slice(row);
                }
                near(&of_table, &case.gradient.concat(), &context);
            }
        }
    }

    #[test]
    fn feature_without_keys_is_zero_and_has_no_gradient() {
        let bags = || JaggedIndices::new(Pooling::Mean, Vec::new(), &[0, 0, 0], &[]);
        let indices = || [pooled(bags()), padded(bags(), 3)];
        for (leaf, [pooled, padded]) in on_both_paths(&[], &[], 4, indices) {
            assert_eq!(floats(&leaf.gather(&pooled).unwrap()).unwrap(), [0.0; 8]);
            assert_eq!(leaf.gather(&padded).unwrap().size(), [2, 3, 4]);
            assert!(!leaf.gather(&pooled).unwrap().requires_grad());
            assert!(leaf.inputs(&[&pooled, &padded]).is_empty());
        }
    }

    #[test]
    fn padding_is_zero_and_blocks_gradients() {
        let bags = || JaggedIndices::new(Pooling::Padded, vec![1, 0, 1], &[0, 2, 2, 3], &[]);
        let values = [1.0, 2.0, 3.0, 4.0];
        for (leaf, [gather]) in on_both_paths(&[5, 9], &values, 2, || [padded(bags(), 2)]) {
            let rows = leaf.gather(&gather).unwrap();
            assert_eq!(rows.size(), [3, 2, 2]);
            let wanted = [3.0, 4.0, 1.0, 2.0, 0.0, 0.0, 0.0, 0.0, 3.0, 4.0, 0.0, 0.0];
            assert_eq!(floats(&rows).unwrap(), wanted);
            let upstream = wanted.map(|value| if value == 0.0 { f32::NAN } else { 1.0 });
            assert_eq!(gradient_of(&leaf, &gather, &upstream), [1.0, 1.0, 2.0, 2.0]);
            assert_eq!(floats(&gather.mask(2)).unwrap(), [1.0, 1.0, 0.0, 0.0, 1.0, 0.0]);
            let unpooled = leaf.gather(&gather.unpooled()).unwrap();
            assert_eq!(floats(&unpooled).unwrap(), [3.0, 4.0, 1.0, 2.0, 3.0, 4.0]);
        }
    }

    #[test]
    fn stacking_is_identical_on_cpu_and_device_paths() {
        let bags = || JaggedIndices::new(Pooling::Padded, vec![1, 0], &[0, 2, 2], &[]);
        let indices = || [pooled(JaggedIndices::single(vec![1, 0])), padded(bags(), 3)];
        let [host, device] = on_both_paths(&[5, 9], &[1.0, 2.0, 3.0, 4.0], 2, indices);
        let layers = device.1.each_ref().map(|gather| (0, gather));
        let parts = [0..1, 1..2].into_iter();
        let on_device = stack_on_device(&[device.0], &layers, parts).unwrap().remove(1);
        let layers = host.1.each_ref().map(|gather| (0, gather));
        for stacked in [on_device, Stack::new(&[host.0], &layers, 1..2).unwrap().value] {
            assert_eq!((stacked.size(), stacked.requires_grad()), (vec![2, 2, 1], true));
            assert_eq!(floats(&stacked).unwrap(), [4.0, 6.0, 2.0, 0.0]);
        }
    }

    #[test]
    fn gather_under_no_grad_does_not_prevent_training() {
        let indices = || [pooled(JaggedIndices::single(vec![1, 0, 1]))];
        for (leaf, [gather]) in on_both_paths(&[5, 9], &[1.0, 2.0], 1, indices) {
            let seen = tch::no_grad(|| floats(&leaf.gather(&gather).unwrap())).unwrap();
            assert_eq!(seen, [2.0, 1.0, 2.0]);
            assert_eq!(gradient_of(&leaf, &gather, &[1.0; 3]), [1.0, 2.0]);
        }
    }

    #[test]
    fn gradients_of_features_sharing_a_row_are_summed() {
        let leaf = Leaf::new(vec![5, 9].into(), vec![0.0; 2].into(), 1, true, None);
        let gathers = [vec![0, 1], vec![1, 1], vec![0, 0]]
            .map(|positions| Gather::new(pooled(JaggedIndices::single(positions)), None));
        let [one, two, unused] = &gathers;
        let all = [one, unused, two];
        let loss = Tensor::cat(&[leaf.gather(one).unwrap(), leaf.gather(two).unwrap()], 1);
        let loss = (loss * Tensor::from_slice(&[1.0f32, 10.0])).sum(Kind::Float);
        let gradients = Tensor::run_backward(&[loss], &leaf.inputs(&all), false, false);
        assert_eq!(leaf.gradient(&all, &gradients).unwrap().unwrap(), [1.0, 21.0]);
        assert_eq!(leaf.gradient(&[unused], &[]).unwrap(), None);
    }
}
