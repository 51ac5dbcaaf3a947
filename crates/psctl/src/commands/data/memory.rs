//! Estimates the server memory and disk space of a job from the distinct keys of its tables.
//!
//! This follows the layout in `ps/src/storage` and the models in `worker/src/models`, which psctl
//! does not link. `worker/tests/worker/cases/inspect.rs` compares it with real jobs.

use std::collections::BTreeMap;

use clap::value_parser;
use downpour_core::cluster::capacity::ReplicaSize;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerKind, OptimizerOptions, OptimizerSpec};
use downpour_core::model::spec::{
    BLOCK_FLOATS_DEFAULT, DenseSpec, REPLICAS_MAX, SHARDS_MAX, Shape, TableSpec, VariableSpec,
};
use downpour_core::routing::shard_of;
use downpour_data::profile::Distinct;
use downpour_engine::JobBuilder;
use downpour_features::Schema;
use serde::Serialize;

use crate::cli::Exit;
use crate::output::{self, bytes, count, plural};

const FLOAT_BYTES: u64 = 4;
/// The key and the LSN of a row.
const HEADER_BYTES: u64 = 16;
const PAGE_BYTES: u64 = 4 << 10;
/// The sizes of the slabs that hold a shard's rows, and how many of each it allocates in turn.
const SLABS: [(u64, u64); 4] =
    [(PAGE_BYTES / 2, 12), (PAGE_BYTES, 26), (32 << 10, 16), (256 << 10, u64::MAX)];
const SLAB_ROWS_MIN: u64 = 8;
/// The unit in which a server takes memory from the operating system.
const CHUNK_BYTES: u64 = 2 << 20;
/// Rows per index page: at most, and on average in a large index.
const INDEX_PAGE_ROWS: (u64, u64) = (676, 600);
/// Up to this many rows need no memory for their index.
const UNINDEXED_ROWS_MAX: u64 = 32;
/// The measured memory of a server outside its chunks during training: code, buffers and the log.
const PROCESS_BYTES: u64 = 36 << 20;
/// The share of its rows that a server with a disk is planned to keep there.
const COLD_SHARE: f64 = 0.9;

/// The settings of a job that affect memory, with the defaults of `downpour-worker train`.
#[derive(Debug, clap::Args)]
#[group(id = "job_options", multiple = true, requires = "schema")]
#[command(next_help_heading = "Memory estimate")]
pub(super) struct Options {
    /// Built-in model [default: your own, whose rows have the schema's `dim`]
    #[arg(long, value_name = "NAME")]
    model: Option<Model>,
    /// Comma-separated sizes of the hidden layers
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "256,128",
        value_parser = value_parser!(u64).range(1..=1 << 20)
    )]
    hidden: Vec<u64>,
    /// Optimizer for the embedding tables
    #[arg(long, value_name = "NAME", default_value = "adagrad")]
    optimizer_table: OptimizerKind,
    /// Optimizer for the dense weights
    #[arg(long, value_name = "NAME", default_value = "adam")]
    optimizer_dense: OptimizerKind,
    /// Momentum factor, which adds state to rms-prop
    #[arg(long, value_name = "FACTOR")]
    momentum: Option<f32>,
    /// Number of shards
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u32).range(1..=SHARDS_MAX.into()))]
    shards: u32,
    /// Number of replicas per shard [default: that of a job, which is 2 on several servers]
    #[arg(long, value_parser = value_parser!(u32).range(1..=REPLICAS_MAX.into()))]
    replicas: Option<u32>,
    /// Number of parameter servers [default: one per replica]
    #[arg(long)]
    servers: Option<u32>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Model {
    Lr,
    Deepfm,
}

/// The expected size of a job once it has trained on all rows.
#[derive(Debug, Serialize)]
pub(super) struct Estimate {
    tables: Vec<Table>,
    /// The dense weights and their optimizer state. `None` unless the model is built in.
    dense_bytes: Option<u64>,
    /// The rows and bytes of one replica of each shard, as in `psctl job list`.
    rows: u64,
    bytes: u64,
    shards: u32,
    replicas: u32,
    all_replicas_bytes: u64,
    servers: u32,
    /// The resident memory of the server with the most shards.
    server_bytes: u64,
    /// The same server if it has a disk, and memory for a tenth of its rows.
    with_disk: WithDisk,
    /// True if only a sample was read.
    lower_bound: bool,
}

#[derive(Debug, Serialize)]
struct WithDisk {
    server_bytes: u64,
    /// The most space that the rows take, with their old versions.
    disk_bytes: u64,
}

#[derive(Debug, Serialize)]
struct Table {
    name: String,
    rows: u64,
    rows_exact: bool,
    /// Floats per row: weights, and optimizer state.
    dim: u32,
    state: u64,
    bytes: u64,
}

impl Options {
    pub(super) fn replicas(&self) -> u32 {
        self.replicas.unwrap_or_else(|| JobBuilder::replicas_on(self.servers.unwrap_or(1)))
    }

    pub(super) fn servers(&self) -> Result<u32, Exit> {
        let replicas = self.replicas();
        match self.servers.unwrap_or(replicas) {
            servers if servers >= replicas => Ok(servers),
            _ => Err(Exit::Usage(format!(
                "each replica needs its own server; pass --servers {replicas} or more"
            ))),
        }
    }

    pub(super) fn estimate(
        &self,
        schema: &Schema,
        keys: &BTreeMap<String, Distinct>,
        lower_bound: bool,
    ) -> anyhow::Result<Estimate> {
        let optimizer = self.optimizer(self.optimizer_table)?;
        let mut tables = Vec::new();
        let mut has_unknown_savings = false;
        for ((name, dim), keys) in schema.tables()?.into_iter().zip(keys.values()) {
            let dim = self.row_dim(dim);
            let shape = Shape::Table(TableSpec::new(dim, Init::Zeros, name));
            let salt = VariableSpec { name: name.into(), optimizer, shape }.routing_salt();
            let state = optimizer.state_width(dim as usize) as u64;
            let storage = schema.storage(name).unwrap_or_default();
            let layout = storage.layout(dim as usize, &optimizer);
            let budget = storage.shard_rows_max(layout, self.shards).unwrap_or(u64::MAX);
            if storage.admit_after > 1 || storage.expire_after.is_some() {
                has_unknown_savings = true;
            }
            let shards = rows_per_shard(keys, salt, self.shards).into_iter();
            tables.push(Table {
                name: name.into(),
                rows: keys.count().min(budget.saturating_mul(self.shards.into())),
                rows_exact: keys.exact().is_some(),
                dim,
                state,
                bytes: shards
                    .map(|rows| shard_bytes(rows.min(budget), layout.words() as u64))
                    .sum(),
            });
        }
        if has_unknown_savings {
            print_status!(
                "note: the memory estimate ignores the rows that admission and expiry save"
            );
        }
        let dense = self.optimizer(self.optimizer_dense)?;
        let dense_bytes = self.model.map(|model| {
            let floats = self.dense_floats(model, schema);
            (floats + dense.state_width(floats as usize) as u64) * FLOAT_BYTES
        });
        let bytes = tables.iter().map(|table| table.bytes).chain(dense_bytes).sum::<u64>();
        let servers = self.servers()?;
        let replicas = self.replicas();
        let hosted = (self.shards * replicas).div_ceil(servers);
        let rows = tables.iter().map(|table| table.rows).sum();
        let fixed_bytes = dense_bytes.unwrap_or(0);
        let size = ReplicaSize { bytes, rows, row_bytes: bytes - fixed_bytes, fixed_bytes };
        let space = size.part(hosted, self.shards).space(COLD_SHARE);
        Ok(Estimate {
            rows,
            tables,
            dense_bytes,
            bytes,
            shards: self.shards,
            replicas,
            all_replicas_bytes: bytes * u64::from(replicas),
            servers,
            server_bytes: resident_bytes(bytes / u64::from(self.shards) * u64::from(hosted)),
            with_disk: WithDisk {
                server_bytes: resident_bytes(space.memory_bytes),
                disk_bytes: space.disk_bytes,
            },
            lower_bound,
        })
    }

    /// Returns the model's tables, and its dense weights as one variable if their number is known.
    pub(super) fn variables(
        &self,
        schema: &Schema,
        dense_weights: Option<u32>,
    ) -> anyhow::Result<Vec<VariableSpec>> {
        let optimizer = self.optimizer(self.optimizer_table)?;
        let tables = schema.tables()?.into_iter().map(|(name, dim)| {
            (name, Shape::Table(TableSpec::new(self.row_dim(dim), Init::Zeros, name)))
        });
        let built_in = self.model.map(|model| self.dense_floats(model, schema));
        let dense = built_in.or_else(|| dense_weights.map(u64::from)).map(|floats| {
            let block_floats = BLOCK_FLOATS_DEFAULT;
            ("dense", Shape::Dense(DenseSpec { shape: vec![floats], block_floats, striped: true }))
        });
        let spec = |(name, shape): (&str, _)| VariableSpec { name: name.into(), optimizer, shape };
        Ok(tables.chain(dense).map(spec).collect())
    }

    fn row_dim(&self, dim: u32) -> u32 {
        match self.model {
            Some(Model::Lr) => 1,
            Some(Model::Deepfm) => dim + 1,
            None => dim,
        }
    }

    fn optimizer(&self, kind: OptimizerKind) -> Result<OptimizerSpec, Exit> {
        let options = OptimizerOptions { momentum: self.momentum, ..OptimizerOptions::default() };
        options.apply(OptimizerSpec::new(kind.rule(1.0))).map_err(Exit::Usage)
    }

    /// Returns the number of dense weights, without the few of normalization layers.
    fn dense_floats(&self, model: Model, schema: &Schema) -> u64 {
        let numbers = schema.numbers().len() as u64;
        let labels = schema.labels().len() as u64;
        let embeddings: u64 = schema.features().iter().map(|feature| u64::from(feature.dim)).sum();
        let widths = [&[embeddings + numbers], &self.hidden[..], &[labels]].concat();
        let layers: u64 = widths.windows(2).map(|layer| (layer[0] + 1) * layer[1]).sum();
        match model {
            Model::Lr => numbers + 1,
            Model::Deepfm => layers + numbers * labels,
        }
    }
}

/// Returns the rows of a table on each shard. Their spread matters, because slabs round them up.
fn rows_per_shard(keys: &Distinct, salt: u64, shards: u32) -> Vec<u64> {
    let mut rows = vec![0; shards as usize];
    let route = |key: u64| rows[shard_of(key, salt, shards).0 as usize] += 1;
    if let Some(keys) = keys.exact() {
        keys.iter().copied().for_each(route);
        return rows;
    }
    // Route fewer, arbitrary keys. Deviations from the mean grow with the square root of the count.
    let routed = keys.count().min(64 * u64::from(shards));
    (0..routed).for_each(route);
    let mean = routed as f64 / f64::from(shards);
    let scale = keys.count() as f64 / routed as f64;
    let scaled = |rows: u64| (mean * scale + (rows as f64 - mean) * scale.sqrt()).round() as u64;
    rows.into_iter().map(scaled).collect()
}

/// Returns the memory of a table's index on one shard. Up to a page, it doubles when it is full.
fn index_bytes(rows: u64) -> u64 {
    let (page_rows_max, page_rows) = INDEX_PAGE_ROWS;
    if rows <= UNINDEXED_ROWS_MAX {
        return 0;
    }
    if rows <= page_rows_max {
        return (rows * PAGE_BYTES).div_ceil(page_rows_max).next_power_of_two();
    }
    (rows / page_rows_max + 1).max(rows / page_rows) * PAGE_BYTES
}

/// Returns the memory of a table's slabs and index on one shard, for rows of `floats` floats.
fn shard_bytes(rows: u64, floats: u64) -> u64 {
    let row_bytes = HEADER_BYTES + floats * FLOAT_BYTES;
    let mut bytes = index_bytes(rows);
    let slab_bytes = |size: u64| {
        let least = size.max(SLAB_ROWS_MIN * row_bytes);
        let size = SLABS.into_iter().map(|(size, _)| size).find(|size| *size >= least);
        size.unwrap_or_else(|| least.next_multiple_of(CHUNK_BYTES))
    };
    // Below a page and the first regular slab, the only slab grows by a quarter at a time.
    let mut capacity = 0;
    while capacity * row_bytes < slab_bytes(0).min(PAGE_BYTES) {
        if capacity >= rows {
            return bytes + capacity * row_bytes;
        }
        capacity += 1 + capacity / 4;
    }
    let mut left = rows;
    for (size, slabs_max) in SLABS {
        let size = slab_bytes(size);
        let slabs = left.div_ceil(size / row_bytes).min(slabs_max);
        bytes += slabs * size;
        left = left.saturating_sub(slabs * (size / row_bytes));
    }
    bytes
}

/// Returns the resident memory of a server whose replicas take `bytes`.
fn resident_bytes(bytes: u64) -> u64 {
    let chunks = bytes.div_ceil(CHUNK_BYTES);
    let spare_chunks = (chunks / 16).clamp(4, 16);
    (chunks + spare_chunks) * CHUNK_BYTES + PROCESS_BYTES
}

impl Estimate {
    pub(super) fn text(&self) -> String {
        let tables = self.tables.iter().map(|table| {
            let rows = super::columns::approximate(table.rows, table.rows_exact);
            let dim = table.dim.to_string();
            let state = table.state.to_string();
            vec![table.name.clone(), rows, dim, state, bytes(table.bytes)]
        });
        let tables = output::table(&["TABLE", ">ROWS", ">DIM", ">STATE", ">MEMORY"], tables);
        let about = if self.lower_bound { "at least" } else { "about" };
        let size = |size: u64, note: String| format!("{about} {} {note}", bytes(size));
        let dense = self.dense_bytes.map_or_else(
            || "not included; pass --model for a built-in model, which also sets DIM".into(),
            bytes,
        );
        let totals = [
            ("Table rows:", format!("{about} {}", count(self.rows))),
            ("Dense weights:", dense),
            ("Job size:", size(self.bytes, format!("in {}", plural(self.shards, "shard")))),
            (
                "All replicas:",
                size(self.all_replicas_bytes, format!("with {}", plural(self.replicas, "replica"))),
            ),
            (
                "Memory per server:",
                size(self.server_bytes, format!("with {}", plural(self.servers, "server"))),
            ),
            (
                "Or with --disk:",
                size(
                    self.with_disk.server_bytes,
                    format!(
                        "of memory and {} of disk, with a tenth of the rows cached",
                        bytes(self.with_disk.disk_bytes)
                    ),
                ),
            ),
        ];
        let totals = totals.into_iter().map(|(name, value)| vec![name.into(), value]);
        format!("{tables}\n\n{}", output::table(&[], totals))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_rows_take_no_page_and_many_23_extra_bytes() {
        assert_eq!([0, 1, 5].map(|rows| shard_bytes(rows, 32)), [0, 144, 6 * 144]);
        assert_eq!([29, 33].map(|rows| shard_bytes(rows, 32) - 3 * PAGE_BYTES / 2), [0, 256]);
        assert_eq!(shard_bytes(10_000_000, 32) / 1_000_000, 1508);
        assert_eq!(shard_bytes(1, 65_536), 4 * 1024 * 1024);
    }
}
