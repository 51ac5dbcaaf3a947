//! The simulated network: turmoil, plus emulated TCP keepalives. A partition drops messages and
//! leaves the connection open, so keepalives must detect it, as the kernel's do.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use turmoil::ToSocketAddrs;
use turmoil::net;

/// Keepalive interval and timeout, mirroring what `grpc::tune` sets on real
/// sockets.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(4500);
/// Maximum payload of a length-prefixed chunk, in bytes. A keepalive is an empty chunk.
const CHUNK_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES: usize = 4;

/// Number of resets for each pair of hosts.
static RESETS: Mutex<BTreeMap<(IpAddr, IpAddr), u64>> = Mutex::new(BTreeMap::new());

/// Resets all connections between two hosts, like a middlebox that loses its state.
pub fn reset(one: IpAddr, other: IpAddr) {
    let mut resets = RESETS.lock().unwrap_or_else(PoisonError::into_inner);
    *resets.entry((one.min(other), one.max(other))).or_default() += 1;
}

fn resets(inner: &net::TcpStream) -> io::Result<u64> {
    let one = inner.local_addr()?.ip();
    let other = inner.peer_addr()?.ip();
    let resets = RESETS.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(resets.get(&(one.min(other), one.max(other))).copied().unwrap_or(0))
}

/// A simulated connection.
#[derive(Debug)]
pub struct TcpStream {
    inner: net::TcpStream,
    /// Reset count of the two hosts when the connection was opened.
    resets: u64,
    /// Received bytes, including chunk headers.
    raw: BytesMut,
    /// Received payload, without chunk headers.
    received: BytesMut,
    last_received: Instant,
    keepalive: Pin<Box<Sleep>>,
}

impl TcpStream {
    fn new(inner: net::TcpStream) -> Self {
        let now = Instant::now();
        let keepalive = Box::pin(sleep_until(now + KEEPALIVE_INTERVAL));
        let resets = resets(&inner).unwrap_or(0);
        let raw = BytesMut::new();
        let received = BytesMut::new();
        TcpStream { inner, resets, raw, received, last_received: now, keepalive }
    }

    fn check(&self) -> io::Result<()> {
        let same = resets(&self.inner)? == self.resets;
        if same { Ok(()) } else { Err(io::ErrorKind::ConnectionReset.into()) }
    }

    /// Connects to `address`.
    ///
    /// # Errors
    /// Fails if nothing is listening there.
    pub async fn connect<A: ToSocketAddrs>(address: A) -> io::Result<Self> {
        net::TcpStream::connect(address).await.map(Self::new)
    }

    /// Polls for received data. Yields false at the end of the stream.
    fn poll_received(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        self.check()?;
        while self.received.is_empty() {
            while self.keepalive.as_mut().poll(cx).is_ready() {
                let now = Instant::now();
                if now - self.last_received > KEEPALIVE_TIMEOUT {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                // If the send buffer is full, the pending data serves as the keepalive.
                _ = self.inner.try_write(&[0; HEADER_BYTES]);
                self.keepalive.as_mut().reset(now + KEEPALIVE_INTERVAL);
            }
            self.raw.reserve(CHUNK_BYTES_MAX);
            if ready!(pin!(self.inner.read_buf(&mut self.raw)).poll(cx))? == 0 {
                return Poll::Ready(Ok(false));
            }
            self.last_received = Instant::now();
            while let Some(body) = take_chunk(&mut self.raw) {
                self.received.extend_from_slice(&body);
            }
        }
        Poll::Ready(Ok(true))
    }
}

fn take_chunk(raw: &mut BytesMut) -> Option<Bytes> {
    let bytes = u32::from_be_bytes(*raw.first_chunk()?) as usize;
    if raw.len() < HEADER_BYTES + bytes {
        return None;
    }
    raw.advance(HEADER_BYTES);
    Some(raw.split_to(bytes).freeze())
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if ready!(self.poll_received(cx))? {
            let bytes = self.received.len().min(buffer.remaining());
            buffer.put_slice(&self.received.split_to(bytes));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let mut chunk = BytesMut::with_capacity(HEADER_BYTES + bytes.len());
        chunk.put_u32(bytes.len() as u32);
        chunk.put_slice(bytes);
        // Turmoil writes either the entire chunk or nothing.
        ready!(Pin::new(&mut self.inner).poll_write(cx, &chunk))?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A simulated listener.
pub struct TcpListener(net::TcpListener);

impl TcpListener {
    /// Listens on `address`.
    ///
    /// # Errors
    /// Fails if the address is in use.
    pub async fn bind<A: ToSocketAddrs>(address: A) -> io::Result<Self> {
        net::TcpListener::bind(address).await.map(TcpListener)
    }

    /// Accepts the next connection.
    ///
    /// # Errors
    /// Never fails. The signature matches tokio's.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((TcpStream::new(stream), from))
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Never fails. The signature matches tokio's.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Reads received bytes without consuming them.
///
/// # Errors
/// Fails if the connection is broken.
pub async fn peek(stream: &mut TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
    poll_fn(|cx| stream.poll_received(cx)).await?;
    let count = bytes.len().min(stream.received.len());
    bytes[..count].copy_from_slice(&stream.received[..count]);
    Ok(count)
}

/// Does nothing, because a simulated host has one runtime.
pub(crate) fn reregister(_: &mut TcpStream) -> io::Result<()> {
    Ok(())
}

/// Returns the address of the other end, for log messages.
pub(crate) fn peer_address(stream: &TcpStream) -> String {
    stream.inner.peer_addr().map(|address| address.to_string()).unwrap_or_default()
}

/// Returns true, because the simulation has no users.
pub(crate) fn is_admitted(_: &TcpStream) -> std::future::Ready<bool> {
    std::future::ready(true)
}
