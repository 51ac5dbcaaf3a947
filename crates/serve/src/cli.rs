//! The entry point of `downpour-serve`, for its binary and the Python package.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use downpour_node::config::{self, Program};
use downpour_node::listen;
use downpour_node::process::{self, Node};
use downpour_predict::{Follower, Predictor, Scratch};
use tokio::sync::mpsc;
use tracing::info;

use crate::config::Config;
use crate::follow::Versions;
use crate::server::{PROGRAM, Server};
use crate::{admin, listener, tls};

/// Reading a larger export to verify its checksums would delay the start.
const VERIFIED_BYTES_MAX: u64 = 512 << 20;

/// Time between updates of the drift window and of the model's age.
const REFRESH: Duration = Duration::from_secs(1);

/// Runs a server until it is told to stop. `args` starts with the program name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let program = Program { name: PROGRAM, about: "Downpour model server" };
    let config: Config = config::load(program, args);
    process::run(PROGRAM, &config.common.clone(), async move |node| {
        downpour_node::trace::init(PROGRAM, None, config.common.otlp_endpoint.as_deref());
        let stopping = node.shutdown.token();
        // A signal also ends a long download.
        if let Some(started) = stopping.run_until_cancelled(Box::pin(start(config, node))).await {
            started?;
            stopping.cancelled().await;
        }
        Ok(())
    })
}

async fn start(config: Config, node: Node) -> anyhow::Result<()> {
    let tls = config.tls_cert.as_ref().zip(config.tls_key.as_ref());
    let tls = tls.map(|(cert, key)| tls::acceptor(cert, key)).transpose()?;
    let exposed = config.common.insecure || tls.is_some();
    let socket = listen::bind("listen", &config.common.listen, exposed).await?;
    let base = match config.model.clone() {
        Some(path) => {
            let load = move || Predictor::load_verifying(&path, VERIFIED_BYTES_MAX);
            let loaded = tokio::task::spawn_blocking(load).await?;
            Some(Arc::new(loaded.context("cannot load --model")?))
        }
        None => None,
    };
    let job = config.job.as_deref().or_else(|| Some(base.as_ref()?.job())).unwrap_or_default();
    let job = job.to_owned();
    let server = Arc::new(Server::new(config, node, &job));
    let Server { config, node, .. } = &*server;
    if let Some(uri) = &config.follow {
        follow(&server, uri, &job, base).await?;
    } else if let Some(base) = base {
        ensure!(
            config.pin.as_ref().is_none_or(|pin| pin == base.version()),
            "--model has version {}; add --follow to pin another one",
            base.version()
        );
        server.publish(base);
    }

    let seen = Arc::downgrade(&server);
    node.readiness.check("model", move || {
        let model = seen.upgrade().and_then(|server| server.current());
        model.map(drop).ok_or_else(|| "waiting for a checkpoint".into())
    });
    let drain = Duration::from_millis(config.drain_ms);
    node.shutdown.before_stop("drain", async move {
        tokio::time::sleep(drain).await;
        Ok(())
    });
    let refreshed = server.clone();
    tokio::spawn(async move {
        loop {
            refreshed.refresh().await;
            tokio::time::sleep(REFRESH).await;
        }
    });
    node.readiness.started();
    info!(address = %socket.local_addr()?, tls = tls.is_some(), "listening for HTTP and gRPC");
    node.shutdown.spawn_critical("requests", listener::serve(server.clone(), socket, tls));
    Ok(())
}

/// Puts the first version in service, if there is one, and starts to follow `job`.
async fn follow(
    server: &Arc<Server>,
    uri: &str,
    job: &str,
    base: Option<Arc<Predictor>>,
) -> anyhow::Result<()> {
    let Server { config, node, .. } = &**server;
    let socket = listen::bind("admin", &config.admin, config.common.insecure).await?;
    let parent = config.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = std::fs::create_dir_all(&parent)
        .and_then(|()| Scratch::new(&parent))
        .with_context(|| format!("cannot write to {} (--scratch-dir)", parent.display()))?;
    let follower = Follower::new(uri, job, base.clone(), scratch.path());
    let follower = follower.with_context(|| format!("cannot follow job {job:?} in {uri}"))?;
    let mut versions = Versions::new(server.clone(), follower, base.clone());
    match (&config.pin, base) {
        (Some(pin), _) => {
            versions.pin(pin).await.map_err(|error| anyhow!("--pin: {}", error.message))?;
        }
        (None, Some(base)) => server.publish(base),
        (None, None) => info!(job, uri, "waiting for a checkpoint"),
    }
    info!(address = %socket.local_addr()?, "listening for admin requests");
    let (orders, received) = mpsc::channel(1);
    tokio::spawn(admin::serve(socket, orders));
    let stopping = node.shutdown.token();
    node.shutdown.spawn_critical("follow", async move {
        stopping.run_until_cancelled(Box::pin(versions.run(received))).await;
        drop(scratch);
        Ok(())
    });
    Ok(())
}
