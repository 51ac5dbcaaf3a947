//! Malformed input tests for framed connections.
// tidy: not simulated: tests.

use std::time::Duration;

use bytes::BytesMut;
use downpour_proto::frame::vectored::{Gather, Segments};
use downpour_proto::frame::{self, Frame, HEADER_BYTES, Kind};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::transport::stream::Stream;
use proptest::prelude::*;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A client that can send arbitrary bytes.
struct Client {
    stream: TcpStream,
    received: BytesMut,
}

impl Client {
    /// Connects to a new server, skipping the hello.
    async fn connect() -> Client {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let stream = TcpStream::connect(listener.local_addr().expect("bound")).await;
        let (served, _) = listener.accept().await.expect("accept");
        let (server, current) = serving();
        tokio::spawn(crate::rpc::frames::serve(
            Arc::clone(&server.process),
            current,
            Stream::Plain(served),
        ));
        Client { stream: stream.expect("connect"), received: BytesMut::new() }
    }

    async fn send(&mut self, bytes: &[u8]) {
        // The server stops reading after it rejects a request.
        _ = self.stream.write_all(bytes).await;
    }

    /// Returns the next response, or `None` if the server closed the connection.
    async fn response(&mut self) -> Option<Frame> {
        let read = async {
            loop {
                if let Ok(frame) =
                    frame::take(&mut self.received).expect("the server sends valid frames")
                {
                    return Some(frame);
                }
                match self.stream.read_buf(&mut self.received).await {
                    Ok(0) | Err(_) => return None,
                    Ok(_) => {}
                }
            }
        };
        timeout(TEST_TIMEOUT, read).await.expect("the server responds or disconnects")
    }

    /// Returns the next response, which must be a failure.
    async fn failure(&mut self) -> (u64, v1::Failure) {
        let Frame { kind, request, body } = self.response().await.expect("a response");
        assert_eq!(kind, Kind::Failed);
        (request, v1::Failure::decode(body).expect("a failure"))
    }

    async fn pulls(&mut self) -> Vec<f32> {
        self.send(&framed(Kind::Pull, 77, &a_pull())).await;
        let Frame { kind, request, body } = self.response().await.expect("a response");
        assert_eq!((kind, request), (Kind::Pulled, 77));
        let reply = v1::PullResponse::decode(body).expect("a reply");
        let Some(PullResult::Pulled(pulled)) = &reply.parts[0].result else { panic!("{reply:?}") };
        downpour_core::model::tensor_bytes::floats(&pulled.rows[0]).collect()
    }
}

fn framed(kind: Kind, request: u64, message: &impl Gather) -> Vec<u8> {
    let mut segments = Segments::default();
    segments.frame(kind, request, message);
    let mut bytes = Vec::new();
    bytes::BufMut::put(&mut bytes, segments.outgoing());
    bytes
}

fn header(kind: Kind, body_bytes: usize) -> BytesMut {
    let mut header = BytesMut::new();
    frame::put_header(&mut header, kind, 5, body_bytes);
    header
}

#[tokio::test]
async fn requests_may_arrive_bytewise_or_batched() {
    let mut client = Client::connect().await;
    for byte in framed(Kind::Push, 3, &a_push()) {
        client.send(&[byte]).await;
    }
    let Frame { kind, request, body } = client.response().await.expect("a response");
    assert_eq!((kind, request), (Kind::Pushed, 3));
    let reply = v1::PushResponse::decode(body).expect("a reply");
    assert!(matches!(&reply.parts[0].result, Some(PushResult::Done(done)) if !done.repeated));
    let repeats = framed(Kind::Push, 4, &a_push()).repeat(100);
    client.send(&repeats).await;
    for _ in 0..100 {
        let Frame { kind, body, .. } = client.response().await.expect("a response");
        assert_eq!(kind, Kind::Pushed);
        let reply = v1::PushResponse::decode(body).expect("a reply");
        assert!(matches!(&reply.parts[0].result, Some(PushResult::Done(done)) if done.repeated));
    }
    assert_eq!(client.pulls().await, [1.0, 2.0]);
}

#[tokio::test]
async fn malformed_pull_is_rejected_and_connection_stays_open() {
    let mut client = Client::connect().await;
    let malformed = v1::PullRequest { job: 0, ..a_pull() };
    client.send(&framed(Kind::Pull, 6, &malformed)).await;
    let (request, failure) = client.failure().await;
    assert_eq!((request, failure.code), (6, Code::InvalidArgument as u32));
    assert!(failure.message.starts_with("job:"), "{}", failure.message);
    client.send(&header(Kind::Pull, 3)).await;
    client.send(&[0xff; 3]).await;
    assert_eq!(client.failure().await.1.code, Code::InvalidArgument as u32);
    assert_eq!(client.pulls().await, [0.0, 0.0]);
}

fn some_replication() -> v1::ReplicateRequest {
    let incarnation = server(1).incarnation.0;
    v1::ReplicateRequest {
        source: Some(server(2).into()),
        incarnation,
        shards: vec![some_records()],
        cold_rows: Vec::new(),
    }
}

#[tokio::test]
async fn records_for_another_incarnation_close_the_connection() {
    let mut client = Client::connect().await;
    client.send(&framed(Kind::Replicate, 5, &some_replication())).await;
    let Frame { kind, request, body } = client.response().await.expect("a response");
    assert_eq!((kind, request), (Kind::Replicated, 5));
    let reply = v1::ReplicateResponse::decode(body).expect("a reply");
    // This server is itself the primary.
    assert!(matches!(&reply.shards[..], [ack] if ack.not_ready && ack.epoch == 1), "{reply:?}");
    let another = v1::ReplicateRequest { incarnation: 77, ..some_replication() };
    client.send(&framed(Kind::Replicate, 6, &another)).await;
    let (request, failure) = client.failure().await;
    assert_eq!((request, failure.code), (6, Code::FailedPrecondition as u32));
    assert_eq!(client.response().await, None);
}

#[tokio::test]
async fn unrecoverable_input_closes_the_connection_with_an_error() {
    let mut too_long = header(Kind::Push, 0);
    too_long[..4].copy_from_slice(&(MESSAGE_BYTES_MAX as u32 + 1).to_le_bytes());
    let mut unknown = header(Kind::Push, 0);
    unknown[4] = 99;
    let malformed = v1::PushRequest { session: 0, ..a_push() };
    let no_source = v1::ReplicateRequest { source: None, ..some_replication() };
    for (sent, field) in [
        (too_long.to_vec(), "frame.length:"),
        (unknown.to_vec(), "frame.kind:"),
        (header(Kind::Pulled, 0).to_vec(), "frame.kind:"),
        (framed(Kind::Push, 8, &malformed), "session:"),
        (header(Kind::Replicated, 0).to_vec(), "frame.kind:"),
        (framed(Kind::Replicate, 8, &no_source), "source:"),
    ] {
        let mut client = Client::connect().await;
        client.send(&sent).await;
        let (_, failure) = client.failure().await;
        assert_eq!(failure.code, Code::InvalidArgument as u32);
        assert!(failure.message.starts_with(field), "{}", failure.message);
        assert_eq!(client.response().await, None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn mutated_frames_get_a_response_or_a_disconnect(
        spoils in prop::collection::vec((0..3, changes()), 4),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            for (variant, changes) in spoils {
                let mut client = Client::connect().await;
                let mut bytes = match variant {
                    0 => framed(Kind::Pull, 1, &a_pull()),
                    1 => framed(Kind::Push, 1, &a_push()),
                    _ => framed(Kind::Replicate, 1, &some_replication()),
                };
                // Leave the length intact, or the server would wait for more bytes.
                let start = 4;
                let len = bytes.len();
                for (at, byte) in changes {
                    bytes[start + at % (len - start)] = byte;
                }
                assert!(len > HEADER_BYTES);
                client.send(&bytes).await;
                client.stream.shutdown().await.expect("shut down the write half");
                while client.response().await.is_some() {}
            }
        });
    }
}
