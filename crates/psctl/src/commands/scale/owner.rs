//! The manager of the server processes: a `psctl local` process or a Kubernetes StatefulSet.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use downpour_client::Coordinators;
use downpour_local::control::ControlClient;

use super::Args;
use super::change::{Change, DesiredState};
use super::stateful_set::StatefulSet;
use crate::cli::Exit;

/// Timeout for a response from `psctl local`. It exceeds the start and stop timeouts that
/// `psctl local` enforces.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of servers, the same as for `psctl local --servers`.
const LOCAL_MAX: u32 = 64;

pub(super) enum ProcessManager {
    /// A connection to `psctl local`, which serves no other client while it is open.
    Local(ControlClient),
    StatefulSet(StatefulSet),
}

impl ProcessManager {
    /// Finds the process manager. Also returns the current and desired servers, and a client for
    /// their coordinators.
    pub(super) async fn find(args: &Args) -> anyhow::Result<(Self, DesiredState, Coordinators)> {
        let names = |prefix: &str, count: u32| -> Vec<String> {
            (0..count).map(|number| format!("{prefix}{number}")).collect()
        };
        let Some(dir) = args.local_dir(std::env::var_os("DOWNPOUR_LOCAL")) else {
            let set = StatefulSet::find(args)?;
            let prefix = format!("{}-", args.stateful_set());
            let current = names(&prefix, set.replicas().await?);
            let target = names(&prefix, args.count);
            // A stopping pod is drained by its preStop hook.
            let desired = DesiredState { current, target, prefix, own_drains: false };
            return Ok((Self::StatefulSet(set), desired, args.connection.coordinators()?));
        };
        if args.count > LOCAL_MAX {
            let problem = format!("a local cluster supports at most {LOCAL_MAX} servers");
            return Err(Exit::Usage(problem).into());
        }
        // No other task runs on this runtime, so these calls may block.
        let mut client = ControlClient::connect(&dir, RESPONSE_TIMEOUT)?;
        let info = client.show()?;
        downpour_client::tls::install(info.tls_dir.as_deref())?;
        let coordinators = Coordinators::parse(&info.coordinators)
            .with_context(|| {
                format!("invalid coordinator addresses for the cluster in {}", dir.display())
            })?
            .with_deadline(args.connection.timeout);
        let prefix = "ps-".to_owned();
        let mut current: Vec<String> = info.servers.into_iter().map(|server| server.name).collect();
        current.sort_by_key(|name| name.strip_prefix(&prefix)?.parse::<u32>().ok());
        // New servers get the lowest free numbers.
        let free = names(&prefix, args.count).into_iter().filter(|name| !current.contains(name));
        let target = current.iter().cloned().chain(free).take(args.count as usize).collect();
        Ok((
            Self::Local(client),
            DesiredState { current, target, prefix, own_drains: true },
            coordinators,
        ))
    }

    /// Stops the drained servers and starts the new ones.
    pub(super) async fn resize(&mut self, change: &Change) -> anyhow::Result<()> {
        match self {
            Self::Local(client) => {
                for name in &change.drain {
                    client.stop(name)?;
                    print_status!("stopped {name}");
                }
                for name in &change.start {
                    let started = client.start()?.name;
                    ensure!(
                        started == *name,
                        "expected to start {name}, but {started} was started"
                    );
                    print_status!("started {name}");
                }
            }
            Self::StatefulSet(set) if change.servers != change.wanted => {
                set.set_replicas(change.wanted as u32).await?;
            }
            Self::StatefulSet(_) => {}
        }
        Ok(())
    }

    /// Returns where to look for the reason that a server did not start.
    pub(super) fn diagnostic_hint(&self) -> &'static str {
        match self {
            Self::Local(_) => "the server logs in the cluster directory",
            Self::StatefulSet(_) => "`kubectl describe pod`",
        }
    }
}
