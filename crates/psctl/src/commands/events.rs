//! `psctl events`

use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use crate::cli::Connection;
use crate::output::{self, Format, Row};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl events
  psctl events --limit 5 -o json | jq -r '.[].text'

The coordinators keep the latest 512 events in their replicated state.")]
pub(crate) struct Args {
    /// Maximum number of recent events to show
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    limit: usize,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct Event {
    version: u64,
    /// Unix time, in milliseconds.
    at_ms: u64,
    /// One of `node`, `failover`, `placement` and `move`.
    kind: String,
    text: String,
    /// `ROLE:NAME` of the caller that caused the event. Empty without TLS.
    caller: String,
}

impl Row for Event {
    const TITLES: &'static [&'static str] = &["TIME", "KIND", "CALLER", "MESSAGE"];
    fn cells(&self) -> Vec<String> {
        let at = UNIX_EPOCH + Duration::from_millis(self.at_ms);
        let at = humantime::format_rfc3339_millis(at).to_string();
        let caller = if self.caller.is_empty() { "-" } else { &self.caller };
        vec![at, self.kind.clone(), caller.into(), self.text.clone()]
    }
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let events = args.connection.coordinators()?.events().await?;
    let older = events.len().saturating_sub(args.limit);
    let events = events.into_iter().skip(older).map(|event| {
        let downpour_proto::v1::ClusterEvent { version, at_ms, kind, text, caller } = event;
        Event { version, at_ms, kind, text, caller }
    });
    output::list(format, &events.collect::<Vec<_>>())
}
