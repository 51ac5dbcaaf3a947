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
use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_proto::frame::vectored::OWN_BUFFER_BYTES;
use downpour_proto::tensor::{KEY_BYTES, put_values};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1::{self, update::Body};

use crate::Error;
use crate::layout::dense::{DenseLayout, Layouts};
use crate::layout::partition::{Arrangement, Partition};
use crate::push::buffers::BufferPool;
use crate::push::floats::Floats;
use crate::push::outbox::OutPart;
use crate::push::pack::{Pack, RowFormat};
use crate::push::{DenseTensor, MarkedShards, PushBatch};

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

/// The origin of one update of each part.
#[derive(Debug)]
struct Source<'a> {
    /// The variable, or the first table of a pack.
    variable: VariableId,
    rate: PushRate,
    payload: Payload<'a>,
}

#[derive(Debug)]
enum Payload<'a> {
    Rows(Pack<'a>),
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
        let mut sources = Vec::with_capacity(1 + batch.dense.len() + batch.values.len());
        let mut packs = Vec::new();
        let mut tables = Vec::from_iter(&batch.rows);
        tables.sort_by_key(|rows| rows.variable);
        for &rows in tables {
            let TableLayout { dim, arrangement } = table(view, rows.variable)?;
            check_floats("gradients", rows.gradients.len(), rows.keys.len() * dim)?;
            let partition = Partition::among(batch.arranged, rows.keys, arrangement)?;
            let summaries = batch.summaries.get(&rows.variable).copied();
            let summaries = summaries.filter(|_| may_be_stale(rows.variable));
            if let Some(summaries) = summaries {
                check_floats("summaries", summaries.len(), rows.keys.len())?;
            }
            let format = RowFormat {
                dim,
                encoding: Encoding::RowGradients.when(compresses(rows.variable)),
                rate: batch.rate(rows.variable),
                missed_steps: summaries.map(|_| batch.missed_steps),
                is_in_round: !may_be_stale(rows.variable),
            };
            let spec = view.variable(rows.variable).map(|variable| &variable.spec);
            let is_counted = (batch.counts_on_all_shards || format.is_in_round)
                && spec.is_some_and(|spec| spec.optimizer.corrects_bias());
            // Only an update outside the round raises a shard's mark for such updates.
            let is_marked = matches!(batch.marked_shards, MarkedShards::All)
                && batch.round.is_some()
                && !format.is_in_round;
            let is_everywhere = is_counted || is_marked;
            Pack::with_format(&mut packs, format).add(rows, summaries, partition, is_everywhere);
        }
        sources.extend(packs.into_iter().map(|pack| Source {
            variable: pack.first_table(),
            rate: pack.format.rate,
            payload: Payload::Rows(pack),
        }));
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
        let mut variables = Vec::from_iter(batch.rows.iter().map(|rows| rows.variable));
        variables.extend(batch.dense.iter().chain(&batch.values).map(|dense| dense.variable));
        variables.extend(batch.assignments.iter().map(|assignment| assignment.variable));
        variables.sort_unstable();
        if let Some(pair) = variables.windows(2).find(|pair| pair[0] == pair[1]) {
            let problem = format!("variable {} appears twice in one push", pair[0]);
            return Err(Error::invalid("variable", problem));
        }
        let mut sizes = vec![PartSize::default(); view.spec.shards as usize];
        for (shard, size) in (0..).map(ShardId).zip(&mut sizes) {
            for source in &sources {
                let PartSize { total, copied } = source.size(shard);
                size.total += total;
                size.copied += copied;
            }
            let counts = shard == CLOCK_SHARD && batch.trained.is_some();
            if size.total > 0 || counts || batch.marked_shards.contains(shard) {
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
    /// Returns what this source adds to the part of `shard`.
    fn size(&self, shard: ShardId) -> PartSize {
        let (bytes, is_copied) = match &self.payload {
            Payload::Rows(pack) => {
                let size = pack.size(shard);
                let total = size.bytes + size.tables * PART_BYTES;
                return PartSize { total, copied: size.bytes - size.shared_bytes };
            }
            Payload::Gradients(tensor) | Payload::Values(tensor) => {
                let blocks = tensor.layout.blocks_on(shard);
                let bytes = tensor.layout.bytes_of(blocks, tensor.encoding);
                (bytes + blocks.len() * NUMBER_BYTES_MAX, tensor.zero_copy.is_none())
            }
            Payload::Assignment(parts) => {
                let bytes =
                    |part: &v1::Assignment| PART_BYTES + part.keys.len() + part.values.len();
                return PartSize { total: parts.get(&shard).map_or(0, bytes), copied: 0 };
            }
        };
        let total = if bytes > 0 { bytes + PART_BYTES } else { 0 };
        PartSize { total, copied: if is_copied { bytes } else { 0 } }
    }

    fn update(&self, shard: ShardId, out: &mut BytesMut) -> Option<v1::Update> {
        let mut update = v1::Update { variable: self.variable.0, ..Default::default() };
        let body = match &self.payload {
            Payload::Rows(pack) => return pack.update(shard, out),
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
    use crate::layout::shared::SharedFloats;
    use crate::push::RowGradients;
    use crate::push::context::StepRound;
    use downpour_core::hash::salt;
    use downpour_core::model::init::Init;
    use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
    use downpour_core::model::spec::{
        DenseSpec, TableSpec, Variable, VariableSpec, dense_blocks_on,
    };
    use downpour_core::model::tensor_bytes::floats;
    use downpour_core::routing::shard_of;
    use downpour_proto::convert::validate;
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
                            let gradients = sent.gradients.clone().into_contiguous();
                            let mut gradients = floats(&gradients);
                            prop_assert_eq!(update.pack().variable_count(), 2);
                            for (table, keys) in update.pack().lists() {
                                for key in keys.iter() {
                                    prop_assert_eq!(shard_of(key, salt("t"), 2), part.shard);
                                    let gradient = [gradients.next(), gradients.next()];
                                    rows.push((table.0, key, gradient.map(Option::unwrap)));
                                }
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

    /// Returns the updates of a batch to a job with one shard, and with tables of these dimensions.
    fn updates(dims: &[u32], batch: &PushBatch<'_>) -> Vec<v1::Update> {
        let mut job = job();
        let table = job.variables[0].clone();
        let variables = (1..).map(VariableId).zip(dims).map(|(id, &dim)| {
            let shape = Shape::Table(TableSpec::new(dim, Init::Zeros, "t"));
            Variable { id, spec: VariableSpec { shape, ..table.spec.clone() }, ..table.clone() }
        });
        job.variables = variables.collect();
        job.spec.shards = 1;
        let encoder = Encoder::new(batch, &job, &Layouts::default()).unwrap();
        let mut parts = encoder.parts(&mut encoder.shards(), 0, &mut BufferPool::default());
        assert_eq!(validate::updates(&parts[0].updates), Ok(()));
        parts.remove(0).updates
    }

    #[test]
    fn tables_share_an_update_if_their_rows_have_one_format() {
        let dims = [2, 2, 3, 2, 2, 2, 2, 3];
        let rows = (1..).map(VariableId).zip(dims).map(|(variable, dim)| {
            let keys: &[u64] = if variable.0 == 1 { &[] } else { &[5] };
            let gradients: &[f32] = &[1.0; 3];
            RowGradients {
                variable,
                keys,
                gradients: gradients[..keys.len() * dim as usize].into(),
            }
        });
        let batch = PushBatch {
            rows: rows.collect(),
            lr_scales: [(VariableId(4), 0.5)].into(),
            summaries: [(VariableId(5), &[0.0][..])].into(),
            round: Some(StepRound { number: 1, variables: Arc::new([VariableId(6)].into()) }),
            ..Default::default()
        };
        let tables =
            |update: &v1::Update| Vec::from_iter(update.pack().lists().map(|(table, _)| table.0));
        let packs = Vec::from_iter(updates(&dims, &batch).iter().map(tables));
        assert_eq!(packs, [vec![2, 7], vec![3, 8], vec![4], vec![5], vec![6]]);
    }

    #[test]
    fn many_shared_gradients_are_not_copied_into_their_pack() {
        let keys = Vec::from_iter(0..(OWN_BUFFER_BYTES / FLOAT_BYTES) as u64);
        let values = Vec::from_iter(keys.iter().map(|&key| key as f32));
        let shared = SharedFloats::from(values.clone());
        let few = |id| RowGradients {
            variable: VariableId(id),
            keys: &keys[7..8],
            gradients: values[7..8].into(),
        };
        let many =
            RowGradients { variable: VariableId(3), keys: &keys, gradients: (&shared).into() };
        let batch = PushBatch { rows: vec![few(1), few(2), many, few(4)], ..Default::default() };
        let updates = updates(&[1; 4], &batch);
        let pieces = Vec::from_iter(updates[0].row_gradients().unwrap().gradients.pieces());
        let sent = Vec::from_iter(pieces.iter().map(|piece| Vec::from_iter(floats(piece))));
        assert_eq!(sent, [vec![7.0; 2], values.clone(), vec![7.0]]);
        assert_eq!(pieces[1].as_ptr(), many.gradients.as_ptr().cast::<u8>());
    }

    #[test]
    fn oversized_part_is_rejected_with_advice() {
        assert!(check_part(ShardId(0), PART_BYTES_MAX).is_ok());
        let error = check_part(ShardId(0), PART_BYTES_MAX + 1).unwrap_err();
        assert!(error.to_string().contains("more shards"));
    }
}
