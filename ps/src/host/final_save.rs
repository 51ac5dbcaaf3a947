//! Gets a job into a checkpoint before this server stops, in any location that works
//! (docs/internals/protocol.md 8.9).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use downpour_checkpoint::manifest::DENSE_HOLDER_PROPERTY;
use downpour_checkpoint::store::Location;
use downpour_core::id::JobId;
use downpour_proto::transport::threads;
use downpour_proto::v1;
use downpour_proto::v1::operator_client::OperatorClient;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::host::handover::hand_over;
use crate::host::membership::request_id;
use crate::host::server_state::ServerState;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Generous, because the leader opens the checkpoint store before it answers.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A new cluster resumes from the job's own location, so one failure is no reason to leave it.
const FAILURES_PER_LOCATION: u32 = 2;

/// Freezes a job's replicas on this server, and saves the job. Retries until the deadline, because
/// another checkpoint or an election may be in progress. A job that has no location is handed over
/// to other servers instead. Returns a message if a supervised server discards such a job.
pub(crate) async fn save(
    server: &ServerState,
    job: JobId,
    deadline: Instant,
) -> anyhow::Result<Option<String>> {
    let name = server.view(job).map(|view| view.spec.name.clone()).unwrap_or_default();
    let mut saving = FinalSave {
        server,
        job,
        name: name.clone(),
        halftime: deadline - deadline.saturating_duration_since(Instant::now()) / 2,
        is_frozen: false,
        at_freeze: None,
        locations: Vec::new(),
        failures: BTreeMap::new(),
        last_failed: String::new(),
        is_hopeless: false,
    };
    let mut lacks_location = saving.lacks_location().await;
    while lacks_location.is_err() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        lacks_location = saving.lacks_location().await;
    }
    if lacks_location.with_context(|| unsaved(&name))? {
        return hand_over_or_discard(server, job, &name, deadline).await;
    }
    info!(job = name, "saving the last replicas of a job before stopping");
    prolong_barriers(server, job, true);
    let mut cause = anyhow!("the checkpoint is still in progress; raise --save-timeout-ms");
    while let Ok(step) = timeout_at(deadline, saving.step()).await {
        match step {
            Ok(true) => return Ok(None),
            Ok(false) => {}
            Err(error) => cause = error,
        }
        if saving.is_hopeless {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    prolong_barriers(server, job, false);
    Err(cause.context(unsaved(&name)))
}

fn unsaved(name: &str) -> String {
    format!(
        "stopped with the last replicas of job {name:?} unsaved, so their updates since the last \
         checkpoint are lost"
    )
}

async fn hand_over_or_discard(
    server: &ServerState,
    job: JobId,
    name: &str,
    deadline: Instant,
) -> anyhow::Result<Option<String>> {
    let loss = format!(
        "discarding the last replicas of job {name:?}, which has no checkpoint location; give it \
         one, or start servers with --save-to"
    );
    info!(job = name, "handing over the last replicas of a job before stopping");
    let Err(cause) = hand_over(server, job, deadline).await else { return Ok(None) };
    if !server.process.config.common.supervised {
        return Err(cause.context(loss));
    }
    // A supervisor stops a whole local cluster, whose other jobs must still be saved.
    freeze(server, job);
    Ok(Some(loss))
}

/// Makes the job's replicas on this server defer all pushes.
pub(crate) fn freeze(server: &ServerState, job: JobId) {
    for replica in server.all().iter().filter(|replica| replica.key.job == job) {
        let _shard = replica.shard.lock();
        replica.frozen.store(true, Ordering::Relaxed);
    }
}

fn prolong_barriers(server: &ServerState, job: JobId, prolongs: bool) {
    for replica in server.all().iter().filter(|replica| replica.key.job == job) {
        replica.prolongs_barrier.store(prolongs, Ordering::Relaxed);
    }
}

/// Tells the coordinators that the job's frozen replicas on this server accept no more pushes.
pub(crate) async fn report_stopped(server: &ServerState, job: JobId) -> anyhow::Result<()> {
    let replicas = server.all();
    let frozen = replicas
        .iter()
        .filter(|replica| replica.key.job == job && replica.frozen.load(Ordering::Relaxed));
    let request = v1::ReportStoppedRequest {
        job: job.0,
        server: Some(server.me.into()),
        shards: frozen.map(|replica| replica.key.shard.0).collect(),
    };
    let report = server.process.coordinators.call(CALL_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.report_stopped(request).await }
    });
    match report.await {
        Err(status) if status.code() != Code::NotFound => {
            Err(message(status).context("cannot reach a coordinator"))
        }
        _ => Ok(()),
    }
}

struct FinalSave<'a> {
    server: &'a ServerState,
    job: JobId,
    name: String,
    /// When a checkpoint from before the freeze has to make way.
    halftime: Instant,
    is_frozen: bool,
    /// The job's checkpoints when the coordinators learned of the freeze.
    at_freeze: Option<v1::JobCheckpoints>,
    /// The locations to try, the preferred one first.
    locations: Vec<String>,
    failures: BTreeMap<String, u32>,
    /// The newest failed checkpoint that `failures` includes.
    last_failed: String,
    /// Whether the last error would come again.
    is_hopeless: bool,
}

impl FinalSave<'_> {
    /// Returns true if the job exists and cannot be saved anywhere.
    async fn lacks_location(&self) -> anyhow::Result<bool> {
        let Some(status) = self.status().await? else { return Ok(false) };
        let checkpoints = status.checkpoints.unwrap_or_default();
        Ok(locations(&checkpoints, &self.server.process.config.save_to).await.is_empty())
    }

    /// Looks at the job once, and starts or cancels a checkpoint. Returns true when the server may
    /// exit. Any checkpoint that started after the freeze will do, whichever process requested it.
    async fn step(&mut self) -> anyhow::Result<bool> {
        if !self.is_frozen {
            self.let_group_store().await?;
            freeze(self.server, self.job);
            self.is_frozen = true;
        }
        if self.at_freeze.is_none() {
            report_stopped(self.server, self.job).await?;
            prolong_barriers(self.server, self.job, false);
        }
        let Some(status) = self.status().await? else { return Ok(true) };
        let obstacle = dense_obstacle(&status);
        let now = status.checkpoints.unwrap_or_default();
        let Some(at_freeze) = &self.at_freeze else {
            self.locations = locations(&now, &self.server.process.config.save_to).await;
            self.last_failed = now.failed.clone().unwrap_or_default().checkpoint;
            // SIGKILL leaves no time to say this afterward.
            let since = now.complete.as_ref().map_or("its start", |last| &last.checkpoint);
            info!(
                job = self.name,
                "if this save is cut short, the job loses its updates since {since}"
            );
            self.at_freeze = Some(now);
            // Servers that stop together share a checkpoint if they all freeze before it starts.
            return Ok(false);
        };
        let is_later = |name: &str| {
            open_spec(at_freeze).is_none_or(|open| open.checkpoint != name)
                && at_freeze.complete.as_ref().is_none_or(|old| *old.checkpoint < *name)
        };
        if let Some(complete) = now.complete.as_ref().filter(|ended| is_later(&ended.checkpoint)) {
            self.log_saved(complete);
            return Ok(true);
        }
        self.locations.retain(|uri| now.location(uri).is_none_or(|known| !known.taken_over));
        if self.locations.is_empty() {
            self.is_hopeless = true;
            ensure!(
                now.locations.iter().all(|location| !location.taken_over),
                "another cluster has taken over the job's checkpoint location; delete such a job \
                 before its servers stop, or start them with --save-to"
            );
            bail!("the job's checkpoint location is gone; start servers with --save-to");
        }
        if let Some(obstacle) = obstacle {
            self.is_hopeless = true;
            bail!(obstacle);
        }
        if let Some(failed) = now.failed.as_ref().filter(|new| new.checkpoint > self.last_failed) {
            self.last_failed.clone_from(&failed.checkpoint);
            *self.failures.entry(failed.uri.clone()).or_default() += 1;
            return Err(anyhow!("checkpoint {} failed: {}", failed.checkpoint, failed.error));
        }
        let Some(open) = open_spec(&now) else { return self.start().await.map(|()| false) };
        let mut failures = status.file_failures.iter();
        let failure = failures.find(|failure| failure.checkpoint == open.checkpoint);
        let has_alternative = self.locations.iter().any(|uri| *uri != open.uri);
        // A worker whose push is deferred never reaches a barrier.
        if (failure.is_some() && has_alternative)
            || open.barrier() == v1::CheckpointBarrier::Pending
            || (!is_later(&open.checkpoint) && Instant::now() > self.halftime)
        {
            self.cancel(&open.checkpoint).await?;
        }
        failure.map_or(Ok(false), |failure| Err(anyhow!("{}", failure.problem)))
    }

    /// Fails while a process group has the job's dense weights, and asks it for them with a
    /// checkpoint. A frozen replica would accept neither its current step nor those weights.
    async fn let_group_store(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.status().await?.filter(has_live_holder) else { return Ok(()) };
        let now = status.checkpoints.unwrap_or_default();
        if self.locations.is_empty() {
            self.locations = locations(&now, &self.server.process.config.save_to).await;
        }
        self.locations.retain(|uri| now.location(uri).is_none_or(|known| !known.taken_over));
        if self.locations.is_empty() {
            return Ok(());
        }
        if now.open.is_none() {
            self.start().await?;
        }
        bail!("a process group has not stored its dense weights yet; raise --save-timeout-ms")
    }

    fn log_saved(&self, v1::EndedCheckpoint { uri, checkpoint, .. }: &v1::EndedCheckpoint) {
        info!(job = self.name, checkpoint, uri, "saved the last replicas");
        if let Some(own) = self.locations.first().filter(|own| *own != uri) {
            warn!(job = self.name, "{own} is out of date; resume a new cluster from {uri}");
        }
    }

    /// Returns the job's committed status, or `None` if the job was deleted.
    async fn status(&self) -> anyhow::Result<Option<v1::JobStatus>> {
        let call = self.server.process.coordinators.call(CALL_TIMEOUT, |mut client| async move {
            let brief_job = self.name.clone();
            client
                .get_cluster(v1::GetClusterRequest { brief_job, with_sessions: true, run: None })
                .await
        });
        let cluster = call.await.map_err(message).context("cannot reach a coordinator")?;
        let mut jobs = cluster.into_inner().jobs.into_iter();
        Ok(jobs.find(|job| job.view.as_ref().is_some_and(|view| view.job == self.job.0)))
    }

    /// Starts a checkpoint in the first location that has failed least.
    async fn start(&mut self) -> anyhow::Result<()> {
        let turns = |uri: &&String| self.failures.get(*uri).unwrap_or(&0) / FAILURES_PER_LOCATION;
        let uri = self.locations.iter().min_by_key(turns).cloned().unwrap_or_default();
        let request = v1::CreateCheckpointRequest {
            job: self.job.0,
            uri: uri.clone(),
            incremental: true,
            request_id: request_id(),
            barrier_timeout_ms: 0,
            is_automatic: true,
        };
        let create = self.server.process.coordinators.call(CALL_TIMEOUT, |mut client| {
            let request = request.clone();
            async move { client.create_checkpoint(request).await }
        });
        let Err(status) = create.await else { return Ok(()) };
        *self.failures.entry(uri).or_default() += match status.code() {
            // Another checkpoint or an election is in progress.
            Code::Aborted | Code::Unavailable => 0,
            // The store hangs, and the time does not allow a second attempt.
            Code::DeadlineExceeded => FAILURES_PER_LOCATION,
            _ => 1,
        };
        Err(message(status).context("cannot start a checkpoint"))
    }

    async fn cancel(&self, checkpoint: &str) -> anyhow::Result<()> {
        warn!(job = self.name, checkpoint, "canceling a checkpoint that blocks the final save");
        let coordinators = &self.server.process.coordinators;
        let cancel = coordinators.at_leader(CALL_TIMEOUT, |connection| async move {
            let checkpoint = checkpoint.into();
            let request = v1::CancelCheckpointRequest { job: self.job.0, checkpoint };
            OperatorClient::new(connection).cancel_checkpoint(request).await
        });
        cancel.await.map(drop).map_err(message).context("cannot cancel a checkpoint")
    }
}

/// Returns true if a process group has newer dense weights than the servers, and still runs.
fn has_live_holder(status: &v1::JobStatus) -> bool {
    let holder = status.properties.get(DENSE_HOLDER_PROPERTY);
    let holder = holder.and_then(|holder| holder.parse::<u64>().ok());
    status.sessions.iter().any(|open| Some(open.session) == holder)
}

/// Returns why the dense weights of a job with frozen replicas cannot get into a checkpoint.
fn dense_obstacle(status: &v1::JobStatus) -> Option<&'static str> {
    let obstacle = if has_live_holder(status) {
        "a process group has begun a step just as this server stopped, and cannot store its dense \
         weights; run its program again, which returns to the last checkpoint"
    } else {
        "a process group has ended without storing its dense weights; run its program again, \
         which returns to the last checkpoint"
    };
    status.properties.contains_key(DENSE_HOLDER_PROPERTY).then_some(obstacle)
}

/// Returns the location of the job's schedule, `save_to`, and then the job's other locations. Those
/// come last, because the user may have saved one particular model there.
async fn locations(checkpoints: &v1::JobCheckpoints, save_to: &str) -> Vec<String> {
    let mut uris = Vec::from_iter(checkpoints.schedule.iter().map(|schedule| schedule.uri.clone()));
    uris.push(save_to.into());
    for v1::CheckpointLocation { uri, .. } in &checkpoints.locations {
        if !uris.contains(uri) && exists(uri).await {
            uris.push(uri.clone());
        }
    }
    uris.retain(|uri| !uri.is_empty());
    uris
}

/// Returns false for a directory that is gone, such as the temporary one of an export.
async fn exists(uri: &str) -> bool {
    let Ok(location) = Location::from_uri(uri) else { return false };
    let check = threads::blocking(move || location.directory().is_none_or(Path::is_dir));
    !matches!(timeout(CALL_TIMEOUT / 10, check).await, Ok(Ok(false)))
}

fn open_spec(checkpoints: &v1::JobCheckpoints) -> Option<&v1::CheckpointSpec> {
    checkpoints.open.as_ref()?.spec.as_ref()
}

fn message(status: Status) -> anyhow::Error {
    anyhow!("{}", status.message())
}
