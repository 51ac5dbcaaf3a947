//! `psctl checkpoint verify`

use anyhow::bail;
use downpour_checkpoint::catalog::{Catalog, Latest};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::write::Scratch;
use indicatif::{ProgressBar, ProgressStyle};

use super::{Summary, Which};
use crate::output::{self, Format, Row, table};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint verify file:///var/lib/downpour/checkpoints ctr
  psctl checkpoint verify s3://models/ctr ctr --checkpoint 20261122T201500-123-0badcafe

Reads it with all that it builds on: sizes, checksums, and every tensor, key, LSN and number in the files.
Without --checkpoint it also fails where a newer one is damaged than the one that it could read.

A schedule that keeps few checkpoints may delete the one that is read: where that takes long, psctl checkpoint schedule JOB --off stops it meanwhile.")]
pub(crate) struct Args {
    #[command(flatten)]
    which: Which,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let (catalog, Latest { manifest, damaged }) = args.which.find().await?;
    let summary = Summary::of(&manifest);
    prove(&catalog, manifest).await?;
    if let Some((newest, _)) = damaged.first() {
        bail!(
            "the newest checkpoint, {newest}, is damaged; {} is whole, and would be restored",
            summary.checkpoint
        );
    }
    match format {
        Format::Json => output::json(&summary),
        Format::Table => {
            tell!("every byte is as it was written");
            output::line(&table(Summary::TITLES, std::iter::once(summary.cells())))
        }
    }
}

/// Reads every byte of a checkpoint and of what it builds on.
pub(super) async fn prove(catalog: &Catalog, manifest: Manifest) -> anyhow::Result<()> {
    let bytes: u64 = catalog.chain(manifest.clone()).await?.iter().map(Manifest::bytes).sum();
    let style = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes}, {eta} left");
    let bar = ProgressBar::new(bytes);
    if let Ok(style) = style {
        bar.set_style(style);
    }
    let verified = catalog.verify(manifest, &Scratch::default(), |bytes| bar.inc(bytes)).await;
    bar.finish_and_clear();
    Ok(verified?)
}
