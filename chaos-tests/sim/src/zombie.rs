//! A client that resends pushes after closing its sessions. Servers must always reject them
//! (docs/internals/protocol.md 1.4). The client library never does this, so this module sends raw
//! frames.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::BytesMut;
use downpour_client::{Coordinators, SessionKind};
use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{SessionId, ShardId};
use downpour_proto::access::Role;
use downpour_proto::frame::vectored::Segments;
use downpour_proto::frame::{self, Hello, Kind};
use downpour_proto::transport::stream::{Protocol, Stream};
use downpour_proto::v1;
use downpour_proto::v1::push_part_response::Result as Outcome;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::cluster::{self, SHARDS};
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "pushes of a closed session are rejected";
const UNIQUE_SESSION_IDS: &str = "session ids are never reused";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: u32 = 50;
/// Number of sessions open at the same time.
const SESSIONS: usize = 2;

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    let coordinators = cluster::coordinators();
    let mut rng = Rng::new(shared.seed, 300);
    let mut newest = SessionId(0);
    shared.wait_for(Phase::Faults).await;
    while shared.phase.get() == Phase::Faults {
        if let Err(error) =
            push_close_and_replay(&shared, &coordinators, &mut rng, &mut newest).await
        {
            tracing::info!("the zombie client failed: {error:#}");
        }
        sleep(rng.millis(500, 4000)).await;
    }
    increment(&shared.quiet);
    Ok(())
}

async fn push_close_and_replay(
    shared: &Shared,
    coordinators: &Coordinators,
    rng: &mut Rng,
    newest: &mut SessionId,
) -> Result<()> {
    let job = coordinators.job(cluster::JOB).await?.job;
    let shard = ShardId(rng.below(SHARDS.into()) as u32);
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        let opened = coordinators.open_session(job, "zombie", SessionKind::Worker).await?;
        let session = SessionId(opened.session);
        if session <= *newest {
            shared.report_violation(UNIQUE_SESSION_IDS, format!("{session} after {newest}"));
        }
        *newest = session;
        let pushed = push_until_final(coordinators, session, shard).await;
        sessions.push((session, pushed));
    }
    sleep(rng.millis(0, 1500)).await;
    // Close the sessions in random order, so that an older one may outlive a newer one.
    rng.shuffle(&mut sessions);
    for &(session, _) in &sessions {
        coordinators.close_session(job, session).await?;
    }
    sleep(rng.millis(0, 3000)).await;
    for (session, pushed) in sessions {
        let pushed = pushed?;
        if !matches!(pushed, Outcome::Done(_)) {
            bail!("unexpected outcome of the first push: {pushed:?}");
        }
        let again = push_until_final(coordinators, session, shard).await?;
        if let Outcome::Done(done) = again {
            shared
                .report_violation(INVARIANT, format!("session {session}, shard {shard}: {done:?}"));
        }
    }
    Ok(())
}

/// Sends the push with sequence number 1 until it gets a final outcome.
async fn push_until_final(
    coordinators: &Coordinators,
    session: SessionId,
    shard: ShardId,
) -> Result<Outcome> {
    for _ in 0..ATTEMPTS_MAX {
        match push(coordinators, session, shard).await {
            Ok(outcome @ (Outcome::Done(_) | Outcome::SessionClosed(_))) => return Ok(outcome),
            outcome => tracing::debug!(?outcome, "the zombie client retries"),
        }
        sleep(RETRY_DELAY).await;
    }
    bail!("the push got no final outcome")
}

async fn push(coordinators: &Coordinators, session: SessionId, shard: ShardId) -> Result<Outcome> {
    let state = coordinators.cluster().await?;
    let mut views = state.jobs.into_iter().filter_map(|job| JobView::try_from(job.view?).ok());
    let view = views.find(|view| view.spec.name == cluster::JOB).context("no job")?;
    let route = view.route(shard).context("no shard")?;
    let primary = route.primary.context("no primary")?;
    let mut nodes = state.nodes.into_iter().filter_map(|node| NodeView::try_from(node).ok());
    let node = nodes.find(|node| node.server == primary).context("unknown primary")?;
    let part = v1::PushPart {
        shard: shard.0,
        epoch: route.epoch.0,
        sequence: 1,
        ..v1::PushPart::default()
    };
    let request = v1::PushRequest {
        request: 1,
        job: view.job.0,
        session: session.0,
        incarnation: primary.incarnation.0,
        view_version: view.version,
        clock: 0,
        parts: vec![part],
        ..Default::default()
    };
    timeout(RESPONSE_TIMEOUT, exchange(&node.address, session, &request)).await?
}

async fn exchange(address: &str, session: SessionId, request: &v1::PushRequest) -> Result<Outcome> {
    let mut stream = Stream::connect(address, Role::Server, Protocol::Frames, None).await?;
    let mut segments = Segments::default();
    segments.raw(&Hello { session: session.0, lane: 0 }.to_bytes());
    segments.frame(Kind::Push, 1, request);
    stream.write_all_buf(segments.outgoing()).await?;
    let mut received = BytesMut::new();
    let frame = loop {
        match frame::take(&mut received)? {
            Ok(frame) => break frame,
            Err(_) if stream.read_buf(&mut received).await? > 0 => {}
            Err(_) => bail!("connection closed"),
        }
    };
    if frame.kind != Kind::Pushed {
        bail!("{:?}", frame.kind);
    }
    let reply = v1::PushResponse::decode(frame.body)?;
    reply.parts.into_iter().next().and_then(|part| part.result).context("empty response")
}
