//! Deletes rows (docs/internals/protocol.md 2.23).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use downpour_core::cluster::view::JobView;
use downpour_core::id::ShardId;
use downpour_core::model::spec::Variable;
use downpour_proto::convert::validate::LOOKUP_KEYS_MAX;
use downpour_proto::v1::{self, SessionKind};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::session::bulk::by_shard;
use crate::session::primaries::{Primaries, Primary};
use crate::session::{Job, Session, SessionOptions};
use crate::{Error, JobState};

/// Maximum number of shards that are asked at once.
const SHARDS_IN_FLIGHT_MAX: usize = 64;

const WHAT: &str = "delete rows";

/// Rows that are gone from all replicas. Their keys take no gradients until [`Deletion::end`], or
/// until this value is dropped. Returned by [`Session::delete_rows`].
#[derive(Debug)]
#[must_use = "call `end`"]
pub struct Deletion {
    caller: Session,
    /// A session of its own, whose end every worker and shard learns of.
    session: Session,
    /// A state with the shards that have applied the deletion.
    state: Arc<JobState>,
    rows: u64,
}

impl Session {
    /// Returns a number that rises whenever a session of the job ends, as each deletion does. See
    /// [`PushBatch::began`](crate::PushBatch::began).
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state().view.sessions.revision()
    }

    /// Removes the rows of up to [`Deletion::KEYS_MAX`] keys from a table and from its item set,
    /// even imported and frozen ones. It waits for other sessions' evaluations, and for a reshard.
    ///
    /// # Errors
    /// Fails if there are too many keys, or as [`Session::count_rows`] does. Some rows may then be
    /// gone, and the call can be repeated.
    pub async fn delete_rows(&self, table: &Variable, keys: &[u64]) -> Result<Deletion, Error> {
        if keys.len() > Deletion::KEYS_MAX {
            return Err(Error::invalid("keys", format!("exceed {}", Deletion::KEYS_MAX)));
        }
        self.wait_for_held_back(false).await;
        let options = SessionOptions {
            kind: SessionKind::Operator,
            deadline: self.deadline(),
            ..SessionOptions::worker("deletion")
        };
        let job = Job::Existing(self.state().view.spec.name.clone());
        let session = Session::open(&self.0.coordinators, &job, options).await?;
        if session.job() != self.job() {
            return Err(Error::JobDeleted);
        }
        let rows = AtomicU64::new(0);
        let request = Request { caller: self, session: &session, table, rows: &rows };
        let state = session.across_reshards(|state| request.send_all(state, keys)).await?;
        Ok(Deletion { caller: self.clone(), session, state, rows: rows.into_inner() })
    }
}

impl Deletion {
    /// The most keys in one deletion. A shard remembers four times as many.
    pub const KEYS_MAX: usize = 1 << 20;

    /// Lets steps that begin from now on train the keys again. Returns the number of rows that were
    /// found.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable, or if an earlier push may have got through.
    pub async fn end(self) -> Result<u64, Error> {
        let Self { caller, session, state, rows } = self;
        if let Some(ended) = session.ended() {
            return Err(ended);
        }
        session.close().await?;
        let has_ended = |view: &JobView| view.sessions.contains(session.id());
        caller.wait_for_view(has_ended, "show the end of the deletion").await?;
        match caller.state().view.has_same_shards(&state.view) {
            true => Ok(rows),
            false => Err(Error::resharded(WHAT)),
        }
    }
}

/// What the requests of one deletion have in common.
#[derive(Clone, Copy)]
struct Request<'a> {
    caller: &'a Session,
    session: &'a Session,
    table: &'a Variable,
    /// The rows found so far. After a reshard, all keys are sent again and find only the rest.
    rows: &'a AtomicU64,
}

impl Request<'_> {
    async fn send_all(self, state: Arc<JobState>, keys: &[u64]) -> Result<Arc<JobState>, Error> {
        let servers = &Primaries::of_state(&state);
        let parts = by_shard(&self.table.spec, keys, state.view.spec.shards);
        let send = |(shard, keys): (ShardId, Vec<u64>)| async move {
            for keys in keys.chunks(LOOKUP_KEYS_MAX) {
                self.rows.fetch_add(self.send(servers, shard, keys).await?, Ordering::Relaxed);
            }
            Ok::<_, Error>(())
        };
        let sent = futures::stream::iter(parts).map(send).buffer_unordered(SHARDS_IN_FLIGHT_MAX);
        sent.try_collect::<()>().await?;
        Ok(state)
    }

    async fn send(self, servers: &Primaries, shard: ShardId, keys: &[u64]) -> Result<u64, Error> {
        let Self { caller, session, table, .. } = self;
        let send = |mut primary: Primary| {
            let request = v1::DeleteRowsRequest {
                job: session.job().0,
                incarnation: primary.server.incarnation.0,
                shard: shard.0,
                epoch: primary.epoch.0,
                view_version: session.state().view.version,
                session: session.id().0,
                variable: table.id.0,
                keys: keys.iter().flat_map(|key| key.to_le_bytes()).collect(),
                holds_model: caller.holds_model(),
            };
            async move { primary.client.delete_rows(request).await }
        };
        loop {
            match servers.call(session, WHAT, shard, send).await {
                // Both may take any time, as they may for a push.
                Err(Error::Deadline { .. })
                    if caller.is_held_back() || session.state().view.requests.is_sealed() => {}
                response => return Ok(response?.rows),
            }
        }
    }
}
