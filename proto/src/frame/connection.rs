//! The client side of a framed connection: writes queued requests and splits incoming data into
//! frames.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::{Code, Status};

use crate::access::Role;
use crate::frame::vectored::{Gather, Outgoing, Segments};
use crate::frame::{self, Frame, Hello, Kind};
use crate::transport::stream::{Protocol, Stream};
use crate::transport::tls;
use crate::{Invalid, v1};

/// Maximum number of buffers per system call (`IOV_MAX`).
const BUFFERS_MAX: usize = 1024;

/// Interval between idle checks while responses are outstanding.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive idle checks after which the connection fails. A proxy may keep accepting
/// data after losing its upstream, and the OS only detects a peer that accepts nothing.
const IDLE_CHECKS_MAX: u32 = 5;

/// A framed connection to a server.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    out: Segments,
    received: BytesMut,
    /// Number of bytes known to be missing from the next frame.
    missing: usize,
    /// Number of outstanding responses.
    outstanding: u64,
    idle_timer: Interval,
    /// Number of idle checks since the last progress.
    idle_checks: u32,
}

impl Connection {
    /// Connects to the server at `address` (host:port). The first [`Connection::drive`] sends the
    /// hello.
    ///
    /// # Errors
    /// Fails if the connection is refused or times out.
    pub async fn open(address: &str, hello: Hello) -> io::Result<Self> {
        let stream =
            Stream::connect(address, Role::Server, Protocol::Frames, tls::installed()).await?;
        let mut out = Segments::default();
        out.raw(&hello.to_bytes());
        let mut idle_timer = interval(IDLE_CHECK_INTERVAL);
        idle_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Connection {
            stream,
            out,
            received: BytesMut::new(),
            missing: 0,
            outstanding: 0,
            idle_timer,
            idle_checks: 0,
        })
    }

    /// Queues a request.
    ///
    /// # Panics
    /// Panics if the message exceeds the frame size limit. Callers must check this first.
    pub fn send(&mut self, kind: Kind, request: u64, message: &impl Gather) {
        self.out.frame(kind, request, message);
        self.outstanding += 1;
    }

    /// Returns the number of bytes not yet written to the socket.
    pub fn unsent_bytes(&mut self) -> usize {
        self.out.outgoing().remaining()
    }

    /// Returns true if a request has no response yet.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.outstanding > 0
    }

    /// Returns true if bytes have arrived that [`Connection::take`] has not returned.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        !self.received.is_empty()
    }

    /// Performs one write, read or idle check, whichever is ready first. Cancel safe.
    ///
    /// # Errors
    /// Fails if the connection breaks, the server closes it, or responses time out.
    pub async fn drive(&mut self) -> io::Result<()> {
        let mut spare = frame::reserve_for_read(&mut self.received, self.missing);
        let stream = &mut self.stream;
        let outgoing = self.out.outgoing();
        // Resolves to true if the server has shown signs of life.
        let transfer = poll_fn(|cx| {
            if !outgoing.has_remaining() {
                // TLS may still hold the end of the last write.
                _ = Pin::new(&mut *stream).poll_flush(cx)?;
            } else if pin!(write_some(stream, outgoing)).poll(cx)?.is_ready() {
                // A large request that is still being written counts, however long it takes.
                return Poll::Ready(Ok(outgoing.has_remaining()));
            }
            pin!(stream.read_buf(&mut spare)).poll(cx).map(|read| match read? {
                0 => Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the server closed the connection",
                )),
                _ => Ok(true),
            })
        });
        tokio::select! {
            progress = transfer => {
                if progress? {
                    self.idle_checks = 0;
                }
            }
            _ = self.idle_timer.tick(), if self.outstanding > 0 => {
                self.idle_checks += 1;
                if self.idle_checks > IDLE_CHECKS_MAX {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a response from the server"));
                }
            }
        }
        Ok(())
    }

    /// Returns the next complete frame, if one has arrived.
    ///
    /// # Errors
    /// Fails if the data is not a valid frame. The rest of the stream is then unreadable.
    pub fn take(&mut self) -> Result<Option<Frame>, Invalid> {
        Ok(match frame::take(&mut self.received)? {
            Ok(frame) => {
                if frame.kind != Kind::Progress {
                    self.outstanding = self.outstanding.saturating_sub(1);
                }
                Some(frame)
            }
            Err(missing) => {
                self.missing = missing;
                None
            }
        })
    }
}

/// Writes as much as `stream` accepts in one system call. Cancel safe.
///
/// Tokio's own helper passes at most 64 buffers at once. A message for 32 shards has 65, so its
/// tail would become a separate packet and wake the reader a second time.
///
/// # Errors
/// Fails if the connection is broken.
pub async fn write_some(
    stream: &mut (impl AsyncWrite + Unpin),
    outgoing: &mut Outgoing,
) -> io::Result<()> {
    let buffers: Vec<_> = outgoing.buffers().take(BUFFERS_MAX).map(IoSlice::new).collect();
    match stream.write_vectored(&buffers).await? {
        0 if outgoing.has_remaining() => return Err(io::ErrorKind::WriteZero.into()),
        written => outgoing.advance(written),
    }
    Ok(())
}

/// Decodes the body of a [`Kind::Failed`] frame into a status.
#[must_use]
pub fn failure(body: Bytes) -> Status {
    match v1::Failure::decode(body) {
        Ok(failure) => Status::new(Code::from_i32(failure.code as i32), failure.message),
        Err(error) => Status::internal(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::vectored::OWN_BUFFER_BYTES;

    #[tokio::test]
    async fn many_tensors_are_sent_with_the_fewest_writes() {
        for (tensors, wanted) in [(200, 1), (BUFFERS_MAX, 2)] {
            let rows = (0..tensors).map(|at| vec![at as u8; OWN_BUFFER_BYTES].into()).collect();
            let part = v1::PulledPart { rows, ..Default::default() };
            let mut segments = Segments::default();
            part.gather(&mut segments);
            let outgoing = segments.outgoing();
            let mut wire = Vec::new();
            let mut writes = 0;
            while outgoing.has_remaining() {
                write_some(&mut wire, outgoing).await.expect("writing to a Vec cannot fail");
                writes += 1;
            }
            assert_eq!((writes, wire), (wanted, part.encode_to_vec()));
        }
    }
}
