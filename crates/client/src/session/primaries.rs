//! Single requests to the primary of a shard, outside of training.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use downpour_core::id::{PrimaryEpoch, ServerRef, ShardId};
use downpour_proto::access::Role;
use downpour_proto::transport::grpc::{self, MESSAGE_BYTES_MAX};
use downpour_proto::v1;
use downpour_proto::v1::shard_client::ShardClient;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::session::Session;
use crate::{Error, JobState};

/// The timeout of one attempt, for a server that hangs with its connection open.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a failed request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The most further shards that one request names.
const MORE_SHARDS_MAX: usize = 255;

/// The target of one attempt.
pub(super) struct Primary {
    pub(super) client: ShardClient<Channel>,
    pub(super) server: ServerRef,
    pub(super) epoch: PrimaryEpoch,
    state: Arc<JobState>,
}

impl Primary {
    /// Returns the first of `shards` that this server is the primary of too.
    pub(super) fn own_shards(&self, shards: impl Iterator<Item = u32>) -> Vec<v1::ShardEpoch> {
        let routes = shards.map(|shard| (shard, self.state.route(ShardId(shard))));
        let own = routes.filter(|(_, route)| route.primary == Some(self.server));
        let own = own.map(|(shard, route)| v1::ShardEpoch { shard, epoch: route.epoch.0 });
        own.take(MORE_SHARDS_MAX).collect()
    }
}

/// The connections of a series of requests.
#[derive(Default)]
pub(super) struct Primaries {
    clients: Mutex<HashMap<ServerRef, ShardClient<Channel>>>,
    /// A state with the shards that the requests are meant for, if they depend on the keys.
    meant: Option<Arc<JobState>>,
}

impl Primaries {
    /// Returns connections to the shards of `state`. Their requests fail after a reshard.
    pub(super) fn of_state(state: &Arc<JobState>) -> Self {
        Primaries { meant: Some(Arc::clone(state)), ..Self::default() }
    }

    /// Repeats an idempotent request until the shard's primary answers or refuses it, the session
    /// ends, or its deadline passes.
    pub(super) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        session: &Session,
        what: &'static str,
        shard: ShardId,
        send: impl Fn(Primary) -> F,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let deadline = session.deadline();
        loop {
            if let Some(ended) = session.ended() {
                return Err(ended);
            }
            let state = session.state();
            if self.meant.as_ref().is_some_and(|meant| !meant.view.has_same_shards(&state.view)) {
                return Err(Error::resharded(what));
            }
            let problem = match self.connect(&state, shard) {
                Ok(primary) => {
                    let server = primary.server;
                    match timeout(ATTEMPT_TIMEOUT, send(primary)).await {
                        Ok(Ok(response)) => return Ok(response.into_inner()),
                        Ok(Err(status)) => match Error::permanent(what, &status) {
                            Some(error) => return Err(error),
                            None => format!("server {server}: {}", status.message()),
                        },
                        Err(_) => "request timed out".into(),
                    }
                }
                Err(problem) => problem,
            };
            if started.elapsed() > deadline {
                let last = format!("shard {shard}: {problem}");
                return Err(Error::Deadline { what, timeout: deadline, last });
            }
            session.watched().refresh();
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn connect(&self, state: &Arc<JobState>, shard: ShardId) -> Result<Primary, String> {
        let route = state.route(shard);
        let server = route.primary.ok_or("no primary (see `psctl status`)")?;
        let mut clients = self.clients.lock();
        let client = match clients.get(&server) {
            Some(client) => client.clone(),
            None => {
                let address = state.address(server).ok_or("the server's address is unknown")?;
                let channel =
                    grpc::channel(address, Role::Server).map_err(|invalid| invalid.to_string())?;
                let client = ShardClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                clients.entry(server).or_insert(client).clone()
            }
        };
        Ok(Primary { client, server, epoch: route.epoch, state: Arc::clone(state) })
    }
}
