//! End-to-end tests of the worker binary on a real cluster: training, evaluation, stopping and
//! error messages.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use downpour_local::testing::{run, wait_until};
use downpour_local::{Error, Process};

use crate::support::{SCHEMA, TestCluster, clicks};

impl TestCluster {
    fn worker(&self, arguments: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_downpour-worker"));
        command.env("XDG_STATE_HOME", self.path("state"));
        command.args(self.arguments(arguments)).output().expect("the binary runs")
    }

    /// Splits a command line. `@name` expands to a file in the test directory, and `@cluster` to
    /// the coordinator addresses.
    fn arguments(&self, arguments: &str) -> Vec<String> {
        let replace = |word: &str| match word.split_once('@') {
            Some((_, "cluster")) => self.processes.coordinator_addresses(),
            Some((key, file)) => format!("{key}{}", self.path(file).display()),
            None => word.to_owned(),
        };
        arguments.split_whitespace().map(replace).collect()
    }

    /// Runs an example of the SDK, and returns what it prints.
    fn example(&self, name: &str) -> String {
        let examples = Path::new(env!("CARGO_BIN_EXE_downpour-worker")).with_file_name("examples");
        let mut command = Command::new(examples.join(name));
        run(command.arg(self.processes.coordinator_addresses())).success().to_owned()
    }

    /// Returns the model's prediction for each row.
    fn scores(&self, arguments: &str) -> Vec<f32> {
        let evaluated = self.worker(&format!("evaluate {arguments} --scores @scores"));
        assert!(evaluated.status.success(), "{}", String::from_utf8_lossy(&evaluated.stderr));
        let scores = std::fs::read_to_string(self.path("scores")).unwrap();
        scores.lines().map(|line| line.parse().unwrap()).collect()
    }

    fn with_clicks() -> Self {
        let cluster = Self::start();
        cluster.write_clicks();
        cluster
    }

    fn write_clicks(&self) {
        self.file("schema.toml", SCHEMA);
        self.file("train.csv", &clicks(4000));
        self.file("test.csv", &clicks(500));
    }
}

fn report(output: &Output) -> serde_json::Value {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {errors}"))
}

fn error_line(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    text.lines().last().unwrap_or_default().to_owned()
}

#[test]
#[ignore = "slow"]
fn evaluate_matches_final_training_report_for_every_model() {
    let cluster = TestCluster::with_clicks();
    for (model, more) in [
        ("lr", "--set sparse.lr=0.3"),
        ("deepfm", "--set model.hidden=[16,8] model.dropout=0.1 model.l2=0.0001 clip_norm=5"),
    ] {
        let common =
            format!("--coordinators @cluster --job {model} --model {model} --schema @schema.toml");
        let trained = cluster.worker(&format!(
            "train {common} {more} --train @train.csv --test @test.csv --batch-size 100 \
             --epochs 3 --set dense.lr=0.01 job.shards=8 train.log_dir=@{model} \
             validation.every=50steps data.validation=@test.csv"
        ));
        let at_the_end = report(&trained);
        assert!(at_the_end["auc"].as_f64().unwrap() > 0.8, "{model}: {at_the_end}");
        let evaluated =
            report(&cluster.worker(&format!(
                "evaluate {common} {more} --data @test.csv --report @report.json"
            )));
        for metric in ["auc", "logloss", "accuracy", "samples"] {
            assert_eq!(evaluated[metric], at_the_end[metric], "{model}, {metric}");
        }
        let evaluations =
            std::fs::read_to_string(cluster.path(model).join("evaluations.jsonl")).unwrap();
        assert_eq!(evaluations.lines().count(), 2, "120 steps, one for every 50: {evaluations}");
        let written = std::fs::read_to_string(cluster.path("report.json")).unwrap();
        assert_eq!(serde_json::from_str::<serde_json::Value>(&written).unwrap(), evaluated);
    }
}

#[test]
fn l2_penalty_applies_to_unpooled_rows() {
    let cluster = TestCluster::start();
    let schema =
        "dim = 1\n[[key]]\ncolumn = \"pair\"\nseparator = \"|\"\n[[label]]\ncolumn = \"y\"\n";
    cluster.file("schema.toml", schema);
    cluster.file("train.csv", &format!("pair,y\n{}", "a|b,0\na|b,1\n".repeat(100)));
    cluster.file("apart.csv", "pair,y\na,0\nb,0\n");
    let common = "--coordinators @cluster --job ridge --model lr --schema @schema.toml";
    let trained = cluster.worker(&format!(
        "train {common} --train @train.csv --batch-size 2 --set job.shards=4 \
         model.init_std=1 model.l2=1 sparse.optimizer=sgd sparse.lr=0.1"
    ));
    assert!(trained.status.success(), "{}", String::from_utf8_lossy(&trained.stderr));
    let scores = cluster.scores(&format!("{common} --data @apart.csv"));
    // Both keys get the same loss gradient, so only the penalty can bring their weights together.
    assert!((scores[0] - scores[1]).abs() < 1e-3, "{scores:?}");
}

#[test]
fn sample_in_a_short_batch_counts_as_much_as_any_other() {
    let cluster = TestCluster::start();
    cluster.file("schema.toml", "dim = 1\n[[key]]\ncolumn = \"id\"\n[[label]]\ncolumn = \"y\"\n");
    cluster.file("train.csv", "id,y\na,1\nb,0\nc,1\nd,0\ne,1\n");
    let common = "--coordinators @cluster --job short --model lr --schema @schema.toml";
    let trained = cluster.worker(&format!(
        "train {common} --train @train.csv --batch-size 4 --set train.shuffle=false job.shards=4 \
         model.init_std=0 sparse.optimizer=sgd sparse.lr=1 dense.lr=1e-9"
    ));
    assert!(trained.status.success(), "{}", String::from_utf8_lossy(&trained.stderr));
    let scores = cluster.scores(&format!("{common} --data @train.csv"));
    // Each key has one sample, whose gradient is 0.5 divided by the batch size.
    assert!(scores.iter().all(|logit| (logit.abs() - 0.125).abs() < 1e-5), "{scores:?}");
    assert_eq!(scores.len(), 5);
}

#[test]
#[ignore = "slow"]
fn ftrl_l1_keeps_weights_zero_and_init_mismatch_is_reported() {
    let cluster = TestCluster::with_clicks();
    let schema = "dim = 1\n[[key]]\ncolumn = \"user\"\n[[label]]\ncolumn = \"click\"\n";
    cluster.file("users.toml", schema);
    let common = "--coordinators @cluster --job sparse --model lr --schema @users.toml";
    let train = format!(
        "train {common} --train @train.csv --set job.shards=4 \
         sparse.optimizer=ftrl sparse.ftrl_l1=1000"
    );
    let trained = cluster.worker(&train);
    assert!(trained.status.success(), "{}", String::from_utf8_lossy(&trained.stderr));
    let scores = cluster.scores(&format!("{common} --data @test.csv"));
    assert!(
        scores.iter().all(|score| *score == scores[0]),
        "only the bias should contribute: {scores:?}"
    );
    let differs = error_line(&cluster.worker(&format!("{train} --set model.init_std=0.01")));
    assert!(differs.contains("`model.init_std` was 0.0 and is 0.01"), "{differs}");
}

#[test]
#[ignore = "slow"]
fn evaluation_defaults_to_training_objective() {
    let cluster = TestCluster::with_clicks();
    let common = "--coordinators @cluster --job m --model lr --schema @schema.toml";
    let train = format!("train {common} --train @train.csv --set model.objective=regression");
    assert!(cluster.worker(&train).status.success());
    let evaluate = format!("evaluate {common} --data @test.csv");
    assert_eq!(report(&cluster.worker(&evaluate))["auc"].as_f64(), None, "regression has no AUC");
    let refused = error_line(&cluster.worker(&format!("{evaluate} --set model.objective=binary")));
    assert!(refused.contains("`model.objective` was regression and is binary"), "{refused}");
}

#[test]
#[ignore = "slow"]
fn mf_bpr_example_learns_user_preferences() {
    let text = TestCluster::start().example("mf_bpr");
    let trained: serde_json::Value = serde_json::from_str(&text).unwrap();
    // A random ranking scores 10/151 = 0.07. Ranking the 31 remaining liked items first scores
    // 10/31 = 0.32.
    assert!(trained["hr@10"].as_f64().unwrap() > 0.2, "{trained}");
}

#[test]
fn non_finite_value_names_its_rows_and_stops_or_skips() {
    let cluster = TestCluster::with_clicks();
    let mut lines: Vec<String> = clicks(1000).lines().map(str::to_owned).collect();
    lines[700] = "3,1,3e38,1".into();
    cluster.file("poisoned.csv", &lines.join("\n"));
    // Two hidden layers amplify the value beyond the range of `f32`.
    let train = "train --coordinators @cluster --model deepfm --schema @schema.toml \
        --train @poisoned.csv --batch-size 100 --set train.shuffle=false job.shards=4 \
        model.hidden=[64,64] dense.lr=0.5 dense.optimizer=sgd";
    let stopped =
        error_line(&cluster.worker(&format!("{train} --job stop --set train.log_dir=@stop")));
    assert!(stopped.contains("poisoned.csv") && stopped.contains("rows 602 to 701"), "{stopped}");
    let saved = std::fs::read_dir(cluster.path("stop")).unwrap();
    let saved = saved.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(saved.into_iter().any(|name| name.starts_with("nonfinite-")), "the batch is saved");
    let skipped =
        cluster.worker(&format!("{train} --job skip --set train.log_dir=@skip on_nonfinite=skip"));
    assert!(skipped.status.success(), "{}", String::from_utf8_lossy(&skipped.stderr));
    let log = std::fs::read_to_string(cluster.path("skip").join("metrics.jsonl")).unwrap();
    assert!(log.contains("\"skipped_steps\":1"), "{log}");

    let diverging = "train --coordinators @cluster --job spoilt --model deepfm --set \
        model.hidden=[16] --schema @schema.toml --train @train.csv --batch-size 10 --set \
        job.shards=4 dense.optimizer=sgd dense.lr=1e30 on_nonfinite=skip train.log_dir=@spoilt";
    assert!(
        error_line(&cluster.worker(diverging)).contains("train.csv"),
        "a diverged run must fail"
    );
    assert_eq!(
        std::fs::read_dir(cluster.path("spoilt")).unwrap().count(),
        11,
        "ten batch dumps and metrics.jsonl"
    );
}

#[test]
fn sigterm_ends_a_worker_cleanly() {
    stop_after_some_steps("").unwrap();
}

#[test]
fn stopped_worker_exits_with_stopped_status() {
    let ended = stop_after_some_steps("--set stopped_status=75").unwrap_err();
    assert!(ended.to_string().contains("75"), "{ended}");
}

#[test]
fn stopped_evaluation_exits_with_failure() {
    let cluster = TestCluster::with_clicks();
    let common = "--coordinators @cluster --job m --model lr --schema @schema.toml";
    assert!(cluster.worker(&format!("train {common} --train @train.csv")).status.success());
    // Enough data for the evaluation to take many seconds.
    let rows = clicks(4000);
    let (head, body) = rows.split_once('\n').unwrap();
    cluster.file("long.csv", &format!("{head}\n{}", body.repeat(1000)));
    let arguments =
        cluster.arguments(&format!("evaluate {common} --scores @scores --data @long.csv"));
    let mut worker = cluster.processes.run("worker", "downpour-worker", arguments).unwrap();
    let scores = cluster.path("scores");
    wait_until("there are scores", || {
        worker.check().unwrap();
        std::fs::metadata(&scores).is_ok_and(|file| file.len() > 0)
    });
    worker.terminate().unwrap();
    let ended = worker.wait_success(Duration::from_secs(30)).unwrap_err();
    assert!(ended.to_string().contains("143"), "{ended}");
}

#[test]
#[ignore = "slow"]
fn resumed_training_appends_to_evaluation_log() {
    let cluster = TestCluster::with_clicks();
    let lines = |epochs: u32| {
        let trained = cluster.worker(&format!(
            "train --coordinators @cluster --job goes-on --model lr --schema @schema.toml \
             --train @train.csv --batch-size 100 --set job.shards=4 train.log_dir=@out --epochs \
             {epochs} --set validation.every=20steps data.validation=@test.csv",
        ));
        assert!(trained.status.success(), "{}", String::from_utf8_lossy(&trained.stderr));
        std::fs::read_to_string(cluster.path("out").join("evaluations.jsonl")).unwrap()
    };
    let first = lines(1);
    assert_eq!(first.lines().count(), 2, "{first}");
    let both = lines(2);
    assert!(both.starts_with(&first) && both.lines().count() == 4, "{both}");
}

/// Starts a worker whose training outlasts the test, and waits for its first steps.
fn start_long_training(cluster: &TestCluster, more: &str) -> Process {
    let arguments = cluster.arguments(&format!(
        "train --coordinators @cluster --job long --model lr --schema @schema.toml \
         --train @train.csv --batch-size 16 --epochs 100000 --set job.shards=4 train.log_dir=@out \
         train.log_every=5steps {more}",
    ));
    let mut worker = cluster.processes.run("worker", "downpour-worker", arguments).unwrap();
    let log = cluster.path("out").join("metrics.jsonl");
    wait_until("the worker logs steps", || {
        worker.check().unwrap();
        std::fs::read_to_string(&log).unwrap_or_default().lines().count() >= 2
    });
    worker
}

fn stop_after_some_steps(more: &str) -> Result<(), Error> {
    let cluster = TestCluster::with_clicks();
    let mut worker = start_long_training(&cluster, more);
    worker.terminate().unwrap();
    let ended = worker.wait_success(Duration::from_secs(30));
    let log = std::fs::read_to_string(cluster.path("out").join("metrics.jsonl")).unwrap();
    assert!(
        log.lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()),
        "{log}"
    );
    ended
}

/// A command that resets the job of [`start_long_training`].
const FRESH: &str = "train --coordinators @cluster --job long --model lr --schema @schema.toml \
    --train @train.csv --set job.shards=4 --fresh";

#[test]
#[ignore = "slow"]
fn fresh_is_rejected_while_another_chief_trains() {
    let cluster = TestCluster::with_clicks();
    let mut worker = start_long_training(&cluster, "");
    let rejected = error_line(&cluster.worker(FRESH));
    assert!(rejected.contains("`job.worker`"), "{rejected}");
    assert!(worker.poll().unwrap().is_none(), "{}", worker.tail());
}

#[test]
#[ignore = "slow"]
fn fresh_succeeds_despite_stale_session_of_killed_chief() {
    let cluster = TestCluster::start_with_coordinator(&["--session-timeout-ms", "600000"]);
    cluster.write_clicks();
    start_long_training(&cluster, "").kill().unwrap();
    let again = cluster.worker(FRESH);
    assert!(again.status.success(), "{}", String::from_utf8_lossy(&again.stderr));
}

#[test]
#[ignore = "slow"]
fn errors_name_the_flag_file_and_column() {
    let cluster = TestCluster::with_clicks();
    cluster.file("nan.csv", "user,items,x,click\n1,2,0.5,1\n1,2,0.5,nan\n");
    cluster.file("wrong.toml", &SCHEMA.replace("\"user\"", "\"usr\""));
    let base = "--coordinators @cluster --job bad --set job.shards=4";
    let unreachable = "train --coordinators 127.0.0.1:1 --job bad --model lr --schema @schema.toml --train @train.csv";
    let failed = 1;
    let usage = 2;
    for (status, arguments, words) in [
        (usage, format!("train {base} --schema @schema.toml --train @train.csv"), vec!["--model"]),
        (usage, format!("train {base} --model lr --train @train.csv"), vec!["--schema"]),
        (usage, format!("train {base} --model what --schema @schema.toml --train @train.csv"), vec!["what", "deepfm"]),
        (failed, format!("train {base} --model lr --schema @schema.toml --train @none.csv"), vec!["none.csv"]),
        (failed, format!("train {base} --model lr --schema @schema.toml --train @nan.csv"), vec!["nan.csv", "3", "click"]),
        (failed, "train --coordinators @cluster --job typo --model lr --schema @wrong.toml --train @train.csv".into(), vec!["usr", "user", "train.csv"]),
        (usage, format!("train {base} --model lr --schema @schema.toml --train @train.csv \
            --device cuda:x"), vec!["`device`", "cuda:x"]),
        (usage, format!("train {base} --model lr --schema @schema.toml --train @train.csv --set \
            train.log_every=often"), vec!["`train.log_every`"]),
        (usage, format!("train {base} --model deepfm --schema @schema.toml --train @train.csv \
            --set model.hidden=[8,0]"), vec!["`model.hidden`", "0"]),
        (usage, format!("train {base} --model lr --schema @schema.toml --train @train.csv --config @schema.toml"), vec!["--config", "dim"]),
        (failed, "evaluate --coordinators @cluster --job none --model lr --schema @schema.toml --data @test.csv".into(), vec!["none"]),
        (usage, format!("train {base} --model lr --schema @schema.toml --train @train.csv --set \
            validation.patience=2"), vec!["`data.validation`", "[validation]"]),
        // These must fail before training or --fresh touches the cluster, whose address is
        // unreachable.
        (failed, format!("{unreachable} --test @none.csv"), vec!["none.csv"]),
        (failed, format!("{unreachable} --set validation.every=5steps data.validation=@none.csv"), vec!["none.csv"]),
        (usage, format!("{unreachable} --set sparse.lr_steps=5 dense.lr_steps=5"), vec!["`lr_steps`"]),
        (usage, format!("{unreachable} --set clip_norm=nan"), vec!["`clip_norm`"]),
        (usage, format!("{unreachable} --set model.init_std=-1"), vec!["table", "init.normal.std"]),
        (usage, format!("{unreachable} --set dense.optimizer=rowwise-adagrad"),
            vec!["dense weights", "rowwise_adagrad"]),
    ] {
        let text = cluster.worker(&arguments);
        assert_eq!(text.status.code(), Some(status), "{arguments}");
        let text = String::from_utf8_lossy(&text.stderr).into_owned();
        assert!(words.iter().all(|word| text.contains(word)), "{arguments}: {text}");
    }
    let differs = "train --coordinators @cluster --job other --model lr --schema @schema.toml --train \
         @train.csv --batch-size 500";
    assert!(cluster.worker(differs).status.success());
    let reseeded = cluster.worker(&format!("{differs} --set train.seed=2"));
    assert!(reseeded.status.success(), "{}", String::from_utf8_lossy(&reseeded.stderr));
    // This is rejected before the job is deleted, so the job keeps its optimizer.
    let rejected = cluster.worker(&format!("{differs} --fresh --set job.replicas=4"));
    let text = String::from_utf8_lossy(&rejected.stderr);
    assert!(rejected.status.code() == Some(usage) && text.contains("replicas"), "{text}");
    let changed = cluster.worker(&format!("{differs} --set train.seed=2 sparse.lr=0.9"));
    let text = String::from_utf8_lossy(&changed.stderr);
    assert_eq!(changed.status.code(), Some(1), "{text}");
    assert!(text.contains("already finished this data") && text.contains("lr 0.9"), "{text}");
    let same = cluster.worker(&format!("{differs} --set train.seed=2"));
    let text = String::from_utf8_lossy(&same.stderr);
    assert!(same.status.success() && text.contains("already trained"), "{text}");
    let longer = cluster.worker(&format!("{differs} --epochs 2 --set train.seed=2 sparse.lr=0.9"));
    let text = String::from_utf8_lossy(&longer.stderr);
    assert!(longer.status.success() && text.contains("lr 0.05 → 0.9"), "{text}");
}

#[test]
#[ignore = "slow"]
fn changed_schema_is_rejected_and_changes_nothing() {
    let cluster = TestCluster::with_clicks();
    let job = "--coordinators @cluster --job skew --model lr";
    let trained = format!("train {job} --schema @schema.toml --train @train.csv --test @test.csv");
    let auc = report(&cluster.worker(&trained))["auc"].clone();
    let before = cluster.status();
    cluster.file("other.toml", &SCHEMA.replace("\"user\"", "\"user\"\ntable = \"people\""));
    for command in ["train --train @train.csv --epochs 2", "evaluate --data @test.csv"] {
        let error = error_line(&cluster.worker(&format!("{command} {job} --schema @other.toml")));
        assert!(error.contains("feature `user`") && error.contains("\"people\""), "{error}");
    }
    let after = cluster.status();
    assert_eq!(after.properties, before.properties);
    assert_eq!(after.view.unwrap().variables, before.view.unwrap().variables);
    let evaluated = format!("evaluate {job} --schema @schema.toml --data @test.csv");
    assert_eq!(report(&cluster.worker(&evaluated))["auc"], auc);
}

#[test]
#[ignore = "slow"]
fn training_after_the_schedule_has_ended_is_rejected() {
    let cluster = TestCluster::with_clicks();
    let train = "train --coordinators @cluster --job ended --model lr --schema @schema.toml \
        --batch-size 100 --set sparse.lr_schedule=cosine dense.lr_schedule=cosine \
        sparse.lr_steps=20 dense.lr_steps=20 --train";
    for _ in 0..2 {
        assert!(cluster.worker(&format!("{train} @train.csv")).status.success());
    }
    let error = error_line(&cluster.worker(&format!("{train} @test.csv")));
    assert!(error.contains("has decayed to 0 by step 40"), "{error}");
}

#[test]
#[ignore = "slow"]
fn custom_loop_example_learns() {
    let text = TestCluster::start().example("custom_loop");
    let auc: f64 = text.split([' ', ',']).nth(1).and_then(|word| word.parse().ok()).unwrap();
    assert!(auc > 0.75, "{text}");
}

#[test]
#[ignore = "slow"]
fn early_stopping_ends_training() {
    let cluster = TestCluster::with_clicks();
    cluster.file(
        "run.toml",
        "model.name = 'lr'\nsparse.lr = 1e-20\ndense.lr = 1e-20\n\
         [train]\nbatch_size = 100\nepochs = 100",
    );
    let trained = cluster.worker(
        "train --config @run.toml --coordinators @cluster --job patient --schema @schema.toml \
         --train @train.csv --set job.shards=4 train.log_dir=@out validation.every=20steps \
         data.validation=@test.csv validation.patience=2",
    );
    assert!(trained.status.success(), "{}", String::from_utf8_lossy(&trained.stderr));
    let evaluations =
        std::fs::read_to_string(cluster.path("out").join("evaluations.jsonl")).unwrap();
    let clocks: Vec<(u64, bool)> = evaluations
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap())
        .map(|line| (line["clock"].as_u64().unwrap(), line["best"].as_bool().unwrap()))
        .collect();
    assert_eq!(clocks, [(20, true), (40, false), (60, false)]);
}

#[test]
fn binary_objective_rejects_out_of_range_labels() {
    let cluster = TestCluster::start();
    let schema =
        "[[label]]\ncolumn = \"label\"\n[[key]]\ncolumn = \"index\"\nraw = true\ndim = 1\n";
    cluster.file("schema.toml", schema);
    cluster.file("train.libsvm", "+1 1:1\n-1 2:1\n");
    let train = "train --coordinators @cluster --model lr --schema @schema.toml \
        --train @train.libsvm --set job.shards=4";
    let rejected = error_line(&cluster.worker(&format!("{train} --job binary")));
    assert!(rejected.contains("train.libsvm: row 2, column \"label\": label -1 "), "{rejected}");
    let trained =
        cluster.worker(&format!("{train} --job regression --set model.objective=regression"));
    assert!(trained.status.success(), "{}", String::from_utf8_lossy(&trained.stderr));
}
