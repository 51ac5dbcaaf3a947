//! Writes and reads many rows outside of training: assignments and scans.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use downpour_core::id::{ServerRef, ShardId, VariableId};
use downpour_core::model::spec::{Variable, VariableSpec};
use downpour_core::model::tensor_bytes::floats;
use downpour_core::protocol::dedup::RejectionReason;
use downpour_core::protocol::marks::{Marks, RunMarks, TaskStep};
use downpour_core::routing::shard_of;
use downpour_proto::convert::validate::LOOKUP_KEYS_MAX;
use downpour_proto::tensor::Keys;
use downpour_proto::v1;

use crate::push::assignment::Assignment;
use crate::push::{MarkedShards, PushBatch, PushTicket};
use crate::session::Session;
use crate::session::primaries::{Primaries, Primary};
use crate::{Error, JobState, RejectionKind};

/// Approximate number of floats in one push of an assignment.
const PUSH_FLOATS: usize = 1 << 18;
/// Maximum number of unacknowledged pushes of an assignment.
const PUSHES_IN_FLIGHT_MAX: usize = 4;

impl Session {
    /// Overwrites rows or blocks, and waits until every in-sync replica has them. An assignment of
    /// any size is accepted, and is sent as several pushes.
    ///
    /// # Errors
    /// Fails without sending anything if the assignment does not match the variable, repeats a key
    /// or has a value that is not finite. If a server is at its memory limit, or the cluster fails,
    /// some of the rows may have been assigned.
    pub async fn assign(&self, assignment: Assignment<'_>) -> Result<(), Error> {
        let stride = assignment.check(&self.state().view)?;
        let count = (PUSH_FLOATS / stride).max(1);
        let mut tickets = VecDeque::new();
        for (keys, values) in
            assignment.keys.chunks(count).zip(assignment.values.chunks(count * stride))
        {
            if tickets.len() == PUSHES_IN_FLIGHT_MAX
                && let Some(ticket) = tickets.pop_front()
            {
                assigned(ticket).await?;
            }
            let assignments = vec![Assignment { keys, values, ..assignment }];
            tickets.push_back(self.push(&PushBatch { assignments, ..PushBatch::default() }).await?);
        }
        for ticket in tickets {
            assigned(ticket).await?;
        }
        Ok(())
    }

    /// Makes `shards` ignore `step` and the earlier steps of its task, because the values that they
    /// were [assigned](Session::assign) include those.
    ///
    /// # Errors
    /// Fails as [`Session::push`] does.
    pub async fn mark(&self, step: TaskStep, shards: &[ShardId]) -> Result<(), Error> {
        let marked_shards = MarkedShards::Listed(shards);
        let batch = PushBatch { steps: &[step], marked_shards, ..PushBatch::default() };
        assigned(self.push(&batch).await?).await
    }

    /// Returns each shard's marks of `run`. A session that is closed in `view_version` cannot push
    /// anything that they lack.
    ///
    /// # Errors
    /// Fails as [`Session::count_rows`] does.
    pub async fn read_marks(&self, run: u64, view_version: u64) -> Result<Vec<Marks>, Error> {
        self.across_reshards(|state| self.read_marks_in(state, run, view_version)).await
    }

    async fn read_marks_in(
        &self,
        state: Arc<JobState>,
        run: u64,
        view_version: u64,
    ) -> Result<Vec<Marks>, Error> {
        let servers = Primaries::of_state(&state);
        let shards = state.view.spec.shards;
        let mut ahead = Ahead::default();
        let mut by_shard = Vec::new();
        for shard in 0..shards {
            let known = ahead.take(shard);
            let send = |mut primary: Primary| {
                let more_shards = primary.own_shards(ahead.unread(shard + 1..shards));
                let request = v1::ReadMarksRequest {
                    job: self.job().0,
                    incarnation: primary.server.incarnation.0,
                    shard,
                    epoch: primary.epoch.0,
                    view_version,
                    run,
                    more_shards: more_shards.clone(),
                };
                async move {
                    Ok(primary.client.read_marks(request).await?.map(|own| (own, more_shards)))
                }
            };
            let marks = match known {
                Some(v1::ReadMarksResponse { marks, .. }) => marks,
                None => {
                    let what = "read the progress of tasks";
                    let (own, asked) = servers.call(self, what, ShardId(shard), send).await?;
                    ahead.add(&asked, own.more);
                    own.marks
                }
            };
            by_shard.push(Marks(Vec::from_iter(marks.map(RunMarks::try_from).transpose()?)));
        }
        Ok(by_shard)
    }

    /// Checks that a table and the servers have room to import the unique `keys`. Trained rows make
    /// room if the table evicts, but imported and frozen ones do not. Nothing is reserved.
    ///
    /// # Errors
    /// Fails if the rows exceed the table's budget or the memory limit of a server, or as
    /// [`Session::count_rows`] does.
    pub async fn check_import(&self, table: VariableId, keys: &[u64]) -> Result<(), Error> {
        self.across_reshards(|state| self.check_import_in(state, table, keys)).await
    }

    async fn check_import_in(
        &self,
        state: Arc<JobState>,
        table: VariableId,
        keys: &[u64],
    ) -> Result<(), Error> {
        let unknown = || Error::unknown_variable(&state.view.spec.name, table);
        let spec = &state.view.variable(table).ok_or_else(unknown)?.spec;
        let row_bytes = spec.row_layout().ok_or_else(unknown)?.row_bytes();
        if spec.row_budget().is_none() {
            let free = self.least_free_bytes(&state, table).await?;
            if keys.len() as u64 * row_bytes <= free {
                return Ok(());
            }
        }
        let mut scan = self.scan_in(&state, table);
        let mut other_rows = 0;
        let mut needed_bytes = BTreeMap::<ServerRef, u64>::new();
        let mut free_bytes = BTreeMap::new();
        for (shard, keys) in by_shard(spec, keys, state.view.spec.shards) {
            let key_count = keys.len() as u64;
            let count = scan.look_up(shard, keys).await?;
            let other_pinned = count.pinned.saturating_sub(count.pinned_keys);
            other_rows += other_pinned;
            let new_rows = match spec.storage().policy() {
                Some(_) => (other_pinned + key_count).saturating_sub(count.rows),
                None => count.missing_keys,
            };
            let Some(route) = state.view.route(shard) else { continue };
            for &server in &route.in_sync {
                *needed_bytes.entry(server).or_default() += new_rows * row_bytes;
            }
            free_bytes.extend(route.primary.zip(count.free_bytes));
        }
        let refuse = |cause: String| {
            let message = format!("{} rows do not fit, so none was written: {cause}", keys.len());
            Err(Error::Rejected { what: "write rows", code: RejectionKind::Other, message })
        };
        let name = &spec.name;
        if let Some(budget) = spec.row_budget()
            && other_rows + keys.len() as u64 > budget
        {
            return refuse(format!(
                "the budget of table {name:?} is {budget} rows, and it has {other_rows} other rows \
                 that are imported or frozen; raise the budget with `psctl table set`"
            ));
        }
        for (server, needed) in needed_bytes {
            if let Some(free) = free_bytes.get(&server).filter(|&&free| needed > free) {
                return refuse(format!(
                    "table {name:?} needs {} MiB more on node {}, which has {} MiB left; add \
                     servers or raise their memory limit",
                    needed.div_ceil(1 << 20),
                    server.node,
                    free >> 20
                ));
            }
        }
        Ok(())
    }

    /// Returns the memory for new rows on the fullest primary, which is cheaper to ask for than the
    /// keys that are new.
    async fn least_free_bytes(
        &self,
        state: &Arc<JobState>,
        table: VariableId,
    ) -> Result<u64, Error> {
        let mut scan = self.scan_in(state, table);
        let mut least = u64::MAX;
        for shard in (0..scan.shards).map(ShardId) {
            let free = scan.look_up(shard, Vec::new()).await?.free_bytes;
            least = least.min(free.unwrap_or(u64::MAX));
        }
        Ok(least)
    }

    /// Returns those of `keys` for which a table has no row.
    ///
    /// # Errors
    /// Fails as [`Session::count_rows`] does.
    pub async fn missing_keys(&self, table: &Variable, keys: &[u64]) -> Result<Vec<u64>, Error> {
        self.across_reshards(|state| self.missing_keys_in(state, table, keys)).await
    }

    async fn missing_keys_in(
        &self,
        state: Arc<JobState>,
        table: &Variable,
        keys: &[u64],
    ) -> Result<Vec<u64>, Error> {
        let mut scan = self.scan_in(&state, table.id);
        let mut missing = Vec::new();
        for (shard, keys) in by_shard(&table.spec, keys, scan.shards) {
            if !keys.is_empty() {
                missing.extend(scan.look_up(shard, keys).await?.missing);
            }
        }
        Ok(missing)
    }

    /// Returns what a table keeps about each of `keys` besides its values, in their order.
    ///
    /// # Errors
    /// Fails as [`Session::count_rows`] does.
    pub async fn inspect_rows(
        &self,
        table: &Variable,
        keys: &[u64],
    ) -> Result<Vec<v1::RowStatus>, Error> {
        self.across_reshards(|state| self.inspect_rows_in(state, table, keys)).await
    }

    async fn inspect_rows_in(
        &self,
        state: Arc<JobState>,
        table: &Variable,
        keys: &[u64],
    ) -> Result<Vec<v1::RowStatus>, Error> {
        let servers = Primaries::of_state(&state);
        let mut found = BTreeMap::new();
        for (shard, keys) in by_shard(&table.spec, keys, state.view.spec.shards) {
            for keys in keys.chunks(LOOKUP_KEYS_MAX) {
                let send = |mut primary: Primary| {
                    let request = v1::InspectRowsRequest {
                        job: self.job().0,
                        incarnation: primary.server.incarnation.0,
                        shard: shard.0,
                        epoch: primary.epoch.0,
                        variable: table.id.0,
                        keys: keys.iter().flat_map(|key| key.to_le_bytes()).collect(),
                    };
                    async move { primary.client.inspect_rows(request).await }
                };
                let response = servers.call(self, "inspect rows", shard, send).await?;
                found.extend(keys.iter().copied().zip(response.rows));
            }
        }
        let rows = keys.iter().map(|key| found.get(key).copied()).collect::<Option<_>>();
        let problem = "the number of rows does not match the request".into();
        rows.ok_or_else(|| Error::Protocol { from: "a server".into(), problem })
    }

    /// Starts to list the rows of a table, or the blocks of a dense variable.
    #[must_use]
    pub fn scan(&self, variable: VariableId) -> Scan {
        self.scan_in(&self.state(), variable)
    }

    /// Starts to list the rows of a table. Its pages have only `keys`, and weights as `values`.
    #[must_use]
    pub fn scan_weights(&self, table: VariableId) -> Scan {
        Scan { weights_only: true, ..self.scan(table) }
    }

    fn scan_in(&self, state: &Arc<JobState>, variable: VariableId) -> Scan {
        Scan {
            session: self.clone(),
            variable,
            shards: state.view.spec.shards,
            shard: 0,
            cursor: 0,
            count: None,
            keys: Bytes::new(),
            other_tables: Vec::new(),
            weights_only: false,
            ahead: Ahead::default(),
            servers: Primaries::of_state(state),
        }
    }

    /// Runs `read` on the job's present shards, and again if a reshard has made it fail.
    pub(super) async fn across_reshards<T, F: Future<Output = Result<T, Error>>>(
        &self,
        read: impl Fn(Arc<JobState>) -> F,
    ) -> Result<T, Error> {
        loop {
            let state = self.state();
            let before = state.clone();
            let result = read(state).await;
            if result.is_ok() || self.state().view.has_same_shards(&before.view) {
                return result;
            }
        }
    }

    /// Counts the rows of a table, and those that would be removed now if it had the definition
    /// `table`. The shards are read one after the other, so this is not a snapshot.
    ///
    /// # Errors
    /// Fails if the session has ended, or a shard does not respond within the session's deadline.
    pub async fn count_rows(&self, table: &Variable) -> Result<RowCount, Error> {
        self.across_reshards(|state| self.count_rows_in(state, table)).await
    }

    /// Returns the number of rows of each table, with one request for each server.
    ///
    /// # Errors
    /// Fails as [`Session::count_rows`] does.
    pub async fn table_rows(&self, tables: &[VariableId]) -> Result<Vec<u64>, Error> {
        self.across_reshards(|state| self.table_rows_in(state, tables)).await
    }

    async fn table_rows_in(
        &self,
        state: Arc<JobState>,
        tables: &[VariableId],
    ) -> Result<Vec<u64>, Error> {
        let Some((&first, others)) = tables.split_first() else { return Ok(Vec::new()) };
        let other_tables = others.iter().map(|table| table.0).collect();
        let mut scan = Scan { other_tables, ..self.scan_in(&state, first) };
        let mut totals = vec![0; tables.len()];
        for shard in (0..scan.shards).map(ShardId) {
            let count = scan.look_up(shard, Vec::new()).await?;
            let rows = std::iter::once(count.rows).chain(count.other_rows);
            totals.iter_mut().zip(rows).for_each(|(total, rows)| *total += rows);
        }
        Ok(totals)
    }

    async fn count_rows_in(
        &self,
        state: Arc<JobState>,
        table: &Variable,
    ) -> Result<RowCount, Error> {
        let storage = table.spec.storage();
        let shards = state.view.spec.shards;
        let budget =
            table.spec.row_layout().and_then(|layout| storage.shard_rows_max(layout, shards));
        let mut scan = Scan { count: Some(storage.into()), ..self.scan_in(&state, table.id) };
        let mut total = RowCount::default();
        let mut expired = 0;
        while scan.shard < shards {
            let v1::ScanResponse { count, next, .. } = scan.advance().await?;
            let outdated = || Error::invalid("table", "a server cannot count rows; upgrade it");
            let count = count.ok_or_else(outdated)?;
            expired += count.expired;
            if next.is_none() {
                let kept = count.rows.saturating_sub(expired);
                total.rows += count.rows;
                total.bytes += count.bytes;
                total.expired += std::mem::take(&mut expired);
                total.pinned += count.pinned;
                total.over_budget +=
                    budget.map_or(0, |budget| kept.saturating_sub(budget.max(count.pinned)));
            }
        }
        Ok(total)
    }
}

/// The responses of shards that a server has sent together with that of an earlier one.
#[derive(Default)]
struct Ahead<T>(BTreeMap<u32, T>);

impl<T> Ahead<T> {
    fn unread(&self, shards: Range<u32>) -> impl Iterator<Item = u32> {
        shards.filter(|shard| !self.0.contains_key(shard))
    }

    fn add(&mut self, asked: &[v1::ShardEpoch], responses: Vec<T>) {
        self.0.extend(asked.iter().map(|asked| asked.shard).zip(responses));
    }

    fn take(&mut self, shard: u32) -> Option<T> {
        self.0.remove(&shard)
    }
}

/// The size of a table. Returned by [`Session::count_rows`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCount {
    /// The number of rows.
    pub rows: u64,
    /// The memory of one replica, in bytes.
    pub bytes: u64,
    /// The number of rows that have reached the age at which they expire.
    pub expired: u64,
    /// The number of other rows that exceed the budget.
    pub over_budget: u64,
    /// The number of rows that are never removed, because they are imported or frozen.
    pub pinned: u64,
}

/// Returns the distinct keys of each shard, in ascending order.
pub(super) fn by_shard(
    table: &VariableSpec,
    keys: &[u64],
    shards: u32,
) -> Vec<(ShardId, Vec<u64>)> {
    let salt = table.routing_salt();
    let mut parts = Vec::from_iter((0..shards).map(|shard| (ShardId(shard), Vec::new())));
    for &key in keys {
        parts[shard_of(key, salt, shards).0 as usize].1.push(key);
    }
    for (_, keys) in &mut parts {
        keys.sort_unstable();
        keys.dedup();
    }
    parts
}

async fn assigned(ticket: PushTicket) -> Result<(), Error> {
    match ticket.await?.applied() {
        Err(Error::PushRejected { shard, rejection })
            if rejection.reason == RejectionReason::MemoryLimit =>
        {
            let message = format!(
                "a server of shard {shard} is at its memory limit, so only some of the rows were \
                 stored; add servers or raise their memory limit, and try again"
            );
            Err(Error::Rejected { what: "assign rows", code: RejectionKind::Other, message })
        }
        applied => applied.map(drop),
    }
}

/// Some rows or blocks of a variable, in `f32`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// The keys or block numbers.
    pub keys: Vec<u64>,
    /// The weights of each row or block, each followed by its optimizer state.
    pub values: Vec<f32>,
    /// The number of updates that the page's shard has applied to the variable.
    pub steps: u64,
    /// The keys of the rows that were imported.
    pub imported: Vec<u64>,
}

/// Lists a variable page by page. Created by [`Session::scan`].
///
/// Each row that exists when the scan starts is returned exactly once, also across failovers. A
/// scan is not a snapshot: each page has the values at the time that it is read.
pub struct Scan {
    session: Session,
    variable: VariableId,
    /// The number of shards at the start.
    shards: u32,
    shard: u32,
    cursor: u32,
    /// If set, the rows are only counted.
    count: Option<v1::Storage>,
    /// The keys that a count looks up.
    keys: Bytes,
    /// The further tables whose rows a count has.
    other_tables: Vec<u32>,
    weights_only: bool,
    /// The first pages of later shards, for a request without `keys`.
    ahead: Ahead<v1::ScanResponse>,
    servers: Primaries,
}

impl Scan {
    /// Returns the next page, which is not empty and has about 512 KiB, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the variable is unknown, the session has ended, the job has been resharded since
    /// the scan started, or a shard does not respond within the session's deadline.
    pub async fn next(&mut self) -> Result<Option<Page>, Error> {
        let state = self.session.state();
        if state.view.variable(self.variable).is_none() {
            return Err(Error::unknown_variable(&state.view.spec.name, self.variable));
        }
        while self.shard < self.shards {
            let v1::ScanResponse { page, imported_keys, .. } = self.advance().await?;
            let v1::Assignment { keys, values, steps, .. } = page.unwrap_or_default();
            let keys: Vec<u64> = Keys::new("page.keys", &keys)?.iter().collect();
            if !keys.is_empty() {
                return Ok(Some(Page {
                    keys,
                    values: floats(&values).collect(),
                    steps: steps.unwrap_or(0),
                    imported: Keys::new("imported_keys", &imported_keys)?.iter().collect(),
                }));
            }
        }
        Ok(None)
    }

    /// Counts the rows of a shard, and those of its ascending `keys`.
    async fn look_up(&mut self, shard: ShardId, mut keys: Vec<u64>) -> Result<v1::RowCount, Error> {
        self.shard = shard.0;
        self.count = Some(v1::Storage::default());
        let mut total = v1::RowCount::default();
        loop {
            let chunk = keys.split_off(keys.len().saturating_sub(LOOKUP_KEYS_MAX));
            self.keys = chunk.into_iter().flat_map(u64::to_le_bytes).collect();
            let count = self.request_with_retries().await?.count.unwrap_or_default();
            total.missing.extend(&count.missing);
            total = v1::RowCount {
                missing: total.missing,
                missing_keys: total.missing_keys + count.missing_keys,
                pinned_keys: total.pinned_keys + count.pinned_keys,
                ..count
            };
            if keys.is_empty() {
                return Ok(total);
            }
        }
    }

    /// Requests the page at the cursor, and moves to the next one.
    async fn advance(&mut self) -> Result<v1::ScanResponse, Error> {
        let response = self.request_with_retries().await?;
        let next = response.next.map(|cursor| (self.shard, cursor));
        (self.shard, self.cursor) = next.unwrap_or((self.shard + 1, 0));
        Ok(response)
    }

    async fn request_with_retries(&mut self) -> Result<v1::ScanResponse, Error> {
        let is_first = self.cursor == 0 && self.keys.is_empty();
        if let Some(response) = self.ahead.take(self.shard).filter(|_| is_first) {
            return Ok(response);
        }
        let later = self.shard + 1..if is_first { self.shards } else { 0 };
        let send = |mut primary: Primary| {
            let more_shards = primary.own_shards(self.ahead.unread(later.clone()));
            let request = v1::ScanRequest {
                job: self.session.job().0,
                incarnation: primary.server.incarnation.0,
                shard: self.shard,
                epoch: primary.epoch.0,
                variable: self.variable.0,
                cursor: self.cursor,
                count: self.count,
                keys: self.keys.clone(),
                other_tables: self.other_tables.clone(),
                weights_only: self.weights_only,
                more_shards: more_shards.clone(),
            };
            async move { Ok(primary.client.scan(request).await?.map(|own| (own, more_shards))) }
        };
        let (mut response, asked) =
            self.servers.call(&self.session, "scan", ShardId(self.shard), send).await?;
        self.ahead.add(&asked, std::mem::take(&mut response.more));
        Ok(response)
    }
}
