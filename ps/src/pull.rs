//! Answers pulls.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use downpour_core::id::{Epoch, JobId, Lsn, ShardId, VariableId};
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::transport::MESSAGE_BYTES_MAX;
use downpour_proto::v1::pull_part_reply::Result as PullResult;
use downpour_proto::{Invalid, v1, validate};
use tonic::Status;

use crate::hosted::ShardKey;
use crate::life::Life;
use crate::pace::Pace;
use crate::reply::pull_declined;
use crate::service::meant_for;
use crate::shard::{Declined, Redirect};
use crate::state::{CannotPull, ShardState};

/// Keys that are looked up under one hold of a shard's lock.
const KEYS_AT_ONCE: usize = 2048;
/// Memory for the values of one reply, taken at once: more than clients ask for in one message, but for large parts.
const USUAL_BYTES: usize = 512 << 10;
/// Of a block in a reply.
const NUMBER_BYTES_MAX: usize = 5;
/// Of a part in a reply, without its tables and dense variables.
const PART_BYTES_MAX: usize = 48;
/// Of a table in a part, without its values.
const ROWS_BYTES_MAX: usize = 5;
/// Of a dense variable in a part, without its blocks.
const DENSE_BYTES_MAX: usize = 21;

/// Answers one pull. Its rows are cut off `out`, which takes its memory back once they are sent: keep it between pulls.
///
/// # Errors
/// The request is malformed, or its reply would be larger than a message.
pub(crate) async fn answer(
    life: Option<&Arc<Life>>,
    request: v1::PullRequest,
    out: &mut BytesMut,
) -> Result<v1::PullReply, Status> {
    validate::pull_request(&request)?;
    let Some(life) = life.filter(|_| meant_for(life, request.incarnation)) else {
        let redirect = |key| life.map_or(Redirect::UNKNOWN, |life| life.another_life(key));
        let parts = request.parts.iter().map(|part| v1::PullPartReply {
            shard: part.shard,
            result: Some(PullResult::Redirect(
                redirect(ShardKey { job: JobId(request.job), shard: ShardId(part.shard) }).into(),
            )),
        });
        return Ok(v1::PullReply { parts: parts.collect(), crowded: false });
    };
    out.clear();
    out.reserve(USUAL_BYTES);
    let room_for_values = room_for_values(&request.parts);
    let mut room = room_for_values;
    let mut parts = Vec::with_capacity(request.parts.len());
    let mut pace = Pace::start();
    for part in request.parts {
        let shard = part.shard;
        let key = ShardKey { job: JobId(request.job), shard: ShardId(shard) };
        let result = match pull_part(life, key, part, out, &mut room, &mut pace).await {
            Ok(pulled) => PullResult::Pulled(pulled),
            Err(NotPulled::Declined(declined)) => {
                // Of a large part some rows may be there already: they are not the next part's.
                out.clear();
                pull_declined(declined)
            }
            Err(NotPulled::Invalid(invalid)) => return Err(invalid.into()),
        };
        parts.push(v1::PullPartReply { shard, result: Some(result) });
        pace.rest().await;
    }
    life.process.metrics.pulled_bytes.inc_by((room_for_values - room) as u64);
    Ok(v1::PullReply { parts, crowded: life.process.threads.crowded() })
}

/// What a reply to these parts can have of values and numbers of blocks.
fn room_for_values(parts: &[v1::PullPart]) -> usize {
    let beside = |part: &v1::PullPart| {
        PART_BYTES_MAX + part.rows.len() * ROWS_BYTES_MAX + part.dense.len() * DENSE_BYTES_MAX
    };
    MESSAGE_BYTES_MAX.saturating_sub(parts.iter().map(beside).sum())
}

/// Why a part has no values.
enum NotPulled {
    Declined(Declined),
    Invalid(Invalid),
}

impl From<Declined> for NotPulled {
    fn from(declined: Declined) -> Self {
        NotPulled::Declined(declined)
    }
}

impl From<CannotPull> for NotPulled {
    fn from(cannot: CannotPull) -> Self {
        match cannot {
            // The client knows the variable from the coordinator, so this server will hear of it.
            CannotPull::Unknown(_) => Declined::Retry(v1::RetryReason::NotReady).into(),
            CannotPull::Misfit(_) => {
                NotPulled::Invalid(Invalid::new("parts.variable", cannot.to_string()))
            }
        }
    }
}

async fn pull_part(
    life: &Arc<Life>,
    key: ShardKey,
    part: v1::PullPart,
    out: &mut BytesMut,
    room: &mut usize,
    pace: &mut Pace,
) -> Result<v1::PulledPart, NotPulled> {
    let hosted = life.hosted(key).ok_or_else(|| life.elsewhere(key))?;
    let read = |read: &mut dyn FnMut(&ShardState) -> Result<bool, NotPulled>| {
        let shard = hosted.shard.lock();
        read(shard.read(Epoch(part.epoch), life.lease.contact())?)
    };
    let (mut pulled, mut rows) = (v1::PulledPart::default(), Rows::new(&part.rows));
    let room_before = *room;
    // A part of usual size is read under one hold of the lock.
    let mut done = read(&mut |state| {
        state.prefetch(part.rows.iter().map(|rows| VariableId(rows.variable)));
        (pulled.lsn, pulled.clock) = (state.last().0, state.clock());
        for wanted in &part.dense {
            pulled.dense.push(pull_dense(state, wanted, room)?);
        }
        rows.reserve(state, out, room)?;
        rows.pull_some(state, out)
    })?;
    let named: usize = part.rows.iter().map(|rows| rows.keys.len() / KEY_BYTES).sum();
    hosted.pulled_rows.fetch_add(named as u64, Ordering::Relaxed);
    hosted.pulled_bytes.fetch_add((room_before - *room) as u64, Ordering::Relaxed);
    while !done {
        pace.rest().await;
        done = read(&mut |state| rows.pull_some(state, out))?;
    }
    pulled.rows = rows.finish(out);
    Ok(pulled)
}

fn pull_dense(
    state: &ShardState,
    wanted: &v1::PullDense,
    room: &mut usize,
) -> Result<v1::PulledDense, NotPulled> {
    let (id, have) = (VariableId(wanted.variable), Lsn(wanted.have_lsn));
    let end = if wanted.end_block == 0 { u32::MAX } else { wanted.end_block };
    let among = wanted.first_block..end;
    let (bytes, blocks) = state.dense_size(id, have, &among)?;
    take_room("parts.dense", room, bytes + blocks * NUMBER_BYTES_MAX)?;
    Ok(state.pull_dense(id, have, &among)?)
}

/// The rows of a part on their way into one buffer.
struct Rows<'a> {
    wanted: &'a [v1::PullRows],
    /// Which of `wanted` is next, and how many bytes of its keys were looked up.
    next: usize,
    offset: usize,
    /// Where the values of each of `wanted` end.
    ends: Vec<usize>,
}

impl<'a> Rows<'a> {
    fn new(wanted: &'a [v1::PullRows]) -> Self {
        let ends = Vec::with_capacity(wanted.len());
        Rows { wanted, next: 0, offset: 0, ends }
    }

    /// Makes room in `out`, which is empty.
    fn reserve(
        &mut self,
        state: &ShardState,
        out: &mut BytesMut,
        room: &mut usize,
    ) -> Result<(), NotPulled> {
        let mut bytes = 0usize;
        for wanted in self.wanted {
            let count = wanted.keys.len() / KEY_BYTES;
            let row_bytes = state.row_bytes(VariableId(wanted.variable))?;
            take_room("parts.rows.keys", room, count.saturating_mul(row_bytes))?;
            bytes += count * row_bytes;
            self.ends.push(bytes);
        }
        out.reserve(bytes);
        Ok(())
    }

    /// Looks up the next [`KEYS_AT_ONCE`] keys. True when there are no more.
    fn pull_some(&mut self, state: &ShardState, out: &mut BytesMut) -> Result<bool, NotPulled> {
        let mut budget = KEYS_AT_ONCE * KEY_BYTES;
        let mut now = Vec::with_capacity((self.wanted.len() - self.next).min(KEYS_AT_ONCE));
        while let Some(wanted) = self.wanted.get(self.next).filter(|_| budget > 0) {
            let rest = &wanted.keys[self.offset..];
            let keys = &rest[..rest.len().min(budget)];
            now.push((VariableId(wanted.variable), Keys::trusted(keys)));
            (budget, self.offset) = (budget - keys.len(), self.offset + keys.len());
            if self.offset == wanted.keys.len() {
                (self.next, self.offset) = (self.next + 1, 0);
            }
        }
        state.pull_rows(&now, out)?;
        Ok(self.next == self.wanted.len())
    }

    fn finish(self, out: &mut BytesMut) -> Vec<Bytes> {
        let values = out.split().freeze();
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, &end)| values.slice(start..end)).collect()
    }
}

fn take_room(field: &'static str, room: &mut usize, bytes: usize) -> Result<(), NotPulled> {
    *room = room.checked_sub(bytes).ok_or_else(|| {
        let problem =
            format!("the reply would have more than {MESSAGE_BYTES_MAX} bytes: pull less at once");
        NotPulled::Invalid(Invalid::new(field, problem))
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use downpour_core::mix::salt;
    use downpour_core::routing::shard_of;
    use downpour_core::view::JobView;

    use super::*;
    use crate::hostile::serving;
    use crate::shard::tests::fixture::{COUNTS, route, server, view};

    #[tokio::test]
    async fn a_part_that_is_declined_half_way_leaves_nothing_in_the_next() {
        let (life, _) = serving();
        let mut two = JobView::clone(&view(1, route(1, 1, 1, &[1])));
        two.job = JobId(2);
        two.spec.shards = 2;
        two.shards.push(two.shards[0].clone());
        life.on_view(two);
        let keys_of = |shard, count| {
            let here = move |key: &u64| shard_of(*key, salt("counts"), 2) == ShardId(shard);
            let keys: Vec<u8> =
                (0u64..).filter(here).take(count).flat_map(u64::to_le_bytes).collect();
            let rows = vec![v1::PullRows { variable: COUNTS.0, keys: keys.into() }];
            v1::PullPart { shard, epoch: 1, rows, dense: Vec::new() }
        };
        let request = v1::PullRequest {
            job: 2,
            incarnation: server(1).incarnation.0,
            // The first takes longer than a turn.
            parts: vec![keys_of(0, 200 * KEYS_AT_ONCE), keys_of(1, 3)],
        };
        let key = ShardKey { job: JobId(2), shard: ShardId(0) };
        let first = life.hosted(key).expect("here");
        let mut out = BytesMut::new();
        let moves = async { life.with(&first, |shard| shard.on_route(&route(2, 1, 2, &[2]))) };
        let (reply, ()) = tokio::join!(answer(Some(&life), request, &mut out), moves);
        let parts = reply.expect("well-formed").parts;
        assert!(matches!(parts[0].result, Some(PullResult::Redirect(_))));
        let Some(PullResult::Pulled(second)) = &parts[1].result else { panic!("{:?}", parts[1]) };
        assert_eq!(second.rows[0].len(), 3 * size_of::<f32>());
    }
}
