//! `psctl job reshard`

use std::time::{Duration, Instant};

use anyhow::anyhow;
use downpour_checkpoint::store::Location;
use downpour_client::{Coordinators, Refusal};
use downpour_proto::v1::{self, Obstacle, replace_job_request::Goal};
use serde::Serialize;

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Format, bytes, plural};
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl job reshard ctr 64 --dry-run  # check the location and the servers' memory
  psctl job reshard ctr 64
  psctl job reshard ctr 24 --to s3://models/ctr --within 30m

The workers wait at a barrier while the job is saved and the servers load the new shards. They \
then go on by themselves, and so do following model servers. The job keeps its name and all its state.

Each server needs room for its new replicas beside its old ones. If anything fails, the job keeps \
its old shards, and training goes on.

Once all workers wait, the coordinators finish the change even if this command is stopped. Run it \
again to wait, or run `psctl checkpoint cancel JOB` to abort.

Exit status: 0 success or no change, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Job name
    job: String,
    /// New number of shards
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    shards: u32,
    /// Where to save the job: a directory or {s3,gs,az}://bucket/prefix [default: the location of
    /// the job's schedule or latest checkpoint]
    #[arg(long, value_name = "LOCATION")]
    to: Option<Location>,
    /// Abort if the workers have waited for this long
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = humantime::parse_duration)]
    within: Duration,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Change {
    job: String,
    was: u32,
    becomes: u32,
    /// Whether the number changed or, in a dry run, would change.
    changed: bool,
    dry_run: bool,
    /// Where the job is saved. Empty if nothing changes.
    location: String,
    /// The size of one replica of all shards.
    bytes: u64,
    servers: Vec<Server>,
    seconds: f64,
}

/// What one server loads.
#[derive(Debug, Serialize)]
struct Server {
    name: String,
    replicas: u32,
    bytes: u64,
    /// The room beside the old replicas, or `None` without a memory limit.
    free_bytes: Option<u64>,
}

impl From<v1::PlannedServer> for Server {
    fn from(v1::PlannedServer { name, replicas, bytes, free_bytes }: v1::PlannedServer) -> Self {
        Server { name, replicas, bytes, free_bytes }
    }
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    if args.within.as_millis() == 0 {
        return Err(Exit::Usage("--within must be at least 1ms".into()).into());
    }
    let started = Instant::now();
    let coordinators = args.connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let job = super::find(&cluster, &args.job)?;
    let request = |dry_run| v1::ReplaceJobRequest {
        name: args.job.clone(),
        job: job.job,
        location: args.to.as_ref().map_or("", Location::uri).into(),
        goal: Some(Goal::Shards(v1::ShardsGoal {
            shards: args.shards,
            request_id: coordinators.request_id(),
            timeout_ms: args.within.as_millis() as u64,
            dry_run,
        })),
        ..Default::default()
    };
    let dry_run = args.confirm.dry_run;
    // A reshard that is under way has taken the memory that a new plan would ask for.
    let is_started = coordinators.job(&args.job).await?.requests.reshard.is_some();
    let mut plan = v1::ReshardPlan::default();
    if dry_run || !is_started {
        plan = wait(&coordinators, request(true), format).await?.plan.unwrap_or_default();
    }
    if !dry_run {
        wait(&coordinators, request(false), format).await?;
    }
    let change = Change {
        job: args.job,
        was: job.shards,
        becomes: args.shards,
        changed: job.shards != args.shards,
        dry_run,
        location: plan.location,
        bytes: plan.bytes,
        servers: plan.servers.into_iter().map(Server::from).collect(),
        seconds: started.elapsed().as_secs_f64(),
    };
    output::properties(format, &change, properties)
}

/// Shows the progress until the coordinators are done with `request`.
async fn wait(
    coordinators: &Coordinators,
    request: v1::ReplaceJobRequest,
    format: Format,
) -> anyhow::Result<v1::ReplaceJobResponse> {
    let job = request.name.clone();
    let bar = Progress::new(format);
    let mut last = String::new();
    let show = |_: &str, waiting: &v1::ReplaceJobResponse| {
        let done = u64::from(waiting.done);
        let total = u64::from(waiting.total);
        match waiting.obstacle() {
            Obstacle::Save => bar.set("saved", done, total, "shards"),
            Obstacle::Load => bar.set("loaded", done, total, "replicas"),
            _ if waiting.detail != last => {
                last.clone_from(&waiting.detail);
                bar.print(&last);
            }
            _ => {}
        }
    };
    let outcome = Box::pin(coordinators.replace_job_with(request, show)).await?;
    outcome.map_err(|refusal| explain(&job, &refusal))
}

fn explain(job: &str, refusal: &Refusal) -> anyhow::Error {
    match refusal.obstacle {
        Obstacle::Save => anyhow!(
            "job {job:?} has its new shards, but is not saved with them: {refusal}; run `psctl \
             checkpoint create {job}`"
        ),
        Obstacle::Checkpoint => anyhow!("job {job:?} keeps its shards, and goes on: {refusal}"),
        _ => anyhow!("cannot reshard job {job:?}: {refusal}"),
    }
}

fn properties(change: &Change) -> Vec<(&str, String)> {
    let Change { was, becomes, .. } = change;
    let shards = match (change.changed, change.dry_run) {
        (false, _) => format!("{was} (no change)"),
        (true, false) => format!("{was} -> {becomes}"),
        (true, true) => format!("{was} -> {becomes} (dry run)"),
    };
    let mut lines = vec![("Job", change.job.clone()), ("Shards", shards)];
    if !change.servers.is_empty() {
        lines.push(("Location", change.location.clone()));
        lines.push(("Size", bytes(change.bytes)));
    }
    if change.dry_run {
        lines.extend(change.servers.iter().map(|server| ("Server", describe(server))));
    } else if change.changed {
        lines.push(("Duration", format!("{:.1} s", change.seconds)));
    }
    lines
}

fn describe(server: &Server) -> String {
    let replicas = plural(server.replicas, "replica");
    let load = format!("{} loads {replicas} ({})", server.name, bytes(server.bytes));
    match server.free_bytes {
        Some(free) => format!("{load}, and has room for {}", bytes(free)),
        None => load,
    }
}
