//! Joins the gradients of several tables into one update per shard (docs/internals/protocol.md
//! 2.20).

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::PushRate;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::frame::scattered::Scattered;
use downpour_proto::frame::vectored::OWN_BUFFER_BYTES;
use downpour_proto::pack::{TABLE_BYTES, put_table};
use downpour_proto::tensor::{KEY_BYTES, RowSelection, put_keys_at, put_rows};
use downpour_proto::v1;

use crate::layout::partition::{Partition, prefetch_start};
use crate::push::RowGradients;

/// What the tables of a pack have in common.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct RowFormat {
    pub(super) dim: usize,
    pub(super) encoding: Encoding,
    pub(super) rate: PushRate,
    /// Set if the rows have [summaries](crate::PushBatch::summaries).
    pub(super) missed_steps: Option<u32>,
    pub(super) is_in_round: bool,
}

/// The gradients of one or more tables with the same format.
#[derive(Debug)]
pub(super) struct Pack<'a> {
    pub(super) format: RowFormat,
    tables: Vec<Table<'a>>,
}

#[derive(Debug)]
struct Table<'a> {
    rows: RowGradients<'a>,
    /// Empty unless the format has `missed_steps`.
    summaries: &'a [f32],
    partition: Partition,
    /// The gradients in wire format, if each shard's rows can be sent without copying.
    zero_copy: Option<Bytes>,
    /// Whether a shard that has none of the rows gets an empty list.
    is_everywhere: bool,
}

/// The size of a pack's update to one shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PackSize {
    /// The number of tables that the shard gets.
    pub(super) tables: usize,
    /// An upper bound on the bytes of the tensors.
    pub(super) bytes: usize,
    /// The part of `bytes` that is sent without copying.
    pub(super) shared_bytes: usize,
}

impl<'a> Pack<'a> {
    /// Returns the one of `packs` that has this format, after adding it if there is none.
    pub(super) fn with_format(packs: &mut Vec<Self>, format: RowFormat) -> &mut Self {
        let at = packs.iter().position(|pack| pack.format == format).unwrap_or(packs.len());
        if at == packs.len() {
            packs.push(Pack { format, tables: Vec::new() });
        }
        &mut packs[at]
    }

    /// Adds a table whose tensors match its keys and the format.
    pub(super) fn add(
        &mut self,
        rows: RowGradients<'a>,
        summaries: Option<&'a [f32]>,
        partition: Partition,
        is_everywhere: bool,
    ) {
        let is_wire_format = partition.arranged() && !self.format.encoding.is_compressed();
        let zero_copy = rows.gradients.bytes().filter(|_| is_wire_format);
        let summaries = summaries.unwrap_or_default();
        self.tables.push(Table { rows, summaries, partition, zero_copy, is_everywhere });
    }

    /// Returns the table that was added first.
    pub(super) fn first_table(&self) -> VariableId {
        self.tables[0].rows.variable
    }

    pub(super) fn size(&self, shard: ShardId) -> PackSize {
        let row_bytes = self.format.encoding.row_bytes(self.format.dim);
        let summary_bytes = self.format.missed_steps.map_or(0, |_| FLOAT_BYTES);
        let mut size = PackSize::default();
        for (table, positions) in self.lists(shard) {
            size.tables += 1;
            size.bytes += TABLE_BYTES + positions.len() * (KEY_BYTES + row_bytes + summary_bytes);
            if table.shared(&positions, row_bytes).is_some() {
                size.shared_bytes += positions.len() * row_bytes;
            }
        }
        size
    }

    /// Encodes the rows of `shard` with memory from the empty `out`. Returns `None` if it has none.
    pub(super) fn update(&self, shard: ShardId, out: &mut BytesMut) -> Option<v1::Update> {
        let RowFormat { dim, encoding, rate, missed_steps, .. } = self.format;
        let mut lists = Vec::with_capacity(self.tables.len());
        lists.extend(self.lists(shard));
        let ((first, first_positions), more) = lists.split_first()?;
        for (table, positions) in &lists {
            prefetch_start(table.rows.keys, 1, positions);
            if table.shared(positions, encoding.row_bytes(dim)).is_none() {
                prefetch_start(&table.rows.gradients, dim, positions);
            }
        }
        let mut start = first_positions.len();
        for (table, positions) in more {
            put_table(out, table.rows.variable, start);
            start += positions.len();
        }
        let mut update = v1::Update {
            variable: first.rows.variable.0,
            more_tables: out.split().freeze(),
            compressed: encoding.is_compressed(),
            ..Default::default()
        };
        update.set_rate(rate);

        for (table, positions) in &lists {
            put_keys_at(out, table.rows.keys, positions);
        }
        let keys = out.split().freeze();

        let mut gradients = Scattered::default();
        for (table, positions) in &lists {
            let Some((all, range)) = table.shared(positions, encoding.row_bytes(dim)) else {
                put_rows(out, encoding, &table.rows.gradients, dim, positions);
                continue;
            };
            if !out.is_empty() {
                gradients.push(out.split().freeze());
            }
            gradients.push(all.slice(range));
        }
        gradients.push(out.split().freeze());
        update.body = Some(v1::update::Body::Rows(v1::RowGradients { keys, gradients }));

        if let Some(missed_steps) = missed_steps {
            for (table, positions) in &lists {
                put_rows(out, Encoding::Exact, table.summaries, 1, positions);
            }
            update.summaries = out.split().freeze();
            update.missed_steps = missed_steps;
        }
        Some(update)
    }

    /// Iterates over the tables that `shard` gets, each with the positions of its rows there.
    fn lists(&self, shard: ShardId) -> impl Iterator<Item = (&Table<'a>, RowSelection<'_>)> {
        let lists = self.tables.iter().map(move |table| (table, table.partition.on(shard)));
        lists.filter(|(table, positions)| table.is_everywhere || !positions.is_empty())
    }
}

impl Table<'_> {
    /// Returns the caller's buffer and the bytes in it that hold some rows, if they are worth a
    /// buffer of their own. Fewer would be copied later anyway.
    fn shared(
        &self,
        positions: &RowSelection<'_>,
        row_bytes: usize,
    ) -> Option<(&Bytes, Range<usize>)> {
        let RowSelection::Range(rows) = positions else { return None };
        let bytes = rows.start * row_bytes..rows.end * row_bytes;
        let all = self.zero_copy.as_ref().filter(|_| bytes.len() >= OWN_BUFFER_BYTES)?;
        Some((all, bytes))
    }
}
