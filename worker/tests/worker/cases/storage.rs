//! Cases for admission, eviction and half precision.

use super::warm_start::rows;
use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml";

/// Starts the case in which each day has 100 users who come once, and the same 5 regulars.
fn growing_table(settings: &str) -> Case {
    let case = Case::start("growing-table");
    case.write("schema.toml", &format!("{}\n[[table]]\n{settings}", case.read("schema.toml")));
    case
}

fn row_count(case: &Case, job: &str) -> u64 {
    case.ok(&format!("psctl table list {job} -o json")).json()[0]["rows"].as_u64().unwrap()
}

#[test]
fn admission_keeps_only_the_regulars() {
    let case = growing_table("admit_after = 2");
    for day in 1..=3 {
        case.ok(&format!("{TRAIN} --train day{day}.csv"));
    }
    assert_eq!(row_count(&case, "growing-table"), 5);
}

#[test]
fn expired_rows_stay_out_of_restores_and_exports() {
    let case = growing_table("expire_after = '1run'\nprecision = 'bf16'\neviction = 'lfu'");
    for day in 1..=3 {
        case.ok(&format!("{TRAIN} --train day{day}.csv --checkpoints ckpt"));
    }
    let listed = case.ok("psctl checkpoint list ckpt").stdout;
    assert_contains(&listed, "incremental");
    let live = rows(&case, "growing-table");
    assert_eq!(live["user"].len(), 105);
    case.ok("psctl checkpoint restore ckpt growing-table --as copy");
    assert_eq!(rows(&case, "copy"), live);
    assert_eq!(rows(&case, &case.path("ckpt").display().to_string()), live);
    case.ok("psctl export growing-table --from ckpt --to export");
    let exported = rows(&case, &case.path("export").display().to_string());
    assert!(exported["user"].keys().eq(live["user"].keys()));
}

#[test]
fn dry_run_counts_the_rows_that_a_budget_removes() {
    let case = growing_table("");
    case.ok(&format!("{TRAIN} --train day1.csv"));
    let set = "psctl table set growing-table user --max-rows 40 -o json";
    assert_eq!(case.ok(&format!("{set} --dry-run")).json()["tables"][0]["over_budget"], 65);
    assert_contains(&case.refused(set), "--yes");
    assert_eq!(row_count(&case, "growing-table"), 105);
    case.ok(&format!("{set} --yes"));
    // The budget outlasts a worker whose schema does not mention it.
    case.ok(&format!("{TRAIN} --train day2.csv"));
    assert_eq!(row_count(&case, "growing-table"), 40);
    case.write(
        "vectors.csv",
        &(0..41).fold("id,v\n".into(), |text, id| format!("{text}u{id},1\n")),
    );
    let import = "psctl table import growing-table user --from vectors.csv";
    assert_contains(&case.refused(import), "the budget of table \"user\" is 40 rows");
    assert_contains(
        &case.refused("psctl table set growing-table user --max-bytes 2x"),
        "max_bytes",
    );
}
