//! Reads shards from a checkpoint that has another number of them
//! (docs/internals/protocol.md 8.17).

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use downpour_checkpoint::chain::ChainReader;
use downpour_checkpoint::layout::Scope;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::reshard::check_same_variables;
use downpour_core::cluster::reshard::overlapping;
use downpour_core::id::ShardId;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::transport::threads;

use crate::host::server_state::ServerState;
use crate::shard::assembler::Assembler;
use crate::shard::state::{ShardIdentity, ShardState};

/// The error for an intact shard that does not fit in memory.
#[derive(Debug, thiserror::Error)]
#[error("the memory limit is reached; add servers, or raise --memory-limit or --disk-limit")]
pub(super) struct OutOfMemory;

/// Makes room for the next rows of a shard that is being loaded. Must run on a blocking thread.
///
/// # Errors
/// Fails if the server has no room, or its disk is faulty.
pub(super) fn make_room(server: &ServerState, state: &mut ShardState) -> anyhow::Result<()> {
    server.spill_loading(state)?;
    if server.process.memory.is_persistently_full() {
        return Err(OutOfMemory.into());
    }
    Ok(())
}

/// The shards to build from a checkpoint.
pub(crate) struct Wanted<'a> {
    pub(crate) shards: &'a [ShardId],
    /// The number of shards that the job has with them.
    pub(crate) count: u32,
    /// Whether to accept a shard that would apply some batches of unfinished tasks twice.
    pub(crate) may_repeat: bool,
}

/// Builds shards, without attachments, from the last checkpoint of `chain`. Each file is read once.
/// Calls `make_room` with each shard after it has got some rows.
pub(crate) async fn assemble(
    repository: &Repository,
    chain: &Arc<[Manifest]>,
    Wanted { shards, count, may_repeat }: Wanted<'_>,
    make_room: impl Fn(&mut ShardState) -> anyhow::Result<()> + Clone + Send + 'static,
) -> anyhow::Result<Vec<ShardState>> {
    let manifest = chain.last().context("the checkpoint chain is empty")?;
    let sources = Vec::from_iter(shards.iter().map(|&shard| manifest.sources(shard, count)));
    let all_sources = BTreeSet::from_iter(sources.iter().flatten().copied());
    let headers = repository.headers(chain, &all_sources).await?;
    check_same_variables(&headers)?;
    ensure!(
        may_repeat || !manifest.would_repeat_batches(&headers)?,
        "only some shards have applied a part of an unfinished task, as after a killed worker or a \
         restore, so new shards would apply it twice; let the job train that task first"
    );
    let mut assemblers = Vec::new();
    for (&shard, own) in shards.iter().zip(&sources) {
        let identity = ShardIdentity { shard, shards: count, seed: manifest.job.seed };
        let own = Vec::from_iter(headers.iter().filter(|header| own.contains(&header.owner.shard)));
        assemblers.push(Assembler::new(identity, manifest.last_epoch(count), &own)?);
    }
    for source in all_sources {
        let has_rows = shards
            .iter()
            .any(|&shard| overlapping(shard, count, manifest.job.shards).contains(&source.0));
        let scope = if has_rows { Scope::All } else { Scope::Dense };
        let mut reader = ChainReader::new(repository, chain, source, scope)?;
        while reader.open_next().await? {
            let make_room = make_room.clone();
            let filling = move || {
                let filled = fill(&mut assemblers, source, &mut reader, make_room);
                filled.map(|()| (assemblers, reader))
            };
            let filled =
                threads::blocking(filling).await.context("cannot load a checkpoint file")?;
            (assemblers, reader) = filled.with_context(|| format!("shard {source}"))?;
            if planted(Bug::ReshardWithoutBase) {
                break;
            }
        }
    }
    let finishing = move || assemblers.into_iter().map(Assembler::finish).collect();
    let states: Result<Vec<ShardState>, _> = threads::blocking(finishing).await?;
    Ok(states?)
}

/// Passes the contents of the reader's open file to every assembler.
fn fill(
    assemblers: &mut [Assembler],
    source: ShardId,
    reader: &mut ChainReader,
    make_room: impl Fn(&mut ShardState) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    while let Some(rows) = reader.next_rows()? {
        assemblers.iter_mut().try_for_each(|assembler| assembler.add_rows(source, &rows))?;
        assemblers.iter_mut().try_for_each(|assembler| make_room(assembler.state_mut()))?;
    }
    for (variable, counts) in reader.take_counts() {
        let header = reader.file().context("the file is not open")?.header();
        let counts = Bytes::from(counts);
        for assembler in &mut *assemblers {
            assembler.add_counts(header, variable, counts.clone())?;
        }
    }
    Ok(())
}
