mod candidates;
mod explain;
mod inspect;
mod pieces;
mod selection;
mod split;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::{ArrayRef, NullArray, RecordBatch, UInt64Array};
use arrow_schema::ArrowError;
use downpour_data::{row_in_file, select_inputs};
use downpour_features::drift::{Lookups, Profile};
use downpour_features::{Chunk, Encoded, Encoder, Number, Schema, Split};
use downpour_model::export::{Damage, Export, Features, columns};
use downpour_model::signature::Signature;

pub use self::explain::{ExplainedInput, Explanation};
pub use self::selection::Selection;
use crate::drift::empty_profile;
use crate::export::PROFILE_FILE;
use crate::feed::{Feed, Fetched};
use crate::fetch::block_on;
use crate::ids::{IdNetwork, Stage};
use crate::onnx::proto::has_external_data;
use crate::onnx::{DATA_FILE, Files, Source};
use crate::peer_rows::PeerRows;
use crate::runtime::Network;
use crate::table::{Budget, Table};
use crate::{Column, Error, Graph, Output, Report, Result, Tally, sides};

/// The number of rows that [`Predictor::predict`] encodes at a time.
const CHUNK_ROWS: usize = 1024;
/// What errors call a batch that does not come from a file.
const SOURCE: &str = "input";

/// One version of an exported model. It is immutable, and calls from several threads run in
/// parallel. Methods that are not `async` block.
pub struct Predictor {
    pub(crate) shared: Arc<Shared>,
    pub(crate) version: String,
    pub(crate) created_ms: u64,
    pub(crate) tables: Vec<Table>,
    pub(crate) network: Arc<Network>,
    pub(crate) splits: candidates::Splits,
    pub(crate) ids: Option<Arc<IdNetwork>>,
    pub(crate) profile: Arc<Profile>,
    pub(crate) peers: Option<PeerRows>,
}

/// Rows whose embeddings are all in memory, so that scoring them waits for nothing. See
/// [`Predictor::fetch`].
pub struct Ready<'a> {
    model: &'a Predictor,
    work: Work<'a>,
    fetched: Fetched,
}

enum Work<'a> {
    /// The batches of one run. They have the features that the model computes.
    Batches(Vec<Cow<'a, Encoded>>),
    /// The same, with a run for each.
    Pieces(Vec<Cow<'a, Encoded>>),
    Candidates(Box<candidates::Candidates>),
    Selected(Box<selection::Selected<'a>>),
}

impl std::fmt::Debug for Ready<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Ready({:?})", self.model)
    }
}

impl Ready<'_> {
    /// Scores the rows on the calling thread, and adds them and their scores to `tally`.
    ///
    /// # Errors
    /// Fails if the network fails or a row is damaged. Then `tally` is unchanged.
    pub fn run(self, tally: Option<&mut Tally>) -> Result<Predictions> {
        match self.work {
            Work::Batches(all) => {
                self.model.score(&all, all.len(), self.fetched, tally, Output::predict)
            }
            Work::Pieces(pieces) => {
                self.model.score(&pieces, 1, self.fetched, tally, Output::predict)
            }
            Work::Selected(selected) => selected.run(tally),
            Work::Candidates(candidates) => {
                self.model.score_candidates(&candidates, &self.fetched.rows, tally)
            }
        }
    }
}

/// The parts that an incremental checkpoint cannot change.
pub(crate) struct Shared {
    pub(crate) features: Features,
    pub(crate) graph: Graph,
    encoder: Encoder,
    /// The schema of training. That of `encoder` has no defaults for missing numbers.
    pub(crate) trained: Arc<Schema>,
    columns: Vec<Column>,
    pub(crate) feed: Feed,
    split: Arc<Split>,
    damage: Damage,
}

/// The predictions for a batch of rows.
#[derive(Clone, Debug, PartialEq)]
pub struct Predictions {
    /// The number of rows.
    pub rows: usize,
    /// For each of [`Predictor::outputs`], its values with shape `[rows, width]`, row-major.
    pub values: Vec<Vec<f32>>,
}

impl Predictions {
    fn append(&mut self, other: Self) {
        self.rows += other.rows;
        append_values(&mut self.values, other.values);
    }
}

/// Appends the values of each output. `all` may be empty.
fn append_values(all: &mut Vec<Vec<f32>>, further: Vec<Vec<f32>>) {
    match all.iter().all(Vec::is_empty) {
        true => *all = further,
        false => all.iter_mut().zip(further).for_each(|(all, further)| all.extend(further)),
    }
}

/// Moves the lookups that one piece has counted to the `totals` of all.
fn add_lookups(totals: &mut [Lookups], counts: &mut [Lookups]) {
    for (total, (keys, unseen)) in totals.iter_mut().zip(counts.iter_mut().map(std::mem::take)) {
        *total = (total.0 + keys, total.1 + unseen);
    }
}

impl std::fmt::Debug for Predictor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Predictor({:?}, {})", self.job(), self.version)
    }
}

impl Predictor {
    /// Loads the export in a directory or at `s3://bucket/prefix`.
    ///
    /// Tables are memory-mapped. Those of a small model are verified now, and the rows of a large
    /// one when they are first used. From a bucket, they are first downloaded to the temporary
    /// directory (`TMPDIR`). If they do not [fit in memory](crate::set_row_memory), a cache keeps
    /// the frequent rows.
    ///
    /// # Errors
    /// Fails if the export is incomplete or damaged, if its model cannot score raw rows, or if ONNX
    /// Runtime is not installed.
    pub fn load(path: &str) -> Result<Self> {
        Self::load_export(&Export::open(path)?)
    }

    pub(crate) fn load_export(export: &Export) -> Result<Self> {
        if export.parts() == 1 {
            export.verify_part(0)?;
        }
        let mut model = Self::open(export, Table::open_all(export)?)?;
        export.damage().check()?;
        // The first exports had no signature.
        if model.signature().sides.is_empty() {
            let (signature, _) = sides::complete(&model);
            let shared = Arc::get_mut(&mut model.shared).expect("the model has just been opened");
            shared.features.model.signature = signature;
        }
        Ok(model)
    }

    pub(crate) fn open(export: &Export, mut tables: Vec<Table>) -> Result<Self> {
        Budget::of_process()?.apply(&mut tables);
        let features = export.features().clone();
        let invalid = |problem: &str| Error::model(export.name(), problem);
        let Some(onnx) = &features.onnx else {
            return Err(invalid(
                "the export has only weights and no dense network; export the whole model",
            ));
        };
        let schema = features
            .schema()?
            .ok_or_else(|| invalid("the export has no schema, so it cannot score raw rows"))?;
        let model = export.read(&onnx.file)?;
        let data = has_external_data(&model).then(|| export.read(DATA_FILE).map(Arc::from));
        let network = Network::new(Files { model, data: data.transpose()? })?;
        let template = network.files().model.get(..onnx.template_bytes);
        let template = template.ok_or_else(|| invalid("dense.onnx is truncated"))?.into();
        let graph = Graph { template, ..onnx.graph.clone() };
        let trained = Arc::new(schema.with_time_units(&features.time_units));
        let ids = IdNetwork::new(&graph, &trained, &network)?;
        let ports = ids.as_ref().map_or_else(|| network.inputs(), |ids| ids.ports.as_slice());
        let feed = Feed::new(&trained, &tables, &graph, ports, &features.single_valued);
        let feed = feed.map_err(|problem| invalid(&problem))?;
        if let Some(ids) = &ids {
            ids.check_order(&feed)?;
        }
        let mut profile = empty_profile(&trained, &graph);
        if features.files.contains_key(PROFILE_FILE) {
            let stored = serde_json::from_slice(&export.read(PROFILE_FILE)?).ok();
            profile = stored.filter(|stored| profile.fits(stored)).ok_or_else(|| {
                invalid("profile.json does not describe this model's features; export again")
            })?;
        }
        let version = features.checkpoint.clone();
        let created_ms = features.created_ms;
        let mut inputs = trained.for_prediction();
        inputs.map_features.clone_from(&features.map_features);
        inputs.map_features.retain(|name| graph.uses_weights_of(name));
        let encoder = Encoder::new(inputs);
        let split = Split::whole(SOURCE).into();
        let shared = Shared {
            columns: columns(&trained),
            trained,
            features,
            graph,
            encoder,
            feed,
            split,
            damage: export.damage().clone(),
        }
        .into();
        Ok(Self {
            shared,
            version,
            created_ms,
            tables,
            network: network.into(),
            splits: Default::default(),
            ids,
            profile: profile.into(),
            peers: None,
        })
    }

    /// Returns the name of the job that trained the model.
    #[must_use]
    pub fn job(&self) -> &str {
        &self.shared.features.job
    }

    /// Checks that no row that was used so far is damaged. A damaged model scores nothing.
    ///
    /// # Errors
    /// Fails with the name of the damaged file.
    pub fn check_intact(&self) -> Result<()> {
        Ok(self.shared.damage.check()?)
    }

    /// Returns the name of the checkpoint that this version was made from.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Returns when that checkpoint was taken, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn created_ms(&self) -> u64 {
        self.created_ms
    }

    /// Returns the [schema of the inputs](Schema::for_prediction), which has no labels.
    #[must_use]
    pub fn schema(&self) -> &Arc<Schema> {
        self.shared.encoder.schema()
    }

    /// Returns the schema of training, with its labels.
    #[must_use]
    pub fn training_schema(&self) -> &Schema {
        &self.shared.trained
    }

    /// Returns the raw columns that the model reads.
    #[must_use]
    pub fn columns(&self) -> &[Column] {
        &self.shared.columns
    }

    /// Returns true if a column must be a map or a vector, as it was in training.
    #[must_use]
    pub fn needs_weights(&self, column: &str) -> bool {
        let schema = self.schema();
        let mut maps =
            schema.features().iter().filter(|own| schema.map_features.contains(&own.name));
        maps.any(|feature| feature.columns() == [column])
    }

    /// Returns the signature of the trained model, with the sides of this network.
    #[must_use]
    pub fn signature(&self) -> &Signature {
        &self.shared.features.model.signature
    }

    /// Returns what the model predicts.
    #[must_use]
    pub fn outputs(&self) -> &[Output] {
        &self.shared.graph.predictions
    }

    /// Returns true if `other` encodes rows in the same way and has the same outputs.
    #[must_use]
    pub fn has_interface_of(&self, other: &Self) -> bool {
        let a = self.schema();
        let b = other.schema();
        // Defaults are NaN here, and only the network sees them.
        let numbers = |schema: &Schema| {
            Vec::from_iter(
                schema.numbers().iter().map(|number| Number { default: 0.0, ..number.clone() }),
            )
        };
        (a.features(), &a.spec().missing, numbers(a), self.outputs())
            == (b.features(), &b.spec().missing, numbers(b), other.outputs())
            && a.parallel() == b.parallel()
            && self.columns() == other.columns()
            && a.missing_by_column() == b.missing_by_column()
            && self.profile.fits(&other.profile)
    }

    /// Prepares for the kinds of requests that `other` has had.
    pub(crate) fn reserve_like(&self, other: &Self) {
        self.splits.reserve_like(&self.network, &other.splits);
    }

    /// Hashes the keys and converts the numbers of `batch`, as training does. Other columns are
    /// ignored.
    ///
    /// # Errors
    /// Fails if a column is absent, or a value is invalid. The error names both, and counts rows
    /// from 1.
    pub fn encode(&self, batch: &RecordBatch) -> Result<Encoded> {
        let is_nested = self.columns().iter().any(|column| column.name.contains('.'));
        let is_plain = !is_nested && self.schema().spec().file.aliases.is_empty();
        self.encode_from(
            if is_plain { batch.clone() } else { self.select(Selection::default(), batch)? },
            1,
        )
    }

    /// Encodes a batch of any size in chunks of 1,024 rows. Errors count rows from `first_row`.
    ///
    /// # Errors
    /// Fails if a column of `selection` is absent. A chunk fails if it has an invalid value.
    pub fn encode_chunks(
        &self,
        selection: Selection,
        batch: &RecordBatch,
        first_row: u64,
    ) -> Result<impl Iterator<Item = Result<Encoded>> + use<'_>> {
        let rows = batch.num_rows();
        let batch = self.select(selection, batch)?;
        Ok((0..rows).step_by(CHUNK_ROWS).map(move |start| {
            let chunk = compact(&batch, start..rows.min(start + CHUNK_ROWS));
            let chunk = chunk.map_err(|error| Error::model(SOURCE, error))?;
            let chunk = Chunk::new(chunk, first_row + start as u64);
            self.encode_for(selection, &self.shared.split, &chunk)
        }))
    }

    fn select(&self, selection: Selection, batch: &RecordBatch) -> Result<RecordBatch> {
        let names = Vec::from_iter(self.columns_for(selection).map(|column| column.name.as_str()));
        Ok(select_inputs(SOURCE, self.schema(), batch, &names)?)
    }

    fn encode_from(&self, batch: RecordBatch, first_row: u64) -> Result<Encoded> {
        let encoded =
            self.shared.encoder.encode(&self.shared.split, &Chunk::new(batch, first_row))?;
        self.check(&encoded)?;
        Ok(encoded)
    }

    /// Encodes rows of which only the columns that pass `is_given` matter. They are scored alone.
    pub(crate) fn encode_side(
        &self,
        batch: RecordBatch,
        is_given: impl Fn(&str) -> bool,
    ) -> Result<Encoded> {
        let mut encoded = self.shared.encoder.encode(&self.shared.split, &Chunk::new(batch, 1))?;
        if let Some(ids) = &self.ids {
            ids.fill(&mut encoded, |name| !is_given(name));
        }
        self.with_computed_features(encoded)
    }

    /// Encodes rows in which every value is missing.
    pub(crate) fn blank_rows(&self, rows: usize) -> Result<Encoded> {
        let nulls: ArrayRef = Arc::new(NullArray::new(rows));
        let columns = self.columns().iter().map(|column| (&column.name, nulls.clone(), true));
        let batch = RecordBatch::try_from_iter_with_nullable(columns);
        self.encode_side(batch.map_err(|error| Error::model(SOURCE, error))?, |_| false)
    }

    fn check(&self, batch: &Encoded) -> Result<()> {
        let refusal = self.ids.as_ref().and_then(|ids| ids.refusal(batch));
        let refusal = refusal.or_else(|| self.shared.feed.overflow(self.schema(), batch));
        let Some((column, row, reason)) = refusal else { return Ok(()) };
        let origin = &batch.origins[row];
        let file = origin.split.file.clone();
        let row = row_in_file(&origin.split, origin.row);
        Err(Error::Data(downpour_features::Error::Value { file, row, column, reason }))
    }

    /// Returns the stages that compute IDs, in the order in which they run.
    pub(crate) fn stages(&self) -> &[Stage] {
        self.ids.as_ref().map_or(&[], |ids| ids.stages.as_slice())
    }

    /// Returns the tables from whose rows the model computes IDs.
    pub(crate) fn deciding_tables(&self) -> BTreeSet<usize> {
        let lookups = self.stages().iter().flat_map(|stage| stage.lookups(&self.shared.feed));
        lookups.map(|(_, table)| table).collect()
    }

    /// Returns each (feature, table) whose keys depend on no other lookup. Only these tell whether
    /// the model knows a value, because the initial row of an unseen key selects trained rows too.
    pub(crate) fn independent_lookups(&self) -> BTreeSet<(usize, usize)> {
        let feed = &self.shared.feed;
        let mut lookups = feed.lookups();
        for stage in self.stages().iter().filter(|stage| !stage.lookups(feed).is_empty()) {
            lookups.retain(|(feature, _)| !stage.features.contains(feature));
        }
        lookups
    }

    /// Fetches the rows that `inputs` read for `batches`.
    async fn fetch_inputs(
        &self,
        inputs: &[usize],
        batches: &[Cow<'_, Encoded>],
        fetched: &mut Fetched,
    ) -> Result<()> {
        if !self.needs_fetch() {
            return Ok(());
        }
        let mut lookups = Vec::new();
        for (feature, table) in self.shared.feed.lookups_of(inputs.iter().copied()) {
            for batch in batches {
                lookups.push((table, batch.features[feature].keys.as_slice()));
            }
        }
        self.fetch_rows(lookups, &mut fetched.rows).await
    }

    /// Computes `inputs` for a whole run, except those of earlier stages.
    fn compute(
        &self,
        inputs: impl Iterator<Item = usize>,
        batches: &[&Encoded],
        fetched: &mut Fetched,
    ) -> Result<()> {
        self.shared.feed.compute(inputs, &self.tables, batches, fetched);
        self.check_intact()
    }

    /// Checks `batches`, and appends the features of `stages` unless they have them.
    async fn run_stages(
        &self,
        batches: &mut [Cow<'_, Encoded>],
        stages: &[Stage],
        fetched: &mut Fetched,
    ) -> Result<()> {
        batches.iter().try_for_each(|batch| self.check(batch))?;
        let has_rows = batches.iter().any(|batch| batch.rows() > 0);
        for stage in stages {
            if batches.iter().any(|batch| batch.features.len() != stage.features.start) {
                continue;
            }
            if has_rows {
                self.fetch_inputs(&stage.inputs, batches, fetched).await?;
                let known = Vec::from_iter(batches.iter().map(Cow::as_ref));
                self.compute(stage.inputs.iter().copied(), &known, fetched)?;
            }
            stage.append(batches, fetched).map_err(|error| self.blame(error))?;
        }
        Ok(())
    }

    /// Gets all embeddings that `batches` need into memory. The future is ready at once if they
    /// are there already, and it needs no runtime. [`Predictor::run`] does this too, but blocks.
    ///
    /// # Errors
    /// Fails if a row is damaged or unavailable, or has a list where the model takes one value.
    ///
    /// # Panics
    /// Panics if a batch was not encoded with [`Predictor::schema`].
    pub async fn fetch<'a>(&'a self, batches: &[&'a Encoded]) -> Result<Ready<'a>> {
        let batches = Vec::from_iter(batches.iter().copied().map(Cow::Borrowed));
        self.fetch_batches(batches).await
    }

    async fn fetch_batches<'a>(&'a self, mut batches: Vec<Cow<'a, Encoded>>) -> Result<Ready<'a>> {
        let mut fetched = self.shared.feed.start();
        if batches.iter().all(|batch| batch.rows() == 0) {
            return Ok(Ready { model: self, work: Work::Batches(Vec::new()), fetched });
        }
        let mut work: fn(_) -> Work<'a> = Work::Batches;
        if let Some(pieces) = self.cut(&batches) {
            (batches, work) = (pieces, Work::Pieces);
            for piece in batches.chunks_mut(1) {
                self.run_stages(piece, self.stages(), &mut fetched).await?;
                fetched.values.fill(None);
            }
        } else {
            self.run_stages(&mut batches, self.stages(), &mut fetched).await?;
        }
        let inputs = Vec::from_iter(0..fetched.values.len());
        self.fetch_inputs(&inputs, &batches, &mut fetched).await?;
        Ok(Ready { model: self, work: work(batches), fetched })
    }

    /// Returns `batch` with the features that the model computes. It must then be scored alone.
    pub(crate) fn with_computed_features(&self, batch: Encoded) -> Result<Encoded> {
        self.with_features_of(self.stages(), batch)
    }

    /// Like [`Predictor::with_computed_features`], for only the first `stages`.
    pub(crate) fn with_features_of(&self, stages: &[Stage], batch: Encoded) -> Result<Encoded> {
        let mut batch = Cow::Owned(batch);
        let mut fetched = self.shared.feed.start();
        block_on(self.run_stages(std::slice::from_mut(&mut batch), stages, &mut fetched))?;
        Ok(batch.into_owned())
    }

    /// Scores the rows of all `batches` on the calling thread, in runs of about 32 MiB of memory.
    ///
    /// # Errors
    /// Fails if the network fails, or a row has a list where the model takes one value.
    ///
    /// # Panics
    /// Panics if a batch was not encoded with [`Predictor::schema`].
    pub fn run(&self, batches: &[&Encoded]) -> Result<Predictions> {
        block_on(self.fetch(batches))?.run(None)
    }

    /// Like [`Predictor::run`], but also adds the rows and their scores to `tally`.
    ///
    /// # Errors
    /// See [`Predictor::run`]. After an error, `tally` is unchanged.
    pub fn run_and_count(&self, batches: &[&Encoded], tally: &mut Tally) -> Result<Predictions> {
        block_on(self.fetch(batches))?.run(Some(tally))
    }

    /// Runs the network on `per_run` of the `batches` at a time.
    fn score(
        &self,
        batches: &[Cow<'_, Encoded>],
        per_run: usize,
        mut fetched: Fetched,
        tally: Option<&mut Tally>,
        convert: impl Fn(&Output, &[f32], &mut Vec<f32>) + Copy,
    ) -> Result<Predictions> {
        let mut predictions = self.no_predictions();
        if batches.is_empty() {
            return Ok(predictions);
        }
        let batches = &Vec::from_iter(batches.iter().map(Cow::as_ref));
        let mut lookups = vec![(0, 0); fetched.counts.len()];
        for run in batches.chunks(per_run) {
            let rows = run.iter().map(|batch| batch.rows()).sum();
            // This includes the inputs of stages that ran earlier, whose lookups the tally needs.
            self.compute(0..fetched.values.len(), run, &mut fetched)?;
            let mut inputs = Vec::from_iter(fetched.values.iter_mut().filter_map(Option::take));
            inputs.truncate(self.network.inputs().len());
            let results = self.network.run::<f32>(rows, inputs, &self.shared.graph.outputs);
            let results = results.map_err(|error| self.blame(error))?;
            predictions.append(self.predictions(rows, &results, convert)?);
            add_lookups(&mut lookups, &mut fetched.counts);
        }
        if let Some(tally) = tally {
            self.profile.count(batches, &lookups, &predictions.values, tally);
        }
        Ok(predictions)
    }

    fn no_predictions(&self) -> Predictions {
        Predictions { rows: 0, values: vec![Vec::new(); self.outputs().len()] }
    }

    /// Takes each prediction's columns from the outputs of the network, and `convert`s each row.
    fn predictions(
        &self,
        rows: usize,
        results: &[Vec<f32>],
        convert: impl Fn(&Output, &[f32], &mut Vec<f32>),
    ) -> Result<Predictions> {
        let graph = &self.shared.graph;
        let select = |output: &Output| {
            let all =
                graph.outputs.iter().position(|name| *name == output.output).map(|at| &results[at]);
            let fits = |all: &&Vec<f32>| {
                all.len().is_multiple_of(rows)
                    && (output.start + output.width).max(1) <= all.len() / rows
            };
            let all = all.filter(fits).ok_or_else(|| {
                Error::model(
                    format!("output {:?}", output.name),
                    "does not have one row per sample",
                )
            })?;
            let mut values = Vec::with_capacity(rows * output.width);
            for row in all.chunks(all.len() / rows) {
                convert(output, &row[output.start..][..output.width], &mut values);
            }
            Ok(values)
        };
        let values = self.outputs().iter().map(select).collect::<Result<_>>()?;
        Ok(Predictions { rows, values })
    }

    /// Attributes an index that is out of range to the columns that the network takes as integers.
    fn blame(&self, error: Error) -> Error {
        let keys = self.shared.graph.inputs.iter().flat_map(|input| match &input.source {
            Source::Keys { features } => features.as_slice(),
            _ => &[],
        });
        let column = Vec::from_iter(keys.map(String::as_str)).join(", ");
        match &error {
            Error::Runtime(cause) if !column.is_empty() && cause.contains("out of data bounds") => {
                let reason = format!("a value is missing or too large for the model ({cause})");
                downpour_features::Error::Column { file: SOURCE.into(), column, reason }.into()
            }
            _ => error,
        }
    }

    /// Encodes and scores a batch of any size.
    ///
    /// # Errors
    /// See [`Predictor::encode`] and [`Predictor::run`].
    pub fn predict(&self, batch: &RecordBatch) -> Result<Predictions> {
        let mut predictions = self.no_predictions();
        let selection = self.selection(&Vec::from_iter(0..self.outputs().len()));
        for chunk in self.encode_chunks(selection, batch, 1)? {
            predictions.append(self.run_for(selection, chunk?, None)?);
        }
        Ok(predictions)
    }

    /// Returns an empty tally for [`Predictor::run_and_count`]. It also fits the versions that a
    /// [`Follower`](crate::Follower) derives from this one.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.profile.tally()
    }

    /// Compares the counted rows with the training data.
    #[must_use]
    pub fn report(&self, tally: &Tally) -> Report {
        self.profile.report(tally)
    }
}

/// Returns some rows of `batch`. A mere slice of a list or dictionary column would keep the values
/// of all rows, and encoding would convert them again for every chunk.
fn compact(
    batch: &RecordBatch,
    rows: Range<usize>,
) -> std::result::Result<RecordBatch, ArrowError> {
    let indices = UInt64Array::from_iter_values(rows.start as u64..rows.end as u64);
    let column = |array: &ArrayRef| {
        let part = match array.data_type().is_nested() {
            true => arrow_select::take::take(array, &indices, None)?,
            false => array.slice(rows.start, rows.len()),
        };
        match part.as_any_dictionary_opt() {
            Some(dictionary) if dictionary.values().len() > CHUNK_ROWS => {
                arrow_select::dictionary::garbage_collect_any_dictionary(dictionary)
            }
            _ => Ok(part),
        }
    };
    RecordBatch::try_new(
        batch.schema(),
        batch.columns().iter().map(column).collect::<std::result::Result<_, _>>()?,
    )
}
