//! Limits the memory allocated when decoding `Shard` and `Replica` requests.
//!
//! Two bytes on the wire can decode to a struct of a hundred bytes, so nested messages are counted
//! before a request is decoded.

use std::convert::Infallible;

use bytes::{Buf, Bytes};
use downpour_core::model::spec::SHARDS_MAX;
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1::replica_server::{self, Replica, ReplicaServer};
use downpour_proto::v1::shard_server::{self, Shard, ShardServer};
use downpour_proto::{Invalid, v1};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic::codegen::{Body, BoxFuture, Context, Poll, Service as _, StdError, http};
use tonic::server::{ClientStreamingService, Grpc, NamedService, StreamingService, UnaryService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use crate::rpc::replica;
use crate::rpc::service::Service;

/// Maximum number of nested messages in one request. Decoded, they take about as much memory as the
/// largest allowed message.
const ITEMS_MAX: usize = 1 << 19;

/// Describes the repeated message fields of a request type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lists {
    /// Field number of the request's parts.
    parts: u32,
    /// Message fields within a part.
    items: &'static [List],
    /// The request's other message fields.
    others: &'static [List],
}

/// A message field and the message fields nested in it.
#[derive(Clone, Copy, Debug)]
struct List {
    field: u32,
    inside: &'static [List],
}

const fn list(field: u32, inside: &'static [List]) -> List {
    List { field, inside }
}

pub(crate) const PULL: Lists =
    Lists { parts: 3, items: &[list(3, &[]), list(4, &[])], others: &[] };
pub(crate) const PUSH: Lists = Lists { parts: 7, items: &[list(4, &[])], others: &[list(9, &[])] };
/// Records, including push updates with their scalars, per-variable modes and end-of-round steps.
pub(crate) const REPLICATE: Lists =
    Lists { parts: 3, items: &[list(5, RECORD)], others: &[list(4, &[])] };
const RECORD: &[List] = &[
    list(3, &[list(5, &[list(3, &[])]), list(6, &[])]),
    list(4, &[]),
    list(72, &[list(2, &[list(3, &[])])]),
    list(73, &[list(2, &[])]),
];

/// A snapshot chunk: metadata (variables, epochs and the clock table), sessions with their
/// rejections, or a session's contributions.
pub(crate) const INSTALL_SNAPSHOT: Lists = Lists {
    parts: 2,
    items: &[
        list(1, &[list(4, &[list(30, TABLE)]), list(5, &[]), list(8, &[]), list(70, CLOCK_TABLE)]),
        list(2, &[list(1, &[list(4, &[])])]),
        list(70, &[list(3, &[]), list(4, &[])]),
    ],
    others: &[],
};
const TABLE: &[List] = &[list(4, &[]), list(5, &[])];
const CLOCK_TABLE: &[List] =
    &[list(1, &[]), list(4, &[list(2, &[list(3, &[])])]), list(6, &[]), list(110, &[])];

/// Decodes a request that arrived as a frame.
///
/// # Errors
/// Fails if the message is malformed or exceeds the limits.
pub(crate) fn decode<T: Message + Default>(lists: Lists, request: Bytes) -> Result<T, Status> {
    lists.check(&request)?;
    T::decode(request).map_err(|error| Status::invalid_argument(error.to_string()))
}

impl Lists {
    /// # Errors
    /// Fails if the request has more parts than a job can have shards, or too many nested messages.
    fn check(self, request: &[u8]) -> Result<(), Invalid> {
        // Each element takes at least two bytes, so a short request cannot exceed the limits.
        if request.len() < 2 * SHARDS_MAX as usize {
            return Ok(());
        }
        let mut parts = 0;
        let mut items = 0;
        for_each_list(request, |field, part| {
            if field == self.parts {
                parts += 1;
                count(part, self.items, &mut items);
            }
        });
        count(request, self.others, &mut items);
        let too_many =
            |what, max| Invalid::new("parts", format!("exceeds the limit of {max} {what}"));
        if parts > SHARDS_MAX as usize {
            return Err(too_many("elements", SHARDS_MAX as usize));
        }
        if items > ITEMS_MAX {
            return Err(too_many("nested messages", ITEMS_MAX));
        }
        Ok(())
    }
}

/// Adds the number of nested messages that match `lists` to `items`.
fn count(message: &[u8], lists: &[List], items: &mut usize) {
    for_each_list(message, |field, element| {
        if let Some(list) = lists.iter().find(|list| list.field == field) {
            *items += 1;
            if !list.inside.is_empty() {
                count(element, list.inside, items);
            }
        }
    });
}

/// Calls `each` with the number and contents of every length-delimited field. Stops at malformed
/// data, where decoding will also stop and report the error.
fn for_each_list(mut message: &[u8], mut each: impl FnMut(u32, &[u8])) {
    // Check for the end first, because `decode_key` would allocate an error there.
    while !message.is_empty()
        && let Ok((field, wire_type)) = decode_key(&mut message)
    {
        if wire_type == WireType::LengthDelimited {
            let Ok(len) = decode_varint(&mut message) else { return };
            let body = &message[..message.len().min(usize::try_from(len).unwrap_or(usize::MAX))];
            each(field, body);
            message.advance(body.len());
        } else if skip_field(wire_type, field, &mut message, DecodeContext::default()).is_err() {
            return;
        }
    }
}

/// A protobuf codec that checks the limits before decoding.
#[derive(Clone, Debug)]
struct LimitedCodec<T, U> {
    lists: Lists,
    codec: ProstCodec<T, U>,
}

impl<T, U> Codec for LimitedCodec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = LimitedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        self.codec.encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        LimitedDecoder { lists: self.lists, decoder: self.codec.decoder() }
    }
}

#[derive(Debug)]
struct LimitedDecoder<U> {
    lists: Lists,
    decoder: ProstDecoder<U>,
}

impl<U: Message + Default> Decoder for LimitedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // The buffer is contiguous.
        self.lists.check(buffer.chunk())?;
        self.decoder.decode(buffer)
    }
}

fn grpc<T, U>(lists: Lists) -> Grpc<LimitedCodec<T, U>>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    Grpc::new(LimitedCodec { lists, codec: ProstCodec::default() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Routes a service's methods like its generated server, but applies the decode limits.
pub(crate) trait Methods: Clone + Send + Sync + 'static {
    /// The gRPC service name.
    const NAME: &'static str;

    fn route<B>(self, request: http::Request<B>) -> ResponseFuture
    where
        B: Body + Send + 'static,
        B::Error: Into<StdError> + Send + 'static;
}

type ResponseFuture = BoxFuture<http::Response<tonic::body::Body>, Infallible>;

/// A gRPC server for a service with decode limits.
#[derive(Clone, Debug)]
pub(crate) struct BoundedServer<S>(pub(crate) S);

impl<S: Methods> NamedService for BoundedServer<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> tonic::codegen::Service<http::Request<B>> for BoundedServer<S>
where
    S: Methods,
    B: Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> ResponseFuture {
        self.0.clone().route(request)
    }
}

impl Methods for Service {
    const NAME: &'static str = shard_server::SERVICE_NAME;

    fn route<B>(self, request: http::Request<B>) -> ResponseFuture
    where
        B: Body + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        match request.uri().path() {
            "/downpour.v1.Shard/Pull" => {
                Box::pin(async move { Ok(grpc(PULL).unary(self, request).await) })
            }
            "/downpour.v1.Shard/Push" => {
                Box::pin(async move { Ok(grpc(PUSH).streaming(self, request).await) })
            }
            // Other requests have no lists, and the generated server rejects unknown methods.
            _ => ShardServer::new(self).call(request),
        }
    }
}

impl Methods for replica::Service {
    const NAME: &'static str = replica_server::SERVICE_NAME;

    fn route<B>(self, request: http::Request<B>) -> ResponseFuture
    where
        B: Body + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        match request.uri().path() {
            "/downpour.v1.Replica/InstallSnapshot" => {
                Box::pin(
                    async move { Ok(grpc(INSTALL_SNAPSHOT).client_streaming(self, request).await) },
                )
            }
            // The other methods' requests have no repeated fields.
            _ => {
                ReplicaServer::new(self).max_encoding_message_size(MESSAGE_BYTES_MAX).call(request)
            }
        }
    }
}

impl ClientStreamingService<v1::InstallSnapshotRequest> for replica::Service {
    type Response = v1::InstallSnapshotResponse;
    type Future = BoxFuture<Response<v1::InstallSnapshotResponse>, Status>;

    fn call(&mut self, request: Request<Streaming<v1::InstallSnapshotRequest>>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { service.install_snapshot(request).await })
    }
}

impl UnaryService<v1::PullRequest> for Service {
    type Response = v1::PullResponse;
    type Future = BoxFuture<Response<v1::PullResponse>, Status>;

    fn call(&mut self, request: Request<v1::PullRequest>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { service.pull(request).await })
    }
}

impl StreamingService<v1::PushRequest> for Service {
    type Response = v1::PushResponse;
    type ResponseStream = <Service as Shard>::PushStream;
    type Future = BoxFuture<Response<Self::ResponseStream>, Status>;

    fn call(&mut self, request: Request<Streaming<v1::PushRequest>>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { service.push(request).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pull(parts: usize, items: usize) -> Vec<u8> {
        let part = v1::PullPart {
            state: None,
            latest: false,
            rows: vec![v1::PullRows::default(); items],
            dense: vec![v1::PullDense::default(); items],
            ..Default::default()
        };
        v1::PullRequest { parts: vec![part; parts], ..Default::default() }.encode_to_vec()
    }

    fn push(parts: usize, items: usize) -> Vec<u8> {
        let part =
            v1::PushPart { updates: vec![v1::Update::default(); items], ..Default::default() };
        v1::PushRequest { job: 1, parts: vec![part; parts], ..Default::default() }.encode_to_vec()
    }

    fn records(parts: usize, items: usize) -> Vec<u8> {
        let updates = vec![v1::ResolvedUpdate::default(); items.saturating_sub(2)];
        let push = v1::PushRecord { updates, ..Default::default() };
        let record = v1::Record { body: Some(v1::record::Body::Push(push)), ..Default::default() };
        let records = if items == 0 { Vec::new() } else { vec![record] };
        let shard = v1::ShardRecords { records, ..Default::default() };
        let shards = vec![shard; parts];
        v1::ReplicateRequest { shards, ..Default::default() }.encode_to_vec()
    }

    fn snapshot(chunks: usize, items: usize) -> Vec<u8> {
        let variables = vec![v1::SnapshotVariable::default(); items.saturating_sub(1)];
        let metadata = v1::SnapshotMetadata { variables, ..Default::default() };
        let chunk =
            if items == 0 { None } else { Some(v1::snapshot_chunk::Chunk::Metadata(metadata)) };
        let request = v1::InstallSnapshotRequest {
            chunk: Some(v1::SnapshotChunk { chunk }),
            ..Default::default()
        };
        // A repeated occurrence of the field is merged, but allocates each time.
        request.encode_to_vec().repeat(chunks)
    }

    #[test]
    fn ranges_of_a_push_count_wherever_they_travel() {
        let steps = vec![v1::TaskStep::default(); ITEMS_MAX + 1];
        let push = v1::PushRequest { steps: steps.clone(), ..Default::default() };
        assert!(PUSH.check(&push.encode_to_vec()).is_err());

        let push = v1::PushRecord { steps, ..Default::default() };
        let record = v1::Record { body: Some(v1::record::Body::Push(push)), ..Default::default() };
        let shards = vec![v1::ShardRecords { records: vec![record], ..Default::default() }];
        let request = v1::ReplicateRequest { shards, ..Default::default() };
        assert!(REPLICATE.check(&request.encode_to_vec()).is_err());
    }

    #[test]
    fn too_many_parts_or_items_are_rejected_before_decoding() {
        let parts_max = SHARDS_MAX as usize;
        let half = ITEMS_MAX / 2;
        for (lists, fits) in [
            (PULL, [pull(0, 0), pull(parts_max, 0), pull(1, half)]),
            (PUSH, [push(0, 0), push(parts_max, 0), push(2, half)]),
            (REPLICATE, [records(0, 0), records(parts_max, 0), records(2, half)]),
            (INSTALL_SNAPSHOT, [snapshot(0, 0), snapshot(1, 0), snapshot(1, 2 * half)]),
        ] {
            assert!(fits.iter().all(|request| lists.check(request).is_ok()), "{lists:?}");
        }
        for (lists, many) in [
            (PULL, [pull(parts_max + 1, 0), pull(1, half + 1)]),
            (PUSH, [push(parts_max + 1, 0), push(2, half + 1)]),
            (REPLICATE, [records(parts_max + 1, 0), records(2, half + 1)]),
            (INSTALL_SNAPSHOT, [snapshot(parts_max + 1, 0), snapshot(2, half + 1)]),
        ] {
            for request in many {
                assert_eq!(lists.check(&request).map_err(|invalid| invalid.field), Err("parts"));
                // A leading group with an unknown field number must not hide the rest.
                let hidden = [&[0x7b, 0x08, 0x01, 0x7c][..], &request].concat();
                assert!(lists.check(&hidden).is_err(), "{lists:?}");
            }
        }
    }
}
