//! 8 of 64 shards carry 60% of the load and are all on one of four servers. Automatic rebalancing
//! must spread them and then stop moving shards.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::faults::Scenario;
use downpour_chaos_tests::scenario::{Options, run};

#[test]
#[ignore = "slow"]
fn hot_shards_are_spread_in_at_most_12_moves_under_load() -> Result<()> {
    // `cargo xtask chaos --scenario hot` watches for further moves for five minutes.
    let options = Options { quiet: Duration::from_secs(15), ..Options::default() };
    let report = run(Scenario::Hot, &options)?;
    let hot = report.hot.as_ref().context("the report has no hot-shard section")?;
    ensure!(hot.is_spread() && report.passed(), "{report:?}");
    ensure!(report.client_errors == 0 && report.pushes_unknown == 0, "{report:?}");
    Ok(())
}
