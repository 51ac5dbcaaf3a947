//! A client whose pushes can be verified afterwards ([`Probe`], docs/internals/protocol.md 10).
//! [`acks`] measures its recovery time after outages. [`mod@bench`] has the workloads of
//! `psctl bench`.

#![deny(unsafe_code)]
#![warn(missing_docs)]

pub mod acks;
pub mod bench;
pub mod bulk;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use downpour_client::{
    Coordinators, Error, Job, PushBatch, RolledBack, RowGradients, Session, SessionOptions,
    TableRows,
};
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{JobSpec, Shape, TableSpec, VariableSpec};
use downpour_core::routing::shard_of;

use crate::acks::Acks;
use crate::bulk::Bulk;

/// Maximum number of unacknowledged pushes per client.
const IN_FLIGHT_MAX: usize = 8;
/// Size of each client's range of serial numbers. Client `i` starts at `i` times this value, so
/// ranges do not overlap.
const SERIALS_PER_CLIENT: u64 = 1 << 40;
const SERIALS: &str = "probe/serials";
const COUNTERS: &str = "probe/counters";

/// Returns the spec of a job for probes.
#[must_use]
pub fn job(name: &str, shards: u32, replicas: u32) -> JobSpec {
    JobSpec { name: name.into(), shards, replicas, min_in_sync: 1, seed: 1 }
}

/// Returns the spec of a table with one float per row, to which a push with gradient −1 adds 1.
#[must_use]
pub fn counting_table(name: &str) -> VariableSpec {
    VariableSpec {
        name: name.into(),
        optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 }),
        shape: Shape::Table(TableSpec::new(1, Init::Zeros, name)),
    }
}

/// The counts observed by one or more probes.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Number of acknowledged pushes.
    pub acknowledged: u64,
    /// Number of pushes that failed with an unknown outcome.
    pub unknown: u64,
    /// Number of acknowledged pushes whose effect is missing.
    pub lost: u64,
    /// Number of lost pushes that the session reported as rolled back, because their shard lost all
    /// replicas.
    pub reported_lost: u64,
    /// Number of push parts that the session reported as rolled back, by shard.
    pub rolled_back: BTreeMap<ShardId, u64>,
    /// Number of pushes that were applied more than once.
    pub duplicated: u64,
    /// Longest time between two acknowledgments of one client, in milliseconds.
    pub longest_ack_gap_ms: u64,
    /// Number of errors that the client library returned to its caller.
    pub client_errors: u64,
}

impl Tally {
    /// Combines the tallies of two clients.
    #[must_use]
    pub fn merge(self, other: &Tally) -> Tally {
        let mut rolled_back = self.rolled_back;
        for (shard, count) in &other.rolled_back {
            *rolled_back.entry(*shard).or_default() += count;
        }
        Tally {
            acknowledged: self.acknowledged + other.acknowledged,
            unknown: self.unknown + other.unknown,
            lost: self.lost + other.lost,
            reported_lost: self.reported_lost + other.reported_lost,
            rolled_back,
            duplicated: self.duplicated + other.duplicated,
            longest_ack_gap_ms: self.longest_ack_gap_ms.max(other.longest_ack_gap_ms),
            client_errors: self.client_errors + other.client_errors,
        }
    }
}

/// A client that pushes continuously until it is stopped.
pub struct Probe {
    coordinators: Coordinators,
    job: JobSpec,
    session: Session,
    serials: VariableId,
    counters: VariableId,
    /// Keys of the counter rows that every push increments in addition to its own serial row: one
    /// per shard, unless changed by [`Probe::set_rows_per_shard`].
    counter_keys: Vec<u64>,
    bulk: Option<Arc<Bulk>>,
    acks: Arc<Acks>,
    next_serial: u64,
    first_serial: u64,
    unknown_serials: BTreeSet<u64>,
    /// Rollbacks reported by earlier sessions.
    rolled_back: Vec<RolledBack>,
    tally: Tally,
    last_ack: Option<Instant>,
}

impl Probe {
    /// Joins the job as client number `index`, counted from 0. Creates the job if necessary.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or has a different job with the same name.
    pub async fn join(coordinators: &Coordinators, job: &JobSpec, index: u64) -> Result<Probe> {
        Self::join_timed(coordinators, job, index, Arc::default()).await
    }

    /// Like [`Probe::join`], but records every acknowledgment in `acks`.
    ///
    /// # Errors
    /// See [`Probe::join`].
    pub async fn join_timed(
        coordinators: &Coordinators,
        job: &JobSpec,
        index: u64,
        acks: Arc<Acks>,
    ) -> Result<Probe> {
        let options = SessionOptions::worker(format!("probe-{index}"));
        let session = Session::open(coordinators, &Job::Create(job.clone()), options)
            .await
            .context("cannot open the probe's session")?;
        let tables = [counting_table(SERIALS), counting_table(COUNTERS)];
        let defined = session.define(&tables).await.context("cannot define the probe's tables")?;
        let first_serial = index * SERIALS_PER_CLIENT;
        Ok(Probe {
            coordinators: coordinators.clone(),
            job: job.clone(),
            counter_keys: keys_on_shards(tables[1].routing_salt(), job.shards, |_| 1),
            bulk: None,
            acks,
            session,
            serials: defined[0].variable.id,
            counters: defined[1].variable.id,
            next_serial: first_serial,
            first_serial,
            unknown_serials: BTreeSet::new(),
            rolled_back: Vec::new(),
            tally: Tally::default(),
            last_ack: None,
        })
    }

    /// Makes every push increment `rows(shard)` counter rows on each shard. All clients of a job
    /// must use the same setting from their first push.
    pub fn set_rows_per_shard(&mut self, rows: impl Fn(ShardId) -> usize) {
        let salt = counting_table(COUNTERS).routing_salt();
        self.counter_keys = keys_on_shards(salt, self.job.shards, rows);
    }

    /// Makes every push also update some rows of `bulk`. All clients of a job must use the same
    /// table from their first push.
    pub fn set_bulk(&mut self, bulk: Arc<Bulk>) {
        self.bulk = Some(bulk);
    }

    /// Pushes until `stop` is set.
    ///
    /// # Errors
    /// Fails like [`Probe::push_until`], or if the session ends before `stop` is set. Later faults
    /// would then hit an idle client and wrongly appear harmless.
    pub async fn push_until_set(&mut self, stop: &AtomicBool) -> Result<()> {
        self.push_until(|_| stop.load(Ordering::Relaxed)).await?;
        match self.session.ended() {
            Some(error) if !stop.load(Ordering::Relaxed) => {
                bail!("the session ended before the probe was stopped: {error}")
            }
            _ => Ok(()),
        }
    }

    /// Pushes, with several pushes in flight, until `stop` returns true. Returns early if the
    /// session ends, which counts in [`Tally::client_errors`].
    ///
    /// # Errors
    /// Fails if a server rejects a push, which indicates a bug in the probe.
    pub async fn push_until(&mut self, mut stop: impl FnMut(&Tally) -> bool) -> Result<()> {
        let mut waiting: VecDeque<(u64, Instant, downpour_client::PushTicket)> = VecDeque::new();
        self.last_ack = Some(Instant::now());
        loop {
            if let Some(error) = self.session.ended() {
                eprintln!("probe: the session ended: {error}");
                self.tally.client_errors += 1;
                self.unknown_serials.extend(waiting.into_iter().map(|(serial, ..)| serial));
                return Ok(());
            }
            let stopping = stop(&self.tally);
            if !stopping && waiting.len() < IN_FLIGHT_MAX {
                let serial = self.next_serial;
                self.next_serial += 1;
                let sent = Instant::now();
                match self.push(serial).await {
                    Ok(ticket) => waiting.push_back((serial, sent, ticket)),
                    Err(error) => self.failed(serial, &error),
                }
                continue;
            }
            let Some((serial, sent, ticket)) = waiting.pop_front() else { return Ok(()) };
            match ticket.await {
                Ok(outcome) => {
                    outcome.applied()?;
                    self.acknowledge(sent);
                }
                Err(error) => self.failed(serial, &error),
            }
        }
    }

    async fn push(&self, serial: u64) -> Result<downpour_client::PushTicket, Error> {
        let counters = &self.counter_keys;
        let ones = vec![-1.0; counters.len()];
        let own = [serial];
        let mut rows = vec![
            RowGradients { variable: self.serials, keys: &own, gradients: (&[-1.0]).into() },
            RowGradients { variable: self.counters, keys: counters, gradients: (&ones).into() },
        ];
        let bulk_keys = self.bulk.as_ref().map(|bulk| bulk.keys_of(serial)).unwrap_or_default();
        rows.extend(self.bulk.as_ref().map(|bulk| bulk.push(&bulk_keys)));
        let clock = serial - self.first_serial;
        // Compression leaves a gradient of −1 as it is.
        self.session
            .push(&PushBatch { clock, rows, compresses: true, ..PushBatch::default() })
            .await
    }

    fn acknowledge(&mut self, sent: Instant) {
        self.tally.acknowledged += 1;
        let now = Instant::now();
        self.acks.acknowledged(sent, now);
        if let Some(last) = self.last_ack.replace(now) {
            let gap_ms = now.duration_since(last).as_millis() as u64;
            self.tally.longest_ack_gap_ms = self.tally.longest_ack_gap_ms.max(gap_ms);
        }
    }

    fn failed(&mut self, serial: u64, error: &Error) {
        eprintln!("probe: push {serial}: {error}");
        self.tally.client_errors += 1;
        self.unknown_serials.insert(serial);
    }

    /// Reads every serial row that this probe pushed, and counts lost and duplicated pushes.
    ///
    /// # Errors
    /// Fails if the rows cannot be read.
    pub async fn verify(mut self) -> Result<Tally> {
        self.reopen().await?;
        self.tally.unknown = self.unknown_serials.len() as u64;
        self.rolled_back.extend(self.session.rolled_back());
        for one in &self.rolled_back {
            *self.tally.rolled_back.entry(one.shard).or_default() += one.last + 1 - one.first;
        }
        let serials: Vec<u64> = (self.first_serial..self.next_serial).collect();
        for keys in serials.chunks(65_536) {
            let mut values = vec![0.0; keys.len()];
            let rows = TableRows { variable: self.serials, keys, values: &mut values };
            self.session.pull(&mut [rows], None).await.context("cannot read the serials back")?;
            for (serial, value) in keys.iter().zip(values) {
                let unknown = self.unknown_serials.contains(serial);
                let lost = value < 1.0 && !unknown;
                self.tally.lost += u64::from(lost);
                self.tally.reported_lost += u64::from(lost && self.is_rolled_back(*serial));
                self.tally.duplicated += u64::from(value > 1.0);
            }
        }
        // Close the session to free its state on the shards. If this fails, the coordinator closes
        // it after the session timeout.
        _ = self.session.close().await;
        Ok(self.tally)
    }

    /// Returns true if the session reported this push as rolled back on the shard of its serial
    /// row.
    fn is_rolled_back(&self, serial: u64) -> bool {
        let shard = self.shard_of_serial(serial);
        let clock = serial - self.first_serial;
        let in_range = |(first, last): (u64, u64)| (first..=last).contains(&clock);
        // The clock range of an old rollback is not retained, so it matches every push.
        { self.rolled_back.iter() }.any(|one| one.shard == shard && one.clocks.is_none_or(in_range))
    }

    fn shard_of_serial(&self, serial: u64) -> ShardId {
        shard_of(serial, counting_table(SERIALS).routing_salt(), self.job.shards)
    }

    /// Opens a new session if the current one has ended, because an ended session cannot pull.
    async fn reopen(&mut self) -> Result<()> {
        if self.session.ended().is_some() {
            self.rolled_back.extend(self.session.rolled_back());
            let options = SessionOptions::worker("verify");
            let job = Job::Create(self.job.clone());
            self.session = Session::open(&self.coordinators, &job, options).await?;
        }
        Ok(())
    }

    /// Returns the shard and value of every counter. Each push of every client adds 1 to each
    /// counter.
    ///
    /// # Errors
    /// Fails if the rows cannot be read.
    pub async fn counters(&mut self) -> Result<Vec<(ShardId, f32)>> {
        self.reopen().await?;
        let keys = &self.counter_keys;
        let mut values = vec![0.0; keys.len()];
        let rows = TableRows { variable: self.counters, keys, values: &mut values };
        self.session.pull(&mut [rows], None).await.context("cannot read the counters back")?;
        let salt = counting_table(COUNTERS).routing_salt();
        let shards = keys.iter().map(|&key| shard_of(key, salt, self.job.shards));
        Ok(shards.zip(values).collect())
    }
}

/// Verifies all probes of a job and returns their combined tally. Besides each client's serial
/// rows, it checks the shared counters on all shards and the [`Bulk`] rows.
///
/// # Errors
/// Fails if the rows cannot be read.
pub async fn verify_all(mut probes: Vec<Probe>) -> Result<Tally> {
    let counters = match probes.first_mut() {
        Some(probe) => probe.counters().await?,
        None => Vec::new(),
    };
    let bulk = probes.first().and_then(|probe| Some((probe, probe.bulk.as_ref()?)));
    let (lost, duplicated) = match bulk {
        Some((probe, bulk)) => {
            let pushes = probes.iter().flat_map(|one| {
                let serials = one.first_serial..one.next_serial;
                serials.map(|serial| (serial, !one.unknown_serials.contains(&serial)))
            });
            bulk.compare(&probe.session, pushes).await?
        }
        None => (0, 0),
    };
    let mut tally = Tally::default();
    for probe in probes {
        tally = tally.merge(&probe.verify().await?);
    }
    tally.lost = tally.lost.max(lost);
    tally.duplicated = tally.duplicated.max(duplicated);
    let min = tally.acknowledged;
    let max = tally.acknowledged + tally.unknown;
    // An `f32` counter is exact only up to 2^24. Beyond that, rely on the serial rows alone.
    let exact = max < 1 << f32::MANTISSA_DIGITS;
    for counter in counters.into_iter().filter(|_| exact).map(|(_, counter)| counter as u64) {
        tally.lost = tally.lost.max(min.saturating_sub(counter));
        tally.duplicated = tally.duplicated.max(counter.saturating_sub(max));
    }
    Ok(tally)
}

/// Returns the `wanted(shard)` smallest keys of each shard, sorted.
fn keys_on_shards(salt: u64, shards: u32, wanted: impl Fn(ShardId) -> usize) -> Vec<u64> {
    let mut wanted: Vec<usize> = (0..shards).map(|shard| wanted(ShardId(shard))).collect();
    let all: usize = wanted.iter().sum();
    let mut missing = |key: &u64| {
        let left = &mut wanted[shard_of(*key, salt, shards).0 as usize];
        let missing = *left > 0;
        *left -= usize::from(missing);
        missing
    };
    (0..).filter(|key| missing(key)).take(all).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_gets_the_requested_number_of_unique_keys() {
        let wanted = |shard: ShardId| if shard.0 < 3 { 21 } else { 2 };
        let salt = counting_table(COUNTERS).routing_salt();
        let shards = 16;
        let keys = keys_on_shards(salt, shards, wanted);
        assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "{keys:?}");
        for shard in (0..shards).map(ShardId) {
            let there = keys.iter().filter(|&&key| shard_of(key, salt, shards) == shard);
            assert_eq!(there.count(), wanted(shard), "{shard}");
        }
        assert_eq!(keys_on_shards(salt, shards, |_| 0), [0; 0]);
    }
}
