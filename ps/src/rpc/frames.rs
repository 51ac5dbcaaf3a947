//! Serves one framed connection (`downpour_proto::frame`). It carries pulls and pushes, handled by
//! the same code as the `Shard` service, or another server's replication stream.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use downpour_proto::access::{self, Caller};
use downpour_proto::frame::connection::write_some;
use downpour_proto::frame::vectored::{Gather, Segments};
use downpour_proto::frame::{self, Frame, Kind};
use downpour_proto::transport::stream::Stream;
use downpour_proto::{Invalid, v1};
use futures::future::FutureExt;
use futures::stream::{FuturesOrdered, StreamExt};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Status;
use tracing::debug;

use crate::host::membership::Current;
use crate::host::server_state::Process;
use crate::rpc::decode_limits::{self, PULL, PUSH, REPLICATE};
use crate::rpc::service::check_job;
use crate::rpc::{pull, push, replica};

/// How often a backup tells its primary that a request is still arriving, or waits for the disk.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How often a primary tells a client that its pushes still wait for the backups.
const WAITING_INTERVAL: Duration = Duration::from_secs(3);

/// The reason a connection ended early.
#[derive(Debug, Error)]
enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Invalid(#[from] Invalid),
}

struct Connection {
    process: Arc<Process>,
    current: Current,
    caller: Caller,
    stream: Stream,
    received: BytesMut,
    /// Reusable buffer for pulled values.
    values: BytesMut,
    segments: Segments,
    /// On a replication stream, when the primary was last sent a frame.
    answered_primary: Option<Instant>,
    /// Pushes waiting for their backups, in request order.
    waiting: FuturesOrdered<Pin<Box<dyn Future<Output = Reply> + Send>>>,
}

/// A push response and the ID of its request.
struct Reply {
    request: u64,
    reply: v1::PushResponse,
}

/// Serves a connection after its hello, until the client disconnects, sends an invalid request, or
/// the process stops.
pub(crate) async fn serve(process: Arc<Process>, current: Current, stream: Stream) {
    let token = process.shutdown.token();
    let mut connection = Connection {
        process,
        current,
        caller: stream.caller(),
        stream,
        received: BytesMut::new(),
        values: BytesMut::new(),
        segments: Segments::default(),
        answered_primary: None,
        waiting: FuturesOrdered::new(),
    };
    if let Some(Err(error)) = token.run_until_cancelled(connection.run()).await {
        debug!(%error, "connection ended");
    }
}

impl Connection {
    async fn run(&mut self) -> Result<(), ConnectionError> {
        let mut silent_since = tokio::time::Instant::now();
        loop {
            if self.waiting.is_empty() {
                silent_since = tokio::time::Instant::now();
            }
            let missing = self.handle_requests().await?;
            if !self.received.is_empty()
                && self.answered_primary.is_some_and(|at| at.elapsed() > PROGRESS_INTERVAL)
            {
                self.answered_primary = Some(Instant::now());
                self.segments.frame(Kind::Progress, 0, &());
            }
            self.flush().await?;
            let full = self.waiting.len() >= self.process.config.push_requests_max;
            let mut spare = frame::reserve_for_read(&mut self.received, missing);
            let silence = tokio::time::sleep_until(silent_since + WAITING_INTERVAL);
            tokio::select! {
                () = silence, if !self.waiting.is_empty() => {
                    silent_since = tokio::time::Instant::now();
                    self.segments.frame(Kind::Progress, 0, &());
                }
                Some(Reply { request, reply }) = self.waiting.next() => {
                    self.segments.frame(Kind::Pushed, request, &reply);
                }
                read = self.stream.read_buf(&mut spare), if !full => {
                    if read? == 0 {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Handles the fully received requests. Returns the number of bytes that the next one lacks.
    async fn handle_requests(&mut self) -> Result<usize, ConnectionError> {
        while self.waiting.len() < self.process.config.push_requests_max {
            let frame = match frame::take(&mut self.received) {
                Ok(Ok(frame)) => frame,
                Ok(Err(missing)) => return Ok(missing),
                Err(invalid) => {
                    self.fail(0, &invalid.clone().into()).await?;
                    return Err(invalid.into());
                }
            };
            let Frame { kind, request, body } = frame;
            match kind {
                Kind::Pull => match self.pull(body).await {
                    Ok(reply) => self.respond(Kind::Pulled, request, &reply).await?,
                    Err(status) => self.fail(request, &status).await?,
                },
                Kind::Push => {
                    if let Err(status) = self.push(request, body).await {
                        // Later pushes would have a sequence gap, so close the connection.
                        self.fail(request, &status).await?;
                        return Err(Invalid::new("push", status.message()).into());
                    }
                }
                Kind::Replicate => match self.replicate(body).await {
                    Ok(reply) => self.segments.frame(Kind::Replicated, request, &reply),
                    Err(status) => {
                        self.fail(request, &status).await?;
                        return Err(Invalid::new("records", status.message()).into());
                    }
                },
                Kind::Pulled | Kind::Pushed | Kind::Replicated | Kind::Failed | Kind::Progress => {
                    let invalid = Invalid::new(
                        "frame.kind",
                        "is a response kind, but a request was expected",
                    );
                    self.fail(request, &invalid.clone().into()).await?;
                    return Err(invalid.into());
                }
            }
        }
        Ok(0)
    }

    async fn pull(&mut self, body: Bytes) -> Result<v1::PullResponse, Status> {
        let _timer = self.process.metrics.pull_seconds.start_timer();
        self.caller.check_call(access::PULL)?;
        let request: v1::PullRequest = decode_limits::decode(PULL, body)?;
        check_job(&self.caller, &self.current, request.job)?;
        let server = self.current.load_full();
        pull::serve(server.as_ref(), request, &mut self.values).await
    }

    async fn replicate(&mut self, body: Bytes) -> Result<v1::ReplicateResponse, Status> {
        self.caller.check_call(access::REPLICATE)?;
        self.answered_primary = Some(Instant::now());
        let request = decode_limits::decode(REPLICATE, body)?;
        let current = Arc::clone(&self.current);
        let mut applying = pin!(replica::apply_records(&current, request));
        loop {
            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, &mut applying).await {
                return response;
            }
            self.segments.frame(Kind::Progress, 0, &());
            self.flush().await?;
        }
    }

    async fn push(&mut self, request: u64, body: Bytes) -> Result<(), Status> {
        self.caller.check_call(access::PUSH)?;
        let message: v1::PushRequest = decode_limits::decode(PUSH, body)?;
        check_job(&self.caller, &self.current, message.job)?;
        let taken = push::apply(&self.process, &self.current, message).await?;
        let process = Arc::clone(&self.process);
        let settled = async move { Reply { request, reply: taken.settle(&process).await } };
        self.waiting.push_back(Box::pin(settled));
        // Without backups, the push is already committed.
        while let Some(Some(Reply { request, reply })) = self.waiting.next().now_or_never() {
            self.segments.frame(Kind::Pushed, request, &reply);
        }
        if !self.waiting.is_empty() {
            // Yield so that its records are sent now, and the backups apply them while this server
            // applies the next push.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn respond(&mut self, kind: Kind, request: u64, reply: &impl Gather) -> io::Result<()> {
        self.segments.frame(kind, request, reply);
        self.flush().await
    }

    async fn fail(&mut self, request: u64, status: &Status) -> io::Result<()> {
        let code = status.code() as i32 as u32;
        let failure = v1::Failure { code, message: status.message().to_owned() };
        self.respond(Kind::Failed, request, &failure).await
    }

    async fn flush(&mut self) -> io::Result<()> {
        let outgoing = self.segments.outgoing();
        while outgoing.has_remaining() {
            write_some(&mut self.stream, outgoing).await?;
        }
        self.stream.flush().await
    }
}
