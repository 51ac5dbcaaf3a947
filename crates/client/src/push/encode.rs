//! Splits a push batch into one part per shard. Keys and gradients are copied once, from the
//! caller's slices into the outgoing buffers, or not at all if the caller shares them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use downpour_core::cluster::view::JobView;
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::PushRate;
use downpour_core::model::spec::{InvalidSpec, Shape, VariableSpec};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::frame::vectored::OWN_BUFFER_BYTES;
use downpour_proto::tensor::{KEY_BYTES, RowSelection, put_rows, put_values};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1::{self, update::Body};

use crate::Error;
use crate::layout::dense::{DenseLayout, Layouts};
use crate::layout::partition::{Arrangement, Partition};
use crate::push::buffers::BufferPool;
use crate::push::floats::Floats;
use crate::push::outbox::OutPart;
use crate::push::{DenseTensor, PushBatch, RowGradients};

/// The encoding overhead of a part, excluding its tensors.
const PART_BYTES: usize = 64;
/// Maximum size of a block id as a varint.
const NUMBER_BYTES_MAX: usize = 5;
/// Maximum size of a part. The margin is for the rest of the message.
const PART_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (1 << 16);

/// Estimates the encoded size of a batch in bytes.
pub(crate) fn size(batch: &PushBatch<'_>) -> usize {
    let rows = batch
        .rows
        .iter()
        .map(|rows| rows.keys.len() * KEY_BYTES + rows.gradients.len() * FLOAT_BYTES + PART_BYTES);
    let dense = batch.dense.iter().chain(&batch.values);
    let dense = dense.map(|dense| dense.floats.len() * FLOAT_BYTES + PART_BYTES);
    let assigned =
        batch.assignments.iter().map(|one| size_of_val(one.keys) + size_of_val(one.values));
    let summaries = batch.summaries.values().map(|summaries| size_of_val(*summaries));
    rows.chain(dense).chain(assigned).chain(summaries).sum()
}

/// A batch that has been validated against the job's variables. Parts are encoded incrementally, so
/// that the first are sent while the rest are encoded.
#[derive(Debug)]
pub(crate) struct Encoder<'a> {
    /// Sorted by variable id.
    sources: Vec<Source<'a>>,
    /// Indexed by shard.
    sizes: Vec<PartSize>,
}

/// The size of a shard's part in bytes; 0 if the shard has none.
#[derive(Clone, Copy, Debug, Default)]
struct PartSize {
    total: usize,
    /// An upper bound on the bytes that must be copied into a buffer.
    copied: usize,
}

#[derive(Debug)]
struct Source<'a> {
    variable: VariableId,
    rate: PushRate,
    payload: Payload<'a>,
}

#[derive(Debug)]
enum Payload<'a> {
    Rows {
        rows: RowGradients<'a>,
        /// See [`PushBatch::summaries`].
        summaries: Option<&'a [f32]>,
        missed_steps: u32,
        columns: TableLayout,
        encoding: Encoding,
        partition: Partition,
        /// The gradients in wire format, if each shard's rows can be sent without copying.
        zero_copy: Option<Bytes>,
    },
    Gradients(Tensor<'a>),
    Values(Tensor<'a>),
    Assignment(BTreeMap<ShardId, v1::Assignment>),
}

#[derive(Debug)]
struct Tensor<'a> {
    floats: Floats<'a>,
    layout: Arc<DenseLayout>,
    encoding: Encoding,
    missed_steps: u32,
    /// The floats in wire format, if the blocks can be sent without copying.
    zero_copy: Option<Bytes>,
}

impl<'a> Encoder<'a> {
    /// Validates the entire batch.
    ///
    /// # Errors
    /// Fails if the batch does not match the job's variables, or a part is too large.
    pub(crate) fn new(
        batch: &PushBatch<'a>,
        view: &JobView,
        layouts: &Layouts,
    ) -> Result<Self, Error> {
        // The gradients of a round are never stale.
        let may_be_stale =
            |id| batch.round.as_ref().is_none_or(|round| !round.variables.contains(&id));
        let compresses = |id| batch.compresses && batch.round.is_none() && view.is_compressible(id);
        let stale_spec =
            |id| view.variable(id).filter(|_| may_be_stale(id)).map(|variable| &variable.spec);
        let is_averaged =
            |id| stale_spec(id).is_some_and(|spec| spec.optimizer.corrects_staleness());
        // The statistics of a normalization must describe the weights that they are saved with.
        let has_averaged = batch.dense.iter().any(|dense| is_averaged(dense.variable));
        let follows =
            |id| has_averaged && stale_spec(id).is_some_and(VariableSpec::is_norm_statistic);
        let tensor = |dense: &DenseTensor<'a>, encoding: Encoding| {
            let is_corrected = is_averaged(dense.variable) || follows(dense.variable);
            let missed_steps = if is_corrected { batch.missed_steps } else { 0 };
            let layout = layouts.get(view, dense.variable)?;
            check_floats("dense", dense.floats.len(), layout.floats)?;
            // Small blocks would be copied later anyway, and each would cost a buffer of its own.
            let large = layout.range(0).len() * FLOAT_BYTES >= OWN_BUFFER_BYTES;
            let zero_copy = dense.floats.bytes().filter(|_| large && !encoding.is_compressed());
            Ok::<_, Error>(Tensor {
                floats: dense.floats,
                layout,
                encoding,
                missed_steps,
                zero_copy,
            })
        };
        let mut sources =
            Vec::with_capacity(batch.rows.len() + batch.dense.len() + batch.values.len());
        for &rows in &batch.rows {
            let columns = table(view, rows.variable)?;
            check_floats("gradients", rows.gradients.len(), rows.keys.len() * columns.dim)?;
            let partition = Partition::new(rows.keys, columns.arrangement)?;
            let encoding = Encoding::RowGradients.when(compresses(rows.variable));
            let wire_compatible = partition.arranged() && !encoding.is_compressed();
            let zero_copy = rows.gradients.bytes().filter(|_| wire_compatible);
            let summaries = batch.summaries.get(&rows.variable).copied();
            let summaries = summaries.filter(|_| may_be_stale(rows.variable));
            if let Some(summaries) = summaries {
                check_floats("summaries", summaries.len(), rows.keys.len())?;
            }
            let payload = Payload::Rows {
                rows,
                summaries,
                missed_steps: batch.missed_steps,
                columns,
                encoding,
                partition,
                zero_copy,
            };
            sources.push(Source {
                variable: rows.variable,
                rate: batch.rate(rows.variable),
                payload,
            });
        }
        for dense in &batch.dense {
            let encoding = Encoding::DenseGradients.when(compresses(dense.variable));
            let payload = Payload::Gradients(tensor(dense, encoding)?);
            sources.push(Source {
                variable: dense.variable,
                rate: batch.rate(dense.variable),
                payload,
            });
        }
        for dense in &batch.values {
            let payload = Payload::Values(tensor(dense, Encoding::Exact)?);
            sources.push(Source {
                variable: dense.variable,
                rate: batch.rate(dense.variable),
                payload,
            });
        }
        for assignment in &batch.assignments {
            let payload = Payload::Assignment(assignment.split(view)?);
            sources.push(Source {
                variable: assignment.variable,
                rate: PushRate::default(),
                payload,
            });
        }
        sources.iter().try_for_each(|source| source.rate.validate()).map_err(InvalidSpec::from)?;
        sources.sort_unstable_by_key(|source| source.variable);
        if let Some(pair) = sources.windows(2).find(|pair| pair[0].variable == pair[1].variable) {
            let problem = format!("variable {} appears twice in one push", pair[0].variable);
            return Err(Error::invalid("variable", problem));
        }
        let mut sizes = vec![PartSize::default(); view.spec.shards as usize];
        for (shard, size) in (0..).map(ShardId).zip(&mut sizes) {
            for source in &sources {
                let bytes = source.bytes(shard);
                size.total += if bytes > 0 { bytes + PART_BYTES } else { 0 };
                size.copied += if source.is_copied() { bytes } else { 0 };
            }
            if size.total > 0 || batch.marked_shards.contains(&shard) {
                size.total += PART_BYTES;
            }
            check_part(shard, size.total)?;
        }
        Ok(Encoder { sources, sizes })
    }

    /// Encodes the parts of the next shards in `left`, up to about `bytes` bytes, using memory from
    /// `buffers`.
    pub(crate) fn parts(
        &self,
        left: &mut Range<u32>,
        bytes: usize,
        buffers: &mut BufferPool,
    ) -> Vec<OutPart> {
        let mut shards = Vec::new();
        let mut sum = 0;
        let mut copied = 0;
        while let Some(shard) = left.clone().next().map(ShardId) {
            let size = self.sizes[shard.0 as usize];
            if sum > 0 && sum + size.total > bytes {
                break;
            }
            left.next();
            sum += size.total;
            copied += size.copied;
            shards.push((shard, size.total));
        }
        let out = buffers.with_capacity(copied);
        let parts = shards.into_iter().filter(|(_, bytes)| *bytes > 0).map(|(shard, bytes)| {
            let mut updates = Vec::with_capacity(self.sources.len().min(bytes / PART_BYTES));
            updates.extend(self.sources.iter().filter_map(|source| source.update(shard, out)));
            OutPart { shard, updates, bytes }
        });
        parts.collect()
    }

    /// Returns the range of all shard ids of the job.
    pub(crate) fn shards(&self) -> Range<u32> {
        0..self.sizes.len() as u32
    }
}

impl Source<'_> {
    /// Returns true if the floats must be copied into a buffer before sending.
    fn is_copied(&self) -> bool {
        match &self.payload {
            Payload::Rows { summaries: Some(_), .. } => true,
            Payload::Rows { zero_copy, .. }
            | Payload::Gradients(Tensor { zero_copy, .. })
            | Payload::Values(Tensor { zero_copy, .. }) => zero_copy.is_none(),
            Payload::Assignment(_) => false,
        }
    }

    /// Returns the size in bytes of this variable's tensors for `shard`.
    fn bytes(&self, shard: ShardId) -> usize {
        match &self.payload {
            Payload::Rows { columns, encoding, partition, summaries, .. } => {
                let summary_bytes = summaries.map_or(0, |_| FLOAT_BYTES);
                let row_bytes = KEY_BYTES + encoding.row_bytes(columns.dim) + summary_bytes;
                partition.on(shard).len() * row_bytes
            }
            Payload::Gradients(tensor) | Payload::Values(tensor) => {
                let blocks = tensor.layout.blocks_on(shard);
                tensor.layout.bytes_of(blocks, tensor.encoding) + blocks.len() * NUMBER_BYTES_MAX
            }
            Payload::Assignment(parts) => {
                parts.get(&shard).map_or(0, |part| part.keys.len() + part.values.len())
            }
        }
    }

    fn update(&self, shard: ShardId, out: &mut BytesMut) -> Option<v1::Update> {
        let mut update = v1::Update { variable: self.variable.0, ..Default::default() };
        let body = match &self.payload {
            Payload::Rows {
                rows,
                summaries,
                missed_steps,
                columns,
                encoding,
                partition,
                zero_copy,
            } => {
                let positions = partition.on(shard);
                if positions.is_empty() {
                    return None;
                }
                let keys = partition.keys(shard, 0..positions.len());
                let gradients = match (zero_copy, &positions) {
                    (Some(zero_copy), RowSelection::Range(range)) => {
                        let row_bytes = columns.dim * FLOAT_BYTES;
                        zero_copy.slice(range.start * row_bytes..range.end * row_bytes)
                    }
                    _ => {
                        put_rows(out, *encoding, &rows.gradients, columns.dim, &positions);
                        out.split().freeze()
                    }
                };
                if let Some(summaries) = summaries {
                    put_rows(out, Encoding::Exact, summaries, 1, &positions);
                    update.summaries = out.split().freeze();
                    update.missed_steps = *missed_steps;
                }
                update.compressed = encoding.is_compressed();
                Body::Rows(v1::RowGradients { keys, gradients })
            }
            Payload::Gradients(tensor) => {
                update.missed_steps = tensor.missed_steps;
                update.compressed = tensor.encoding.is_compressed();
                Body::Gradients(tensor.blocks_on(shard, out)?)
            }
            Payload::Values(tensor) => Body::Values(tensor.blocks_on(shard, out)?),
            Payload::Assignment(parts) => Body::Assignment(parts.get(&shard)?.clone()),
        };
        update.body = Some(body);
        update.set_rate(self.rate);
        Some(update)
    }
}

impl Tensor<'_> {
    fn blocks_on(&self, shard: ShardId, out: &mut BytesMut) -> Option<v1::DenseBlocks> {
        let blocks = self.layout.blocks_on(shard);
        if blocks.is_empty() {
            return None;
        }
        let ranges = blocks.iter().map(|&block| self.layout.range(block));
        let values = match &self.zero_copy {
            Some(zero_copy) => ranges
                .map(|range| zero_copy.slice(range.start * FLOAT_BYTES..range.end * FLOAT_BYTES))
                .collect(),
            None => {
                for block in ranges.map(|range| &self.floats[range]) {
                    put_values(out, self.encoding, block, block.len());
                }
                out.split().freeze().into()
            }
        };
        Some(v1::DenseBlocks { blocks: blocks.to_vec(), values })
    }
}

fn check_part(shard: ShardId, bytes: usize) -> Result<(), Error> {
    if bytes > PART_BYTES_MAX {
        let problem = format!(
            "{bytes} bytes for shard {shard} exceed the message limit of {PART_BYTES_MAX}; push \
             less at once or give the job more shards"
        );
        return Err(Error::invalid("gradients", problem));
    }
    Ok(())
}

/// The properties of a table that are needed to route and encode its rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableLayout {
    pub(crate) dim: usize,
    pub(crate) arrangement: Arrangement,
}

/// Looks up the layout of a table. Fails if the variable is unknown or dense.
pub(crate) fn table(view: &JobView, id: VariableId) -> Result<TableLayout, Error> {
    let variable = view.variable(id).ok_or_else(|| Error::unknown_variable(&view.spec.name, id))?;
    match &variable.spec.shape {
        Shape::Table(table) => Ok(TableLayout {
            dim: table.dim as usize,
            arrangement: Arrangement {
                salt: variable.spec.routing_salt(),
                shards: view.spec.shards,
            },
        }),
        Shape::Dense(_) => {
            let problem = format!("{:?} is dense, not a table", variable.spec.name);
            Err(Error::invalid("variable", problem))
        }
    }
}

/// Checks that a tensor has the expected number of floats.
pub(crate) fn check_floats(field: &'static str, has: usize, needs: usize) -> Result<(), Error> {
    if has == needs {
        return Ok(());
    }
    Err(Error::invalid(field, format!("has {has} floats, expected {needs}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::view;
    use crate::push::floats::SharedFloats;
    use downpour_core::hash::salt;
    use downpour_core::model::init::Init;
    use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
    use downpour_core::model::spec::{
        DenseSpec, TableSpec, Variable, VariableSpec, dense_blocks_on,
    };
    use downpour_core::model::tensor_bytes::floats;
    use downpour_core::routing::shard_of;
    use downpour_proto::convert::validate;
    use downpour_proto::tensor::Keys;
    use proptest::prelude::*;

    const TENSOR: usize = 3200;
    /// The number of floats per block: large enough to be sent without copying.
    const BLOCK: usize = 512;

    /// Returns a job in which variables 1 and 3 are tables of dimension 2, and variable 2 is dense.
    fn job() -> JobView {
        let table = || Shape::Table(TableSpec::new(2, Init::Zeros, "t"));
        let dense = Shape::Dense(DenseSpec {
            shape: vec![TENSOR as u64],
            block_floats: BLOCK as u32,
            striped: false,
        });
        let shapes = [("one", table()), ("net", dense), ("two", table())];
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        let variables = (1..).map(VariableId).zip(shapes).map(|(id, (name, shape))| Variable {
            id,
            spec: VariableSpec { name: name.into(), optimizer, shape },
            history: Default::default(),
        });
        JobView { variables: variables.collect(), ..view(1) }
    }

    proptest! {
        #[test]
        fn every_gradient_arrives_once_on_its_shard(
            keys: std::collections::BTreeSet<u64>, initial_values: bool, group_bytes in 0usize..1000, shared: bool,
        ) {
            let job = job();
            let mut keys: Vec<u64> = keys.into_iter().collect();
            if shared {
                Arrangement { salt: salt("t"), shards: 2 }.arrange(&mut keys);
            }
            let gradients: Vec<f32> = (0..keys.len() * 2).map(|at| at as f32).collect();
            let kept = SharedFloats::from([&[f32::NAN; 3], &gradients[..]].concat()).slice(3..3 + gradients.len());
            let gradients = if shared { Floats::from(&kept) } else { Floats::from(&gradients) };
            let tensor: Vec<f32> = (0..TENSOR).map(|at| at as f32).collect();
            let kept_tensor = SharedFloats::from(tensor.clone());
            let sent = if shared { Floats::from(&kept_tensor) } else { Floats::from(&tensor) };
            let row = |id| RowGradients { variable: VariableId(id), keys: &keys, gradients };
            let dense = vec![DenseTensor { variable: VariableId(2), floats: sent }];
            let mut batch = PushBatch { rows: vec![row(3), row(1)], dense, ..Default::default() };
            if initial_values {
                std::mem::swap(&mut batch.dense, &mut batch.values);
            }
            let encoder = Encoder::new(&batch, &job, &Layouts::default()).unwrap();
            let mut left = encoder.shards();
            let mut buffers = BufferPool::default();
            let mut parts = Vec::new();
            while !left.is_empty() {
                parts.extend(encoder.parts(&mut left, group_bytes, &mut buffers));
            }
            let mut rows = Vec::new();
            let mut blocks = 0;
            for part in parts {
                prop_assert_eq!(validate::updates(&part.updates), Ok(()));
                for update in &part.updates {
                    match update.body.as_ref().unwrap() {
                        Body::Rows(sent) => {
                            let mut gradients = floats(&sent.gradients);
                            for key in Keys::new("keys", &sent.keys).unwrap().iter() {
                                prop_assert_eq!(shard_of(key, salt("t"), 2), part.shard);
                                let gradient = [gradients.next(), gradients.next()];
                                rows.push((update.variable, key, gradient.map(Option::unwrap)));
                            }
                        }
                        Body::Gradients(sent) | Body::Values(sent) => {
                            let values = sent.values.clone().into_contiguous();
                            let is_values = matches!(update.body, Some(Body::Values(_)));
                            prop_assert_eq!(is_values, initial_values);
                            let own = dense_blocks_on(&job.variables[1].spec, part.shard, 2);
                            prop_assert_eq!(&sent.blocks, &own);
                            let wanted = own.iter().flat_map(|&block| {
                                let start = block as usize * BLOCK;
                                tensor[start..(start + BLOCK).min(TENSOR)].iter().copied()
                            });
                            prop_assert!(floats(&values).eq(wanted));
                            blocks += own.len();
                        }
                        Body::Contribution(_) | Body::Assignment(_) => prop_assert!(false, "unexpected update"),
                    }
                }
            }
            prop_assert_eq!(blocks, 7);
            rows.sort_by_key(|&(variable, key, _)| (variable, key));
            let mut wanted: Vec<_> = [1, 3].into_iter().flat_map(|variable| {
                keys.iter().enumerate().map(move |(at, &key)| {
                    (variable, key, [at as f32 * 2.0, at as f32 * 2.0 + 1.0])
                })
            }).collect();
            wanted.sort_by_key(|&(variable, key, _)| (variable, key));
            prop_assert_eq!(rows, wanted);
        }
    }

    #[test]
    fn oversized_part_is_rejected_with_advice() {
        assert!(check_part(ShardId(0), PART_BYTES_MAX).is_ok());
        let error = check_part(ShardId(0), PART_BYTES_MAX + 1).unwrap_err();
        assert!(error.to_string().contains("more shards"));
    }
}
