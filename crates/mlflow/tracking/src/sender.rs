//! The thread that finds or creates the job's run and sends the buffers.
//!
//! Two duties elect a worker each (docs/internals/protocol.md 7.15). The owner creates the run and
//! sends the job's parameters. The writer sends the training curves, because the steps of different
//! workers would interleave.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use downpour_client::{Coordinators, SessionKind};
use downpour_core::id::JobId;
use downpour_engine::Connection;
use downpour_engine::events::{Outcome, THROUGHPUT};
use downpour_mlflow::batch::{Buffer, Metric, ParamUpdate};
use downpour_mlflow::{Client, JOB_TAG, KEY_TAG, RUN_LINK, Run, RunLink, now_ms};
use downpour_proto::v1::{JobStatus, SessionView, TaskQueueView};
use serde_json::{Value, json};

use super::{Shared, State};

const OWNER: &str = "mlflow-owner";
const WRITER: &str = "mlflow-writer";

/// Interval between attempts to send the buffers.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same while a caller waits for another worker to create the run.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// About this many workers of a job send in one interval.
const WORKERS_PER_INTERVAL: usize = 64;
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Mlflow(#[from] downpour_mlflow::Error),
    #[error(transparent)]
    Cluster(#[from] downpour_client::Error),
    #[error("{0}")]
    Other(String),
}

type Result<T> = std::result::Result<T, Error>;

/// Runs until the process has left the job.
pub(super) fn run(connection: &Connection, shared: &Shared, env: BTreeMap<String, String>) {
    shared
        .changed
        .wait_while(&mut shared.state.lock(), |state| !state.is_active && state.outcome.is_none());
    let is_active = shared.state.lock().is_active;
    match is_active.then(|| Client::new(env)) {
        Some(Ok(client)) => {
            let coordinators = connection.cluster().coordinators().clone();
            let coordinators = coordinators.with_deadline(COORDINATOR_TIMEOUT);
            let job = connection.job_name();
            Sender { shared, client, connection, coordinators, job, known: Known::default() }.run();
        }
        Some(Err(error)) => {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| tracing::warn!("MLflow tracking is off: {error}"));
        }
        None => {}
    }
    shared.state.lock().completed = u64::MAX;
    shared.changed.notify_all();
}

struct Sender<'a> {
    shared: &'a Shared,
    client: Client,
    connection: &'a Connection,
    coordinators: Coordinators,
    job: String,
    known: Known,
}

#[derive(Default)]
struct Known {
    /// See [`RunLink::key`].
    key: Option<String>,
    /// True once this worker has set the run's status to `RUNNING`.
    is_started: bool,
    /// While this worker is the writer, the first step that the curves did not have yet.
    first_step: Option<u64>,
    /// Whether this worker had each duty when it last asked.
    duties: BTreeMap<&'static str, bool>,
    /// The session for which `first_step` was fetched. Another worker may write between two.
    writing_session: u64,
    warned_of_rejection: bool,
    /// Extra intervals between sends while another worker is the writer. Each send reads the list
    /// of all workers, so most workers of a large job must send less often.
    slowdown: u32,
}

impl Sender<'_> {
    fn state<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.shared.state.lock())
    }

    fn run(mut self) {
        let cluster = self.connection.cluster();
        loop {
            let (request, trains, outcome) =
                self.state(|state| (state.requested, state.trains, state.outcome));
            let Ok(sent) = cluster.block_on(Box::pin(self.send(trains, outcome))) else { return };
            let mut state = self.shared.state.lock();
            match &sent {
                Ok(_) if state.warned && outcome.is_none() => {
                    tracing::info!("MLflow tracking works again");
                }
                Err(error) if !state.warned => tracing::warn!(
                    "MLflow tracking fails, but training continues, and sends its metrics later if \
                     it can: {error}"
                ),
                _ => {}
            }
            (state.is_responsive, state.warned) = (sent.is_ok(), sent.is_err());
            let has_time = state.leaving.is_none_or(|since| since.elapsed() < super::END_TIMEOUT);
            let polls = matches!(sent, Ok(false)) && request > state.completed && has_time;
            if !polls {
                state.completed = request;
                self.shared.changed.notify_all();
                if outcome.is_some() {
                    return;
                }
            }
            let is_idle = |state: &mut State| (state.requested, state.trains) == (request, trains);
            let pause = if polls { POLL_INTERVAL } else { INTERVAL * (1 + self.known.slowdown) };
            self.shared.changed.wait_while_for(&mut state, is_idle, pause);
        }
    }

    /// Sends everything that is due. Returns false if another worker has yet to create the run.
    async fn send(&mut self, trains: bool, outcome: Option<Outcome>) -> Result<bool> {
        // Once the run is known, a failure of the cluster must not keep it from being updated.
        let mut status = self.status().await;
        if let Ok(status) = &status {
            let workers = self.workers(status);
            let rate = |session: &SessionView| {
                session.progress.as_ref().map(|progress| progress.samples_per_s)
            };
            let rates = workers.others().map(|session| rate(session).filter(|rate| *rate > 0.0));
            self.state(|state| state.others_rate = rates.sum());
            let follows = self.known.duties.get(WRITER) == Some(&false);
            let slowdown = if follows { workers.all().count() / WORKERS_PER_INTERVAL } else { 0 };
            self.known.slowdown = slowdown as u32;
        }
        let known = self.state(|state| state.run.clone());
        let run = match (known, &mut status) {
            (Some(run), _) => run,
            (None, Ok(status)) => match self.find_or_create(status, trains).await? {
                Some(run) => run,
                None => return Ok(!trains),
            },
            (None, Err(_)) => return status.map(|_| false),
        };
        self.state(|state| state.run = Some(run.clone()));
        if trains && !self.known.is_started {
            self.client.post("runs/update", json!({"run_id": run, "status": "RUNNING"})).await?;
            self.known.is_started = true;
            tracing::info!("job {:?} is MLflow run {run} at {}", self.job, self.client.url());
        }
        let status = status.ok();
        if let Some(status) = status.as_ref().filter(|_| trains) {
            self.take_duties(status, &run).await?;
        }
        self.send_params(&run).await?;
        self.send_metrics(&run, |state| &mut state.metrics, 0).await?;
        if let Some(first_step) = self.known.first_step {
            self.send_metrics(&run, |state| &mut state.curves, first_step).await?;
        }
        if let Some(outcome) = outcome.filter(|_| trains)
            && status.is_none_or(|status| self.workers(&status).ends_run(outcome))
        {
            let status = match outcome {
                Outcome::Finished => "FINISHED",
                Outcome::Stopped => "KILLED",
                Outcome::Failed => "FAILED",
            };
            let update = json!({"run_id": run, "status": status, "end_time": now_ms()});
            self.client.post("runs/update", update).await?;
        }
        Ok(true)
    }

    /// Fetches the job's status. A job that has been started over is another job.
    async fn status(&self) -> Result<JobStatus> {
        let status = self.coordinators.brief_status(&self.job, true).await?;
        let is_same = |status: &JobStatus| {
            let links = RunLink::of(&status.properties).zip(self.known.key.as_deref());
            links.is_none_or(|(link, key)| link.key == key)
        };
        status.filter(is_same).ok_or_else(|| Error::Other(format!("job {:?} is gone", self.job)))
    }

    fn workers<'a>(&'a self, status: &'a JobStatus) -> Workers<'a> {
        let session = self.connection.session().id().0;
        Workers { status, name: self.connection.worker_name(), session }
    }

    /// Sets the job's link to its run, unless that has changed since `status`. Updates `status`.
    async fn swap_link(&self, status: &mut JobStatus, link: RunLink) -> Result<()> {
        let job = JobId(status.view.as_ref().map_or(0, |view| view.job));
        let seen = RUN_LINK.text(&status.properties).unwrap_or_default();
        let text = RUN_LINK.print(Some(&link));
        if text != seen {
            let (_, now) =
                self.coordinators.set_property(job, RUN_LINK.key(), &text, Some(seen)).await?;
            status.properties.insert(RUN_LINK.key().into(), now);
        }
        Ok(())
    }

    /// Takes `duty` if it is vacant, and returns true if this worker has it.
    async fn has_duty(&mut self, status: &JobStatus, duty: &'static str) -> bool {
        let session = self.connection.session();
        let workers = self.workers(status);
        let is_alone = workers.others().next().is_none();
        let answer = match workers.may_have_duties() {
            true => tokio::time::timeout(COORDINATOR_TIMEOUT, session.take_duty(duty)).await.ok(),
            false => None,
        };
        let Some(Ok(has_duty)) = answer else {
            // A duty ends with its session, but a worker that has no successor sends the rest.
            return is_alone && self.known.duties.get(duty) == Some(&true);
        };
        self.known.duties.insert(duty, has_duty);
        has_duty
    }

    async fn find_or_create(
        &mut self,
        status: &mut JobStatus,
        trains: bool,
    ) -> Result<Option<String>> {
        if trains && RunLink::of(&status.properties).is_none() {
            let link = RunLink { key: self.coordinators.request_id(), run: None };
            self.swap_link(status, link).await?;
        }
        self.known.key = RunLink::of(&status.properties).map(|link| link.key);
        let tags = json!([
            {"key": JOB_TAG, "value": self.job}, {"key": KEY_TAG, "value": self.known.key},
        ]);
        let run = match self.client.setting("MLFLOW_RUN_ID").filter(|_| trains) {
            Some(id) => {
                let missing = || format!("run {id} of MLFLOW_RUN_ID does not exist or is deleted");
                let run = self.client.run(id).await?.ok_or_else(|| Error::Other(missing()))?;
                self.client.post("runs/log-batch", json!({"run_id": id, "tags": tags})).await?;
                Some(run)
            }
            None => {
                // The duty comes before the search, which then finds what an earlier owner created,
                // even if it never got the response.
                let creates = trains && self.has_duty(status, OWNER).await;
                let properties = BTreeMap::from_iter(status.properties.clone());
                let found = self.client.run_of_job(&self.job, &properties).await?;
                self.state(|state| state.is_responsive = true);
                match found {
                    None if creates => self.create(tags).await?,
                    found => found,
                }
            }
        };
        let Some(Run { id, .. }) = run else { return Ok(None) };
        self.state(|state| state.is_responsive = true);
        if let Some(key) = self.known.key.clone().filter(|_| trains) {
            self.swap_link(status, RunLink { key, run: Some(id) }).await?;
            return Ok(RunLink::of(&status.properties).and_then(|link| link.run));
        }
        Ok(Some(id))
    }

    async fn create(&self, tags: Value) -> Result<Option<Run>> {
        let request = json!({
            "experiment_id": self.client.experiment().await?, "run_name": self.job,
            "start_time": now_ms(), "tags": tags,
        });
        Ok(Run::parse(&self.client.post("runs/create", request).await?["run"]))
    }

    async fn fetch(&self, run: &str) -> Result<Run> {
        self.client.run(run).await?.ok_or_else(|| Error::Other(format!("run {run} is deleted")))
    }

    async fn take_duties(&mut self, status: &JobStatus, run: &str) -> Result<()> {
        if self.state(|state| !state.job_params.is_empty()) && self.has_duty(status, OWNER).await {
            self.state(|state| {
                // The caller's own parameters take precedence.
                state.job_params.append(&mut state.params);
                std::mem::swap(&mut state.params, &mut state.job_params);
            });
        }
        if self.state(|state| state.curves.is_empty()) {
            return Ok(());
        }
        let session = self.connection.session().id().0;
        if std::mem::replace(&mut self.known.writing_session, session) != session {
            self.known.first_step = None;
        }
        if !self.has_duty(status, WRITER).await {
            self.known.first_step = None;
        } else if self.known.first_step.is_none() {
            // This worker may be behind the previous writer, or may have resumed from a checkpoint.
            let last_step = self.fetch(run).await?.steps.get(THROUGHPUT).copied();
            self.known.first_step = Some(last_step.map_or(0, |step| step + 1));
            if last_step.is_some() {
                // Points that waited for the duty may be older than the previous writer's last one.
                self.state(|state| state.curves.postpone(now_ms()));
            }
        }
        Ok(())
    }

    async fn send_params(&mut self, run: &str) -> Result<()> {
        let wanted = self.state(|state| state.params.clone());
        if wanted.is_empty() {
            return Ok(());
        }
        let Run { params, tags, artifacts, .. } = self.fetch(run).await?;
        let update = ParamUpdate::new(&wanted, &params, &tags);
        for batch in update.batches {
            self.log_batch(run, batch).await?;
        }
        self.state(|state| state.params.retain(|name, value| wanted.get(name) != Some(value)));
        for (name, text) in update.artifacts {
            if let Err(error) = self.client.upload_text(&artifacts, &name, text).await {
                tracing::warn!("MLflow run {run} lacks the artifact {name}: {error}");
            }
        }
        Ok(())
    }

    /// Sends the metrics of a buffer, except those before `first_step`.
    async fn send_metrics(
        &mut self,
        run: &str,
        buffer: fn(&mut State) -> &mut Buffer,
        first_step: u64,
    ) -> Result<()> {
        // Metrics that arrive in the meantime wait for the next interval.
        let mut left = self.state(|state| buffer(state).len());
        while left > 0 {
            let taken = self.state(|state| buffer(state).take());
            left = left.saturating_sub(taken.len().max(1));
            let metrics =
                taken.iter().filter(|metric| metric.step >= first_step).map(Metric::to_json);
            let metrics = Vec::from_iter(metrics);
            if !metrics.is_empty()
                && let Err(error) = self.log_batch(run, json!({"metrics": metrics})).await
            {
                self.state(|state| buffer(state).put_back(taken));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sends one batch. If the server finds it invalid, it is dropped, so it cannot block others.
    async fn log_batch(&mut self, run: &str, mut batch: Value) -> Result<()> {
        batch["run_id"] = run.into();
        match self.client.post("runs/log-batch", batch).await {
            Err(error) if error.code == "INVALID_PARAMETER_VALUE" => {
                if !std::mem::replace(&mut self.known.warned_of_rejection, true) {
                    tracing::warn!("MLflow run {run} lacks some values: {error}");
                }
                Ok(())
            }
            sent => Ok(sent.map(drop)?),
        }
    }
}

/// The workers of a job, as seen by the one with this name and session.
struct Workers<'a> {
    status: &'a JobStatus,
    name: &'a str,
    session: u64,
}

impl Workers<'_> {
    fn all(&self) -> impl Iterator<Item = &SessionView> {
        self.status.sessions.iter().filter(|worker| worker.kind() == SessionKind::Worker)
    }

    /// Leaves out older sessions of the same name, which usually belong to killed processes.
    fn others(&self) -> impl Iterator<Item = &SessionView> {
        self.all().filter(|worker| worker.name != self.name || worker.session > self.session)
    }

    /// Returns false if this worker's session is closed, or a newer one has its name.
    fn may_have_duties(&self) -> bool {
        self.all().any(|worker| worker.session == self.session)
            && self.others().all(|worker| worker.name != self.name)
    }

    /// Returns true if a worker that leaves with `outcome` gives the run its status. Once the
    /// data is finished, success does not wait for sessions that may have yet to expire.
    fn ends_run(&self, outcome: Outcome) -> bool {
        let is_finished = self.status.task_queue.as_ref().is_some_and(TaskQueueView::is_finished);
        self.others().next().is_none() || (is_finished && outcome == Outcome::Finished)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether session 2, named "b", may have duties, and whether it ends the run.
    fn decisions(sessions: &[(u64, &str)]) -> [bool; 2] {
        let mut status = JobStatus::default();
        for &(session, name) in sessions {
            let name = name.into();
            let kind = SessionKind::Worker.into();
            status.sessions.push(SessionView { session, name, kind, ..SessionView::default() });
        }
        let workers = Workers { status: &status, name: "b", session: 2 };
        [workers.may_have_duties(), workers.ends_run(Outcome::Failed)]
    }

    #[test]
    fn only_the_last_worker_ends_the_run() {
        assert_eq!(decisions(&[(1, "a"), (2, "b")]), [true, false]);
        assert_eq!(decisions(&[(2, "b")]), [true, true]);
        assert_eq!(decisions(&[]), [false, true], "this worker has left too");
    }

    #[test]
    fn the_newest_session_of_a_name_has_its_duties() {
        assert_eq!(decisions(&[(1, "b"), (2, "b")]), [true, true]);
        assert_eq!(decisions(&[(2, "b"), (3, "b")]), [false, false]);
    }
}
