//! `psctl checkpoint delete`

use anyhow::bail;
use downpour_checkpoint::Error;
use downpour_checkpoint::name::CheckpointName;

use super::{name_of, open};
use crate::cli::{Exit, missing};
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint delete s3://models/ctr ctr --checkpoint 20261122T201500-123-0badcafe --yes
  psctl checkpoint delete s3://models/ctr ctr --keep 3 --yes

One that another builds on stays until that is deleted.")]
pub(crate) struct Args {
    /// file:///folder or s3://bucket/prefix (credentials, region and endpoint: AWS_* of the environment)
    #[arg(value_name = "URI")]
    from: String,
    /// Name of the job that it is of
    job: String,
    /// The one to be deleted, whole or broken off
    #[arg(long, value_name = "NAME", required_unless_present = "keep")]
    checkpoint: Option<String>,
    /// Delete all but so many of the newest (at least 1) and what they build on; the last goes by --checkpoint
    #[arg(long, value_name = "COUNT", conflicts_with = "checkpoint", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Really
    #[arg(long, short)]
    yes: bool,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let catalog = open(&args.from)?;
    if !args.yes {
        return Err(Exit::Usage("this cannot be undone: pass --yes to delete".into()).into());
    }
    let deleted = match (&args.checkpoint, args.keep) {
        (Some(name), _) => {
            let name = name_of(name)?;
            match catalog.delete(&args.job, &name).await {
                Err(Error::Missing(_)) => bail!(missing("checkpoint", name.as_str())),
                deleted => deleted?,
            }
            vec![name]
        }
        (None, keep) => {
            let keep = keep.map_or(usize::MAX, |keep| keep as usize);
            catalog.keep(&args.job, keep, &[]).await?.deleted
        }
    };
    deleted.iter().for_each(|name| tell!("deleted {name}"));
    match format {
        Format::Json => {
            output::json(&deleted.iter().map(CheckpointName::as_str).collect::<Vec<_>>())
        }
        Format::Table => Ok(()),
    }
}
