//! Another number of shards (docs/internals/protocol.md 8.16 and 8.17).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use downpour_checkpoint::head::ShardIdentity;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_checkpoint::write::ShardFile;
use downpour_core::cluster::checkpoint::{BarrierState, CheckpointSpec};
use downpour_core::cluster::reshard::Reshard;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{Lsn, PrimaryEpoch, ShardId, VariableId};
use downpour_core::model::spec::{DenseSpec, Shape};
use downpour_proto::tensor::Keys;
use downpour_proto::v1::RetryReason;
use downpour_proto::v1::snapshot_chunk::Chunk;
use tempfile::TempDir;

use super::deletion::{delete, step};
use super::eviction::{send, set, settle};
use super::fixture::*;
use super::retry;
use crate::host::checkpoint::assemble::{Wanted, assemble};
use crate::shard::{Role, Shard};
use crate::storage::record::{Blocks, Change, Update};

const BLOCKS: u32 = 5;
const BLOCK_FLOATS: usize = 8;

/// All shards of a job, with one replica each, and its latest chain of checkpoints.
struct Job {
    shards: Vec<Shard>,
    chain: Vec<Manifest>,
    saves: u64,
    repository: Repository,
    _directory: TempDir,
}

fn with_shards(view: &Arc<JobView>, count: u32, epoch: PrimaryEpoch) -> Arc<JobView> {
    changed(view, |view| {
        view.spec.shards = count;
        view.shards = vec![route(epoch.0, 1, 1, &[1]); count as usize];
    })
}

impl Job {
    fn new(count: u32) -> Self {
        let view = changed(&view(1, route(1, 1, 1, &[1])), |view| {
            let shape = vec![BLOCKS.into(), 8];
            let dense = DenseSpec { shape, block_floats: BLOCK_FLOATS as u32, striped: true };
            view.variables[1].spec.shape = Shape::Dense(dense);
        });
        let view = with_shards(&view, count, PrimaryEpoch(1));
        let shard = |id| Shard::new(server(1), ShardId(id), LOG_BYTES_MAX, Arc::clone(&view));
        let directory = tempfile::tempdir().expect("a directory");
        let store = Store::open(&format!("file://{}", directory.path().display()), Access::Write);
        Job {
            shards: (0..count).map(shard).collect(),
            chain: Vec::new(),
            saves: 0,
            repository: Repository::new(store.expect("a store")),
            _directory: directory,
        }
    }

    fn shard_of(&self, variable: VariableId, key: u64) -> usize {
        let view = &self.shards[0].view;
        let variable = view.variable(variable).expect("a variable");
        variable.spec.router(view.spec.shards).shard_of(key).0 as usize
    }

    fn send(&mut self, variable: VariableId, key: u64, update: Update) {
        let shard = self.shard_of(variable, key);
        assert_eq!(send(&mut self.shards[shard], vec![update], u64::MAX), None);
    }

    fn touch(&mut self, keys: Range<u64>) {
        for key in keys {
            self.send(COUNTS, key, rows(COUNTS, 1, &[key], 1.0));
            self.send(EMBEDDING, key, rows(EMBEDDING, 3, &[key], key as f32));
        }
    }

    fn change_blocks(&mut self, numbers: Range<u32>, change: fn(Blocks) -> Change) {
        for block in numbers {
            let floats = blocks(&[block], BLOCK_FLOATS, 1.0 + block as f32);
            self.send(DENSE, block.into(), update(DENSE, change(floats)));
        }
    }

    fn set(&mut self, settings: &str) {
        self.shards.iter_mut().for_each(|shard| set(shard, COUNTS, settings));
    }

    fn settle(&mut self, seconds: u64) {
        self.shards.iter_mut().for_each(|shard| settle(shard, seconds));
    }

    fn present(&self, keys: Range<u64>) -> usize {
        keys.filter(|&key| count(&self.shards[self.shard_of(COUNTS, key)], key) > 0.0).count()
    }

    /// Returns the bytes of each row and block, with its optimizer state.
    fn contents(&self) -> BTreeMap<(VariableId, u64), Vec<u8>> {
        let mut contents = BTreeMap::new();
        for (index, shard) in self.shards.iter().enumerate() {
            for variable in [COUNTS, DENSE, EMBEDDING] {
                let response = shard
                    .state()
                    .scan(variable, 0, 1 << 20, &Default::default())
                    .expect("a variable");
                assert_eq!(response.next, None);
                let page = response.page.unwrap_or_default();
                let keys = Vec::from_iter(Keys::trusted(&page.keys).iter());
                let Some(stride) = page.values.len().checked_div(keys.len()) else { continue };
                for (key, values) in keys.into_iter().zip(page.values.chunks(stride)) {
                    assert_eq!(self.shard_of(variable, key), index);
                    contents.insert((variable, key), values.to_vec());
                }
            }
        }
        contents
    }

    /// Takes a checkpoint, which is incremental if these shards have been saved before.
    async fn save(&mut self) {
        self.saves += 1;
        let checkpoint = CheckpointName::at(self.saves, 0);
        let view = Arc::clone(&self.shards[0].view);
        let job = view.spec.clone();
        let mut files = Vec::new();
        for (index, shard) in self.shards.iter_mut().enumerate() {
            let newer_than = self.chain.last().map_or(Lsn::ZERO, |base| base.files[index].lsn);
            let snapshot = shard.open_checkpoint(newer_than).expect("the shard is serving");
            let mut chunks = Vec::new();
            while !matches!(chunks.last(), Some(Chunk::End(_))) {
                chunks.push(shard.read_snapshot(snapshot, 512).expect("the snapshot is open"));
            }
            shard.close_snapshot(snapshot);
            let shard = shard.id();
            let owner =
                ShardIdentity { job: job.name.clone(), shard, shards: job.shards, seed: job.seed };
            let file = ShardFile::new(owner, &chunks).expect("a valid snapshot");
            let entry = self.repository.create_file(&job.name, &checkpoint, shard, 0, file).await;
            files.push(entry.expect("the file is written"));
        }
        let chain = self.chain.iter().map(|base| base.checkpoint.clone()).collect();
        self.chain.push(Manifest {
            checkpoint,
            created_ms: self.saves,
            job,
            life: String::new(),
            writer_epoch: 0,
            variables: view.variables.clone(),
            initialized: Vec::new(),
            properties: BTreeMap::new(),
            claims: Default::default(),
            sessions: Default::default(),
            chain,
            files,
            task_queue: None,
            consistency: Default::default(),
        });
    }

    async fn reshard(&mut self, count: u32) {
        self.save().await;
        let chain: Arc<[Manifest]> = std::mem::take(&mut self.chain).into();
        let epoch = chain.last().expect("a checkpoint").last_epoch(count);
        let view = with_shards(&self.shards[0].view, count, PrimaryEpoch(epoch.0 + 1));
        let ids = Vec::from_iter((0..count).map(ShardId));
        let load = |shards| {
            let wanted = Wanted { shards, count, may_repeat: false };
            Box::pin(assemble(&self.repository, &chain, wanted, |_| Ok(())))
        };
        let states = load(&ids[..]).await.expect("the shards are loaded");
        // Another replica of a shard may load it with other neighbors.
        for (id, state) in ids.chunks(1).zip(&states) {
            assert_eq!(load(id).await.expect("the shard is loaded")[0].digest(), state.digest());
        }
        let start =
            |(&id, state)| Shard::restored(server(1), id, LOG_BYTES_MAX, Arc::clone(&view), state);
        self.shards = ids.iter().zip(states).map(start).collect();
    }
}

#[tokio::test]
async fn new_shards_have_exactly_the_rows_and_blocks_of_the_old() {
    let mut job = Job::new(3);
    job.set("max_rows=150");
    job.change_blocks(0..BLOCKS, Change::Values);
    for (round, count) in (0..).zip([7, 2, 1, 4]) {
        job.touch(round * 100..round * 100 + 120);
        job.save().await;
        // The increment lacks most rows and blocks, and removes some rows of its base.
        job.touch(round * 100 + 100..round * 100 + 200);
        job.settle(0);
        job.change_blocks(1..3, Change::Gradients);
        let before = job.contents();
        assert!(!before.contains_key(&(COUNTS, 0)) && before.contains_key(&(EMBEDDING, 0)));
        job.reshard(count).await;
        assert_eq!(job.contents(), before, "with {count} shards");
    }
}

#[tokio::test]
async fn new_shards_keep_the_admission_counts() {
    let mut job = Job::new(2);
    job.set("admit_after=3");
    for count in [5, 3] {
        job.touch(0..100);
        assert_eq!(job.present(0..100), 0);
        job.reshard(count).await;
    }
    job.touch(0..200);
    assert_eq!((job.present(0..100), job.present(100..200)), (100, 0));
}

#[tokio::test]
async fn rows_keep_their_age_in_new_shards() {
    let mut job = Job::new(3);
    job.set("expire_after=100s");
    for (keys, seconds) in [(0..100, 1000), (50..200, 1050)] {
        job.touch(keys);
        job.settle(seconds);
    }
    job.reshard(2).await;
    job.touch(200..300);
    job.settle(1120);
    assert_eq!((job.present(0..50), job.present(50..300)), (0, 250));
}

#[test]
fn sealed_shard_defers_pushes_until_the_reshard_ends() {
    let [mut shard] = cluster();
    let open = Arc::clone(&shard.view);
    let at = |barrier| {
        changed(&open, |view| {
            let checkpoint = "c".into();
            let spec = CheckpointSpec { uri: "u".into(), checkpoint, newer_than: vec![], barrier };
            view.requests.checkpoint = Some(spec);
            view.requests.reshard = Some(Reshard { shards: 2, servers: Vec::new() });
        })
    };
    shard.on_view(at(BarrierState::Awaited));
    ticket(push(&mut shard, counting(1, &[5])));
    shard.on_view(at(BarrierState::Complete));
    assert_eq!(push(&mut shard, counting(2, &[5])), retry(RetryReason::NotReady));
    assert_eq!(count(&shard, 5), 1.0);
    shard.on_view(Arc::clone(&open));
    ticket(push(&mut shard, counting(2, &[5])));
    assert_eq!(count(&shard, 5), 2.0);
}

#[test]
fn old_replica_never_takes_part_in_the_shard_of_its_number() {
    let [_, mut backup] = cluster();
    let epoch = PrimaryEpoch(PrimaryEpoch(1).next_series().0 + 1);
    assert!(backup.fence(epoch, server(3)).not_ready);
    assert_eq!(backup.epoch(), PrimaryEpoch(1));
    backup.on_view(changed(&backup.view, |view| {
        view.requests.resharded_by = "c".into();
        view.shards = vec![route(epoch.0, 1, 2, &[2]); 2];
    }));
    assert!(matches!(backup.role(), Role::Removed));
}

#[tokio::test]
async fn step_from_before_a_deletion_revives_no_row_in_new_shards() {
    let mut job = Job::new(1);
    job.touch(0..2);
    let before = job.shards[0].view.sessions.revision();
    assert_eq!(delete(&mut job.shards[0], COUNTS, &[1]), 1);
    job.reshard(3).await;
    job.reshard(1).await;
    let [shard] = &mut job.shards[..] else { panic!("one shard") };
    step(shard, before, vec![rows(COUNTS, 1, &[0, 1], 1.0)]);
    assert_eq!((count(shard, 0), count(shard, 1)), (2.0, 0.0));
    step(shard, shard.view.sessions.revision(), vec![rows(COUNTS, 1, &[1], 1.0)]);
    assert_eq!(count(shard, 1), 1.0);
}
