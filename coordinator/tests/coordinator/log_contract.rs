//! A contract test suite for every `Disk` implementation under the Raft log.

use std::collections::BTreeMap;
use std::path::Path;

use downpour_coordinator::raft::log::{Admission, Disk, Error, Identity, Log};
use downpour_coordinator::raft::mem_disk::{MemDisk, StableStorage};
use downpour_coordinator::raft::sled_disk::SledDisk;
use proptest::prelude::*;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, Storage};

fn identity() -> Identity {
    Identity { cluster: "test".into(), member: 1, voters: vec![1, 2, 3] }
}

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    Entry { index, term, data: vec![index as u8; bytes].into(), ..Entry::default() }
}

fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    indexes.map(|index| entry(index, term, 100)).collect()
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit, ..HardState::default() }
}

fn snapshot(index: u64, term: u64, data: &[u8]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.set_data(data.to_vec().into());
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (index, term);
    metadata.set_conf_state(ConfState::from((vec![1, 2, 3], vec![])));
    snapshot
}

fn all<D: Disk>(log: &Log<D>) -> Vec<Entry> {
    let first = log.first_index().unwrap();
    let last = log.last_index().unwrap();
    if first > last {
        return Vec::new();
    }
    log.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap()
}

/// Storage that can be reopened after the process that used it has exited.
trait Backend {
    type Disk: Disk;
    fn disk(&self) -> Self::Disk;

    fn open(&self) -> Log<Self::Disk> {
        Log::open(self.disk(), &identity(), Admission::default()).unwrap()
    }
}

impl Backend for StableStorage {
    type Disk = MemDisk;

    fn disk(&self) -> MemDisk {
        MemDisk::new(self)
    }
}

impl Backend for tempfile::TempDir {
    type Disk = SledDisk;

    fn disk(&self) -> SledDisk {
        SledDisk::open(self.path()).unwrap()
    }
}

fn check_appends_survive_a_crash(backend: &impl Backend) {
    let mut log = backend.open();
    assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (1, 0));
    assert_eq!(log.initial_state().unwrap().conf_state.voters, [1, 2, 3]);
    log.persist(&entries(1..=5, 1), Some(&hard_state(1, 2, 0)), true).unwrap();
    log.persist(&entries(6..=9, 2), Some(&hard_state(2, 3, 4)), true).unwrap();
    let written = all(&log);
    assert_eq!(written.len(), 9);
    drop(log);
    let log = backend.open();
    assert_eq!(all(&log), written);
    assert_eq!(log.initial_state().unwrap().hard_state, hard_state(2, 3, 4));
    assert_eq!((log.term(5).unwrap(), log.term(6).unwrap()), (1, 2));
    assert!(log.term(10).is_err());
}

fn check_overwritten_tail(backend: &impl Backend) {
    let mut log = backend.open();
    log.persist(&entries(1..=9, 1), None, true).unwrap();
    log.persist(&[entry(4, 2, 200_000)], None, true).unwrap();
    log.persist(&entries(4..=5, 3), None, true).unwrap();
    let expected: Vec<Entry> = [entries(1..=3, 1), entries(4..=5, 3)].concat();
    assert_eq!(all(&log), expected);
    drop(log);
    assert_eq!(all(&backend.open()), expected);
}

fn check_compaction(backend: &impl Backend) {
    let mut log = backend.open();
    log.persist(&entries(1..=20, 1), Some(&hard_state(1, 1, 20)), true).unwrap();
    assert!(log.snapshot(1, 2).is_err(), "there is no snapshot yet");
    log.compact(15, b"state at 15".to_vec(), 5).unwrap();
    let check = |log: &Log<_>| {
        assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (11, 20));
        assert_eq!(log.term(10).unwrap(), 1, "the entry before the first keeps its term");
        assert!(log.term(9).is_err());
        let snapshot = log.snapshot(15, 2).unwrap();
        assert_eq!(&snapshot.data[..], b"state at 15");
        assert_eq!(snapshot.get_metadata().get_conf_state().voters, [1, 2, 3]);
        assert!(log.snapshot(16, 2).is_err(), "the snapshot is too old");
    };
    check(&log);
    drop(log);
    let mut log = backend.open();
    check(&log);
    log.compact(20, b"state at 20".to_vec(), 0).unwrap();
    drop(log);
    let log = backend.open();
    assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (21, 20));
    assert_eq!(&log.snapshot(20, 2).unwrap().data[..], b"state at 20");
}

fn check_snapshot_install(backend: &impl Backend) {
    let mut log = backend.open();
    log.persist(&entries(1..=4, 1), Some(&hard_state(1, 1, 2)), true).unwrap();
    log.install(&snapshot(50, 7, b"all of it"), Some(&hard_state(8, 3, 2))).unwrap();
    log.persist(&entries(51..=52, 8), None, true).unwrap();
    drop(log);
    let log = backend.open();
    assert_eq!(all(&log), entries(51..=52, 8));
    assert_eq!(log.term(50).unwrap(), 7);
    assert_eq!(log.initial_state().unwrap().hard_state, hard_state(8, 3, 50));
    assert_eq!(&log.snapshot(50, 2).unwrap().data[..], b"all of it");
}

fn check_identity(backend: &impl Backend) {
    drop(backend.open());
    let others = [
        Identity { cluster: "other".into(), ..identity() },
        Identity { member: 2, ..identity() },
        Identity { voters: vec![1], ..identity() },
    ];
    for other in others {
        let error = Log::open(backend.disk(), &other, Admission::default())
            .err()
            .expect("the identity is rejected");
        assert!(matches!(error, Error::IdentityMismatch { .. }), "{error}");
        assert!(error.to_string().contains("cluster \"test\""), "{error}");
    }
}

#[test]
fn disks_keep_appended_entries() {
    check_appends_survive_a_crash(&StableStorage::default());
    check_appends_survive_a_crash(&tempfile::tempdir().unwrap());
}

#[test]
fn disks_drop_an_overwritten_tail() {
    check_overwritten_tail(&StableStorage::default());
    check_overwritten_tail(&tempfile::tempdir().unwrap());
}

#[test]
fn disks_compact() {
    check_compaction(&StableStorage::default());
    check_compaction(&tempfile::tempdir().unwrap());
}

#[test]
fn disks_install_snapshots() {
    check_snapshot_install(&StableStorage::default());
    check_snapshot_install(&tempfile::tempdir().unwrap());
}

#[test]
fn disks_reject_another_identity() {
    check_identity(&StableStorage::default());
    check_identity(&tempfile::tempdir().unwrap());
}

#[test]
fn crash_loses_only_unsynced_writes() {
    let storage = StableStorage::default();
    let mut log = storage.open();
    log.persist(&entries(1..=3, 1), Some(&hard_state(1, 1, 0)), true).unwrap();
    log.set_commit(3).unwrap();
    drop(log);
    let log = storage.open();
    assert_eq!(all(&log), entries(1..=3, 1));
    assert_eq!(log.initial_state().unwrap().hard_state.commit, 0);
}

#[test]
fn large_entries_create_no_blob_files() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = directory.open();
    let written: Vec<Entry> =
        (1..=40).map(|index| entry(index, 1, 40_000 * (index as usize % 8))).collect();
    for entry in &written {
        log.persist(std::slice::from_ref(entry), None, true).unwrap();
    }
    log.compact(30, vec![7; 3 << 20], 20).unwrap();
    drop(log);
    let log = directory.open();
    assert_eq!(all(&log), written[10..]);
    assert_eq!(log.snapshot(30, 1).unwrap().data.len(), 3 << 20);
    let blobs = std::fs::read_dir(directory.path().join("log/blobs")).unwrap();
    assert_eq!(blobs.count(), 0, "blob files are never synced");
}

#[test]
fn only_the_newest_snapshot_is_kept() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = directory.open();
    log.persist(&entries(1..=9, 1), None, true).unwrap();
    for index in [3, 6, 9] {
        log.compact(index, vec![index as u8], 0).unwrap();
    }
    let names = std::fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap().file_name());
    let snapshots = names.filter(|name| name.to_string_lossy().starts_with("snapshot-"));
    assert_eq!(snapshots.count(), 1);
}

#[test]
fn directory_in_use_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let _log = directory.open();
    let error = SledDisk::open(directory.path()).unwrap_err();
    assert!(error.to_string().contains("another process is using it"), "{error}");
}

/// Corrupts one byte of a record.
fn damage(directory: &Path, key: &[u8]) {
    let config = sled::Config::new().path(directory.join("log")).segment_size(1 << 20);
    // Retry, because sled's threads release its lock shortly after the owner is dropped.
    let db = std::iter::repeat_with(|| config.open()).take(1_000_000).find_map(Result::ok).unwrap();
    let mut value = db.get(key).unwrap().expect("the record exists").to_vec();
    *value.last_mut().unwrap() ^= 1;
    db.insert(key, value).unwrap();
    db.flush().unwrap();
}

#[test]
fn corrupt_record_is_rejected_by_name() {
    let entry_key = [b"l".as_slice(), &7u64.to_be_bytes(), &0u16.to_be_bytes()].concat();
    let records: [(&[u8], &str); 4] = [
        (&entry_key, "entry 7"),
        (b"h", "the hard state"),
        (b"s", "the snapshot's record"),
        (b"i", "the identity"),
    ];
    for (key, name) in records {
        let directory = tempfile::tempdir().unwrap();
        let mut log = directory.open();
        log.persist(&entries(1..=9, 1), Some(&hard_state(1, 1, 1)), true).unwrap();
        log.compact(2, b"state".to_vec(), 0).unwrap();
        drop(log);
        damage(directory.path(), key);
        let error = Log::open(directory.disk(), &identity(), Admission::default())
            .expect_err("the corrupt record is rejected");
        assert!(matches!(error, Error::Corrupted { .. }), "{error}");
        assert!(error.to_string().starts_with(name), "{error}");
    }
}

#[test]
fn corrupt_snapshot_is_rejected_by_name() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = directory.open();
    log.persist(&entries(1..=9, 1), None, true).unwrap();
    log.compact(9, b"state".to_vec(), 0).unwrap();
    drop(log);
    let file = std::fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap().path());
    let snapshot = file.into_iter().find(|path| path.to_string_lossy().contains("snapshot-"));
    std::fs::write(snapshot.unwrap(), b"stale").unwrap();
    let error = Log::open(directory.disk(), &identity(), Admission::default())
        .expect_err("the corrupt snapshot is rejected");
    assert!(error.to_string().contains("checksum mismatch"), "{error}");
}

/// On its own, sled treats corrupt data as the end of its log and reports no error.
#[test]
fn flipped_bit_is_detected_or_harmless() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = directory.open();
    for index in 1..=20 {
        let hard_state = hard_state(1, 1, index - 1);
        log.persist(&[entry(index, 1, 300)], Some(&hard_state), true).unwrap();
    }
    let written = log.image().clone();
    drop(log);
    let mut rejected = 0;
    for file in ["log/db", "witness"] {
        let path = directory.path().join(file);
        let original = std::fs::read(&path).unwrap();
        let used: Vec<usize> = (0..original.len()).filter(|&at| original[at] != 0).collect();
        for at in used.iter().step_by(used.len() / 12 + 1).chain(used.last()) {
            let mut damaged = original.clone();
            damaged[*at] ^= 0x40;
            std::fs::write(&path, damaged).unwrap();
            let opened = SledDisk::open(directory.path())
                .and_then(|disk| Log::open(disk, &identity(), Admission::default()));
            match opened {
                Ok(log) => assert_eq!(*log.image(), written, "{file}, byte {at}"),
                Err(error) => {
                    assert!(error.to_string().contains("move this member's data"), "{error}");
                    rejected += 1;
                }
            }
            std::fs::write(&path, &original).unwrap();
        }
    }
    assert!(rejected > 10, "only {rejected} corruptions were detected");
}

#[test]
#[ignore = "slow"]
fn compacted_log_has_bounded_size() {
    const BATCH: u64 = 1000;
    const ENTRY_BYTES: u64 = 1000;
    const MAX_BYTES: u64 = 64 << 20;
    let directory = tempfile::tempdir().unwrap();
    let mut log = directory.open();
    for batch in 0..2 * MAX_BYTES / (BATCH * ENTRY_BYTES) {
        let first = batch * BATCH + 1;
        let last = (batch + 1) * BATCH;
        let entries: Vec<_> =
            (first..=last).map(|index| entry(index, 1, ENTRY_BYTES as usize)).collect();
        log.persist(&entries, None, true).unwrap();
        log.compact(last, vec![1; 20_000], BATCH).unwrap();
    }
    let bytes = std::fs::metadata(directory.path().join("log/db")).unwrap().len();
    assert!(bytes < MAX_BYTES, "{bytes} bytes");
}

#[derive(Clone, Debug)]
enum Step {
    /// Appends `count` entries with a higher term, starting `back` entries before the end.
    Append {
        back: u64,
        count: u64,
    },
    Compact {
        back: u64,
        keep: u64,
    },
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0u64..6, 1u64..6).prop_map(|(back, count)| Step::Append { back, count }),
        1 => (0u64..6, 0u64..6).prop_map(|(back, keep)| Step::Compact { back, keep }),
        1 => Just(Step::Reopen),
    ]
}

fn check_against_model(backend: &impl Backend, steps: &[Step]) {
    let mut model: BTreeMap<u64, Entry> = BTreeMap::new();
    let mut first = 1u64;
    let mut last = 0u64;
    let mut snapshot = 0u64;
    let mut log = Some(backend.open());
    for (term, step) in (1..).zip(steps) {
        match *step {
            Step::Append { back, count } => {
                let start = (last + 1).saturating_sub(back).max(first).max(snapshot + 1);
                let entries = entries(start..=start + count - 1, term);
                log.as_mut().unwrap().persist(&entries, None, true).unwrap();
                model.split_off(&start);
                model.extend(entries.into_iter().map(|entry| (entry.index, entry)));
                last = start + count - 1;
            }
            Step::Compact { back, keep } => {
                let index = last.saturating_sub(back);
                if index <= snapshot || index < first {
                    continue;
                }
                log.as_mut().unwrap().compact(index, vec![1], keep).unwrap();
                snapshot = index;
                first = first.max(index.saturating_sub(keep) + 1);
                model = model.split_off(&first);
            }
            Step::Reopen => {
                drop(log.take());
                log = Some(backend.open());
            }
        }
        let log = log.as_ref().unwrap();
        assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (first, last));
        assert_eq!(all(log), model.values().cloned().collect::<Vec<_>>());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn disks_match_a_model_under_random_operations(
        steps in prop::collection::vec(step(), 1..24),
    ) {
        check_against_model(&StableStorage::default(), &steps);
        check_against_model(&tempfile::tempdir().unwrap(), &steps);
    }
}
