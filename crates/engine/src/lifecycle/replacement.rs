//! Asks the coordinators to resume, reset or restore a job, and adds the fix to their refusals.

use std::time::Duration;

use downpour_client::{Coordinators, Error, Refusal, RejectionKind};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::replacement::PATIENCE_MS;
use downpour_core::setting::Setting;
use downpour_proto::v1::{self, Obstacle, replace_job_request::Goal};

use super::JobBuilder;
use crate::connection::status;

/// Set by launchers whose workers cannot tell a restart from their first start.
const RESUMES_VARIABLE: &str = "DOWNPOUR_RESUMES";
/// Above 0 in a worker that Downpour's launchers, torchrun or Slurm have restarted.
const RESTART_VARIABLES: [&str; 3] =
    ["DOWNPOUR_RESTARTED", "TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"];

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns the request of a process that has no session in the job.
pub(super) fn request(name: &str, goal: Goal) -> v1::ReplaceJobRequest {
    v1::ReplaceJobRequest { name: name.into(), goal: Some(goal), ..Default::default() }
}

fn refused(what: &'static str, refusal: &Refusal, fix: &str) -> Error {
    let message = format!("{refusal}{fix}");
    match refusal.obstacle {
        Obstacle::Workers | Obstacle::Chief | Obstacle::Shards => {
            Error::Deadline { what, timeout: Duration::from_millis(PATIENCE_MS), last: message }
        }
        _ => Error::Rejected { what, code: RejectionKind::Other, message },
    }
}

/// Waits until the job holds its best model again, and its latest checkpoint does too.
pub(super) async fn restore_best(coordinators: &Coordinators, name: &str) -> Result<(), Error> {
    let outcome = coordinators.replace_job(request(name, Goal::Best(true))).await?;
    outcome.map_err(|refusal| refused("restore the best checkpoint", &refusal, ""))
}

impl JobBuilder {
    /// Restores a missing or lost job from the current model of `uri`, and waits until its shards
    /// are loaded. It then becomes the writer of the location, if `will_train` accepts it.
    pub(super) async fn resume(
        &self,
        uri: &str,
        will_train: impl Fn(JobSpec) -> bool,
    ) -> Result<(), Error> {
        self.request_resume(uri, false).await?;
        let status = status::fetch(self.cluster.coordinators(), &self.name).await?;
        let restored = status.filter(|status| status::restored_from(status).is_some());
        if restored.as_ref().and_then(status::spec).is_some_and(will_train) {
            self.request_resume(uri, true).await?;
        }
        Ok(())
    }

    async fn request_resume(&self, uri: &str, trains: bool) -> Result<(), Error> {
        let name = &self.name;
        let goal = Goal::Resume(v1::ResumeGoal { replicas: self.replicas.unwrap_or(0), trains });
        let request = v1::ReplaceJobRequest { location: uri.into(), ..request(name, goal) };
        let outcome = self.cluster.coordinators().replace_job(request).await?;
        outcome.map_err(|refusal| {
            if refusal.obstacle != Obstacle::Shards {
                return refused("restore job", &refusal, "");
            }
            let fix = format!(
                "; run `psctl checkpoint restore {} {name} --replace` to roll back all shards \
                 to the latest checkpoint, or use {} to start over",
                downpour_platform::shell_word(uri),
                Setting::Fresh
            );
            refused("join the job", &refusal, &fix)
        })
    }

    /// Refuses a fresh start that would discard what an earlier start of this worker has trained.
    pub(super) fn check_start_over(&self) -> crate::Result<()> {
        // The other workers only join the job of their chief.
        if !self.start_over || self.worker > 0 {
            return Ok(());
        }
        let cause = if is_set(RESUMES_VARIABLE) {
            "whenever this run restarts a worker"
        } else if RESTART_VARIABLES.into_iter().any(is_set) && self.may_have_progress()? {
            "now that its worker has been restarted"
        } else {
            return Ok(());
        };
        Err(crate::Error::usage(format!(
            "{} would delete job {:?} again {cause}; omit it to resume the job, and choose a new \
             job name to start over",
            Setting::Fresh,
            self.name
        )))
    }

    fn may_have_progress(&self) -> crate::Result<bool> {
        let status = status::fetch(self.cluster.coordinators(), &self.name);
        Ok(self.checkpoints.is_some() || self.cluster.block_on_interruptible(status)?.is_some())
    }

    /// Replaces the job by an empty one if this worker is the chief, and otherwise waits for that.
    pub(super) async fn start_fresh(&self) -> Result<(), Error> {
        let coordinators = self.cluster.coordinators();
        let goal = if self.worker == 0 {
            let spec = self.spec(None);
            spec.validate()?;
            self.cluster.require_servers(spec.replicas).await?;
            Goal::Fresh((&spec).into())
        } else {
            Goal::ChiefsFresh(true)
        };
        loop {
            let status = status::fetch(coordinators, &self.name).await?;
            let request = v1::ReplaceJobRequest {
                job: status::id(&status.unwrap_or_default()).0,
                worker: self.session.name.clone(),
                ..request(&self.name, goal.clone())
            };
            let Err(refusal) = coordinators.replace_job(request).await? else { return Ok(()) };
            let fix = match refusal.obstacle {
                // For example, the previous workers have returned to their best model.
                Obstacle::Superseded => continue,
                Obstacle::Namesake => format!(
                    "; stop it first, or join the job without {} and with a different {}",
                    Setting::Fresh,
                    Setting::WorkerIndex
                ),
                Obstacle::Chief => format!("; omit {} to join an existing job", Setting::Fresh),
                _ => "; stop them first".into(),
            };
            return Err(refused("reset the job", &refusal, &fix));
        }
    }
}
