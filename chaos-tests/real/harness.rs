//! Tests the harness itself: a client that stops pushing is an error, a failed change is reported
//! immediately, and the logs are kept after a failure.

use std::fs;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result, bail, ensure};
use downpour_chaos_tests::cluster::TestCluster;
use downpour_core::id::SessionId;
use downpour_probe::Probe;

const JOB: &str = "harness";

#[test]
fn failures_are_reported_and_logs_are_kept() -> Result<()> {
    let mut cluster = TestCluster::start(1)?;
    let coordinators = cluster.coordinators.clone();
    let job = downpour_probe::job(JOB, 4, 1);

    let pushed = cluster.runtime.block_on(async {
        let mut probe = Probe::join(&coordinators, &job, 0).await?;
        let mut jobs = coordinators.cluster().await?.jobs.into_iter();
        let session = jobs.find_map(|job| job.sessions.into_iter().next());
        let session = SessionId(session.context("the probe has no session")?.session);
        coordinators.close_session(coordinators.job(JOB).await?.job, session).await?;
        anyhow::Ok(probe.push_until_set(&AtomicBool::new(false)).await)
    })?;
    let message =
        pushed.err().context("the probe should fail when its session is closed")?.to_string();
    ensure!(message.contains("the session ended"), "{message}");

    let mut probe = cluster.runtime.block_on(Probe::join(&coordinators, &job, 1))?;
    let changed = cluster.push_during(&mut probe, |cluster| {
        // No push can be acknowledged after this.
        cluster.processes.servers[0].kill()?;
        bail!("the reason")
    });
    let message = changed.err().context("the change should fail")?.to_string();
    ensure!(message == "the reason", "{message}");

    let dir = cluster.processes.dir().to_owned();
    let logs = cluster.processes.log_dir();
    drop(cluster);
    ensure!(fs::read_dir(logs)?.count() > 0, "the logs were deleted");
    Ok(fs::remove_dir_all(dir)?)
}
