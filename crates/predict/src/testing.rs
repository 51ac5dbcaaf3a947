//! A tiny job for tests, whose checkpoints are written without a cluster.
//!
//! The model reads the key `user`, the list of keys `tags` (pooled by mean) and the number `price`.
//! It predicts `click = sigmoid(user + tags + price × weight)`, where `user` and `tags` stand for
//! the first elements of their rows. Unseen keys and a missing price contribute nothing.

#![allow(clippy::missing_panics_doc)]

use std::collections::BTreeMap;
use std::path::Path;

use downpour_checkpoint::channel::{Channel, Choice, LIVE};
use downpour_checkpoint::head::ShardIdentity;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_checkpoint::write::ShardFile;
use downpour_core::id::{Lsn, PrimaryEpoch, ShardId, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::Sgd;
use downpour_core::model::spec::{DenseSpec, JobSpec, Shape, TableSpec, Variable, VariableSpec};
use downpour_features::{Salt, Schema};
use downpour_model::ModelSpec;
use downpour_model::properties::{DESCRIPTION, GRAPH};
use downpour_proto::convert::attachment::name_of;
use downpour_proto::v1::{self, snapshot_chunk::Chunk};
use serde_json::json;

use crate::export::{self, Options, Summary};
use crate::onnx::proto::{GraphProto, NodeProto, ValueInfoProto};
use crate::sides::VECTORS;
use crate::{Graph, Result};

/// The job's name.
pub const JOB: &str = "tiny";
const SCHEMA: &str = "dim = 2\n[[key]]\ncolumn = 'user'\n[[key]]\ncolumn = 'tags'\n\
    pool = 'mean'\n[[number]]\ncolumn = 'price'\n[[label]]\ncolumn = 'click'";

/// A row to store: its table (`user` or `tags`), the raw value, and the row's first element.
/// NaN removes the row.
pub type Row<'a> = (&'a str, &'a str, f32);

/// The rows of [`write_export`].
pub const ROWS: &[Row] = &[
    ("user", "ada", 1.0),
    ("user", "alan", -1.0),
    ("user", "9007199254740993", 2.0),
    ("tags", "a", 0.5),
    ("tags", "b", 0.25),
];

/// Writes an export with [`ROWS`] and the weight 0.1 to a new directory. It blocks, but may be
/// called inside a runtime.
pub fn write_export(directory: &Path) {
    write_with(directory, None);
}

/// Like [`write_export`], with the network of [`towers`].
pub fn write_retriever(directory: &Path) {
    write_with(directory, Some(towers("in.user")));
}

fn write_with(directory: &Path, graph: Option<Graph>) {
    let write = async {
        let checkpoints = tempfile::tempdir().expect("a temporary directory");
        let mut job = TinyJob::new(checkpoints.path());
        job.save(ROWS, 0.1, false).await;
        job.export(directory, Options { graph, ..Options::default() })
            .await
            .expect("the export succeeds");
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    std::thread::scope(|scope| {
        scope.spawn(|| runtime().expect("a runtime starts").block_on(write));
    });
}

/// Writes the checkpoints of the tiny job.
pub struct TinyJob {
    repository: Repository,
    latest: Option<Manifest>,
    saved: u64,
}

impl TinyJob {
    /// Sets the channel `live` to a checkpoint, or with `None` to the newest one.
    pub async fn pin(&self, version: Option<&str>) {
        let revision = self.repository.channels(JOB).await.expect("a listing")[LIVE].revision + 1;
        let life = self.repository.latest(JOB).await.expect("a checkpoint").manifest.life;
        let choice = Choice { life, pinned: version.map(Into::into), previous_life: None };
        let channel = Channel { revision, choice };
        self.repository.set_channel(JOB, LIVE, &channel).await.expect("a new revision");
    }

    /// Creates a job that saves its checkpoints in an absolute `directory`.
    #[must_use]
    pub fn new(directory: &Path) -> Self {
        let store = Store::open(&format!("file://{}", directory.display()), Access::Write);
        Self { repository: Repository::new(store.expect("a directory")), latest: None, saved: 0 }
    }

    /// Returns the location of the checkpoints.
    #[must_use]
    pub fn uri(&self) -> &str {
        self.repository.store().uri()
    }

    /// Saves a checkpoint that has exactly `rows`, or that adds them to the previous one if it is
    /// `incremental`. Returns its name.
    pub async fn save(&mut self, rows: &[Row<'_>], weight: f32, incremental: bool) -> String {
        self.saved += 1;
        let base = self.latest.take().filter(|_| incremental);
        let lsn = Lsn::new(PrimaryEpoch(1), self.saved);
        let shard = ShardId(0);
        let newer_than = base.as_ref().map_or(Lsn::ZERO, |base| base.files[0].lsn);
        let owner = ShardIdentity { job: JOB.into(), shard, shards: 1, seed: 7 };
        let file = ShardFile::new(owner, &snapshot(rows, weight, lsn, newer_than));
        let file = file.expect("a valid snapshot");
        let checkpoint = CheckpointName::at(self.saved, 0);
        let entry = self.repository.create_file(JOB, &checkpoint, shard, 0, file).await;
        let schema = Schema::parse(SCHEMA).expect("a valid schema");
        let model = ModelSpec::new(None, Some(schema));
        let network = GRAPH.encode(&graph());
        let attachment = name_of(&network);
        let saved = self.repository.save_attachment(JOB, attachment, &[network.into()]).await;
        saved.expect("the attachment is written");
        let properties = [
            (DESCRIPTION.key().into(), DESCRIPTION.print(Some(&model))),
            (GRAPH.property().key().into(), attachment.to_string()),
        ];
        let manifest = Manifest {
            life: String::new(),
            writer_epoch: 0,
            checkpoint,
            created_ms: self.saved,
            job: JobSpec { name: JOB.into(), shards: 1, replicas: 1, min_in_sync: 1, seed: 7 },
            variables: variables(),
            initialized: vec![VariableId(3)],
            properties: BTreeMap::from(properties),
            claims: Default::default(),
            sessions: Default::default(),
            chain: base.map_or_else(Vec::new, |base| [base.chain, vec![base.checkpoint]].concat()),
            files: vec![entry.expect("the file is written")],
            task_queue: None,
            consistency: Default::default(),
        };
        self.repository.create_manifest(&manifest).await.expect("the manifest is written");
        Box::pin(self.repository.initialize_live(JOB)).await.expect("the channel is set");
        self.latest.insert(manifest).checkpoint.to_string()
    }

    /// Exports the latest checkpoint to a new directory.
    ///
    /// # Errors
    /// See [`export::write`].
    pub async fn export(&self, directory: &Path, options: Options) -> Result<Summary> {
        let exporter =
            export::Exporter::new(Some(&directory.to_string_lossy()), None, options).await?;
        let latest = self.latest.clone().expect("a checkpoint was saved");
        Ok(Box::pin(exporter.run(&self.repository, latest)).await?.summary)
    }
}

fn variables() -> Vec<Variable> {
    let table = Shape::Table(TableSpec::new(2, Init::Zeros, "sparse"));
    let dense = Shape::Dense(DenseSpec { shape: vec![5, 1], block_floats: 3, striped: false });
    let variable = |(id, (name, shape)): (u32, (&str, Shape))| {
        let optimizer = Sgd { learning_rate: 0.1 }.into();
        let spec = VariableSpec { name: name.into(), optimizer, shape };
        Variable { id: VariableId(id), spec, history: Default::default() }
    };
    (1..).zip([("user", table.clone()), ("tags", table), ("weight", dense)]).map(variable).collect()
}

fn snapshot(rows: &[Row], weight: f32, lsn: Lsn, newer_than: Lsn) -> Vec<Chunk> {
    let described = |variable: &Variable| {
        let removed =
            rows.iter().filter(|row| row.0 == variable.spec.name && row.2.is_nan()).count();
        let table = v1::TableState { removed: removed as u64, ..Default::default() };
        let table = (removed > 0).then_some(table);
        v1::SnapshotVariable { variable: Some(variable.into()), steps: 1, table }
    };
    let mut pieces = vec![Chunk::Metadata(v1::SnapshotMetadata {
        lsn: lsn.0,
        newer_than: newer_than.0,
        variables: variables().iter().map(described).collect(),
        epochs: vec![v1::SnapshotEpoch { epoch: 1, previous_lsn: 0 }],
        closed: Some(v1::ClosedSessions::default()),
        ..Default::default()
    })];
    let bytes = |floats: &[f32]| bytemuck::cast_slice(floats).to_vec().into();
    for (variable, table) in [(1, "user"), (2, "tags")] {
        pieces.extend(rows.iter().filter(|row| row.0 == table).map(|&(_, value, first)| {
            let keys = Salt::new(table).key(value.as_bytes()).to_le_bytes().to_vec().into();
            if first.is_nan() {
                return Chunk::Keys(v1::SnapshotKeys {
                    variable,
                    removed: keys,
                    counts: bytes(&[]),
                });
            }
            let lsns = lsn.0.to_le_bytes().to_vec().into();
            let floats = bytes(&[first, 0.37]);
            Chunk::Rows(v1::SnapshotRows { variable, keys, lsns, floats, expected_rows: 0 })
        }));
    }
    let blocks = vec![0, 1];
    let lsns = vec![lsn.0; 2];
    let floats = bytes(&[1.0, 0.0, 1.0, 0.0, weight]);
    pieces.push(Chunk::Blocks(v1::SnapshotBlocks { variable: 3, blocks, lsns, floats }));
    let rows = rows.iter().filter(|row| !row.2.is_nan()).count() as u64;
    pieces.push(Chunk::End(v1::SnapshotEnd { rows, blocks: 2 }));
    pieces
}

/// Returns the network of the tiny job.
#[must_use]
pub fn graph() -> Graph {
    let node = |op_type: &str, input: [&str; 2], output: &str| NodeProto {
        input: input.map(Into::into).into(),
        output: vec![output.into()],
        op_type: op_type.into(),
        attribute: Vec::new(),
    };
    let mut concat = node("Concat", ["rows", "numbers"], "all");
    let axis =
        crate::onnx::proto::AttributeProto { name: "axis".into(), f: None, i: Some(1), r#type: 2 };
    concat.attribute.push(axis);
    let graph = GraphProto {
        node: vec![concat, node("MatMul", ["all", "weight"], "output")],
        name: JOB.into(),
        initializer: Vec::new(),
        input: vec![ValueInfoProto::batch("rows", &[4]), ValueInfoProto::batch("numbers", &[1])],
        output: vec![ValueInfoProto::batch("output", &[1])],
    };
    let parts =
        ["user", "tags"].map(|name| json!({"table": name, "features": [name], "pool": "feature"}));
    let described = json!({
        "weights": ["weight"],
        "inputs": [{"name": "rows", "kind": "rows", "parts": parts}, {"name": "numbers", "kind": "numbers"}],
        "outputs": ["output"],
        "predictions": [{"name": "click", "output": "output", "start": 0, "width": 1, "sigmoid": true}],
    });
    Graph { template: graph.into_model(), ..serde_json::from_value(described).expect("a graph") }
}

/// Returns a retrieval network for the tiny job, whose items are its tags. The user's vector is the
/// sum of `in.user` and the input `second`, which is `in.user` or `in.tags`.
#[must_use]
pub fn towers(second: &str) -> Graph {
    let node = |input: [&str; 2], output: &str| NodeProto {
        input: input.map(Into::into).into(),
        output: vec![output.into()],
        op_type: "Add".into(),
        attribute: Vec::new(),
    };
    let graph = GraphProto {
        node: vec![node(["in.user", second], "user"), node(["in.tags", "in.tags"], "item")],
        name: "towers".into(),
        initializer: Vec::new(),
        input: ["in.user", "in.tags"].map(|name| ValueInfoProto::batch(name, &[2])).into(),
        output: VECTORS.map(|name| ValueInfoProto::batch(name, &[2])).into(),
    };
    let inputs = ["user", "tags"].map(|name| {
        let part = json!({"table": name, "features": [name], "pool": "feature"});
        json!({"name": format!("in.{name}"), "kind": "rows", "parts": [part]})
    });
    let predictions = VECTORS.map(
        |side| json!({"name": side, "output": side, "start": 0, "width": 2, "sigmoid": false}),
    );
    let described =
        json!({"weights": [], "inputs": inputs, "outputs": VECTORS, "predictions": predictions});
    Graph { template: graph.into_model(), ..serde_json::from_value(described).expect("a graph") }
}
