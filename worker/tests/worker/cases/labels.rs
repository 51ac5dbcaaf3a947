//! Several labels: objectives, weights, missing values and what the metrics cover.

use serde_json::json;

use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml --train gaps.csv --test gaps.csv";

#[test]
fn multi_task_masks_missing_labels() {
    let case = Case::start("multi-task");
    let trained = case.ok(TRAIN);
    let report = trained.json();
    assert_eq!(case.cluster().status().task_queue.unwrap().samples, 300);
    assert_eq!(report["labels"]["click"]["coverage"]["auc"]["covered"], 300);
    assert!(report["labels"]["buy"]["auc"].is_f64(), "{report}");
    assert_eq!(
        report["labels"]["buy"]["coverage"]["auc"],
        json!({"unit": "rows", "covered": 163, "left_out": 137, "reasons": {"missing_label": 137}})
    );
    // Batches of one row often lack `buy`, and have no variance to normalize by.
    let single =
        case.ok(&format!("{TRAIN} --job single --batch-size 1 --set model.norm=batch")).json();
    assert!(single["labels"]["buy"]["logloss"].as_f64().unwrap() < 1.0, "{single}");

    let buy = "column = \"buy\"";
    case.write("empty.csv", "click,user,item,price,age,buy\n1,u,i,1,1,\n0,v,i,1,1,\n");
    let empty = "downpour-worker train --config run.toml --job empty --train empty.csv";
    assert_contains(&case.refused(empty), "label \"buy\" is missing in all 2 training rows");
    let optional = case.read("schema.toml").replace(buy, &format!("{buy}\noptional = true"));
    case.write("schema.toml", &optional);
    let trained = case.ok(&format!("{empty} --test empty.csv"));
    assert_contains(&trained.stderr, "so it is not trained");
    let buy = &trained.json()["labels"]["buy"];
    assert!(buy["logloss"].is_null() && buy["coverage"]["logloss"]["undefined"].is_string());
}

#[test]
#[ignore = "slow"]
fn multi_task_has_an_objective_per_label() {
    let case = Case::start("multi-task");
    let error = case.refused(&format!("{TRAIN} --schema mixed.toml"));
    assert_contains(&error, "column \"watch\"");
    assert_contains(&error, "objective = \"regression\"");

    let mixed = case.read("mixed.toml");
    let with = |click: &str, watch: &str| {
        let schema = mixed.replace("\"click\"", &format!("\"click\"\n{click}"));
        case.write("mixed.toml", &schema.replace("\"watch\"", &format!("\"watch\"\n{watch}")));
    };
    with("", "objective = 'regression'");
    let report = case.ok(&format!("{TRAIN} --schema mixed.toml --epochs 3")).json();
    let click = &report["labels"]["click"];
    let watch = &report["labels"]["watch"];
    assert!(click["auc"].as_f64().unwrap() > 0.6, "{report}");
    assert!(watch["rmse"].is_f64() && watch["auc"].is_null(), "{report}");
    assert_contains(watch["coverage"]["auc"]["undefined"].as_str().unwrap(), "regression");

    // Weights may change between runs, but objectives may not.
    with("positive_weight = 2", "objective = 'regression'\nloss_weight = 0.01");
    case.ok(&format!("{TRAIN} --schema mixed.toml --epochs 4"));
    with("objective = 'regression'", "objective = 'regression'");
    let error = case.refused(&format!("{TRAIN} --schema mixed.toml --epochs 5"));
    assert_contains(&error, "`objective` was \"binary\" and is \"regression\"");
}
