//! Writes a self-contained model from a checkpoint (docs/reference/export-format.md).

mod cost;
mod destination;
mod exporter;
mod sample;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::export::Stage;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::store::Stored;
use downpour_core::hash::salt;
use downpour_core::model::item_set;
use downpour_core::model::spec::Shape;
use downpour_core::setting::Setting;
use downpour_data::Inventory;
use downpour_model::Network;
use downpour_model::claims::require_finished;
use downpour_model::export::{
    Export, FEATURES_FILE, Features, FileInfo, FrozenBy, Onnx, TableInfo, columns,
};
use downpour_model::labels::{DESCRIPTION, GRAPH, INVENTORY, LIST_FEATURES, TRAINING_DATA};
use downpour_model::signature::Signature;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use self::cost::Uncounted;
pub use self::destination::{Destination, Interruptible};
pub use self::exporter::{Exported, Exporter};
use crate::onnx::proto::TensorProto;
use crate::table::Table;
use crate::{Error, Graph, Predictor, Result, RowType, Unseen, blocking, builtin, onnx, sides};

pub(crate) const PROFILE_FILE: &str = "profile.json";
const ONNX_FILE: &str = "dense.onnx";
/// The problem of a checkpoint without a [stored graph](stored_graph).
pub(crate) const NO_NETWORK: &str = "the job has stored no network, so the model cannot score. In \
    Python, `job.export(path, example=batch)` stores it, and so does `job.fit` on a stream";
/// Memory limit for sorting a table's rows. Larger tables spill to disk.
const MEMORY_BYTES_MAX: usize = 256 << 20;

/// Receives the state of an export, in the order of a phrase such as "converted 3 of 8 tables": a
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
    /// Called as the export advances.
    pub progress: Option<Progress>,
    /// Interrupts the export when it is canceled.
    pub stop: CancellationToken,
}

/// What an export contains, and how it was checked.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// The embedding tables.
    pub tables: Vec<downpour_checkpoint::export::ExportedTable>,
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
    catalog: &Catalog,
    manifest: Manifest,
    directory: &Path,
    mut options: Options,
) -> Result<Summary> {
    require_finished(&format!("checkpoint {}", manifest.checkpoint), &manifest.claims)?;
    // Invalid labels should fail before the slow part.
    let model = DESCRIPTION.get(&manifest.labels)?.unwrap_or_default();
    let trained_on = TRAINING_DATA.get(&manifest.labels)?;
    let mut single_valued = LIST_FEATURES.get(&manifest.labels)?.unwrap_or_default();
    single_valued.retain(|_, is_list| !*is_list);
    let mut warnings = Vec::new();
    if options.weights_only {
        options.graph = None;
    } else if options.graph.is_none() {
        let problem = format!("{NO_NETWORK}. To export without it, pass {}", Setting::WeightsOnly);
        let absent = || Error::model(format!("checkpoint {}", manifest.checkpoint), problem);
        let graph = stored_graph(catalog, &manifest).await?.ok_or_else(absent)?;
        let repeat = |doubt| format!("when Python stored the network, it warned that {doubt}");
        warnings.extend(graph.doubt.as_deref().map(repeat));
        options.graph = Some(graph);
    }
    let chain = catalog.chain(manifest.clone()).await?;
    let report = options.progress.clone();
    let progress = move |stage, done, total| {
        let verb = if stage == Stage::Reading { "read" } else { "wrote" };
        report.iter().for_each(|report| report(verb, done, total, BYTES));
    };
    let mut written =
        downpour_checkpoint::export::export(catalog, &chain, directory, MEMORY_BYTES_MAX, progress)
            .await?;
    for inputs in written.extract_if(.., |table| item_set::is_inputs_table(&table.name)) {
        let path = directory.join(inputs.file);
        fs::remove_file(&path).map_err(Error::io(&path))?;
    }
    let tables = manifest.variables.iter().filter_map(|variable| {
        let Shape::Table(table) = &variable.spec.shape else { return None };
        let written = written.iter().find(|candidate| candidate.name == variable.spec.name)?;
        let info = TableInfo {
            file: written.file.clone(),
            rows: written.rows,
            dim: table.dim as usize,
            salt: salt(&written.name),
            init: table.init.into(),
            bf16: false,
        };
        Some((written.name.clone(), info))
    });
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
        tables: tables.collect(),
        frozen: frozen.collect(),
        onnx: None,
        inputs: Vec::new(),
        single_valued: single_valued.into_keys().collect(),
        files: BTreeMap::new(),
        model,
    };
    let summary = Summary { tables: written, warnings, ..Summary::default() };
    let staged = Staged { directory: directory.into(), features, options, summary };
    // Without an inventory, opening the data only takes longer.
    let inventory = INVENTORY.saved_content(catalog, &manifest).await.ok().flatten();
    blocking(move || {
        let inventory = inventory.and_then(|content| INVENTORY.decode(&content).ok());
        staged.finish(trained_on, inventory.unwrap_or_default())
    })
    .await
}

/// Returns the dense network that the job stored, or that of its built-in model.
pub(crate) async fn stored_graph(catalog: &Catalog, manifest: &Manifest) -> Result<Option<Graph>> {
    if let Some(content) = GRAPH.saved_content(catalog, manifest).await? {
        return Ok(Some(GRAPH.decode(&content)?));
    }
    let Some(model) = DESCRIPTION.get(&manifest.labels)? else { return Ok(None) };
    let shapes = manifest.variables.iter().filter_map(|variable| match &variable.spec.shape {
        Shape::Dense(dense) => Some((variable.spec.name.clone(), dense.shape.clone())),
        Shape::Table(_) => None,
    });
    Ok(builtin::graph(&model, &shapes.collect()))
}

/// An export that has its dense variables and its tables. It starts as the training model.
struct Staged {
    directory: PathBuf,
    features: Features,
    options: Options,
    summary: Summary,
}

impl Staged {
    fn finish(mut self, trained_on: Option<Vec<String>>, inventory: Inventory) -> Result<Summary> {
        self.summary.features = self.features.model.schema.is_some();
        let exact = self.add_network()?;
        if let Some((signature, warnings)) = exact.as_ref().map(sides::complete) {
            self.features.model.signature = signature;
            self.summary.warnings.extend(warnings);
        }
        self.summary.signature = self.features.model.signature.clone();
        let is_required = self.options.data.is_some() || self.options.min_count > 0;
        let paths = self.options.data.clone().or(trained_on);
        let opened =
            exact.as_ref().map(|model| sample::Data::open(model, paths, inventory, &self.options));
        let data = match opened.transpose() {
            Err(error) if !is_required => {
                self.summary.warnings.push(format!("the export has no drift profile: {error}"));
                None
            }
            data => data?.flatten(),
        };
        let counts = match (&exact, &data) {
            _ if self.options.min_count == 0 => BTreeMap::new(),
            (Some(model), Some(data)) => data.count_keys(model, &self.options)?,
            _ => {
                let problem = "rare rows cannot be counted, because that takes a network and data";
                return Err(Error::model(Setting::MinCount, problem));
            }
        };
        let is_converted = self.options.rows != RowType::F32 || !counts.is_empty();
        if is_converted {
            self.convert_tables(&counts)?;
        }
        self.features.unseen = self.options.unseen;
        let is_lossy = is_converted || self.options.unseen != Unseen::Initial;
        if let (Some(exact), Some(mut data)) = (exact, data) {
            self.summary.warnings.extend(data.correct_for_sampling(&exact, &self.options)?);
            let model = Predictor::open(&self.export()?)?;
            let sample = data.add_computed_features(&model)?;
            if is_lossy {
                self.summary.prediction_change = cost::prediction_change(&exact, &model, sample)?;
                self.summary.warnings.extend(cost::blind_spots(&exact, &model, sample));
            }
            let profile = data.profile(&model)?;
            self.summary.profile_rows = profile.rows;
            self.write_json(PROFILE_FILE, &profile)?;
        } else if is_lossy {
            self.summary.warnings.push(cost::unmeasured(&self.options));
        }
        self.seal(is_converted)?;
        Ok(self.summary)
    }

    fn export(&self) -> Result<Export> {
        Ok(Export::staged(&self.directory, &self.features)?)
    }

    /// Writes and checks `dense.onnx`. Returns the model, unless only weights are exported.
    fn add_network(&mut self) -> Result<Option<Predictor>> {
        let Some(graph) = self.options.graph.take() else { return Ok(None) };
        let dense = self.export()?.dense()?;
        let weight = |name: &String| {
            let absent =
                "the model uses it, but the checkpoint lacks it; export a later checkpoint";
            let tensor = dense.get(name);
            let tensor =
                tensor.ok_or_else(|| Error::model(format!("variable {name:?}"), absent))?;
            Ok(TensorProto::floats(name, &tensor.shape, &tensor.values))
        };
        let weights = graph.weights.iter().map(weight).collect::<Result<Vec<_>>>()?;
        self.summary.check_difference = onnx::verify(&graph, &weights)?;
        let path = self.directory.join(ONNX_FILE);
        fs::write(&path, onnx::bind(&graph.template, &weights)).map_err(Error::io(&path))?;
        let template_bytes = graph.template.len();
        let graph = Graph { template: Vec::new(), ..graph };
        // The graph has a copy of the check.
        if let Some(Network::BuiltIn(built_in)) = &mut self.features.model.network {
            built_in.check = None;
        }
        self.features.onnx = Some(Onnx { file: ONNX_FILE.into(), template_bytes, graph });
        match Predictor::open(&self.export()?) {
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

    /// Rewrites the tables in the requested type, without rare rows. `counts` holds the number of
    /// occurrences of each row, by table.
    fn convert_tables(&mut self, counts: &BTreeMap<String, Vec<u16>>) -> Result<()> {
        let export = self.export()?;
        let mut imported = export.imported()?;
        let mut uncounted = Uncounted::new(&self.options);
        let total = self.summary.tables.len() as u64;
        for (done, written) in (0..).zip(&mut self.summary.tables) {
            self.options.advance("converted", done, total, "tables")?;
            if item_set::owner(&written.name).is_some() {
                continue;
            }
            let table = Table::open(&export, &written.name)?;
            let path = self.directory.join(&written.file);
            fs::remove_file(&path).map_err(Error::io(&path))?;
            let is_frozen = self.features.frozen.contains_key(&written.name);
            let counts = counts.get(&written.name).filter(|_| !is_frozen);
            let imported = imported.remove(&written.name).unwrap_or_default();
            let count = |row: usize| {
                let is_imported = imported.binary_search(&table.keys()[row]).is_ok();
                counts.filter(|_| !is_imported).map(|counts| counts[row])
            };
            let absent = (0..table.keys().len()).filter(|&row| count(row) == Some(0));
            uncounted.add(&written.name, absent.count());
            let keep = |row: usize| match count(row) {
                None => true,
                Some(0) => uncounted.are_kept(),
                Some(count) => count >= self.options.min_count,
            };
            let rows = table.convert(&path, self.options.rows, keep)?;
            self.summary.dropped_rows += std::mem::replace(&mut written.rows, rows) - rows;
            self.features.tables.entry(written.name.clone()).and_modify(|table| table.rows = rows);
        }
        self.features.row_type = self.options.rows;
        self.summary.warnings.extend(uncounted.warning());
        Ok(())
    }

    fn write_json(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let path = self.directory.join(name);
        let text = serde_json::to_string_pretty(value).map_err(std::io::Error::from);
        text.and_then(|text| fs::write(&path, text + "\n")).map_err(Error::io(&path))
    }

    /// Records the size and checksum of each file in `features.json`. Tables are read again only if
    /// they were converted.
    fn seal(&mut self, is_converted: bool) -> Result<()> {
        let failed = Error::io(&self.directory);
        for entry in fs::read_dir(&self.directory).map_err(&failed)? {
            let entry = entry.map_err(&failed)?;
            let table = self.summary.tables.iter().find(|table| entry.file_name() == *table.file);
            let known = table.filter(|_| !is_converted).map(|table| table.stored);
            let known = known.map(|Stored { bytes, crc32 }| FileInfo { bytes, crc32 });
            let info = seal(&entry.path(), known).map_err(&failed)?;
            self.summary.bytes += info.bytes;
            self.features.files.insert(entry.file_name().to_string_lossy().into(), info);
        }
        self.summary.rows = self.summary.tables.iter().map(|table| table.rows).sum();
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
