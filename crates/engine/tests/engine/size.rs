//! Tests that the shards' row counts add up to the distinct keys of the data and are balanced
//! across servers.

use std::fmt::Write as _;

use downpour_engine::{Features, Paths, Table};

use crate::support::{TestCluster, ones};

#[test]
#[ignore = "slow"]
fn shard_rows_equal_distinct_keys_and_are_balanced() {
    let cluster = TestCluster::start();
    let users = 20_000;
    let items = 5_000;
    let mut text = String::from("user,item,click\n");
    for i in 0..users {
        writeln!(text, "{i},{},{}", i % items, i % 2).unwrap();
    }
    let data = cluster.file("train.csv", &text);
    let job = cluster.cluster.job("size").open().unwrap();
    let [user, item] = ["user", "item"].map(|name| job.table(name, Table::dim(1)).unwrap());
    let features = Features::new().one("user", &user).one("item", &item).label("click");
    let mut steps = job.train(Paths::new([data]), features).start().unwrap();
    while let Some(mut step) = steps.next().unwrap() {
        let mut gradients = ones(&mut step);
        gradients.extend(ones(&mut step));
        step.push(None, gradients, Vec::new()).unwrap();
    }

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
