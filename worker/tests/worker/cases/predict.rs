//! Scoring new rows.

use serde_json::Value;

use super::Case;

/// Trains the case's job, and returns the probabilities that evaluation gives for `data`.
fn train_and_evaluate(case: &Case, data: &str) -> Vec<f32> {
    case.ok("downpour-worker train --config run.toml --train day1.csv");
    case.ok(&format!("downpour-worker evaluate --config run.toml --data {data} --scores logits"));
    case.read("logits")
        .lines()
        .map(|logit| 1.0 / (1.0 + (-logit.parse::<f32>().unwrap()).exp()))
        .collect()
}

/// Exports the job and scores with it. Returns the kept column, the probabilities and the report.
fn predict(case: &Case, export: &str, flags: &str) -> (Vec<String>, Vec<f32>, Value) {
    case.ok(&format!("psctl export {export} --take --from file://$PWD/saved --to model"));
    let report = case.ok(&format!("psctl predict --model model {flags} --to out.csv -o json"));
    let text = case.read("out.csv");
    let rows = text.lines().skip(1).map(|line| line.split_once(',').unwrap());
    let (kept, scores) =
        rows.map(|(kept, score)| (kept.into(), score.parse::<f32>().unwrap())).unzip();
    (kept, scores, report.json())
}

#[track_caller]
fn assert_close(actual: &[f32], expected: &[f32]) {
    let is_close = actual.iter().zip(expected).all(|(a, b)| (a - b).abs() <= 1e-5);
    assert!(is_close && actual.len() == expected.len(), "{actual:?} and {expected:?}");
}

#[test]
fn unlabeled_rows_are_scored_and_keep_their_ids() {
    let case = Case::start("predict-unlabeled");
    let expected = train_and_evaluate(&case, "unlabeled.csv");
    let (ids, scores, _) = predict(&case, "predict-unlabeled", "--data unlabeled.csv --keep id");
    assert_eq!(ids, Vec::from_iter((1..=5).map(|n| format!("1800000000000000000{n}"))));
    assert_close(&scores, &expected);
    assert!(scores[0] > 0.7 && scores[1] < 0.3, "{scores:?}");

    for (flag, input) in [("--scores", "day1.csv"), ("--report", "run.toml")] {
        let before = case.read(input);
        let evaluate = "downpour-worker evaluate --config run.toml --data day1.c*";
        let refused = case.run(&format!("{evaluate} {flag} {input}"));
        super::assert_contains(&refused.stderr, "this file is an input");
        assert_eq!(case.read(input), before);
    }
}

#[test]
fn unseen_keys_can_score_like_missing_ones_and_are_counted() {
    let case = Case::start("unseen-keys");
    // Three rows have unknown users, and the last has none.
    let initial = train_and_evaluate(&case, "unseen.csv");
    assert!(initial[..3].iter().all(|score| (score - initial[3]).abs() > 1e-4), "{initial:?}");
    let (_, scores, report) =
        predict(&case, "unseen-keys --unseen zero", "--data unseen.csv --keep item");
    assert_close(&scores, &[initial[3]; 4]);
    let unseen =
        |at: usize| ["name", "unseen_keys"].map(|field| report["features"][at][field].to_string());
    assert_eq!([unseen(0), unseen(1)], [["\"user\"", "3"], ["\"item\"", "0"]]);
}
