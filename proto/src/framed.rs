//! Who asks, on a connection of frames: what is appended leaves while there is room, and what arrives is cut into frames.

use std::io::{self, IoSlice};

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::{Code, Status};

use crate::frame::{self, Frame, Hello, Kind};
use crate::gather::{Gather, Outgoing, Segments};
use crate::net::TcpStream;
use crate::{Invalid, transport, v1};

/// Buffers that one call of the system takes (`IOV_MAX`).
const BUFFERS_MAX: usize = 1024;

/// A connection to a server.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    out: Segments,
    received: BytesMut,
    /// Of the next frame, as far as is known.
    missing: usize,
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
        Ok(Connection { stream, out, received: BytesMut::new(), missing: 0 })
    }

    /// Appends a request.
    ///
    /// # Panics
    /// If it is larger than a frame may be; who builds a message checks that.
    pub fn send(&mut self, kind: Kind, request: u64, message: &impl Gather) {
        self.out.frame(kind, request, message);
    }

    /// Bytes that have not left yet.
    pub fn waiting(&mut self) -> usize {
        self.out.outgoing().remaining()
    }

    /// Writes or reads, whichever goes first, and gives how many bytes have arrived: none when it wrote. May be cancelled: nothing is lost.
    ///
    /// # Errors
    /// The connection broke, or the other side closed it.
    pub async fn turn(&mut self) -> io::Result<usize> {
        let mut room = frame::make_room(&mut self.received, self.missing);
        let (mut read, mut write) = self.stream.split();
        let outgoing = self.out.outgoing();
        tokio::select! {
            written = write_some(&mut write, outgoing), if outgoing.has_remaining() => {
                written.map(|()| 0)
            }
            read = read.read_buf(&mut room) => match read? {
                0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
                bytes => Ok(bytes),
            },
        }
    }

    /// The next frame that has arrived whole.
    ///
    /// # Errors
    /// What arrived is no frame: nothing that follows can be read.
    pub fn take(&mut self) -> Result<Option<Frame>, Invalid> {
        Ok(match frame::take(&mut self.received)? {
            Ok(frame) => Some(frame),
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
