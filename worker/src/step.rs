use std::cell::{OnceCell, RefCell};
use std::iter;
use std::ops::Range;
use std::rc::Rc;

use downpour_data::{Encoded, Pool};
use downpour_engine::Layout;
use downpour_engine::batch::{Bags, TableGradient};
use tch::{Device, Kind, Tensor};

#[cfg(doc)]
use crate::OnNonFinite;
use crate::grads::Grads;
use crate::tensor::dense::DenseVariable;
use crate::tensor::rows::{Gather, Leaf};
use crate::tensor::stack::{Layer, Stack, stacked_there};
use crate::{Error, Job, Result, TableHandle, engine};

/// A batch with its rows pulled: a value that [`Step::backward`] consumes, so that nothing of one step leaks into the next.
///
/// It belongs to the thread that took it from [`Steps::next`](crate::Steps::next), where autograd records. Dropping it skips it, if the loop goes on.
#[derive(Debug)]
pub struct Step {
    inner: engine::Step,
    /// One for each table of the layout.
    leaves: Vec<Leaf>,
    /// One for each feature.
    gathers: Vec<Gather>,
    /// One for each feature: each of its keys by itself, once somebody wants that.
    by_key: Vec<OnceCell<Gather>>,
    /// Those that somebody wanted, on the CPU.
    stacks: RefCell<Vec<Stack>>,
    lookups: RefCell<Vec<(TableHandle, Leaf, Gather)>>,
    context: Context,
}

/// What every step of a loop shares.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    device: Device,
    /// Gradients are wanted.
    trains: bool,
    dense: Rc<[DenseVariable]>,
}

impl Context {
    pub(crate) fn new(job: &Job, device: Device, trains: bool) -> Self {
        Self { device, trains, dense: job.dense_variables().into() }
    }
}

forward!(Step {
    getters {
        fn clock() -> u64;
        fn batch() -> &Encoded;
    }
});

impl Step {
    /// Writes the step's dense weights into the VarStore and takes over its rows.
    pub(crate) fn new(mut inner: engine::Step, context: &Context) -> Result<Self> {
        if let Some(weights) = inner.weights.take() {
            for variable in context.dense.iter() {
                weights.values(variable.id).map_or(Ok(()), |values| variable.write(values))?;
            }
        }
        let leaves = (inner.rows.drain(..))
            .map(|rows| {
                Leaf::new(rows.keys, rows.values, rows.table.dim(), context.device, context.trains)
            })
            .collect::<Result<_>>()?;
        let by_key = inner.gathers.iter().map(|_| OnceCell::new()).collect();
        let gathers = inner.gathers.drain(..).map(|one| Gather::new(one.bags, one.width)).collect();
        let (stacks, lookups) = Default::default();
        Ok(Self { inner, leaves, gathers, by_key, stacks, lookups, context: context.clone() })
    }

    /// Rows of the batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.batch().rows()
    }

    /// No batch is empty; here for completeness.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Names of the features, as [`Step::rows`] takes them.
    pub fn features(&self) -> impl Iterator<Item = &str> {
        self.inner.layout().features.iter().map(|feature| feature.name.as_str())
    }

    /// The value of a feature: `[batch, dim]`, a bag pooled; or, for a padded feature, `[batch, max_len, dim]`. Zeros where there
    /// is no key. Every call gives the same tensor, which autograd begins with: it cannot be changed in place.
    ///
    /// # Panics
    ///
    /// When no feature has this name, or LibTorch is out of memory.
    pub fn rows(&self, feature: &str) -> Tensor {
        self.rows_at(self.inner.layout().feature(feature))
    }

    /// [`Step::rows`] of the feature with this index, in the order of [`Step::features`].
    ///
    /// # Panics
    ///
    /// As [`Step::rows`].
    pub fn rows_at(&self, index: usize) -> Tensor {
        self.gather(index, &self.gathers[index])
    }

    /// The rows of the keys of a feature, `[keys, dim]`: each by itself, neither pooled nor weighted, and none where there is no key. For a penalty on rows, say: what they
    /// are pooled to may be small where they are not.
    ///
    /// # Panics
    ///
    /// As [`Step::rows`].
    pub fn key_rows_at(&self, index: usize) -> Tensor {
        let pooled = &self.gathers[index];
        if self.inner.layout().features[index].pool != Pool::Padded && pooled.index.bags.one_each()
        {
            return self.rows_at(index);
        }
        let by_key = || Gather::new(Bags::single(pooled.index.bags.positions.clone()), None);
        self.gather(index, self.by_key[index].get_or_init(by_key))
    }

    fn gather(&self, index: usize, gather: &Gather) -> Tensor {
        let feature = &self.inner.layout().features[index];
        self.leaves[feature.table].gather(gather).unwrap_or_else(|error| {
            panic!("gather the rows of feature {:?}: {error}", feature.name)
        })
    }

    /// The floats of [`Step::rows_at`] cut into tensors of so many each, `[.., widths[i]]`: cheaper than cutting them afterwards, because
    /// neither they nor their gradients are put together in between.
    ///
    /// # Panics
    ///
    /// When a width is 0, the widths are not those of a row together, or LibTorch is out of memory.
    pub fn split_rows_at(&self, index: usize, widths: &[usize]) -> Vec<Tensor> {
        let feature = &self.inner.layout().features[index];
        self.check_widths(index, widths);
        let part = |floats| {
            let part = self.leaves[feature.table].gather_floats(&self.gathers[index], floats);
            part.unwrap_or_else(|error| {
                panic!("gather the rows of feature {:?}: {error}", feature.name)
            })
        };
        ranges(widths).map(part).collect()
    }

    /// The rows of all features, in the order of [`Step::features`], with their floats cut into tensors of so many each: `[batch, features, widths[i]]`. A
    /// padded feature is summed. With many features this is cheaper than stacking their [`Step::rows`]; like those, the tensors cannot be changed in place.
    ///
    /// # Panics
    ///
    /// When there is no feature, a width is 0, the widths together are not those of every feature's rows, or LibTorch is out of memory.
    pub fn stacked_rows(&self, widths: &[usize]) -> Vec<Tensor> {
        assert!(!self.gathers.is_empty(), "there is no feature with keys: nothing to stack");
        (0..self.gathers.len()).for_each(|index| self.check_widths(index, widths));
        let layers = layers(self.inner.layout(), &self.gathers);
        let parts = match self.context.device {
            Device::Cpu => {
                ranges(widths).map(|floats| self.stacked_here(&layers, floats)).collect()
            }
            _ => stacked_there(&self.leaves, &layers, ranges(widths)),
        };
        parts.unwrap_or_else(|error| panic!("stack the rows of all features: {error}"))
    }

    fn stacked_here(&self, layers: &[Layer<'_>], floats: Range<usize>) -> Result<Tensor> {
        let mut stacks = self.stacks.borrow_mut();
        if let Some(before) = stacks.iter().find(|stack| stack.floats == floats) {
            return Ok(before.value.shallow_clone());
        }
        let stack = Stack::new(&self.leaves, layers, floats)?;
        let value = stack.value.shallow_clone();
        stacks.push(stack);
        Ok(value)
    }

    fn check_widths(&self, index: usize, widths: &[usize]) {
        let feature = &self.inner.layout().features[index];
        let dim = self.inner.layout().tables[feature.table].dim() as usize;
        assert!(!widths.contains(&0), "{widths:?} has a part without floats");
        let sum: usize = widths.iter().sum();
        assert!(sum == dim, "{widths:?} are not the {dim} floats of feature {:?}", feature.name);
    }

    /// `[batch, max_len]`: 1 where a padded feature has a key, 0 elsewhere.
    ///
    /// # Panics
    ///
    /// When no padded feature has this name.
    pub fn mask(&self, feature: &str) -> Tensor {
        let index = self.inner.layout().feature(feature);
        let width = self.inner.layout().features[index].max_len;
        assert!(width > 0, "feature {feature:?} is not padded: it has no mask");
        let (.., mask) = self.gathers[index].index.bags.padded(width);
        self.tensor(&mask).view([self.len() as i64, width as i64])
    }

    /// `[batch, numbers]`.
    pub fn dense(&self) -> Tensor {
        self.tensor(self.inner.dense()).view([self.len() as i64, -1])
    }

    /// `[batch]`, or `[batch, labels]` where there are several.
    pub fn labels(&self) -> Tensor {
        let labels = self.tensor(&self.batch().labels);
        match self.inner.layout().schema.labels().len() {
            0 | 1 => labels,
            several => labels.view([self.len() as i64, several as i64]),
        }
    }

    /// `[batch]`; ones where the features name no weight.
    pub fn weights(&self) -> Tensor {
        match self.batch().weights.as_slice() {
            [] => Tensor::ones([self.len() as i64], (Kind::Float, self.context.device)),
            weights => self.tensor(weights),
        }
    }

    fn tensor(&self, values: &[f32]) -> Tensor {
        Tensor::from_slice(values).to_device(self.context.device)
    }

    /// Rows of keys that only this step knows, `[keys, dim]`, in their order. Equal keys, also those of features on the same table,
    /// are one push in the end.
    pub fn lookup(&self, table: &TableHandle, keys: &[u64]) -> Result<Tensor> {
        let (rows, gather) = self.inner.lookup(table, keys)?;
        let Context { device, trains, .. } = self.context;
        let leaf = Leaf::new(rows.keys, rows.values, table.dim(), device, trains)?;
        let gather = Gather::new(gather.bags, gather.width);
        let rows = leaf.gather(&gather)?;
        self.lookups.borrow_mut().push((table.clone(), leaf, gather));
        Ok(rows)
    }

    /// Gradients of `loss`, a scalar, for every variable that it depends on. A variable that this step did not use has none and
    /// will not be pushed; a row that it looked up will, also when its gradient is zero.
    ///
    /// A loss that is not finite is an error, or a skipped step: see [`OnNonFinite`].
    pub fn backward(self, loss: &Tensor) -> Result<Grads> {
        let value = loss.f_double_value(&[]).map_err(|_| {
            Error::usage(format!("the loss must be one number, not a tensor of {:?}", loss.size()))
        })?;
        if !self.inner.check_loss(value)? {
            return Ok(Grads::skipped(self.inner));
        }
        let Step { inner, leaves, gathers, by_key, stacks, lookups, context } = self;
        let layout = inner.layout();
        let lookups = lookups.into_inner();
        if !loss.requires_grad() {
            let mut leaves =
                leaves.iter().chain(lookups.iter().map(|(_, leaf, _)| leaf)).peekable();
            if leaves.peek().is_some() && leaves.all(|leaf| leaf.keys.is_empty()) {
                // Every value is missing: there are only zero vectors.
                let (tables, dense) = (Vec::new(), Vec::new());
                return Ok(Grads::new(tables, dense, value, inner));
            }
            return Err(Error::usage("the loss depends on no variable: nothing to train"));
        }
        // Each leaf with its table and all that was gathered from it.
        let of_leaf = |leaf: usize| {
            let features = layout.features.iter().zip(gathers.iter().zip(&by_key));
            let own = features.filter(move |(feature, _)| feature.table == leaf);
            own.flat_map(|(_, (gather, by_key))| iter::once(gather).chain(by_key.get()))
        };
        let sources: Vec<(&TableHandle, &Leaf, Vec<&Gather>)> =
            (layout.tables.iter().zip(&leaves).enumerate())
                .map(|(i, (table, leaf))| (table, leaf, of_leaf(i).collect()))
                .chain(lookups.iter().map(|(table, leaf, gather)| (table, leaf, vec![gather])))
                .collect();
        let trained: Vec<&DenseVariable> =
            context.dense.iter().filter(|variable| variable.tensor.requires_grad()).collect();
        let of_tables = sources.iter().map(|(_, leaf, gathers)| leaf.inputs(gathers));
        let of_tables: Vec<Vec<Tensor>> = of_tables.collect();
        let mut stacks = stacks.into_inner();
        stacks.retain(|stack| stack.value.requires_grad());
        let inputs: Vec<&Tensor> = (of_tables.iter().flatten())
            .chain(stacks.iter().map(|stack| &stack.value))
            .chain(trained.iter().map(|variable| &variable.tensor))
            .collect();
        let gradients = Tensor::f_run_backward(&[loss], &inputs, false, false)?;
        let mut rest = gradients.as_slice();
        let mut sums = Vec::new();
        for ((_, leaf, gathers), inputs) in sources.iter().zip(&of_tables) {
            let (own, others) = rest.split_at(inputs.len());
            rest = others;
            sums.push(leaf.gradient(gathers, own)?);
        }
        let (of_stacks, rest) = rest.split_at(stacks.len());
        for (stack, gradient) in stacks.iter().zip(of_stacks).filter(|(_, one)| one.defined()) {
            stack.scatter(&leaves, &layers(layout, &gathers), gradient, &mut sums)?;
        }
        let tables = sources.iter().zip(sums).filter_map(|(&(table, leaf, _), sums)| {
            Some(TableGradient { gradient: sums?, table: table.clone(), keys: leaf.keys.clone() })
        });
        let dense: Vec<(String, _, Tensor)> = (trained.iter().zip(rest))
            .filter(|(_, gradient)| gradient.defined())
            .map(|(variable, gradient)| {
                (variable.name.clone(), variable.id, gradient.shallow_clone())
            })
            .collect();
        let tables = TableGradient::merge(tables.collect());
        Ok(Grads::new(tables, dense, value, inner))
    }
}

/// The floats of parts of a row that are so wide.
fn ranges(widths: &[usize]) -> impl Iterator<Item = Range<usize>> {
    widths.iter().scan(0, |end, width| {
        *end += width;
        Some(*end - width..*end)
    })
}

fn layers<'a>(layout: &Layout, gathers: &'a [Gather]) -> Vec<Layer<'a>> {
    layout.features.iter().map(|feature| feature.table).zip(gathers).collect()
}
