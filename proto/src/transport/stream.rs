//! A connection between two processes: TCP, with mutual TLS if the process has credentials.

use std::io::{self, IoSlice};
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::transport::server::Connected;

use crate::access::{Caller, Identity, Role, log_refusal};
use crate::transport::grpc::tune;
use crate::transport::net::{self, TcpStream};
use crate::transport::tls::{self, Credentials, Refusal, Verifier};

/// The start of a framed connection. Its first byte distinguishes it from HTTP/2's `PRI`.
pub const MAGIC: [u8; 8] = *b"DOWNPOU1";

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which an accepted connection that has not finished its handshake is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a refused peer gets to read the reason.
const LINGER: Duration = Duration::from_secs(1);
/// Size of the buffer below rustls, which would otherwise read 4 KiB per system call.
const READ_BYTES: usize = 64 << 10;
/// The most data that rustls encrypts before it writes. Each write wakes the peer.
const WRITE_BYTES: usize = 16 * tls::RECORD_BYTES;
/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 22;
/// The reason that a client without TLS is given.
const TLS_REQUIRED: &str = "the cluster requires mutual TLS, but no certificate was given; set \
                            DOWNPOUR_TLS_DIR to a TLS directory";
/// The reason that a client of another user is given.
const OTHER_USER: &str = "the cluster admits only the user who has started it; run this program as \
                          that user, or start a cluster with TLS and share a certificate";

/// What is spoken on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/2.
    Grpc,
    /// The frames of the data plane.
    Frames,
}

/// An open connection. With TLS, written data may stay in a buffer until it is flushed.
#[derive(Debug)]
pub enum Stream {
    /// Without encryption or authentication.
    Plain(TcpStream),
    /// With mutual TLS.
    Tls(Box<Secured>),
}

/// A TLS connection and its verified peer.
#[derive(Debug)]
pub struct Secured {
    io: TlsStream<BufReader<TcpStream>>,
    credentials: Arc<Credentials>,
    /// The CAs that last verified the peer.
    verifier: Arc<Verifier>,
    peer: Identity,
}

impl Secured {
    fn into_stream(mut self) -> Stream {
        match &mut self.io {
            TlsStream::Client(io) => io.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
            TlsStream::Server(io) => io.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
        }
        Stream::Tls(Box::new(self))
    }

    /// Fails once the peer's certificate has expired or its CA is no longer trusted, so that a
    /// connection does not outlive either. The client then connects with its new certificate.
    fn check_peer(&mut self) -> io::Result<()> {
        let verifier = &self.credentials.current.load().verifier;
        if !Arc::ptr_eq(verifier, &self.verifier) || SystemTime::now() > self.peer.expires {
            let chain = self.io.get_ref().1.peer_certificates().unwrap_or_default();
            let verified = verifier.identify(chain, matches!(self.io, TlsStream::Client(_)));
            verified.map_err(|problem| Refusal(tls::untrusted(&problem)))?;
            self.verifier = verifier.clone();
        }
        Ok(())
    }
}

/// Reads the identity from the certificate that the handshake has verified.
fn peer_identity(io: &TlsStream<BufReader<TcpStream>>) -> Result<Identity, String> {
    let leaf = io.get_ref().1.peer_certificates().and_then(<[_]>::first);
    Identity::from_certificate(leaf.ok_or("there is no certificate")?)
}

impl Stream {
    /// Connects to the process at `address` (host:port). With `credentials`, it must have `role`.
    ///
    /// # Errors
    /// Fails if the connection is refused or times out, or the peer is not trusted. If the peer
    /// refuses the certificate of this process, the first read fails.
    pub async fn connect(
        address: &str,
        role: Role,
        protocol: Protocol,
        credentials: Option<Arc<Credentials>>,
    ) -> io::Result<Stream> {
        let connecting = async {
            let socket = TcpStream::connect(address).await?;
            tune(&socket)?;
            match credentials {
                None => Ok(Stream::Plain(socket)),
                Some(credentials) => Box::pin(connect(socket, role, protocol, credentials)).await,
            }
        };
        let timed_out = |_| {
            io::Error::new(io::ErrorKind::TimedOut, format!("timed out connecting to {address}"))
        };
        timeout(CONNECT_TIMEOUT, connecting).await.map_err(timed_out)?
    }

    /// Authenticates an accepted connection: by its certificate if this process has credentials, or
    /// else by its user if this process admits only its own.
    ///
    /// # Errors
    /// Fails if the connection breaks or times out, or the peer is not trusted. The peer is told
    /// why, and none of its requests is read.
    pub async fn accept(socket: TcpStream) -> io::Result<Stream> {
        tune(&socket)?;
        let credentials = tls::installed();
        if credentials.is_none() && net::is_admitted(&socket).await {
            return Ok(Stream::Plain(socket));
        }
        let from = net::peer_address(&socket);
        let accepted = match credentials {
            Some(own) => timeout(HANDSHAKE_TIMEOUT, Box::pin(accept(socket, own))).await?,
            None => timeout(HANDSHAKE_TIMEOUT, Box::pin(refuse_other_user(socket))).await?,
        };
        if let Some(refusal) = accepted.as_ref().err().and_then(refusal) {
            log_refusal(&format!("{from}: {refusal}"));
        }
        accepted
    }

    /// Returns the protocol that the client has chosen. Without TLS, waits for its first byte.
    ///
    /// # Errors
    /// Fails if the client disconnects first.
    pub async fn protocol(&mut self) -> io::Result<Protocol> {
        let framed = match self {
            Stream::Tls(tls) => tls.io.get_ref().1.alpn_protocol() == Some(tls::FRAMES),
            Stream::Plain(socket) => first_byte(socket).await? == MAGIC[0],
        };
        Ok(if framed { Protocol::Frames } else { Protocol::Grpc })
    }

    /// Returns the identity of the peer.
    #[must_use]
    pub fn caller(&self) -> Caller {
        match self {
            Stream::Plain(_) => Caller::default(),
            Stream::Tls(tls) => tls.peer.clone().into(),
        }
    }

    /// Moves the connection to the current runtime.
    ///
    /// # Errors
    /// Returns the OS error on failure.
    pub fn reregister(&mut self) -> io::Result<()> {
        net::reregister(match self {
            Stream::Plain(socket) => socket,
            Stream::Tls(tls) => tls.io.get_mut().0.get_mut(),
        })
    }

    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match self {
            Stream::Plain(socket) => Pin::new(socket),
            Stream::Tls(tls) => Pin::new(&mut tls.io),
        }
    }
}

async fn connect(
    socket: TcpStream,
    role: Role,
    protocol: Protocol,
    credentials: Arc<Credentials>,
) -> io::Result<Stream> {
    let current = credentials.current.load_full();
    let connector = TlsConnector::from(current.client.clone());
    let alpn = if protocol == Protocol::Grpc { tls::GRPC } else { tls::FRAMES };
    // Host names are not verified, and an address is not sent to the peer.
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let socket = BufReader::with_capacity(READ_BYTES, socket);
    let io = connector.with_alpn(vec![alpn.into()]).connect(name, socket).await;
    let io = TlsStream::from(io.map_err(tls::explain)?);
    let peer = peer_identity(&io).map_err(|problem| Refusal(tls::untrusted(&problem)))?;
    if peer.role != role {
        return Err(Refusal(format!("the peer is {peer}, not a {role}; check the address")).into());
    }
    Ok(Secured { io, credentials, verifier: current.verifier.clone(), peer }.into_stream())
}

async fn accept(mut socket: TcpStream, credentials: Arc<Credentials>) -> io::Result<Stream> {
    if first_byte(&mut socket).await? != HANDSHAKE_RECORD {
        close_with(socket, &go_away(TLS_REQUIRED)).await;
        return Err(Refusal("the peer does not use TLS".into()).into());
    }
    let current = credentials.current.load_full();
    let acceptor = TlsAcceptor::from(current.server.clone());
    let socket = BufReader::with_capacity(READ_BYTES, socket);
    let io = match acceptor.accept(socket).into_fallible().await {
        Ok(io) => TlsStream::from(io),
        Err((error, socket)) => {
            // The alert with the reason has already been sent.
            close_with(socket, &[]).await;
            return Err(tls::explain(error));
        }
    };
    let peer = match peer_identity(&io) {
        Ok(peer) => peer,
        // No alert can say that a certificate has no role.
        Err(problem) => {
            close_with(io, &go_away(&format!("the certificate is refused: {problem}"))).await;
            return Err(Refusal(tls::untrusted(&problem)).into());
        }
    };
    Ok(Secured { io, credentials, verifier: current.verifier.clone(), peer }.into_stream())
}

async fn refuse_other_user(mut socket: TcpStream) -> io::Result<Stream> {
    first_byte(&mut socket).await?;
    close_with(socket, &go_away(OTHER_USER)).await;
    Err(Refusal("the peer is not a process of this user".into()).into())
}

/// Fails if the peer disconnects first, as a health probe does that only checks the port.
async fn first_byte(socket: &mut TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match net::peek(socket, &mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Sends `last` and discards what the peer sends. Closing a socket with unread data would reset
/// the connection, and the peer might never see `last`.
async fn close_with(mut io: impl AsyncRead + AsyncWrite + Unpin, last: &[u8]) {
    let closing = async {
        io.write_all(last).await?;
        io.shutdown().await?;
        tokio::io::copy(&mut io.take(READ_BYTES as u64), &mut tokio::io::sink()).await
    };
    _ = timeout(LINGER, closing).await;
}

/// Returns an empty SETTINGS frame and a GOAWAY frame with the code REFUSED_STREAM (RFC 9113,
/// section 6.8), which gRPC clients report as `UNAVAILABLE`.
fn go_away(reason: &str) -> Vec<u8> {
    let header =
        |bytes: usize, kind| [&(bytes as u32).to_be_bytes()[1..], &[kind], &[0; 5]].concat();
    let body = [&0_u32.to_be_bytes(), &7_u32.to_be_bytes(), reason.as_bytes()].concat();
    [header(0, 4), header(body.len(), 7), body].concat()
}

fn refusal(error: &io::Error) -> Option<&Refusal> {
    error.get_ref()?.downcast_ref()
}

/// Returns the reason if a connection to `address` fails because of TLS, or because of its user.
///
/// A gRPC call on such a connection only reports that it broke, so this opens another one and
/// reads the first response.
pub async fn diagnose(
    address: &str,
    role: Role,
    credentials: Option<Arc<Credentials>>,
) -> Option<Refusal> {
    let attempt = async {
        let mut stream = Stream::connect(address, role, Protocol::Grpc, credentials).await?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
        stream.flush().await?;
        let mut response = Vec::with_capacity(512);
        stream.read_buf(&mut response).await?;
        match [TLS_REQUIRED, OTHER_USER].into_iter().find(|reason| response == go_away(reason)) {
            Some(reason) => Err(io::Error::from(Refusal(reason.into()))),
            None => Ok(()),
        }
    };
    refusal(&timeout(LINGER, attempt).await.ok()?.err()?).cloned()
}

impl Connected for Stream {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(socket) => Pin::new(socket).poll_read(cx, buffer),
            Stream::Tls(tls) => {
                tls.check_peer()?;
                Pin::new(&mut tls.io).poll_read(cx, buffer).map_err(tls::explain)
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(socket) => socket.is_write_vectored(),
            Stream::Tls(tls) => tls.io.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_shutdown(cx)
    }
}
