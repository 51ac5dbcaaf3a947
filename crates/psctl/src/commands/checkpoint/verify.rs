//! `psctl checkpoint verify`

use anyhow::bail;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::{Latest, Repository};
use downpour_predict::export::BYTES;

use super::{CheckpointSelector, Summary};
use crate::output::{self, Format, Row, table};
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint verify /var/lib/downpour/checkpoints ctr
  psctl checkpoint verify s3://models/ctr ctr --checkpoint 20261122T201500-123-0badcafe

Reads the checkpoint and all those it depends on, and checks sizes, checksums and every tensor, key, LSN and value. Without --checkpoint, the command also fails if a newer checkpoint is damaged.

Retention keeps the checkpoint meanwhile, if this command may write to its location.")]
pub(crate) struct Args {
    #[command(flatten)]
    selector: CheckpointSelector,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let (repository, Latest { manifest, damaged }) = args.selector.find().await?;
    let summary = Summary::of(&manifest);
    verify_chain(&repository, manifest, format).await?;
    if let Some((newest, _)) = damaged.first() {
        bail!(
            "the latest checkpoint, {newest}, is damaged; a restore would use {}, which is intact",
            summary.checkpoint
        );
    }
    match format {
        Format::Json => output::json(&summary),
        Format::Table => {
            print_status!("the checkpoint is intact");
            output::line(&table(Summary::TITLES, std::iter::once(summary.cells())))
        }
    }
}

/// Verifies every byte of a checkpoint and of those it depends on, with a progress bar.
pub(super) async fn verify_chain(
    repository: &Repository,
    manifest: Manifest,
    format: Format,
) -> anyhow::Result<()> {
    let bar = Progress::new(format);
    let reference = repository.protect(&manifest).await?;
    let outcome = repository
        .verify(manifest, move |done, total| bar.set("verified", done, total, BYTES))
        .await;
    reference.release().await;
    Ok(outcome?)
}
