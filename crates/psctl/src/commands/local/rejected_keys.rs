//! Ends the output of a user's program with the keys that the servers have rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use downpour_client::{Coordinators, Job, Session, SessionKind, SessionOptions};
use downpour_engine::RejectedKeys;
use downpour_local::LocalCluster;
use tokio::time::timeout;

use super::QUERY_TIMEOUT;
use crate::output::{self, Format};

/// Less than the time for which the other nodes of a run wait before they stop their servers.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Prints a warning for each job that has lost keys, and with JSON also one line on stdout. The
/// program owns stdout, so nothing is printed if no key was rejected.
pub(crate) fn report(cluster: &LocalCluster, format: Format) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let addresses = cluster.coordinator_addresses();
    let mut by_job = BTreeMap::new();
    let reading = async { timeout(TIMEOUT, Box::pin(read(&addresses, &mut by_job))).await };
    if let Err(error) = runtime.block_on(reading).unwrap_or_else(|elapsed| Err(elapsed.into())) {
        print_status!("psctl: cannot tell whether new keys were rejected: {error}");
    }
    for (job, rejected) in &by_job {
        print_status!("warning: job {job:?}: {rejected}");
    }
    if matches!(format, Format::Json) && !by_job.is_empty() {
        output::line(&serde_json::json!({"rejected_keys": by_job}).to_string())?;
    }
    Ok(())
}

async fn read(addresses: &str, by_job: &mut BTreeMap<String, RejectedKeys>) -> anyhow::Result<()> {
    let coordinators = Coordinators::parse(addresses)?;
    let jobs = coordinators.clone().with_deadline(QUERY_TIMEOUT / 5).cluster().await?.jobs;
    for name in jobs.into_iter().filter_map(|job| Some(job.view?.spec?.name)) {
        let options =
            SessionOptions { kind: SessionKind::Operator, ..SessionOptions::worker("psctl") };
        let session = Session::open(&coordinators, &Job::Existing(name.clone()), options).await?;
        let updates = session.row_updates().await;
        // If this fails, the session expires.
        _ = session.close().await;
        if let Some(rejected) = RejectedKeys::new(updates?) {
            by_job.insert(name, rejected);
        }
    }
    Ok(())
}
