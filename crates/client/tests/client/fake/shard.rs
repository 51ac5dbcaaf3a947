//! A fake parameter server. Rows start at zero, and every optimizer just adds the gradient.

use std::pin::Pin;

use downpour_core::id::{Lsn, ServerRef, SessionId, ShardId, VariableId};
use downpour_core::model::spec::{Shape, dense_blocks_on};
use downpour_core::model::tensor_bytes::{all_finite, floats};
use downpour_core::protocol::dedup::{DedupVerdict, Rejection, RejectionReason};
use downpour_proto::convert::validate;
use downpour_proto::pack::Pack;
use downpour_proto::tensor::put_floats;
use downpour_proto::v1;
use downpour_proto::v1::shard_server::Shard;
use downpour_proto::v1::*;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::{Cluster, State};

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) server: ServerRef,
    pub(crate) cluster: Cluster,
}

#[tonic::async_trait]
impl Shard for Server {
    type PushStream = Pin<Box<dyn Stream<Item = Result<PushResponse, Status>> + Send>>;

    async fn scan(
        &self,
        _: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        Err(Status::unimplemented("scans are tested against real servers"))
    }

    async fn write_attachment(
        &self,
        _: Request<v1::WriteAttachmentRequest>,
    ) -> Result<Response<v1::WriteAttachmentResponse>, Status> {
        Err(Status::unimplemented("attachments are tested against real servers"))
    }

    async fn read_attachment(
        &self,
        _: Request<v1::ReadAttachmentRequest>,
    ) -> Result<Response<v1::ReadAttachmentResponse>, Status> {
        Err(Status::unimplemented("attachments are tested against real servers"))
    }

    async fn read_marks(
        &self,
        _: Request<v1::ReadMarksRequest>,
    ) -> Result<Response<v1::ReadMarksResponse>, Status> {
        Err(Status::unimplemented("marks are tested against real servers"))
    }

    async fn delete_rows(
        &self,
        _: Request<v1::DeleteRowsRequest>,
    ) -> Result<Response<v1::DeleteRowsResponse>, Status> {
        Err(Status::unimplemented("deletions are tested against real servers"))
    }

    async fn inspect_rows(
        &self,
        _: Request<v1::InspectRowsRequest>,
    ) -> Result<Response<v1::InspectRowsResponse>, Status> {
        Err(Status::unimplemented("inspections are tested against real servers"))
    }

    async fn pull(&self, request: Request<PullRequest>) -> Result<Response<PullResponse>, Status> {
        let request = request.into_inner();
        validate::pull_request(&request)?;
        if request.incarnation != self.server.incarnation.0 {
            return Err(Status::failed_precondition("request is for another incarnation"));
        }
        let mut state = self.cluster.state.lock();
        state.pulls += 1;
        let mut moved = false;
        let parts = request.parts.iter().map(|part| {
            let sides = state.fault_rates.move_shard;
            if state.roll(sides) {
                state.move_shard(part.shard);
                moved = true;
            }
            let sides = state.fault_rates.retry;
            let result = if state.roll(sides) {
                pull_part_response::Result::Retry(Retry { reason: RetryReason::NotReady.into() })
            } else {
                match redirect(&state, self.server, part.shard, part.epoch) {
                    Some(redirect) if !state.stale_pulls => {
                        pull_part_response::Result::Redirect(redirect)
                    }
                    _ => pull_part_response::Result::Pulled(pull(&mut state, part)),
                }
            };
            PullPartResponse { shard: part.shard, result: Some(result) }
        });
        let parts = parts.collect();
        drop(state);
        if moved {
            self.cluster.changed();
        }
        Ok(Response::new(PullResponse { parts, crowded: false }))
    }

    async fn push(
        &self,
        requests: Request<Streaming<PushRequest>>,
    ) -> Result<Response<Self::PushStream>, Status> {
        let mut requests = requests.into_inner();
        let server = self.server;
        let cluster = self.cluster.clone();
        let (replies, stream) = tokio::sync::mpsc::channel(64);
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let reply = handle(&cluster, server, &request);
                let end = reply.is_err();
                if cluster.state.lock().drop_replies {
                    continue;
                }
                if replies.send(reply).await.is_err() || end {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream).map(|reply| reply))))
    }
}

/// Handles one push request. An error ends the stream.
pub(crate) fn handle(
    cluster: &Cluster,
    server: ServerRef,
    request: &PushRequest,
) -> Result<PushResponse, Status> {
    validate::push_request(request)?;
    if request.incarnation != server.incarnation.0 {
        return Err(Status::failed_precondition("request is for another incarnation"));
    }
    let mut state = cluster.state.lock();
    state.clock = request.clock;
    let fault_rates = state.fault_rates;
    if state.roll(fault_rates.break_before) {
        return Err(Status::unavailable("stream broke before the request"));
    }
    let moved = state.roll(fault_rates.move_shard);
    if moved {
        state.move_shard(request.parts[0].shard);
    }
    let parts = request.parts.iter().map(|part| PushPartResponse {
        shard: part.shard,
        sequence: part.sequence,
        result: Some(handle_part(&mut state, server, request, part)),
    });
    let parts = parts.collect();
    let broken = state.roll(fault_rates.break_after);
    drop(state);
    if moved {
        cluster.changed();
    }
    if broken {
        return Err(Status::unavailable("stream broke after the request"));
    }
    Ok(PushResponse { request: request.request, parts })
}

fn redirect(state: &State, server: ServerRef, shard: u32, epoch: u64) -> Option<Redirect> {
    let route = state.view.as_ref()?.route(ShardId(shard))?;
    (route.primary != Some(server) || route.epoch.0 != epoch)
        .then(|| Redirect { epoch: route.epoch.0, primary: route.primary.map(Into::into) })
}

fn handle_part(
    state: &mut State,
    server: ServerRef,
    request: &PushRequest,
    part: &PushPart,
) -> push_part_response::Result {
    use push_part_response::Result;
    let view = state.view.as_ref().map_or(0, |view| view.version);
    let sides = state.fault_rates.retry;
    if request.view_version > view || state.roll(sides) {
        return Result::Retry(Retry { reason: RetryReason::NotReady.into() });
    }
    if let Some(reason) = state.retry_all {
        return Result::Retry(Retry { reason: reason.into() });
    }
    if let Some(redirect) = redirect(state, server, part.shard, part.epoch) {
        return Result::Redirect(redirect);
    }
    let shard = &state.shards[part.shard as usize];
    let session = SessionId(request.session);
    match shard.dedup.check(session, part.sequence) {
        DedupVerdict::Duplicate { lsn, rejection } => Result::Done(v1::PushOutcome {
            lsn: lsn.0,
            repeated: true,
            rejection: rejection.map(Into::into),
            stale_clocks: None,
            stale_records: None,
        }),
        DedupVerdict::Gap { expected } => Result::Gap(Gap { expected, rollback_epoch: 0 }),
        DedupVerdict::Closed => Result::SessionClosed(SessionClosed {}),
        DedupVerdict::Apply => {
            let rejection = part.updates.iter().find_map(|update| rejection(state, update));
            if rejection.is_none() {
                part.updates.iter().for_each(|update| apply(state, part.shard, update));
            }
            let epoch = downpour_core::id::PrimaryEpoch(part.epoch);
            let shard = &mut state.shards[part.shard as usize];
            shard.lsn = shard.lsn.next_in(epoch);
            shard.dedup.record(session, part.sequence, shard.lsn, rejection);
            let lsn = shard.lsn.0;
            let rejection = rejection.map(Into::into);
            Result::Done(v1::PushOutcome { lsn, rejection, ..Default::default() })
        }
    }
}

fn rejection(state: &State, update: &Update) -> Option<Rejection> {
    let reject = |reason| Some(Rejection { reason, variable: VariableId(update.variable) });
    if update.pack().starts().any(|(variable, _)| state.spec(variable.0).is_none()) {
        return reject(RejectionReason::UnknownVariable);
    }
    let tensor = match update.body.as_ref()? {
        update::Body::Rows(rows) => rows.gradients.clone().into_contiguous(),
        update::Body::Gradients(dense) | update::Body::Values(dense) => {
            dense.values.clone().into_contiguous()
        }
        update::Body::Contribution(_) | update::Body::Assignment(_) => return None,
    };
    if all_finite(&tensor) { None } else { reject(RejectionReason::NotFinite) }
}

/// Iterates over the keys of a pack, each with its table.
fn table_keys(pack: Pack<'_>) -> impl Iterator<Item = (u32, u64)> {
    pack.lists().flat_map(|(table, keys)| keys.iter().map(move |key| (table.0, key)))
}

fn apply(state: &mut State, shard: u32, update: &Update) {
    let Some(spec) = state.spec(update.variable) else { return };
    let shard = &mut state.shards[shard as usize];
    let next = Lsn(shard.lsn.0 + 1);
    match (update.body.as_ref(), &spec.shape) {
        (Some(update::Body::Rows(rows)), Shape::Table(table)) => {
            let dim = table.dim as usize;
            let gradients: Vec<f32> = floats(&rows.gradients.clone().into_contiguous()).collect();
            for (key, gradient) in table_keys(update.pack()).zip(gradients.chunks_exact(dim)) {
                let row = shard.rows.entry(key).or_insert_with(|| vec![0.0; dim]);
                row.iter_mut().zip(gradient).for_each(|(value, g)| *value += g);
            }
        }
        (Some(update::Body::Gradients(sent) | update::Body::Values(sent)), Shape::Dense(dense)) => {
            let first = matches!(update.body, Some(update::Body::Values(_)));
            let values = sent.values.clone().into_contiguous();
            let mut values = floats(&values);
            for &block in &sent.blocks {
                let new: Vec<f32> = values.by_ref().take(dense.block_len(block)).collect();
                let known = shard.blocks.get_mut(&(update.variable, block));
                match known {
                    Some(_) if first => {}
                    Some((lsn, value)) => {
                        value.iter_mut().zip(&new).for_each(|(value, g)| *value += g);
                        *lsn = next;
                    }
                    None => {
                        shard.blocks.insert((update.variable, block), (next, new));
                    }
                }
            }
        }
        _ => {}
    }
}

fn pull(state: &mut State, part: &PullPart) -> PulledPart {
    let mut pulled = PulledPart::default();
    for rows in &part.rows {
        let Some(Shape::Table(table)) = state.spec(rows.variable).map(|spec| spec.shape) else {
            continue;
        };
        let mut out = bytes::BytesMut::new();
        let shard = &state.shards[part.shard as usize];
        for key in table_keys(rows.pack()) {
            let zeros = vec![0.0; table.dim as usize];
            put_floats(&mut out, shard.rows.get(&key).unwrap_or(&zeros));
        }
        pulled.rows.push(out.freeze());
    }
    for dense in &part.dense {
        let Some(spec) = state.spec(dense.variable) else { continue };
        let mut out = bytes::BytesMut::new();
        let mut response = PulledDense::default();
        let own = dense_blocks_on(&spec, ShardId(part.shard), super::SHARDS);
        let asked = dense.first_block..dense.end_block;
        for block in own.into_iter().filter(|block| asked.contains(block)) {
            match state.shards[part.shard as usize].blocks.get(&(dense.variable, block)) {
                Some((lsn, values)) if lsn.0 > dense.have_lsn => {
                    response.blocks.push(block);
                    put_floats(&mut out, values);
                }
                Some(_) => {}
                None => response.uninitialized += 1,
            }
        }
        state.dense_blocks_sent += response.blocks.len();
        response.values = out.freeze().into();
        pulled.dense.push(response);
    }
    pulled.lsn = state.shards[part.shard as usize].lsn.0;
    pulled
}
