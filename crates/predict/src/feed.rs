//! Computes the inputs of the dense network and of its ID graph from encoded rows.

use std::collections::BTreeSet;
use std::ops::Range;

use downpour_core::model::init::NormalSamples;
use downpour_features::drift::Lookups;
use downpour_features::pool::{Gather, JaggedIndices, PADDING_KEY, Spacing};
use downpour_features::{Encoded, Parallel, ParallelKind, Pooling, Schema};

use crate::fetch::FetchedRows;
use crate::ids::Refusal;
use crate::onnx::{Graph, Part, Pool, Source};
use crate::runtime::{Port, Values};
use crate::table::{Row, Table};

/// A feature that is used without pooling, and the number of positions that it fills.
type Slots = (usize, usize);

/// One input of the network, with names resolved to indices.
enum Plan {
    Rows(Vec<Lookup>),
    Numbers(Range<usize>),
    MissingNumbers,
    Keys(Vec<Slots>),
    Lengths(Vec<usize>),
    Parallel(Parallel),
}

struct Lookup {
    table: usize,
    features: Vec<usize>,
    combine: Combine,
    padding: Option<u64>,
    /// Whether the rows fill the last of their slots.
    pads_start: bool,
    /// The position in the input's row, in floats.
    start: usize,
}

#[derive(Clone, Copy)]
enum Combine {
    Pool {
        pooling: Pooling,
        weighted: bool,
    },
    Max,
    /// The rows of one feature side by side, in this many positions.
    Slots(usize),
}

/// How to compute all inputs of a model.
pub(crate) struct Feed {
    /// Each input's plan and number of values per sample, in the order of the ports.
    inputs: Vec<(Plan, usize)>,
    /// The number of features, including those that the model computes.
    features: usize,
    /// The value of each number when it is missing.
    defaults: Vec<f32>,
    /// The features that are used without pooling, or that had one key per row in training.
    slots: Vec<Slots>,
    /// For each feature, whether its padding comes before its keys.
    pads_start: Vec<bool>,
    /// For each feature, the working memory of one of its keys, apart from the network's input.
    key_bytes: Vec<usize>,
}

/// The inputs of one run that have been computed so far. Each is computed once for all stages.
pub(crate) struct Fetched {
    pub(crate) values: Vec<Option<Values>>,
    /// For each feature, the number of keys that were looked up, and of those without a row.
    pub(crate) counts: Vec<Lookups>,
    /// The rows of the tables that are not in memory.
    pub(crate) rows: FetchedRows,
}

/// Returns the names of the schema's features, followed by those that the model computes.
pub(crate) fn feature_names<'a>(
    schema: &'a Schema,
    graph: &'a Graph,
) -> impl Iterator<Item = &'a String> {
    let computed = graph.computed_features().map(|feature| &feature.name);
    schema.features().iter().map(|feature| &feature.name).chain(computed)
}

impl Feed {
    /// Resolves `ports`, or explains why they cannot be computed from the schema's columns.
    pub(crate) fn new(
        schema: &Schema,
        tables: &[Table],
        graph: &Graph,
        ports: &[Port],
        single_valued: &[String],
    ) -> Result<Self, String> {
        let defaults = schema.numbers().iter().map(|number| number.default).collect();
        let features = schema.features().iter().enumerate();
        let single = features.filter(|(_, feature)| single_valued.contains(&feature.name));
        let slots = single.map(|(index, _)| (index, 1)).collect();
        let names = feature_names(schema, graph);
        let pads_start = Vec::from_iter(names.map(|name| graph.padded_at_start.contains(name)));
        let features = pads_start.len();
        let key_bytes = vec![0; features];
        let mut feed =
            Self { inputs: Vec::new(), features, defaults, slots, pads_start, key_bytes };
        for Port { name, width, .. } in ports {
            let input = graph.inputs.iter().find(|input| input.name == *name);
            let plan = feed.plan(
                schema,
                tables,
                graph,
                input.map_or(&Source::Argument, |input| &input.source),
            );
            match plan.map_err(|problem| format!("the model's input {name:?} {problem}"))? {
                (plan, filled) if filled == *width => feed.inputs.push((plan, filled)),
                (_, filled) => {
                    return Err(format!(
                        "the model's input {name:?} has {width} values per row, but the schema \
                         gives {filled}"
                    ));
                }
            }
        }
        for (feature, table) in feed.lookups() {
            let is_pooled = feed.slots.iter().all(|&(own, _)| own != feature);
            let row = if is_pooled { tables[table].dim * size_of::<f32>() } else { 0 };
            feed.key_bytes[feature] += row + size_of::<(Row, usize)>();
        }
        Ok(feed)
    }

    pub(crate) fn key_bytes(&self) -> &[usize] {
        &self.key_bytes
    }

    fn plan(
        &mut self,
        schema: &Schema,
        tables: &[Table],
        graph: &Graph,
        source: &Source,
    ) -> Result<(Plan, usize), String> {
        const COMPUTED: &str = "is not a column of the data; export a model that reads only the \
            features and numbers of a Batch, or run dense.onnx yourself";
        // Computed features can only be looked up.
        let is_lookup = matches!(source, Source::Rows { .. });
        let known = if is_lookup { usize::MAX } else { schema.features().len() };
        let find = |names: &[String]| -> Result<Vec<usize>, String> {
            let index = |name: &String| {
                feature_names(schema, graph).take(known).position(|own| own == name)
            };
            let index = |name| index(name).ok_or_else(|| format!("uses no feature {name:?}"));
            names.iter().map(index).collect()
        };
        let mut slots = |index: usize| {
            let Some(feature) = schema.features().get(index) else {
                let computed = graph.computed_features().nth(index - schema.features().len());
                return (index, computed.map_or(0, |feature| feature.length));
            };
            let complete = graph.ids.as_ref().and_then(|ids| ids.complete.get(&feature.name));
            let padded = feature.max_len.filter(|_| feature.pooling == Pooling::Padded);
            let slots = (index, complete.copied().unwrap_or_else(|| padded.unwrap_or(1) as usize));
            self.slots.push(slots);
            slots
        };
        let parts = match source {
            Source::Argument => return Err(COMPUTED.into()),
            Source::Numbers { range } => {
                let [start, end] = range.unwrap_or([0, schema.numbers().len()]);
                let numbers = schema.numbers().get(start..end).ok_or("uses unknown numbers")?;
                return Ok((Plan::Numbers(start..end), numbers.len()));
            }
            Source::MissingNumbers => return Ok((Plan::MissingNumbers, schema.numbers().len())),
            Source::Keys { features } => {
                let slots = Vec::from_iter(find(features)?.into_iter().map(slots));
                let width = slots.iter().map(|(_, length)| length).sum();
                return Ok((Plan::Keys(slots), width));
            }
            Source::Lengths { features } => {
                return Ok((Plan::Lengths(find(features)?), features.len()));
            }
            Source::Parallel { features } => {
                let mut inputs =
                    schema.parallel().iter().filter(|own| own.kind != ParallelKind::Label);
                let found = inputs.find(|own| features.first() == Some(&own.name));
                let found = found.ok_or_else(|| format!("uses no parallel column {features:?}"))?;
                return Ok((Plan::Parallel(found.clone()), found.span.len()));
            }
            Source::Rows { parts } => parts,
        };
        let is_used = |index: usize| {
            schema.features().get(index).is_none_or(|feature| schema.uses_feature(&feature.name))
        };
        let mut lookups = Vec::new();
        let mut start = 0;
        for Part { table, features, pool, weighted, padding } in parts {
            let features =
                find(features.as_ref().filter(|names| !names.is_empty()).ok_or(COMPUTED)?)?;
            let found = tables.iter().position(|candidate| candidate.name == *table);
            let table = found.ok_or_else(|| format!("uses no table {table:?}"))?;
            let mut add = |features: Vec<usize>, combine, rows: usize| {
                // The rows of an unused feature stay zeros.
                if features.iter().copied().any(is_used) {
                    let pads_start =
                        matches!(combine, Combine::Slots(_)) && self.pads_start[features[0]];
                    let padding = *padding;
                    lookups.push(Lookup { table, features, combine, padding, pads_start, start });
                }
                start += rows * tables[table].dim;
            };
            let pooled = |pooling| Combine::Pool { pooling, weighted: *weighted };
            let combine = match pool {
                Pool::Feature => Combine::Pool {
                    pooling: schema.features().get(features[0]).ok_or(COMPUTED)?.pooling,
                    weighted: true,
                },
                Pool::Sum => pooled(Pooling::Sum),
                Pool::Mean => pooled(Pooling::Mean),
                Pool::Sqrtn => pooled(Pooling::Sqrtn),
                Pool::Max => Combine::Max,
                Pool::None => {
                    for (feature, length) in features.into_iter().map(&mut slots) {
                        add(vec![feature], Combine::Slots(length), length);
                    }
                    continue;
                }
            };
            add(features, combine, 1);
        }
        Ok((Plan::Rows(lookups), start))
    }

    /// Returns each (feature, table) that the model reads.
    pub(crate) fn lookups(&self) -> BTreeSet<(usize, usize)> {
        self.lookups_of(0..self.inputs.len())
    }

    /// Returns each (feature, table) that these inputs read.
    pub(crate) fn lookups_of(
        &self,
        inputs: impl Iterator<Item = usize>,
    ) -> BTreeSet<(usize, usize)> {
        let lookups = inputs.flat_map(|input| match &self.inputs[input].0 {
            Plan::Rows(lookups) => lookups.as_slice(),
            _ => &[],
        });
        lookups
            .flat_map(|lookup| lookup.features.iter().map(|&feature| (feature, lookup.table)))
            .collect()
    }

    /// Returns the features whose keys the network takes as integers.
    pub(crate) fn key_inputs(&self) -> impl Iterator<Item = usize> {
        let slots = self.inputs.iter().flat_map(|(plan, _)| match plan {
            Plan::Keys(slots) => slots.as_slice(),
            _ => &[],
        });
        slots.map(|&(feature, _)| feature)
    }

    /// Returns the first value that has more keys than the network has positions for.
    pub(crate) fn overflow(&self, schema: &Schema, batch: &Encoded) -> Option<Refusal> {
        self.slots.iter().find_map(|&(feature, length)| {
            let mut rows = 0..batch.rows();
            let row = rows.find(|&row| batch.features[feature].row(row).len() > length)?;
            let reason =
                "the model takes one value here, but the row has a list; send one row per value";
            Some((schema.features()[feature].name.clone(), row, reason.into()))
        })
    }

    /// Returns for each input whether it reads only the marked `features` and `numbers`.
    pub(crate) fn shared_inputs(&self, features: &[bool], numbers: &[bool]) -> Vec<bool> {
        let is_shared = |(plan, _): &(Plan, usize)| match plan {
            Plan::Rows(lookups) => lookups.iter().all(|lookup| lookup.is_shared(features)),
            Plan::Numbers(range) => !numbers[range.clone()].contains(&false),
            Plan::MissingNumbers => !numbers.contains(&false),
            Plan::Keys(slots) => slots.iter().all(|&(feature, _)| features[feature]),
            Plan::Parallel(parallel) => features[parallel.history],
            Plan::Lengths(own) => own.iter().all(|&feature| features[feature]),
        };
        self.inputs.iter().map(is_shared).collect()
    }

    /// Starts a run.
    pub(crate) fn start(&self) -> Fetched {
        Fetched {
            values: vec![None; self.inputs.len()],
            counts: vec![(0, 0); self.features],
            rows: FetchedRows::default(),
        }
    }

    /// Computes those of `inputs` that `fetched` lacks, for the rows of all `batches`.
    pub(crate) fn compute(
        &self,
        inputs: impl Iterator<Item = usize>,
        tables: &[Table],
        batches: &[&Encoded],
        fetched: &mut Fetched,
    ) {
        let missing = Vec::from_iter(inputs.filter(|&input| fetched.values[input].is_none()));
        let Fetched { rows, counts, .. } = fetched;
        let found = self.select(missing.iter().copied(), &[], tables, rows, batches, counts);
        for (input, values) in missing.into_iter().zip(found) {
            fetched.values[input] = Some(values);
        }
    }

    /// Computes `inputs` for the rows of all `batches`, and sets `counts` for the features that
    /// they read. `shared` marks the features that are equal in all rows.
    pub(crate) fn select(
        &self,
        inputs: impl Iterator<Item = usize>,
        shared: &[bool],
        tables: &[Table],
        fetched: &FetchedRows,
        batches: &[&Encoded],
        counts: &mut [Lookups],
    ) -> Vec<Values> {
        let rows =
            || batches.iter().flat_map(|&batch| (0..batch.rows()).map(move |row| (batch, row)));
        let count = batches.iter().map(|batch| batch.rows()).sum::<usize>();
        let numbers = self.defaults.len();
        let mut scratch = Scratch::default();
        let values = |(plan, width): &(Plan, usize)| match plan {
            Plan::Rows(lookups) => {
                let mut look_up = |lookup: &Lookup, out: &mut [f32], copies: u64| {
                    let rows = rows().take(out.len() / width);
                    let table = &tables[lookup.table];
                    let out = &mut out[lookup.start..];
                    let slots = lookup.slots(batches);
                    let layout = slots.map(|slots| (slots, *width));
                    scratch.find(lookup, table, fetched, rows, layout, counts);
                    if slots.is_some() {
                        scratch.read(table, out);
                    } else {
                        scratch.pool(lookup.combine, table, out, *width);
                    }
                    for &feature in &lookup.features {
                        let (keys, unseen) = counts[feature];
                        counts[feature] = (keys * copies, unseen * copies);
                    }
                };
                let mut first = vec![0.0; *width];
                for lookup in lookups.iter().filter(|lookup| lookup.is_shared(shared)) {
                    look_up(lookup, &mut first, count as u64);
                }
                let mut out = first.repeat(count);
                for lookup in lookups.iter().filter(|lookup| !lookup.is_shared(shared)) {
                    look_up(lookup, &mut out, 1);
                }
                Values::Floats(out)
            }
            Plan::Numbers(range) => {
                let mut out = Vec::with_capacity(count * width);
                for (batch, row) in rows() {
                    let given = batch.numbers[row * numbers..][range.clone()].iter();
                    let pairs = given.zip(&self.defaults[range.clone()]);
                    out.extend(pairs.map(|(x, default)| if x.is_nan() { default } else { x }));
                }
                Values::Floats(out)
            }
            Plan::MissingNumbers => {
                let given = batches.iter().flat_map(|batch| &batch.numbers);
                Values::Floats(given.map(|x| f32::from(x.is_nan())).collect())
            }
            Plan::Keys(slots) => {
                let mut out = Vec::with_capacity(count * width);
                for (batch, row) in rows() {
                    for &(feature, length) in slots {
                        let keys = batch.features[feature].row(row);
                        let before = leading_padding(self.pads_start[feature], length, keys.len());
                        let padding = || std::iter::repeat(PADDING_KEY);
                        let padded = padding().take(before).chain(keys.iter().copied());
                        out.extend(padded.chain(padding()).take(length).map(u64::cast_signed));
                    }
                }
                Values::Keys(out)
            }
            Plan::Parallel(Parallel { kind: ParallelKind::Time, span, .. }) => {
                let parts = batches.iter().map(|batch| (batch.times.as_slice(), batch.rows()));
                Values::Keys(columns_of(parts, span))
            }
            Plan::Parallel(Parallel { span, .. }) => {
                let parts =
                    batches.iter().map(|batch| (batch.parallel_floats.as_slice(), batch.rows()));
                Values::Floats(columns_of(parts, span))
            }
            Plan::Lengths(features) => {
                let mut out = Vec::with_capacity(count * width);
                for (batch, row) in rows() {
                    let lists = features.iter().map(|&feature| batch.features[feature].row(row));
                    out.extend(lists.map(|keys| keys.len() as i64));
                }
                Values::Keys(out)
            }
        };
        inputs.map(|index| &self.inputs[index]).map(values).collect()
    }
}

/// Returns the number of empty slots before the first of `keys` keys.
fn leading_padding(pads_start: bool, slots: usize, keys: usize) -> usize {
    if pads_start { slots.saturating_sub(keys) } else { 0 }
}

/// Joins some columns of row-major matrices, each of which comes with its number of rows.
fn columns_of<'a, T: Copy + 'a>(
    matrices: impl Iterator<Item = (&'a [T], usize)>,
    span: &Range<usize>,
) -> Vec<T> {
    let mut joined = Vec::new();
    for (matrix, rows) in matrices.filter(|&(_, rows)| rows > 0) {
        for row in matrix.chunks(matrix.len() / rows) {
            joined.extend_from_slice(&row[span.clone()]);
        }
    }
    joined
}

impl Lookup {
    fn is_shared(&self, shared: &[bool]) -> bool {
        self.features.iter().all(|&feature| shared.get(feature) == Some(&true))
    }

    fn is_padding(&self, key: u64) -> bool {
        key == PADDING_KEY || Some(key) == self.padding
    }

    /// Returns the number of rows per sample if they need no pooling, as with single keys.
    fn slots(&self, batches: &[&Encoded]) -> Option<usize> {
        let &[feature] = self.features.as_slice() else { return None };
        let is_single = |batch: &&Encoded| {
            let keys = &batch.features[feature];
            keys.weights.is_empty() && keys.offsets.windows(2).all(|pair| pair[1] - pair[0] <= 1)
        };
        match self.combine {
            Combine::Slots(length) => Some(length),
            _ => batches.iter().all(is_single).then_some(1),
        }
    }
}

/// The rows of one lookup, in jagged layout. The buffers are reused for the next lookup.
#[derive(Default)]
struct Scratch<'t> {
    keys: Vec<u64>,
    /// For each key, its feature, and where its row is read to, in floats.
    places: Vec<(usize, usize)>,
    found: Vec<Row<'t>>,
    offsets: Vec<u32>,
    /// One per key, or empty if all are 1.
    weights: Vec<f32>,
    samples: NormalSamples,
}

impl<'t> Scratch<'t> {
    /// Finds the rows of a lookup. With (slots, stride), they go straight into the network's input.
    /// Otherwise they go next to each other, for pooling.
    fn find<'a>(
        &mut self,
        lookup: &Lookup,
        table: &'t Table,
        fetched: &'t FetchedRows,
        rows: impl Iterator<Item = (&'a Encoded, usize)>,
        slots: Option<(usize, usize)>,
        counts: &mut [Lookups],
    ) {
        self.keys.clear();
        self.places.clear();
        self.found.clear();
        self.weights.clear();
        self.offsets.clear();
        self.offsets.push(0);
        // A feature that several lookups use is counted once.
        lookup.features.iter().for_each(|&feature| counts[feature] = (0, 0));
        let weighted = matches!(lookup.combine, Combine::Pool { weighted: true, .. });
        for (sample, (batch, row)) in rows.enumerate() {
            for &feature in &lookup.features {
                let keys = &batch.features[feature];
                let range = keys.offsets[row] as usize..keys.offsets[row + 1] as usize;
                let length = slots.map_or(usize::MAX, |slots| slots.0);
                let before = leading_padding(lookup.pads_start, length, range.len());
                let range = range.take(length).enumerate();
                for (slot, at) in range.filter(|entry| !lookup.is_padding(keys.keys[entry.1])) {
                    if let Some(&weight) = keys.weights.get(at).filter(|_| weighted) {
                        self.weights.resize(self.keys.len(), 1.0);
                        self.weights.push(weight);
                    }
                    let target = match slots {
                        Some((_, stride)) => sample * stride + (before + slot) * table.dim,
                        None => self.keys.len() * table.dim,
                    };
                    self.keys.push(keys.keys[at]);
                    self.places.push((feature, target));
                }
            }
            self.offsets.push(self.keys.len() as u32);
        }
        let mut add = |at: usize, row: Row<'t>| {
            let (keys, unseen) = &mut counts[self.places[at].0];
            *keys += 1;
            *unseen += u64::from(matches!(row, Row::Unseen(_)));
            self.found.push(row);
        };
        if table.needs_fetch() {
            for (at, &key) in self.keys.iter().enumerate() {
                add(at, fetched.get(lookup.table, key, table.dim).expect("a fetched key"));
            }
        } else {
            table.find_all(&self.keys, add);
        }
        if !self.weights.is_empty() {
            self.weights.resize(self.keys.len(), 1.0);
        }
    }

    fn read(&mut self, table: &Table, out: &mut [f32]) {
        for (&row, &(_, target)) in self.found.iter().zip(&self.places) {
            table.read(row, &mut self.samples, &mut out[target..][..table.dim]);
        }
    }

    /// Writes each sample's result to `out`, which holds zeros and has `stride` floats per sample.
    fn pool(&mut self, combine: Combine, table: &Table, out: &mut [f32], stride: usize) {
        let dim = table.dim;
        let mut rows = vec![0.0; self.found.len() * table.dim];
        self.read(table, &mut rows);
        if let Combine::Pool { pooling, .. } = combine {
            let positions = (0..self.found.len() as u32).collect();
            let bags = JaggedIndices::new(pooling, positions, &self.offsets, &self.weights);
            let gather = Gather { bags, width: None };
            return gather.gather_into(&rows, dim, &(0..dim), out, Spacing::PerBag(stride));
        }
        for (out, pair) in out.chunks_mut(stride).zip(self.offsets.windows(2)) {
            let bag = &rows[pair[0] as usize * dim..pair[1] as usize * dim];
            for (at, row) in bag.chunks_exact(dim).enumerate() {
                let larger = |(out, &x): (&mut f32, _)| *out = if at == 0 { x } else { out.max(x) };
                out.iter_mut().zip(row).for_each(larger);
            }
        }
    }
}
