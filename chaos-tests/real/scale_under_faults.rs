//! Scales a cluster from two servers to four and back while its processes are killed, paused and
//! partitioned. No push may be lost or applied twice.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::faults::Scenario;
use downpour_chaos_tests::scenario::{Options, run};

#[test]
#[ignore = "slow"]
fn no_push_is_lost_while_scaling_under_mixed_faults() -> Result<()> {
    let options = Options {
        duration: Duration::from_secs(5),
        seed: 5,
        bytes: 4 << 20,
        push_rows: 64,
        faults: Some(Scenario::Mixed),
        ..Options::default()
    };
    let report = run(Scenario::Scale, &options)?;
    ensure!(report.passed(), "{report:?}");
    let scale = report.scale.as_ref().context("the report has no scale section")?;
    ensure!(scale.rounds > 0 && scale.moves > 0, "{report:?}");
    ensure!(report.faults.values().sum::<u64>() > 0 && report.promotions > 0, "{report:?}");
    Ok(())
}
