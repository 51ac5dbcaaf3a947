//! Connections to servers, one set per server incarnation.

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use downpour_core::id::{ServerRef, SessionId, ShardId};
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

/// The most lanes to all servers together. Each has two connections.
const LANES_MAX: u32 = 64;
/// The least data for which a lane is added. A message costs as much as a few hundred rows.
const LANE_BYTES_MIN: usize = 128 << 10;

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
    /// Divides `lanes_max` among the servers. gRPC chooses a server's threads by itself.
    pub(crate) fn lanes(self, lanes_max: u32, servers: usize) -> Lanes {
        let servers = (servers as u32).max(1);
        match self {
            Transport::Framed => Lanes::new(lanes_max.min(LANES_MAX) / servers, servers),
            Transport::Grpc => Lanes::new(1, servers),
        }
    }

    /// Returns the target message size, which is tuned with `psctl bench sparse`. Delaying small
    /// messages to batch them is slower, and other sizes of socket buffers gain nothing.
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

/// A division of each server's shards among ordered streams, its *lanes*. Several lanes let several
/// threads of a server work for one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lanes {
    /// The number of lanes to each server.
    pub(crate) count: u32,
    servers: u32,
}

impl Lanes {
    pub(crate) fn new(count: u32, servers: u32) -> Self {
        Self { count: count.max(1), servers: servers.max(1) }
    }

    /// Returns the lane of a shard. Shards are placed in round robin, so the remainder alone would
    /// give all shards of a server the same few lanes.
    pub(crate) fn of(self, shard: ShardId) -> u32 {
        shard.0 / self.servers % self.count
    }

    /// Returns as many of these lanes as are worth their messages, for `bytes` to or from all
    /// servers. The steps are coarse, so that a push mostly takes the lanes of its pull.
    fn for_bytes(self, bytes: usize) -> Self {
        if bytes < LANE_BYTES_MIN {
            return Self { count: 1, ..self };
        }
        let worth = bytes / self.servers as usize / LANE_BYTES_MIN;
        let worth: u32 = 1 << worth.clamp(1, self.count.next_power_of_two() as usize).ilog2();
        Self { count: self.count.min((LANES / self.servers).max(worth)), ..self }
    }
}

/// A pool of server connections. Each is created on first use and dropped when its server is
/// replaced.
#[derive(Debug)]
pub(crate) struct Servers {
    session: SessionId,
    transport: Transport,
    /// The most lanes that a request may use.
    lanes: Lanes,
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
    pulls: Vec<framed::PullConnection>,
}

impl Servers {
    pub(crate) fn new(session: SessionId, transport: Transport, lanes: Lanes) -> Self {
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

    /// Returns the lanes for a pull or a push of `bytes`. A busy server gets only one.
    pub(crate) fn lanes(&self, bytes: usize) -> Lanes {
        if self.crowded.load(Ordering::Relaxed) {
            return Lanes { count: 1, ..self.lanes };
        }
        self.lanes.for_bytes(bytes)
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
                let connection = |_| framed::PullConnection::new(self.meter.clone());
                let pulls = (0..self.lanes.count).map(connection).collect();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_grow_with_the_request_up_to_the_limit() {
        let counts = |lanes_max, servers| {
            let lanes = Transport::Framed.lanes(lanes_max, servers);
            [LANE_BYTES_MIN, 600 << 10, 5 << 20, usize::MAX]
                .map(|bytes| lanes.for_bytes(bytes).count)
        };
        assert_eq!([counts(LANES, 1), counts(LANES, 2), counts(0, 1)], [[2; 4], [1; 4], [1; 4]]);
        assert_eq!([counts(16, 1), counts(12, 1)], [[2, 4, 16, 16], [2, 4, 12, 12]]);
        assert_eq!(counts(16, 4), [1, 1, 4, 4]);
        assert_eq!(Transport::Framed.lanes(16, 1).for_bytes(LANE_BYTES_MIN - 1).count, 1);
    }

    #[test]
    fn shards_of_one_server_use_all_of_its_lanes() {
        let lanes = Lanes::new(4, 4);
        assert_eq!([1, 5, 9, 13, 17].map(|shard| lanes.of(ShardId(shard))), [0, 1, 2, 3, 0]);
    }
}
