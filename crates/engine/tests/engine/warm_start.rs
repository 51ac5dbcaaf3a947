//! Warm starts from exports of every row type and location, and from damaged ones.

#[path = "../../../checkpoint/tests/checkpoint/support/bucket.rs"]
mod bucket;

use std::collections::BTreeMap;
use std::path::Path;

use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_engine::options::JobOptions;
use downpour_engine::{
    CancellationToken, Cluster, ImportOptions, Job, OnNonFinite, Result, Sgd, Table,
};
use downpour_local::LocalCluster;
use downpour_predict::RowType;
use downpour_predict::export::Options;
use downpour_predict::testing::{ROWS, TinyJob};

use crate::support::{start_cluster, with_shards};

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
    let options = JobOptions {
        worker: Some(worker),
        fresh: worker == 0,
        warm_start: Some(source.display().to_string()),
        ..with_shards(2)
    };
    cluster.job(&format!("warm-{worker}")).options(&options)?.open()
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

/// Takes a checkpoint of a job, and exports it.
fn export_job(job: &Job) -> downpour_predict::Result<()> {
    let checkpoints = tempfile::tempdir().unwrap();
    let export = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", checkpoints.path().display());
    job.checkpointer().save_to(&uri).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let repository = Repository::new(Store::open(&uri, Access::Read)?);
        let manifest = repository.latest(&job.connection().job_name()).await?.manifest;
        let options = Options { weights_only: true, ..Options::default() };
        downpour_predict::export::write(&repository, manifest, export.path(), options).await?;
        Ok(())
    })
}

#[test]
fn unfinished_warm_start_or_import_is_not_a_model() {
    let (_processes, cluster) = connect();
    let directory = tempfile::tempdir().unwrap();
    export(directory.path(), RowType::F32);
    let job = open(&cluster, directory.path(), 0).unwrap();
    job.table("user", Table::dim(2)).unwrap();
    let assert_refused = |cause: &str| {
        for error in [
            export_job(&job).unwrap_err().to_string(),
            cluster.saved_model("job:warm-0").err().unwrap().to_string(),
            job.connection().require_whole_model().unwrap_err().to_string(),
        ] {
            assert!(error.contains(cause), "{error}");
        }
    };
    assert_refused("has not finished its warm start");

    let file = directory.path().join("vectors.csv");
    let vectors = "key,a,b\n1,1,1\n2,2,2\n";
    std::fs::write(&file, vectors).unwrap();
    let mut options = ImportOptions { keys: true, ..ImportOptions::default() };
    options.files.paths = vec![file.display().to_string()];
    let import = job.import("user", options, |_| ()).unwrap();
    std::fs::remove_file(&file).unwrap();
    import.run(|_| ()).unwrap_err();
    assert_refused("an import into table \"user\" is unfinished");
    assert!(job.manual_loop(OnNonFinite::Stop).is_err());

    std::fs::write(&file, vectors).unwrap();
    import.run(|_| ()).unwrap();
    job.connection().require_whole_model().unwrap();
    export_job(&job).unwrap();
}

#[test]
#[ignore = "slow"]
fn interrupted_warm_start_is_redone_while_others_wait() {
    let (_processes, cluster) = connect();
    let keys: Vec<u64> = (0..40_000).collect();
    let values: Vec<f32> = (0..keys.len() * 8).map(|n| n as f32).collect();
    let old = cluster.job("old").options(&with_shards(1)).unwrap().open().unwrap();
    let table = old.table("t", Table::dim(8)).unwrap();
    assert!(old.variables().assign_rows(&table, &[1], &[f32::NAN; 8]).is_err());
    old.variables().assign_rows(&table, &keys, &values).unwrap();

    // The first worker claims the copy and fails, because it lacks the table.
    let options = JobOptions { warm_start: Some("job:old".into()), ..with_shards(3) };
    let open = || cluster.job("new").options(&options).unwrap().open().unwrap();
    let first = open();
    assert!(first.finish_warm_start().is_err());
    std::thread::scope(|scope| {
        let join = || {
            let job = open();
            let table = job.table("t", Table::dim(8)).unwrap();
            job.finish_warm_start().unwrap();
            let mut rows = BTreeMap::new();
            job.variables()
                .scan_rows(&table, |keys, values| {
                    rows.extend(keys.iter().copied().zip(values.chunks(8).map(<[f32]>::to_vec)));
                })
                .unwrap();
            assert!(
                rows.keys().eq(&keys) && rows.into_values().flatten().eq(values.iter().copied())
            );
        };
        scope.spawn(join);
        scope.spawn(join);
        first.finish().unwrap();
    });
}
