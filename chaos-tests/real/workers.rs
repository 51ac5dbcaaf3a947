//! The scenario `workers` in small: a worker dies in the midst of a pass and another joins, and every sample is trained.

use anyhow::{Result, ensure};
use downpour_chaos_tests::workers::{Sizes, run};
use downpour_psctl::local::{Interrupt, binary};

/// Left out where the worker was not built, which needs LibTorch.
#[test]
fn every_sample_is_trained_although_a_worker_dies_and_another_joins() -> Result<()> {
    if let Err(missing) = binary("downpour-bench-worker", None) {
        eprintln!("left out: {missing}");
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
    // What the model is worth, so few samples do not tell.
    let report = run(sizes, 1, 1, &Interrupt::default())?;
    ensure!(report.trained_all(), "{report:?}");
    ensure!(report.disturbed.iter().all(|one| (one.kills, one.joins) == (1, 1)), "{report:?}");
    Ok(())
}
