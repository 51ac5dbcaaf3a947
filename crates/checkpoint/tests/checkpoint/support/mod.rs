//! Snapshot fixtures for a job with two shards, two tables and a dense variable.

#![allow(dead_code, unreachable_pub)]

pub mod bucket;

use std::collections::BTreeMap;
use std::path::Path;

use downpour_checkpoint::head::ShardIdentity;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_checkpoint::write::ShardFile;
use downpour_core::id::{Lsn, PrimaryEpoch, ShardId, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::Adam;
use downpour_core::model::spec::{DenseSpec, JobSpec, Shape, TableSpec, Variable, VariableSpec};
use downpour_core::protocol::consistency::Consistency;
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::routing::shard_of;
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;

pub const JOB: &str = "ctr";
pub const SHARDS: u32 = 2;
pub const DIM: usize = 3;
/// The number of optimizer slots: Adam's two moments.
const SLOTS: usize = 2;

pub fn variables() -> Vec<Variable> {
    let adam = Adam { learning_rate: 0.1, beta1: 0.9, beta2: 0.999, epsilon: 1e-8 };
    let table = Shape::Table(TableSpec::new(DIM as u32, Init::Zeros, "g"));
    let dense = Shape::Dense(DenseSpec { shape: vec![3, 7], block_floats: 4, striped: false });
    let variable = |id, name: &str, shape| Variable {
        id: VariableId(id),
        spec: VariableSpec { name: name.into(), optimizer: adam.into(), shape },
        history: Default::default(),
    };
    // These names resemble paths or another variable's tensors.
    vec![
        variable(1, "data.0", table.clone()),
        variable(2, "data.0/keys", dense),
        variable(3, "../-", table),
    ]
}

/// Returns the LSN of a shard after `count` records.
pub fn at(count: u64) -> Lsn {
    Lsn::new(PrimaryEpoch(2), count)
}

/// Returns a snapshot with `rows` rows in each table and all dense blocks. It is incremental unless
/// `newer_than` is zero.
pub fn pieces(shard: ShardId, newer_than: Lsn, rows: u64) -> Vec<Chunk> {
    let lsn = if newer_than == Lsn::ZERO { at(rows) } else { Lsn(newer_than.0 + rows) };
    let keys =
        |salt| (0u64..).map(|key| key * 3).filter(move |&key| shard_of(key, salt, SHARDS) == shard);
    let floats = |from: u64, count: usize| {
        (0..count as u64)
            .flat_map(|at| ((from * 100 + at) as f32).to_le_bytes())
            .collect::<Vec<_>>()
    };
    let metadata = v1::SnapshotMetadata {
        lsn: lsn.0,
        newer_than: newer_than.0,
        clock: 12,
        variables: variables()
            .iter()
            .map(|variable| v1::SnapshotVariable {
                variable: Some(variable.into()),
                steps: rows,
                table: None,
            })
            .collect(),
        epochs: vec![v1::SnapshotEpoch { epoch: 2, previous_lsn: 0 }],
        closed: Some(v1::ClosedSessions { high_water: 4, open: vec![3] }),
        rollback_epoch: 0,
        clock_table: None,
        marks: Vec::new(),
        progress: None,
        row_updates: None,
    };
    let sessions = (5..305).map(|session| v1::SnapshotSession {
        session,
        last: 9,
        lsn: lsn.0,
        rejections: vec![v1::SnapshotRejection {
            sequence: 8,
            rejection: Some(v1::Rejection { reason: 1, variable: 1 }),
        }],
    });
    let mut all = vec![
        Chunk::Metadata(metadata),
        Chunk::Sessions(v1::SnapshotSessions {
            sessions: sessions.collect(),
            ..Default::default()
        }),
    ];
    let mut lines = 0;
    let mut blocks = 0;
    for variable in variables() {
        let id = variable.id.0;
        let salt = variable.spec.routing_salt();
        match &variable.spec.shape {
            Shape::Table(_) => {
                let keys: Vec<u64> = keys(salt).take(rows as usize).collect();
                for keys in keys.rchunks(700) {
                    lines += keys.len() as u64;
                    all.push(Chunk::Rows(v1::SnapshotRows {
                        variable: id,
                        expected_rows: 0,
                        keys: keys
                            .iter()
                            .flat_map(|key| key.to_le_bytes())
                            .collect::<Vec<_>>()
                            .into(),
                        lsns: keys
                            .iter()
                            .flat_map(|_| lsn.0.to_le_bytes())
                            .collect::<Vec<_>>()
                            .into(),
                        floats: keys
                            .iter()
                            .flat_map(|&key| floats(key, DIM * (1 + SLOTS)))
                            .collect::<Vec<_>>()
                            .into(),
                    }));
                }
            }
            Shape::Dense(dense) => {
                let mine = (0..dense.blocks())
                    .filter(|&block| shard_of(block.into(), salt, SHARDS) == shard);
                // Reverse the order so that the short last block comes first.
                for block in mine.rev() {
                    blocks += 1;
                    let floats = floats(block.into(), dense.block_len(block) * (1 + SLOTS));
                    let blocks = vec![block];
                    let lsns = vec![lsn.0];
                    all.push(Chunk::Blocks(v1::SnapshotBlocks {
                        variable: id,
                        blocks,
                        lsns,
                        floats: floats.into(),
                    }));
                }
            }
        }
    }
    all.push(Chunk::End(v1::SnapshotEnd { rows: lines, blocks }));
    all
}

pub fn owner(shard: ShardId) -> ShardIdentity {
    ShardIdentity { job: JOB.into(), shard, shards: SHARDS, seed: 7 }
}

pub fn write(shard: ShardId, pieces: &[Chunk]) -> ShardFile {
    ShardFile::new(owner(shard), pieces).unwrap()
}

/// Maps (variable, key or block) to (LSN, floats).
pub type Entries = BTreeMap<(u32, u64), (u64, Vec<u8>)>;

/// Returns the contents of a snapshot in a form that is independent of how it was split into
/// pieces.
pub fn normalize(pieces: &[Chunk]) -> (String, Vec<v1::SnapshotSession>, Entries, String) {
    let mut metadata = String::new();
    let mut sessions = Vec::new();
    let mut lines = BTreeMap::new();
    let mut end = String::new();
    for piece in pieces {
        match piece {
            Chunk::Metadata(one) => metadata = format!("{one:?}"),
            Chunk::Sessions(some) => sessions.extend(some.sessions.iter().cloned()),
            Chunk::Keys(_) => panic!("these tables have the default storage"),
            Chunk::Leads(_) => panic!("shard files contain no leads"),
            Chunk::Attachment(_) => panic!("shard files contain no attachments"),
            Chunk::Contribution(_) => panic!("shard files contain no contributions"),
            Chunk::Rows(rows) => {
                let words = |bytes: &[u8]| {
                    bytes
                        .chunks_exact(8)
                        .map(|word| u64::from_le_bytes(word.try_into().unwrap()))
                        .collect::<Vec<_>>()
                };
                let keys = words(&rows.keys);
                let lsns = words(&rows.lsns);
                let width = rows.floats.len() / keys.len();
                for ((key, lsn), row) in keys.iter().zip(lsns).zip(rows.floats.chunks_exact(width))
                {
                    assert!(lines.insert((rows.variable, *key), (lsn, row.to_vec())).is_none());
                }
            }
            Chunk::Blocks(one) => {
                assert_eq!(one.blocks.len(), 1);
                lines.insert(
                    (one.variable, one.blocks[0].into()),
                    (one.lsns[0], one.floats.to_vec()),
                );
            }
            Chunk::End(one) => end = format!("{one:?}"),
        }
    }
    (metadata, sessions, lines, end)
}

pub fn store_in(dir: &Path) -> Store {
    Store::open(&format!("file://{}", dir.display()), Access::Write).unwrap()
}

/// Writes checkpoint `number` of the job: full if `chain` is empty, otherwise incremental.
pub async fn checkpoint(
    repository: &Repository,
    number: u64,
    chain: &[&Manifest],
    rows: u64,
) -> Manifest {
    let name = CheckpointName::at(number, 0);
    let mut files = Vec::new();
    for shard in (0..SHARDS).map(ShardId) {
        let base = chain.last().map_or(Lsn::ZERO, |base| base.files[shard.0 as usize].lsn);
        let file = write(shard, &pieces(shard, base, rows));
        files.push(repository.create_file(JOB, &name, shard, 1, file).await.unwrap());
    }
    let job = JobSpec { name: JOB.into(), shards: SHARDS, replicas: 2, min_in_sync: 1, seed: 7 };
    let manifest = Manifest {
        life: String::new(),
        writer_epoch: 0,
        checkpoint: name,
        created_ms: number,
        job,
        variables: variables(),
        initialized: vec![VariableId(2)],
        properties: BTreeMap::from([("a".into(), "b".into())]),
        claims: Default::default(),
        sessions: ClosedSessions { high_water: 4, open: [downpour_core::id::SessionId(3)].into() },
        chain: chain.iter().map(|base| base.checkpoint.clone()).collect(),
        files,
        task_queue: None,
        consistency: Consistency::hybrid(1),
    };
    repository.create_manifest(&manifest).await.unwrap();
    assert_eq!(repository.manifest(JOB, &manifest.checkpoint).await.unwrap(), manifest);
    manifest
}

/// Returns the path of the Python packages that `cargo xtask test` installs. If it is not set,
/// prints a notice and returns `None`, and the test is skipped.
pub fn python() -> Option<String> {
    let path = std::env::var("DOWNPOUR_TEST_PYTHONPATH").ok();
    if path.is_none() {
        eprintln!(
            "NOT RUN: this test needs Python packages. `cargo xtask test --only test` installs \
             them and runs it; or set DOWNPOUR_TEST_PYTHONPATH to a directory with safetensors, \
             numpy and moto[s3]"
        );
    }
    path
}

/// Puts the user's files next to checkpoints and into them, deletes checkpoints in every way, and
/// checks that exactly the user's files remain. The repository must be empty.
pub(crate) async fn check_foreign_files_survive(repository: &Repository) {
    let store = repository.store();
    let mut names = Vec::new();
    for number in 1..=3 {
        names.push(checkpoint(repository, number, &[], 40).await.checkpoint);
    }
    let shard = "shard-00000.e1.n1.a1.safetensors";
    let mut foreign = vec![
        "2024-01-15/hour=3/part-0.csv".to_owned(),
        "1/model.onnx".to_owned(),
        "001-first/manifest.json".to_owned(),
        "001-first/deleted".to_owned(),
        format!("0-copy/{shard}"),
    ];
    let unfinished = CheckpointName::at(4, 0);
    for name in names.iter().chain([&unfinished]) {
        foreign.extend([format!("{name}/notes.txt"), format!("{name}/export/{shard}")]);
    }
    for file in &foreign {
        store.create(&format!("{JOB}/{file}"), 4, &b"mine"[..]).await.unwrap();
    }
    assert_eq!(repository.list(JOB).await.unwrap().len(), 3, "a foreign manifest is no checkpoint");

    assert!(repository.delete(JOB, &CheckpointName::new("2024-01-15").unwrap()).await.is_err());
    assert_eq!(repository.prune(JOB, 1, &[]).await.unwrap().deleted.len(), 2);
    repository.delete(JOB, &names[2]).await.unwrap();
    repository.sweep(JOB, &CheckpointName::at(9, 0), &[]).await.unwrap();

    for file in &foreign {
        assert!(store.exists(&format!("{JOB}/{file}")).await.unwrap(), "{file} was deleted");
    }
    for name in &names {
        let left = store.list_sizes(&format!("{JOB}/{name}")).await.unwrap();
        assert_eq!(Vec::from_iter(left.keys()), ["notes.txt"]);
    }
}
