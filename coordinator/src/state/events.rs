//! The event log for operators. It is part of the replicated state, so it survives leader changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_core::id::{ServerRef, list};

use super::{Cluster, State};

/// Maximum number of events kept.
const EVENTS_MAX: usize = 512;
/// Maximum length of an event's text, in bytes. Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 512;
/// Upper bound on the size of the event log in a Raft snapshot, in bytes.
pub(super) const EVENTS_BYTES: usize = EVENTS_MAX * (TEXT_BYTES_MAX + 48);

/// An entry of the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Log index of the command that caused the event.
    pub version: u64,
    /// Wall-clock time on the proposing leader, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The category, such as `node`, `failover`, `placement`, `move` or `job`.
    pub kind: String,
    /// A description of what happened and why.
    pub text: String,
}

impl State {
    /// Records an event for the command being applied.
    pub(super) fn record_event(&mut self, kind: &str, mut text: String) {
        let is_boundary = |end: &usize| text.is_char_boundary(*end);
        let end = (0..=text.len().min(TEXT_BYTES_MAX)).rev().find(is_boundary);
        text.truncate(end.unwrap_or(0));
        let (version, at_ms) = (self.cluster.version, self.now_ms);
        let events = Arc::make_mut(&mut self.cluster.events);
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(Event { version, at_ms, kind: kind.into(), text });
    }
}

impl Cluster {
    /// Formats how often each server appears in `servers`, such as "ps-0 (2), ps-1 (1)".
    pub(super) fn tally(&self, servers: impl IntoIterator<Item = ServerRef>) -> String {
        let mut counts: BTreeMap<ServerRef, usize> = BTreeMap::new();
        for server in servers {
            *counts.entry(server).or_default() += 1;
        }
        list(counts.into_iter().map(|(server, n)| format!("{} ({n})", self.name(server))))
    }
}
