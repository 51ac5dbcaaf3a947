//! Cases for `psctl local`.

use super::{Case, assert_contains};

#[test]
fn local_one_server_trains_with_one_replica() {
    let trained = Case::without_cluster("common").ok(
        "psctl local -o json --coordinators 1 --servers 1 --workers 1 -- train --model lr --schema \
         schema.toml --train day1.csv",
    );
    assert_contains(&trained.stderr, "using 1 replica per shard");
    assert_eq!(trained.json()["samples"], 400);
}

#[test]
fn local_evaluates_the_final_model_once() {
    let case = Case::start("common");
    // A config file may name a cluster, but `psctl local` must not train there.
    let coordinators = case.cluster().processes.coordinator_addresses();
    case.write("remote.toml", &format!("connect.coordinators = '{coordinators}'"));
    let trained =
        case.ok("psctl local -o json --coordinators 1 --servers 1 --workers 2 --dir run -- train \
            --config remote.toml --model lr --schema schema.toml --set job.shards=2 \
            --batch-size 32 --epochs 2 --train day1.csv day2.csv --test test.csv \
            --checkpoints file://$PWD/saved");
    assert_eq!(case.cluster().psctl("job list"), serde_json::json!([]));
    assert_eq!(trained.stderr.matches("evaluating\n").count(), 1, "{}", trained.stderr);
    assert_contains(&case.read("run/logs/worker-1.log"), "trained");
    let report = trained.json();
    assert_eq!(report["samples"], 1600);
    assert_eq!(report["model"], "lr");
    let saved = case.ok("downpour-worker evaluate --checkpoint saved --data test.csv").json();
    assert_eq!(report["test_logloss"], saved["logloss"]);
}

#[test]
fn local_rejects_flags_that_do_not_suit_its_cluster() {
    let case = Case::without_cluster("common");
    for (command, problem) in [
        ("evaluate", "requires --checkpoint"),
        ("train --set job.worker=2", "`job.worker` is set by psctl"),
        ("train --coordinators=a:1", "`connect.coordinators` is set by psctl"),
        ("train --test", "--test"),
    ] {
        let refused = case.run(&format!("psctl local -- {command}"));
        assert_eq!(refused.status, Some(2), "{refused:?}");
        assert_contains(&refused.stderr, problem);
    }
}

#[test]
fn local_prints_the_help_of_the_worker() {
    let help = Case::without_cluster("common").ok("psctl local -- train --help");
    assert_contains(&help.stdout, "--batch-size");
    assert_contains(&help.stdout, "keep_checkpoints");
}
