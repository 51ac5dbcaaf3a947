//! The checks of the data and of the loss.

use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml --train train.ffm --test train.ffm";

#[test]
#[ignore = "slow"]
fn large_values_are_named_once_and_the_fix_works() {
    let case = Case::start("large-values");
    let trained = case.ok(TRAIN);
    assert_contains(trained.stderr.lines().next().unwrap(), "1 file, 200 rows, 5400 bytes");
    let column = "column \"f2.value\" (from 100000 to 900000)";
    assert_eq!(trained.stderr.matches(column).count(), 1, "{trained:?}");
    let warnings = trained.json()["warnings"].clone();
    assert_eq!(warnings.as_array().unwrap().len(), 1, "{warnings}");
    assert_contains(warnings[0].as_str().unwrap(), "constant prediction (0.69");
    let evaluated = case.ok("downpour-worker evaluate --config run.toml --data train.ffm");
    assert_contains(&evaluated.stderr, column);

    case.write("schema.toml", &(case.read("schema.toml") + "pool = 'sqrtn'\n"));
    let report = case.ok(&format!("{TRAIN} --fresh")).json();
    assert!(report["logloss"].as_f64().unwrap() < 0.7, "{report}");
    // The inputs of this case cannot predict its label, which is the only remaining problem.
    let [warning] = &report["warnings"].as_array().unwrap()[..] else { panic!("{report}") };
    assert_contains(warning.as_str().unwrap(), "the model has learned nothing useful");
}

#[test]
#[ignore = "slow"]
fn unsuitable_data_is_refused_before_the_job_is_deleted() {
    let case = Case::start("large-values");
    case.write("schema.toml", "weight='w'\nkey=[{column='a', dim=1}]\nlabel=[{column='y'}]");
    case.write("good.csv", "a,y,w\nx,0,1\nz,1,2\n");
    case.write("negative.csv", "a,y,w\nx,0,1\nz,0,2\n");
    case.write("unweighted.csv", "a,y\nx,0\nz,1\n");
    let train = "downpour-worker train --config run.toml --train";
    let trained = case.ok(&format!("{train} good.csv --test good.csv unweighted.csv"));
    assert_eq!(trained.stderr.matches("no weight column").count(), 1, "{trained:?}");
    assert_eq!(trained.json()["samples"], 4);
    for (data, expected) in [("negative.csv", "only one class"), ("unweighted.csv", "no column")] {
        assert_contains(&case.refused(&format!("{train} {data} --fresh")), expected);
    }
    assert_contains(&case.ok(&format!("{train} good.csv")).stderr, "already trained");
    let allowed = case.ok(&format!("{train} negative.csv --set train.allow_unlearnable=true"));
    assert_contains(&allowed.stderr, "only one class");
}

#[test]
#[ignore = "slow"]
fn rows_beyond_the_sample_decide_the_exit_status() {
    let case = Case::without_cluster("large-values");
    case.write("schema.toml", "key=[{column='a', dim=1}]\nlabel=[{column='y'}]");
    std::fs::create_dir(case.path("parts")).unwrap();
    // The sample reaches 256 tasks, and file 255 is not among them.
    (0..300).for_each(|at| case.write(&format!("parts/{at:03}.csv"), "a,y\nx,0\n"));
    let local = "psctl local --coordinators 1 --servers 1 --workers 2 -o json -- train --model lr \
        --set job.shards=1 --schema schema.toml --train parts";
    assert_contains(&case.refused(local), "none of the 300 rows is positive");
    case.write("parts/255.csv", "a,y\nx,1\n");
    let report = case.ok(&format!("{local} --test parts/000.csv")).json();
    let warnings = report["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 1, "{report}");
    assert_contains(warnings[0].as_str().unwrap(), "000.csv: label \"y\" has only one class");
}
