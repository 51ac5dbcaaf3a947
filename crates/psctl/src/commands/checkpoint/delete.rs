//! `psctl checkpoint delete`

use anyhow::bail;
use downpour_checkpoint::Error;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::store::Location;

use super::{open, parse_name};
use crate::cli::Exit;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint delete s3://models/ctr ctr --checkpoint 20261122T201500-123-0badcafe --yes
  psctl checkpoint delete s3://models/ctr ctr --keep 3 --yes

A checkpoint cannot be deleted while an incremental checkpoint depends on it, or while a channel \
serves it (see `psctl model status`).

Unlike a job's own retention, --keep also deletes the checkpoints from before a fresh start. It \
never deletes the current one, or what a channel serves.")]
pub(crate) struct Args {
    /// Checkpoint location: a directory or {s3,gs,az}://bucket/prefix
    #[arg(value_name = "LOCATION")]
    from: Location,
    /// Name of the job that the checkpoints belong to
    job: String,
    /// Checkpoint to delete, complete or not
    #[arg(long, value_name = "NAME", required_unless_present = "keep")]
    checkpoint: Option<String>,
    /// Delete all but the latest COUNT checkpoints (at least 1) and those they depend on; use
    /// --checkpoint to delete the last one
    #[arg(
        long,
        value_name = "COUNT",
        conflicts_with = "checkpoint",
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    keep: Option<u32>,
    /// Confirm the deletion (required)
    #[arg(long, short)]
    yes: bool,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let repository = open(&args.from).await?;
    if !args.yes {
        return Err(Exit::Usage(
            "deleting checkpoints cannot be undone; pass --yes to confirm".into(),
        )
        .into());
    }
    let deleted = match (&args.checkpoint, args.keep) {
        (Some(name), _) => {
            let name = parse_name(name)?;
            match repository.delete(&args.job, &name).await {
                Err(Error::Missing(_)) => bail!(
                    "checkpoint \"{name}\" not found; run `psctl checkpoint list {}` to see \
                     what exists",
                    downpour_platform::shell_word(&args.from)
                ),
                deleted => deleted?,
            }
            vec![name]
        }
        (None, keep) => {
            let keep = keep.map_or(usize::MAX, |keep| keep as usize);
            repository.prune(&args.job, keep, &[]).await?.deleted
        }
    };
    deleted.iter().for_each(|name| print_status!("deleted {name}"));
    match format {
        Format::Json => {
            output::json(&deleted.iter().map(CheckpointName::as_str).collect::<Vec<_>>())
        }
        Format::Table => Ok(()),
    }
}
