//! `psctl job`

use anyhow::Context as _;
use downpour_proto::status::{Cluster, Job};

use crate::cli::{TargetArgs, not_found};
use crate::output::Format;

pub(crate) mod delete;
mod describe;
mod list;
mod pause;
mod reshard;
mod set;
mod set_consistency;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List all jobs
    List(list::Args),
    /// Show a job's settings, variables and progress
    Describe(describe::Args),
    /// Pause a job's workers before their next step
    #[command(after_help = pause::PAUSE_HELP)]
    Pause(TargetArgs),
    /// Resume a paused job
    #[command(after_help = pause::RESUME_HELP)]
    Resume(TargetArgs),
    /// Delete a job and all its parameters
    Delete(delete::Args),
    /// Change learning rates and other optimizer settings, even during training
    Set(Box<set::Args>),
    /// Change a job's consistency mode
    SetConsistency(set_consistency::Args),
    /// Change a job's number of shards, even during training
    Reshard(reshard::Args),
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::List(args) => list::run(args, format).await,
            Self::Describe(args) => describe::run(args, format).await,
            Self::Pause(args) => pause::run(args, true, format).await,
            Self::Resume(args) => pause::run(args, false, format).await,
            Self::Delete(args) => delete::run(args, format).await,
            Self::Set(args) => set::run(*args, format).await,
            Self::SetConsistency(args) => set_consistency::run(args, format).await,
            Self::Reshard(args) => Box::pin(reshard::run(args, format)).await,
        }
    }
}

/// Returns the job named `name`, or a not-found error.
pub(crate) fn find<'a>(cluster: &'a Cluster, name: &str) -> anyhow::Result<&'a Job> {
    let job = cluster.jobs.iter().find(|job| job.name == name);
    job.with_context(|| not_found("job", name))
}
