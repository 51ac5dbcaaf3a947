//! Warm starts from exports of every row type and location, and from damaged ones.

#[path = "../../../checkpoint/tests/checkpoint/support/bucket.rs"]
mod bucket;

use std::path::Path;

use downpour_engine::{CancellationToken, Cluster, Job, Result, Sgd, Table, WarmStart};
use downpour_local::LocalCluster;
use downpour_predict::RowType;
use downpour_predict::export::Options;
use downpour_predict::testing::{ROWS, TinyJob};

use crate::support::start_cluster;

/// Returns the directory of the Python packages that [`bucket`] needs.
fn python() -> Option<String> {
    let path = std::env::var("DOWNPOUR_TEST_PYTHONPATH");
    path.inspect_err(|_| eprintln!("NOT RUN: DOWNPOUR_TEST_PYTHONPATH is not set")).ok()
}

fn connect() -> (LocalCluster, Cluster) {
    let processes = start_cluster().unwrap();
    let cluster = Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new());
    (processes, cluster.unwrap())
}

/// Exports the tiny job with [`ROWS`] and the weight 0.1.
fn export(to: &Path, rows: RowType) {
    let checkpoints = tempfile::tempdir().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut job = TinyJob::new(checkpoints.path());
        job.save(ROWS, 0.1, false).await;
        job.export(to, Options { rows, ..Options::default() }).await.unwrap();
    });
}

/// Opens a job that starts from `source`. Each worker has its own, and the chief replaces it.
fn open(cluster: &Cluster, source: &Path, worker: usize) -> Result<Job> {
    let warm_start = WarmStart::new(source.to_str().unwrap());
    let builder = cluster.job(&format!("warm-{worker}")).shards(2).worker(worker);
    if worker == 0 { builder.start_over() } else { builder }.warm_start(warm_start).open()
}

/// Finishes the warm start, and compares the job's weights with those of the tiny job.
fn finish(job: &Job, tolerance: f32) -> Result<()> {
    let tables = job.tables(vec![("user", Table::dim(2)), ("tags", Table::dim(2))])?;
    let dense = job.dense(&[("weight".into(), vec![5, 1])], &[&[9.0; 5]], Sgd::lr(0.1))?[0].0;
    job.finish_warm_start()?;
    for &(name, value, first) in ROWS {
        let table = tables.iter().find(|table| table.name() == name).unwrap();
        let row = job.pull(&[(table, &[table.key(value)])])?.remove(0);
        let difference = (row[0] - first).abs().max((row[1] - 0.37).abs());
        assert!(difference <= tolerance, "{value} has {row:?}");
    }
    assert_eq!(job.dense_values(&[dense])?[0].1, [1.0, 0.0, 1.0, 0.0, 0.1]);
    job.finish()
}

#[test]
fn every_row_type_can_be_the_source() {
    let (_processes, cluster) = connect();
    for (rows, tolerance) in [(RowType::F32, 0.0), (RowType::Fp16, 1e-3), (RowType::Int8, 1e-2)] {
        let directory = tempfile::tempdir().unwrap();
        export(directory.path(), rows);
        finish(&open(&cluster, directory.path(), 0).unwrap(), tolerance).unwrap();
    }
}

#[test]
fn export_in_a_bucket_can_be_the_source() {
    bucket::with_bucket(|| {
        let (_processes, cluster) = connect();
        let source = Path::new("s3://models/tiny");
        export(source, RowType::F32);
        finish(&open(&cluster, source, 0).unwrap(), 0.0).unwrap();
    });
}

#[test]
fn damaged_export_is_refused_before_a_job_is_replaced() {
    let (_processes, cluster) = connect();
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path();
    export(source, RowType::F32);
    finish(&open(&cluster, source, 0).unwrap(), 0.0).unwrap();
    for name in ["table-2.safetensors", "dense.safetensors"] {
        let sound = std::fs::read(source.join(name)).unwrap();
        let mut damaged = sound.clone();
        *damaged.last_mut().unwrap() ^= 1;
        std::fs::write(source.join(name), damaged).unwrap();
        for worker in [0, 1] {
            let refused = open(&cluster, source, worker).and_then(|job| finish(&job, 0.0));
            let error = refused.unwrap_err().to_string();
            assert!(error.contains(&format!("{name}: the checksum does not match")), "{error}");
        }
        std::fs::write(source.join(name), sound).unwrap();
    }
    finish(&cluster.job("warm-0").existing().open().unwrap(), 0.0).unwrap();
}
