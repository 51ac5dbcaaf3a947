//! Cases for `psctl data inspect`: its schemas train, and its estimates match real jobs.

use downpour::models::Kind;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_local::testing::wait_for;
use serde_json::Value;

use super::Case;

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
    // The estimate covers the model. The job also holds its records, such as the drift profile.
    let properties = measured["properties"].as_object().unwrap().values();
    let attachments = properties.filter_map(|value| AttachmentName::parse(value.as_str()?));
    let record_bytes: u64 = attachments.map(|name| name.bytes).sum();
    let model_bytes = measured["bytes"].as_u64().unwrap() - record_bytes;
    assert_close("bytes", &estimate["bytes"], &model_bytes.into(), 0.05);
}

#[test]
fn starting_schema_trains_and_its_estimate_holds() {
    let case = Case::start("common");
    inspect(&case, "day1.csv --write-schema $PWD/new.toml");
    let options = "--schema $PWD/new.toml --model deepfm --optimizer-table adam --shards 4";
    let estimate = &inspect(&case, &format!("day1.csv {options}"))["estimate"];
    case.ok("downpour-worker train --job new --train day1.csv --schema new.toml --model deepfm \
        --set sparse.optimizer=adam job.shards=4");
    assert_job_size(&case, "new", estimate, estimate["rows"].as_u64().unwrap());
    for (kind, name, _) in Kind::ALL {
        let report = inspect(&case, &format!("day1.csv --schema $PWD/new.toml --model {name}"));
        assert_eq!(report["estimate"]["tables"][0]["dim"], kind.table_dim(16));
    }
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
            "downpour-worker train --job {set} --model deepfm --schema {set}.toml --train {train} \
             --test {test} --batch-size 256 --set model.hidden=[32] job.shards=2"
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
    let model = format!("--schema {DATASETS}/census-income.toml --model deepfm");
    let line = format!("{data} {model} --hidden 64,32 --replicas 2 --estimate-only");
    let estimate = &inspect(&case, &line)["estimate"];
    case.ok(&format!(
        "downpour-worker train --job demo --train {data} {model} --batch-size 4096 --set \
         model.hidden=[64,32] job.replicas=2"
    ));
    assert_job_size(&case, "demo", estimate, estimate["rows"].as_u64().unwrap());
}
