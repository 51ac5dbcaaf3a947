//! Injects all kinds of faults from one seed. No acknowledged push may be lost or applied twice,
//! and no primary epoch may decrease.

use std::time::Duration;

use anyhow::{Result, ensure};
use downpour_chaos_tests::faults::Scenario;
use downpour_chaos_tests::scenario::{Options, run};

#[test]
#[ignore = "slow"]
fn no_acknowledged_push_is_lost_under_mixed_faults() -> Result<()> {
    let options = Options { duration: Duration::from_secs(60), seed: 3, ..Options::default() };
    let report = run(Scenario::Mixed, &options)?;
    ensure!(report.passed(), "{report:?}");
    ensure!(report.promotions > 0 && report.leader_changes > 0, "{report:?}");
    ensure!(report.checkpoints > 0, "{report:?}");
    Ok(())
}

/// The short form of the test above, for the default test tier.
#[test]
fn short_run_of_mixed_faults_loses_nothing() -> Result<()> {
    let options = Options { duration: Duration::from_secs(12), seed: 3, ..Options::default() };
    let report = run(Scenario::Mixed, &options)?;
    ensure!(report.passed() && report.faults.values().sum::<u64>() > 0, "{report:?}");
    Ok(())
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn mixed_faults_with_rows_on_bad_disks_lose_nothing() -> Result<()> {
    // With this seed, the first two faults make reads fail and fill a disk.
    let options = Options { duration: Duration::from_secs(60), seed: 2060, ..Options::default() };
    let report = run(Scenario::MixedDisks, &options)?;
    ensure!(report.passed() && report.checkpoints > 0, "{report:?}");
    let noticed = report.disks.as_ref().and_then(|disks| disks.noticed.get("corrupt_rows"));
    ensure!(noticed > Some(&0), "{report:?}");
    Ok(())
}

#[test]
#[ignore = "slow"]
fn mixed_faults_with_expiring_certificates_lose_nothing() -> Result<()> {
    let report = run_with_tls("--seconds 70 --seed 3")?;
    ensure!(report["rotations"].as_u64() >= Some(12), "{report}");
    Ok(())
}

/// The short form of the test above, for the default test tier.
#[test]
fn killed_server_loses_nothing_with_tls() -> Result<()> {
    let report = run_with_tls("--scenario kill-ps --seconds 6 --seed 3 --clients 1")?;
    let faults = report["faults"].as_object().map_or(0, serde_json::Map::len);
    ensure!(faults > 0 && report["rotations"].as_u64() >= Some(1), "{report}");
    Ok(())
}

/// Returns the report of a run that passed. The run is a process of its own, because a process has
/// one TLS identity.
fn run_with_tls(args: &str) -> Result<serde_json::Value> {
    let mut chaos = std::process::Command::new(env!("CARGO_BIN_EXE_downpour-chaos"));
    let output = chaos.args(["--tls", "-o", "json"]).args(args.split(' ')).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}
