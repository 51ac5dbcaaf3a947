//! The entry point of `downpour-serve`, for its binary and the Python package.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use downpour_node::config::{self, Program};
use downpour_node::listen;
use downpour_node::process::{self, Node};
use downpour_predict::{Follower, Predictor, Scratch};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::catalog::Updater;
use crate::config::Config;
use crate::credentials::{Contents, Credentials};
use crate::server::{PEERS_CHECK, PROGRAM, Served, Server};
use crate::{follow, group, listener};

/// Time between updates of the drift period, the model's age and the credentials.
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
    let contents = Credentials::contents(&config);
    let credentials = Credentials::load(&config)?;
    let tls = credentials.tls.is_some();
    let socket = bind(&config).await?;
    downpour_predict::set_row_memory(config.row_memory, config.model.len().max(config.job.len()));
    let mut bases = Vec::new();
    for path in config.model.clone() {
        let placement = config.placement();
        let load = move || match placement {
            Some(placement) => Predictor::load_slices(&path, placement),
            None => Predictor::load(&path),
        };
        let loaded = tokio::task::spawn_blocking(load).await?;
        bases.push(Arc::new(loaded.context("cannot load --model")?));
    }
    let jobs = match config.job.is_empty() {
        true => bases.iter().map(|base| base.job().to_owned()).collect(),
        false => config.job.clone(),
    };
    let names = if config.name.is_empty() { &jobs } else { &config.name }.clone();
    for (position, name) in names.iter().enumerate() {
        ensure!(!names[..position].contains(name), "two models are named {name:?}; use --name");
    }
    let mut descriptions = Vec::new();
    for (position, (name, job)) in names.iter().zip(&jobs).enumerate() {
        descriptions.push(group::describe(
            &config,
            name,
            job,
            bases.get(position).map(Arc::as_ref),
        ));
    }
    let server = Arc::new(Server::new(config, node, credentials, &names, descriptions));
    let Server { config, node, .. } = &*server;
    if let Some(group) = &server.group {
        for (position, base) in bases.iter_mut().enumerate() {
            let source = group.connect(position)(base);
            *base = Arc::new(base.with_source(source));
        }
    }
    group::start(&server);
    if let Some(uri) = &config.follow {
        follow(&server, uri, &jobs, &bases).await?;
    } else {
        for (position, base) in bases.into_iter().enumerate() {
            server.offer(position, &base);
        }
    }
    if !config.catalog.is_empty() {
        load_catalog(server.clone()).await.context("cannot load --catalog")?;
    }
    tokio::spawn(reload_credentials(server.clone(), contents));

    let seen = Arc::downgrade(&server);
    node.readiness.check("model", move || {
        let server = seen.upgrade().ok_or("stopping")?;
        match &server.group {
            Some(group) => {
                group.check_ready(&server)?;
                group.check_vectors(&server)?;
            }
            None if server.has_all_models() => {}
            None => return Err("waiting for a checkpoint".into()),
        }
        let mut models = server.models.iter().filter_map(Served::current);
        models
            .try_for_each(|model| model.predictor.check_intact().map_err(|error| error.to_string()))
    });
    let seen = Arc::downgrade(&server);
    node.readiness.check(PEERS_CHECK, move || match seen.upgrade() {
        Some(server) if server.group.is_some() && !server.has_all_models() => {
            Err("waiting for a holder of every slice".into())
        }
        _ => Ok(()),
    });
    let drain = Duration::from_millis(config.drain_ms);
    let closing = server.closing.clone();
    node.shutdown.before_stop("drain", async move {
        tokio::time::sleep(drain / 2).await;
        // When a whole group stops, its clients must have left before the first server exits.
        closing.cancel();
        tokio::time::sleep(drain / 2).await;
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
    info!(address = %socket.local_addr()?, tls, "listening for HTTP and gRPC");
    node.shutdown.spawn_critical("requests", listener::serve(server.clone(), socket));
    Ok(())
}

/// Listens beyond loopback only for encrypted, authenticated requests, unless `--insecure` is set.
async fn bind(config: &Config) -> anyhow::Result<TcpListener> {
    let tls = config.tls_cert.is_some();
    let authenticates = config.tls_client_ca.is_some() || !config.token_file.is_empty();
    let is_allowed = config.common.insecure || (tls && authenticates);
    match listen::bind("listen", &config.common.listen, is_allowed).await {
        Err(listen::Error::NotLoopback { address, .. }) if tls => bail!(
            "{address} (--listen) can be reached from other machines, and --tls-cert does not \
             authenticate clients: pass --token-file or --tls-client-ca, or --insecure to serve \
             anyone"
        ),
        bound => Ok(bound?),
    }
}

/// Waits until the catalog has been loaded. Its thread does not delay the exit of the process.
async fn load_catalog(server: Arc<Server>) -> anyhow::Result<()> {
    let (report, mut reports) = mpsc::unbounded_channel();
    let shutdown = &server.clone().node.shutdown;
    std::thread::Builder::new().name("catalog".into()).spawn(move || {
        match Updater::new(server) {
            Ok(updater) => {
                _ = report.send(Ok(()));
                updater.run();
            }
            Err(error) => _ = report.send(Err(error)),
        }
    })?;
    reports.recv().await.context("its thread has failed")??;
    let stopping = shutdown.token();
    shutdown.spawn_critical("catalog", async move {
        stopping.run_until_cancelled(reports.recv()).await;
        ensure!(stopping.is_cancelled(), "the thread that updates the catalog has failed");
        Ok(())
    });
    Ok(())
}

/// `seen` has the files from before the current credentials were loaded.
async fn reload_credentials(server: Arc<Server>, mut seen: Contents) {
    while !seen.is_empty() {
        tokio::time::sleep(REFRESH).await;
        if std::mem::replace(&mut seen, Credentials::contents(&server.config)) == seen {
            continue;
        }
        match Credentials::load(&server.config) {
            Ok(credentials) => {
                server.credentials.store(credentials.into());
                info!("reloaded the certificates and tokens");
            }
            Err(error) => warn!("{error:#}; the previous certificates and tokens stay in use"),
        }
    }
}

/// Puts the first version of each model in service, if it has one, and starts to follow its job.
async fn follow(
    server: &Arc<Server>,
    uri: &str,
    jobs: &[String],
    bases: &[Arc<Predictor>],
) -> anyhow::Result<()> {
    let Server { config, node, .. } = &**server;
    let parent = config.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = std::fs::create_dir_all(&parent)
        .and_then(|()| Scratch::new(&parent))
        .with_context(|| format!("cannot write to {} (--scratch-dir)", parent.display()))?;
    let scratch = Arc::new(scratch);
    for (position, job) in jobs.iter().enumerate() {
        let base = bases.get(position).cloned();
        let follower = Follower::new(uri, job, base, scratch.path());
        let follower = follower.with_context(|| format!("cannot follow job {job:?} in {uri}"))?;
        let mut follower = follower.with_channel(&config.channel);
        if let Some(group) = &server.group {
            follower = follower.in_group(group.placement(), group.connect(position))?;
        }
        // The first poll reports the same error.
        _ = follower.read_channel().await;
        follow::publish(server, position, &follower);
        if follower.served().is_none() {
            info!(job, uri, "waiting for a checkpoint");
        }
        let following = Box::pin(follow::run(server.clone(), position, follower));
        let stopping = node.shutdown.token();
        let scratch = scratch.clone();
        node.shutdown.spawn_critical("follow", async move {
            stopping.run_until_cancelled(following).await;
            drop(scratch);
            Ok(())
        });
    }
    Ok(())
}
