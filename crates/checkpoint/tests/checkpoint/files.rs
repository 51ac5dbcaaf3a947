//! Tests of shard files and checkpoints in a local directory.

use crate::support::{JOB, checkpoint, normalize, owner, pieces, store_in, write};
use downpour_checkpoint::Error;
use downpour_checkpoint::chain::{ChainReader, Rows};
use downpour_checkpoint::export::dense_file;
use downpour_checkpoint::layout::Scope;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::migration::FORMAT;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::read::ShardReader;
use downpour_checkpoint::repository::{Repository, chain_files};
use downpour_checkpoint::store::{Access, Store, Stored};
use downpour_checkpoint::write::{ShardWriter, VariableSize};
use downpour_core::id::{Lsn, ShardId, VariableId};
use downpour_core::model::spec::{DenseSpec, Shape, Variable, VariableSpec};
use downpour_proto::v1::{self, snapshot_chunk::Chunk};
use std::collections::BTreeMap;
use std::fs;
use std::io::Cursor;

type Weights = BTreeMap<(u32, u64), Vec<u8>>;

/// Returns the weights by variable and key.
async fn weights(repository: &Repository, chain: &[Manifest]) -> Result<Weights, Error> {
    let add = |all: &mut Weights, rows: Rows| {
        for (key, row) in rows.iter() {
            assert!(all.insert((rows.variable.0, key), row.into()).is_none());
        }
        Ok::<_, Error>(())
    };
    let mut all = Weights::new();
    for shard in (0..chain[0].job.shards).map(ShardId) {
        all = ChainReader::new(repository, &chain.into(), shard, Scope::Weights)?
            .fold(all, add)
            .await?;
    }
    Ok(all)
}

#[test]
fn each_scope_reads_less_and_notices_all_damage_to_it() {
    let content = write(ShardId(1), &pieces(ShardId(1), Lsn(0), 20)).content;
    let read = |content: Vec<u8>, scope| {
        let mut reader = ShardReader::from_bytes("f", content)?.with_scope(scope);
        let pieces = std::iter::from_fn(|| reader.next_piece().transpose());
        Ok::<_, Error>((pieces.collect::<Result<Vec<_>, _>>()?, reader.bytes_read()))
    };
    let mut bytes_max = content.len() as u64 - 100;
    for scope in [Scope::Weights, Scope::Dense] {
        let intact = read(content.clone(), scope).unwrap();
        assert!(intact.1 < std::mem::replace(&mut bytes_max, intact.1));
        for at in (0..content.len()).step_by(content.len() / 300) {
            let mut flipped = content.clone();
            flipped[at] ^= 1;
            assert!(read(flipped, scope).ok().is_none_or(|found| found == intact), "{at}");
        }
    }
}

#[test]
fn shard_file_round_trips() {
    let written = pieces(ShardId(1), Lsn(0), 10_000);
    let mut reader = ShardReader::from_bytes("f", write(ShardId(1), &written).content).unwrap();
    let mut read = Vec::new();
    while let Some(piece) = reader.next_piece().unwrap() {
        read.push(piece);
    }
    assert_eq!(normalize(&read), normalize(&written));
}

#[test]
fn writer_rejects_rows_that_differ_from_their_count() {
    let mut written = pieces(ShardId(1), Lsn(0), 50);
    written.retain(|piece| !matches!(piece, Chunk::Blocks(_)));
    *written.last_mut().unwrap() = Chunk::End(v1::SnapshotEnd { rows: 100, blocks: 0 });
    for (counts, is_valid) in [([50, 0, 50], true), ([49, 0, 51], false), ([50, 0, 51], false)] {
        let sizes = counts.map(|entries| VariableSize { entries, values: 0 });
        let mut writer = ShardWriter::new(owner(ShardId(1)), sizes.into());
        let write = |piece: &Chunk| writer.write_piece(piece.clone(), &mut Vec::new()).map(drop);
        assert_eq!(written.iter().try_for_each(write).is_ok(), is_valid, "{counts:?}");
    }
}

#[test]
fn key_that_appears_in_two_pieces_is_rejected() {
    let mut written = pieces(ShardId(1), Lsn(0), 50);
    written.insert(2, written[2].clone());
    let Some(Chunk::End(end)) = written.last_mut() else { panic!("the end comes last") };
    end.rows += 50;
    let reader = ShardReader::from_bytes("f", write(ShardId(1), &written).content).unwrap();
    assert!(reader.check().unwrap_err().to_string().contains("appears twice"));
}

#[test]
fn malformed_file_is_rejected_with_the_field_name() {
    let written = pieces(ShardId(1), Lsn(0), 50);
    let file = write(ShardId(1), &written).content;
    let length = u64::from_le_bytes(file[..8].try_into().unwrap()) as usize;
    let text = String::from_utf8(file[8..8 + length].to_vec()).unwrap();
    let rejected = |from: &str, to: &str| {
        assert_eq!(from.len(), to.len());
        assert!(text.contains(from), "{from} in {text}");
        let header = text.replacen(from, to, 1);
        let broken = [&file[..8], header.as_bytes(), &file[8 + length..]].concat();
        let opened = ShardReader::from_bytes("f", broken);
        match opened.and_then(ShardReader::check) {
            Err(Error::Structure { object, field, .. }) if object == "f" => field,
            other => panic!("{from} to {to}: {other:?}"),
        }
    };
    assert_eq!(rejected("U64", "U32"), "../-/keys");
    assert_eq!(rejected(r#""data.0/keys":{"#, r#""data.0/kyes":{"#), "data.0/keys");
    assert_eq!(
        rejected(r#"\"shard\":1"#, r#"\"shard\":0"#),
        "data.0/keys",
        "keys of another shard"
    );
    assert_eq!(rejected("\"__metadata__\"", "\"_-metadata__\""), "__metadata__");
    assert_eq!(rejected(r#"\"newer_than\":0"#, r#"\"newer_than\":x"#), "__metadata__.downpour");
    let newer = text.replacen(&format!(r#"\"format\":{FORMAT}"#), r#"\"format\":9"#, 1);
    let newer = [&file[..8], newer.as_bytes(), &file[8 + length..]].concat();
    let opened = ShardReader::from_bytes("f", newer);
    assert!(matches!(opened, Err(Error::Unsupported { field, .. }) if field == "format"));
    for length_kept in [0, 4, 8, 100, length, file.len() - 1] {
        let opened = ShardReader::from_bytes("f", file[..length_kept].to_vec());
        assert!(matches!(opened, Err(Error::Structure { .. })), "{length_kept}");
    }
    let endless = [&u64::MAX.to_le_bytes()[..], &file[8..]].concat();
    let opened = ShardReader::from_bytes("f", endless);
    assert!(matches!(opened, Err(Error::Structure { field, .. }) if field == "header"));
    // The last tensor is at the end of the file.
    let mut infinite = file.clone();
    let end = infinite.len();
    infinite[end - 4..].copy_from_slice(&f32::INFINITY.to_le_bytes());
    let opened = ShardReader::from_bytes("f", infinite);
    assert!(matches!(opened.and_then(ShardReader::check), Err(Error::Structure { .. })));
}

#[test]
fn tensor_offset_near_the_maximum_is_rejected() {
    let written = pieces(ShardId(1), Lsn(0), 50);
    let file = write(ShardId(1), &written).content;
    let length = u64::from_le_bytes(file[..8].try_into().unwrap()) as usize;
    let mut header: serde_json::Value = serde_json::from_slice(&file[8..8 + length]).unwrap();
    let offsets = &mut header["data.0/keys"]["data_offsets"];
    let size = offsets[1].as_u64().unwrap() - offsets[0].as_u64().unwrap();
    *offsets = serde_json::json!([u64::MAX - size, u64::MAX]);
    let header = header.to_string().into_bytes();
    let broken = [&(header.len() as u64).to_le_bytes()[..], &header, &file[8 + length..]].concat();
    let opened = ShardReader::from_bytes("f", broken);
    assert!(matches!(opened, Err(Error::Structure { field, .. }) if field == "data_offsets"));
}

#[test]
fn manifest_of_another_version_is_refused_as_such() {
    let text = r#"{"format":1,"ledger":{}}"#;
    let crc32 = crc32fast::hash(text.as_bytes());
    let stored = format!(r#"{{"crc32":"{crc32:08x}","manifest":{text}}}"#);
    let error = Manifest::from_json(stored.as_bytes()).unwrap_err().to_string();
    assert!(error.contains("another version of Downpour") && error.contains("`ledger`"), "{error}");
}

#[tokio::test]
async fn manifest_totals_do_not_overflow() {
    let dir = tempfile::tempdir().unwrap();
    let mut manifest = checkpoint(&Repository::new(store_in(dir.path())), 1, &[], 4).await;
    manifest.files.iter_mut().for_each(|file| (file.bytes, file.rows) = (u64::MAX, u64::MAX));
    assert_eq!((manifest.bytes(), manifest.rows()), (u64::MAX, u64::MAX));
}

#[tokio::test]
async fn damaged_file_is_rejected_and_latest_falls_back() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let first = checkpoint(&repository, 1, &[], 400).await;
    let second = checkpoint(&repository, 2, &[], 500).await;
    let verify = |manifest| repository.verify(manifest, |_, _| {});
    verify(first.clone()).await.unwrap();
    verify(second.clone()).await.unwrap();

    let name = second.files[1].object(ShardId(1));
    let path = dir.path().join(JOB).join(second.checkpoint.as_str()).join(&name);
    let complete = fs::read(&path).unwrap();
    let about = |error: Error, kind: &str| {
        let text = error.to_string();
        assert!(text.contains(&name) && text.contains(kind), "{text}");
    };
    fs::write(&path, &complete[..complete.len() - 1]).unwrap();
    about(verify(second.clone()).await.unwrap_err(), "bytes");
    let mut torn = complete.clone();
    let half = torn.len() / 2;
    torn[half..].fill(0);
    fs::write(&path, &torn).unwrap();
    about(verify(second.clone()).await.unwrap_err(), "checksum");
    let header = 8 + u64::from_le_bytes(complete[..8].try_into().unwrap()) as usize;
    fs::write(&path, &complete).unwrap();
    let intact = weights(&repository, std::slice::from_ref(&second)).await.unwrap();
    let in_tensors = (header..complete.len()).step_by(3001);
    for at in [0, 9, complete.len() / 2, complete.len() - 1].into_iter().chain(in_tensors) {
        let mut flipped = complete.clone();
        flipped[at] ^= 4;
        fs::write(&path, &flipped).unwrap();
        about(verify(second.clone()).await.unwrap_err(), "checksum");
        match weights(&repository, std::slice::from_ref(&second)).await {
            Ok(read) => assert!(read == intact, "only the optimizer state is damaged"),
            Err(error) => about(error, "checksum"),
        }
    }
    fs::remove_file(&path).unwrap();
    about(verify(second.clone()).await.unwrap_err(), "not found");
    verify(first.clone()).await.unwrap();
    assert_eq!(repository.latest(JOB).await.unwrap().manifest, first, "a file is missing");
    fs::write(&path, &complete[..complete.len() - 1]).unwrap();
    assert_eq!(repository.latest(JOB).await.unwrap().manifest, first, "a file is truncated");

    fs::write(&path, &complete).unwrap();
    assert_eq!(repository.latest(JOB).await.unwrap().manifest, second);
    let manifest = path.with_file_name("manifest.json");
    let text = fs::read(&manifest).unwrap();
    for at in 0..text.len() - 1 {
        let mut flipped = text.clone();
        flipped[at] ^= 1;
        fs::write(&manifest, &flipped).unwrap();
        let error = repository.manifest(JOB, &second.checkpoint).await.unwrap_err();
        assert!(error.to_string().contains("manifest.json"), "{error}");
    }
    assert_eq!(repository.latest(JOB).await.unwrap().manifest, first);
}

#[tokio::test]
async fn create_never_overwrites_or_leaves_partial_objects() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_in(dir.path());
    // Cover both a single request and a multipart upload.
    for bytes in [10, 40 << 20] {
        let name = format!("job/f-{bytes}");
        let content = |byte: u8| Cursor::new(vec![byte; bytes]);
        let stored = store.create(&name, bytes as u64, content(1)).await.unwrap();
        let again = store.create(&name, bytes as u64, content(2)).await;
        assert!(matches!(again, Err(Error::Exists(_))), "{again:?}");
        store.fetch(&name, stored).await.unwrap();
        let broken = std::io::Read::chain(content(3), Broken);
        let failed = store.create("job/broken", bytes as u64, broken).await;
        assert!(matches!(failed, Err(Error::Io { .. })), "{failed:?}");
    }
    for announced in [9, 11] {
        let failed = store.create("job/broken", announced, Cursor::new([0; 10])).await;
        assert!(matches!(failed, Err(Error::Io { .. })), "{failed:?}");
    }
    let left: Vec<_> = fs::read_dir(dir.path().join("job")).unwrap().collect();
    assert_eq!(left.len(), 2, "{left:?}");
    let absent = store.fetch("job/broken", Stored { bytes: 1, crc32: 0 }).await;
    assert!(matches!(absent, Err(Error::Missing(_))));
}

#[tokio::test]
async fn base_is_retained_while_an_incremental_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let full = checkpoint(&repository, 1, &[], 4_000).await;
    let one = checkpoint(&repository, 2, &[&full], 30).await;
    let two = checkpoint(&repository, 3, &[&full, &one], 30).await;
    let other = checkpoint(&repository, 4, &[], 400).await;
    assert!(two.bytes() < full.bytes() / 2);

    let chain = repository.chain(two.clone()).await.unwrap();
    let order: Vec<_> = chain_files(&chain, ShardId(0))
        .unwrap()
        .iter()
        .map(|chain_file| chain_file.1.entry.lsn)
        .collect();
    assert_eq!(order, [full.files[0].lsn, one.files[0].lsn, two.files[0].lsn]);
    assert!(chain_files(&[full.clone(), two.clone()], ShardId(0)).is_err(), "a gap");
    repository.verify(two.clone(), |_, _| {}).await.unwrap();

    let needed = repository.delete(JOB, &full.checkpoint).await;
    assert!(matches!(&needed, Err(Error::Needed { by, .. }) if *by == one.checkpoint.to_string()));
    let kept = repository.prune(JOB, 2, &[]).await.unwrap();
    assert_eq!((kept.kept.len(), kept.deleted.len()), (4, 0));
    repository.delete(JOB, &two.checkpoint).await.unwrap();
    let used = std::slice::from_ref(&one.checkpoint);
    let kept = repository.prune(JOB, 1, used).await.unwrap();
    assert_eq!((kept.kept.len(), kept.deleted.len()), (3, 0), "a checkpoint in use is retained");
    let kept = repository.prune(JOB, 1, &[]).await.unwrap();
    assert_eq!(kept.kept, std::slice::from_ref(&other.checkpoint));
    assert_eq!(kept.deleted, [one.checkpoint, full.checkpoint]);
    assert_eq!(repository.list(JOB).await.unwrap().len(), 1);
    repository.sweep(JOB, &other.checkpoint, &[]).await.unwrap();
    assert_eq!(
        repository.names(JOB).await.unwrap(),
        [other.checkpoint],
        "the deletion markers are removed"
    );
}

#[tokio::test]
async fn stale_leader_cannot_revive_a_deleted_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let deleted = checkpoint(&repository, 1, &[], 40).await;
    let kept = checkpoint(&repository, 2, &[], 40).await;
    repository.delete(JOB, &deleted.checkpoint).await.unwrap();
    let late = repository.create_manifest(&deleted).await;
    assert!(matches!(late, Err(Error::Missing(_))), "{late:?}");
    // The stale leader writes the manifest and pauses again before checking for the marker.
    let object = format!("{JOB}/{}/manifest.json", deleted.checkpoint);
    let json = deleted.to_json();
    repository.store().create(&object, json.len() as u64, Cursor::new(json)).await.unwrap();
    let listed = repository.list(JOB).await.unwrap();
    assert_eq!(listed.iter().map(|(name, _)| name).collect::<Vec<_>>(), [&kept.checkpoint]);
    let found = repository.manifest(JOB, &deleted.checkpoint).await;
    assert!(matches!(found, Err(Error::Missing(_))), "{found:?}");
}

#[tokio::test]
async fn checkpoint_without_manifest_is_unlisted_and_swept() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    assert!(matches!(repository.latest(JOB).await, Err(Error::Missing(_))));
    let complete = checkpoint(&repository, 1, &[], 40).await;
    let name = CheckpointName::at(2, 0);
    let file = write(ShardId(0), &pieces(ShardId(0), Lsn(0), 40));
    repository.create_file(JOB, &name, ShardId(0), 1, file).await.unwrap();
    assert_eq!(repository.list(JOB).await.unwrap().len(), 1);
    assert_eq!(repository.names(JOB).await.unwrap().len(), 2);
    let needed = repository.delete_all(JOB, std::slice::from_ref(&name)).await.unwrap();
    assert_eq!(needed, []);
    // A slow server writes its file after the deletion.
    let file = write(ShardId(0), &pieces(ShardId(0), Lsn(0), 40));
    repository.create_file(JOB, &name, ShardId(0), 2, file).await.unwrap();
    assert_eq!(repository.list(JOB).await.unwrap().len(), 1);
    repository.sweep(JOB, &CheckpointName::at(3, 0), &[]).await.unwrap();
    assert_eq!(repository.names(JOB).await.unwrap(), std::slice::from_ref(&complete.checkpoint));
    assert_eq!(repository.jobs().await.unwrap(), [JOB]);
    // A checkpoint can be aborted just before its manifest is written; it is then deleted too.
    repository.delete_all(JOB, std::slice::from_ref(&complete.checkpoint)).await.unwrap();
    assert_eq!(repository.list(JOB).await.unwrap().len(), 0);
}

#[tokio::test]
async fn staging_files_of_a_killed_writer_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let complete = checkpoint(&repository, 2, &[], 40).await;
    let [alone, marked] = [1, 3].map(|at| CheckpointName::at(at, 0));
    for name in [&alone, &marked, &complete.checkpoint] {
        let dir = dir.path().join(JOB).join(name.as_str());
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("shard-00000.e1.n1.a1.safetensors#1"), "half").unwrap();
    }
    let deleted = [marked.clone(), complete.checkpoint];
    assert_eq!(repository.delete_all(JOB, &deleted).await.unwrap(), []);
    for name in &deleted {
        let left = fs::read_dir(dir.path().join(JOB).join(name.as_str())).unwrap();
        let left: Vec<_> = left.map(|file| file.unwrap().file_name()).collect();
        assert_eq!(left, ["deleted"]);
    }
    repository.sweep(JOB, &CheckpointName::at(9, 0), &[]).await.unwrap();
    assert!(repository.names(JOB).await.unwrap().is_empty());
}

#[tokio::test]
async fn foreign_files_survive_every_deletion() {
    let dir = tempfile::tempdir().unwrap();
    crate::support::check_foreign_files_survive(&Repository::new(store_in(dir.path()))).await;
}

#[tokio::test]
async fn foreign_files_that_resemble_staging_files_survive() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let name = checkpoint(&repository, 1, &[], 40).await.checkpoint;
    let folder = dir.path().join(JOB).join(name.as_str());
    let files = ["notes#1", "#notes.txt#", "manifest.json#old"].map(|file| folder.join(file));
    files.iter().for_each(|file| fs::write(file, "mine").unwrap());
    repository.delete(JOB, &name).await.unwrap();
    repository.sweep(JOB, &CheckpointName::at(9, 0), &[]).await.unwrap();
    assert!(files.iter().all(|file| file.exists()));
    assert_eq!(fs::read_dir(folder).unwrap().count(), files.len());
}

#[tokio::test]
async fn sweep_finds_leftovers_among_many_kept_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    // The job was restored from the first checkpoint; the second was deleted.
    let names: Vec<_> = (1..200).map(|at| CheckpointName::at(at, 0)).collect();
    for (at, name) in names.iter().enumerate() {
        let dir = dir.path().join(JOB).join(name.as_str());
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(if at == 1 { "deleted" } else { "manifest.json" }), "{}").unwrap();
    }
    let kept = [&names[..1], &names[2..]].concat();
    repository.sweep(JOB, &CheckpointName::at(999, 0), &kept).await.unwrap();
    assert_eq!(repository.names(JOB).await.unwrap(), kept);
}

#[tokio::test]
async fn base_deletion_and_incremental_write_detect_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let full = checkpoint(&repository, 1, &[], 400).await;
    let one = checkpoint(&repository, 2, &[&full], 30).await;
    // The deletion first listed before the incremental checkpoint existed, and lists again after
    // marking.
    let base = std::slice::from_ref(&full.checkpoint);
    let needed = repository.delete_all(JOB, base).await.unwrap();
    assert_eq!(needed, [(full.checkpoint.clone(), one.checkpoint.clone())]);
    repository.verify(one.clone(), |_, _| {}).await.expect("the base is retained");

    // The writer first checked before the marker existed, and checks again after writing its
    // manifest. Another deletion may have listed before either incremental checkpoint existed,
    // and will proceed.
    let two = Manifest {
        checkpoint: CheckpointName::at(3, 0),
        chain: vec![full.checkpoint.clone()],
        ..one.clone()
    };
    let late = repository.create_manifest(&two).await;
    assert!(
        matches!(&late, Err(Error::Missing(base)) if base.contains(full.checkpoint.as_str())),
        "{late:?}"
    );
    let listed = repository.list(JOB).await.unwrap();
    assert_eq!(
        listed.len(),
        1,
        "an incremental checkpoint on a marked base is discarded: {listed:?}"
    );
}

#[tokio::test]
async fn marked_base_stays_readable_for_existing_dependents() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let full = checkpoint(&repository, 1, &[], 400).await;
    let one = checkpoint(&repository, 2, &[&full], 30).await;
    assert_eq!(repository.base(JOB, &one.checkpoint).await.unwrap().last(), Some(&one));
    let marker = format!("{JOB}/{}/deleted", full.checkpoint);
    repository.store().create(&marker, 0, std::io::empty()).await.unwrap();
    repository.sweep(JOB, &CheckpointName::at(9, 0), &[]).await.unwrap();
    repository.verify(one.clone(), |_, _| {}).await.expect("no file was deleted");
    let base = repository.base(JOB, &one.checkpoint).await;
    assert!(
        matches!(base, Err(Error::Missing(_))),
        "a marked base accepts no new dependents: {base:?}"
    );
    repository.delete(JOB, &one.checkpoint).await.unwrap();
    repository.sweep(JOB, &CheckpointName::at(9, 0), &[]).await.unwrap();
    assert!(repository.names(JOB).await.unwrap().is_empty());
}

#[tokio::test]
async fn create_manifest_checks_markers_if_manifest_exists() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let full = checkpoint(&repository, 1, &[], 400).await;
    let one = checkpoint(&repository, 2, &[&full], 30).await;
    let existing = repository.create_manifest(&one).await;
    assert!(matches!(existing, Err(Error::Exists(_))), "{existing:?}");
    // The base was marked before the manifest was written, and the writer crashed before checking.
    let marker = format!("{JOB}/{}/deleted", full.checkpoint);
    repository.store().create(&marker, 0, std::io::empty()).await.unwrap();
    let again = repository.create_manifest(&one).await;
    assert!(matches!(again, Err(Error::Missing(_))), "{again:?}");
    repository
        .manifest(JOB, &one.checkpoint)
        .await
        .expect("another writer's manifest is left in place");
}

#[test]
fn invalid_store_uri_is_rejected() {
    for uri in ["/tmp/x", "file://x", "ftp://b/c", "s3://", "file:///not/there/at/all"] {
        assert!(Store::open(uri, Access::Read).is_err(), "{uri}");
    }
}

struct Broken;

impl std::io::Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        Err(std::io::Error::other("read failed"))
    }
}

#[tokio::test]
async fn export_does_not_allocate_sizes_claimed_by_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let mut manifest = checkpoint(&repository, 1, &[], 40).await;
    let bytes = dense_file(&repository, &[manifest.clone()].into()).await.unwrap();
    let head = u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
    assert_eq!(bytes.len() - 8 - head, 3 * 7 * 4, "all blocks are exported");
    // Add 1,000 variables of the maximum size, as if they had been defined after the snapshots.
    let huge =
        Shape::Dense(DenseSpec { shape: vec![1 << 32], block_floats: 1 << 20, striped: false });
    for id in 4..1004 {
        let name = format!("huge-{id}");
        let spec = VariableSpec { name, shape: huge.clone(), ..manifest.variables[1].spec.clone() };
        manifest.variables.push(Variable { id: VariableId(id), spec, history: Default::default() });
    }
    let rejected = dense_file(&repository, &[manifest].into()).await;
    assert!(rejected.unwrap_err().to_string().contains("huge-4"));
}

#[tokio::test]
async fn chain_yields_the_newest_version_of_each_row() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let mut chain = vec![checkpoint(&repository, 1, &[], 300).await];
    let mut expected = BTreeMap::new();
    for (version, rows) in [(1, 300), (2, 400), (3, 20)] {
        let mut manifest =
            Manifest { checkpoint: CheckpointName::at(version, 1), ..chain[0].clone() };
        for (shard, entry) in (0..).map(ShardId).zip(&mut manifest.files) {
            let mut pieces = pieces(shard, chain.last().unwrap().files[0].lsn, rows);
            for piece in &mut pieces {
                let Chunk::Rows(rows) = piece else { continue };
                let value = (version as f32).to_le_bytes();
                rows.floats = value.repeat(rows.floats.len() / 4).into();
                for key in rows.keys.as_chunks().0.iter().filter(|_| rows.variable == 1) {
                    expected.insert(u64::from_le_bytes(*key), value.repeat(crate::support::DIM));
                }
            }
            let file = write(shard, &pieces);
            *entry =
                repository.create_file(JOB, &manifest.checkpoint, shard, 1, file).await.unwrap();
        }
        chain.push(manifest);
    }
    let all = weights(&repository, &chain).await.unwrap().into_iter();
    let table = all.filter_map(|((variable, key), row)| (variable == 1).then_some((key, row)));
    assert!(expected.len() == 800 && table.eq(expected));
}

#[tokio::test]
async fn checkpoint_that_may_be_aborted_does_not_count_as_retained() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(dir.path()));
    let mut names = Vec::new();
    for number in 1..=4 {
        names.push(checkpoint(&repository, number, &[], 4).await.checkpoint);
    }
    let plan = repository.plan_retention(JOB, 2, &[], Some(&names[2])).await.unwrap();
    assert_eq!(plan.kept, names[1..]);
}

#[tokio::test]
async fn reference_keeps_a_chain_until_it_is_released() {
    let directory = tempfile::tempdir().unwrap();
    let repository = Repository::new(store_in(directory.path()));
    let full = checkpoint(&repository, 1, &[], 40).await;
    let read = checkpoint(&repository, 2, &[&full], 4).await;
    let latest = checkpoint(&repository, 3, &[], 40).await.checkpoint;
    let reference = repository.protect(&read).await.unwrap();
    assert_eq!(repository.prune(JOB, 1, &[]).await.unwrap().deleted, []);
    assert!(matches!(
        repository.delete(JOB, &read.checkpoint).await,
        Err(Error::Referenced { .. })
    ));

    // This deletion was decided before the reference existed.
    repository.delete_all(JOB, &[read.checkpoint.clone(), full.checkpoint]).await.unwrap();
    repository.sweep(JOB, &latest, &[]).await.unwrap();
    repository.verify(read.clone(), |_, _| {}).await.unwrap();
    assert!(matches!(repository.protect(&read).await, Err(Error::Missing(_))));

    reference.release().await;
    let expired = format!("{JOB}/downpour-reference-{}.1", read.checkpoint);
    repository.store().create(&expired, 0, std::io::empty()).await.unwrap();
    repository.sweep(JOB, &latest, &[]).await.unwrap();
    assert_eq!(repository.names(JOB).await.unwrap(), [latest]);
    assert!(!repository.store().exists(&expired).await.unwrap());
}
