//! Starts a new job from the variables of another model (`docs/guides/warm-start.md`).
//!
//! A job label records the progress. It is set before the job has variables, one session claims it
//! by compare-and-set and copies, and the others wait. If that session ends, another starts the
//! copy again, which is safe because nothing trains in the meantime. Checkpoints contain the label,
//! so a restored job is not started again.

mod copier;
mod overlap;
mod plan;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_core::id::SessionId;
use downpour_core::setting::Setting;
use downpour_model::labels::{WARM_START, WarmStartProgress as Progress};

use super::saved::VariableShape;
use super::{Job, JobBuilder, ModelSpec, resume};
use crate::{Error, Result};
use copier::Copier;
use plan::Plan;

/// Time that a worker without a source waits for one with a source to start the copy.
const UNCLAIMED_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a new job's variables start from. See [`JobBuilder::warm_start`].
#[derive(Clone, Debug, Default)]
pub struct WarmStart {
    /// A job, checkpoint or export, as for [`Cluster::saved_model`](crate::Cluster::saved_model).
    pub source: String,
    /// The variables to take: names in which `*` matches any text. A pattern that starts with `!`
    /// excludes variables. Default: every variable whose name, shape and meaning match.
    pub variables: Vec<String>,
    /// Whether to also take variables of another size, or with other inputs or labels, by copying
    /// the part that both have.
    pub overlap: bool,
    /// The new job's model and variables, if they are known in advance. The warm start is then
    /// checked before the job is created.
    pub expected: Option<(ModelSpec, BTreeMap<String, VariableShape>)>,
}

impl WarmStart {
    /// Takes every matching variable of `source`.
    pub fn new(source: impl Into<String>) -> Self {
        Self { source: source.into(), ..Self::default() }
    }

    /// Marks a new job as waiting for this warm start, before it has any variables.
    pub(super) fn announce(&self, job: &Job) -> Result<()> {
        let Self { source, variables, overlap, .. } = self.clone();
        let announced = Progress { source, variables, overlap, ..Progress::default() };
        let name = job.job_name();
        self.is_done(&name, Some(&job.status()?))?;
        job.labels().update(WARM_START, |progress| {
            progress.get_or_insert_with(|| announced.clone());
            Ok(())
        })?;
        // Another worker may have announced a different warm start first.
        self.is_done(&name, Some(&job.status()?)).map(drop)
    }

    /// Returns true if the job has finished this warm start. Fails if it has other weights.
    fn is_done(&self, job: &str, status: Option<&downpour_proto::v1::JobStatus>) -> Result<bool> {
        let Some(status) = status else { return Ok(false) };
        let has_variables = status.view.as_ref().is_some_and(|view| !view.variables.is_empty());
        let origin = match WARM_START.get(&status.labels)? {
            None if !has_variables => return Ok(false),
            None => "already has weights".to_owned(),
            Some(begun) if begun.source != self.source => {
                format!("was already warm-started from {}", begun.source)
            }
            Some(begun)
                if begun.done
                    || (&begun.variables, begun.overlap) == (&self.variables, self.overlap) =>
            {
                return Ok(begun.done);
            }
            Some(_) => "has begun a warm start with other options".to_owned(),
        };
        let restored =
            resume::restored_from(status).map(|(uri, _)| format!(" (restored from {uri})"));
        Err(Error::usage(format!(
            "job {job:?}{} {origin}, and a warm start applies only to a new job; choose another \
             job name, add {} to replace this one, or omit {} to continue it",
            restored.unwrap_or_default(),
            Setting::Fresh,
            Setting::WarmStart
        )))
    }
}

impl JobBuilder {
    /// Starts a new job from the variables of another model, with their optimizer state if the
    /// source has it and the optimizer is the same. The job also takes the source's seed.
    ///
    /// The variables are copied once per job, by [`Job::finish_warm_start`]. A job that has
    /// finished this warm start is joined without reading the source. For a job that has other
    /// weights, [`JobBuilder::open`] fails unless [`JobBuilder::start_over`] is set.
    pub fn warm_start(mut self, warm_start: WarmStart) -> Self {
        self.warm_start = Some(warm_start);
        self
    }

    /// Checks the warm start before the job is created or replaced, and adopts its source's seed.
    pub(super) fn check_warm_start(&mut self) -> Result<()> {
        let Some(warm_start) = &self.warm_start else { return Ok(()) };
        let requested_seed = self.seed.take();
        let coordinators = self.cluster.coordinators();
        if !self.start_over {
            let status = self.cluster.block_on_interruptible(async {
                if let Some(checkpoints) = &self.checkpoints {
                    // A warm start that is refused must not take the location from its writer.
                    let to = &checkpoints.to;
                    resume::restore(coordinators, &self.name, to, self.replicas, |_| false).await?;
                }
                resume::status(coordinators, &self.name).await
            })?;
            if warm_start.is_done(&self.name, status.as_ref())? {
                tracing::info!(source = warm_start.source, "the job has finished its warm start");
                return Ok(());
            }
        }
        let source = self.cluster.saved_model(&warm_start.source)?;
        if source.is_job(&self.name) {
            return Err(Error::usage(format!(
                "job {:?} cannot be warm-started from itself; choose another job name, or name one \
                 of its checkpoints as the source",
                self.name
            )));
        }
        if let Some((model, variables)) = &warm_start.expected {
            Plan::new(warm_start, &source, model, variables)?;
        }
        self.seed_if_new = source.seed();
        if let Some(requested) = requested_seed.filter(|&seed| seed != source.seed()) {
            tracing::warn!(
                "job {:?} takes the seed {} of {} in place of {requested}, because the keys \
                 without a row must keep their values; omit the seed",
                self.name,
                source.seed(),
                source.name()
            );
        }
        // Only the chief replaces a job, and whichever worker copies verifies the source again.
        if self.worker == 0 {
            source.verify()?;
        }
        Ok(())
    }
}

impl Job {
    /// Copies the variables of the [warm start](JobBuilder::warm_start), or waits while another
    /// worker does. Returns at once if the job has no unfinished warm start.
    ///
    /// Call it after defining all variables and storing the model. Training loops call it when they
    /// start.
    ///
    /// # Errors
    /// Fails if the source cannot be read or does not fit the job, if a server is at its memory
    /// limit, or if the warm start is unfinished and no worker has a source.
    pub fn finish_warm_start(&self) -> Result<()> {
        Finisher::new(self).run()
    }
}

/// One worker's part in finishing a warm start: it claims the copy, or waits for the claimant.
struct Finisher<'a> {
    job: &'a Job,
    /// When another worker was last seen to hold the claim.
    claimed_at: Instant,
    is_waiting: bool,
}

impl<'a> Finisher<'a> {
    fn new(job: &'a Job) -> Self {
        Self { job, claimed_at: Instant::now(), is_waiting: false }
    }

    fn run(mut self) -> Result<()> {
        let job = self.job;
        while let Some(progress) = job.labels().get(WARM_START)?.filter(|progress| !progress.done) {
            if self.is_claimed_by_another(&progress) {
                self.claimed_at = Instant::now();
            } else if let Some(warm_start) = &job.inner.warm_start {
                let claim = Progress { session: Some(job.session().id().0), ..progress.clone() };
                if self.swap(&progress, &claim)? {
                    Copier::new(job, warm_start)?.run()?;
                    self.swap(&claim, &Progress { done: true, ..claim.clone() })?;
                }
                continue;
            } else if self.claimed_at.elapsed() > UNCLAIMED_TIMEOUT {
                return Err(progress.unfinished(&format!("job {:?}", job.job_name())).into());
            }
            self.wait()?;
        }
        Ok(())
    }

    fn is_claimed_by_another(&self, progress: &Progress) -> bool {
        let session = self.job.session();
        // Later pushes carry this view's version, so no shard takes them before it has closed the
        // previous session, whose delayed assignments then have no effect.
        progress.session.is_some_and(|id| {
            id != session.id().0 && !session.state().view.sessions.contains(SessionId(id))
        })
    }

    /// Replaces the progress if it is still `old`. Returns true if it is now `new`.
    fn swap(&self, old: &Progress, new: &Progress) -> Result<bool> {
        let stored = self.job.labels().update(WARM_START, |progress| {
            if progress.as_ref() == Some(old) {
                *progress = Some(new.clone());
            }
            Ok(())
        })?;
        Ok(stored.as_ref() == Some(new))
    }

    fn wait(&mut self) -> Result<()> {
        if !std::mem::replace(&mut self.is_waiting, true) {
            tracing::info!("waiting for another worker to finish the warm start");
        }
        self.job.pause_polling()
    }
}
