//! A push batch cut into the parts of its shards: keys and gradients are copied once, from the caller's slices into outgoing bytes; or not at all where the caller shares them.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use downpour_core::id::{ShardId, VariableId};
use downpour_core::row_format::RowFormat;
use downpour_core::spec::Shape;
use downpour_core::tensor_bytes::FLOAT_BYTES;
use downpour_core::view::JobView;
use downpour_proto::gather::OWN_BUFFER_BYTES;
use downpour_proto::tensor::{KEY_BYTES, Places, put_floats, put_rows};
use downpour_proto::transport::MESSAGE_BYTES_MAX;
use downpour_proto::v1::{self, update::Body};

use crate::Error;
use crate::buffers::Buffers;
use crate::dense::{DenseLayout, Layouts};
use crate::floats::Floats;
use crate::outbox::OutPart;
use crate::partition::{Arrangement, Partition};
use crate::push::{DenseTensor, PushBatch, RowGradients};

/// What a part costs beside its tensors.
const PART_BYTES: usize = 64;
/// The number of a block, as a varint.
const NUMBER_BYTES_MAX: usize = 5;
/// Room for what a message holds beside one part.
const PART_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (1 << 16);

/// About how many bytes the parts of a batch will have.
pub(crate) fn size(batch: &PushBatch<'_>) -> usize {
    let rows = batch
        .rows
        .iter()
        .map(|rows| rows.keys.len() * KEY_BYTES + rows.gradients.len() * FLOAT_BYTES + PART_BYTES);
    let dense = batch.dense.iter().chain(&batch.values);
    rows.chain(dense.map(|dense| dense.floats.len() * FLOAT_BYTES + PART_BYTES)).sum()
}

/// A batch that fits the job's variables. Its parts are made one after the other, so that the first are on their way while the others are made.
#[derive(Debug)]
pub(crate) struct Encoder<'a> {
    /// Rising by variable.
    sources: Vec<Source<'a>>,
    /// By shard.
    sizes: Vec<PartSize>,
}

/// Bytes of a shard's part; 0 where there is none.
#[derive(Clone, Copy, Debug, Default)]
struct PartSize {
    all: usize,
    /// Those that are not sent from where they are, at most.
    copied: usize,
}

#[derive(Debug)]
struct Source<'a> {
    variable: VariableId,
    what: What<'a>,
}

#[derive(Debug)]
enum What<'a> {
    Rows {
        rows: RowGradients<'a>,
        columns: Columns,
        partition: Partition,
        /// The gradients as they travel, where those of a shard need not be put together.
        whole: Option<Bytes>,
    },
    Gradients(Tensor<'a>),
    Values(Tensor<'a>),
}

#[derive(Debug)]
struct Tensor<'a> {
    floats: Floats<'a>,
    layout: Arc<DenseLayout>,
    /// The floats as they travel, where the blocks of a shard need not be put together.
    whole: Option<Bytes>,
}

impl<'a> Encoder<'a> {
    /// Checks the whole batch.
    ///
    /// # Errors
    /// Names what does not fit.
    pub(crate) fn new(
        batch: &PushBatch<'a>,
        view: &JobView,
        layouts: &Layouts,
    ) -> Result<Self, Error> {
        let tensor = |dense: &DenseTensor<'a>| {
            let layout = layouts.get(view, dense.variable)?;
            check_floats("dense", dense.floats.len(), layout.floats)?;
            // Small blocks would be copied all the same, and each would cost the memory of a buffer.
            let large = layout.range(0).len() * FLOAT_BYTES >= OWN_BUFFER_BYTES;
            let whole = dense.floats.bytes().filter(|_| large);
            Ok::<_, Error>(Tensor { floats: dense.floats, layout, whole })
        };
        let mut sources =
            Vec::with_capacity(batch.rows.len() + batch.dense.len() + batch.values.len());
        for &rows in &batch.rows {
            let columns = table(view, rows.variable)?;
            check_floats("gradients", rows.gradients.len(), rows.keys.len() * columns.dim)?;
            let partition = Partition::new(rows.keys, columns.arrangement)?;
            let as_they_lie = partition.arranged() && columns.format == RowFormat::F32;
            let whole = rows.gradients.bytes().filter(|_| as_they_lie);
            let what = What::Rows { rows, columns, partition, whole };
            sources.push(Source { variable: rows.variable, what });
        }
        for dense in &batch.dense {
            let what = What::Gradients(tensor(dense)?);
            sources.push(Source { variable: dense.variable, what });
        }
        for dense in &batch.values {
            let what = What::Values(tensor(dense)?);
            sources.push(Source { variable: dense.variable, what });
        }
        sources.sort_unstable_by_key(|source| source.variable);
        if let Some(pair) = sources.windows(2).find(|pair| pair[0].variable == pair[1].variable) {
            let problem = format!("variable {} appears twice in one push", pair[0].variable);
            return Err(Error::invalid("variable", problem));
        }
        let mut sizes = vec![PartSize::default(); view.spec.shards as usize];
        for (shard, size) in (0..).map(ShardId).zip(&mut sizes) {
            for source in &sources {
                let bytes = source.bytes(shard);
                size.all += if bytes > 0 { bytes + PART_BYTES } else { 0 };
                size.copied += if source.is_copied() { bytes } else { 0 };
            }
            size.all += if size.all > 0 { PART_BYTES } else { 0 };
            check_part(shard, size.all)?;
        }
        Ok(Encoder { sources, sizes })
    }

    /// The parts of the next shards of `left`, at most about `bytes`, in memory of `buffers`.
    pub(crate) fn parts(
        &self,
        left: &mut Range<u32>,
        bytes: usize,
        buffers: &mut Buffers,
    ) -> Vec<OutPart> {
        let (mut shards, mut sum, mut copied) = (Vec::new(), 0, 0);
        while let Some(shard) = left.clone().next().map(ShardId) {
            let size = self.sizes[shard.0 as usize];
            if sum > 0 && sum + size.all > bytes {
                break;
            }
            left.next();
            sum += size.all;
            copied += size.copied;
            shards.push((shard, size.all));
        }
        let out = buffers.with_room(copied);
        let parts = shards.into_iter().filter(|(_, bytes)| *bytes > 0).map(|(shard, bytes)| {
            let mut updates = Vec::with_capacity(self.sources.len().min(bytes / PART_BYTES));
            updates.extend(self.sources.iter().filter_map(|source| source.update(shard, out)));
            OutPart { shard, updates, bytes }
        });
        parts.collect()
    }

    /// All shards of the job.
    pub(crate) fn shards(&self) -> Range<u32> {
        0..self.sizes.len() as u32
    }
}

impl Source<'_> {
    /// Its floats are not sent from where they are.
    fn is_copied(&self) -> bool {
        match &self.what {
            What::Rows { whole, .. }
            | What::Gradients(Tensor { whole, .. })
            | What::Values(Tensor { whole, .. }) => whole.is_none(),
        }
    }

    /// Bytes of its tensors for a shard.
    fn bytes(&self, shard: ShardId) -> usize {
        match &self.what {
            What::Rows { columns, partition, .. } => {
                let row_bytes = KEY_BYTES + columns.format.row_bytes(columns.dim);
                partition.on(shard).len() * row_bytes
            }
            What::Gradients(Tensor { layout, .. }) | What::Values(Tensor { layout, .. }) => {
                let blocks = layout.blocks_on(shard);
                layout.floats_of(blocks) * FLOAT_BYTES + blocks.len() * NUMBER_BYTES_MAX
            }
        }
    }

    fn update(&self, shard: ShardId, out: &mut BytesMut) -> Option<v1::Update> {
        let body = match &self.what {
            What::Rows { rows, columns, partition, whole } => {
                let places = partition.on(shard);
                if places.is_empty() {
                    return None;
                }
                let keys = partition.keys(shard, 0..places.len());
                let gradients = match (whole, &places) {
                    (Some(whole), Places::Range(range)) => {
                        let row_bytes = columns.dim * FLOAT_BYTES;
                        whole.slice(range.start * row_bytes..range.end * row_bytes)
                    }
                    _ => {
                        put_rows(out, columns.format, &rows.gradients, columns.dim, &places);
                        out.split().freeze()
                    }
                };
                Body::Rows(v1::RowGradients { keys, gradients })
            }
            What::Gradients(tensor) => Body::Gradients(tensor.blocks_on(shard, out)?),
            What::Values(tensor) => Body::Values(tensor.blocks_on(shard, out)?),
        };
        Some(v1::Update { variable: self.variable.0, body: Some(body) })
    }
}

impl Tensor<'_> {
    fn blocks_on(&self, shard: ShardId, out: &mut BytesMut) -> Option<v1::DenseBlocks> {
        let blocks = self.layout.blocks_on(shard);
        if blocks.is_empty() {
            return None;
        }
        let ranges = blocks.iter().map(|&block| self.layout.range(block));
        let values = match &self.whole {
            Some(whole) => ranges
                .map(|range| whole.slice(range.start * FLOAT_BYTES..range.end * FLOAT_BYTES))
                .collect(),
            None => {
                ranges.for_each(|range| put_floats(out, &self.floats[range]));
                out.split().freeze().into()
            }
        };
        Some(v1::DenseBlocks { blocks: blocks.to_vec(), values })
    }
}

fn check_part(shard: ShardId, bytes: usize) -> Result<(), Error> {
    if bytes > PART_BYTES_MAX {
        let problem = format!(
            "{bytes} bytes for shard {shard}, at most {PART_BYTES_MAX} fit into a message: push less at once or give the job more shards"
        );
        return Err(Error::invalid("gradients", problem));
    }
    Ok(())
}

/// What is to be known of a table to move its rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Columns {
    pub(crate) dim: usize,
    pub(crate) arrangement: Arrangement,
    pub(crate) format: RowFormat,
}

/// A table of the job; names what is wrong otherwise.
pub(crate) fn table(view: &JobView, id: VariableId) -> Result<Columns, Error> {
    let variable = view.variable(id);
    let variable = variable.ok_or_else(|| unknown(id))?;
    match &variable.spec.shape {
        Shape::Table(table) => Ok(Columns {
            dim: table.dim as usize,
            arrangement: Arrangement {
                salt: variable.spec.routing_salt(),
                shards: view.spec.shards,
            },
            format: table.row_format,
        }),
        Shape::Dense(_) => {
            let problem = format!("{:?} is dense, not a table", variable.spec.name);
            Err(Error::invalid("variable", problem))
        }
    }
}

pub(crate) fn unknown(id: VariableId) -> Error {
    Error::invalid("variable", format!("the job has no variable {id}"))
}

/// Names a tensor whose length does not fit.
pub(crate) fn check_floats(field: &'static str, has: usize, needs: usize) -> Result<(), Error> {
    if has == needs {
        return Ok(());
    }
    Err(Error::invalid(field, format!("has {has} floats, {needs} are needed")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::floats::SharedFloats;
    use crate::state::tests::view;
    use downpour_core::init::Init;
    use downpour_core::mix::salt;
    use downpour_core::optimizer::{OptimizerSpec, Sgd};
    use downpour_core::routing::shard_of;
    use downpour_core::spec::{DenseSpec, TableSpec, Variable, VariableSpec, dense_blocks_on};
    use downpour_core::tensor_bytes::floats;
    use downpour_proto::tensor::Keys;
    use downpour_proto::validate;
    use proptest::prelude::*;

    const TENSOR: usize = 3200;
    /// Floats of a block: large enough to be sent from where it is.
    const BLOCK: usize = 512;

    /// Variable 1 is a table of 2 floats a row, variable 2 a tensor, variable 3 as 1.
    fn job() -> JobView {
        let table = || Shape::Table(TableSpec::new(2, Init::Zeros, "t"));
        let dense =
            Shape::Dense(DenseSpec { shape: vec![TENSOR as u64], block_floats: BLOCK as u32 });
        let shapes = [("one", table()), ("net", dense), ("two", table())];
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        let variables = (1..).map(VariableId).zip(shapes).map(|(id, (name, shape))| Variable {
            id,
            spec: VariableSpec { name: name.into(), optimizer, shape },
        });
        JobView { variables: variables.collect(), ..view(1) }
    }

    proptest! {
        #[test]
        fn every_gradient_arrives_once_on_its_shard(
            keys: std::collections::BTreeSet<u64>, first_values: bool, group_bytes in 0usize..1000, shared: bool,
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
            if first_values {
                std::mem::swap(&mut batch.dense, &mut batch.values);
            }
            let encoder = Encoder::new(&batch, &job, &Layouts::default()).unwrap();
            let (mut left, mut buffers, mut parts) = (encoder.shards(), Buffers::default(), Vec::new());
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
                            let values = sent.values.clone().into_whole();
                            let is_values = matches!(update.body, Some(Body::Values(_)));
                            prop_assert_eq!(is_values, first_values);
                            let own = dense_blocks_on(&job.variables[1].spec, part.shard, 2);
                            prop_assert_eq!(&sent.blocks, &own);
                            let wanted = own.iter().flat_map(|&block| {
                                let start = block as usize * BLOCK;
                                tensor[start..(start + BLOCK).min(TENSOR)].iter().copied()
                            });
                            prop_assert!(floats(&values).eq(wanted));
                            blocks += own.len();
                        }
                        Body::Contribution(_) => prop_assert!(false, "nobody asked for one"),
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
    fn a_part_that_does_not_fit_into_a_message_is_refused_with_advice() {
        assert!(check_part(ShardId(0), PART_BYTES_MAX).is_ok());
        let error = check_part(ShardId(0), PART_BYTES_MAX + 1).unwrap_err();
        assert!(error.to_string().contains("more shards"));
    }
}
