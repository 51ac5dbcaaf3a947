//! The connections to one peer, and what is known of it.
//!
//! Each call has an HTTP/1.1 connection to itself. The peer thus spreads the calls over its
//! threads, and a call that is given up leaves nothing behind.

use std::fmt::Display;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::messages::{MESSAGE_BYTES_MAX, Status};
use crate::credentials::Credentials;

const IDLE_CONNECTIONS_MAX: usize = 32;

type Sender = SendRequest<Full<Bytes>>;

/// Why a call has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) message: String,
    /// Whether the two servers are configured differently, so that waiting will not help.
    pub(super) is_refusal: bool,
}

impl Failure {
    pub(super) fn new(message: impl Display) -> Self {
        Self { message: message.to_string(), is_refusal: false }
    }

    fn refusal(message: impl Display) -> Self {
        Self { message: message.to_string(), is_refusal: true }
    }
}

/// The result of the last poll of a peer.
pub(super) enum Health {
    Unknown,
    Live(Status),
    Failed(Failure),
}

pub(super) struct Link {
    pub(super) member: u32,
    address: String,
    credentials: Arc<ArcSwap<Credentials>>,
    idle: Mutex<Vec<Sender>>,
    pub(super) health: ArcSwap<Health>,
    /// Whether a call has failed or was slow since the last successful poll.
    is_suspect: AtomicBool,
}

impl Display for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "server {} ({})", self.member, self.address)
    }
}

impl Link {
    pub(super) fn new(member: u32, address: &str, credentials: Arc<ArcSwap<Credentials>>) -> Self {
        Self {
            member,
            address: address.into(),
            credentials,
            idle: Mutex::default(),
            health: ArcSwap::from_pointee(Health::Unknown),
            is_suspect: AtomicBool::new(false),
        }
    }

    /// Records the result of a poll, and returns that of the previous one.
    pub(super) fn set_health(&self, health: Health) -> Arc<Health> {
        match health {
            Health::Live(_) => self.is_suspect.store(false, Ordering::Relaxed),
            // The peer's name may have another address by now.
            _ => self.idle.lock().clear(),
        }
        self.health.swap(health.into())
    }

    pub(super) fn suspect(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
    }

    /// Returns a rank that is lower for a peer that is more likely to send rows of a version.
    pub(super) fn rank(&self, model: usize, version: &str) -> u8 {
        match self.holds(model, version) {
            Some(true) => self.is_suspect.load(Ordering::Relaxed).into(),
            Some(false) => 2,
            None => 3,
        }
    }

    /// Returns whether the peer had a version at the last poll, if it has answered that.
    pub(super) fn holds(&self, model: usize, version: &str) -> Option<bool> {
        let health = self.health.load();
        let Health::Live(status) = &**health else { return None };
        let mut held = status.models.get(model).into_iter().flat_map(|report| &report.held);
        Some(held.any(|held| held == version))
    }

    /// Sends a request that may safely be repeated. The caller sets the deadline.
    pub(super) async fn call<T: Message + Default>(
        &self,
        route: &'static str,
        request: Bytes,
    ) -> Result<T, Failure> {
        let (status, body) = loop {
            let idle = self.idle.lock().pop();
            let is_reused = idle.is_some();
            let mut sender = match idle {
                Some(sender) => sender,
                None => Box::pin(self.connect()).await?,
            };
            match self.exchange(&mut sender, route, request.clone()).await {
                Ok(response) => {
                    let mut idle = self.idle.lock();
                    if idle.len() < IDLE_CONNECTIONS_MAX {
                        idle.push(sender);
                    }
                    break response;
                }
                // The peer closes connections that are idle, and all of them when it restarts.
                Err(_) if is_reused => {}
                Err(failure) => return Err(failure),
            }
        };
        if status == StatusCode::OK {
            return T::decode(body).map_err(Failure::new);
        }
        let json = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
        let message = json["error"].as_str().unwrap_or(status.as_str());
        let is_refusal = matches!(
            status,
            StatusCode::CONFLICT | StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND
        );
        Err(Failure { message: message.into(), is_refusal })
    }

    async fn exchange(
        &self,
        sender: &mut Sender,
        route: &'static str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Failure> {
        sender.ready().await.map_err(Failure::new)?;
        let mut request = Request::post(route).header(header::HOST, &self.address);
        if let Some(token) = self.credentials.load().peer_token() {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Full::new(body)).map_err(Failure::new)?;
        let response = sender.send_request(request).await.map_err(Failure::new)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MESSAGE_BYTES_MAX).collect().await;
        Ok((status, body.map_err(Failure::new)?.to_bytes()))
    }

    async fn connect(&self) -> Result<Sender, Failure> {
        let stream = TcpStream::connect(self.address.as_str()).await.map_err(Failure::new)?;
        stream.set_nodelay(true).map_err(Failure::new)?;
        let tls = self.credentials.load().peer_tls.clone();
        let Some(tls) = tls else { return start_http(stream).await };
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        match tls.connect(name.map_err(Failure::refusal)?, stream).await {
            Ok(stream) => start_http(stream).await,
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(Failure::refusal(format!(
                "TLS has failed: {error}; check --tls-peer-ca and the names in the certificate"
            ))),
            Err(error) => Err(Failure::new(error)),
        }
    }
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<Sender, Failure> {
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(Failure::new)?;
    // The task ends when the sender is dropped, and the sender reports its errors.
    tokio::spawn(connection);
    Ok(sender)
}
