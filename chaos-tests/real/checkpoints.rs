//! Checkpoints a job during training, kills every process, and restores the job on a new cluster
//! with a different number of servers.

#[path = "../../crates/checkpoint/tests/checkpoint/support/mod.rs"]
mod support;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_chaos_tests::disk::{self, SmallDisk};
use downpour_client::{
    Coordinators, Job, PushBatch, RowGradients, Session, SessionOptions, TableRows,
};
use downpour_core::id::JobId;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec};
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};
use downpour_local::testing::{self, wait_for_async};
use downpour_probe::{Probe, counting_table, job};
use downpour_proto::v1;
use support::bucket::with_bucket;

const SHARDS: u32 = 16;
const NAME: &str = "checkpoints";
const COUNTERS: u64 = 32;

struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn psctl(coordinators: Option<&Coordinators>, args: &[&str]) -> Result<std::process::Output> {
    let mut psctl = testing::psctl("");
    psctl.args(args);
    if let Some(coordinators) = coordinators {
        psctl.arg("--coordinators").arg(coordinators.addresses().join(","));
    }
    Ok(psctl.output()?)
}

fn succeeds(coordinators: Option<&Coordinators>, args: &[&str]) -> Result<serde_json::Value> {
    let output = psctl(coordinators, args)?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "psctl {args:?}: {error}");
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
}

/// Reads the first `serials` serial rows and all counters of the job `name`.
async fn values(coordinators: &Coordinators, name: &str, serials: u64) -> Result<[Vec<f32>; 2]> {
    let options = SessionOptions::worker("reader");
    let session = Session::open(coordinators, &Job::Existing(name.into()), options).await?;
    let tables = [counting_table("probe/serials"), counting_table("probe/counters")];
    let defined = session.define(&tables).await?;
    let mut read = Vec::new();
    for (table, count) in defined.iter().zip([serials, COUNTERS]) {
        let keys: Vec<u64> = (0..count).collect();
        let mut values = vec![0.0; keys.len()];
        for (keys, values) in keys.chunks(10_000).zip(values.chunks_mut(10_000)) {
            let rows = TableRows { variable: table.variable.id, keys, values };
            session.pull(&mut [rows], None).await.context("read the rows")?;
        }
        read.push(values);
    }
    session.close().await?;
    let [serials, counters] = read.try_into().ok().context("two tables")?;
    Ok([serials, counters])
}

#[test]
#[ignore = "slow"]
fn job_saved_under_load_restores_on_a_resized_cluster() -> Result<()> {
    let dir = std::env::temp_dir().join(format!("downpour-checkpoints-{}", std::process::id()));
    let dir = ScratchDir(dir);
    let uri = format!("file://{}", dir.0.display());
    let (loaded, acked_before, last, values_at_end) = save(&uri)?;

    // Every process of the first cluster has been killed.
    let cluster = TestCluster::start(2)?;
    let coordinators = cluster.coordinators.clone();
    let listed = succeeds(None, &["checkpoint", "list", &uri, "-o", "json"])?;
    ensure!(listed.as_array().is_some_and(|list| list.len() == 3), "{listed}");
    let first = listed[0]["checkpoint"].as_str().context("a name")?;
    check_base_is_retained(&uri, [first, &loaded])?;
    // Simulate a crash just after the base checkpoint was marked for deletion. The checkpoints that
    // depend on it must stay usable.
    std::fs::write(dir.0.join(NAME).join(first).join("deleted"), "")?;
    succeeds(None, &["checkpoint", "verify", &uri, NAME])?;
    succeeds(Some(&coordinators), &["checkpoint", "restore", &uri, NAME])?;
    let serials = values_at_end[0].len() as u64;
    let restored = cluster.runtime.block_on(values(&coordinators, NAME, serials))?;
    ensure!(
        restored == values_at_end,
        "the restored state differs from the newest checkpoint ({last})"
    );
    let again = psctl(Some(&coordinators), &["checkpoint", "restore", &uri, NAME])?;
    ensure!(!again.status.success(), "restoring over an existing job reported success");

    // A checkpoint taken under load contains every push acknowledged before it, and none twice.
    let again = ["checkpoint", "restore", &uri, NAME, "--checkpoint", &loaded];
    let rejected = psctl(Some(&coordinators), &again)?;
    ensure!(!rejected.status.success(), "restore should fail because the job already exists");
    succeeds(Some(&coordinators), &[&again[..], &["--as", "loaded", "--replicas", "1"]].concat())?;
    let [serials, _] = cluster.runtime.block_on(values(&coordinators, "loaded", serials))?;
    ensure!(
        serials[..acked_before as usize].iter().all(|&value| value == 1.0),
        "an acknowledged push was lost"
    );
    ensure!(serials.iter().all(|&value| value <= 1.0), "a push was applied twice");
    let newest = ["checkpoint", "restore", &uri, NAME, "--as", "loaded", "--replicas", "1"];
    succeeds(Some(&coordinators), &[&newest[..], &["--replace", "--yes"]].concat())?;
    let replaced =
        cluster.runtime.block_on(values(&coordinators, "loaded", serials.len() as u64))?;
    ensure!(replaced == values_at_end, "the job was not replaced");

    // The restored job applies new pushes exactly once and gets its second replicas.
    let view = cluster.runtime.block_on(async {
        let mut probe = Probe::join(&coordinators, &job(NAME, SHARDS, 2), 1).await?;
        probe.push_until(|tally| tally.acknowledged + tally.client_errors >= 200).await?;
        let tally = probe.verify().await?;
        ensure!((tally.lost, tally.duplicated, tally.client_errors) == (0, 0, 0), "{tally:?}");
        let full = || async {
            let view = coordinators.job(NAME).await.ok()?;
            view.shards.iter().all(|route| route.in_sync.len() == 2).then_some(view)
        };
        wait_for_async("second replicas", DEADLINE, full).await
    })?;
    ensure!(
        view.shards.iter().all(|route| route.epoch.0 > 1),
        "primary epochs should continue from those in the checkpoint"
    );

    // Servers detect and report a corrupt file while loading it.
    let file = flip_a_bit(&dir.0.join(NAME).join(&last))?;
    let damaged = ["checkpoint", "restore", &uri, NAME, "--as", "damaged", "--checkpoint", &last];
    let rejected = psctl(Some(&coordinators), &damaged)?;
    let error = String::from_utf8_lossy(&rejected.stderr);
    ensure!(!rejected.status.success() && error.contains("corrupt: checksum is"), "{error}");
    ensure!(error.contains(&last) && error.contains("Restore an older checkpoint"), "{error}");
    check_fallback_is_reported(&uri, &file, &loaded)?;

    // After a new full checkpoint, nothing depends on the old ones.
    let full = cluster.runtime.block_on(take(&coordinators, view.job, &uri, false))?.checkpoint;
    succeeds(None, &["checkpoint", "delete", &uri, NAME, "--keep", "1", "--yes"])?;
    ensure!(names(&uri)? == [full], "only the newest checkpoint should remain");
    cluster.stop()
}

/// Returns the checkpoint names printed by `psctl checkpoint list`.
fn names(uri: &str) -> Result<Vec<String>> {
    let listed = succeeds(None, &["checkpoint", "list", uri, "-o", "json"])?;
    let names = listed.as_array().context("a list")?.iter().map(|one| one["checkpoint"].as_str());
    names.map(|name| Ok(name.context("a name")?.to_owned())).collect()
}

/// Checks that the newest checkpoint lists `chain` as its dependencies and that their base cannot
/// be deleted.
fn check_base_is_retained(uri: &str, chain: [&str; 2]) -> Result<()> {
    let newest = succeeds(None, &["checkpoint", "describe", uri, NAME, "-o", "json"])?;
    ensure!(newest["chain"] == serde_json::json!(chain), "{newest}");
    let files = newest["files"].as_array().context("its files")?;
    ensure!(files.len() == SHARDS as usize, "{newest}");
    let [base, next] = chain;
    let delete = ["checkpoint", "delete", uri, NAME, "--checkpoint", base, "--yes"];
    let rejected = psctl(None, &delete)?;
    let error = String::from_utf8_lossy(&rejected.stderr);
    ensure!(!rejected.status.success() && error.contains(&format!("needed by {next}")), "{error}");
    Ok(())
}

#[test]
fn new_cluster_restores_from_a_bucket() {
    with_bucket(|| {
        through_a_bucket().expect("servers, coordinators and psctl can reach the bucket");
    });
}

fn through_a_bucket() -> Result<()> {
    const URI: &str = "s3://models/chaos";
    const PUSHES: u64 = 100;
    let cluster = TestCluster::start(1)?;
    let coordinators = cluster.coordinators.clone();
    let saved = cluster.runtime.block_on(async {
        let mut probe = Probe::join(&coordinators, &job(NAME, 4, 1), 0).await?;
        probe.push_until(|tally| tally.acknowledged >= PUSHES).await?;
        values(&coordinators, NAME, PUSHES).await
    })?;
    let create = ["checkpoint", "create", NAME, "--to", URI, "-o", "json"];
    let created = succeeds(Some(&coordinators), &create)?;
    let created = created["checkpoint"].as_str().context("a name")?;
    cluster.discard();

    let cluster = TestCluster::start(2)?;
    ensure!(names(URI)? == [created], "the checkpoint is not listed");
    succeeds(Some(&cluster.coordinators), &["checkpoint", "restore", URI, NAME])?;
    let restored = cluster.runtime.block_on(values(&cluster.coordinators, NAME, PUSHES))?;
    ensure!(restored == saved, "restored {restored:?}, expected {saved:?}");
    let delete = ["checkpoint", "delete", URI, NAME, "--checkpoint", created, "--yes"];
    ensure!(!psctl(None, &delete)?.status.success(), "the channel's checkpoint was deleted");
    let next = succeeds(Some(&cluster.coordinators), &create)?;
    let next = next["checkpoint"].as_str().context("a name")?;
    succeeds(None, &delete)?;
    ensure!(names(URI)? == [next], "the deleted checkpoint is still listed");
    cluster.stop()
}

/// Flips a bit in the middle of a shard file and returns the file's path.
fn flip_a_bit(checkpoint: &Path) -> Result<PathBuf> {
    let files = std::fs::read_dir(checkpoint)?.map(|entry| Ok(entry?.path()));
    let files = files.collect::<Result<Vec<_>>>()?;
    let is_one = |path: &&PathBuf| path.extension().is_some_and(|end| end == "safetensors");
    let file = files.iter().find(is_one).context("the checkpoint has no shard file")?;
    let mut bytes = std::fs::read(file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes)?;
    Ok(file.clone())
}

/// Truncates a file of the newest checkpoint, and checks that `psctl` falls back to the checkpoint
/// `before` and reports the damage.
fn check_fallback_is_reported(uri: &str, file: &Path, before: &str) -> Result<()> {
    std::fs::File::options().write(true).open(file)?.set_len(100)?;
    for (verb, success) in [("describe", true), ("verify", false)] {
        let output = psctl(None, &["checkpoint", verb, uri, NAME])?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success() == success, "{verb}: {printed}");
        let named = format!("{}: size is 100 bytes", file.display());
        ensure!(printed.contains(&named) && printed.contains(before), "{verb}: {printed}");
    }
    Ok(())
}

/// Takes a full and an incremental checkpoint during training, and another incremental one after
/// training stops. Returns the name of the second checkpoint, the number of pushes acknowledged
/// before it started, the name of the last checkpoint, and the final values.
fn save(uri: &str) -> Result<(String, u64, String, [Vec<f32>; 2])> {
    let cluster = TestCluster::start(3)?;
    let coordinators = cluster.coordinators.clone();
    let saved = cluster.runtime.block_on(async {
        let mut probe = Probe::join(&coordinators, &job(NAME, SHARDS, 2), 0).await?;
        let acked = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let counted = Arc::clone(&acked);
        let stopping = Arc::clone(&stop);
        let pushing = tokio::spawn(async move {
            let until = |tally: &downpour_probe::Tally| {
                counted.store(tally.acknowledged, Ordering::Relaxed);
                stopping.load(Ordering::Relaxed)
            };
            probe.push_until(until).await.map(|()| probe)
        });
        let more = async |count: u64| {
            let goal = acked.load(Ordering::Relaxed) + count;
            let there = || async { (acked.load(Ordering::Relaxed) >= goal).then_some(()) };
            wait_for_async("pushes", DEADLINE, there).await
        };
        more(300).await?;
        let id = coordinators.job(NAME).await?.job;
        let full = take(&coordinators, id, uri, false).await?;
        ensure!(full.chain == 0, "expected a full checkpoint");
        more(100).await?;
        let acked_before = acked.load(Ordering::Relaxed);
        let loaded = take(&coordinators, id, uri, true).await?;
        ensure!(loaded.chain == 1, "expected an incremental checkpoint");
        more(100).await?;
        stop.store(true, Ordering::Relaxed);
        let probe = pushing.await??;
        let last = take(&coordinators, id, uri, true).await?;
        ensure!(last.chain == 2, "expected a second incremental checkpoint in the chain");
        let total = acked.load(Ordering::Relaxed) + 8;
        let at_end = values(&coordinators, NAME, total).await?;
        drop(probe);
        anyhow::Ok((loaded.checkpoint, acked_before, last.checkpoint, at_end))
    })?;
    cluster.discard();
    Ok(saved)
}

#[test]
fn checkpoint_reports_full_disk_and_completes_once_freed() -> Result<()> {
    if !disk::may_mount() {
        eprintln!("skipped: this test needs permission to mount (run as root)");
        return Ok(());
    }
    let dir = std::env::temp_dir().join(format!("downpour-full-disk-{}", std::process::id()));
    std::fs::create_dir_all(&dir)?;
    let dir = ScratchDir(dir);
    let disk = SmallDisk::mount(&dir.0)?;
    let uri = format!("file://{}", dir.0.display());
    let cluster = TestCluster::start(1)?;
    let coordinators = &cluster.coordinators;
    cluster.runtime.block_on(async {
        let mut probe = Probe::join(coordinators, &job(NAME, SHARDS, 1), 0).await?;
        probe.push_until(|tally| tally.acknowledged >= 50).await?;
        let id = coordinators.job(NAME).await?.job;
        // Without room for its ownership, the first checkpoint in a location is refused at once.
        disk.fill()?;
        let refused = format!("{:?}", coordinators.create_checkpoint(id, &uri, false).await);
        ensure!(refused.contains("No space left on device"), "{refused}");
        disk.free()?;
        take(coordinators, id, &uri, false).await?;
        disk.fill()?;
        let started = coordinators.create_checkpoint(id, &uri, false).await?;
        let named = || async {
            let problem = coordinators.checkpoints(id).await.ok()?.1.problem?;
            problem.contains("No space left on device").then_some(())
        };
        wait_for_async("the disk error to be reported", DEADLINE, named).await?;
        disk.free()?;
        let ended =
            coordinators.wait_for_checkpoint(id, &started.checkpoint, DEADLINE, |_| {}).await?;
        ensure!(ended.error.is_empty(), "{}", ended.error);
        let done =
            || async { coordinators.checkpoints(id).await.ok()?.1.problem.is_none().then_some(()) };
        wait_for_async("the reported problem to clear", DEADLINE, done).await
    })?;
    cluster.stop()
}

async fn take(
    coordinators: &Coordinators,
    job: JobId,
    uri: &str,
    incremental: bool,
) -> Result<v1::EndedCheckpoint> {
    let started = coordinators.create_checkpoint(job, uri, incremental).await?;
    let ended =
        coordinators.wait_for_checkpoint(job, &started.checkpoint, DEADLINE, |_| {}).await?;
    ensure!(ended.error.is_empty(), "{}", ended.error);
    Ok(ended)
}

#[test]
#[ignore = "slow"]
fn scheduled_checkpoints_survive_server_loss_and_expire() -> Result<()> {
    let dir = std::env::temp_dir().join(format!("downpour-schedule-{}", std::process::id()));
    let dir = ScratchDir(dir);
    let uri = format!("file://{}", dir.0.display());
    let mut cluster = TestCluster::start(3)?;
    let coordinators = cluster.coordinators.clone();
    let mut probe =
        cluster.runtime.block_on(Probe::join(&coordinators, &job(NAME, SHARDS, 2), 0))?;
    let schedule = [
        "checkpoint",
        "schedule",
        NAME,
        "--to",
        &uri,
        "--every",
        "1s",
        "--keep",
        "2",
        "--full-every",
        "3",
    ];
    succeeds(Some(&coordinators), &schedule)?;
    let id = cluster.runtime.block_on(coordinators.job(NAME))?.job;
    let complete_after = async |time_ms: u64| {
        let poll = || async {
            let (checkpoints, _) = coordinators.checkpoints(id).await.ok()?;
            checkpoints.complete.filter(|complete| complete.created_ms > time_ms)
        };
        wait_for_async("a complete checkpoint", DEADLINE, poll).await
    };
    let (first, pushing) = cluster.runtime.block_on(async {
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = Arc::clone(&stop);
        let pushing = tokio::spawn(async move {
            probe.push_until(|_| stopping.load(Ordering::Relaxed)).await.map(|()| probe)
        });
        complete_after(0).await.map(|first| (first, (stop, pushing)))
    })?;
    // Kill one of the writers as soon as the next checkpoint starts.
    let began = || async { coordinators.checkpoints(id).await.ok()?.0.open };
    cluster.runtime.block_on(wait_for_async("the next checkpoint", DEADLINE, began))?;
    cluster.processes.servers[0].kill()?;
    cluster.runtime.block_on(async {
        let (stop, pushing) = pushing;
        let mut complete = first;
        for _ in 0..4 {
            complete = complete_after(complete.created_ms).await?;
        }
        stop.store(true, Ordering::Relaxed);
        let tally = pushing.await??.verify().await?;
        ensure!((tally.lost, tally.duplicated) == (0, 0), "{tally:?}");
        anyhow::Ok(())
    })?;
    succeeds(Some(&coordinators), &["checkpoint", "schedule", NAME, "--off"])?;
    cluster.runtime.block_on(async {
        let idle =
            || async { coordinators.checkpoints(id).await.ok()?.0.open.is_none().then_some(()) };
        wait_for_async("the last checkpoint to finish", DEADLINE, idle).await
    })?;
    succeeds(None, &["checkpoint", "verify", &uri, NAME])?;
    // The newest two checkpoints and their dependencies remain: at most two chains of three. The
    // last expired checkpoint may still be in the process of deletion.
    let few = || async {
        let listed = succeeds(None, &["checkpoint", "list", &uri, "-o", "json"]).ok()?;
        listed.as_array().is_some_and(|list| (2..=6).contains(&list.len())).then_some(())
    };
    cluster.runtime.block_on(wait_for_async("old checkpoints to be deleted", DEADLINE, few))?;
    cluster.stop()
}

#[test]
fn incremental_of_1_percent_of_rows_is_at_most_3_percent() -> Result<()> {
    const ROWS: u64 = 200_000;
    const DIM: u32 = 16;
    let dir = std::env::temp_dir().join(format!("downpour-incremental-{}", std::process::id()));
    let dir = ScratchDir(dir);
    let uri = format!("file://{}", dir.0.display());
    let cluster = TestCluster::start(2)?;
    let coordinators = cluster.coordinators.clone();
    let (complete, incremental_bytes) = cluster.runtime.block_on(async {
        let open = Job::Create(job(NAME, SHARDS, 1));
        let session = Session::open(&coordinators, &open, SessionOptions::worker("writer")).await?;
        let shape = Shape::Table(TableSpec::new(DIM, Init::Zeros, "rows"));
        let optimizer = OptimizerSpec::Adagrad(Adagrad {
            learning_rate: 0.1,
            epsilon: 1e-10,
            initial_accumulator: 0.0,
        });
        let rows = VariableSpec { name: "rows".into(), optimizer, shape };
        let variable = session.define(&[rows]).await?[0].variable.id;
        let push = async |step: usize| {
            let keys: Vec<u64> = (0..ROWS).step_by(step).collect();
            for keys in keys.chunks(20_000) {
                let gradients = vec![1.0; keys.len() * DIM as usize];
                let rows = vec![RowGradients { variable, keys, gradients: (&gradients).into() }];
                session.push(&PushBatch { rows, ..PushBatch::default() }).await?.await?;
            }
            anyhow::Ok(())
        };
        push(1).await?;
        let complete = take(&coordinators, session.job(), &uri, false).await?.bytes;
        push(100).await?;
        let incremental_bytes = take(&coordinators, session.job(), &uri, true).await?.bytes;
        session.close().await?;
        Ok::<_, anyhow::Error>((complete, incremental_bytes))
    })?;
    // Each row stores its values, one optimizer slot per value, its key and its LSN.
    ensure!(complete > ROWS * u64::from(DIM * 8 + 16), "{complete} bytes");
    ensure!(incremental_bytes * 100 <= complete * 3, "{incremental_bytes} of {complete} bytes");
    cluster.stop()
}
