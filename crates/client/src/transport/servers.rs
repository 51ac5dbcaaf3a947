//! Connections to servers, one set per server incarnation.

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use downpour_core::id::{ServerRef, SessionId};
use downpour_proto::access::Role;
use downpour_proto::frame::{Hello, LANES};
use downpour_proto::transport::grpc::{self, MESSAGE_BYTES_MAX};
use downpour_proto::v1;
use downpour_proto::v1::shard_client::ShardClient;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::Error;
use crate::control::state::JobState;
use crate::transport::framed;
use crate::transport::meter::Meter;

/// The timeout of a pull over gRPC, for a server that hangs with its connection open. A framed
/// connection instead fails once it makes no progress.
const GRPC_PULL_TIMEOUT: Duration = Duration::from_secs(10);

/// The transport for pulls and pushes. Both carry the same messages to the same port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// Frames over plain TCP. This is the default, and the faster option.
    #[default]
    Framed,
    /// gRPC, for networks that route only HTTP/2.
    Grpc,
}

impl Transport {
    /// Returns the maximum number of ordered streams per server, given the number of servers.
    /// Multiple lanes let several threads of a single server work for one client. With several
    /// servers that happens anyway, and each extra message costs as much as a few hundred rows.
    pub(crate) fn lanes(self, servers: usize) -> u32 {
        match self {
            Transport::Framed if servers <= 1 => LANES,
            Transport::Framed | Transport::Grpc => 1,
        }
    }

    /// Returns the target message size (docs/internals/optimizations.md, "What was tried").
    pub(crate) fn message_bytes(self) -> usize {
        match self {
            Transport::Framed => 384 << 10,
            Transport::Grpc => 1 << 20,
        }
    }
}

impl FromStr for Transport {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "framed" => Ok(Transport::Framed),
            "grpc" => Ok(Transport::Grpc),
            _ => Err(Error::invalid(
                "transport",
                format!("unknown transport {name:?}; expected framed or grpc"),
            )),
        }
    }
}

/// A pool of server connections. Each is created on first use and dropped when its server is
/// replaced.
#[derive(Debug)]
pub(crate) struct Servers {
    session: SessionId,
    transport: Transport,
    lanes: u32,
    /// Whether the last pull response reported that the server is busy with other clients.
    crowded: AtomicBool,
    known: Mutex<HashMap<ServerRef, Server>>,
    pub(crate) meter: Meter,
}

/// A connection to one server incarnation. Clones are cheap.
#[derive(Clone, Debug)]
pub(crate) enum Server {
    Framed(Arc<Framed>),
    Grpc(ShardClient<Channel>),
}

#[derive(Debug)]
pub(crate) struct Framed {
    address: String,
    session: SessionId,
    /// Indexed by lane.
    pulls: [framed::PullConnection; LANES as usize],
}

impl Servers {
    pub(crate) fn new(session: SessionId, transport: Transport, lanes: u32) -> Self {
        Servers {
            session,
            transport,
            lanes,
            crowded: AtomicBool::new(false),
            known: Mutex::default(),
            meter: Meter::default(),
        }
    }

    /// Returns a second pool, which has its own connections and the same meter.
    pub(crate) fn sibling(&self) -> Self {
        Servers {
            meter: self.meter.clone(),
            ..Servers::new(self.session, self.transport, self.lanes)
        }
    }

    /// Returns the number of lanes to use now: one if the server is busy, otherwise
    /// [`Transport::lanes`].
    pub(crate) fn lanes(&self) -> u32 {
        if self.crowded.load(Ordering::Relaxed) { 1 } else { self.lanes }
    }

    /// Records whether a server reported that other clients keep its threads busy.
    pub(crate) fn set_crowded(&self, crowded: bool) {
        self.crowded.store(crowded, Ordering::Relaxed);
    }

    /// Returns the target message size.
    pub(crate) fn message_bytes(&self) -> usize {
        self.transport.message_bytes()
    }

    /// Returns the connection to `server`, or `None` if the address of that incarnation is unknown.
    pub(crate) fn get(&self, state: &JobState, server: ServerRef) -> Option<Server> {
        let address = state.address(server)?;
        let mut known = self.known.lock();
        if let Some(connected) = known.get(&server) {
            return Some(connected.clone());
        }
        let connected = match self.transport {
            Transport::Framed => {
                let address = address.to_owned();
                let session = self.session;
                let pulls =
                    std::array::from_fn(|_| framed::PullConnection::new(self.meter.clone()));
                Server::Framed(Arc::new(Framed { address, session, pulls }))
            }
            Transport::Grpc => Server::Grpc(
                ShardClient::new(grpc::channel(address, Role::Server).ok()?)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            ),
        };
        known.retain(|&server, _| state.address(server).is_some());
        known.insert(server, connected.clone());
        Some(connected)
    }
}

impl Framed {
    fn hello(&self, lane: u32) -> Hello {
        Hello { session: self.session.0, lane }
    }
}

impl Server {
    /// Sends a pull for shards of one lane.
    ///
    /// # Errors
    /// Fails if the server returns an error or is unreachable.
    pub(crate) async fn pull(
        &mut self,
        lane: u32,
        request: v1::PullRequest,
    ) -> Result<v1::PullResponse, Status> {
        match self {
            Server::Framed(server) => {
                let pulls = &server.pulls[lane as usize % server.pulls.len()];
                pulls.pull(&server.address, server.hello(lane), request).await
            }
            Server::Grpc(client) => {
                let response = tokio::time::timeout(GRPC_PULL_TIMEOUT, client.pull(request)).await;
                let timed_out = |_| Status::deadline_exceeded("request timed out");
                Ok(response.map_err(timed_out)??.into_inner())
            }
        }
    }

    /// Sends the pushes of one lane in order until the connection fails or the queue closes, and
    /// passes each response to `report`. Returns the reason it stopped.
    pub(crate) async fn push(
        self,
        lane: u32,
        requests: mpsc::UnboundedReceiver<v1::PushRequest>,
        mut report: impl FnMut(v1::PushResponse),
    ) -> Status {
        match self {
            Server::Framed(server) => {
                framed::push(&server.address, server.hello(lane), requests, report).await
            }
            Server::Grpc(mut client) => {
                let replies = client.push(UnboundedReceiverStream::new(requests)).await;
                let mut replies = match replies {
                    Ok(replies) => replies.into_inner(),
                    Err(status) => return status,
                };
                loop {
                    match replies.message().await {
                        Ok(Some(reply)) => report(reply),
                        Ok(None) => return Status::unavailable("the stream ended"),
                        Err(status) => return status,
                    }
                }
            }
        }
    }
}
