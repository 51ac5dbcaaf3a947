//! Counts the replies that clients have yet to read, and drops those that they do not read.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, Response};
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use crate::config::Config;
use crate::error::Result;
use crate::server::queue_full;

/// The most unsent bytes in each buffer of a connection. A larger reply enters them in chunks.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
const CHUNK_BYTES: usize = 16 << 10;
/// A reply of this size takes no more memory than its stream does, and is not counted.
const UNCOUNTED_BYTES_MAX: usize = 1 << 10;

pub(crate) type Reply = Response<ReplyBody>;

#[derive(Default)]
pub(crate) struct ReplyBody {
    /// The whole content, unless it is `held`.
    content: Bytes,
    held: Option<Held>,
    pub(crate) trailers: Option<HeaderMap>,
}

struct Held {
    /// It is `None` once the client has stalled.
    unsent: Arc<Mutex<Option<Unsent>>>,
    length: usize,
    /// The share of the chunks that the connection has taken and not sent.
    buffered: Arc<OwnedSemaphorePermit>,
    /// Set for each chunk, to tell that the connection is not idle.
    progress: Option<Arc<AtomicBool>>,
    _watch: AbortOnDropHandle<()>,
}

struct Unsent {
    content: Bytes,
    last_read: Instant,
    _permit: OwnedSemaphorePermit,
}

/// Bytes that count until the connection has sent them. HTTP/2 buffers those of each stream.
struct Counted {
    content: Vec<u8>,
    _permit: Arc<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

/// Limits the memory of all unsent replies to `--queue-bytes`.
pub(crate) struct Replies {
    bytes: Arc<Semaphore>,
    bytes_max: usize,
    timeout: Duration,
}

impl Replies {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            bytes: Arc::new(Semaphore::new(config.queue_bytes)),
            bytes_max: config.queue_bytes,
            timeout: Duration::from_millis(config.read_timeout_ms),
        }
    }

    /// Counts a reply until it is sent. It must leave as much memory free as it takes, so that
    /// large replies never keep out smaller ones.
    pub(crate) fn hold(&self, mut reply: Reply) -> Result<Reply> {
        let body = reply.body_mut();
        let length = body.content.len();
        if length <= UNCOUNTED_BYTES_MAX {
            return Ok(reply);
        }
        let bytes = u32::try_from(length.min(self.bytes_max / 2)).unwrap_or(u32::MAX);
        let permit = self.bytes.clone().try_acquire_many_owned(bytes).ok();
        let permit = permit.filter(|_| self.bytes.available_permits() >= bytes as usize);
        let mut permit = permit.ok_or_else(|| queue_full("unread replies fill --queue-bytes"))?;
        // The buffer in which it was written may have twice the size.
        let mut content = Vec::from(std::mem::take(&mut body.content));
        content.shrink_to_fit();
        if length <= BUFFER_BYTES {
            body.content = Bytes::from_owner(Counted { content, _permit: permit.into() });
            return Ok(reply);
        }
        let buffered = permit.split(BUFFER_BYTES.min(permit.num_permits()));
        let buffered = buffered.expect("the permit has that many bytes").into();
        let unsent = Unsent { content: content.into(), last_read: Instant::now(), _permit: permit };
        let unsent = Arc::new(Mutex::new(Some(unsent)));
        let watch = tokio::spawn(drop_when_stalled(unsent.clone(), self.timeout));
        let watch = AbortOnDropHandle::new(watch);
        body.held = Some(Held { unsent, length, buffered, progress: None, _watch: watch });
        Ok(reply)
    }
}

/// A connection does not poll the body of a client that reads nothing, so this is a task.
async fn drop_when_stalled(unsent: Arc<Mutex<Option<Unsent>>>, timeout: Duration) {
    let deadline = || unsent.lock().as_ref().map(|unsent| unsent.last_read + timeout);
    while let Some(deadline) = deadline().filter(|deadline| *deadline > Instant::now()) {
        sleep_until(deadline).await;
    }
    *unsent.lock() = None;
}

impl ReplyBody {
    pub(crate) fn new(content: Bytes) -> Self {
        Self { content, ..Self::default() }
    }

    /// Makes a large reply set `flag` whenever its client reads a part.
    pub(crate) fn report_progress(&mut self, flag: &Arc<AtomicBool>) {
        if let Some(held) = &mut self.held {
            held.progress = Some(flag.clone());
        }
    }

    fn length(&self) -> usize {
        self.held.as_ref().map_or(self.content.len(), |held| held.length)
    }
}

impl Held {
    fn next_chunk(&mut self) -> io::Result<Bytes> {
        let mut unsent = self.unsent.lock();
        let unsent = unsent.as_mut().ok_or_else(|| {
            io::Error::new(io::ErrorKind::TimedOut, "the client has stopped reading its reply")
        })?;
        // A slice would keep the whole reply in memory.
        let content = unsent.content[..self.length.min(CHUNK_BYTES)].to_vec();
        let chunk = Bytes::from_owner(Counted { content, _permit: self.buffered.clone() });
        unsent.content.advance(chunk.len());
        unsent.last_read = Instant::now();
        self.length -= chunk.len();
        self.progress.iter().for_each(|flag| flag.store(true, Ordering::Relaxed));
        Ok(chunk)
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.length() == 0 {
            return Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))));
        }
        let data = match &mut self.held {
            Some(held) => held.next_chunk(),
            None => Ok(std::mem::take(&mut self.content)),
        };
        Poll::Ready(Some(data.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.length() == 0 && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.length() as u64)
    }
}
