//! Lets the nodes of `psctl run` find each other, and start and stop together.
//!
//! The first one or three nodes are *hubs*, and also run the coordinators. Every node reports to
//! every hub, in lines of JSON over mutual TLS. A report repeats all that its node knows, so a hub
//! stores nothing, and any of three may fail.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use downpour_proto::access::Role;
use downpour_proto::transport::stream::{Protocol, Stream};
use downpour_proto::transport::{net, tls};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::{Error, Interrupt};

mod roster;

pub use roster::{Outcome, Phase, Size};
use roster::{Report, Roster, SILENCE, Summary};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const LINE_BYTES_MAX: u64 = 1 << 20;
/// The only refusal that can last long and still end by itself.
const ENDING: &str = "an earlier attempt of this run is still stopping";

/// What a node knows before it meets the others.
#[derive(Clone, Debug)]
pub struct Options {
    /// The rank of this node.
    pub rank: u16,
    /// The size of the run.
    pub size: Size,
    /// The hosts of the first nodes, of which there must be at least one.
    pub hosts: Vec<String>,
    /// The host at which the others reach this node, also after a restart.
    pub host: String,
    /// The host to listen on.
    pub listen: String,
    /// The port of the first hub. The others have the next ones.
    pub port: u16,
    /// How long a node may take to arrive or to return.
    pub timeout: Duration,
    /// This is set once the run has an outcome.
    pub interrupt: Interrupt,
}

/// The latest result of reporting to a hub.
enum Link {
    Answered(Summary),
    Refused(String),
    Failed(String),
}

struct State {
    report: Report,
    links: BTreeMap<u16, Link>,
    answered_at: Instant,
}

struct Node {
    options: Options,
    state: Mutex<State>,
}

/// A node's membership in a run. The process needs the credentials of a server.
pub struct Rendezvous {
    node: Arc<Node>,
    /// `None` only while dropping.
    runtime: Option<Runtime>,
}

impl Rendezvous {
    /// Starts to report, and to serve if this node is a hub.
    ///
    /// # Errors
    /// Fails if the hub's port is in use.
    pub fn start(options: Options) -> anyhow::Result<Self> {
        let Options { rank, size, port, .. } = options;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        if rank < size.hubs() {
            let address = format!("{}:{}", options.listen, port + rank);
            let listener = runtime.block_on(net::TcpListener::bind(address.as_str())).with_context(|| format!(
                "node {rank} cannot listen on {address}; check that no other node has this rank, or \
                 pass another --port on all nodes"
            ))?;
            runtime.spawn(serve(listener, Roster::new(size, options.timeout)));
        }
        let incarnation = RandomState::new().hash_one(rank).max(1);
        let report =
            Report { rank, incarnation, size, host: options.host.clone(), ..Report::default() };
        let state = State { report, links: BTreeMap::new(), answered_at: Instant::now() };
        let node = Arc::new(Node { options, state: state.into() });
        for hub in 0..size.hubs() {
            runtime.spawn(node.clone().keep_reporting(hub));
        }
        Ok(Self { node, runtime: Some(runtime) })
    }

    /// Waits until all nodes have arrived, or for the answer of a run that has begun. Returns the
    /// hosts of the hubs. `explain` is told the reason of a long wait.
    ///
    /// # Errors
    /// Fails after the timeout or a lasting refusal, or with [`Error::Interrupted`].
    pub fn arrive(&self, explain: impl Fn(&str)) -> anyhow::Result<Vec<String>> {
        let Options { timeout, interrupt, .. } = &self.node.options;
        let started = Instant::now();
        let mut tolerated_at = started;
        let mut explain_after = SILENCE;
        let mut obstacle = String::from("node 0 does not answer");
        let mut has_answered = false;
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let state = self.node.state.lock();
            if !state.report.hubs.is_empty() {
                return Ok(state.report.hubs.clone());
            }
            ensure!(!interrupt.is_set(), Error::Interrupted);
            let link = state.links.get(&0);
            match link {
                Some(Link::Answered(Summary { absent, .. })) => {
                    obstacle = format!(
                        "nodes {absent:?} have not arrived; check in their logs that they run the \
                         same command and can reach node 0"
                    );
                }
                Some(Link::Refused(reason)) => obstacle.clone_from(reason),
                // Once node 0 has given up, its reason is the better one.
                Some(Link::Failed(reason)) if !has_answered => obstacle.clone_from(reason),
                _ => {}
            }
            has_answered |= matches!(link, Some(Link::Answered(_) | Link::Refused(_)));
            if !matches!(link, Some(Link::Refused(reason)) if reason != ENDING) {
                tolerated_at = Instant::now();
            }
            drop(state);
            if started.elapsed() > *timeout || tolerated_at.elapsed() > 2 * SILENCE {
                bail!(
                    "the run has not started after {} s: {obstacle}",
                    started.elapsed().as_secs()
                );
            }
            if started.elapsed() > explain_after {
                explain_after *= 4;
                explain(&obstacle);
            }
        }
    }

    /// Tells the others of this node's phase.
    pub fn enter(&self, phase: Phase) {
        self.node.state.lock().report.phase = phase;
    }

    /// Enters `phase`, and waits up to `limit` for the others. A node that leaves a run that goes
    /// on waits only for those that leave too.
    pub fn meet(&self, phase: Phase, limit: Duration) {
        self.enter(phase);
        let started = Instant::now();
        let is_behind =
            |link: &Link| matches!(link, Link::Answered(summary) if summary.slowest < phase);
        while started.elapsed() < limit
            && (phase > Phase::Serving || !self.node.options.interrupt.is_set())
            && self.node.state.lock().links.values().any(is_behind)
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Reports that all workers of this node have ended, `workers` of them without an eviction.
    pub fn finish(&self, workers: u16) {
        self.node.state.lock().report.finished = Some(workers);
    }

    /// Returns true if the workers of this rank have ended, possibly before the node restarted.
    #[must_use]
    pub fn has_finished(&self) -> bool {
        self.node.state.lock().report.finished.is_some()
    }

    /// Returns true if a node is stopping, or has just stopped. Waits for the reports under way.
    #[must_use]
    pub fn is_shrinking(&self) -> bool {
        std::thread::sleep(5 * REPORT_INTERVAL);
        let says_so = |link: &Link| matches!(link, Link::Answered(summary) if summary.is_shrinking);
        self.node.state.lock().links.values().any(says_so)
    }

    /// Ends the run on all nodes, unless it has an outcome.
    pub fn end(&self, outcome: Outcome) {
        self.node.end(outcome);
    }

    /// Returns how the run ends, once that is known.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        self.node.state.lock().report.outcome.clone()
    }
}

impl Drop for Rendezvous {
    fn drop(&mut self) {
        // An ordinary drop would wait for a slow name server.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Node {
    fn end(&self, outcome: Outcome) {
        self.state.lock().report.outcome.get_or_insert(outcome);
        self.options.interrupt.set();
    }

    async fn keep_reporting(self: Arc<Self>, hub: u16) {
        let Options { hosts, port, timeout, .. } = &self.options;
        loop {
            let hubs = self.state.lock().report.hubs.clone();
            if let Some(host) = hubs.get(usize::from(hub)).or_else(|| hosts.get(usize::from(hub))) {
                let address = format!("{host}:{}", port + hub);
                let Err(error) = self.report_to(hub, &address).await;
                let link = if error.kind() == ErrorKind::PermissionDenied {
                    Link::Refused(format!(
                        "{address} belongs to a run with another secret, name or command ({error}); \
                         give all nodes the same, and another run its own --port"
                    ))
                } else {
                    Link::Failed(format!(
                        "cannot reach node {hub} at {address} ({error}); check --hosts, and that \
                         it runs the same command"
                    ))
                };
                self.state.lock().links.insert(hub, link);
            }
            if !hubs.is_empty() && self.state.lock().answered_at.elapsed() > *timeout {
                let message = format!(
                    "no coordinator's node has answered for {timeout:?}; check {}",
                    hubs.join(", ")
                );
                self.end(Outcome { saves: false, ..Outcome::failed(message) });
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn report_to(&self, hub: u16, address: &str) -> io::Result<std::convert::Infallible> {
        let stream = Stream::connect(address, Role::Server, Protocol::Frames, tls::installed());
        let mut stream = BufReader::new(stream.await?);
        loop {
            let report = self.state.lock().report.clone();
            send(&mut stream, &report).await?;
            self.apply(hub, receive(&mut stream).await?);
            sleep(REPORT_INTERVAL).await;
        }
    }

    fn apply(&self, hub: u16, answer: Result<Summary, String>) {
        let mut state = self.state.lock();
        let outcome = match &answer {
            Ok(summary) => {
                state.answered_at = Instant::now();
                if state.report.hubs.is_empty() {
                    state.report.hubs.clone_from(&summary.hubs);
                }
                state.report.finished = state.report.finished.or(summary.finished);
                summary.outcome.clone()
            }
            Err(_) => None,
        };
        let is_replaced = answer.is_err()
            && !state.report.hubs.is_empty()
            && state.answered_at.elapsed() > SILENCE;
        state.links.insert(hub, answer.map_or_else(Link::Refused, Link::Answered));
        drop(state);
        if let Some(outcome) = outcome {
            self.end(outcome);
        } else if is_replaced {
            self.options.interrupt.set();
        }
    }
}

async fn serve(listener: net::TcpListener, roster: Roster) {
    let roster = Arc::new(Mutex::new(roster));
    loop {
        match listener.accept().await {
            Ok((socket, _)) => drop(tokio::spawn(answer(socket, roster.clone()))),
            Err(_) => sleep(REPORT_INTERVAL).await,
        }
    }
}

async fn answer(socket: net::TcpStream, roster: Arc<Mutex<Roster>>) {
    let is_node = |stream: &Stream| stream.caller().role() == Some(Role::Server);
    let Some(stream) = Stream::accept(socket).await.ok().filter(is_node) else { return };
    let mut stream = BufReader::new(stream);
    let mut last = None;
    while let Ok(report) = receive::<Report>(&mut stream).await {
        let answer = roster.lock().record(last.insert(report).clone(), Instant::now());
        if send(&mut stream, &answer).await.is_err() {
            break;
        }
    }
    if let Some(last) = last {
        roster.lock().disconnect(&last, Instant::now());
    }
}

async fn send(stream: &mut BufReader<Stream>, message: &(impl Serialize + Sync)) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    timeout(SILENCE, stream.write_all(line.as_bytes())).await??;
    timeout(SILENCE, stream.flush()).await?
}

async fn receive<T: DeserializeOwned>(stream: &mut BufReader<Stream>) -> io::Result<T> {
    let mut line = String::new();
    timeout(SILENCE, stream.take(LINE_BYTES_MAX).read_line(&mut line)).await??;
    Ok(serde_json::from_str(&line)?)
}
