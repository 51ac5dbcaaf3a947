//! Cases for `psctl data inspect`: its schemas train, and its estimates match real jobs.

use std::sync::Arc;

use downpour::engine::batch::TableGradient;
use downpour::engine::{CancellationToken, Cluster, OnNonFinite, Table};
use downpour::models::Kind;
use downpour_data::{Batches, Dataset as _, Encoder, Schema};
use downpour_local::testing::wait_for;
use serde_json::Value;

use super::{Case, assert_contains};

const DATASETS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/datasets");

/// Runs the command without the `--coordinators` that [`Case::command`] adds.
fn inspect(case: &Case, arguments: &str) -> Value {
    let arguments = arguments.replace("$PWD", &case.path("").display().to_string());
    Case::without_cluster("common").ok(&format!("psctl data inspect -o json {arguments}")).json()
}

#[track_caller]
fn assert_close(what: &str, estimated: &Value, measured: &Value, tolerance: f64) {
    let error = estimated.as_f64().unwrap() / measured.as_f64().unwrap() - 1.0;
    println!("{what}: estimated {estimated}, measured {measured} ({:+.1}%)", 100.0 * error);
    assert!(error.abs() <= tolerance, "{what}: estimated {estimated}, measured {measured}");
}

/// Compares an estimate with `psctl job list`, once the servers have reported at least `rows`.
#[track_caller]
fn assert_job_size(case: &Case, job: &str, estimate: &Value, rows: u64) {
    let measured = wait_for(&format!("the job has {rows} rows"), || {
        let measured = case.ok(&format!("psctl job describe {job} -o json")).json();
        (measured["rows"].as_u64().unwrap() >= rows).then_some(measured)
    });
    assert_close("rows", &estimate["rows"], &measured["rows"], 0.03);
    assert_close("bytes", &estimate["bytes"], &measured["bytes"], 0.05);
}

#[test]
fn starting_schema_trains_and_its_estimate_holds() {
    let case = Case::start("common");
    inspect(&case, "day1.csv --write-schema $PWD/new.toml");
    let options = "--schema $PWD/new.toml --model deepfm --optimizer-table adam --shards 4";
    let estimate = &inspect(&case, &format!("day1.csv {options}"))["estimate"];
    case.ok(&format!("downpour-worker train --job new --train day1.csv {options}"));
    assert_job_size(&case, "new", estimate, estimate["rows"].as_u64().unwrap());
    for (kind, name, _) in Kind::ALL {
        let report = inspect(&case, &format!("day1.csv --schema $PWD/new.toml --model {name}"));
        assert_eq!(report["estimate"]["tables"][0]["dim"], kind.table_dim(16));
    }
}

#[test]
fn inspect_reports_samples_and_keeps_existing_files() {
    let case = Case::without_cluster("common");
    let before = case.read("schema.toml");
    let line = "psctl data inspect day1.csv --write-schema schema.toml";
    assert_contains(&case.refused(line), "--force");
    assert_eq!(case.read("schema.toml"), before);

    let sampled = case.ok("psctl data inspect day1.csv --schema schema.toml --sample 100");
    assert_contains(&sampled.stdout, "cover only 100 rows");
    assert_contains(&sampled.stdout, "at least");
    assert_contains(&sampled.stderr, "lower bounds");

    case.write("bare.tsv", "1\ta\n0\tb\n1\ta\n");
    assert_contains(&case.ok("psctl data inspect bare.tsv").stderr, "--no-header");
    let line = "psctl data inspect bare.tsv -o json --no-header --write-schema schema.toml --force";
    assert_eq!(case.ok(line).json()["rows"], 3);
    assert_contains(&case.read("schema.toml"), "c1..c2");
}

#[test]
#[ignore = "slow"]
fn starting_schemas_of_the_bundled_data_learn() {
    let case = Case::start("common");
    for (set, auc_min) in [("adult", 0.89), ("census-income", 0.93)] {
        let (train, test) =
            ["train", "test"].map(|split| format!("{DATASETS}/{set}/{split}.parquet")).into();
        inspect(&case, &format!("{train} --write-schema $PWD/{set}.toml"));
        let trained = case.ok(&format!(
            "downpour-worker train --job {set} --model deepfm --hidden 32 --shards 2 --schema \
             {set}.toml --train {train} --test {test} --batch-size 256"
        ));
        let auc = trained.json()["auc"].as_f64().unwrap();
        println!("{set}: AUC {auc}");
        assert!(auc > auc_min, "{set}: AUC {auc}");
    }
}

#[test]
#[ignore = "slow"]
fn memory_estimate_holds_for_the_demo() {
    let case = Case::start("common");
    let data = format!("{DATASETS}/census-income/train.parquet");
    let options = format!(
        "--schema {DATASETS}/census-income.toml --model deepfm --hidden 64,32 --replicas 2"
    );
    let estimate = &inspect(&case, &format!("{data} {options} --estimate-only"))["estimate"];
    case.ok(&format!(
        "downpour-worker train --job demo --train {data} {options} --batch-size 4096"
    ));
    assert_job_size(&case, "demo", estimate, estimate["rows"].as_u64().unwrap());
}

#[test]
#[ignore = "slow"]
fn memory_estimate_holds_for_20_million_keys() {
    let case = Case::start("common");
    case.write(
        "ids.csv",
        &(0..1_000_000).fold("id\n".into(), |text: String, id| text + &format!("{id}\n")),
    );
    // Each salt turns the IDs into another million keys.
    let key = |salt: usize| {
        let table = ["large", "large", "large", "small"][salt % 4];
        format!("[[key]]\ncolumn = 'id'\nname = 'f{salt}'\nsalt = '{salt}'\ntable = '{table}'\n")
    };
    case.write("ids.toml", &format!("dim = 4\n{}", String::from_iter((0..20).map(key))));
    let line = "$PWD/ids.csv --schema $PWD/ids.toml --servers 2 --estimate-only";
    let estimate = &inspect(&case, line)["estimate"];

    // Training would take too long in an unoptimized build, so push the keys without a model.
    let addresses = case.cluster().processes.coordinator_addresses();
    let cluster = Cluster::connect(&addresses, CancellationToken::new()).unwrap();
    let job = cluster.job("ids").open().unwrap();
    let schema = Schema::load(case.path("ids.toml")).unwrap();
    let tables =
        schema.features().iter().map(|feature| job.table(&feature.table, Table::dim(4)).unwrap());
    let tables: Vec<_> = tables.collect();
    let mut steps = job.manual_loop(OnNonFinite::Stop).unwrap();
    let files = downpour_data::open(&[case.path("ids.csv").to_str().unwrap()], &schema).unwrap();
    let batch_size = 16_384;
    let splits = files.splits().unwrap();
    for batch in Batches::new(Arc::new(files), Encoder::new(schema), splits, batch_size) {
        for (feature, table) in batch.unwrap().features.into_iter().zip(&tables) {
            let mut keys = feature.keys;
            let table = table.clone();
            keys.sort_unstable();
            let gradient = vec![1.0; keys.len() * 4];
            steps.push(0, None, vec![TableGradient { table, keys, gradient }], Vec::new()).unwrap();
        }
    }
    assert_job_size(&case, "ids", estimate, 20_000_000);
    for node in case.ok("psctl node list -o json").json().as_array().unwrap() {
        assert_close("resident", &estimate["server_bytes"], &node["memory_bytes"], 0.15);
    }
}
