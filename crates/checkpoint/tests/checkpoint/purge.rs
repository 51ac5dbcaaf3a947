//! Tests of the removal of the checkpoints that have certain keys.

use std::time::Duration;

use downpour_checkpoint::channel::{Channel, Choice};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::{CheckpointName, MANIFEST};
use downpour_checkpoint::purge::{Kept, Purge, PurgePlan};
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::requested::AUTOMATIC_PROPERTY;
use downpour_core::id::{Lsn, ShardId};
use tempfile::TempDir;

use crate::support::{JOB, checkpoint, pieces, store_in, write};

const TABLE: &str = "data.0";
/// The fixtures have multiples of 3 as keys. Those with `MANY` rows have this one.
const KEY: u64 = 3 * 30;
const MANY: u64 = 40;
const FEW: u64 = 2;

fn name(number: u64) -> CheckpointName {
    CheckpointName::at(number, 0)
}

struct Location {
    directory: TempDir,
    repository: Repository,
}

impl Location {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        Self { repository: Repository::new(store_in(directory.path())), directory }
    }

    async fn save_automatically(&self, number: u64, chain: &[&Manifest], rows: u64) -> Manifest {
        let mut saved = checkpoint(&self.repository, number, chain, rows).await;
        saved.properties.insert(AUTOMATIC_PROPERTY.into(), name(number).to_string());
        let object = self.repository.object(JOB, &name(number), MANIFEST).unwrap();
        std::fs::write(self.directory.path().join(object), saved.to_json()).unwrap();
        saved
    }

    async fn purge(&self, table: &str, full: u64) -> PurgePlan {
        Purge::new(&self.repository, JOB, table, &[1, KEY]).run(&name(full)).await.unwrap()
    }

    async fn files(&self, number: u64) -> usize {
        let directory = format!("{JOB}/{}", name(number));
        let files = self.repository.store().list_sizes(&directory).await.unwrap();
        files.keys().filter(|file| file.starts_with("shard-")).count()
    }

    async fn listed(&self) -> Vec<CheckpointName> {
        self.repository.list(JOB).await.unwrap().into_iter().map(|(name, _)| name).collect()
    }
}

#[tokio::test]
async fn purge_removes_only_checkpoints_that_have_a_key() {
    let location = Location::new();
    let first = location.save_automatically(1, &[], FEW).await;
    let second = location.save_automatically(2, &[&first], MANY).await;
    location.save_automatically(3, &[&first, &second], FEW).await;
    location.save_automatically(4, &[], MANY).await;
    location.save_automatically(5, &[], FEW).await;
    assert_eq!(location.purge("other", 5).await, PurgePlan::default());

    let expected = PurgePlan { removed: [2, 3, 4].map(name).into(), ..PurgePlan::default() };
    let mut purge = Purge::new(&location.repository, JOB, TABLE, &[KEY]);
    assert_eq!(purge.preview().await.unwrap(), expected);
    assert!(purge.run(&name(6)).await.is_err(), "the location lacks the full checkpoint");
    assert_eq!(location.listed().await.len(), 5);
    assert_eq!(location.purge(TABLE, 5).await, expected);
    assert_eq!(location.listed().await, [1, 5].map(name));
    assert_eq!(location.files(2).await, 0);
    assert_eq!(location.purge(TABLE, 5).await, PurgePlan::default());
}

#[tokio::test]
async fn purge_keeps_what_is_named_and_its_bases() {
    let location = Location::new();
    let repository = &location.repository;
    let first = location.save_automatically(1, &[], MANY).await;
    checkpoint(repository, 2, &[&first], FEW).await;
    for number in 3..=5 {
        location.save_automatically(number, &[], MANY).await;
    }
    location.save_automatically(6, &[], FEW).await;
    location.save_automatically(7, &[], MANY).await;
    let pinned = Some(name(3).to_string());
    let choice = Choice { life: String::new(), pinned, previous_life: None };
    repository.set_channel(JOB, "canary", &Channel { revision: 1, choice }).await.unwrap();
    repository.keep(JOB, &name(4), Duration::from_hours(1)).await.unwrap();

    let PurgePlan { removed, mut kept } = location.purge(TABLE, 6).await;
    assert_eq!(removed, [name(5)]);
    assert!(matches!(kept.remove(&name(4)), Some(Kept::Referenced(_))));
    let reasons = [
        (name(1), Kept::Base(name(2))),
        (name(2), Kept::Requested),
        (name(3), Kept::Served("canary".into())),
        (name(7), Kept::Recent),
    ];
    assert_eq!(kept, reasons.into());
    assert_eq!(location.listed().await, [1, 2, 3, 4, 6, 7].map(name));
}

#[tokio::test]
async fn purge_takes_aborted_checkpoints_and_unlisted_files() {
    let location = Location::new();
    location.save_automatically(2, &[], FEW).await;
    for number in 1..=3 {
        let file = write(ShardId(0), &pieces(ShardId(0), Lsn::ZERO, MANY));
        location.repository.create_file(JOB, &name(number), ShardId(0), 2, file).await.unwrap();
    }
    let plan = location.purge(TABLE, 2).await;
    assert_eq!(plan, PurgePlan { removed: vec![name(1)], ..PurgePlan::default() });
    assert_eq!(location.files(1).await, 0);
    assert_eq!(location.files(2).await, 2, "the manifest lists one for each shard");
    assert_eq!(location.files(3).await, 1, "a later checkpoint may be in progress");
}
