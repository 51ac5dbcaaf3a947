//! Tests resuming: from the latest checkpoint after the cluster is killed, and from the completed
//! tasks after only the worker is killed.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::{Repository, chain_files};
use downpour_checkpoint::store::{Access, Store};
use downpour_core::id::{JobId, ShardId};
use downpour_local::Process;
use downpour_local::testing::{wait_for, wait_until};
use downpour_proto::v1;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{SCHEMA, TestCluster, clicks, wait, write_parts};

const ROWS: u64 = 6_000;
const BATCH: u64 = 20;
const EPOCHS: u64 = 6;
/// Number of rows across all epochs.
const ALL: u64 = ROWS * EPOCHS;
/// Number of files, and of tasks.
const PARTS: u64 = 30;
/// Only ends a run that hangs. On two busy cores, a run can take 90 s.
const DEADLINE: Duration = Duration::from_secs(300);

/// A directory for data and checkpoints that outlives clusters.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("schema.toml"), SCHEMA).unwrap();
        write_parts(&dir.path().join("train"), ROWS, PARTS);
        std::fs::write(dir.path().join("test.csv"), clicks(1000)).unwrap();
        Self(dir)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn uri(&self) -> String {
        format!("file://{}", self.path("checkpoints"))
    }

    /// Starts the standard training command with extra flags.
    fn train(&self, cluster: &TestCluster, name: &str, more: &str) -> Process {
        let text = format!(
            "train --coordinators {} --job clicks --model deepfm --set model.hidden=[16] --schema \
             {} --train {} --test {} --epochs {EPOCHS} --set job.shards=4 train.pipeline_depth=2 \
             sparse.lr=0.1 dense.lr=0.01 train.batch_size={BATCH} job.seed=7 train.seed=7 {more}",
            cluster.processes.coordinator_addresses(),
            self.path("schema.toml"),
            self.path("train"),
            self.path("test.csv"),
        );
        let arguments = text.split_whitespace().map(str::to_owned).collect();
        cluster.processes.run(name, "downpour-worker", arguments).unwrap()
    }

    /// Waits until training is partway done and has a checkpoint. Pauses the job meanwhile, so that
    /// timing does not matter. Training is running again when this returns.
    fn wait_until_midway(&self, cluster: &TestCluster) {
        wait_until("training has made progress", || cluster.samples() > ALL / 20);
        cluster.pause(true);
        self.checkpoint(|manifest| trained(manifest) > ALL / 20);
        let at_pause = cluster.samples();
        cluster.pause(false);
        wait_until("training resumes", || cluster.samples() > at_pause);
        assert!(cluster.samples() < ALL, "training finished too early for this test");
    }

    /// Returns the checkpoint that all shards were rolled back to after the job lost its servers.
    fn rollback_checkpoint(&self, cluster: &TestCluster) -> Manifest {
        let view = cluster.status().view.unwrap();
        let back = view.restore.expect("the whole job is restored");
        let name = CheckpointName::new(back.checkpoint.as_str()).unwrap();
        let repository = Repository::new(Store::open(&self.uri(), Access::Read).unwrap());
        wait(repository.manifest("clicks", &name)).unwrap()
    }

    /// Waits until the latest complete checkpoint satisfies `good`, and returns it.
    fn checkpoint(&self, good: impl Fn(&Manifest) -> bool) -> Manifest {
        let repository = Repository::new(Store::open(&self.uri(), Access::Write).unwrap());
        wait_for("there is such a checkpoint", || {
            Some(wait(repository.latest("clicks")).ok()?.manifest).filter(&good)
        })
    }

    /// Returns the number of pushes in a checkpoint, counted as updates of the dense weights.
    fn pushes(&self, manifest: &Manifest) -> u64 {
        let repository = Repository::new(Store::open(&self.uri(), Access::Read).unwrap());
        let chain = wait(repository.chain(manifest.clone())).unwrap();
        let shards = (0..manifest.job.shards).map(ShardId);
        let steps = shards.map(|shard| {
            let (newest, _) = chain_files(&chain, shard).unwrap().pop().unwrap();
            let file = wait(repository.open_file(newest, shard)).unwrap();
            let variables = &file.header().metadata.variables;
            let dense = variables.iter().zip(&manifest.variables);
            let dense = dense.filter(|(_, variable)| variable.spec.name.starts_with("net/"));
            dense.map(|(metadata, _)| metadata.steps).max().unwrap_or(0)
        });
        steps.max().unwrap()
    }
}

impl TestCluster {
    /// Returns the number of samples in completed tasks.
    fn samples(&self) -> u64 {
        self.status().task_queue.map_or(0, |task_queue| task_queue.samples)
    }

    fn pause(&self, paused: bool) {
        let job = JobId(self.status().view.unwrap().job);
        wait(self.coordinators().pause_job(job, paused)).unwrap();
    }

    /// Restarts all servers, which lose their data.
    fn restart_servers(&mut self) {
        self.processes.servers.iter_mut().for_each(|server| server.kill().unwrap());
        self.processes.servers.iter_mut().for_each(|server| server.start().unwrap());
    }
}

/// Returns the number of samples in the checkpoint's completed tasks.
fn trained(manifest: &Manifest) -> u64 {
    manifest.task_queue.as_ref().map_or(0, |task_queue| task_queue.totals().samples)
}

/// Waits for the worker to exit and returns its log and report.
fn ended(mut worker: Process) -> (String, Value) {
    let ended = worker.wait_success(DEADLINE);
    let log = std::fs::read_to_string(worker.log()).unwrap();
    ended.unwrap_or_else(|error| panic!("{error}: {log}"));
    let report = log.lines().find_map(|line| serde_json::from_str(line).ok());
    (log.clone(), report.unwrap_or_else(|| panic!("no report: {log}")))
}

fn auc(report: &Value) -> f64 {
    report["auc"].as_f64().unwrap()
}

/// Returns the first line after those that describe the input files.
fn first_line(log: &str) -> &str {
    log.lines().find(|line| !line.contains(": reading ")).unwrap_or_default()
}

/// Returns the log line with the start position, and whether the worker resumed. A late worker may
/// instead find that all work is done.
fn start_line(log: &str) -> (&str, bool) {
    let resumed_midway = |line: &str| match line {
        _ if line.contains("resuming") => Some(true),
        _ if line.contains("are already trained") => Some(false),
        _ => None,
    };
    let found = log.lines().find_map(|line| Some((line, resumed_midway(line)?)));
    found.unwrap_or_else(|| panic!("no start position in the log: {log}"))
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn same_command_resumes_from_latest_checkpoint() {
    let workspace = Workspace::new();
    let saving = format!("--checkpoints {} --set job.checkpoint_every=1s", workspace.uri());
    let undisturbed = {
        let cluster = TestCluster::start();
        auc(&ended(workspace.train(&cluster, "worker", "")).1)
    };
    let saved = {
        let mut cluster = TestCluster::start();
        let mut worker = workspace.train(&cluster, "worker", &saving);
        workspace.wait_until_midway(&cluster);
        worker.kill().unwrap();
        cluster.processes.processes().for_each(|process| process.kill().unwrap());
        workspace.checkpoint(|_| true)
    };
    let at = trained(&saved);
    assert!((1..ALL).contains(&at), "expected a mid-training checkpoint: {at} samples");
    assert!(
        workspace.pushes(&saved) * BATCH >= at,
        "completed tasks must be reflected in the rows"
    );

    let cluster = TestCluster::start();
    let (log, report) = ended(workspace.train(&cluster, "worker", &saving));
    let line = first_line(&log);
    let says = |word: &str| line.contains(word);
    assert!(says("resuming") && says(&saved.checkpoint.to_string()), "{line}");
    assert!(says(&format!(" {at} samples in total")), "{line}");
    // Overlapping steps make the AUC vary between 0.99 and 1.0 on this toy data. The counts below
    // are exact.
    assert!(auc(&report) > undisturbed - 0.02, "{report}, not {undisturbed}");

    // The final checkpoint has every task of every epoch done, and each step exactly once.
    let last = workspace.checkpoint(|manifest| trained(manifest) == ALL);
    assert!(last.task_queue.as_ref().unwrap().is_finished());
    assert_eq!(workspace.pushes(&last) * BATCH, ALL);
    // Run again with nothing left to train.
    let (log, again) = ended(workspace.train(&cluster, "again", &saving));
    assert!(first_line(&log).contains("are already trained"), "{log}");
    assert_eq!(again["auc"], report["auc"]);
}

#[test]
#[ignore = "slow"]
fn two_workers_resume_after_servers_restart_empty() {
    let workspace = Workspace::new();
    let mut cluster = TestCluster::start();
    let flags = |worker: u64| {
        format!(
            "--set job.worker={worker} --checkpoints {} --set job.checkpoint_every=1s",
            workspace.uri()
        )
    };
    let start = |cluster: &TestCluster, run: &str| {
        [0, 1].map(|i| workspace.train(cluster, &format!("{run}-{i}"), &flags(i)))
    };
    let mut workers = start(&cluster, "first");
    workspace.wait_until_midway(&cluster);
    workers.iter_mut().for_each(|worker| worker.kill().unwrap());
    // The coordinators still have the job and have not yet noticed that its servers restarted.
    cluster.restart_servers();
    let saved = workspace.checkpoint(|_| true);
    let at = trained(&saved);
    assert!(
        workspace.pushes(&saved) * BATCH >= at,
        "completed tasks must be reflected in the rows"
    );
    let resumed = start(&cluster, "second").map(|worker| {
        let (log, report) = ended(worker);
        assert!(auc(&report) > 0.8, "{report}");
        start_line(&log).1
    });
    assert!(resumed.contains(&true), "at least one worker must resume");
    let last = workspace.checkpoint(|manifest| trained(manifest) == ALL);
    assert_eq!(workspace.pushes(&last) * BATCH, ALL);
}

#[test]
#[ignore = "slow"]
fn running_worker_resumes_after_job_is_rolled_back() {
    let workspace = Workspace::new();
    let mut cluster = TestCluster::start();
    let flags = format!("--checkpoints {} --set job.checkpoint_every=1s", workspace.uri());
    let worker = workspace.train(&cluster, "worker", &flags);
    workspace.wait_until_midway(&cluster);
    cluster.restart_servers();
    let (log, report) = ended(worker);
    let at = trained(&workspace.rollback_checkpoint(&cluster));
    let (line, resumed_midway) = start_line(&log);
    assert!(resumed_midway && line.contains(&format!(" {at} samples in total")), "{at}: {log}");
    assert!(log.contains("rolled back to a checkpoint"), "{log}");
    assert!(auc(&report) > 0.8, "{report}");
    let reports = log.lines().filter(|line| line.contains("rolled_back_pushes="));
    // The restored job trains every lost push again, so none is left to report.
    assert!(reports.count() == 1 && log.contains("rolled_back_pushes=0"), "{log}");
    let last = workspace.checkpoint(|manifest| trained(manifest) == ALL);
    assert_eq!(workspace.pushes(&last) * BATCH, ALL);
}

#[test]
#[ignore = "slow"]
fn running_worker_resumes_when_another_restores_the_job() {
    let workspace = Workspace::new();
    // The lease is long enough that no shard is rolled back during the test.
    let mut cluster = TestCluster::start_with_coordinator(&["--lease-ms", "600000"]);
    let train = |cluster: &TestCluster, name: &str, worker: u64| {
        let to = workspace.uri();
        let flags =
            format!("--set job.worker={worker} --checkpoints {to} --set job.checkpoint_every=1s");
        workspace.train(cluster, name, &flags)
    };
    let running = train(&cluster, "at-work", 0);
    workspace.wait_until_midway(&cluster);
    let before = cluster.status().view.unwrap().job;
    cluster.restart_servers();
    cluster.processes.servers.iter_mut().for_each(|server| server.wait_ready(DEADLINE).unwrap());
    let newcomer = train(&cluster, "comes", 1);
    let ((running_log, _), (newcomer_log, _)) = (ended(running), ended(newcomer));
    assert!(running_log.contains("rolled back to a checkpoint"), "{running_log}");
    assert!(
        start_line(&running_log).1 || start_line(&newcomer_log).1,
        "{running_log}{newcomer_log}"
    );
    let after = cluster.status().view.unwrap();
    assert!(after.job > before && after.rollbacks.is_empty(), "{after:?}");
    let last = workspace.checkpoint(|manifest| trained(manifest) == ALL);
    assert_eq!(workspace.pushes(&last) * BATCH, ALL);
}

#[test]
fn worker_stops_on_signal_while_resuming_after_rollback() {
    let workspace = Workspace::new();
    let cluster = TestCluster::start();
    let flags = format!("--checkpoints {} --set job.checkpoint_every=1s", workspace.uri());
    let mut worker = workspace.train(&cluster, "worker", &flags);
    workspace.wait_until_midway(&cluster);
    // This server must load some shards of the restored job, so freezing it keeps the worker
    // waiting.
    cluster.processes.servers[0].signal(Signal::STOP).unwrap();
    let request = v1::RestoreJobRequest {
        uri: workspace.uri(),
        job: "clicks".into(),
        replace: true,
        ..v1::RestoreJobRequest::default()
    };
    wait(cluster.coordinators().restore_job(&request)).unwrap();
    wait_until("the worker starts resuming", || {
        text(worker.log()).contains("restarting from there")
    });
    worker.terminate().unwrap();
    worker.wait_success(DEADLINE).unwrap();
    let log = text(worker.log());
    assert!(log.contains("rolled_back_pushes="), "the worker must report its lost pushes: {log}");
}

#[test]
#[ignore = "slow"]
fn restarted_worker_resumes_and_other_data_is_rejected() {
    let workspace = Workspace::new();
    let cluster = TestCluster::start_with_coordinator(&["--session-timeout-ms", "3000"]);
    let out = workspace.path("out");
    let logging = format!("--set train.log_dir={out} train.log_every=20steps");
    let mut worker = workspace.train(&cluster, "worker", &logging);
    wait_until("a task is done", || cluster.samples() > 0);
    worker.kill().unwrap();
    // The worker's last report may still be in flight.
    wait_until("the worker's session ends", || {
        cluster.psctl("worker list").as_array().is_some_and(Vec::is_empty)
    });
    let at = cluster.samples();
    assert!(at < ALL, "training finished too early for this test");

    let files = std::fs::read_dir(workspace.path("train")).unwrap();
    let file = files.flatten().next().unwrap().path();
    let original = text(&file);
    for (flags, is_changed, word) in [
        ("--set train.shuffle=false", false, "shuffling was turned off"),
        ("", true, "different files"),
    ] {
        if is_changed {
            std::fs::write(&file, clicks(10)).unwrap();
        }
        let mut other = workspace.train(&cluster, "other", flags);
        assert!(other.wait_success(DEADLINE).is_err());
        let log = text(other.log());
        assert!(log.contains(word) && log.contains("--fresh"), "{flags}: {log}");
    }
    std::fs::write(&file, original).unwrap();
    // The run keeps its tasks, whatever the batch size is.
    let (log, _) = ended(workspace.train(&cluster, "again", &format!("{logging} --batch-size 50")));
    assert!(log.contains("consist of batches of 20 rows"), "{log}");
    assert!(start_line(&log).0.contains(&format!(" {at} samples in total")), "{at}: {log}");
    let metrics = text(&Path::new(&out).join("metrics.jsonl"));
    let last: Value = serde_json::from_str(metrics.lines().last().unwrap()).unwrap();
    assert_eq!(last["total_samples"], ALL, "every sample is counted exactly once");
    assert_eq!(last["run_samples"], ALL - at);

    let (log, _) = ended(workspace.train(&cluster, "fresh", "--fresh"));
    assert!(!first_line(&log).contains("resuming"), "{log}");
    assert!(log.contains(&format!("samples={ALL}")), "{log}");
}

/// Commits a version of the Delta table `table` that adds and removes files of 120 rows.
fn commit(table: &Path, version: u64, add: Range<u64>, remove: Range<u64>) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/data/tests/cases");
    let mut lines = Vec::new();
    if version == 0 {
        std::fs::create_dir_all(table.join("_delta_log")).unwrap();
        let log = text(&source.join("delta/_delta_log/00000000000000000000.json"));
        lines.extend(log.lines().filter(|line| !line.starts_with("{\"add\"")).map(String::from));
    }
    for path in add.map(|part| format!("{part}.parquet")) {
        let size = std::fs::copy(source.join("unusedgz.parquet"), table.join(&path)).unwrap();
        let add = json!({"add": {
            "path": path, "size": size, "partitionValues": {},
            "modificationTime": 0, "dataChange": true,
        }});
        lines.push(add.to_string());
    }
    let remove = remove.map(|part| json!({"path": format!("{part}.parquet"), "dataChange": true}));
    lines.extend(remove.map(|remove| json!({"remove": remove}).to_string()));
    std::fs::write(table.join(format!("_delta_log/{version:020}.json")), lines.join("\n")).unwrap();
}

#[test]
#[ignore = "slow"]
fn delta_version_is_pinned_until_the_run_ends() {
    const FILES: u64 = ROWS / 120;
    let workspace = Workspace(tempfile::tempdir().unwrap());
    let schema = "[[label]]\ncolumn = 'label'\n[[key]]\ncolumn = 'item'\ndim = 4\n";
    std::fs::write(workspace.path("schema.toml"), schema).unwrap();
    std::fs::write(workspace.path("test.csv"), "label,item\n0,i0\n1,i1\n").unwrap();
    let table = workspace.0.path().join("train");
    commit(&table, 0, 0..FILES, 0..0);
    let saving = format!("--batch-size 60 --checkpoints {}", workspace.uri());
    // Waits until the workers have trained more samples, and then kills them.
    let train_some = |cluster: &TestCluster, mut worker: Process| {
        let before = cluster.samples();
        wait_until("a task is done", || {
            assert!(!text(worker.log()).contains("error"), "{}", text(worker.log()));
            cluster.samples() > before
        });
        worker.kill().unwrap();
        wait_until("the worker's session ends", || {
            cluster.psctl("worker list").as_array().is_some_and(Vec::is_empty)
        });
        assert!(cluster.samples() < ALL, "training finished too early for this test");
    };
    {
        let mut cluster = TestCluster::start_with_coordinator(&["--session-timeout-ms", "2000"]);
        train_some(&cluster, workspace.train(&cluster, "first", &saving));
        // Every later version has a different number of rows.
        commit(&table, 1, FILES..FILES + 1, 0..10);
        train_some(&cluster, workspace.train(&cluster, "restarted", &saving));
        let second = format!("{saving} --set job.worker=1");
        train_some(&cluster, workspace.train(&cluster, "second", &second));
        cluster.psctl(&format!("checkpoint create clicks --to {}", workspace.uri()));
        cluster.processes.processes().for_each(|process| process.kill().unwrap());
    }
    let saved = workspace.checkpoint(|manifest| trained(manifest) > 0);
    commit(&table, 2, FILES + 1..FILES + 2, 10..FILES);

    let cluster = TestCluster::start();
    let (log, _) = ended(workspace.train(&cluster, "restored", &saving));
    assert!(start_line(&log).0.contains(&saved.checkpoint.to_string()), "{log}");
    assert!(log.contains(&format!("samples={}", ALL - trained(&saved))), "{log}");
    assert_eq!(cluster.samples(), ALL);

    let (log, _) = ended(workspace.train(&cluster, "next", &saving));
    assert!(log.contains(&format!("samples={}", 2 * 120 * EPOCHS)), "{log}");
}
