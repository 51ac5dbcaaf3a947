//! `psctl verify`

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use downpour_client::Coordinators;
use downpour_local::Interrupt;
use downpour_probe::{Probe, Tally};
use serde::Serialize;

use crate::cli::Connection;
use crate::commands::job::delete;
use crate::output::{self, Format, plural};

/// Check that the cluster neither loses nor duplicates pushes.
///
/// Pushes to a temporary job, reads the result back and deletes the job. Other jobs are not
/// affected. You can inject faults while the check runs. Exits with status 1 if a push was lost or
/// applied twice, or if the check was incomplete because a session ended early or no push was
/// acknowledged.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl verify
  psctl verify --coordinators 10.0.0.1:7070,10.0.0.2:7070 --seconds 300 --clients 8 -o json")]
pub(crate) struct Args {
    /// How long to push, in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=64))]
    clients: u64,
    /// Number of shards in the temporary job
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=1024))]
    shards: u32,
    /// Replicas per shard
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3))]
    replicas: u32,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Verdict {
    job: String,
    pushes_acked: u64,
    pushes_unknown: u64,
    lost: u64,
    duplicated: u64,
    longest_ack_gap_ms: u64,
    client_errors: u64,
    /// Number of clients that stopped early because their session ended.
    clients_stopped_early: u64,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let coordinators = args.connection.coordinators()?;
        let since = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let job = format!("verify-{}-{}", since.as_secs(), std::process::id());
        let counted = push_and_count(args, &coordinators, &job, &interrupt).await;
        // Delete the job whatever the outcome.
        let deleted = delete::if_exists(&coordinators, &job).await;
        let (tally, stopped_early) = delete::with_cleanup(counted, deleted)?;
        show(&verdict(job, &tally, stopped_early), format)
    })
}

fn verdict(job: String, tally: &Tally, clients_stopped_early: u64) -> Verdict {
    Verdict {
        job,
        pushes_acked: tally.acknowledged,
        pushes_unknown: tally.unknown,
        lost: tally.lost,
        duplicated: tally.duplicated,
        longest_ack_gap_ms: tally.longest_ack_gap_ms,
        client_errors: tally.client_errors,
        clients_stopped_early,
    }
}

fn show(verdict: &Verdict, format: Format) -> anyhow::Result<()> {
    output::properties(format, verdict, |verdict| {
        vec![
            ("Pushes acknowledged", output::count(verdict.pushes_acked)),
            ("Pushes with unknown outcome", output::count(verdict.pushes_unknown)),
            ("Lost", output::count(verdict.lost)),
            ("Applied twice", output::count(verdict.duplicated)),
            ("Longest gap between acks", format!("{} ms", verdict.longest_ack_gap_ms)),
            ("Client errors", output::count(verdict.client_errors)),
            ("Clients stopped early", output::count(verdict.clients_stopped_early)),
        ]
    })?;
    if verdict.lost + verdict.duplicated > 0 {
        bail!("lost pushes: {}; pushes applied twice: {}", verdict.lost, verdict.duplicated);
    }
    // An incomplete check must not pass.
    if verdict.clients_stopped_early > 0 {
        bail!(
            "the check is incomplete: {} ended early",
            plural(verdict.clients_stopped_early, "client session")
        );
    }
    if verdict.pushes_acked == 0 {
        bail!("the check is incomplete: no push was acknowledged");
    }
    Ok(())
}

async fn push_and_count(
    args: &Args,
    coordinators: &Coordinators,
    name: &str,
    interrupt: &Interrupt,
) -> anyhow::Result<(Tally, u64)> {
    let job = downpour_probe::job(name, args.shards, args.replicas);
    let mut joined = Vec::new();
    for index in 0..args.clients {
        joined.push(Probe::join(coordinators, &job, index).await?);
    }
    // Start the timer only now, because joining can be slow.
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let push = |mut probe: Probe| {
        let interrupt = interrupt.clone();
        tokio::spawn(async move {
            let is_over = || interrupt.is_set() || Instant::now() >= deadline;
            probe.push_until(|_| is_over()).await?;
            anyhow::Ok((probe, !is_over()))
        })
    };
    let clients: Vec<_> = joined.into_iter().map(push).collect();
    let mut probes = Vec::new();
    let mut stopped_early = 0;
    for client in clients {
        let (probe, early) = client.await.context("a client panicked")??;
        probes.push(probe);
        stopped_early += u64::from(early);
    }
    Ok((downpour_probe::verify_all(probes).await?, stopped_early))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_or_duplicated_pushes_fail_but_unknown_ones_pass() {
        let shown = |tally, early| show(&verdict("verify".into(), &tally, early), Format::Json);
        let unknown = Tally { acknowledged: 9, unknown: 1, client_errors: 1, ..Tally::default() };
        assert!(shown(unknown.clone(), 0).is_ok());
        assert!(shown(Tally { lost: 1, ..unknown.clone() }, 0).is_err());
        assert!(shown(Tally { duplicated: 1, ..unknown.clone() }, 0).is_err());
        assert!(shown(unknown, 1).is_err(), "a client stopped early");
        assert!(shown(Tally::default(), 0).is_err(), "no push was acknowledged");
    }
}
