//! Accepts gRPC and framed TCP connections on one port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use downpour_proto::frame::{HELLO_BYTES, Hello};
use downpour_proto::transport::net::{TcpListener, TcpStream};
use downpour_proto::transport::stream::{Protocol, Stream};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::host::membership::Current;
use crate::host::server_state::Process;
use crate::rpc::frames;

/// Time after which a new connection that has sent nothing is closed.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Routes accepted connections to their protocol handler.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    pub(crate) process: Arc<Process>,
    pub(crate) current: Current,
    pub(crate) grpc: mpsc::Sender<io::Result<Stream>>,
}

/// Accepts connections until the process stops.
pub(crate) async fn run(listener: TcpListener, dispatcher: Dispatcher) {
    let token = dispatcher.process.shutdown.token();
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let dispatcher = dispatcher.clone();
                    let token = token.clone();
                    dispatcher.process.clone().shutdown.spawn("new connection", async move {
                        let taken = token.run_until_cancelled(dispatcher.dispatch(stream)).await;
                        if let Some(Err(error)) = taken {
                            debug!(%error, "connection rejected");
                        }
                    });
                }
                Err(error) => {
                    warn!(%error, "failed to accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    };
    token.run_until_cancelled(accepting).await;
}

impl Dispatcher {
    async fn dispatch(&self, socket: TcpStream) -> io::Result<()> {
        let mut stream = Stream::accept(socket).await?;
        match timeout(FIRST_BYTES_TIMEOUT, stream.protocol()).await?? {
            Protocol::Frames => self.serve_frames(stream).await,
            // The queue is full if gRPC is overloaded, and closed if it has stopped.
            Protocol::Grpc => self.grpc.try_send(Ok(stream)).map_err(io::Error::other),
        }
    }

    async fn serve_frames(&self, mut stream: Stream) -> io::Result<()> {
        let mut hello = [0; HELLO_BYTES];
        timeout(FIRST_BYTES_TIMEOUT, stream.read_exact(&mut hello)).await??;
        let hello = Hello::from_bytes(hello).map_err(io::Error::other)?;
        let process = Arc::clone(&self.process);
        let current = Arc::clone(&self.current);
        self.process.threads.spawn(hello, stream, |stream| frames::serve(process, current, stream))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::test_support::serving;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn first_byte_selects_the_protocol() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let (server, current) = serving();
        let process = Arc::clone(&server.process);
        let (grpc, mut accepted) = mpsc::channel(1);
        let dispatcher = Dispatcher { process: Arc::clone(&process), current, grpc };
        tokio::spawn(run(listener, dispatcher));

        let mut http = TcpStream::connect(address).await.expect("connect");
        http.write_all(b"PRI * HTTP/2.0").await.expect("send");
        let taken = timeout(TEST_TIMEOUT, accepted.recv()).await.expect("timed out");
        let mut first = [0; 3];
        let mut taken = taken.expect("open").expect("a connection");
        taken.read_exact(&mut first).await.expect("peeking consumes no bytes");
        assert_eq!(&first, b"PRI");

        let mut other_version = TcpStream::connect(address).await.expect("connect");
        other_version.write_all(b"DOWNPOU9 quite another").await.expect("send");
        let end = timeout(TEST_TIMEOUT, other_version.read(&mut first)).await.expect("timed out");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");

        let mut framed = TcpStream::connect(address).await.expect("connect");
        framed.write_all(&Hello { session: 7, lane: 1 }.to_bytes()).await.expect("send");
        framed.write_all(&[0xff; 16]).await.expect("send");
        // The bytes after the hello are not a valid frame, so the server reports a frame error.
        let mut answer = Vec::new();
        _ = timeout(TEST_TIMEOUT, framed.read_to_end(&mut answer)).await.expect("timed out");
        assert!(answer.windows(11).any(|bytes| bytes == b"frame.kind:"), "{answer:?}");
        process.shutdown.token().cancel();
    }
}
