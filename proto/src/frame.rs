//! Framing for the data plane over plain TCP, without HTTP/2. This module does no I/O.
//!
//! The client opens a connection with a [`Hello`], which differs from the HTTP/2 preface, so a
//! server can serve both protocols on one port. Frames then flow in both directions. A frame has a
//! 16-byte little-endian header (body length, [`Kind`], three zero bytes, request ID) and a body,
//! which is a message from `shard.proto` or `replica.proto`.
//!
//! Responses arrive in request order and echo the request ID. A server that cannot parse a request
//! sends [`Kind::Failed`] and closes the connection. Pulls, pushes and replication use separate
//! connections.

pub mod connection;
pub mod scattered;
pub mod vectored;

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::Invalid;
use crate::transport::grpc::MESSAGE_BYTES_MAX;
pub use crate::transport::stream::MAGIC;

/// Encoded size of a [`Hello`], in bytes.
pub const HELLO_BYTES: usize = MAGIC.len() + size_of::<u64>() + size_of::<u32>();

/// Number of lanes that a client opens to a job's only server, unless it asks for more.
///
/// Each lane has one connection for pulls and one for pushes, so several threads of a server can
/// work for one client.
pub const LANES: u32 = 2;

/// Flag in [`Hello::session`] that marks a replication connection. The other bits are the sender's
/// node ID.
pub const SERVER: u64 = 1 << 63;

/// The first message on a connection, sent after [`MAGIC`].
///
/// It only selects the server thread and does not authenticate: each request names its own session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Session ID, or [`SERVER`] plus a node ID. One thread serves all connections with the same
    /// session and lane.
    pub session: u64,
    /// Lane index. Adjacent threads serve the lanes of a session.
    pub lane: u32,
}

impl Hello {
    /// Encodes the hello.
    #[must_use]
    pub fn to_bytes(self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        let mut rest = &mut bytes[..];
        rest.put_slice(&MAGIC);
        rest.put_u64_le(self.session);
        rest.put_u32_le(self.lane);
        bytes
    }

    /// Decodes a hello.
    ///
    /// # Errors
    /// Fails if the bytes do not start with this protocol version's [`MAGIC`].
    pub fn from_bytes(bytes: [u8; HELLO_BYTES]) -> Result<Self, Invalid> {
        match bytes.split_first_chunk() {
            Some((&MAGIC, mut rest)) => {
                Ok(Hello { session: rest.get_u64_le(), lane: rest.get_u32_le() })
            }
            _ => Err(Invalid::new(
                "hello",
                "has an unsupported protocol version; check that both sides run the same version",
            )),
        }
    }
}

/// Size of a frame header, in bytes.
pub const HEADER_BYTES: usize = 16;

/// Capacity to reserve for incoming data, in bytes.
const READ_BYTES: usize = 256 << 10;
/// Smallest read that is worth a system call, in bytes.
const READ_BYTES_MIN: usize = 32 << 10;

/// The message type of a frame's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `PullRequest`.
    Pull,
    /// `PushRequest`.
    Push,
    /// `PullResponse`.
    Pulled,
    /// `PushResponse`.
    Pushed,
    /// `ReplicateRequest`.
    Replicate,
    /// `ReplicateResponse`.
    Replicated,
    /// `Failure`, sent instead of a response.
    Failed,
    /// No message, and no response: a request is still arriving, or waits for the backups.
    Progress,
}

impl Kind {
    const ALL: [Kind; 8] = [
        Kind::Pull,
        Kind::Push,
        Kind::Pulled,
        Kind::Pushed,
        Kind::Replicate,
        Kind::Replicated,
        Kind::Failed,
        Kind::Progress,
    ];

    fn code(self) -> u8 {
        self as u8 + 1
    }

    fn from_code(code: u8) -> Option<Self> {
        Kind::ALL.into_iter().find(|kind| kind.code() == code)
    }
}

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The body's message type.
    pub kind: Kind,
    /// Request ID, chosen by the client and echoed in the response.
    pub request: u64,
    /// The encoded message. It shares memory with the receive buffer.
    pub body: Bytes,
}

/// Appends the header of a frame with a body of `body_bytes` bytes.
///
/// # Panics
/// Panics if the body exceeds [`MESSAGE_BYTES_MAX`]. Senders must check this first.
pub fn put_header(out: &mut BytesMut, kind: Kind, request: u64, body_bytes: usize) {
    assert!(body_bytes <= MESSAGE_BYTES_MAX, "frame body of {body_bytes} bytes exceeds the limit");
    out.put_u32_le(body_bytes as u32);
    out.put_u8(kind.code());
    out.put_bytes(0, 3);
    out.put_u64_le(request);
}

/// Reserves space in `buffer` for the next read, given that the next frame lacks `missing` bytes.
///
/// A retained frame, such as a record waiting for a backup, pins the entire allocation that it
/// shares. The current allocation is therefore used up before a new one is made.
///
/// The returned buffer ends shortly after the next frame. Bytes read beyond it might have to be
/// moved, and would evict the frame from the CPU cache.
pub fn reserve_for_read(buffer: &mut BytesMut, missing: usize) -> Limit<&mut BytesMut> {
    let needed = missing + HEADER_BYTES;
    let wanted = needed.max(READ_BYTES);
    let next = needed.max(READ_BYTES_MIN);
    let left = buffer.capacity() - buffer.len();
    // Do not copy a partially received large frame just to allow a longer read.
    let stays = buffer.len() > READ_BYTES_MIN && left >= needed;
    if !stays && !buffer.try_reclaim(wanted) && left < next {
        buffer.reserve(wanted);
    }
    buffer.limit(next)
}

/// Decodes a frame's header into its kind, its request ID and the size of its body in bytes.
///
/// # Errors
/// Fails if the header is invalid. The rest of the stream is then unreadable.
pub fn parse_header(header: &[u8; HEADER_BYTES]) -> Result<(Kind, u64, usize), Invalid> {
    let mut header = &header[..];
    let body_bytes = header.get_u32_le() as usize;
    let code = header.get_u8();
    let zeros = header.get_uint_le(3);
    let request = header.get_u64_le();
    let Some(kind) = Kind::from_code(code).filter(|_| zeros == 0) else {
        return Err(Invalid::new("frame.kind", format!("has unknown value {code}")));
    };
    if body_bytes > MESSAGE_BYTES_MAX {
        let problem =
            format!("is {body_bytes} bytes, which exceeds the limit of {MESSAGE_BYTES_MAX}");
        return Err(Invalid::new("frame.length", problem));
    }
    Ok((kind, request, body_bytes))
}

/// Removes the next frame from `buffer`, or returns the number of bytes that it still lacks.
///
/// # Errors
/// Fails as [`parse_header`] does.
pub fn take(buffer: &mut BytesMut) -> Result<Result<Frame, usize>, Invalid> {
    let Some(header) = buffer.first_chunk() else {
        return Ok(Err(HEADER_BYTES - buffer.len()));
    };
    let (kind, request, body_bytes) = parse_header(header)?;
    let missing = (HEADER_BYTES + body_bytes).saturating_sub(buffer.len());
    if missing > 0 {
        return Ok(Err(missing));
    }
    buffer.advance(HEADER_BYTES);
    Ok(Ok(Frame { kind, request, body: buffer.split_to(body_bytes).freeze() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn frames_decode_in_order_however_the_bytes_are_split(
            frames in prop::collection::vec((0usize..7, any::<u64>(), any::<Vec<u8>>()), 0..10),
            splits in prop::collection::vec(1usize..40, 1..20),
        ) {
            let mut wire = BytesMut::new();
            for (kind, request, body) in &frames {
                put_header(&mut wire, Kind::ALL[*kind], *request, body.len());
                wire.extend_from_slice(body);
            }
            let mut buffer = BytesMut::new();
            let mut splits = splits.into_iter().cycle();
            let mut arrived = Vec::new();
            while !wire.is_empty() {
                let piece = wire.split_to(splits.next().unwrap().min(wire.len()));
                buffer.extend_from_slice(&piece);
                loop {
                    match take(&mut buffer).unwrap() {
                        Ok(frame) => arrived.push((frame.kind, frame.request, frame.body.to_vec())),
                        Err(missing) => {
                            prop_assert!(missing > 0);
                            break;
                        }
                    }
                }
            }
            let sent = frames.into_iter().map(|(kind, request, body)| (Kind::ALL[kind], request, body));
            prop_assert_eq!(arrived, sent.collect::<Vec<_>>());
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Ok(_)) = take(&mut buffer) {}
        }
    }

    #[test]
    fn retained_small_frames_share_allocations() {
        let mut buffer = BytesMut::new();
        let mut kept: Vec<Bytes> = Vec::new();
        let mut pieces = 0;
        for request in 0..300 {
            reserve_for_read(&mut buffer, HEADER_BYTES);
            put_header(&mut buffer, Kind::Push, request, 2048);
            buffer.put_bytes(7, 2048);
            let frame =
                take(&mut buffer).expect("the header is valid").expect("the frame is complete");
            let end = kept.last().map(|last| last.as_ptr().wrapping_add(last.len() + HEADER_BYTES));
            pieces += usize::from(end != Some(frame.body.as_ptr()));
            kept.push(frame.body);
        }
        let limit = 300 * (2048 + HEADER_BYTES) / (READ_BYTES - READ_BYTES_MIN) + 1;
        assert!(pieces <= limit, "{pieces} allocations");
    }

    #[test]
    fn large_frame_is_not_moved_and_read_stops_at_next_header() {
        const BODY_BYTES: usize = 1 << 20;
        let mut buffer = BytesMut::new();
        put_header(&mut buffer, Kind::Push, 1, BODY_BYTES);
        let mut spare = reserve_for_read(&mut buffer, BODY_BYTES);
        assert_eq!(spare.remaining_mut(), BODY_BYTES + HEADER_BYTES);
        spare.put_bytes(7, BODY_BYTES - 1);
        let before = (buffer.as_ptr(), buffer.capacity());
        reserve_for_read(&mut buffer, 1).put_u8(7);
        assert_eq!((buffer.as_ptr(), buffer.capacity()), before);
        assert_eq!(
            take(&mut buffer)
                .expect("the header is valid")
                .expect("the frame is complete")
                .body
                .len(),
            BODY_BYTES
        );
    }

    #[test]
    fn hello_round_trips_and_other_versions_are_rejected() {
        let hello = Hello { session: u64::MAX - 1, lane: 7 };
        let mut bytes = hello.to_bytes();
        assert_eq!(Hello::from_bytes(bytes), Ok(hello));
        bytes[7] += 1;
        assert_eq!(Hello::from_bytes(bytes).map_err(|invalid| invalid.field), Err("hello"));
    }

    #[test]
    fn invalid_header_error_names_the_field() {
        let rejected = |header: [u8; HEADER_BYTES]| {
            take(&mut BytesMut::from(&header[..])).map_err(|invalid| invalid.field)
        };
        let mut header = [0; HEADER_BYTES];
        assert_eq!(rejected(header), Err("frame.kind"));
        header[4] = 1;
        assert!(rejected(header).is_ok());
        header[5] = 1;
        assert_eq!(rejected(header), Err("frame.kind"));
        header[5] = 0;
        header[..4].copy_from_slice(&(MESSAGE_BYTES_MAX as u32 + 1).to_le_bytes());
        assert_eq!(rejected(header), Err("frame.length"));
    }
}
