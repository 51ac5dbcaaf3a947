//! Lets several processes write the parts of an export, and a later one resume it.
//!
//! They meet at the destination, so they need no cluster. The exporting process stores its plan
//! there. A process takes a part by creating a marker, and stores a receipt once the rows are in
//! place. Markers only save work: all processes write a part identically, so the exporting
//! process simply repeats the ones that take too long.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_model::export::FEATURES_FILE;
use futures::future::try_join_all;
use parking_lot::Mutex;
use prost::Message;

use super::parts::{Converter, Counts, Plan, Receipt};
use super::{Destination, Options};
use crate::{Error, Result};

pub(super) const PLAN_PREFIX: &str = ".downpour-plan-";
pub(super) const PART_PREFIX: &str = ".downpour-part-";
const TAKEN: &str = "taken";
const DONE: &str = "done";
/// How long other processes may take for a part, beyond twice the time of this one's slowest.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Shared {
    store: Store,
    converter: Arc<Converter>,
}

/// Creates an object. Returns false if it exists.
async fn create(store: &Store, object: &str, content: Bytes) -> Result<bool> {
    match store.create_from(object, content).await {
        Err(StoreError::Exists(_)) => Ok(false),
        created => Ok(created.map(|_| true)?),
    }
}

impl Shared {
    fn plan_name(&self) -> String {
        format!("{PLAN_PREFIX}{}", self.converter.id)
    }

    fn marker(&self, part: u32, state: &str) -> String {
        format!("{PART_PREFIX}{}-{part:05}.{state}", self.converter.id)
    }

    /// Returns the parts that have no marker of these states.
    async fn parts_without(&self, states: &[&str]) -> Result<Vec<u32>> {
        let files = self.store.list_sizes("").await?;
        if !files.contains_key(&self.plan_name()) {
            return Err(super::destination::overtaken(self.store.uri()));
        }
        let has = |part, state| files.contains_key(&self.marker(part, state));
        let parts = 0..self.converter.plan.parts;
        Ok(parts.filter(|&part| states.iter().all(|state| !has(part, state))).collect())
    }

    /// Writes the parts that have no marker. Returns the duration of each write.
    async fn write_free_parts(&self) -> Result<Vec<Duration>> {
        let mut free = self.parts_without(&[TAKEN, DONE]).await?;
        // In the same order, all processes would compete for every part.
        let order = RandomState::new();
        free.sort_by_key(|part| order.hash_one(part));
        let free = Mutex::new(free);
        let next = || free.lock().pop();
        let lane = |_| async {
            let mut times = Vec::new();
            while let Some(part) = next() {
                let started = Instant::now();
                if create(&self.store, &self.marker(part, TAKEN), Bytes::new()).await? {
                    self.write(part).await?;
                    times.push(started.elapsed());
                } else {
                    let left = self.parts_without(&[TAKEN, DONE]).await?;
                    free.lock().retain(|part| left.binary_search(part).is_ok());
                }
                let left = free.lock().len();
                self.converter.report(self.converter.plan.parts as usize - left)?;
            }
            Ok::<_, Error>(times)
        };
        Ok(try_join_all((0..self.converter.concurrency()).map(lane)).await?.concat())
    }

    /// Deletes what an earlier attempt has left of the parts that are not whole.
    async fn discard_damaged_parts(&self) -> Result<()> {
        let files = self.store.list_sizes("").await?;
        for part in 0..self.converter.plan.parts {
            let done = self.marker(part, DONE);
            if files.contains_key(&done) && self.receipt(part, &files).await?.is_none() {
                self.discard(part).await?;
            }
        }
        Ok(())
    }

    async fn discard(&self, part: u32) -> Result<()> {
        for object in [self.converter.file(part), self.marker(part, DONE), self.marker(part, TAKEN)]
        {
            self.store.delete(&object).await?;
        }
        Ok(())
    }

    /// Returns the receipt of a part, if it agrees with the sizes of `files`.
    async fn receipt(&self, part: u32, files: &BTreeMap<String, u64>) -> Result<Option<Receipt>> {
        let content = self.store.read(&self.marker(part, DONE), u64::MAX).await?;
        Ok(Receipt::decode(content).ok().filter(|receipt| {
            receipt.tables.len() == self.converter.plan.tables.len()
                && matches!(&receipt.files[..], [file] if files.get(&file.name) == Some(&file.bytes))
        }))
    }

    async fn write(&self, part: u32) -> Result<()> {
        let (receipt, contents) = self.converter.convert(part).await?;
        // The export may have been completed or replaced meanwhile.
        if !self.store.exists(&self.plan_name()).await? {
            self.store.delete(&self.marker(part, TAKEN)).await?;
            return Err(super::destination::overtaken(self.store.uri()));
        }
        for (file, content) in receipt.files.iter().zip(contents) {
            create(&self.store, &file.name, content).await?;
        }
        create(&self.store, &self.marker(part, DONE), receipt.encode_to_vec().into())
            .await
            .map(drop)
    }
}

/// Puts all parts into `destination`, and keeps those of an earlier attempt with the same plan.
pub(super) async fn write_all(
    converter: &Arc<Converter>,
    destination: &Destination,
) -> Result<Vec<Receipt>> {
    let shared = Shared { store: destination.store()?, converter: converter.clone() };
    create(&shared.store, &shared.plan_name(), converter.plan.encode_to_vec().into()).await?;
    destination.remove_unfinished(|name| name.contains(&converter.id)).await?;
    shared.discard_damaged_parts().await?;
    let mut patience = PATIENCE;
    loop {
        let slowest = shared.write_free_parts().await?.into_iter().max().unwrap_or_default();
        patience = patience.max(PATIENCE + 2 * slowest);
        let waiting = Instant::now();
        let mut missing = shared.parts_without(&[DONE]).await?;
        while !missing.is_empty() && waiting.elapsed() < patience {
            tokio::time::sleep(POLL_INTERVAL).await;
            missing = shared.parts_without(&[DONE]).await?;
        }
        if missing.is_empty() {
            break;
        }
        for part in missing {
            shared.store.delete(&shared.marker(part, TAKEN)).await?;
        }
    }
    let files = shared.store.list_sizes("").await?;
    let mut receipts = Vec::new();
    for part in 0..converter.plan.parts {
        let problem = "the file has changed during the export; export again to replace it";
        let changed = || Error::model(shared.store.full_name(&converter.file(part)), problem);
        receipts.push(shared.receipt(part, &files).await?.ok_or_else(changed)?);
    }
    Ok(receipts)
}

/// Writes parts of the export that another process makes to `path`, and waits until it is complete.
/// Returns the number of parts that this call has written, which is 0 for a small model.
///
/// Of `options`, only `progress` and `stop` apply.
///
/// # Errors
/// Fails if nothing changes at `path` for `timeout`. A process that cannot read the checkpoint or
/// write to `path` logs a warning and only waits.
pub async fn assist(path: &str, timeout: Duration, options: Options) -> Result<usize> {
    let location = Location::parse(path).map_err(StoreError::from)?;
    let mut written = 0;
    let mut failure = None;
    let mut known = BTreeMap::new();
    let mut changed = Instant::now();
    while !options.stop.is_cancelled() {
        if location.directory().is_none_or(std::path::Path::is_dir) {
            let store = Store::open(location.uri(), Access::Read)?;
            let files = store.list_sizes("").await?;
            if files.contains_key(FEATURES_FILE) {
                return Ok(written);
            }
            let is_new =
                |name: &&String| name.starts_with(PLAN_PREFIX) && !known.contains_key(*name);
            for plan in files.keys().filter(is_new) {
                failure = None;
                match follow_plan(&store, plan, &options).await {
                    Ok(parts) => written += parts,
                    // The plan may be of a killed export, which the next one will replace.
                    Err(error) if store.exists(plan).await? => {
                        tracing::warn!("cannot assist the export to {path}: {error}");
                        failure = Some(error);
                    }
                    Err(_) => {}
                }
            }
            if files != known {
                known = files;
                changed = Instant::now();
            }
        }
        if changed.elapsed() > timeout {
            let problem = format!(
                "no export has advanced here for {timeout:?}; check that another process exports \
                 to this path, and that both see the same files"
            );
            return Err(failure.unwrap_or_else(|| Error::model(path, problem)));
        }
        tokio::time::sleep((changed.elapsed() / 50).max(POLL_INTERVAL)).await;
    }
    Err(Error::Interrupted)
}

async fn follow_plan(store: &Store, name: &str, options: &Options) -> Result<usize> {
    let plan = Plan::decode(store.read(name, u64::MAX).await?);
    let plan = plan.map_err(|error| Error::model(store.full_name(name), error))?;
    let repository = Repository::new(Store::open(&plan.location, Access::Read)?);
    let checkpoint = CheckpointName::new(&plan.checkpoint);
    let checkpoint = checkpoint.map_err(|error| Error::model(name, error.problem))?;
    let chain = repository.chain(repository.manifest(&plan.job, &checkpoint).await?).await?;
    let converter =
        Converter::new(plan, (repository, chain.into()), Counts::new(), options.clone())?;
    Ok(Shared { store: store.clone(), converter }.write_free_parts().await?.len())
}
