//! Tests of `psctl data inspect`. Those that train a built-in model are in `worker/tests`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use downpour_data::{Batches, Dataset as _};
use downpour_engine::batch::TableGradient;
use downpour_engine::{CancellationToken, Cluster, OnNonFinite, Table};
use downpour_features::{Encoder, Schema};
use downpour_local::testing::{Output, psctl, run, wait_for};
use downpour_local::{LocalCluster, Options};
use serde_json::Value;

fn inspect(dir: &Path, arguments: &str) -> Output {
    run(psctl(&format!("data inspect {arguments}")).current_dir(dir))
}

fn json(output: &Output) -> Value {
    serde_json::from_str(output.success()).unwrap()
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}

#[track_caller]
fn assert_close(what: &str, estimated: &Value, measured: &Value, tolerance: f64) {
    let error = estimated.as_f64().unwrap() / measured.as_f64().unwrap() - 1.0;
    println!("{what}: estimated {estimated}, measured {measured} ({:+.1}%)", 100.0 * error);
    assert!(error.abs() <= tolerance, "{what}: estimated {estimated}, measured {measured}");
}

#[test]
fn inspect_reports_samples_and_keeps_existing_files() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let rows = String::from_iter((0..400).map(|row| format!("u{},{}\n", row % 20, row % 2)));
    fs::write(dir.join("day.csv"), format!("user,click\n{rows}")).unwrap();
    let schema = "dim = 4\n[[key]]\ncolumn = 'user'\n[[label]]\ncolumn = 'click'\n";
    fs::write(dir.join("schema.toml"), schema).unwrap();
    let read_schema = || fs::read_to_string(dir.join("schema.toml")).unwrap();
    let refused = inspect(dir, "day.csv --write-schema schema.toml");
    assert!(matches!(refused.code, Some(1 | 2)), "{refused:?}");
    assert_contains(&refused.stderr, "--force");
    assert_eq!(read_schema(), schema);

    let sampled = inspect(dir, "day.csv --schema schema.toml --sample 100");
    assert_contains(sampled.success(), "cover only 100 rows");
    assert_contains(&sampled.stdout, "at least");
    assert_contains(&sampled.stderr, "lower bounds");

    fs::write(dir.join("bare.tsv"), "1\ta\n0\tb\n1\ta\n").unwrap();
    let bare = inspect(dir, "bare.tsv");
    bare.success();
    assert_contains(&bare.stderr, "--no-header");
    let written = inspect(dir, "bare.tsv -o json --no-header --write-schema schema.toml --force");
    assert_eq!(json(&written)["rows"], 3);
    assert_contains(&read_schema(), "c1..c2");
}

#[test]
fn estimate_has_the_default_replicas_of_a_job() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("ids.csv"), "id\n1\n2\n").unwrap();
    fs::write(dir.path().join("ids.toml"), "dim = 4\n[[key]]\ncolumn = 'id'\n").unwrap();
    for (flags, replicas) in
        [("--servers 1", 1), ("--servers 4", 2), ("--servers 4 --replicas 1", 1)]
    {
        let line = format!("ids.csv --schema ids.toml {flags} --estimate-only -o json");
        assert_eq!(json(&inspect(dir.path(), &line))["estimate"]["replicas"], replicas, "{flags}");
    }
}

#[test]
#[ignore = "slow"]
fn memory_estimate_holds_for_20_million_keys() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let ids = String::from_iter((0..1_000_000).map(|id| format!("{id}\n")));
    fs::write(dir.join("ids.csv"), format!("id\n{ids}")).unwrap();
    // Each salt turns the IDs into another million keys.
    let key = |salt: usize| {
        let table = ["large", "large", "large", "small"][salt % 4];
        format!("[[key]]\ncolumn = 'id'\nname = 'f{salt}'\nsalt = '{salt}'\ntable = '{table}'\n")
    };
    let schema = format!("dim = 4\n{}", String::from_iter((0..20).map(key)));
    fs::write(dir.join("ids.toml"), &schema).unwrap();
    let line = "ids.csv --schema ids.toml --servers 2 --estimate-only -o json";
    let estimate = &json(&inspect(dir, line))["estimate"];

    // Training would take too long in an unoptimized build, so push the keys without a model.
    let processes = LocalCluster::start(Options { coordinators: 1, ..Options::default() }).unwrap();
    let addresses = processes.coordinator_addresses();
    let cluster = Cluster::connect(&addresses, CancellationToken::new()).unwrap();
    let job = cluster.job("ids").open().unwrap();
    let schema = Schema::parse(&schema).unwrap();
    let tables =
        schema.features().iter().map(|feature| job.table(&feature.table, Table::dim(4)).unwrap());
    let tables: Vec<_> = tables.collect();
    let mut steps = job.manual_loop(OnNonFinite::Stop).unwrap();
    let files = downpour_data::open(&[dir.join("ids.csv").to_str().unwrap()], &schema).unwrap();
    let batch_size = 16_384;
    let splits = files.splits().unwrap();
    for batch in Batches::new(Arc::new(files), Encoder::new(schema), splits, batch_size) {
        for (feature, table) in batch.unwrap().features.into_iter().zip(&tables) {
            let mut keys = feature.keys;
            let table = table.clone();
            keys.sort_unstable();
            let gradient = vec![1.0; keys.len() * 4];
            steps
                .push(
                    0,
                    None,
                    vec![TableGradient { table, keys: keys.into(), gradient: gradient.into() }],
                    Vec::new(),
                )
                .unwrap();
        }
    }
    let measured = wait_for("the job has all rows", || {
        let measured = json(&run(&mut processes.psctl("job describe ids -o json")));
        (measured["rows"].as_u64().unwrap() >= 20_000_000).then_some(measured)
    });
    assert_close("rows", &estimate["rows"], &measured["rows"], 0.03);
    assert_close("bytes", &estimate["bytes"], &measured["bytes"], 0.05);
    for node in json(&run(&mut processes.psctl("node list -o json"))).as_array().unwrap() {
        assert_close("resident", &estimate["server_bytes"], &node["memory_bytes"], 0.15);
    }
}
