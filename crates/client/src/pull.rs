//! Pulls table rows and dense blocks from servers.

mod plan;
pub(crate) mod state;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, SessionId, ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::convert;
use downpour_proto::v1::{self, pull_part_response::Result as PartResult};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use crate::Error;
use crate::backoff::Backoff;
use crate::control::state::JobState;
use crate::control::watch::JobWatch;
use crate::error::retry_reason;
use crate::layout::dense::DenseCache;
use crate::layout::partition::ArrangedKeys;
use crate::push::context::PullPosition;
use crate::transport::servers::Servers;
use plan::{Message, Plan, Work};
use state::OptimizerState;

/// A request for rows of one table, with the buffer that receives them.
#[derive(Debug)]
pub struct TableRows<'a> {
    /// The table to read.
    pub variable: VariableId,
    /// Unique keys. The order of the table's [`crate::Arrangement`] is fastest.
    pub keys: &'a [u64],
    /// The output buffer of `keys.len() * dim` floats, filled in key order.
    pub values: &'a mut [f32],
}

/// How a pull differs from a plain, exact one.
#[derive(Debug, Default)]
pub struct PullOptions<'a> {
    /// Whether large, trained variables are rounded to 8 bits. A dense variable that comes with its
    /// optimizer slots is exact.
    pub compresses: bool,
    /// Whether to read the weights that stale gradients are applied to, instead of their average
    /// (docs/internals/protocol.md 2.18).
    pub latest: bool,
    /// Whether to read shard 0 even if it has none of the values, for the job's progress.
    pub progress: bool,
    /// Whether to count the row updates of all shards. The pull must ask for no values.
    pub row_updates: bool,
    /// Keys that those of the tables may be slices of.
    pub arranged: Option<&'a ArrangedKeys>,
    /// The optimizer state to read.
    pub state: Option<&'a mut OptimizerState>,
    /// The W3C `traceparent` under which the servers record their spans, unless it is empty.
    pub traceparent: Bytes,
}

/// Maximum response bytes in flight: enough for 10 Gbit/s at a latency of 10 ms.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(2), max: Duration::from_millis(100) };
/// The number of consecutive failures after which the routing table is suspected to be stale.
const ATTEMPTS_BEFORE_REFRESH: u32 = 4;

/// The state shared by all pulls of one session.
pub(crate) struct Puller {
    pub(crate) job: JobId,
    pub(crate) session: SessionId,
    pub(crate) watched: JobWatch,
    pub(crate) servers: Servers,
    pub(crate) ended: watch::Sender<Option<Error>>,
    pub(crate) deadline: Duration,
}

/// The reason that a pull message failed.
enum AttemptError {
    /// One of its shards has a new primary epoch, or no longer exists.
    Moved,
    Status(Status),
}

impl Puller {
    /// See [`crate::Session::pull`].
    pub(crate) async fn pull(
        &self,
        tables: &mut [TableRows<'_>],
        mut dense: Option<&mut DenseCache>,
        mut options: PullOptions<'_>,
    ) -> Result<PullPosition, Error> {
        loop {
            if let Some(pulled) = self.try_pull(tables, dense.as_deref_mut(), &mut options).await? {
                let job = self.watched.current();
                for table in tables.iter_mut() {
                    job.view.project(table.variable, table.values);
                }
                return Ok(pulled);
            }
            // Some pieces of the state may be from the old shards.
            options.state.iter_mut().for_each(|state| state.is_incomplete = true);
        }
    }

    /// Pulls from the job's present shards. Returns `None` if a reshard replaces them meanwhile.
    async fn try_pull(
        &self,
        tables: &mut [TableRows<'_>],
        mut dense: Option<&mut DenseCache>,
        options: &mut PullOptions<'_>,
    ) -> Result<Option<PullPosition>, Error> {
        let mut changes = self.watched.subscribe();
        let mut ended = self.ended.subscribe();
        let PullOptions { compresses, latest, progress, row_updates, arranged, .. } = *options;
        let traceparent = &options.traceparent;
        let mut optimizer_state = options.state.as_deref_mut();
        let job = self.watched.current();
        if let Some(cache) = &mut dense {
            cache.follow_reshard(&job, self.servers.message_bytes());
        }
        for tensor in dense.iter_mut().flat_map(|cache| &mut cache.tensors) {
            let id = tensor.layout.variable;
            let has_slots = optimizer_state.as_ref().is_some_and(|state| state.wants_slots(id));
            let is_compressed = compresses && !has_slots && job.view.is_compressible(id);
            // A variable loses its leads when it is frozen, without a change of its blocks.
            let is_frozen = job.view.variable(id).is_some_and(|known| known.spec.optimizer.frozen);
            tensor.prepare(Encoding::Weights.when(is_compressed), latest && !is_frozen);
        }
        let (plan, mut work) = Plan::new(
            &job.view,
            tables,
            dense.as_deref(),
            compresses,
            arranged,
            self.servers.message_bytes(),
        )?;
        if row_updates {
            work.extend((0..job.view.spec.shards).map(ShardId).map(Work::counts));
        }
        if progress {
            Work::add_progress(&mut work);
        }
        let deadline = sleep(self.deadline);
        tokio::pin!(deadline);
        let mut pulled = PullPosition::default();
        let mut queue: VecDeque<Message> = VecDeque::new();
        let mut in_flight = FuturesUnordered::new();
        let mut retry_at = Instant::now();
        let mut attempts = 0;
        let mut last = String::from("no shard has a primary (see `psctl status`)");
        loop {
            if !work.is_empty() && retry_at <= Instant::now() {
                let state = changes.borrow_and_update().clone();
                if !state.view.has_same_shards(&job.view) {
                    return Ok(None);
                }
                let bytes = self.servers.message_bytes();
                let lanes = self.servers.lanes(Work::reply_bytes(&work));
                queue.extend(Plan::messages(&mut work, bytes, lanes, |shard| state.route(shard)));
                retry_at = Instant::now() + BACKOFF.delay(u64::from(attempts), attempts);
            }
            while in_flight.len() < RESPONSE_BYTES_MAX / self.servers.message_bytes()
                && let Some(message) = queue.pop_front()
            {
                let mut request = plan.request(self.job, &message, tables, dense.as_deref());
                request.traceparent = traceparent.clone();
                request.parts.iter_mut().for_each(|part| part.latest = latest);
                if let Some(wanted) = &optimizer_state {
                    for (wire, part) in request.parts.iter_mut().zip(&message.parts) {
                        let marks = plan.marks(part, dense.as_deref(), wanted).into();
                        wire.state = Some(v1::PullState { session: self.session.0, marks });
                    }
                }
                in_flight.push(self.send(message, request));
            }
            if in_flight.is_empty() && work.is_empty() {
                return Ok(Some(pulled));
            }
            tokio::select! {
                Some((message, response)) = in_flight.next() => {
                    let failed = match response {
                        Ok(reply) => {
                            let buffers = (dense.as_deref_mut(), optimizer_state.as_deref_mut());
                            self.apply_response(&plan, message, reply, tables, buffers, &mut pulled)?
                        }
                        Err(AttemptError::Moved) => Some((message.into_work(), "a shard changed its primary".into())),
                        Err(AttemptError::Status(status)) => {
                            let code = status.code();
                            if matches!(code, Code::InvalidArgument | Code::OutOfRange | Code::PermissionDenied)
                                && let Some(error) = Error::permanent("pull", &status)
                            {
                                return Err(error);
                            }
                            let problem = format!("{code}: {}", status.message());
                            let server = message.server;
                            Some((message.into_work(), format!("server {server}: {problem}")))
                        }
                    };
                    if let Some((to_retry, problem)) = failed {
                        work.extend(to_retry);
                        last = problem;
                        attempts += 1;
                        if attempts >= ATTEMPTS_BEFORE_REFRESH {
                            self.watched.refresh();
                        }
                    }
                }
                () = sleep_until(retry_at), if !work.is_empty() => {}
                Ok(()) = changes.changed(), if !work.is_empty() => {
                    if changes.borrow().deleted {
                        return Err(Error::JobDeleted);
                    }
                    retry_at = Instant::now();
                }
                Ok(end) = ended.wait_for(Option::is_some) => {
                    return Err(end.clone().unwrap_or(Error::JobDeleted));
                }
                () = &mut deadline => {
                    return Err(Error::Deadline { what: "pull", timeout: self.deadline, last });
                }
            }
        }
    }

    /// Sends one message and waits for the response. Returns early if one of its shards gets a new
    /// epoch.
    async fn send(
        &self,
        message: Message,
        request: v1::PullRequest,
    ) -> (Message, Result<v1::PullResponse, AttemptError>) {
        let mut changes = self.watched.subscribe();
        let Some(mut server) = self.servers.get(&self.watched.current(), message.server) else {
            let status = Status::unavailable("the server's address is unknown");
            return (message, Err(AttemptError::Status(status)));
        };
        let moved = async {
            let newer = |state: &Arc<JobState>| {
                message.parts.iter().any(|part| {
                    part.shard.0 >= state.view.spec.shards
                        || state.route(part.shard).epoch > part.epoch
                })
            };
            // An error means that the watch has stopped, so no route will change any more.
            if changes.wait_for(newer).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let pulling = self.servers.meter.start_pull(message.server, request.encoded_len());
        let response = tokio::select! {
            response = server.pull(message.lane, request) => response.map_err(AttemptError::Status),
            () = moved => Err(AttemptError::Moved),
        };
        if let Ok(reply) = &response {
            pulling.finish(reply.encoded_len());
        }
        (message, response)
    }

    /// Copies the values of a response into the caller's buffers. Returns the work that must be
    /// retried, and the reason.
    fn apply_response(
        &self,
        plan: &Plan,
        message: Message,
        reply: v1::PullResponse,
        tables: &mut [TableRows<'_>],
        (mut dense, mut optimizer_state): (Option<&mut DenseCache>, Option<&mut OptimizerState>),
        pulled: &mut PullPosition,
    ) -> Result<Option<(Vec<Work>, String)>, Error> {
        let server = message.server;
        let protocol_error =
            |problem: String| Error::Protocol { from: format!("server {server}"), problem };
        if reply.parts.len() != message.parts.len() {
            return Err(protocol_error("the number of parts does not match the request".into()));
        }
        self.servers.set_crowded(reply.crowded);
        let state = self.watched.current();
        let mut to_retry: Option<(Vec<Work>, String)> = None;
        let mut redirects = Vec::new();
        for (part, response) in message.parts.into_iter().zip(reply.parts) {
            let shard = part.shard;
            if response.shard != shard.0 {
                return Err(protocol_error("response is for another shard".into()));
            }
            let problem = match response.result {
                // Ignore responses from a primary that has been replaced
                // (docs/internals/protocol.md 1.2).
                Some(PartResult::Pulled(_)) if state.route(shard).epoch > part.epoch => {
                    "response is from an older epoch".into()
                }
                Some(PartResult::Pulled(values)) => {
                    plan.apply_part(&part, &values, tables, dense.as_deref_mut())
                        .map_err(protocol_error)?;
                    let lsn = pulled.lsns.entry(shard).or_insert(Lsn(values.lsn));
                    *lsn = (*lsn).min(Lsn(values.lsn));
                    let clock = pulled.clocks.entry(shard).or_insert(values.clock);
                    *clock = (*clock).min(values.clock);
                    if shard == CLOCK_SHARD {
                        pulled.progress = convert::progress::from_wire(values.progress)
                            .map_err(|invalid| protocol_error(invalid.to_string()))?;
                    }
                    let updates = convert::progress::row_updates_from_wire(values.row_updates);
                    pulled.row_updates = pulled.row_updates.plus(updates);
                    pulled.changes.push((shard, Lsn(values.changed_lsn)));
                    if let Some(v1::PulledState { sequence, .. }) = values.state {
                        let lowest = pulled.sequences.entry(shard).or_insert(sequence);
                        *lowest = sequence.min(*lowest);
                    }
                    if let Some(wanted) = &mut optimizer_state {
                        wanted.is_incomplete |=
                            plan.apply_state(&part, &values, dense.as_deref(), wanted).is_none();
                    }
                    continue;
                }
                Some(PartResult::Redirect(redirect)) => {
                    let primary = redirect.primary.map(ServerRef::try_from).transpose();
                    let primary = primary.map_err(|invalid| protocol_error(invalid.to_string()))?;
                    redirects.push((shard, PrimaryEpoch(redirect.epoch), primary));
                    format!("not the primary in epoch {}", part.epoch)
                }
                Some(PartResult::Retry(retry)) => retry_reason(retry.reason()).into(),
                None => return Err(protocol_error("response part has no result".into())),
            };
            let (work, last) = to_retry.get_or_insert_default();
            if planted(Bug::RetryOnlyLastShard) {
                work.clear();
            }
            work.extend(part.work);
            *last = format!("shard {shard} on server {server}: {problem}");
        }
        if !redirects.is_empty() {
            self.watched.update(|state| {
                redirects.iter().fold(false, |changed, &(shard, epoch, primary)| {
                    state.apply_redirect(shard, epoch, primary) || changed
                })
            });
        }
        Ok(to_retry)
    }
}

impl Message {
    fn into_work(self) -> Vec<Work> {
        self.parts.into_iter().flat_map(|part| part.work).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::state;
    use crate::transport::servers::{Lanes, Transport};
    use downpour_core::id::{SessionId, ShardId};
    use downpour_core::model::init::Init;
    use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
    use downpour_core::model::spec::{Shape, TableSpec, Variable, VariableSpec};

    const MESSAGE_BYTES: usize = 1 << 20;
    const TABLE: VariableId = VariableId(1);

    /// Returns a puller for a job with two shards and one table of dimension 1.
    fn puller() -> Puller {
        let mut state = state();
        let shape = Shape::Table(TableSpec::new(1, Init::Zeros, "t"));
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        let spec = VariableSpec { name: "t".into(), optimizer, shape };
        state.view.variables.push(Variable { id: TABLE, spec, history: Default::default() });
        Puller {
            job: JobId(1),
            session: SessionId(1),
            watched: JobWatch::new(state),
            servers: Servers::new(SessionId(1), Transport::Grpc, Lanes::new(1, 1)),
            ended: watch::Sender::new(None),
            deadline: Duration::from_secs(1),
        }
    }

    fn pulled(part: &v1::PullPart) -> v1::PullPartResponse {
        let bytes: Vec<u8> =
            part.rows[0].keys.chunks(8).flat_map(|_| 5.0f32.to_le_bytes()).collect();
        let values = v1::PulledPart { lsn: 3, rows: vec![bytes.into()], ..Default::default() };
        v1::PullPartResponse { shard: part.shard, result: Some(PartResult::Pulled(values)) }
    }

    /// Runs a pull, calling `change` between each request and its valid response. Returns the
    /// amount of work left to retry, and the values.
    fn left_after(change: impl Fn(&Puller, &Message, &mut v1::PullResponse)) -> (usize, Vec<f32>) {
        let puller = puller();
        let keys: Vec<u64> = (0..64).collect();
        let mut values = vec![0.0; 64];
        let mut tables = [TableRows { variable: TABLE, keys: &keys, values: &mut values }];
        let state = puller.watched.current();
        let (plan, mut work) =
            Plan::new(&state.view, &tables, None, false, None, MESSAGE_BYTES).expect("a plan");
        let messages =
            Plan::messages(&mut work, MESSAGE_BYTES, Lanes::new(1, 1), |shard| state.route(shard));
        let mut left = 0;
        for message in messages {
            let request = plan.request(JobId(1), &message, &tables, None);
            let mut reply = v1::PullResponse {
                parts: request.parts.iter().map(pulled).collect(),
                crowded: false,
            };
            change(&puller, &message, &mut reply);
            let taken = puller.apply_response(
                &plan,
                message,
                reply,
                &mut tables,
                (None, None),
                &mut PullPosition::default(),
            );
            left += taken.expect("a valid response").map_or(0, |(work, _)| work.len());
        }
        (left, values)
    }

    #[test]
    fn response_from_an_older_epoch_is_ignored() {
        assert_eq!(left_after(|_, _, _| {}), (0, vec![5.0; 64]));
        let left = left_after(|puller, message, _| {
            let part = &message.parts[0];
            let higher = PrimaryEpoch(part.epoch.0 + 1);
            puller.watched.update(|state| state.apply_redirect(part.shard, higher, None));
        });
        assert_eq!(left, (2, vec![0.0; 64]));
    }

    #[test]
    fn redirected_part_is_retried() {
        let left = left_after(|puller, message, reply| {
            let elsewhere =
                v1::Redirect { epoch: 9, primary: Some(v1::ServerRef { node: 7, incarnation: 7 }) };
            let shard = message.parts[0].shard;
            if shard == ShardId(1) {
                reply.parts[0].result = Some(PartResult::Redirect(elsewhere));
            }
            assert_eq!(puller.watched.current().route(shard).epoch, PrimaryEpoch(1));
        });
        assert_eq!(left.0, 1);
        assert!(left.1.contains(&5.0) && left.1.contains(&0.0));
    }
}
