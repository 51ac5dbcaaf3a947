//! Fuzzes the framed protocol. The input is read as a hello, as a stream of frames, and as each
//! kind of message. The handwritten codecs must agree with prost.

#![no_main]

use bytes::{Buf, BufMut, Bytes, BytesMut};
use downpour_core::model::encoding::Encoding;
use downpour_fuzz::{job, mutate, write_seeds};
use downpour_proto::convert::validate;
use downpour_proto::frame::vectored::{Gather, OWN_BUFFER_BYTES, Segments};
use downpour_proto::frame::{self, Frame, HELLO_BYTES, Hello, Kind};
use downpour_proto::pack::Pack;
use downpour_proto::tensor::{Keys, get_values};
use downpour_proto::{Invalid, v1};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use prost::Message;

fuzz_target!(init: write_seeds("frames", seeds()), |data: &[u8]| run(data));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    mutate::protobuf(data, size, size_max, seed)
});

fn run(data: &[u8]) {
    compressed_rows(data);
    if let Some((&bytes, stream)) = data.split_first_chunk::<HELLO_BYTES>()
        && let Ok(hello) = Hello::from_bytes(bytes)
    {
        assert_eq!(hello.to_bytes(), bytes);
        let read_bytes = 1 + hello.lane as usize % 64;
        assert_eq!(split(stream, read_bytes), split(stream, usize::MAX));
    }
    let body = Bytes::copy_from_slice(data);
    reencode::<v1::PullRequest>(Kind::Pull, &body);
    reencode::<v1::PushRequest>(Kind::Push, &body);
    reencode::<v1::PullResponse>(Kind::Pulled, &body);
    reencode::<v1::PushResponse>(Kind::Pushed, &body);
    reencode::<v1::ReplicateRequest>(Kind::Replicate, &body);
    reencode::<v1::ReplicateResponse>(Kind::Replicated, &body);
    reencode::<v1::Failure>(Kind::Failed, &body);
    scattered(&body);
    row_gradients(&body);
    packs(&body);
}

/// Splits a stream that arrives in reads of at most `read_bytes`, as a connection does.
fn split(mut stream: &[u8], read_bytes: usize) -> (Vec<Frame>, Result<usize, Invalid>) {
    let mut buffer = BytesMut::new();
    let mut frames = Vec::new();
    loop {
        match frame::take(&mut buffer) {
            Ok(Ok(frame)) => frames.push(frame),
            Ok(Err(missing)) if stream.is_empty() => return (frames, Ok(missing)),
            Ok(Err(missing)) => {
                let mut spare = frame::reserve_for_read(&mut buffer, missing);
                let count = read_bytes.min(stream.len()).min(spare.remaining_mut());
                assert!(missing > 0 && count > 0, "the connection would hang");
                spare.put_slice(stream.split_off(..count).expect("the stream has these bytes"));
            }
            Err(invalid) => return (frames, Err(invalid)),
        }
    }
}

/// Checks that the vectored encoding of a message, if it decodes, is that of prost.
fn reencode<M: Gather + Default>(kind: Kind, body: &Bytes) {
    if let Ok(message) = M::decode(body.clone()) {
        assert_frame(kind, &message, message.encode_to_vec());
    }
}

fn assert_frame(kind: Kind, message: &impl Gather, expected: Vec<u8>) {
    thread_local!(static SEGMENTS: std::cell::RefCell<Segments> = Default::default());
    let mut wire = BytesMut::new();
    SEGMENTS.with_borrow_mut(|segments| {
        segments.frame(kind, 7, message);
        let outgoing = segments.outgoing();
        while outgoing.has_remaining() {
            wire.put(outgoing.take(1000));
        }
    });
    assert_eq!(frame::take(&mut wire), Ok(Ok(Frame { kind, request: 7, body: expected.into() })));
    assert!(wire.is_empty());
}

/// The struct that prost would generate for `PulledDense`.
#[derive(Message)]
struct Generated {
    #[prost(uint32, repeated, tag = "1")]
    blocks: Vec<u32>,
    #[prost(bytes = "bytes", tag = "2")]
    values: Bytes,
    #[prost(uint32, tag = "3")]
    uninitialized: u32,
}

fn scattered(body: &Bytes) {
    let ours = v1::PulledDense::decode(body.clone());
    let generated = Generated::decode(body.clone());
    assert_eq!(ours.is_ok(), generated.is_ok());
    let (Ok(mut ours), Ok(generated)) = (ours, generated) else { return };
    assert_eq!(ours.encode_to_vec(), generated.encode_to_vec());
    let pieces = generated.values.chunks(1 + generated.uninitialized as usize);
    ours.values = pieces.map(Bytes::copy_from_slice).collect();
    assert_eq!(ours.values.clone().into_contiguous(), generated.values);
    assert_frame(Kind::Pulled, &ours, generated.encode_to_vec());
    let blocks = v1::DenseBlocks::decode(body.clone()).expect("it has a subset of the fields");
    assert_frame(Kind::Push, &blocks, Generated { uninitialized: 0, ..generated }.encode_to_vec());
}

/// The struct that prost would generate for `RowGradients`.
#[derive(Message)]
struct GeneratedRows {
    #[prost(bytes = "bytes", tag = "1")]
    keys: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    gradients: Bytes,
}

fn row_gradients(body: &Bytes) {
    let ours = v1::RowGradients::decode(body.clone());
    let generated = GeneratedRows::decode(body.clone());
    assert_eq!(ours.is_ok(), generated.is_ok());
    if let (Ok(ours), Ok(generated)) = (ours, generated) {
        assert_frame(Kind::Push, &ours, generated.encode_to_vec());
    }
}

/// Reads the input as two compressed rows, whose groups give their own sizes.
fn compressed_rows(data: &[u8]) {
    let Some((&dim, encoded)) = data.split_first() else { return };
    let dim = 1 + usize::from(dim);
    let mut rows = vec![0.0; 2 * dim];
    for encoding in [Encoding::Weights, Encoding::RowGradients, Encoding::DenseGradients] {
        let read = get_values(encoded, encoding, dim, &mut rows);
        assert_eq!(read, encoding.encoded_len(encoded, dim, 2));
        if let Some(len) = read.filter(|_| encoding != Encoding::Weights) {
            let is_finite = rows.iter().all(|value| value.is_finite());
            assert_eq!(encoding.is_finite(&encoded[..len], dim), is_finite);
        }
    }
}

/// Checks that the tables of each pack in a valid request divide its keys among them.
fn packs(body: &Bytes) {
    let check = |pack: Pack<'_>, keys: &[u8]| {
        let mut joined = Vec::new();
        for (_, own) in pack.lists() {
            Keys::new("keys", own.as_bytes()).expect("the keys of a table increase");
            joined.extend_from_slice(own.as_bytes());
        }
        assert_eq!(joined, keys);
    };
    if let Ok(pull) = v1::PullRequest::decode(body.clone())
        && validate::pull_request(&pull).is_ok()
    {
        for rows in pull.parts.iter().flat_map(|part| &part.rows) {
            check(rows.pack(), &rows.keys[..]);
        }
    }
    if let Ok(push) = v1::PushRequest::decode(body.clone())
        && validate::push_request(&push).is_ok()
    {
        for update in push.parts.iter().flat_map(|part| &part.updates) {
            let keys = update.row_gradients().map(|rows| &rows.keys[..]);
            check(update.pack(), keys.unwrap_or_default());
        }
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let pushes = job::training(0);
    let keys = job::raw_keys([1, 2]);
    let from = v1::JobView { variables: job::variables(0), ..Default::default() };
    let mut replicas = job::Replicas::new(&from);
    pushes.iter().for_each(|push| job::apply(&mut replicas.primary, push.clone(), u64::MAX));
    let records = replicas.replicate();
    let shards = vec![v1::ShardRecords { job: 1, epoch: 1, records, ..Default::default() }];
    let replicate = v1::ReplicateRequest { shards, ..Default::default() };

    let more_tables = job::more_tables(&keys);
    let rows = vec![v1::PullRows {
        variable: 2,
        keys: keys.repeat(2).into(),
        compressed: false,
        more_tables,
    }];
    let parts = vec![v1::PullPart { epoch: 1, rows, ..Default::default() }];
    let pull = v1::PullRequest { job: 1, incarnation: 1, parts, ..Default::default() };
    let values = job::raw_values(OWN_BUFFER_BYTES + 4).into();
    let dense = v1::PulledDense { blocks: vec![0, 300], values, uninitialized: 99 };
    let pulled = v1::PulledPart {
        lsn: 1,
        rows: vec![keys],
        dense: vec![dense.clone()],
        clock: 1,
        ..Default::default()
    };
    let result = Some(v1::pull_part_response::Result::Pulled(pulled));
    let parts = vec![v1::PullPartResponse { shard: 1, result }];
    let response = v1::PullResponse { parts, ..Default::default() };

    let mut stream = Segments::default();
    stream.raw(&Hello { session: 1, lane: 4 }.to_bytes());
    stream.frame(Kind::Pull, 1, &pull);
    stream.frame(Kind::Push, 2, &pushes[0]);
    let stream = stream.outgoing();
    let mut seeds = vec![
        stream.copy_to_bytes(stream.remaining()).into(),
        pull.encode_to_vec(),
        response.encode_to_vec(),
        dense.encode_to_vec(),
        replicate.encode_to_vec(),
    ];
    seeds.extend(pushes.iter().map(Message::encode_to_vec));
    seeds
}
