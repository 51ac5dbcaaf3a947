//! Estimates the bytes of a training step, and how many servers' links they fill.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

use downpour_core::model::encoding::Encoding;
use downpour_core::model::spec::{Shape, VariableSpec};
use downpour_data::{Batches, Dataset as _, Files};
use downpour_features::{Encoder, Schema};
use downpour_proto::tensor::KEY_BYTES;
use serde::Serialize;

use crate::output::{bytes, plural};

/// The share of a link that the estimate uses. The rest is for headers, bursts and repairs.
const LINK_SHARE: f64 = 0.7;
/// The number that describes the pulled weights of a row.
const SUMMARY_BYTES: usize = 4;

/// The workers and links of a planned cluster.
#[derive(Debug, clap::Args)]
#[group(id = "network_options", multiple = true, requires = "schema", requires = "workers")]
#[command(next_help_heading = "Network estimate")]
pub(super) struct Options {
    /// Number of workers, for which to estimate the number of servers
    #[arg(long, value_name = "COUNT")]
    workers: Option<NonZeroU32>,
    /// Speed of a server's link in each direction, in Mbit/s
    #[arg(long, value_name = "MBIT", default_value = "10000")]
    link_mbit: NonZeroU32,
    /// Time that a worker computes in each step, in milliseconds
    #[arg(long, value_name = "MS", default_value = "10")]
    step_ms: NonZeroU32,
    /// Number of samples per step
    #[arg(long, value_name = "COUNT", default_value = "1024")]
    batch_size: NonZeroU32,
    /// Number of dense weights of your own model
    #[arg(long, value_name = "COUNT", conflicts_with = "model")]
    pub(super) dense_weights: Option<u32>,
}

/// The traffic of a job with and without compression.
#[derive(Debug, Serialize)]
pub(super) struct Estimate {
    workers: u32,
    /// False if the number of dense weights is unknown.
    includes_dense: bool,
    compressed: Demand,
    exact: Demand,
}

#[derive(Debug, PartialEq, Serialize)]
struct Demand {
    received_bytes_per_step: u64,
    sent_bytes_per_step: u64,
    servers: u32,
}

impl Options {
    /// Returns `None` without `--workers`. The first batch of `files` stands for all.
    pub(super) fn estimate(
        &self,
        files: Files,
        schema: &Schema,
        variables: &[VariableSpec],
        replicas: u32,
    ) -> anyhow::Result<Option<Estimate>> {
        let Some(workers) = self.workers.map(NonZeroU32::get) else { return Ok(None) };
        let splits = files.splits()?.to_vec();
        let encoder = Encoder::new(schema.clone());
        let batch_size = self.batch_size.get() as usize;
        let mut batches = Batches::new(Arc::new(files), encoder, splits, batch_size);
        let batch = batches.next().transpose()?.unwrap_or_default();
        let mut keys = BTreeMap::<&str, BTreeSet<u64>>::new();
        for (feature, own) in schema.features().iter().zip(batch.features) {
            keys.entry(&feature.table).or_default().extend(own.keys);
        }
        let rows = |table: &str| keys.get(table).map_or(0, BTreeSet::len);
        let steps_per_s = f64::from(workers) * 1000.0 / f64::from(self.step_ms.get());
        let bytes_per_s = LINK_SHARE * f64::from(self.link_mbit.get()) * 1e6 / 8.0;
        let [compressed, exact] = [true, false].map(|compresses| {
            demand(variables, rows, compresses, replicas, bytes_per_s / steps_per_s)
        });
        let includes_dense = variables.iter().any(|spec| matches!(spec.shape, Shape::Dense(_)));
        Ok(Some(Estimate { workers, includes_dense, compressed, exact }))
    }
}

/// `link_bytes` is what one link carries in the time between two steps of the job.
fn demand(
    variables: &[VariableSpec],
    rows: impl Fn(&str) -> usize,
    compresses: bool,
    replicas: u32,
    link_bytes: f64,
) -> Demand {
    let mut requested = 0;
    let mut pulled = 0;
    let mut pushed = 0;
    for spec in variables {
        let is_compressed = compresses && spec.is_compressible();
        let size = |encoding: Encoding, dim| encoding.when(is_compressed).row_bytes(dim);
        match &spec.shape {
            Shape::Table(table) => {
                let dim = table.dim as usize;
                let rows = rows(&spec.name);
                requested += rows * KEY_BYTES;
                pulled += rows * size(Encoding::Weights, dim);
                pushed += rows * (KEY_BYTES + size(Encoding::RowGradients, dim) + SUMMARY_BYTES);
            }
            Shape::Dense(dense) => {
                pulled += size(Encoding::Weights, dense.floats() as usize);
                pushed += size(Encoding::DenseGradients, dense.floats() as usize);
            }
        }
    }
    let sent = requested + pushed;
    // Replication leaves one server and enters another, so it adds to both directions.
    let busier_direction = sent.max(pulled) + (replicas as usize - 1) * pushed;
    Demand {
        received_bytes_per_step: pulled as u64,
        sent_bytes_per_step: sent as u64,
        servers: replicas.max((busier_direction as f64 / link_bytes).ceil() as u32),
    }
}

impl Estimate {
    pub(super) fn text(&self) -> String {
        let received = bytes(self.compressed.received_bytes_per_step);
        let sent = bytes(self.compressed.sent_bytes_per_step);
        let note = if self.includes_dense { "" } else { " for its tables; add --dense-weights" };
        format!(
            "A compressed step receives {received} and sends {sent}{note}.\n\
             For {}, the job needs the links of {}, or of {} without compression.",
            plural(self.workers, "worker"),
            plural(self.compressed.servers, "server"),
            self.exact.servers
        )
    }
}
