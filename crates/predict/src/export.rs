//! Writes a self-contained model from a checkpoint (docs/reference/export-format.md).

mod cost;
mod deciding;
mod destination;
mod exporter;
mod parts;
mod rows;
mod sample;
mod sharing;

use std::collections::BTreeMap;
use std::fs;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_checkpoint::export::{DENSE_FILE, IMPORTED_FILE, dense_file, header};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_core::hash::salt;
use downpour_core::model::item_set;
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::setting::Setting;
use downpour_data::Inventory;
use downpour_model::Network;
use downpour_model::claims::require_finished;
use downpour_model::export::{
    Export, FEATURES_FILE, Features, FileInfo, FrozenBy, Onnx, TableInfo, columns,
};
use downpour_model::properties::{
    DESCRIPTION, GRAPH, INHERITED_MEANING, INVENTORY, LIST_FEATURES, MAP_FEATURES, TIME_UNITS,
    TRAINING_DATA,
};
use downpour_model::signature::Signature;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use self::cost::Uncounted;
use self::deciding::{Reader, Selection};
pub use self::destination::{Destination, Interruptible};
pub use self::exporter::{Exported, Exporter};
pub(crate) use self::parts::UNDIVIDED_BYTES_MAX;
use self::parts::{Converter, Counts, Plan, Receipt, TablePlan};
pub use self::sharing::assist;
use crate::onnx::proto::TensorProto;
use crate::table::{Changes, Table};
use crate::{
    Error, Graph, Placement, Predictor, Result, RowType, Unseen, blocking, builtin, onnx, sides,
};

pub(crate) const PROFILE_FILE: &str = "profile.json";
const ONNX_FILE: &str = "dense.onnx";
/// The problem of a checkpoint without a [stored graph](stored_graph).
pub(crate) const NO_NETWORK: &str = "the job has stored no network, so the model cannot score. In \
    Python, `job.export(path, example=batch)` stores it, and so does `job.fit` on a stream";

/// Receives the state of an export, in the order of a phrase such as "sampled 3 of 8 splits": a
/// verb for the stage, the work done, the total, and a plural noun or [`BYTES`].
pub type Progress = Arc<dyn Fn(&'static str, u64, u64, &'static str) + Send + Sync>;
/// The unit of stages that are measured in bytes.
pub const BYTES: &str = "bytes";

/// The settings of an export.
#[derive(Clone, Default)]
pub struct Options {
    /// How rows are stored.
    pub rows: RowType,
    /// The row of keys that the export does not have.
    pub unseen: Unseen,
    /// Drops the rows of keys that occur fewer times than this in `data`, unless they are imported
    /// or frozen. 0 keeps all rows. Without `data`, the rows that the latest training data lacks
    /// stay too, because their counts are unknown.
    pub min_count: u16,
    /// The data to profile and count. `None` stands for the job's training data, if it can be read.
    /// With an empty list, the export has no profile.
    pub data: Option<Vec<String>>,
    /// Whether `data` was sampled at the schema's `negative_sampling_rate`, like the training data.
    pub sampled: bool,
    /// The dense network. Default: the one stored with the job, or that of a built-in model.
    pub graph: Option<Graph>,
    /// Leaves out the network. Otherwise, a model that cannot score raw rows is an error.
    pub weights_only: bool,
    /// The number of files into which the rows are divided. Default: by the size of the model.
    pub parts: Option<NonZeroU32>,
    /// Called as the export advances.
    pub progress: Option<Progress>,
    /// Interrupts the export when it is canceled.
    pub stop: CancellationToken,
}

/// An exported embedding table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ExportedTable {
    /// The table's name in the job.
    pub name: String,
    /// The name of its file, unless the export has several parts.
    pub file: Option<String>,
    /// The number of rows.
    pub rows: u64,
}

/// What an export contains, and how it was checked.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// The embedding tables.
    pub tables: Vec<ExportedTable>,
    /// The number of parts into which their rows are divided.
    pub parts: u32,
    /// The number of rows in all tables.
    pub rows: u64,
    /// The number of rare rows that were left out.
    pub dropped_rows: u64,
    /// The size of all files but `features.json`.
    pub bytes: u64,
    /// Whether the job describes its feature encoding.
    pub features: bool,
    /// What the model's outputs and columns mean.
    pub signature: Signature,
    /// Whether a [`Predictor`] can load the export.
    pub scores_raw_rows: bool,
    /// The largest difference between the ONNX graph and the training model on test inputs, if the
    /// job recorded any.
    pub check_difference: Option<f32>,
    /// The number of rows in the profile.
    pub profile_rows: u64,
    /// The mean and the largest difference between those rows' predictions and the training
    /// model's, if the export rounds rows, drops rows or gives zeros to unseen keys.
    pub prediction_change: Option<[f32; 2]>,
    /// What the export lacks or could not measure, and how to add it.
    pub warnings: Vec<String>,
}

impl Options {
    /// Returns true if a `negative_sampling_rate` applies to the profiled data.
    fn is_sampled(&self) -> bool {
        self.sampled || self.data.is_none()
    }

    /// Returns true unless the user has chosen the data whose keys should stay.
    fn keeps_uncounted(&self) -> bool {
        self.data.is_none()
    }

    /// Reports progress. Fails after a stop, which nothing else would tell a blocking thread of.
    fn advance(
        &self,
        stage: &'static str,
        done: u64,
        total: u64,
        unit: &'static str,
    ) -> Result<()> {
        self.progress.iter().for_each(|progress| progress(stage, done, total, unit));
        if self.stop.is_cancelled() { Err(Error::Interrupted) } else { Ok(()) }
    }
}

/// Exports a checkpoint to an empty directory, such as [`Destination::staging`].
///
/// # Errors
/// Fails if the checkpoint is damaged, a file cannot be written, `options.data` cannot be read, the
/// model cannot score raw rows, or its ONNX graph disagrees with the training model.
pub async fn write(
    repository: &Repository,
    manifest: Manifest,
    directory: &Path,
    options: Options,
) -> Result<Summary> {
    Box::pin(write_to(repository, manifest, directory, Parts::All, options)).await
}

/// Like [`write`], but reads only the shards that one server of a group needs. The other parts are
/// empty, so only [`Predictor::load_slices`] may load the result.
pub(crate) async fn write_slices(
    repository: &Repository,
    manifest: Manifest,
    directory: &Path,
    placement: Placement,
    options: Options,
) -> Result<Summary> {
    Box::pin(write_to(repository, manifest, directory, Parts::Of(placement), options)).await
}

/// Which parts an export writes, and where.
#[derive(Clone, Copy)]
enum Parts<'a> {
    All,
    /// Those of a large model go straight into this destination, and other processes may help.
    Shared(&'a Destination),
    Of(Placement),
}

async fn write_to(
    repository: &Repository,
    manifest: Manifest,
    directory: &Path,
    written: Parts<'_>,
    mut options: Options,
) -> Result<Summary> {
    require_finished(&format!("checkpoint {}", manifest.checkpoint), &manifest.claims)?;
    // Invalid properties should fail before the slow part.
    let model = DESCRIPTION.get(&manifest.properties)?.unwrap_or_default();
    let trained_on = TRAINING_DATA.get(&manifest.properties)?.and_then(|data| data.paths);
    let mut single_valued = LIST_FEATURES.get(&manifest.properties)?.unwrap_or_default();
    single_valued.retain(|_, is_list| !*is_list);
    let map_features = MAP_FEATURES.get(&manifest.properties)?.unwrap_or_default();
    let inherited_meaning = INHERITED_MEANING.get(&manifest.properties)?;
    let mut warnings = Vec::new();
    if options.weights_only {
        options.graph = None;
    } else if options.graph.is_none() {
        require_checked_network(&manifest)?;
        let problem = format!("{NO_NETWORK}. To export without it, pass {}", Setting::WeightsOnly);
        let absent = || Error::model(format!("checkpoint {}", manifest.checkpoint), problem);
        let graph = stored_graph(repository, &manifest).await?.ok_or_else(absent)?;
        let repeat = |doubt| format!("when Python stored the network, it warned that {doubt}");
        warnings.extend(graph.doubt.as_deref().map(repeat));
        options.graph = Some(graph);
    }
    let chain: Arc<[Manifest]> = repository.chain(manifest.clone()).await?.into();
    let bytes = repository.chain_bytes(&chain)?;
    options.advance("read", 0, bytes, BYTES)?;
    let mut plan = Plan {
        location: repository.store().uri().into(),
        job: manifest.job.name.clone(),
        checkpoint: manifest.checkpoint.to_string(),
        row_type: serde_json::json!(options.rows).to_string(),
        parts: options.parts.map_or_else(|| parts::count(bytes, manifest.job.shards), u32::from),
        tables: Vec::new(),
    };
    if let Parts::Of(placement) = written {
        plan.parts = plan.parts.max(manifest.job.shards).max(placement.servers());
    }
    let tables = plan_tables(&manifest, &mut plan);
    let frozen = manifest
        .variables
        .iter()
        .filter_map(|variable| Some((variable.spec.name.clone(), FrozenBy::of(variable)?)));
    let features = Features {
        job: manifest.job.name.clone(),
        life: manifest.life.clone(),
        checkpoint: manifest.checkpoint.to_string(),
        created_ms: manifest.created_ms,
        seed: manifest.job.seed,
        unseen: Unseen::Initial,
        row_type: RowType::F32,
        dropped_rows: None,
        tables,
        parts: Vec::new(),
        frozen: frozen.collect(),
        onnx: None,
        inputs: Vec::new(),
        single_valued: single_valued.into_keys().collect(),
        map_features,
        inherited_meaning: inherited_meaning.filter(|_| model.schema.is_none()),
        time_units: TIME_UNITS.get(&manifest.properties)?.unwrap_or_default(),
        files: BTreeMap::new(),
        model,
    };
    let summary = Summary { parts: plan.parts, warnings, ..Summary::default() };
    let mut staged = Staged { directory: directory.into(), features, options, summary, data: None };
    // Without an inventory, opening the data only takes longer.
    let inventory = INVENTORY.saved_content(repository, &manifest).await.ok().flatten();
    let dense = dense_file(repository, &chain).await?;
    let source = (repository.clone(), chain);
    let (staged, model, converter) = blocking(move || {
        let inventory = inventory.and_then(|content| Inventory::from_bytes(&content).ok());
        staged.write_file(DENSE_FILE, dense)?;
        let mut model = staged.add_network()?;
        if let Some(model) = &model {
            staged.mark_deciding_tables(model, &mut plan);
        }
        let counts = staged.read_data(
            model.as_mut(),
            &source,
            trained_on,
            inventory.unwrap_or_default(),
            &mut plan,
        )?;
        let converter = Converter::new(plan, source, counts, staged.options.clone())?;
        Ok((staged, model, converter))
    })
    .await?;
    // Other processes do not have the counts of the keys.
    let can_share = converter.plan.parts > 1 && staged.options.min_count == 0;
    let receipts = match written {
        Parts::Shared(destination) if can_share => {
            Box::pin(sharing::write_all(&converter, destination)).await?
        }
        Parts::Of(placement) => converter.write_all(directory, Some(placement)).await?,
        Parts::All | Parts::Shared(_) => converter.write_all(directory, None).await?,
    };
    blocking(move || staged.finish(model, &converter.plan, &receipts)).await
}

/// Adds the exported tables to `plan`, and describes them as empty.
fn plan_tables(manifest: &Manifest, plan: &mut Plan) -> BTreeMap<String, TableInfo> {
    let mut tables = BTreeMap::new();
    for Variable { id, spec, .. } in &manifest.variables {
        let Shape::Table(table) = &spec.shape else { continue };
        if item_set::is_inputs_table(&spec.name) {
            continue;
        }
        let planned = TablePlan {
            id: id.0,
            name: spec.name.clone(),
            dim: table.dim,
            salt: spec.routing_salt(),
            sampled: Vec::new(),
            decides_ids: false,
        };
        let info = TableInfo {
            file: if plan.parts == 1 { planned.file() } else { String::new() },
            part_salt: Some(planned.salt),
            bf16: false,
            rows: 0,
            dim: table.dim as usize,
            salt: salt(&spec.name),
            init: table.init.into(),
            decides_ids: false,
            projection: spec.optimizer.projection.map(Into::into),
        };
        tables.insert(spec.name.clone(), info);
        plan.tables.push(planned);
    }
    tables
}

/// Fails if the network that the job stored may compute something else than the model did.
pub(crate) fn require_checked_network(manifest: &Manifest) -> Result<()> {
    if !manifest.has_unchecked_network() {
        return Ok(());
    }
    let problem = "the model's Python attributes had changed, and no worker was training that \
        could convert its network again; use an earlier checkpoint, or call job.save or job.export \
        in the training program";
    Err(Error::model(format!("checkpoint {}", manifest.checkpoint), problem))
}

/// Returns the dense network that the job stored, or that of its built-in model.
///
/// # Errors
/// Fails if the stored network cannot be read.
pub async fn stored_graph(repository: &Repository, manifest: &Manifest) -> Result<Option<Graph>> {
    if let Some(content) = GRAPH.saved_content(repository, manifest).await? {
        return Ok(Some(GRAPH.decode(&content)?));
    }
    let Some(model) = DESCRIPTION.get(&manifest.properties)? else { return Ok(None) };
    let shapes = manifest.variables.iter().filter_map(|variable| match &variable.spec.shape {
        Shape::Dense(dense) => Some((variable.spec.name.clone(), dense.shape.clone())),
        Shape::Table(_) => None,
    });
    Ok(builtin::graph(&model, &shapes.collect()))
}

/// An export that is being written. It starts as the training model.
struct Staged {
    directory: PathBuf,
    features: Features,
    options: Options,
    summary: Summary,
    data: Option<sample::Data>,
}

impl Staged {
    /// Keeps the tables exact from which `model` computes IDs, so that it selects the same rows.
    fn mark_deciding_tables(&mut self, model: &Predictor, plan: &mut Plan) {
        let tables = model.deciding_tables().into_iter();
        let names = Vec::from_iter(tables.map(|table| &model.tables[table].name));
        for table in &mut plan.tables {
            table.decides_ids = names.contains(&&table.name);
        }
        for (name, table) in &mut self.features.tables {
            table.decides_ids = names.contains(&name);
        }
        self.summary.warnings.extend(cost::kept_exact(&names, &self.options));
    }

    /// Draws a sample and adds its keys to `plan`. Returns the counts for [`Options::min_count`].
    fn read_data(
        &mut self,
        model: Option<&mut Predictor>,
        source: &(Repository, Arc<[Manifest]>),
        trained_on: Option<Vec<String>>,
        inventory: Inventory,
        plan: &mut Plan,
    ) -> Result<Counts> {
        let is_required = self.options.data.is_some() || self.options.min_count > 0;
        let paths = self.options.data.clone().or(trained_on);
        let open = |model: &Predictor| sample::Data::open(model, paths, inventory, &self.options);
        let opened = model.as_deref().map(open);
        self.data = match opened.transpose() {
            Err(error) if !is_required => {
                self.summary.warnings.push(format!("the export has no drift profile: {error}"));
                None
            }
            data => data?.flatten(),
        };
        let Some((model, data)) = model.zip(self.data.as_mut()) else {
            if self.options.min_count == 0 {
                return Ok(Counts::new());
            }
            let problem = "rare rows cannot be counted, because that takes a network and data";
            return Err(Error::model(Setting::MinCount, problem));
        };
        let reader = Reader { source, plan, scratch: &self.directory, options: &self.options };
        data.add_computed_features(model, &reader)?;
        let mut counts = Counts::new();
        if self.options.min_count > 0 {
            reader.read(Selection::Whole(model.deciding_tables()), model)?;
            counts = data.count_keys(model, &self.options)?;
        }
        for table in &mut plan.tables {
            table.sampled = data.keys_of(model, &table.name);
            if table.decides_ids || self.features.frozen.contains_key(&table.name) {
                counts.remove(&table.name);
            }
        }
        Ok(counts)
    }

    /// Completes the export from the receipts of its parts, without reading the parts themselves.
    fn finish(
        mut self,
        mut exact: Option<Predictor>,
        plan: &Plan,
        receipts: &[Receipt],
    ) -> Result<Summary> {
        self.summary.features = self.features.model.schema.is_some();
        if let Some(exact) = &mut exact {
            exact.tables = self.sampled_tables(plan, receipts, true)?;
            let (signature, warnings) = sides::complete(exact);
            self.features.model.signature = signature;
            self.summary.warnings.extend(warnings);
        }
        self.summary.signature = self.features.model.signature.clone();
        self.add_tables(plan, receipts)?;
        let Options { rows, unseen, min_count, .. } = self.options;
        self.features.row_type = rows;
        self.features.unseen = unseen;
        self.features.dropped_rows = NonZeroU64::new(self.summary.dropped_rows);
        let is_lossy = rows != RowType::F32 || min_count > 0 || unseen != Unseen::Initial;
        if let (Some(exact), Some(mut data)) = (exact, self.data.take()) {
            self.summary.warnings.extend(data.correct_for_sampling(&exact, &self.options)?);
            let mut model = exact;
            if is_lossy {
                let exact = model;
                model =
                    Predictor::open(&self.export()?, self.sampled_tables(plan, receipts, false)?)?;
                self.summary.prediction_change =
                    cost::prediction_change(&exact, &model, data.sample())?;
                self.summary.warnings.extend(cost::blind_spots(&exact, &model, data.sample()));
            }
            let profile = data.profile(&model)?;
            self.summary.profile_rows = profile.rows;
            self.write_json(PROFILE_FILE, &profile)?;
        } else if is_lossy {
            self.summary.warnings.push(cost::unmeasured(&self.options));
        }
        self.seal(receipts)?;
        Ok(self.summary)
    }

    /// Returns tables that have only the sampled rows, in the order of their names.
    fn sampled_tables(
        &self,
        plan: &Plan,
        receipts: &[Receipt],
        with_dropped: bool,
    ) -> Result<Vec<Table>> {
        let mut tables = Vec::new();
        for (index, planned) in plan.tables.iter().enumerate() {
            let mut table = Table::new(&self.features, &planned.name, Vec::new())?;
            let mut sample = Changes::default();
            table.rows = 0;
            for part in receipts.iter().filter_map(|receipt| receipt.tables.get(index)) {
                for (&key, row) in
                    part.sampled_keys.iter().zip(part.sampled_rows.chunks_exact(table.dim))
                {
                    sample.insert(key, row);
                }
                table.rows += part.rows;
                if with_dropped {
                    table.rows += part.dropped_rows;
                } else {
                    part.dropped_keys.iter().for_each(|&key| sample.remove(key));
                }
            }
            tables.push(table.with(sample)?);
        }
        tables.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(tables)
    }

    fn export(&self) -> Result<Export> {
        Ok(Export::staged(&self.directory, &self.features)?)
    }

    /// Writes and checks `dense.onnx`. Returns the model, unless only weights are exported.
    fn add_network(&mut self) -> Result<Option<Predictor>> {
        let Some(graph) = self.options.graph.take() else { return Ok(None) };
        let mut dense = self.export()?.dense()?;
        let weight = |name: &String| {
            let absent =
                "the model uses it, but the checkpoint lacks it; export a later checkpoint";
            let tensor = dense.remove(name);
            let tensor =
                tensor.ok_or_else(|| Error::model(format!("variable {name:?}"), absent))?;
            Ok(TensorProto::floats(name, &tensor.shape, &tensor.values))
        };
        let mut weights = graph.weights.iter().map(weight).collect::<Result<Vec<_>>>()?;
        let onnx::Files { model, data } = onnx::bind(&graph.template, &weights);
        // The check needs only their shapes, and each copy of a large network takes gigabytes.
        weights.iter_mut().for_each(|weight| weight.raw_data = Vec::new());
        self.write_file(ONNX_FILE, model)?;
        if let Some(data) = data {
            self.write_file(onnx::DATA_FILE, data)?;
        }
        self.summary.check_difference = onnx::verify(&graph, &weights)?;
        let template_bytes = graph.template.len();
        let graph = Graph { template: Vec::new(), ..graph };
        // The graph has a copy of the check.
        if let Some(Network::BuiltIn(built_in)) = &mut self.features.model.network {
            built_in.check = None;
        }
        self.features.onnx = Some(Onnx { file: ONNX_FILE.into(), template_bytes, graph });
        let empty = |name: &String| Table::new(&self.features, name, Vec::new());
        let tables = self.features.tables.keys().map(empty).collect::<Result<_>>()?;
        match Predictor::open(&self.export()?, tables) {
            Ok(model) => {
                (self.summary.scores_raw_rows, self.features.inputs) =
                    (true, columns(model.schema()));
                Ok(Some(model))
            }
            Err(Error::Model { problem, .. }) => {
                let fix = format!("To export without the network, pass {}", Setting::WeightsOnly);
                Err(Error::model("the model cannot score raw rows", format!("{problem}. {fix}")))
            }
            Err(error) => Err(error),
        }
    }

    /// Counts the rows of all parts, and writes the keys of the imported ones.
    fn add_tables(&mut self, plan: &Plan, receipts: &[Receipt]) -> Result<()> {
        let mut uncounted = Uncounted::new(&self.options);
        let mut tensors = Vec::new();
        let mut contents = Vec::new();
        for (index, table) in plan.tables.iter().enumerate() {
            let parts = || receipts.iter().filter_map(|receipt| receipt.tables.get(index));
            let rows = parts().map(|part| part.rows).sum();
            self.features.tables.entry(table.name.clone()).and_modify(|info| info.rows = rows);
            let file = (plan.parts == 1).then(|| table.file());
            self.summary.tables.push(ExportedTable { name: table.name.clone(), file, rows });
            self.summary.rows += rows;
            self.summary.dropped_rows += parts().map(|part| part.dropped_rows).sum::<u64>();
            uncounted.add(&table.name, parts().map(|part| part.uncounted_rows).sum());
            let mut imported = Vec::from_iter(parts().flat_map(|part| &part.imported).copied());
            imported.sort_unstable();
            let count = imported.len() as u64;
            tensors
                .extend((count > 0).then(|| (table.name.as_str(), "U64", vec![count], 8 * count)));
            contents.extend(imported.into_iter().flat_map(u64::to_le_bytes));
        }
        self.summary.warnings.extend(uncounted.warning());
        if !tensors.is_empty() {
            self.write_file(IMPORTED_FILE, [header(tensors), contents].concat())?;
        }
        Ok(())
    }

    fn write_file(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.directory.join(name);
        fs::write(&path, content).map_err(Error::io(&path))
    }

    fn write_json(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let path = self.directory.join(name);
        let text = serde_json::to_string_pretty(value).map_err(std::io::Error::from);
        text.and_then(|text| fs::write(&path, text + "\n")).map_err(Error::io(&path))
    }

    /// Records the size and checksum of each file in `features.json`.
    fn seal(&mut self, receipts: &[Receipt]) -> Result<()> {
        let Features { files, parts, .. } = &mut self.features;
        for file in receipts.iter().flat_map(|receipt| &receipt.files) {
            files.insert(file.name.clone(), FileInfo { bytes: file.bytes, crc32: file.crc32 });
            parts.extend((receipts.len() > 1).then(|| file.name.clone()));
        }
        let failed = Error::io(&self.directory);
        for entry in fs::read_dir(&self.directory).map_err(&failed)? {
            let entry = entry.map_err(&failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let info = seal(&entry.path(), files.get(&name).copied()).map_err(&failed)?;
            files.insert(name, info);
        }
        self.summary.bytes = files.values().map(|file| file.bytes).sum();
        self.write_json(FEATURES_FILE, &self.features.with_inputs())?;
        seal(&self.directory.join(FEATURES_FILE), None).map(drop).map_err(failed)
    }
}

/// Flushes a file to disk, and returns its size and checksum, which it computes unless `known`.
fn seal(path: &Path, known: Option<FileInfo>) -> std::io::Result<FileInfo> {
    let file = fs::File::open(path)?;
    file.sync_all()?;
    known.map_or_else(|| FileInfo::of(&file), Ok)
}
