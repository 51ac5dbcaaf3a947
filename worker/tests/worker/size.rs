//! Tests that the shards' row counts add up to the distinct keys of the data and are balanced
//! across servers.

use std::fmt::Write as _;
use std::process::Command;

use downpour_local::testing::run;

use crate::support::TestCluster;

#[test]
#[ignore = "slow"]
fn shard_rows_equal_distinct_keys_and_are_balanced() {
    let cluster = TestCluster::start();
    let coordinators = cluster.processes.coordinator_addresses();
    let users = 20_000;
    let items = 5_000;
    let mut text = String::from("user,item,click\n");
    for i in 0..users {
        writeln!(text, "{i},{},{}", i % items, i % 2).unwrap();
    }
    let data = cluster.file("train.csv", &text);
    let columns =
        "[[key]]\ncolumn = 'user'\n[[key]]\ncolumn = 'item'\n[[label]]\ncolumn = 'click'\n";
    let schema = cluster.file("schema.toml", &format!("dim = 2\n{columns}"));
    let train = ["train", "--coordinators", &coordinators, "--job", "size", "--model", "lr"];
    let mut worker = Command::new(env!("CARGO_BIN_EXE_downpour-worker"));
    run(worker.args(train).args(["--schema", &schema, "--train", &data])).success();

    // Servers report their rows every few seconds.
    assert_eq!(cluster.rows("size", users + items), users + items);
    let shards = cluster.psctl("shard list --job size");
    let shards = shards.as_array().unwrap();
    assert_eq!(shards.len(), 64);
    let rows = ["ps-0", "ps-1"].map(|server| -> u64 {
        let held = shards.iter().filter(|shard| shard["primary"] == server);
        held.map(|shard| shard["rows"].as_u64().unwrap()).sum()
    });
    assert_eq!(rows[0] + rows[1], users + items);
    assert!(rows[0].max(rows[1]) * 100 <= 55 * (users + items), "{rows:?}");
}
