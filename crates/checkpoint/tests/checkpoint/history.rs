//! Tests of ownership records, and of the current model that follows from them.

use downpour_checkpoint::Error;
use downpour_checkpoint::channel::{Channel, Choice, LIVE};
use downpour_checkpoint::history::History;
use downpour_checkpoint::manifest::{DESCRIPTION_PROPERTY, Manifest};
use downpour_checkpoint::name::{CheckpointName, MANIFEST};
use downpour_checkpoint::ownership::{Ownership, Takeover, Writer};
use downpour_checkpoint::repository::Repository;
use downpour_core::protocol::claims::{Claim, Work};
use tempfile::TempDir;

use crate::support::{JOB, checkpoint, store_in};

const WRITER: Writer = Writer { cluster: 1, job: 1 };

struct Location {
    directory: TempDir,
    repository: Repository,
}

fn name(number: u64) -> CheckpointName {
    CheckpointName::at(number, 0)
}

impl Location {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        Self { repository: Repository::new(store_in(directory.path())), directory }
    }

    async fn ownership(&self, life: &str, takeover: Takeover) -> Ownership {
        let previous = self.repository.newest_ownership(JOB).await.unwrap();
        self.repository.take_over(JOB, previous.as_ref(), (WRITER, life), &takeover).await.unwrap()
    }

    async fn save(&self, ownership: &Ownership, numbers: &[u64]) {
        for &number in numbers {
            let saved = checkpoint(&self.repository, number, &[], 1).await;
            let saved =
                Manifest { life: ownership.life.clone(), writer_epoch: ownership.epoch, ..saved };
            self.overwrite(number, &saved.to_json());
        }
    }

    /// Saves checkpoints of a built-in model, and sets `live` as a coordinator does.
    async fn save_with_network(&self, ownership: &Ownership, numbers: &[u64]) {
        for &number in numbers {
            self.save(ownership, &[number]).await;
            let mut saved = self.repository.manifest(JOB, &name(number)).await.unwrap();
            let description = r#"{"encoding":2,"model":"deepfm","options":{}}"#;
            saved.properties.insert(DESCRIPTION_PROPERTY.into(), description.into());
            self.overwrite(number, &saved.to_json());
            self.repository.initialize_live(JOB).await.unwrap();
        }
    }

    async fn live(&self) -> Option<String> {
        self.repository.choice(JOB, LIVE).await.unwrap().map(|choice| choice.life)
    }

    fn overwrite(&self, number: u64, manifest: &[u8]) {
        let object = self.repository.object(JOB, &name(number), MANIFEST).unwrap();
        std::fs::write(self.directory.path().join(object), manifest).unwrap();
    }

    async fn history(&self, known: Option<u64>) -> Vec<u64> {
        let ownership = self.repository.newest_ownership(JOB).await.unwrap();
        let history = History::new(&self.repository, JOB, ownership).await.unwrap();
        let mut history = history.since(known.map(name));
        let mut numbers = Vec::new();
        while let Some((name, _)) = history.next().await.unwrap() {
            numbers.extend(name.unix_ms());
        }
        numbers
    }
}

#[tokio::test]
async fn only_one_of_two_writers_gets_an_epoch() {
    let location = Location::new();
    let first = location.ownership("a", Takeover::FreshStart).await;
    let second = location.repository.take_over(JOB, None, (WRITER, "b"), &Takeover::Save).await;
    assert!(matches!(second, Err(Error::Exists(_))), "{second:?}");
    assert_eq!(location.repository.newest_ownership(JOB).await.unwrap(), Some(first));
}

#[tokio::test]
async fn history_skips_abandoned_and_late_checkpoints() {
    let location = Location::new();
    let old = location.ownership("a", Takeover::FreshStart).await;
    location.save(&old, &[1, 2, 3]).await;
    let new = location.ownership("a", Takeover::Restore(name(2))).await;
    assert_eq!(new.names_from_ms, 4);
    location.save(&old, &[9]).await;
    assert_eq!(location.history(None).await, [2, 1]);
    assert_eq!(location.history(Some(3)).await, [2, 1], "a follower goes back");
    assert!(location.history(Some(2)).await.is_empty());
    let pruned = location.repository.prune(JOB, 1, &[]).await.unwrap();
    assert!(pruned.kept.contains(&name(2)));
    location.save(&new, &[4]).await;
    assert_eq!(location.history(None).await, [4, 2]);
}

#[tokio::test]
async fn earlier_life_is_kept_but_is_no_fallback() {
    let location = Location::new();
    let old = location.ownership("a", Takeover::FreshStart).await;
    location.save(&old, &[1, 2]).await;
    let new = location.ownership("b", Takeover::FreshStart).await;
    assert_eq!(location.history(None).await, [2, 1], "a warm start may still read them");
    location.save(&new, &[3, 4]).await;
    let plan = location.repository.plan_retention(JOB, 1, &[], Some(&name(4))).await.unwrap();
    assert_eq!(plan.kept, [1, 2, 4].map(name));
    location.overwrite(3, b"{}");
    location.overwrite(4, b"{}");
    let error = location.repository.latest(JOB).await.unwrap_err();
    assert!(error.to_string().contains("all are damaged"), "{error}");
}

#[tokio::test]
async fn retention_counts_only_whole_models_of_the_history() {
    let location = Location::new();
    let old = location.ownership("a", Takeover::Save).await;
    location.save(&old, &[1, 2, 3]).await;
    let new = location.ownership("a", Takeover::Restore(name(2))).await;
    location.save(&new, &[4, 5]).await;
    let mut unfinished = location.repository.manifest(JOB, &name(5)).await.unwrap();
    let import = (Work::Import("t".into()), Claim::new(1, String::new()));
    unfinished.claims = [import].into_iter().collect();
    location.overwrite(5, &unfinished.to_json());
    let plan = location.repository.plan_retention(JOB, 2, &[], Some(&name(5))).await.unwrap();
    assert_eq!(plan.kept, [2, 4, 5].map(name));
}

#[tokio::test]
async fn resume_ignores_checkpoints_only_after_a_fresh_start() {
    let location = Location::new();
    let resume = async || location.repository.resume_point(JOB).await;
    let old = location.ownership("a", Takeover::Save).await;
    assert!(matches!(resume().await, Err(Error::Missing(_))));
    location.save(&old, &[1, 2]).await;
    location.ownership("b", Takeover::Save).await;
    assert_eq!(resume().await.unwrap(), name(2));
    location.ownership("a", Takeover::Restore(name(1))).await;
    location.repository.delete(JOB, &name(1)).await.unwrap();
    assert!(resume().await.unwrap_err().to_string().contains("choose one"));
    location.ownership("c", Takeover::FreshStart).await;
    assert!(matches!(resume().await, Err(Error::Missing(_))));
}

#[tokio::test]
async fn first_checkpoint_sets_live_for_good() {
    let location = Location::new();
    location.ownership("a", Takeover::FreshStart).await;
    location.repository.initialize_live(JOB).await.unwrap();
    assert_eq!(location.live().await, None);
    for (life, number) in [("b", 2), ("c", 3)] {
        let ownership = location.ownership(life, Takeover::FreshStart).await;
        location.save_with_network(&ownership, &[number]).await;
        assert_eq!(location.live().await.as_deref(), Some("b"));
    }
    let file = location.directory.path().join(JOB).join("downpour-channel-live.0000000001.json");
    std::fs::remove_file(file).unwrap();
    location.repository.initialize_live(JOB).await.unwrap();
    assert_eq!(location.live().await.as_deref(), Some("b"), "a lost file releases nothing");
}

#[tokio::test]
async fn deletion_spares_what_a_starting_server_needs() {
    let location = Location::new();
    let repository = &location.repository;
    let old = location.ownership("a", Takeover::FreshStart).await;
    location.save_with_network(&old, &[1, 2]).await;
    location.save(&old, &[3, 4]).await;
    let plan = repository.plan_retention(JOB, 1, &[], Some(&name(4))).await.unwrap();
    assert_eq!(plan.kept, [2, 4].map(name), "2 is the last one with a network");
    let new = location.ownership("b", Takeover::FreshStart).await;
    location.save_with_network(&new, &[5, 6]).await;
    assert_eq!(repository.prune(JOB, 1, &[]).await.unwrap().kept, [2, 4, 6].map(name));
    let refused = repository.delete(JOB, &name(2)).await;
    assert!(matches!(refused, Err(Error::Served { .. })), "{refused:?}");
}

#[tokio::test]
async fn pin_stops_a_deletion_that_was_planned_before_it() {
    let location = Location::new();
    let repository = &location.repository;
    let ownership = location.ownership("a", Takeover::FreshStart).await;
    location.save_with_network(&ownership, &[1, 2]).await;
    let pinned = Some(name(1).to_string());
    let choice = Choice { life: "a".into(), pinned, previous_life: None };
    repository.set_channel(JOB, "canary", &Channel { revision: 1, choice }).await.unwrap();
    repository.delete_all(JOB, &[name(1)]).await.unwrap();
    repository.manifest(JOB, &name(1)).await.unwrap();
}

#[tokio::test]
async fn amendment_has_the_weights_and_outlives_a_late_save() {
    let location = Location::new();
    let repository = &location.repository;
    let old = location.ownership("a", Takeover::FreshStart).await;
    location.save(&old, &[1, 2]).await;
    let refuse = |_: &mut Manifest| Err(Error::Missing("stream".into()));
    repository.amend(JOB, None, 5, refuse).await.unwrap_err();
    assert_eq!(repository.newest_ownership(JOB).await.unwrap().as_ref(), Some(&old));

    let change = |manifest: &mut Manifest| {
        manifest.properties.insert("changed".into(), "yes".into());
        Ok::<_, Error>(())
    };
    let amended = repository.amend(JOB, None, 5, change).await.unwrap();
    location.save(&old, &[9]).await;
    let latest = repository.latest(JOB).await.unwrap().manifest;
    assert_eq!((&latest.checkpoint, &latest.chain), (&amended, &vec![name(2)]));
    assert!(latest.properties.contains_key("changed"));
    repository.verify(latest, |_, _| ()).await.unwrap();

    // The clock of this machine is behind that of the late writer.
    repository.amend(JOB, Some(&name(1)), 6, change).await.unwrap();
    assert_eq!(location.history(None).await, [10, 1]);
}
