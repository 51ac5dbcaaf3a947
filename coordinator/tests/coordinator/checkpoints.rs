//! Creating and restoring checkpoints while other processes modify the same store
//! (docs/internals/protocol.md 8.6).

use std::path::{Path, PathBuf};

use downpour_checkpoint::name::{CheckpointName, shard_object};
use downpour_core::id::{Lsn, ShardId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};
use downpour_proto::v1;
use tempfile::TempDir;
use tonic::{Code, Status};

use crate::support::{Group, eventually, get_cluster, unique};

const JOB: &str = "ctr";
/// The LSN at which the shard is saved.
const SAVED_LSN: Lsn = Lsn(1 << 40 | 1);
const ATTEMPT: u32 = 1;

/// A single coordinator, a job with one shard and one table, and a checkpoint store.
struct Fixture {
    group: Group,
    job: u64,
    store: TempDir,
}

impl Fixture {
    async fn new() -> Fixture {
        let calm = |config: &mut downpour_coordinator::Config| config.failure_timeout_ms = 600_000;
        let group = Group::start_with(1, calm).await;
        group.register("ps-0", "").await;
        let job = group.create_job(JOB, 1, 1).await.job;
        let opening = v1::OpenSessionRequest {
            job,
            name: "worker".into(),
            kind: v1::SessionKind::Worker.into(),
            request_id: unique(),
        };
        let session = group.client(1).open_session(opening).await.unwrap().into_inner().session;
        let table = VariableSpec {
            name: "items".into(),
            optimizer: OptimizerSpec::from(Sgd { learning_rate: 0.1 }),
            shape: Shape::Table(TableSpec::new(4, Init::Zeros, "g")),
        };
        let variables = vec![v1::VariableSpec::from(&table)];
        let request = v1::DefineVariablesRequest { job, session, variables };
        group.client(1).define_variables(request).await.unwrap();
        Fixture { group, job, store: tempfile::tempdir().unwrap() }
    }

    fn uri(&self) -> String {
        format!("file://{}", self.store.path().display())
    }

    fn dir(&self, checkpoint: &str) -> PathBuf {
        self.store.path().join(JOB).join(checkpoint)
    }

    async fn start(&self) -> v1::CreateCheckpointResponse {
        let request = v1::CreateCheckpointRequest {
            job: self.job,
            uri: self.uri(),
            incremental: true,
            request_id: unique(),
            barrier_timeout_ms: 0,
            is_automatic: true,
        };
        self.group.client(1).create_checkpoint(request).await.unwrap().into_inner()
    }

    /// Writes and reports the file of the only shard, and returns the checkpoint's outcome.
    async fn save_and_finish(&self, checkpoint: &str) -> v1::EndedCheckpoint {
        let file = shard_object(ShardId(0), SAVED_LSN, ATTEMPT);
        write(&self.dir(checkpoint), &file, "");
        self.report_and_finish(checkpoint).await
    }

    /// Reports the only shard as saved without writing a file, and returns the checkpoint's
    /// outcome.
    async fn report_and_finish(&self, checkpoint: &str) -> v1::EndedCheckpoint {
        let saved =
            v1::ShardSaved { epoch: 1, lsn: SAVED_LSN.0, attempt: ATTEMPT, ..Default::default() };
        let job = self.job;
        let saved = vec![saved];
        let report = v1::ReportSavedRequest { job, checkpoint: checkpoint.into(), saved };
        self.group.client(1).report_saved(report).await.unwrap();
        eventually("the checkpoint finishes", || async {
            let job = get_cluster(&self.group.client(1)).await?.jobs.remove(0);
            let v1::JobCheckpoints { complete, failed, .. } = job.checkpoints.unwrap_or_default();
            let mut ended = [complete, failed].into_iter().flatten();
            let ended = ended.find(|ended| ended.checkpoint == checkpoint);
            ended.ok_or_else(|| Status::unavailable("the checkpoint is in progress"))
        })
        .await
    }

    async fn take(&self) -> v1::CreateCheckpointResponse {
        let started = self.start().await;
        let ended = self.save_and_finish(&started.checkpoint).await;
        assert_eq!(ended.error, "");
        started
    }
}

fn write(dir: &Path, file: &str, text: &str) {
    std::fs::create_dir_all(dir).unwrap();
    std::fs::write(dir.join(file), text).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_invalid_manifest_fails_only_that_checkpoint() {
    let fixture = Fixture::new().await;
    for mark in [true, false] {
        let started = fixture.start().await.checkpoint;
        let dir = fixture.dir(&started);
        if mark {
            // The deleting process crashed after writing the marker and before removing the
            // manifest.
            write(&dir, "deleted", "");
        }
        write(&dir, "manifest.json", "{}");
        let ended = fixture.save_and_finish(&started).await;
        assert!(ended.error.contains(if mark { "deleted" } else { "damaged" }), "{ended:?}");
    }
    fixture.take().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_while_in_progress_fails_only_that_checkpoint() {
    let fixture = Fixture::new().await;
    let started = fixture.start().await.checkpoint;
    // The shard file was written, and then deleted with the checkpoint.
    write(&fixture.dir(&started), "deleted", "");
    let ended = fixture.report_and_finish(&started).await;
    assert!(ended.error.contains("deleted"), "{ended:?}");
    fixture.take().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leftovers_are_deleted_even_without_a_schedule() {
    let fixture = Fixture::new().await;
    let [aborted, killed] = [1, 2].map(|at| fixture.dir(CheckpointName::at(at, 0).as_str()));
    let file = shard_object(ShardId(0), Lsn(1 << 40 | 1), 1);
    write(&aborted, "deleted", "");
    write(&aborted, &file, "");
    // A partial file left by a server that was killed while writing.
    write(&killed, &format!("{file}#1"), "");
    fixture.take().await;
    eventually("the leftovers are deleted", || async {
        if aborted.exists() || killed.exists() {
            Err("a leftover directory remains")
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_is_full_after_its_base_was_deleted() {
    let fixture = Fixture::new().await;
    let full = fixture.take().await;
    let one = fixture.take().await;
    let two = fixture.take().await;
    assert_eq!([full.chain, one.chain, two.chain], [0, 1, 2]);
    write(&fixture.dir(&full.checkpoint), "deleted", "");
    let next = [fixture.take().await.chain, fixture.take().await.chain];
    assert_eq!(next, [0, 1], "a full checkpoint, then an incremental one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_fails_if_base_checkpoint_or_store_is_missing() {
    let fixture = Fixture::new().await;
    let restore = v1::RestoreJobRequest {
        uri: fixture.uri(),
        job: JOB.into(),
        name: "again".into(),
        ..Default::default()
    };
    let restored = || async {
        let restored = fixture.group.client(1).restore_job(restore.clone()).await;
        restored.map(|_| ()).map_err(|status| status.code())
    };
    assert_eq!(
        restored().await,
        Err(Code::NotFound),
        "an empty store lets the caller start from scratch"
    );
    let full = fixture.take().await;
    let _ = fixture.take().await;
    let manifest = fixture.dir(&full.checkpoint).join("manifest.json");
    let text = std::fs::read(&manifest).unwrap();
    std::fs::remove_file(&manifest).unwrap();
    assert_eq!(restored().await, Err(Code::FailedPrecondition));
    std::fs::write(&manifest, text).unwrap();
    // The store is unreachable from the leader, or has been replaced by an empty directory.
    let elsewhere = fixture.store.path().with_extension("elsewhere");
    std::fs::rename(fixture.store.path(), &elsewhere).unwrap();
    assert_eq!(restored().await, Err(Code::FailedPrecondition));
    std::fs::create_dir(fixture.store.path()).unwrap();
    assert_eq!(restored().await, Err(Code::FailedPrecondition));
    std::fs::remove_dir(fixture.store.path()).unwrap();
    std::fs::rename(&elsewhere, fixture.store.path()).unwrap();
    assert_eq!(restored().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_replaces_a_job_that_saves_while_files_are_checked() {
    let fixture = Fixture::new().await;
    let checkpoint = fixture.take().await.checkpoint;
    let mut client = fixture.group.client(1);
    let version = get_cluster(&client).await.unwrap().jobs.remove(0).view.unwrap().version;
    let request = v1::RestoreJobRequest {
        uri: fixture.uri(),
        job: JOB.into(),
        checkpoint,
        replace: true,
        if_version: version,
        ..Default::default()
    };
    // The check waits two seconds for the server, which sends no heartbeats.
    let save = async {
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        let request = v1::CreateCheckpointRequest {
            job: fixture.job,
            uri: fixture.uri(),
            request_id: unique(),
            ..Default::default()
        };
        // On a slow machine, the job may be gone by now.
        fixture.group.client(1).create_checkpoint(request).await.ok()
    };
    let (restored, _) = tokio::join!(client.restore_job(request), save);
    assert_ne!(restored.unwrap().into_inner().job, fixture.job);
}
