//! Fuzzes manifests and shard files. A shard that loads is also trained and saved again.
//!
//! The input is read as it is, and as four parts between zero bytes: the manifest without its
//! checksum, the shard's header, the index of its tensors, and their data. The target computes the
//! checksum, the header length and the JSON escapes, which the fuzzer could not guess.

#![no_main]

use std::sync::Arc;

use bytes::BytesMut;
use downpour_checkpoint::head::{ShardHeader, ShardIdentity};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::read::ShardReader;
use downpour_checkpoint::write::ShardFile;
use downpour_core::id::{Lsn, SessionId, ShardId};
use downpour_core::model::encoding::Encoding;
use downpour_fuzz::{job, mutate, write_seeds};
use downpour_proto::tensor::Keys;
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use downpour_ps::shard::Shard;
use downpour_ps::shard::snapshot_loader::Loader;
use downpour_ps::shard::state::{self, ShardState, Version};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use serde_json::{Map, Value};

fuzz_target!(init: write_seeds("checkpoints", seeds()), |data: &[u8]| run(data));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    mutate::text(data, size, size_max, seed)
});

fn run(data: &[u8]) {
    _ = Manifest::from_json(data);
    _ = load(data.to_vec());
    let mut parts = data.splitn(4, |byte| *byte == 0);
    let [manifest, header, index, tensors] = [(); 4].map(|()| parts.next().unwrap_or_default());
    let manifest = read_manifest(manifest);
    let Some((header, state)) = load(shard_file(header, index, tensors)) else { return };
    _ = manifest.map(|manifest| manifest.check_header(header.owner.shard, &header));
    train(&header, state);
}

fn read_manifest(json: &[u8]) -> Option<Manifest> {
    let start = format!(r#"{{"crc32":"{:08x}","manifest":"#, crc32fast::hash(json));
    let manifest = Manifest::from_json(&[start.as_bytes(), json, b"}"].concat()).ok()?;
    _ = (manifest.bytes(), manifest.rows(), manifest.best());
    _ = manifest.task_queue.as_ref().map(|queue| v1::TaskQueueView::from(&queue.without_leases(1)));
    Manifest::from_json(&manifest.to_json()).expect("an accepted manifest stays valid");
    Some(manifest)
}

fn shard_file(header: &[u8], index: &[u8], tensors: &[u8]) -> Vec<u8> {
    let header = Value::from(String::from_utf8_lossy(header));
    let start = format!(r#"{{"__metadata__":{{"downpour":{header}}},"#);
    let length = (start.len() + index.len()) as u64;
    [&length.to_le_bytes()[..], start.as_bytes(), index, tensors].concat()
}

fn load(file: Vec<u8>) -> Option<(ShardHeader, ShardState)> {
    let mut reader = ShardReader::from_bytes("file", file).ok()?;
    let ShardIdentity { shard, shards, seed, .. } = reader.header().owner;
    let mut loader = Loader::new(state::ShardIdentity { shard, shards, seed });
    while let Some(chunk) = reader.next_piece().ok()? {
        loader.load(chunk).ok()?;
    }
    Some((reader.header().clone(), loader.finish().ok()?))
}

/// Serves a restored shard in a new epoch, and checks that its next checkpoint can be restored.
fn train(header: &ShardHeader, state: ShardState) {
    let epoch = state.last().epoch();
    let view = job::view(1, job::route(epoch.0 + 1, &[1]), &v1::JobView::default());
    let Some(view) = view.filter(|_| epoch < Lsn::EPOCH_MAX) else { return };
    let mut shard =
        Shard::restored(job::server(1), ShardId(0), job::LOG_BYTES_MAX, Arc::new(view), state);
    let keys = job::raw_keys([3, 4]);
    let session = header.sessions.first().map_or(1, |entry| entry.session);
    for variable in header.variables() {
        _ = shard.state().pull_rows(
            &[(variable.id, Keys::trusted(&keys), Encoding::Exact)],
            Version::Stored,
            &mut BytesMut::new(),
        );
        _ = shard.state().pull_dense(
            variable.id,
            Lsn::ZERO,
            &(0..u32::MAX),
            Encoding::Exact,
            Version::Stored,
        );
    }
    let saved = write(&header.owner, job::snapshot(&mut shard));
    load(saved).expect("a restored shard can be saved and restored again");
    for variable in header.variables() {
        let sequence = shard.state().dedup_table().next(SessionId(session));
        let push = job::push(session, sequence, vec![job::gradient(variable, &keys)]);
        job::apply(&mut shard, push, u64::MAX);
    }
}

fn write(owner: &ShardIdentity, chunks: Vec<Chunk>) -> Vec<u8> {
    ShardFile::new(owner.clone(), &chunks).expect("the snapshot is valid").content
}

/// Splits a shard file into the last three parts of an input.
fn parts(file: &[u8]) -> Vec<u8> {
    let (length, rest) = file.split_first_chunk().expect("a length");
    let (json, tensors) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut index: Map<String, Value> = serde_json::from_slice(json).expect("a header");
    let metadata = index.remove("__metadata__").expect("metadata");
    let header = metadata["downpour"].as_str().expect("text");
    let index = Value::from(index);
    [format!("\0{header}\0{}\0", &index.to_string()[1..]).as_bytes(), tensors].concat()
}

/// Returns a checkpoint of format 2, and a new shard file for each model.
fn seeds() -> Vec<Vec<u8>> {
    let read = |name: &str| {
        let fixtures =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/psctl/tests/fixtures/format-2");
        let path = format!("{fixtures}/checkpoints/adult/20270103T111028-697-9ac61d5c/{name}");
        std::fs::read(path).expect("the fixture exists")
    };
    let stored = read("manifest.json");
    let shard = read("shard-00000.e1.n309.a1.safetensors");
    let mut json: Value = serde_json::from_slice(&stored).expect("a manifest");
    let manifest = &mut json["manifest"];
    let mut seeds = vec![[manifest.to_string().into(), parts(&shard)].concat(), stored];
    // A short manifest with the fields that the fixture lacks.
    manifest["variables"] = serde_json::json!([job::variables(1)[0]]);
    manifest["properties"] = serde_json::json!({ "best-validation": "d-1" });
    manifest["chain"] = serde_json::json!(["20261226T044239-281-f7afce68"]);
    manifest["task_queue"]["holders"] = serde_json::json!([
        { "session": 1, "sequence": 1, "started": [{ "first": 20, "last": 20 }] }
    ]);
    manifest["task_queue"]["validation"] = serde_json::json!({
        "phase": 1, "awaited": [1], "validator": 1, "best": { "checkpoint": "a" }
    });
    seeds.push(manifest.to_string().into());
    read_manifest(&seeds[2]).expect("the seed is valid");

    let owner = ShardIdentity { job: "job".into(), shard: ShardId(0), shards: 1, seed: 7 };
    for model in 0..job::MODELS {
        let view = v1::JobView { variables: job::variables(model), ..Default::default() };
        let mut shard = job::Replicas::new(&view).primary;
        job::training(model).into_iter().for_each(|push| job::apply(&mut shard, push, u64::MAX));
        let file = write(&owner, job::snapshot(&mut shard));
        seeds.push(parts(&file));
        seeds.extend((model == 0).then_some(file));
    }
    seeds
}
