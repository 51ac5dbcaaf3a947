//! A small version of the `workers` scenario: one worker is killed in the middle of an epoch and
//! another joins, and every sample is still trained.

use anyhow::{Result, ensure};
use downpour_chaos_tests::workers::{Sizes, run};
use downpour_local::{Interrupt, binary};

/// Skipped if `downpour-chaos-worker`, which needs LibTorch, has not been built.
#[test]
#[ignore = "slow"]
fn every_sample_is_trained_when_a_worker_is_replaced() -> Result<()> {
    if let Err(missing) = binary("downpour-chaos-worker", None) {
        eprintln!("skipped: {missing}");
        return Ok(());
    }
    let sizes = Sizes {
        rows: 10_000,
        task_rows: 100,
        test_rows: 1_000,
        batch: 32,
        workers: 2,
        killed: 1,
        joined: 1,
    };
    // There are too few samples to check the quality of the model.
    let report = run(sizes, 1, 1, &Interrupt::default())?;
    ensure!(report.trained_all(), "{report:?}");
    ensure!(report.disturbed.iter().all(|one| (one.kills, one.joins) == (1, 1)), "{report:?}");
    Ok(())
}
