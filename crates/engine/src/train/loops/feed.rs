//! A training loop for callers that read their own data, and announce its keys in advance.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::SystemTime;

use downpour_features::{Encoded, Keys};

use super::reader::ReaderEvent;
use crate::batch::PreparedBatch;
use crate::job::Job;
use crate::spec::{Features, TableHandle};
use crate::tasks::StartPosition;
use crate::train::{Input, LoopOptions, OnNonFinite, Steps};
use crate::{Error, Result};

/// Announces the batches of a loop from [`Job::fed_loop`]. Dropping it ends the loop's data.
pub struct Feed(Sender<Vec<Vec<u64>>>);

impl Feed {
    /// Adds a batch that looks up these keys in each of the loop's tables. They may repeat.
    pub fn send(&self, keys: Vec<Vec<u64>>) {
        // If the loop has ended, its next step reports why.
        _ = self.0.send(keys);
    }
}

impl Job {
    /// Starts a training loop with one step for each batch of its [`Feed`], which should stay
    /// [`Steps::depth`] batches ahead. Without a `depth`, the loop chooses it.
    ///
    /// # Errors
    /// Fails if `tables` is empty or the cluster is unreachable.
    pub fn fed_loop(
        &self,
        tables: &[TableHandle],
        depth: Option<usize>,
        on_nonfinite: OnNonFinite,
    ) -> Result<(Feed, Steps)> {
        let add = |features: Features, table: &TableHandle| {
            features.one(&format!("table_{}", table.id()), table).raw()
        };
        let layout = Arc::new(tables.iter().fold(Features::new(), add).layout()?);
        let (metrics, clock) = self.start_own_loop()?;
        let (feed, batches) = channel::<Vec<Vec<u64>>>();
        let (sender, prepared) = tokio::sync::mpsc::channel(1);
        let prepare = move || {
            batches.into_iter().all(|lists| {
                let mut encoded = Encoded::empty(&layout.schema);
                for (feature, keys) in encoded.features.iter_mut().zip(lists) {
                    *feature =
                        Keys { offsets: vec![0, keys.len() as u32], keys, weights: Vec::new() };
                }
                let batch = PreparedBatch::new(&layout, encoded, SystemTime::now());
                sender.blocking_send(Ok(ReaderEvent::Batch(batch))).is_ok()
            })
        };
        std::thread::Builder::new()
            .name("downpour-reader".into())
            .spawn(prepare)
            .map_err(Error::Runtime)?;
        let options = LoopOptions { depth, on_nonfinite, ..LoopOptions::default() };
        let input = Input { prepared, data: None, tasks: None };
        let start = StartPosition { clock, ..StartPosition::default() };
        Ok((Feed(feed), Steps::run(self.clone(), options, input, Some(metrics), start)?))
    }
}
