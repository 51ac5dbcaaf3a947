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
  psctl checkpoint list s3://models/ctr --job ctr -o json | jq '.[-1].checkpoint'

This command reads only manifests. Use `psctl checkpoint verify` to find missing or damaged files.")]
pub(crate) struct Args {
    /// Checkpoint location: a directory or s3://bucket/prefix (S3 is configured by the AWS_*
    /// environment variables)
    #[arg(value_name = "LOCATION")]
    from: Location,
    /// List only the checkpoints of this job
    #[arg(long)]
    job: Option<String>,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let catalog = open(&args.from).await?;
    let jobs = match &args.job {
        Some(job) => vec![job.clone()],
        None => catalog.jobs().await?,
    };
    let mut rows = Vec::new();
    for job in jobs {
        let listed = catalog.list(&job).await?;
        let latest = listed.iter().rev().find_map(|(_, manifest)| manifest.as_ref().ok());
        let best = latest.and_then(Manifest::best);
        for (name, manifest) in listed {
            rows.push(match manifest {
                Ok(manifest) => Summary { best: best == Some(name), ..Summary::of(&manifest) },
                Err(error) => Summary {
                    job: job.clone(),
                    checkpoint: name.to_string(),
                    created_ms: 0,
                    shards: 0,
                    rows: 0,
                    bytes: 0,
                    chain: Vec::new(),
                    best: false,
                    problem: Some(error.to_string()),
                },
            });
        }
    }
    if rows.is_empty()
        && let Some(job) = &args.job
    {
        let from = args.from;
        bail!(
            "no checkpoints found for job {job:?}; run `psctl checkpoint list {from}` to see all \
             jobs"
        );
    }
    output::list(format, &rows)
}
