//! A coordinator with a full or corrupt disk stops and later recovers, while the others keep
//! serving. A server's damaged or full disk loses no push.

use std::time::Duration;

use anyhow::{Result, ensure};
use downpour_chaos_tests::disk;
use downpour_chaos_tests::faults::Scenario;
use downpour_chaos_tests::scenario::{Options, run};

/// The full-disk fault is skipped if the test lacks permission to mount.
#[test]
fn coordinators_recover_from_full_and_corrupt_disks() -> Result<()> {
    // With this seed, the first fault is a corrupt file.
    let options = Options { duration: Duration::from_secs(15), seed: 3, ..Options::default() };
    let report = run(Scenario::DiskFull, &options)?;
    ensure!(report.passed(), "{report:?}");
    ensure!(report.client_errors + report.pushes_unknown == 0, "{report:?}");
    let happened = |fault| report.faults.get(fault).is_some_and(|&count| count > 0);
    ensure!(happened("corrupt_file"), "{report:?}");
    ensure!(happened("disk_full") || !disk::may_mount(), "{report:?}");
    Ok(())
}

#[test]
#[cfg(target_os = "linux")]
fn damaged_rows_on_a_servers_disk_lose_no_push() -> Result<()> {
    // With this seed, the first fault flips bits on a server's disk.
    let options = Options { duration: Duration::from_secs(5), seed: 2627, ..Options::default() };
    let report = run(Scenario::MixedDisks, &options)?;
    ensure!(report.passed(), "{report:?}");
    let noticed = report.disks.as_ref().and_then(|disks| disks.noticed.get("corrupt_rows"));
    ensure!(noticed == Some(&1), "{report:?}");
    Ok(())
}
