//! Changing learning rates, schedules and optimizers between runs.

use serde_json::Value;

use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml --set train.log_dir=out \
    train.log_every=1steps";

/// Returns a field of the last `count` lines of `metrics.jsonl`.
fn last(case: &Case, field: &str, count: usize) -> Vec<f64> {
    let text = case.read("out/metrics.jsonl");
    let value = |line| serde_json::from_str::<Value>(line).unwrap()[field].as_f64().unwrap();
    text.lines().skip(text.lines().count() - count).map(value).collect()
}

fn auc(case: &Case) -> f64 {
    let report = case.ok("downpour-worker evaluate --config run.toml --data day2.csv").json();
    report["auc"].as_f64().unwrap()
}

/// Returns the variables of a job and its position in the data.
fn state(case: &Case, job: &str) -> (Value, Value) {
    let job = case.ok(&format!("psctl job describe {job} -o json")).json();
    (job["variables"].clone(), job["data"].clone())
}

#[test]
fn change_rate() {
    let case = Case::start("change-rate");
    case.ok(&format!("{TRAIN} --train day1.csv"));
    let day2 = case.ok(&format!("{TRAIN} --train day2.csv --set sparse.lr=0.01"));
    assert_contains(&day2.stderr, "lr 0.05 → 0.01");
    assert_eq!(last(&case, "lr_table", 65), [0.01; 65]);
    assert_eq!(last(&case, "run_samples", 1), [2000.0]);

    let before = auc(&case);
    let set = case.ok("psctl job set change-rate --tables --optimizer adam -o json").json();
    assert_eq!(set["variables"][0]["becomes"], "adam(lr 0.01)");
    assert_eq!(set["variables"][0]["state_reset"], true);
    assert_eq!(auc(&case), before, "another optimizer keeps the weights");
    assert_contains(&case.ok("psctl events").stdout, "optimizer adagrad → adam");

    let day3 =
        case.ok(&format!("{TRAIN} --train day1.csv --set sparse.lr=0.01 dense.optimizer=sgd"));
    assert_contains(&day3.stderr, "optimizer adam → sgd");
    let (variables, _) = state(&case, "change-rate");
    assert_eq!(variables[0]["optimizer"], "adam(lr 0.01)", "the operator's change stays");

    let done =
        case.ok(&format!("{TRAIN} --train day1.csv --set sparse.lr=0.01 dense.optimizer=sgd"));
    assert_contains(&done.stderr, "already trained");
    let longer = case.ok(&format!("{TRAIN} --train day1.csv --epochs 6 --set sparse.lr=0.01"));
    assert_contains(&longer.stderr, "optimizer sgd → adam");
}

#[test]
#[ignore = "slow"]
fn rate_zero_next_day() {
    let case = Case::start("rate-zero-next-day");
    let day1 = case.ok(&format!("{TRAIN} --train day1.csv"));
    assert_eq!(day1.stderr.matches("data remains").count(), 1, "{}", day1.stderr);
    assert_contains(&day1.stderr, "(5 of 65) did not change the model");
    let before = state(&case, "rate-zero-next-day");
    let first_auc = auc(&case);
    let error = case.refused(&format!("{TRAIN} --train day2.csv --set dense.optimizer=sgd"));
    assert_contains(&error, "`train.restart_schedule=true`");
    assert_eq!(state(&case, "rate-zero-next-day"), before);

    case.ok(&format!("{TRAIN} --train day2.csv --set sparse={{}} dense={{lr=0.01}}"));
    assert!(auc(&case) > first_auc + 0.1);

    // The first day has 13 steps, so it leaves one step of the schedule.
    let almost = format!(
        "{TRAIN} --job almost --epochs 1 --set sparse.lr_steps=14 dense.lr_steps=14 --train"
    );
    case.ok(&format!("{almost} day1.csv"));
    assert_contains(&case.refused(&format!("{almost} day2.csv")), "almost over at step 13");
}

#[test]
#[ignore = "slow"]
fn schedule_restarts_once_per_run_and_can_count_epochs() {
    let case = Case::start("rate-zero-next-day");
    case.ok(&format!("{TRAIN} --train day1.csv"));
    let restart = format!("{TRAIN} --train day2.csv --set train.restart_schedule=true");
    assert_contains(&case.ok(&restart).stderr, "schedule starts at step 65");
    assert_eq!(last(&case, "lr_table", 65)[0], 0.05);
    assert!(!case.ok(&restart).stderr.contains("schedule starts"));

    for day in ["day1.csv", "day2.csv"] {
        let run = case.ok(&format!(
            "{TRAIN} --train {day} --set sparse.lr_steps=5epochs dense.lr_steps=5epochs"
        ));
        assert!(!run.stderr.contains("data remains"), "{}", run.stderr);
        let rates = last(&case, "lr_table", 65);
        assert!(rates[0] == 0.05 && rates[64] < 1e-4, "{rates:?}");
        assert!(rates.is_sorted_by(|a, b| a > b && a - b < 0.002), "{rates:?}");
    }
}

#[test]
fn frozen_variables_stay_unchanged() {
    let case = Case::start("change-rate");
    let train = format!("{TRAIN} --train day1.csv");
    assert_contains(
        &case.refused(&format!("{train} --set variables.freeze=itme")),
        "no variable matches",
    );
    assert_contains(
        &case.refused(&format!("{train} --set variables.freeze=*")),
        "every variable is frozen",
    );
    case.refused("psctl job describe change-rate");

    let variables = "--set variables.freeze=['user','net/*'] variables.lr.item=0.02";
    case.ok(&format!("{train} {variables}"));
    assert_eq!([last(&case, "lr_table", 1), last(&case, "lr_dense", 1)], [[0.02], [0.0]]);
    case.ok("psctl job set change-rate --variable item --freeze");
    let next = format!("{TRAIN} --train day2.csv {variables}");
    assert_contains(&case.refused(&next), "--unfreeze");
}

#[test]
#[ignore = "slow"]
fn changes_survive_an_incremental_checkpoint() {
    let case = Case::start("change-rate");
    let train = format!("{TRAIN} --train day1.csv --checkpoints file://$PWD/saved");
    case.ok(&train);
    case.ok("psctl job set change-rate --optimizer rms-prop --lr 0.002");
    case.ok("psctl checkpoint create change-rate --incremental");
    let before = (state(&case, "change-rate").0, auc(&case));
    case.ok("psctl job delete change-rate --yes");
    case.ok(&train);
    assert_eq!((state(&case, "change-rate").0, auc(&case)), before);
    case.ok(&format!("{train} --epochs 6"));
    assert_eq!(last(&case, "lr_table", 1), [0.002]);
}
