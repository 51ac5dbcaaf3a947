//! Every listed checkpoint is complete and can be loaded, and no row in it is torn
//! (docs/internals/protocol.md 6 and 8).

use anyhow::{Context, Result, ensure};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::{Repository, chain_files};
use downpour_checkpoint::store::{Access, Store};
use downpour_core::id::ShardId;
use downpour_proto::v1::snapshot_chunk::Chunk;
use downpour_ps::shard::snapshot_loader::Loader;
use downpour_ps::shard::state::ShardIdentity;

use crate::clients::{ADAGRAD, TRAINED};
use crate::cluster::{CHECKPOINTS, JOB};
use crate::shared::Shared;

const INVARIANT: &str = "listed checkpoints are complete and consistent";

pub(crate) async fn check(shared: &Shared) {
    if let Err(error) = check_all().await {
        shared.report_violation(INVARIANT, format!("{error:#}"));
    }
}

async fn check_all() -> Result<()> {
    let repository = Repository::new(Store::open(CHECKPOINTS, Access::Read)?);
    for (name, manifest) in repository.list(JOB).await? {
        let manifest = manifest.with_context(|| name.to_string())?;
        let verified = repository.verify(manifest.clone(), |_, _| ()).await;
        verified.with_context(|| name.to_string())?;
        check_rows(&repository, manifest).await.with_context(|| name.to_string())?;
    }
    Ok(())
}

async fn check_rows(repository: &Repository, manifest: Manifest) -> Result<()> {
    let chain = repository.chain(manifest).await?;
    let Some(newest) = chain.last() else { return Ok(()) };
    let trained = newest.variables.iter().find(|variable| variable.spec.name == TRAINED);
    let shards = newest.job.shards;
    for shard in (0..shards).map(ShardId) {
        // The loader fails if a table ends up with other rows than it had at the snapshot.
        let mut loader = Loader::new(ShardIdentity { shard, shards, seed: newest.job.seed });
        for (manifest, _) in chain_files(&chain, shard)? {
            let mut reader = repository.open_file(manifest, shard).await?;
            while let Some(piece) = reader.next_piece()? {
                if let Chunk::Rows(rows) = &piece
                    && trained.is_some_and(|variable| variable.id.0 == rows.variable)
                {
                    check_trained_rows(&rows.floats)?;
                }
                loader.load(piece)?;
            }
        }
    }
    Ok(())
}

/// Checks that each row's weight matches the number of updates recorded in its Adagrad slot.
fn check_trained_rows(floats: &[u8]) -> Result<()> {
    let floats: Vec<f32> =
        floats.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
    for row in floats.chunks(2) {
        let mut weight = 0.0f32;
        let mut sum = ADAGRAD.initial_accumulator;
        while sum < row[1] {
            sum += 1.0;
            weight -= ADAGRAD.learning_rate / (sum.sqrt() + ADAGRAD.epsilon);
        }
        ensure!(
            (weight, sum) == (row[0], row[1]),
            "a row is {row:?}, expected {:?}",
            [weight, sum]
        );
    }
    Ok(())
}
