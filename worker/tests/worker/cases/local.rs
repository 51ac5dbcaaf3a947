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
