//! `psctl checkpoint list`

use anyhow::bail;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::store::Location;

use super::{Summary, open};
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint list /var/lib/downpour/checkpoints
  psctl checkpoint list s3://models/ctr --job ctr -o json | jq '.[] | select(.current).checkpoint'

A resume gets the checkpoint that is marked as current: the one that was last saved or restored. A fresh start begins a new life.

This command reads no shard files. Use `psctl checkpoint verify` to find missing or damaged files.")]
pub(crate) struct Args {
    /// Checkpoint location: a directory or {s3,gs,az}://bucket/prefix
    #[arg(value_name = "LOCATION")]
    from: Location,
    /// List only the checkpoints of this job
    #[arg(long)]
    job: Option<String>,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let repository = open(&args.from).await?;
    let jobs = match &args.job {
        Some(job) => vec![job.clone()],
        None => repository.jobs().await?,
    };
    let mut rows = Vec::new();
    for job in jobs {
        let listed = repository.list(&job).await?;
        // A location without a usable checkpoint is listed all the same.
        let latest = repository.latest(&job).await.ok().map(|latest| latest.manifest);
        let best = latest.as_ref().and_then(Manifest::best);
        for (name, manifest) in listed {
            rows.push(match manifest {
                Ok(manifest) => Summary {
                    current: latest.as_ref().is_some_and(|latest| latest.checkpoint == name),
                    best: best == Some(name),
                    ..Summary::of(&manifest)
                },
                Err(error) => Summary {
                    job: job.clone(),
                    checkpoint: name.to_string(),
                    created_ms: 0,
                    shards: 0,
                    rows: 0,
                    bytes: 0,
                    chain: Vec::new(),
                    best: false,
                    current: false,
                    life: String::new(),
                    problem: Some(error.to_string()),
                },
            });
        }
    }
    if rows.is_empty()
        && let Some(job) = &args.job
    {
        let from = downpour_platform::shell_word(args.from);
        bail!(
            "no checkpoints found for job {job:?}; run `psctl checkpoint list {from}` to see all \
             jobs"
        );
    }
    output::list(format, &rows)
}
