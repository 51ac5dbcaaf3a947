//! The pure half of a pull: groups the work into per-server messages, and copies responses to their
//! destination.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::BytesMut;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_proto::pack::{TABLE_BYTES, put_table};
use downpour_proto::tensor::{KEY_BYTES, RowSelection, get_rows, put_keys_at};
use downpour_proto::v1;

use super::TableRows;
use super::state::{OptimizerState, StatePiece};
use crate::Error;
use crate::control::state::Route;
use crate::layout::dense::DenseCache;
use crate::layout::partition::{ArrangedKeys, Partition, prefetch_start};
use crate::push::encode::{TableLayout, check_floats, table};
use crate::transport::servers::Lanes;

/// A piece of one pack of tables or of one dense variable to read from one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Work {
    shard: ShardId,
    target: Target,
    reply_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// The range `start..end` of the keys that the plan's pack at index `pack` has on the shard.
    Rows { pack: usize, start: usize, end: usize },
    /// Piece `at` of the cached tensor at index `tensor`.
    Dense { tensor: usize, at: usize },
    /// No values, but only what the shard has counted.
    Counts,
}

impl Work {
    /// Returns an item that reads no values from `shard`.
    pub(crate) fn counts(shard: ShardId) -> Work {
        Work { shard, target: Target::Counts, reply_bytes: 0 }
    }

    /// Makes sure that a pull reads shard 0.
    pub(crate) fn add_progress(work: &mut Vec<Work>) {
        if work.iter().all(|item| item.shard != CLOCK_SHARD) {
            work.push(Work::counts(CLOCK_SHARD));
        }
    }

    /// Returns the size of the values that all of `work` asks for.
    pub(crate) fn reply_bytes(work: &[Work]) -> usize {
        work.iter().map(|item| item.reply_bytes).sum()
    }

    /// Returns the index of the pack and the range of the shard's keys, if the item reads rows.
    fn rows(&self) -> Option<(usize, Range<usize>)> {
        match self.target {
            Target::Rows { pack, start, end } => Some((pack, start..end)),
            Target::Dense { .. } | Target::Counts => None,
        }
    }

    /// Returns true if both items read the same pack or variable from the same shard.
    fn same_variable(&self, other: &Work) -> bool {
        let variable = |work: &Work| match work.target {
            Target::Rows { pack, .. } => Some((false, pack)),
            Target::Dense { tensor, .. } => Some((true, tensor)),
            Target::Counts => None,
        };
        self.shard == other.shard && variable(self) == variable(other)
    }
}

/// One request to one server, whose response is about `message_bytes` long.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) server: ServerRef,
    /// The lane of all shards in this message.
    pub(crate) lane: u32,
    pub(crate) parts: Vec<Part>,
    reply_bytes: usize,
}

impl Message {
    /// Adds as much of one shard's work as fits, and returns the rest. An empty message always
    /// accepts at least one item.
    fn add<'a>(&mut self, epoch: PrimaryEpoch, work: &'a [Work], bytes_max: usize) -> &'a [Work] {
        let mut count = 0;
        for item in work {
            let first = count == 0 && self.parts.is_empty();
            // A variable may appear only once in a part.
            let again = work[..count].last().is_some_and(|last| last.same_variable(item));
            if again || !first && self.reply_bytes + item.reply_bytes > bytes_max {
                break;
            }
            self.reply_bytes += item.reply_bytes;
            count += 1;
        }
        let (own, rest) = work.split_at(count);
        if let Some(&Work { shard, .. }) = own.first() {
            self.parts.push(Part { shard, epoch, work: own.to_vec() });
        }
        rest
    }
}

/// The work that a message requests from one shard.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) shard: ShardId,
    pub(crate) epoch: PrimaryEpoch,
    pub(crate) work: Vec<Work>,
}

impl Part {
    /// Returns the work that reads variables.
    fn reads(&self) -> &[Work] {
        &self.work[..self.work.partition_point(|work| work.target != Target::Counts)]
    }
}

/// The keys of a pull, partitioned by shard.
#[derive(Debug)]
pub(crate) struct Plan {
    packs: Vec<Pack>,
}

/// The tables of one dimension and encoding, by their IDs.
#[derive(Debug)]
struct Pack {
    dim: usize,
    encoding: Encoding,
    tables: Vec<Table>,
}

#[derive(Debug)]
struct Table {
    /// The table's index in the caller's list.
    index: usize,
    variable: VariableId,
    partition: Partition,
}

impl Pack {
    /// Returns the tables that have any of the pack's `keys` on `shard`, each with the positions of
    /// those in the caller's list.
    fn lists(&self, shard: ShardId, keys: Range<usize>) -> Vec<(&Table, RowSelection<'_>)> {
        let mut lists = Vec::with_capacity(self.tables.len().min(keys.len()));
        let mut end = 0;
        for table in &self.tables {
            let positions = table.partition.on(shard);
            let start = end;
            end += positions.len();
            let own = keys.start.max(start)..keys.end.min(end);
            if !own.is_empty() {
                lists.push((table, positions.part(own.start - start..own.end - start)));
            }
        }
        lists
    }

    fn request_bytes(&self, keys: &Range<usize>) -> usize {
        self.tables.len().min(keys.len()) * TABLE_BYTES + keys.len() * KEY_BYTES
    }

    /// Encodes the request for some keys on `shard`, with memory from the empty `out`.
    fn request(
        &self,
        (shard, keys): (ShardId, Range<usize>),
        tables: &[TableRows<'_>],
        out: &mut BytesMut,
    ) -> v1::PullRows {
        let compressed = self.encoding.is_compressed();
        let mut wire = v1::PullRows { compressed, ..Default::default() };
        out.reserve(self.request_bytes(&keys));
        let mut key_bytes = out.split_off(self.tables.len().min(keys.len()) * TABLE_BYTES);
        let lists = self.lists(shard, keys);
        for (table, positions) in &lists {
            prefetch_start(tables[table.index].keys, 1, positions);
        }
        for (table, positions) in lists {
            match key_bytes.len() / KEY_BYTES {
                0 => wire.variable = table.variable.0,
                start => put_table(out, table.variable, start),
            }
            put_keys_at(&mut key_bytes, tables[table.index].keys, &positions);
        }
        wire.keys = key_bytes.split().freeze();
        wire.more_tables = std::mem::replace(out, key_bytes).freeze();
        wire
    }
}

impl Plan {
    /// Validates the caller's tables against the job's variables, and returns the plan with all its
    /// work items.
    pub(crate) fn new(
        view: &JobView,
        tables: &[TableRows<'_>],
        dense: Option<&DenseCache>,
        compresses: bool,
        arranged: Option<&ArrangedKeys>,
        message_bytes: usize,
    ) -> Result<(Self, Vec<Work>), Error> {
        let mut order: Vec<usize> = (0..tables.len()).collect();
        order.sort_unstable_by_key(|&index| tables[index].variable);
        let variable = |index: usize| tables[index].variable;
        if let Some(pair) = order.windows(2).find(|pair| variable(pair[0]) == variable(pair[1])) {
            let problem = format!("table {} appears twice in one pull", variable(pair[0]));
            return Err(Error::invalid("variable", problem));
        }
        let mut packs = BTreeMap::new();
        for index in order {
            let TableRows { variable, keys, values } = &tables[index];
            let TableLayout { dim, arrangement } = table(view, *variable)?;
            let encoding = Encoding::Weights.when(compresses && view.is_compressible(*variable));
            check_floats("values", values.len(), keys.len() * dim)?;
            let partition = Partition::among(arranged, keys, arrangement)?;
            let pack = packs.entry((dim, encoding.is_compressed()));
            let pack = pack.or_insert_with(|| Pack { dim, encoding, tables: Vec::new() });
            pack.tables.push(Table { index, variable: *variable, partition });
        }
        let plan = Plan { packs: packs.into_values().collect() };
        let mut work = Vec::with_capacity(plan.packs.len() * view.spec.shards as usize);
        // Generate the work in message order, so that sorting it later is cheap.
        for shard in (0..view.spec.shards).map(ShardId) {
            for (at, pack) in plan.packs.iter().enumerate() {
                let count = pack.tables.iter().map(|table| table.partition.on(shard).len()).sum();
                let row_bytes = pack.encoding.row_bytes(pack.dim);
                let rows_max = (message_bytes / row_bytes).max(1);
                for start in (0..count).step_by(rows_max) {
                    let end = (start + rows_max).min(count);
                    let target = Target::Rows { pack: at, start, end };
                    work.push(Work { shard, target, reply_bytes: (end - start) * row_bytes });
                }
            }
        }
        for (tensor, cached) in dense.iter().flat_map(|dense| dense.tensors.iter().enumerate()) {
            for (at, piece) in cached.pieces.iter().enumerate() {
                let (shard, blocks) = cached.blocks(piece);
                let reply_bytes = cached.layout.bytes_of(blocks, cached.encoding);
                work.push(Work { shard, target: Target::Dense { tensor, at }, reply_bytes });
            }
        }
        Ok((plan, work))
    }

    /// Groups work into messages. Items whose shard has no primary remain in `work`.
    pub(crate) fn messages(
        work: &mut Vec<Work>,
        message_bytes: usize,
        lanes: Lanes,
        route: impl Fn(ShardId) -> Route,
    ) -> Vec<Message> {
        let mut all = std::mem::take(work);
        // Requests need this order: by shard, the tables pack by pack, and then the dense variables
        // by id. Only the stable sort exploits long sorted runs.
        all.sort();
        let mut open: BTreeMap<(ServerRef, u32), Message> = BTreeMap::new();
        let mut full = Vec::new();
        for mut items in all.chunk_by(|one, next| one.shard == next.shard) {
            let shard = items[0].shard;
            let Route { epoch, primary } = route(shard);
            let Some(server) = primary else {
                work.extend_from_slice(items);
                continue;
            };
            let lane = lanes.of(shard);
            let empty = || Message { server, lane, parts: Vec::new(), reply_bytes: 0 };
            let message = open.entry((server, lane)).or_insert_with(empty);
            items = message.add(epoch, items, message_bytes);
            while !items.is_empty() {
                full.push(std::mem::replace(message, empty()));
                items = message.add(epoch, items, message_bytes);
            }
        }
        full.extend(open.into_values());
        full
    }

    /// Splits the work of a part into its packs with their keys, and the rest, which reads dense
    /// variables.
    fn packs<'a>(
        &'a self,
        part: &'a Part,
    ) -> (impl Iterator<Item = (&'a Pack, Range<usize>)> + Clone, &'a [Work]) {
        let count = part.work.partition_point(|work| work.rows().is_some());
        let (rows, dense) = part.reads().split_at(count);
        (rows.iter().filter_map(Work::rows).map(|(pack, keys)| (&self.packs[pack], keys)), dense)
    }

    /// Builds the wire request for a message.
    pub(crate) fn request(
        &self,
        job: JobId,
        message: &Message,
        tables: &[TableRows<'_>],
        dense: Option<&DenseCache>,
    ) -> v1::PullRequest {
        let packs = message.parts.iter().flat_map(|part| self.packs(part).0);
        let bytes = packs.map(|(pack, keys)| pack.request_bytes(&keys)).sum();
        let mut out = BytesMut::with_capacity(bytes);
        let parts = message.parts.iter().map(|part| {
            let mut wire =
                v1::PullPart { shard: part.shard.0, epoch: part.epoch.0, ..Default::default() };
            let (packs, dense_work) = self.packs(part);
            wire.rows.extend(
                packs.map(|(pack, keys)| pack.request((part.shard, keys), tables, &mut out)),
            );
            for work in dense_work {
                if let (Target::Dense { tensor, at }, Some(dense)) = (work.target, dense) {
                    let tensor = &dense.tensors[tensor];
                    let piece = &tensor.pieces[at];
                    let (_, blocks) = tensor.blocks(piece);
                    wire.dense.push(v1::PullDense {
                        variable: tensor.layout.variable.0,
                        have_lsn: piece.have.0,
                        compressed: tensor.encoding.is_compressed(),
                        first_block: blocks[0],
                        end_block: blocks[blocks.len() - 1] + 1,
                    });
                }
            }
            wire
        });
        v1::PullRequest {
            job: job.0,
            incarnation: message.server.incarnation.0,
            parts: parts.collect(),
            ..Default::default()
        }
    }

    /// Returns the marks with which a part asks for the `wanted` optimizer state.
    pub(crate) fn marks(
        &self,
        part: &Part,
        dense: Option<&DenseCache>,
        wanted: &OptimizerState,
    ) -> Vec<u8> {
        let lengths = part.work.iter().map(|work| work.rows().map_or(1, |(_, range)| range.len()));
        let mut marks = Vec::with_capacity(lengths.sum());
        for work in &part.work {
            match work.target {
                Target::Rows { pack, start, end } => {
                    for (table, positions) in self.packs[pack].lists(part.shard, start..end) {
                        let len = marks.len() + positions.len();
                        if let Some(state) = wanted.variables.get(&table.variable)
                            && let RowSelection::Range(positions) = positions
                        {
                            marks.extend(state.marks(positions));
                        }
                        marks.resize(len, 0);
                    }
                }
                Target::Dense { tensor, .. } => marks.extend(dense.map(|dense| {
                    u8::from(wanted.wants_slots(dense.tensors[tensor].layout.variable))
                })),
                Target::Counts => {}
            }
        }
        marks
    }

    /// Copies the optimizer state of one response part. Returns `None` if the server has declined,
    /// or if it has another optimizer by now.
    pub(crate) fn apply_state(
        &self,
        part: &Part,
        pulled: &v1::PulledPart,
        dense: Option<&DenseCache>,
        wanted: &mut OptimizerState,
    ) -> Option<()> {
        let reply = pulled.state.as_ref()?;
        let bytes = &mut &reply.floats[..];
        let mut steps = reply.steps.iter().copied();
        let piece = |entries, steps| StatePiece {
            shard: part.shard,
            entries,
            sequence: reply.sequence,
            steps,
        };
        let (packs, dense_work) = self.packs(part);
        for (table, positions) in packs.flat_map(|(pack, keys)| pack.lists(part.shard, keys)) {
            let steps = steps.next()?;
            let Some(state) = wanted.variables.get_mut(&table.variable) else { continue };
            let RowSelection::Range(positions) = positions else { return None };
            state.receive(piece(positions, steps), bytes)?;
        }
        for work in dense_work {
            let steps = steps.next()?;
            let Target::Dense { tensor, at } = work.target else { continue };
            let tensor = &dense?.tensors[tensor];
            let Some(state) = wanted.variables.get_mut(&tensor.layout.variable) else { continue };
            for &block in tensor.blocks(&tensor.pieces[at]).1 {
                state.receive(piece(block as usize..block as usize + 1, steps), bytes)?;
            }
        }
        (bytes.is_empty() && steps.next().is_none()).then_some(())
    }

    /// Copies the values of one response part into the caller's buffers and the dense cache.
    ///
    /// # Errors
    /// Fails if the response does not match the request.
    pub(crate) fn apply_part(
        &self,
        part: &Part,
        pulled: &v1::PulledPart,
        tables: &mut [TableRows<'_>],
        dense: Option<&mut DenseCache>,
    ) -> Result<(), String> {
        let (packs, dense_work) = self.packs(part);
        if (packs.clone().count(), dense_work.len()) != (pulled.rows.len(), pulled.dense.len()) {
            return Err("the number of packs or dense variables does not match the request".into());
        }
        for ((pack, keys), bytes) in packs.zip(&pulled.rows) {
            let lists = pack.lists(part.shard, keys);
            let mut read = 0;
            for (table, positions) in &lists {
                prefetch_start(tables[table.index].values, pack.dim, positions);
            }
            for (table, positions) in lists {
                let values = &mut *tables[table.index].values;
                let rest = &bytes[read..];
                read += get_rows("rows", rest, pack.encoding, pack.dim, &positions, values)
                    .map_err(|error| error.to_string())?;
            }
            if bytes.len() != read {
                return Err(format!("rows: has {} bytes, expected {read}", bytes.len()));
            }
        }
        let mut no_dense = DenseCache::new(Vec::new(), 0);
        let dense = dense.unwrap_or(&mut no_dense);
        for (work, pulled_dense) in dense_work.iter().zip(&pulled.dense) {
            if let Target::Dense { tensor, at } = work.target {
                let tensor = dense.tensors.get_mut(tensor).ok_or("no cache")?;
                tensor.update(at, Lsn(pulled.lsn), pulled_dense)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::{server, view};
    use crate::layout::dense::Layouts;
    use downpour_core::id::VariableId;
    use downpour_core::model::init::Init;
    use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
    use downpour_core::model::spec::{DenseSpec, Shape, TableSpec, Variable, VariableSpec};
    use downpour_proto::convert::validate;
    use downpour_proto::tensor::put_floats;
    use proptest::prelude::*;

    const MESSAGE_BYTES: usize = 1 << 20;
    const DIM: u32 = 40_000;
    const NET: VariableId = VariableId(3);

    /// Returns a job in which variables 1 and 2 are tables with 160 kB rows, and variable 3 is a
    /// tensor of 50 floats in blocks of 8.
    fn job(shards: u32) -> JobView {
        let table = || Shape::Table(TableSpec::new(DIM, Init::Zeros, "t"));
        let dense = Shape::Dense(DenseSpec { shape: vec![50], block_floats: 8, striped: false });
        let shapes = [("one", table()), ("two", table()), ("net", dense)];
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        let variables = (1..).map(VariableId).zip(shapes).map(|(id, (name, shape))| Variable {
            id,
            spec: VariableSpec { name: name.into(), optimizer, shape },
            history: Default::default(),
        });
        let mut view = view(1);
        view.spec.shards = shards;
        view.shards = (0..shards).map(|_| view.shards[0].clone()).collect();
        JobView { variables: variables.collect(), ..view }
    }

    fn cache(job: &JobView, message_bytes: usize) -> DenseCache {
        DenseCache::new(vec![Layouts::default().get(job, NET).unwrap()], message_bytes)
    }

    fn route(shard: ShardId) -> Route {
        let node = shard.0 % 3;
        Route { epoch: PrimaryEpoch(4), primary: (node != 0).then(|| server(node, node.into())) }
    }

    /// Returns the value that the fake server stores in a row.
    fn value(variable: u32, key: u64) -> f32 {
        variable as f32 * 1000.0 + key as f32
    }

    fn respond(part: &v1::PullPart, cache: &DenseCache) -> v1::PulledPart {
        let mut pulled = v1::PulledPart { lsn: 9, ..Default::default() };
        for rows in &part.rows {
            let mut out = BytesMut::new();
            for (table, keys) in rows.pack().lists() {
                for key in keys.iter() {
                    put_floats(&mut out, &vec![value(table.0, key); DIM as usize]);
                }
            }
            pulled.rows.push(out.freeze());
        }
        for wanted in &part.dense {
            let layout = &cache.tensors[0].layout;
            let own = layout.blocks_on(ShardId(part.shard)).iter().copied();
            let requested =
                own.filter(|block| (wanted.first_block..wanted.end_block).contains(block));
            let blocks: Vec<u32> = requested.collect();
            let mut out = BytesMut::new();
            for &block in &blocks {
                put_floats(&mut out, &vec![block as f32; layout.range(block).len()]);
            }
            let values = out.freeze();
            pulled.dense.push(v1::PulledDense { blocks, values: values.into(), uninitialized: 0 });
        }
        pulled
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn every_row_is_requested_once_and_copied_in_key_order(
            keys: [std::collections::BTreeSet<u8>; 2],
        ) {
            let job = job(7);
            let keys = keys.map(|keys| keys.into_iter().take(24).map(u64::from).collect::<Vec<_>>());
            let mut values = [0, 1].map(|at: usize| vec![f32::NAN; keys[at].len() * DIM as usize]);
            let [first, second] = &mut values;
            // Deliberately not in variable order.
            let mut tables = [
                TableRows { variable: VariableId(2), keys: &keys[1], values: second },
                TableRows { variable: VariableId(1), keys: &keys[0], values: first },
            ];
            let mut cache = cache(&job, MESSAGE_BYTES);
            let (plan, mut work) = Plan::new(&job, &tables, Some(&cache), false, None, MESSAGE_BYTES).unwrap();
            let mut messages = Plan::messages(&mut work, MESSAGE_BYTES, Lanes::new(2, 1), route);
            prop_assert!(work.iter().all(|work| work.shard.0.is_multiple_of(3)), "shards without a primary are deferred");
            let anywhere = |_| Route { epoch: PrimaryEpoch(5), primary: Some(server(9, 9)) };
            messages.extend(Plan::messages(&mut work, MESSAGE_BYTES, Lanes::new(2, 1), anywhere));
            prop_assert!(work.is_empty());
            for message in &messages {
                let request = plan.request(JobId(1), message, &tables, Some(&cache));
                prop_assert_eq!(validate::pull_request(&request), Ok(()));
                prop_assert!(message.reply_bytes <= MESSAGE_BYTES);
                for (part, wire) in message.parts.iter().zip(&request.parts) {
                    let pulled = respond(wire, &cache);
                    plan.apply_part(part, &pulled, &mut tables, Some(&mut cache)).unwrap();
                }
            }
            for (at, variable) in [0, 1].into_iter().zip(1..) {
                let wanted = keys[at].iter().map(|&key| value(variable, key));
                prop_assert!(values[at].chunks(DIM as usize).map(|row| row[0]).eq(wanted));
            }
            let wanted: Vec<f32> = (0..50).map(|at| (at / 8) as f32).collect();
            prop_assert_eq!(cache.values(NET).unwrap(), &wanted[..]);
        }
    }

    #[test]
    fn tables_of_one_dimension_are_requested_as_one_pack() {
        let mut job = job(1);
        for (variable, dim) in job.variables.iter_mut().zip([2, 1, 2]) {
            variable.spec.shape = Shape::Table(TableSpec::new(dim, Init::Zeros, "t"));
        }
        let mut values = [vec![0.0; 4], vec![0.0; 1], vec![0.0; 2]];
        let [first, second, third] = &mut values;
        let mut tables = [
            TableRows { variable: VariableId(1), keys: &[9, 8], values: first },
            TableRows { variable: VariableId(2), keys: &[7], values: second },
            TableRows { variable: VariableId(3), keys: &[6], values: third },
        ];
        let (plan, mut work) = Plan::new(&job, &tables, None, false, None, MESSAGE_BYTES).unwrap();
        let everywhere = |_| Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
        let message =
            Plan::messages(&mut work, MESSAGE_BYTES, Lanes::new(1, 1), everywhere).remove(0);
        let request = plan.request(JobId(1), &message, &tables, None);
        assert_eq!(validate::pull_request(&request), Ok(()));
        let starts = |rows: &v1::PullRows| {
            Vec::from_iter(rows.pack().starts().map(|(table, start)| (table.0, start)))
        };
        let packs = Vec::from_iter(request.parts[0].rows.iter().map(starts));
        assert_eq!(packs, [vec![(2, 0)], vec![(1, 0), (3, 2)]]);
        let tensor = |values: &[f32]| {
            let mut out = BytesMut::new();
            put_floats(&mut out, values);
            out.freeze()
        };
        let rows = vec![tensor(&[7.0]), tensor(&[8.0, 8.5, 9.0, 9.5, 6.0, 6.5])];
        let pulled = v1::PulledPart { rows, ..Default::default() };
        plan.apply_part(&message.parts[0], &pulled, &mut tables, None).unwrap();
        assert_eq!(values, [vec![9.0, 9.5, 8.0, 8.5], vec![7.0], vec![6.0, 6.5]]);
    }

    #[test]
    fn large_tensor_is_pulled_in_pieces_with_their_own_lsns() {
        let job = job(2);
        // A message fits two 32-byte blocks but not three. Also test a cache from a session with
        // smaller messages.
        for (piece_bytes, message_bytes) in [(95, 95), (32, 95)] {
            let mut cache = cache(&job, piece_bytes);
            let everywhere = |_| Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
            let mut requested = Vec::new();
            for pull in 1u64..=2 {
                let (plan, mut work) =
                    Plan::new(&job, &[], Some(&cache), false, None, message_bytes).unwrap();
                let messages =
                    Plan::messages(&mut work, message_bytes, Lanes::new(1, 1), everywhere);
                for (message, lsn) in messages.iter().zip(10 * pull..) {
                    let request = plan.request(JobId(1), message, &[], Some(&cache));
                    assert_eq!(validate::pull_request(&request), Ok(()));
                    assert!(message.reply_bytes <= message_bytes);
                    requested.push(request.parts[0].dense[0].have_lsn);
                    for (part, wire) in message.parts.iter().zip(&request.parts) {
                        let pulled = v1::PulledPart { lsn, ..respond(wire, &cache) };
                        plan.apply_part(part, &pulled, &mut [], Some(&mut cache)).unwrap();
                    }
                }
            }
            let (first, second) = requested.split_at(requested.len() / 2);
            assert!(first.len() > 2 && first.iter().all(|&have| have == 0), "{requested:?}");
            assert!(second.iter().copied().eq((10..).take(second.len())), "{requested:?}");
            let wanted: Vec<f32> = (0..50).map(|at| (at / 8) as f32).collect();
            assert_eq!((cache.values(NET), cache.uninitialized(NET)), (Some(&wanted[..]), Some(0)));
        }
    }

    #[test]
    fn mismatched_response_is_rejected_without_side_effects() {
        let job = job(1);
        let mut values = vec![7.0; DIM as usize];
        let mut tables = [TableRows { variable: VariableId(1), keys: &[1], values: &mut values }];
        let mut cache = cache(&job, MESSAGE_BYTES);
        let (plan, mut work) =
            Plan::new(&job, &tables, Some(&cache), false, None, MESSAGE_BYTES).unwrap();
        let everywhere = |_| Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
        let message =
            Plan::messages(&mut work, MESSAGE_BYTES, Lanes::new(2, 1), everywhere).remove(0);
        let request = plan.request(JobId(1), &message, &tables, Some(&cache));
        let good = respond(&request.parts[0], &cache);
        let mut rejected = |change: &dyn Fn(&mut v1::PulledPart)| {
            let mut bad = good.clone();
            change(&mut bad);
            let taken = plan.apply_part(&message.parts[0], &bad, &mut tables, Some(&mut cache));
            taken.expect_err("the response is invalid")
        };
        rejected(&|bad| bad.rows.clear());
        rejected(&|bad| bad.rows[0] = bad.rows[0].slice(4..));
        rejected(&|bad| bad.rows[0] = [&bad.rows[0][..], &[0]].concat().into());
        rejected(&|bad| bad.dense.push(v1::PulledDense::default()));
        rejected(&|bad| bad.dense[0].blocks.swap(0, 1));
        rejected(&|bad| bad.dense[0].blocks[6] = 99);
        rejected(&|bad| {
            bad.dense[0].values = bad.dense[0].values.clone().into_contiguous().slice(1..).into();
        });
        rejected(&|bad| bad.dense[0].uninitialized = 8);
        assert_eq!(cache.values(NET), Some(&[0.0; 50][..]));
    }
}
