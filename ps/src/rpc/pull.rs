//! Serves pull requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, SessionId, ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_node::trace::Span;
use downpour_proto::convert::{progress, validate};
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1::pull_part_response::Result as PullResult;
use downpour_proto::{Invalid, v1};
use prost::Message as _;
use prost::encoding::message;
use tonic::Status;

use crate::host::gate::Gate;
use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;
use crate::rpc::reply::pull_not_served;
use crate::rpc::service::is_addressed_to;
use crate::shard::state::{PullError, ShardState, Version};
use crate::shard::{NotServed, Redirect};
use crate::throttle::Throttle;

/// Maximum number of keys looked up per acquisition of a shard's lock.
const KEYS_PER_LOCK: usize = 2048;
/// Bytes reserved up front for a response's values. This covers a client's usual message, except
/// for large parts.
const TYPICAL_BYTES: usize = 768 << 10;
/// Maximum encoded size of a block index, in bytes.
const NUMBER_BYTES_MAX: usize = 5;
/// Maximum encoded size of a part, excluding its packs and dense variables.
const PART_BYTES_MAX: usize = 48;
/// Maximum encoded size of the job's progress, which only one part has.
const PROGRESS_BYTES_MAX: usize = 48;
/// Maximum encoded size of a pack in a part, excluding its values.
const ROWS_BYTES_MAX: usize = 5;
/// Maximum encoded size of a dense variable in a part, excluding its blocks.
const DENSE_BYTES_MAX: usize = 21;

/// Serves one pull. Rows are split off `out`, which reclaims the memory once they are sent, so
/// reuse it across pulls.
///
/// # Errors
/// Fails if the request is malformed or its response would exceed the message size limit.
pub(crate) async fn serve(
    host: Option<&Arc<ServerState>>,
    request: v1::PullRequest,
    out: &mut BytesMut,
) -> Result<v1::PullResponse, Status> {
    host.inspect(|host| host.activity.note());
    let span = Span::server(&request.traceparent, "downpour.v1.Shard/Pull");
    if span.is_recorded() {
        host.inspect(|host| host.name_job(&span, JobId(request.job)));
        let tables = request.parts.iter().flat_map(|part| &part.rows);
        span.int("downpour.rows", tables.map(|rows| rows.keys.len() / KEY_BYTES).sum::<usize>());
        span.shards(request.parts.iter().map(|part| part.shard));
    }
    let response = span.check(respond(host, request, out).await)?;
    if span.is_recorded() {
        span.int("downpour.bytes", response.encoded_len());
        for v1::PullPartResponse { shard, result } in &response.parts {
            match result {
                Some(PullResult::Redirect(_)) => span.fail(format_args!("shard {shard}: redirect")),
                Some(PullResult::Retry(_)) => span.fail(format_args!("shard {shard}: retry")),
                _ => {}
            }
        }
    }
    Ok(response)
}

async fn respond(
    host: Option<&Arc<ServerState>>,
    request: v1::PullRequest,
    out: &mut BytesMut,
) -> Result<v1::PullResponse, Status> {
    validate::pull_request(&request)?;
    let Some(host) = host.filter(|_| is_addressed_to(host, request.incarnation)) else {
        let redirect =
            |key| host.map_or(Redirect::UNKNOWN, |host| host.redirect_for_other_incarnation(key));
        let parts = request.parts.iter().map(|part| v1::PullPartResponse {
            shard: part.shard,
            result: Some(PullResult::Redirect(
                redirect(ShardKey { job: JobId(request.job), shard: ShardId(part.shard) }).into(),
            )),
        });
        return Ok(v1::PullResponse { parts: parts.collect(), crowded: false });
    };
    if let Some(mut gate) = Gate::open(host) {
        for part in &request.parts {
            let key = ShardKey { job: JobId(request.job), shard: ShardId(part.shard) };
            let lists = part.rows.iter().flat_map(|rows| rows.pack().lists());
            gate.add(key, |state| state.plan_rows(lists));
        }
        gate.send_hints();
        // A pull can also read the rows that find no place in memory.
        gate.fetch().await;
    }
    out.clear();
    out.reserve(TYPICAL_BYTES);
    let value_capacity = value_capacity(&request.parts);
    let mut remaining = value_capacity;
    let mut parts = Vec::with_capacity(request.parts.len());
    let mut throttle = Throttle::start();
    for part in request.parts {
        let shard = part.shard;
        let key = ShardKey { job: JobId(request.job), shard: ShardId(shard) };
        let result = match pull_part(host, key, part, out, &mut remaining, &mut throttle).await {
            Ok(pulled) => PullResult::Pulled(pulled),
            Err(PartError::NotServed(not_served)) => {
                // A large part may already have written rows. They must not end up in the next
                // part.
                out.clear();
                pull_not_served(not_served)
            }
            Err(PartError::Invalid(invalid)) => return Err(invalid.into()),
        };
        parts.push(v1::PullPartResponse { shard, result: Some(result) });
        throttle.maybe_yield().await;
    }
    host.process.metrics.pulled_bytes.inc_by((value_capacity - remaining) as u64);
    Ok(v1::PullResponse { parts, crowded: host.process.threads.crowded() })
}

/// Returns the bytes available for values and block indices in the response to these parts.
fn value_capacity(parts: &[v1::PullPart]) -> usize {
    let overhead = |part: &v1::PullPart| {
        PART_BYTES_MAX + part.rows.len() * ROWS_BYTES_MAX + part.dense.len() * DENSE_BYTES_MAX
    };
    (MESSAGE_BYTES_MAX - PROGRESS_BYTES_MAX).saturating_sub(parts.iter().map(overhead).sum())
}

/// The reason why a part returned no values.
enum PartError {
    NotServed(NotServed),
    Invalid(Invalid),
}

impl From<NotServed> for PartError {
    fn from(not_served: NotServed) -> Self {
        PartError::NotServed(not_served)
    }
}

impl From<PullError> for PartError {
    fn from(error: PullError) -> Self {
        match error {
            // The client got the variable from the coordinator, so this server will see it soon.
            PullError::Unknown(_) => NotServed::Retry(v1::RetryReason::NotReady).into(),
            PullError::Mismatch(_) => {
                PartError::Invalid(Invalid::new("parts.variable", error.to_string()))
            }
        }
    }
}

async fn pull_part(
    host: &Arc<ServerState>,
    key: ShardKey,
    part: v1::PullPart,
    out: &mut BytesMut,
    remaining: &mut usize,
    throttle: &mut Throttle,
) -> Result<v1::PulledPart, PartError> {
    let hosted = host.hosted(key).ok_or_else(|| host.not_hosted(key))?;
    let read = |read: &mut dyn FnMut(&ShardState) -> Result<bool, PartError>| {
        let shard = hosted.shard.lock();
        shard.read_rows(PrimaryEpoch(part.epoch), host.lease.contact(), read)?
    };
    let mut pulled = v1::PulledPart::default();
    let version = if part.latest { Version::Latest } else { Version::Stored };
    let mut rows = Rows::new(&part.rows, version);
    let remaining_before = *remaining;
    let mut sequence = None;
    let pull_some = |state: &ShardState,
                     rows: &mut Rows,
                     pulled: &mut v1::PulledPart,
                     out: &mut BytesMut,
                     remaining| {
        let done = rows.pull_some(state, out)?;
        if done {
            pulled.rows = rows.finish(out);
            pulled.state = state.pull_state(&part, &rows.hints, remaining, out);
        }
        Ok(done)
    };
    // A part of typical size is read with a single acquisition of the lock.
    let mut done = read(&mut |state| {
        (pulled.lsn, pulled.clock) = (state.last().0, state.clock());
        pulled.changed_lsn = state.changed.0;
        pulled.progress = progress::to_wire(state.progress());
        if part.rows.is_empty() && part.dense.is_empty() {
            pulled.row_updates = progress::row_updates_to_wire(state.row_updates);
        }
        sequence = part.state.as_ref().map(|wanted| state.last_sequence(SessionId(wanted.session)));
        for wanted in &part.dense {
            pulled.dense.push(pull_dense(state, wanted, version, remaining)?);
        }
        rows.reserve(state, out, remaining)?;
        pull_some(state, &mut rows, &mut pulled, out, *remaining)
    })?;
    let named: usize = part.rows.iter().map(|rows| rows.keys.len() / KEY_BYTES).sum();
    hosted.pulled_rows.fetch_add(named as u64, Ordering::Relaxed);
    hosted.pulled_bytes.fetch_add((remaining_before - *remaining) as u64, Ordering::Relaxed);
    while !done {
        throttle.maybe_yield().await;
        done = read(&mut |state| pull_some(state, &mut rows, &mut pulled, out, *remaining))?;
    }
    // A push between two acquisitions is in only some of the rows.
    pulled.state.take_if(|state| Some(state.sequence) != sequence);
    *remaining -= pulled.state.as_ref().map_or(0, |state| message::encoded_len(4, state));
    let uneven_bytes = pulled.rows.iter().map(Bytes::len).sum::<usize>() - rows.even_bytes();
    if uneven_bytes > 0 {
        take_capacity("parts.rows.keys", remaining, uneven_bytes)?;
        hosted.pulled_bytes.fetch_add(uneven_bytes as u64, Ordering::Relaxed);
    }
    Ok(pulled)
}

fn pull_dense(
    state: &ShardState,
    wanted: &v1::PullDense,
    version: Version,
    remaining: &mut usize,
) -> Result<v1::PulledDense, PartError> {
    let id = VariableId(wanted.variable);
    let have = Lsn(wanted.have_lsn);
    let among = wanted.blocks();
    let encoding = Encoding::Weights.when(wanted.compressed);
    let (bytes, blocks) = state.dense_size(id, have, &among, encoding)?;
    take_capacity("parts.dense", remaining, bytes + blocks * NUMBER_BYTES_MAX)?;
    let pulled = state.pull_dense(id, have, &among, encoding, version)?;
    take_capacity("parts.dense", remaining, pulled.values.len() - bytes)?;
    Ok(pulled)
}

/// Reads the rows of one part into a single buffer, incrementally.
struct Rows<'a> {
    wanted: &'a [v1::PullRows],
    version: Version,
    /// The keys of all tables, in lists of at most [`KEYS_PER_LOCK`].
    lists: Vec<(VariableId, Keys<'a>, Encoding)>,
    /// Index of the next entry of `lists`.
    next: usize,
    /// The shape of the values of each entry of `wanted`.
    packs: Vec<PackShape>,
    /// The likely row of each key so far.
    hints: Vec<u32>,
}

struct PackShape {
    rows: usize,
    dim: usize,
    encoding: Encoding,
}

impl PackShape {
    /// Returns the size of the values if they have no uneven groups.
    fn even_bytes(&self) -> usize {
        self.rows.saturating_mul(self.encoding.row_bytes(self.dim))
    }
}

impl<'a> Rows<'a> {
    fn new(wanted: &'a [v1::PullRows], version: Version) -> Self {
        let tables = wanted.iter().map(|rows| rows.pack().variable_count()).sum();
        let mut lists = Vec::with_capacity(tables);
        for rows in wanted {
            let encoding = Encoding::Weights.when(rows.compressed);
            for (table, keys) in rows.pack().lists() {
                keys.chunks(KEYS_PER_LOCK).for_each(|keys| lists.push((table, keys, encoding)));
            }
        }
        let packs = Vec::with_capacity(wanted.len());
        Rows { wanted, version, lists, next: 0, packs, hints: Vec::new() }
    }

    /// Checks the tables, and reserves space for all rows in `out`, which must be empty.
    fn reserve(
        &mut self,
        state: &ShardState,
        out: &mut BytesMut,
        remaining: &mut usize,
    ) -> Result<(), PartError> {
        state.prefetch(self.lists.iter().map(|&(table, ..)| table));
        let mut bytes = 0usize;
        for wanted in self.wanted {
            let count = wanted.keys.len() / KEY_BYTES;
            let encoding = Encoding::Weights.when(wanted.compressed);
            let first = VariableId(wanted.variable);
            let dim = state.dim(first)?;
            for (table, _) in wanted.pack().starts() {
                if state.dim(table)? != dim {
                    let problem = format!("tables {first} and {table} have different dimensions");
                    return Err(PartError::Invalid(Invalid::new("more_tables", problem)));
                }
            }
            let pack = PackShape { rows: count, dim, encoding };
            take_capacity("parts.rows.keys", remaining, pack.even_bytes())?;
            bytes += count * encoding.row_bytes_max(dim);
            self.packs.push(pack);
        }
        out.reserve(bytes);
        Ok(())
    }

    /// Looks up the next lists, up to [`KEYS_PER_LOCK`] keys. Returns true once all keys are done.
    fn pull_some(&mut self, state: &ShardState, out: &mut BytesMut) -> Result<bool, PartError> {
        let first = self.next;
        let mut budget = KEYS_PER_LOCK;
        while let Some((_, keys, _)) = self.lists.get(self.next)
            && keys.len() <= budget
        {
            budget -= keys.len();
            self.next += 1;
        }
        let hints = state.pull_rows(&self.lists[first..self.next], self.version, out)?;
        if first == 0 {
            self.hints = hints;
        } else {
            self.hints.extend(hints);
        }
        Ok(self.next == self.lists.len())
    }

    fn even_bytes(&self) -> usize {
        self.packs.iter().map(PackShape::even_bytes).sum()
    }

    /// Divides the rows in `out` into their packs.
    fn finish(&self, out: &mut BytesMut) -> Vec<Bytes> {
        let mut values = out.split().freeze();
        let is_even = values.len() == self.even_bytes();
        let take = |pack: &PackShape| {
            if is_even {
                return values.split_to(pack.even_bytes());
            }
            let len = pack.encoding.encoded_len(&values, pack.dim, pack.rows);
            values.split_to(len.expect("this server has encoded the rows"))
        };
        self.packs.iter().map(take).collect()
    }
}

fn take_capacity(
    field: &'static str,
    remaining: &mut usize,
    bytes: usize,
) -> Result<(), PartError> {
    *remaining = remaining.checked_sub(bytes).ok_or_else(|| {
        let problem = format!(
            "the response would exceed {MESSAGE_BYTES_MAX} bytes; pull fewer values per \
                 request"
        );
        PartError::Invalid(Invalid::new(field, problem))
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::JobView;
    use downpour_core::hash::salt;
    use downpour_core::routing::shard_of;

    use super::*;
    use crate::shard::tests::fixture::{COUNTS, route, server, view};
    use crate::test_support::serving;

    #[tokio::test]
    async fn part_redirected_midway_leaves_no_rows_in_the_next_part() {
        let (host, _) = serving();
        let mut two = JobView::clone(&view(1, route(1, 1, 1, &[1])));
        two.job = JobId(2);
        two.spec.shards = 2;
        two.shards.push(two.shards[0].clone());
        host.on_view(two);
        let keys_of = |shard, count| {
            let here = move |key: &u64| shard_of(*key, salt("counts"), 2) == ShardId(shard);
            let keys: Vec<u8> =
                (0u64..).filter(here).take(count).flat_map(u64::to_le_bytes).collect();
            let rows =
                vec![v1::PullRows { variable: COUNTS.0, keys: keys.into(), ..Default::default() }];
            v1::PullPart { shard, epoch: 1, rows, ..Default::default() }
        };
        let request = v1::PullRequest {
            job: 2,
            incarnation: server(1).incarnation.0,
            // The first part takes longer than one time slice.
            parts: vec![keys_of(0, 200 * KEYS_PER_LOCK), keys_of(1, 3)],
            ..Default::default()
        };
        let key = ShardKey { job: JobId(2), shard: ShardId(0) };
        let first = host.hosted(key).expect("the shard is hosted");
        let mut out = BytesMut::new();
        let moves = async { host.with(&first, |shard| shard.on_route(&route(2, 1, 2, &[2]))) };
        let (reply, ()) = tokio::join!(serve(Some(&host), request, &mut out), moves);
        let parts = reply.expect("well-formed").parts;
        assert!(matches!(parts[0].result, Some(PullResult::Redirect(_))));
        let Some(PullResult::Pulled(second)) = &parts[1].result else { panic!("{:?}", parts[1]) };
        assert_eq!(second.rows[0].len(), 3 * size_of::<f32>());
    }
}
