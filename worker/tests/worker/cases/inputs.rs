//! Input files: long delimiters, histories and unlabeled rows.

use super::{Case, assert_contains};

#[test]
fn delimiter_may_have_several_characters() {
    let case = Case::start("double-colon");
    let train = "downpour-worker train --config run.toml --train ratings.dat --test ratings.dat";
    let report = case.ok(train).json();
    assert_eq!(case.cluster().status().task_queue.unwrap().samples, 100);
    // This schema splits at single colons and ignores the empty fields between them.
    let single = case.ok(&format!("{train} --job single --schema workaround.toml")).json();
    assert_eq!(report["rmse"], single["rmse"]);
    // Other processors may round differently.
    assert!((report["rmse"].as_f64().unwrap() - 2.705_149_5).abs() < 1e-5, "{report}");
}

/// The label follows from the newest item of a history, which is the last one.
#[test]
#[ignore = "slow"]
fn history_can_keep_its_newest_items() {
    let case = Case::start("history-keeps-oldest");
    let train = "downpour-worker train --config run.toml --train train.txt --test test.txt";
    let oldest = case.ok(&format!("{train} --job oldest")).json();
    assert!(oldest["auc"].as_f64().unwrap() < 0.6, "{oldest}");

    case.write("schema.toml", &(case.read("schema.toml") + "keep = \"last\"\n"));
    assert_eq!(case.ok(&format!("{train} --checkpoints saved")).json()["auc"], 1.0);
    case.ok("psctl export history-keeps-oldest --from ./saved/ --to model");
    assert_contains(&case.read("model/features.json"), "\"last\"");
}

/// Hugging Face datasets give unlabeled rows the class -1.
#[test]
fn unlabeled_rows_are_not_trained_as_negatives() {
    let case = Case::start("unlabeled");
    let train =
        "downpour-worker train --job unlabeled --model lr --schema schema.toml --train hf.parquet";
    let error = case.refused(train);
    for expected in ["hf.parquet", "row ", "\"label\"", "-1", "missing"] {
        assert_contains(&error, expected);
    }
}
