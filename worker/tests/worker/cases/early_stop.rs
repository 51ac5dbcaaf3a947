//! Early stopping, the best checkpoint and learning rate plateaus.

use serde_json::Value;

use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml --train day1.csv --test test.csv";
/// The options of `run.toml` as flags.
const FLAGS: &str = "--job early-stop --set job.shards=4 --schema schema.toml --model deepfm \
    --set model.hidden=[32] --batch-size 32 --epochs 60 --set dense.lr=0.03 sparse.lr=0.2 \
    validation.every=13steps data.validation=test.csv validation.patience=5 --train day1.csv \
    --test test.csv";
const LOCAL: &str = "psctl local --coordinators 1 --servers 1 --replicas 1";
/// The AUC after 13 steps. Other processors may round differently.
const BEST_AUC: f64 = 0.751_019_991_840_065_3;

#[track_caller]
fn assert_best(auc: &Value) {
    assert!((auc.as_f64().unwrap() - BEST_AUC).abs() < 1e-6, "{auc}");
}

fn lines(case: &Case, file: &str) -> Vec<Value> {
    case.read(file).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn early_stop_keeps_the_best_model_and_is_remembered() {
    let case = Case::start("early-stop");
    let first = case.ok(TRAIN);
    assert_best(&first.json()["auc"]);
    assert_contains(&first.stderr, "samples=2400");

    // The next run shows that these commands leave the model as it is.
    case.write("no-item.csv", "click,user,price,age\n1,u5,19,48\n");
    let fresh = "downpour-worker train --config run.toml --train day2.csv --fresh";
    for (flags, expected) in [
        ("--set data.validation=no-item.csv", "no column \"item\""),
        ("--test no-item.csv", "no column \"item\""),
        ("--set validation.monitor=buy.auc", "no metric \"buy.auc\""),
    ] {
        assert_contains(&case.refused(&format!("{fresh} {flags}")), expected);
    }
    let second = case.ok(TRAIN);
    assert_best(&second.json()["auc"]);
    assert_contains(&second.stderr, "samples=0");
    assert_contains(&second.stderr, "stopped early; best auc 0.75102 at step 13");
    assert_best(
        &case.ok("downpour-worker evaluate --config run.toml --data test.csv").json()["auc"],
    );

    let validation = &case.ok("psctl job describe early-stop -o json").json()["validation"];
    assert_eq!(
        (&validation["stopped_early"], &validation["validations"]),
        (&true.into(), &6.into())
    );
    let uri = validation["best_checkpoint"]["uri"].as_str().unwrap();
    assert!(uri.ends_with("/scratch") && !case.path("state").exists(), "{uri}");
    case.ok(&format!("psctl export early-stop --from {uri} --to latest"));
    case.ok(&format!("psctl export early-stop --from {uri} --checkpoint best --to best"));
    let weights = |dir: &str| std::fs::read(case.path(dir).join("dense.safetensors")).unwrap();
    assert_eq!(weights("latest"), weights("best"));

    case.ok("downpour-worker train --config run.toml --train day2.csv --epochs 1 --set \
        train.log_dir=day2");
    let next_day = &lines(&case, "day2/evaluations.jsonl")[0];
    assert_eq!((&next_day["validation"], &next_day["best"]), (&1.into(), &true.into()));
    assert!(case.path("day2/best-model/early-stop").is_dir());
}

#[test]
#[ignore = "slow"]
fn early_stop_ends_every_worker() {
    let case = Case::without_cluster("early-stop");
    let run = case.ok(&format!("{LOCAL} --workers 2 -o json -- train {FLAGS}"));
    let report = run.json();
    assert_best(&report["test_auc"]);
    assert_eq!(report["samples"], 2400);
    assert_eq!(report["validations"].as_array().unwrap().len(), 6);
    assert_eq!(report["saved"], Value::Null);
    assert_contains(&run.stderr, "validation 1  step 13  epoch 1  auc 0.75102");
}

#[test]
#[ignore = "slow"]
fn early_stop_survives_a_new_cluster_and_retention() {
    let case = Case::without_cluster("early-stop");
    let train = format!(
        "{LOCAL} --workers 1 -o json -- train {FLAGS} --checkpoints file://$PWD/saved --set \
         job.checkpoint_every=1epoch job.keep_checkpoints=1"
    );
    assert_eq!(case.ok(&train).json()["samples"], 2400);
    let again = case.ok(&train).json();
    assert_eq!(again["samples"], 0);
    assert_best(&again["test_auc"]);
    let listed = case.ok("psctl checkpoint list file://$PWD/saved -o json").json();
    let best = listed.as_array().unwrap().iter().filter(|one| one["best"] == true);
    let best: Vec<&Value> = best.map(|one| &one["checkpoint"]).collect();
    assert_eq!(best, [&again["validation"]["best_checkpoint"]["checkpoint"]]);
}

#[test]
#[ignore = "slow"]
fn stop_inside_tasks_restores_the_model_that_was_scored() {
    let case = Case::without_cluster("early-stop");
    let day = case.read("day1.csv");
    let (header, rows) = day.split_once('\n').unwrap();
    for part in 0..9 {
        case.write(&format!("part-{part}.csv"), &format!("{header}\n{}", rows.repeat(50)));
    }
    let flags =
        FLAGS.replace("day1.csv", "part-*.csv --set train.shuffle=false train.pipeline_depth=2");
    let report = case.ok(&format!("{LOCAL} --workers 3 -o json -- train {flags}")).json();
    assert_eq!(report["test_auc"], report["validation"]["best"]["value"]);
    assert_eq!(report["validation"]["stopped_early"], true);
    assert!(report["samples"].as_u64().unwrap() < 9 * 20_000, "{report}");
}

#[test]
#[ignore = "slow"]
fn plateau_lowers_the_rate_from_the_next_epoch() {
    let case = Case::start("early-stop");
    case.ok(&format!(
        "{TRAIN} --epochs 4 --set validation.every=1epoch train.log_every=1epoch \
         validation.plateau_patience=0 validation.plateau_factor=0.5 validation.min_delta=1 \
         train.log_dir=out"
    ));
    let rate = |line: &Value| (line["clock"].as_u64().unwrap(), line["lr_table"].as_f64().unwrap());
    let rates: Vec<_> = lines(&case, "out/metrics.jsonl").iter().map(rate).collect();
    assert_eq!(rates, [(13, 0.2), (26, 0.2), (39, 0.1), (52, 0.05)]);
    assert_eq!(lines(&case, "out/evaluations.jsonl").len(), 4);
    assert_best(
        &case.ok("downpour-worker evaluate --config run.toml --data test.csv").json()["auc"],
    );

    case.ok(&format!("{TRAIN} --epochs 5 --set train.log_every=1epoch train.log_dir=plain"));
    assert_eq!(rate(&lines(&case, "plain/metrics.jsonl")[0]).1, 0.2, "it has no plateau flags");
}

#[test]
fn local_rejects_a_bad_worker_flag_before_it_starts() {
    let case = Case::without_cluster("early-stop");
    let error = case.refused(&format!("{LOCAL} -- train {FLAGS} --set validation.monitor=auk"));
    assert_contains(&error, "unknown metric \"auk\"");
    assert!(!error.contains("starting"), "{error}");
}
