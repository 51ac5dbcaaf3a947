//! Who asks, on a connection of frames: what is appended leaves while there is room, and what arrives is cut into frames.

use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::{Code, Status};

use crate::frame::{self, Frame, Hello, Kind};
use crate::gather::{Gather, Outgoing, Segments};
use crate::net::TcpStream;
use crate::{Invalid, transport, v1};

/// Buffers that one call of the system takes (`IOV_MAX`).
const BUFFERS_MAX: usize = 1024;

/// Between two looks at whether anything arrives while answers are due.
const LOOK: Duration = Duration::from_secs(1);
/// After so many in vain a connection is given up: something on the way may still take what is sent, and have forgotten for whom. The system notices only a peer that takes nothing.
const SILENT_LOOKS_MAX: u32 = 5;

/// A connection to a server.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    out: Segments,
    received: BytesMut,
    /// Of the next frame, as far as is known.
    missing: usize,
    /// Answers that have not come yet.
    due: u64,
    looks: Interval,
    /// Looks since something arrived.
    silent: u32,
}

impl Connection {
    /// Connects; the hello leaves with the first [`Connection::turn`].
    ///
    /// # Errors
    /// Nobody answers at `address` (host:port) in time.
    pub async fn open(address: &str, hello: Hello) -> io::Result<Self> {
        let stream = transport::connect(address).await?;
        let mut out = Segments::default();
        out.raw(&hello.to_bytes());
        let mut looks = interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Connection {
            stream,
            out,
            received: BytesMut::new(),
            missing: 0,
            due: 0,
            looks,
            silent: 0,
        })
    }

    /// Appends a request.
    ///
    /// # Panics
    /// If it is larger than a frame may be; who builds a message checks that.
    pub fn send(&mut self, kind: Kind, request: u64, message: &impl Gather) {
        self.out.frame(kind, request, message);
        self.due += 1;
    }

    /// Bytes that have not left yet.
    pub fn waiting(&mut self) -> usize {
        self.out.outgoing().remaining()
    }

    /// Writes, reads or looks, whichever goes first. May be cancelled: nothing is lost.
    ///
    /// # Errors
    /// The connection broke, the other side closed it, or answers stay away.
    pub async fn turn(&mut self) -> io::Result<()> {
        let mut room = frame::make_room(&mut self.received, self.missing);
        let (mut read, mut write) = self.stream.split();
        let outgoing = self.out.outgoing();
        tokio::select! {
            written = write_some(&mut write, outgoing), if outgoing.has_remaining() => {
                written?;
                // A large request that is still leaving is taken, however long that lasts.
                if outgoing.has_remaining() {
                    self.silent = 0;
                }
            }
            read = read.read_buf(&mut room) => {
                if read? == 0 {
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection"));
                }
                self.silent = 0;
            }
            _ = self.looks.tick(), if self.due > 0 => {
                self.silent += 1;
                if self.silent > SILENT_LOOKS_MAX {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the server takes requests and answers none"));
                }
            }
        }
        Ok(())
    }

    /// The next frame that has arrived whole.
    ///
    /// # Errors
    /// What arrived is no frame: nothing that follows can be read.
    pub fn take(&mut self) -> Result<Option<Frame>, Invalid> {
        Ok(match frame::take(&mut self.received)? {
            Ok(frame) => {
                self.due = self.due.saturating_sub(1);
                Some(frame)
            }
            Err(missing) => {
                self.missing = missing;
                None
            }
        })
    }
}

/// Writes as much as `stream` takes with one call of the system. May be cancelled: nothing is lost.
///
/// Not by tokio, which offers 64 buffers at once. A message for 32 shards has 65, and its last bytes would be a packet of their own, for which the reader is woken again.
///
/// # Errors
/// The connection broke.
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

/// What a server said instead of an answer, from the body of [`Kind::Failed`].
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
    use crate::gather::OWN_BUFFER_BYTES;

    #[tokio::test]
    async fn a_message_of_many_tensors_leaves_with_as_few_writes_as_the_system_allows() {
        for (tensors, wanted) in [(200, 1), (BUFFERS_MAX, 2)] {
            let rows = (0..tensors).map(|at| vec![at as u8; OWN_BUFFER_BYTES].into()).collect();
            let (part, mut segments) =
                (v1::PulledPart { rows, ..Default::default() }, Segments::default());
            part.gather(&mut segments);
            let (outgoing, mut wire, mut writes) = (segments.outgoing(), Vec::new(), 0);
            while outgoing.has_remaining() {
                write_some(&mut wire, outgoing).await.expect("room");
                writes += 1;
            }
            assert_eq!((writes, wire), (wanted, part.encode_to_vec()));
        }
    }
}
