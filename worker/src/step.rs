use std::cell::{OnceCell, RefCell};
use std::iter;
use std::ops::Range;
use std::rc::Rc;

use downpour_engine::batch::TableGradient;
use downpour_engine::{Layout, Targets};
use downpour_features::{Encoded, Pooling};
use tch::{Device, Kind, Tensor};

#[cfg(doc)]
use crate::OnNonFinite;
use crate::grads::{DenseGradient, Grads};
use crate::tensor::dense::DenseVariable;
use crate::tensor::rows::{Gather, Leaf};
use crate::tensor::stack::{Layer, Stack, stack_on_device};
use crate::tensor::transfer::{Link, Part, Upload};
use crate::{Error, Job, Result, Schema, TableHandle, engine};

/// One batch together with its embeddings. [`Step::backward`] consumes it, so no state leaks into
/// the next step.
///
/// A step must stay on the thread that got it from [`Steps::next`](crate::Steps::next), where
/// autograd records. Dropping a step skips it if the loop continues. Its `f32` tensors are on the
/// loop's device.
///
/// # Example
///
/// ```no_run
/// # fn train(step: downpour::Step) -> downpour::Result<()> {
/// use tch::{Kind, Reduction};
///
/// let (users, items) = (step.embedding("user_id"), step.embedding("item_id")); // [batch, dim]
/// let ratings = (users * items).sum_dim_intlist(1, false, Kind::Float); // [batch]
/// let loss = ratings.mse_loss(&step.labels(), Reduction::Mean);
/// let mut grads = step.backward(&loss)?;
/// grads.clip_norm(10.0)?;
/// grads.push()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Step {
    inner: engine::Step,
    /// One leaf per table of the layout.
    leaves: Vec<Leaf>,
    /// One gather per feature.
    gathers: Vec<Gather>,
    /// One unpooled gather per feature, created on first use.
    by_key: Vec<OnceCell<Gather>>,
    /// The stacks requested so far. CPU only.
    stacks: RefCell<Vec<Stack>>,
    lookups: RefCell<Vec<(TableHandle, Leaf, Gather)>>,
    /// `None` on the CPU.
    on_device: Option<BatchOnDevice>,
    context: Context,
}

/// The flat tensors of a batch.
#[derive(Debug)]
struct BatchOnDevice {
    numbers: Part,
    labels: Part,
    weights: Part,
    /// The values and weights of the [`Targets`] for a mean weight of 1, if the labels are valid.
    /// Only a step that uses the job's mean weight may ask for it, because that can wait.
    targets: Option<(Part, Part)>,
}

impl BatchOnDevice {
    fn new(step: &engine::Step, upload: &mut Upload<'_>) -> Self {
        let batch = step.batch();
        let targets = Targets::new(&step.layout().schema, batch, 1.0).ok();
        Self {
            numbers: upload.floats(step.dense().to_vec()),
            labels: upload.floats(batch.labels.clone()),
            weights: upload.floats(batch.weights.clone()),
            targets: targets.map(|own| (upload.floats(own.values), upload.floats(own.weights))),
        }
    }
}

/// State shared by all steps of a loop.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) link: Rc<Link>,
    /// True if gradients are required.
    trains: bool,
    dense: Rc<[DenseVariable]>,
}

impl Context {
    pub(crate) fn new(job: &Job, device: Device, trains: bool) -> Self {
        Self { link: Rc::new(Link::new(device)), trains, dense: job.dense_variables().into() }
    }
}

forward!(Step {
    getters {
        fn clock() -> u64;
        fn batch() -> &Encoded;
        fn wants_scores() -> bool;
        fn mean_weight() -> f64;
    }
});

impl Step {
    /// Writes the step's dense weights into the `VarStore` and wraps its rows in tensors.
    pub(crate) fn new(mut inner: engine::Step, context: &Context) -> Result<Self> {
        let weights = inner.weights.take();
        let mut upload = context.link.upload();
        let mut unwritten = Vec::new();
        for variable in context.dense.iter() {
            let values = weights.as_ref().and_then(|weights| weights.values(variable.id));
            match (values, &mut upload) {
                (Some(values), Some(upload)) => {
                    unwritten.push((variable, values, upload.floats(values)));
                }
                (Some(values), None) => variable.write(values)?,
                (None, _) => {}
            }
        }
        let leaves = (inner.rows.drain(..))
            .map(|rows| {
                Leaf::new(rows.keys, rows.values, rows.table.dim(), context.trains, upload.as_mut())
            })
            .collect();
        let gathers = inner.gathers().into_iter();
        let gathers = Vec::from_iter(gathers.map(|index| Gather::new(index, upload.as_mut())));
        let by_key = gathers.iter().map(|_| OnceCell::new()).collect();
        let on_device = upload.as_mut().map(|upload| BatchOnDevice::new(&inner, upload));
        upload.map_or(Ok(()), Upload::send)?;
        for (variable, values, part) in unwritten {
            variable.write_from(values, part.tensor())?;
        }
        let (stacks, lookups) = Default::default();
        let context = context.clone();
        Ok(Self { inner, leaves, gathers, by_key, stacks, lookups, on_device, context })
    }

    pub(crate) fn link(&self) -> &Link {
        &self.context.link
    }

    /// Returns the number of samples in the batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.batch().rows()
    }

    /// Returns true if the batch is empty, which is never the case.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the schema that the batch was encoded with.
    #[must_use]
    pub fn schema(&self) -> &Schema {
        &self.inner.layout().schema
    }

    /// Returns the feature names, as accepted by [`Step::embedding`].
    pub fn features(&self) -> impl Iterator<Item = &str> {
        self.inner.layout().features.iter().map(|feature| feature.name.as_str())
    }

    /// Returns the embedding of a feature.
    ///
    /// The shape is `[batch, dim]`, with multi-valued features pooled, or `[batch, max_len, dim]`
    /// for a padded feature. Missing keys give zeros. Repeated calls return the same tensor. It is
    /// an autograd leaf and must not be modified in place.
    ///
    /// # Panics
    ///
    /// Panics if there is no feature with this name, or if LibTorch runs out of memory.
    pub fn embedding(&self, feature: &str) -> Tensor {
        self.embedding_at(self.inner.layout().feature(feature))
    }

    /// Like [`Step::embedding`], but selects the feature by its index in [`Step::features`].
    ///
    /// # Panics
    ///
    /// Panics if `index` is out of range, or if LibTorch runs out of memory.
    pub fn embedding_at(&self, index: usize) -> Tensor {
        self.gather(index, &self.gathers[index])
    }

    /// Returns the unpooled, unweighted embedding of every key of a feature, with shape
    /// `[keys, dim]`. Missing values contribute no row.
    ///
    /// This is useful for regularization, since large embeddings can pool to a small vector.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Step::embedding_at`].
    pub fn unpooled_embedding_at(&self, index: usize) -> Tensor {
        let pooled = &self.gathers[index];
        if self.inner.layout().features[index].pooling != Pooling::Padded
            && pooled.index.bags.one_each()
        {
            return self.embedding_at(index);
        }
        self.gather(index, self.by_key[index].get_or_init(|| pooled.unpooled()))
    }

    fn gather(&self, index: usize, gather: &Gather) -> Tensor {
        let feature = &self.inner.layout().features[index];
        self.leaves[feature.table].gather(gather).unwrap_or_else(|error| {
            panic!("cannot gather the embeddings of feature {:?}: {error}", feature.name)
        })
    }

    /// Returns [`Step::embedding_at`] split along its last dimension into tensors of shape
    /// `[.., widths[i]]`.
    ///
    /// This is cheaper than splitting afterwards, because neither the values nor their gradients
    /// are concatenated.
    ///
    /// # Panics
    ///
    /// Panics if a width is 0, if the widths do not sum to the table's dimension, or if LibTorch
    /// runs out of memory.
    pub fn split_embedding_at(&self, index: usize, widths: &[usize]) -> Vec<Tensor> {
        let feature = &self.inner.layout().features[index];
        self.check_widths(index, widths);
        let part = |floats| {
            let part = self.leaves[feature.table].gather_floats(&self.gathers[index], floats);
            part.unwrap_or_else(|error| {
                panic!("cannot gather the embeddings of feature {:?}: {error}", feature.name)
            })
        };
        ranges(widths).map(part).collect()
    }

    /// Returns the embeddings of all features, stacked in the order of [`Step::features`] and split
    /// into tensors of shape `[batch, features, widths[i]]`.
    ///
    /// Padded features are summed. With many features, this is cheaper than stacking the results of
    /// [`Step::embedding`]. The tensors must not be modified in place.
    ///
    /// # Panics
    ///
    /// Panics if there is no feature, if a width is 0, if the widths do not sum to the dimension of
    /// every feature, or if LibTorch runs out of memory.
    pub fn stacked_embeddings(&self, widths: &[usize]) -> Vec<Tensor> {
        assert!(
            !self.gathers.is_empty(),
            "cannot stack embeddings: there are no categorical features"
        );
        (0..self.gathers.len()).for_each(|index| self.check_widths(index, widths));
        let layers = layers(self.inner.layout(), &self.gathers);
        let parts = match self.link().device() {
            Device::Cpu => {
                ranges(widths).map(|floats| self.stack_on_cpu(&layers, floats)).collect()
            }
            _ => stack_on_device(&self.leaves, &layers, ranges(widths)),
        };
        parts.unwrap_or_else(|error| panic!("cannot stack the embeddings of all features: {error}"))
    }

    fn stack_on_cpu(&self, layers: &[Layer<'_>], floats: Range<usize>) -> Result<Tensor> {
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
        assert!(!widths.contains(&0), "widths {widths:?} must all be positive");
        let sum: usize = widths.iter().sum();
        assert!(
            sum == dim,
            "widths {widths:?} must sum to {dim}, the dimension of feature {:?}",
            feature.name
        );
    }

    /// Returns the mask of a padded feature, with shape `[batch, max_len]`: 1 for a key and 0 for
    /// padding.
    ///
    /// # Panics
    ///
    /// Panics if there is no padded feature with this name.
    pub fn mask(&self, feature: &str) -> Tensor {
        let index = self.inner.layout().feature(feature);
        let width = self.inner.layout().features[index].max_len;
        assert!(width > 0, "feature {feature:?} is not padded and has no mask");
        self.gathers[index].mask(width).view([self.len() as i64, width as i64])
    }

    /// Returns the dense features, with shape `[batch, numeric columns]`.
    pub fn dense(&self) -> Tensor {
        self.tensor(self.inner.dense(), |batch| &batch.numbers).view([self.len() as i64, -1])
    }

    /// Returns the labels, with shape `[batch]`, or `[batch, labels]` if there are several. A
    /// missing label is NaN, which [`models::loss`](crate::models::loss()) masks.
    pub fn labels(&self) -> Tensor {
        let labels = self.tensor(&self.batch().labels, |batch| &batch.labels);
        match self.inner.layout().schema.labels().len() {
            0 | 1 => labels,
            several => labels.view([self.len() as i64, several as i64]),
        }
    }

    /// Returns the sample weights, with shape `[batch]`. All ones if there is no weight column.
    pub fn weights(&self) -> Tensor {
        match self.batch().weights.as_slice() {
            [] => Tensor::ones([self.len() as i64], (Kind::Float, self.link().device())),
            weights => self.tensor(weights, |batch| &batch.weights),
        }
    }

    /// Returns the sample weights divided by the job's [mean weight](Step::mean_weight), with shape
    /// `[batch]`. Multiply the losses by them, and take the plain mean. Dividing by the weights of
    /// the batch instead would cancel them in a small or sorted batch.
    pub fn loss_weights(&self) -> Tensor {
        self.weights() / self.mean_weight()
    }

    /// Returns `values` as a new tensor, which the caller may modify.
    fn tensor(&self, values: &[f32], part: fn(&BatchOnDevice) -> &Part) -> Tensor {
        match &self.on_device {
            Some(batch) => part(batch).tensor().copy(),
            None => Tensor::from_slice(values),
        }
    }

    /// Returns the flat values and weights of the batch's [`Targets`], which must not be modified.
    pub(crate) fn targets(&self) -> Result<(Tensor, Tensor)> {
        let mean_weight = self.mean_weight();
        if let Some(BatchOnDevice { targets: Some((values, weights)), .. }) = &self.on_device {
            let weights = weights.tensor().f_div_scalar(mean_weight)?;
            return Ok((values.tensor().shallow_clone(), weights));
        }
        let targets = Targets::new(self.schema(), self.batch(), mean_weight)?;
        Ok((Tensor::f_from_slice(&targets.values)?, Tensor::f_from_slice(&targets.weights)?))
    }

    /// Pulls the embeddings of keys that are chosen during the step, such as sampled negatives.
    /// Blocks until they arrive.
    ///
    /// Returns a tensor of shape `[keys.len(), dim]` in the order of `keys`. The gradients of equal
    /// keys, including those from features on the same table, are summed into one push.
    ///
    /// # Errors
    /// Fails if the pull fails or the loop has ended.
    pub fn lookup(&self, table: &TableHandle, keys: &[u64]) -> Result<Tensor> {
        let (rows, gather) = self.inner.lookup(table, keys)?;
        let mut upload = self.link().upload();
        let trains = self.context.trains;
        let leaf = Leaf::new(rows.keys, rows.values, table.dim(), trains, upload.as_mut());
        let gather = Gather::new(gather, upload.as_mut());
        upload.map_or(Ok(()), Upload::send)?;
        let rows = leaf.gather(&gather)?;
        self.lookups.borrow_mut().push((table.clone(), leaf, gather));
        Ok(rows)
    }

    /// Computes the gradients of the scalar `loss` for every variable that it depends on.
    ///
    /// Variables that the loss does not use are not pushed. A row that was used is pushed even if
    /// its gradient is zero.
    ///
    /// # Errors
    /// Fails if `loss` is not a scalar or depends on no variable. A non-finite loss is an error or
    /// skips the step, depending on [`OnNonFinite`].
    pub fn backward(self, loss: &Tensor) -> Result<Grads> {
        if loss.numel() != 1 {
            let shape = loss.size();
            return Err(Error::usage(format!(
                "the loss must be a scalar, but has shape {shape:?}"
            )));
        }
        let Step { inner, leaves, gathers, by_key, stacks, lookups, context, .. } = self;
        let layout = inner.layout();
        let lookups = lookups.into_inner();
        // Collect each leaf with its table and all of its gathers.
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
        let gradients = match loss.requires_grad() {
            true => Tensor::f_run_backward(&[loss], &inputs, false, false)?,
            false => inputs.iter().map(|_| Tensor::new()).collect(),
        };

        // The loss is checked last, so that everything comes from a device in one transfer.
        let mut download = context.link.download();
        let mut rest = gradients.as_slice();
        let mut sums = Vec::new();
        let mut row_tickets = Vec::new();
        for ((_, leaf, gathers), inputs) in sources.iter().zip(&of_tables) {
            let (own, others) = rest.split_at(inputs.len());
            rest = others;
            if let Some(gradient) = leaf.gradient_on_device(own) {
                row_tickets.push((sums.len(), download.add(gradient)?));
            }
            sums.push(leaf.gradient(gathers, own)?);
        }
        let (of_stacks, rest) = rest.split_at(stacks.len());
        for (stack, gradient) in stacks.iter().zip(of_stacks).filter(|(_, one)| one.defined()) {
            stack.scatter(&leaves, &layers(layout, &gathers), gradient, &mut sums)?;
        }
        let mut dense_tickets = Vec::new();
        for (&variable, gradient) in trained.iter().zip(rest).filter(|(_, one)| one.defined()) {
            dense_tickets.push((variable, download.add(gradient)?));
        }
        let mut buffer_tickets = Vec::new();
        for variable in context.dense.iter().filter(|variable| variable.buffer.is_some()) {
            buffer_tickets.push((variable, download.add(&variable.tensor)?));
        }
        let loss_ticket = download.add(loss)?;
        let mut received = download.receive()?;

        let value = f64::from(received.take(loss_ticket)[0]);
        if !inner.check_loss(value)? {
            return Ok(Grads::skipped(inner));
        }
        let mut observed = Vec::new();
        for (variable, ticket) in buffer_tickets {
            observed.extend(variable.take_observed(received.take(ticket))?);
        }
        // If all keys of this batch are missing, a valid model may have nothing to train.
        let lacks_keys =
            !sources.is_empty() && sources.iter().all(|(_, leaf, _)| leaf.keys.is_empty());
        if !(loss.requires_grad() || lacks_keys) {
            return Err(Error::usage(
                "the loss depends on no variable, so there is nothing to train",
            ));
        }
        for (index, ticket) in row_tickets {
            sums[index] = Some(received.take(ticket));
        }
        let tables = sources.iter().zip(sums).filter_map(|(&(table, leaf, _), sums)| {
            Some(TableGradient {
                gradient: sums?.into(),
                table: table.clone(),
                keys: leaf.keys.clone(),
            })
        });
        let dense = (dense_tickets.into_iter())
            .map(|(variable, ticket)| DenseGradient {
                name: variable.name.clone(),
                id: variable.id,
                shape: variable.tensor.size(),
                values: received.take(ticket),
            })
            .collect();
        let tables = TableGradient::merge(tables.collect());
        Ok(Grads::new(tables, dense, observed, value, inner))
    }
}

/// Converts consecutive widths to column ranges.
fn ranges(widths: &[usize]) -> impl Iterator<Item = Range<usize>> {
    widths.iter().scan(0, |end, width| {
        *end += width;
        Some(*end - width..*end)
    })
}

fn layers<'a>(layout: &Layout, gathers: &'a [Gather]) -> Vec<Layer<'a>> {
    layout.features.iter().map(|feature| feature.table).zip(gathers).collect()
}
