//! Cases for the model and schema that a job stores.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml";

/// Returns everything about the case's job that a refused command must not change.
fn state(case: &Case) -> impl PartialEq + std::fmt::Debug + use<> {
    let status = case.cluster().status();
    let view = status.view.unwrap();
    (view.job, view.variables, status.properties, status.task_queue)
}

#[test]
fn schema_skew_is_refused_and_changes_nothing() {
    let case = Case::start("schema-skew");
    let trained = case.ok(&format!("{TRAIN} --train day1.csv --test test.csv")).json();
    let before = state(&case);
    for (flags, expected) in [
        ("--schema reordered.toml", "numbers was `price`, `age` and is `age`, `price`"),
        ("--schema salted.toml", r#"in feature `user`, `salt` was "user" and is "v2""#),
        ("--schema unscaled.toml", "in number `price`, `mean` was 50.0 and is 0.0"),
        ("--model lr", "`model.name` was deepfm and is lr"),
        ("--set model.norm=layer", "`model.norm` was none and is layer"),
        ("--set model.hidden=[16]", "`model.hidden` was 8 and is 16"),
    ] {
        let evaluate = "downpour-worker evaluate --config run.toml --data test.csv";
        for command in [evaluate, &format!("{TRAIN} --train day2.csv --set job.worker=1")] {
            assert_contains(&case.refused(&format!("{command} {flags}")), expected);
        }
    }
    assert_eq!(state(&case), before);
    let evaluated = case.ok("downpour-worker evaluate --job schema-skew --data test.csv").json();
    assert_eq!((&evaluated["auc"], &evaluated["model"]), (&trained["auc"], &"deepfm".into()));
}

#[test]
#[ignore = "slow"]
fn add_feature_is_refused_and_changes_nothing() {
    let case = Case::start("add-feature");
    case.ok(&format!("{TRAIN} --train day1.csv"));
    let before = state(&case);
    for (flags, expected) in [
        ("--schema added.toml", "feature `site` is new"),
        ("--schema added.toml --set sparse.lr=0.01", "`job.warm_start"),
        ("--schema dim8.toml", "`dim` was 4 and is 8"),
        ("--batch-size 0", "`train.batch_size`"),
        ("--fresh --set train.pipeline_depth=0", "`train.pipeline_depth`"),
        ("--fresh --set train.log_dir=day1.csv", "`train.log_dir`"),
        ("--fresh --set job.replicas=3 connect.timeout=1", "3 replicas"),
        ("--fresh --checkpoints ftp://host/dir", "ftp"),
        ("--fresh --checkpoints file://$PWD/day1.csv/saved", "check the path"),
    ] {
        assert_contains(&case.refused(&format!("{TRAIN} --train day2.csv {flags}")), expected);
        assert_eq!(state(&case), before, "{flags}");
    }
    assert_eq!(case.cluster().status().view.unwrap().variables.len(), 7);
}

#[test]
fn training_continues_without_model_flags() {
    let case = Case::start("add-feature");
    case.ok(&format!("{TRAIN} --train day1.csv --set model.init_std=0.02 job.compression=on"));
    let properties = case.cluster().status().properties;
    let day2 = "downpour-worker train --job add-feature --train day2.csv --set dense.lr=0.01";
    assert_contains(&case.ok(day2).stderr, "samples=400");
    assert_eq!(case.cluster().status().properties["features/0"], properties["features/0"]);
}

#[test]
fn only_one_of_two_racing_schemas_starts() {
    let case = Case::start("schema-skew");
    let start = |flags| {
        let mut command = case.command(&format!("{TRAIN} --train day1.csv {flags}"));
        command.stderr(Stdio::piped()).spawn().unwrap()
    };
    let workers = ["--set job.worker=1", "--set job.worker=2 --schema reordered.toml"].map(start);
    let mut outputs = workers.map(|worker| worker.wait_with_output().unwrap());
    outputs.sort_by_key(|output| output.status.code());
    assert_eq!(
        outputs.each_ref().map(|output| output.status.code()),
        [Some(0), Some(1)],
        "{outputs:?}"
    );
    assert_contains(&String::from_utf8_lossy(&outputs[1].stderr), "the order of the numbers");
}

#[test]
#[ignore = "slow"]
fn checkpoint_is_evaluated_without_touching_the_job() {
    let case = Case::start("schema-skew");
    let train = format!(
        "{TRAIN} --test test.csv --set job.keep_checkpoints=0 --checkpoints file://$PWD/saved \
         --train"
    );
    let day1 = case.ok(&format!("{train} day1.csv")).json();
    let saved = std::fs::read_dir(case.path("saved/schema-skew")).unwrap();
    let checkpoints = saved.map(Result::unwrap).filter(|entry| entry.path().is_dir());
    let first = checkpoints.map(|entry| entry.file_name()).max().unwrap();
    let first = first.to_str().unwrap();
    let day2 = case.ok(&format!("{train} day2.csv")).json();
    assert_ne!(day1["auc"], day2["auc"]);
    let before = state(&case);
    let evaluate = "downpour-worker evaluate --data test.csv --checkpoint";
    for (location, expected) in [
        ("file://$PWD/saved".to_owned(), &day2),
        ("saved/schema-skew/".to_owned(), &day2),
        (format!("file://$PWD/saved/{first} --config run.toml"), &day1),
        (format!("saved/schema-skew/{first}"), &day1),
    ] {
        assert_eq!(case.ok(&format!("{evaluate} {location}")).json()["auc"], expected["auc"]);
    }
    for (location, expected) in [
        ("saved --schema salted.toml", "`salt`"),
        ("saved --data none.csv", "none.csv"),
        ("saved/20260101T000000-000-00000000", "no checkpoint"),
        ("saved/best", "no best checkpoint"),
        ("saved --job other", "other"),
    ] {
        assert_contains(&case.refused(&format!("{evaluate} {location}")), expected);
    }
    let local =
        "psctl local -o json --coordinators 1 -- evaluate --checkpoint saved --data test.csv";
    assert_eq!(case.ok(local).json()["auc"], day2["auc"]);

    // Opening a FIFO blocks the evaluation while its temporary job exists.
    let jobs = || case.ok("psctl job list -o json").json().as_array().unwrap().len();
    assert!(Command::new("mkfifo").arg(case.path("scores")).status().unwrap().success());
    let mut stopped = case.command(&format!("{evaluate} saved --scores scores"));
    let mut stopped = stopped.stderr(Stdio::piped()).spawn().unwrap();
    while jobs() < 2 {
        assert!(stopped.try_wait().unwrap().is_none());
    }
    kill_process(Pid::from_child(&stopped), Signal::INT).unwrap();
    let mut log = BufReader::new(stopped.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains("stop requested")));
    let _fifo = File::options().read(true).write(true).open(case.path("scores")).unwrap();
    stopped.wait().unwrap();
    assert_eq!(jobs(), 1, "every temporary job is deleted");
    assert_eq!(state(&case), before);
}

#[test]
fn refused_first_command_creates_no_job() {
    let case = Case::start("add-feature");
    case.write("price.toml", &case.read("schema.toml").replace("\"click\"", "\"price\""));
    assert_contains(
        &case.refused(&format!("{TRAIN} --train day1.csv --schema price.toml")),
        "price",
    );
    assert_eq!(case.cluster().status().view, None);
}
