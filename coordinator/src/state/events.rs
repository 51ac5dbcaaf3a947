//! The event log for operators. It is part of the replicated state, so it survives leader changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_core::id::{JobId, ServerRef, list};

use super::command::Command;
use super::{Cluster, Outcome, Reply, State};

/// Maximum number of events kept.
const EVENTS_MAX: usize = 512;
/// Maximum length of an event's text, in bytes. Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 512;
/// Upper bound on the size of the event log in a Raft snapshot, in bytes.
pub(super) const EVENTS_BYTES: usize = EVENTS_MAX * (TEXT_BYTES_MAX + 128);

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
    /// `ROLE:NAME` of the caller whose request caused the event. Empty for the leader's own
    /// decisions, and without TLS.
    pub caller: String,
}

impl State {
    /// Like [`State::apply`], but names `caller` in the events of the command.
    pub(super) fn apply_for(&mut self, caller: &str, index: u64, command: Command) -> Outcome {
        let replaces = matches!(&command, Command::RestoreJob(restore) if restore.replace);
        let notable = caller.starts_with("operator:")
            || (replaces && !caller.is_empty())
            || self.replaces_schedule(&command);
        let action = notable.then(|| self.routine_action(&command));
        let outcome = self.apply(index, command);
        if let (Ok(_), Some((kind, text))) = (&outcome, action.flatten()) {
            self.record_event(kind, text);
        }
        self.attribute_events(caller);
        outcome
    }

    fn replaces_schedule(&self, command: &Command) -> bool {
        let Command::ScheduleCheckpoints(job, wanted) = command else { return false };
        self.cluster.job(*job).is_some_and(|job| {
            let known = &job.checkpoints.schedule;
            known.is_some() && known != wanted && job.accepts_schedule(wanted.as_ref())
        })
    }

    /// Names `caller` in the events of the last applied entry.
    pub fn attribute_events(&mut self, caller: &str) {
        let version = self.cluster.version;
        let is_new = |event: &Event| event.version == version;
        // `make_mut` copies the log, so call it only if there is something to change.
        if !caller.is_empty() && self.cluster.events.back().is_some_and(is_new) {
            let events = Arc::make_mut(&mut self.cluster.events).iter_mut().rev();
            events.take_while(|event| is_new(event)).for_each(|event| event.caller = caller.into());
        }
    }

    /// Describes a command that records no event itself. Workers send most of these so often that
    /// they would push everything else out of the log.
    fn routine_action(&self, command: &Command) -> Option<(&'static str, String)> {
        let name = |job: &JobId| self.cluster.job(*job).map(|job| &job.view.spec.name);
        Some(match command {
            Command::BeginCheckpoint(start) => {
                let job = name(&start.job)?;
                let spec = &start.request;
                let checkpoint = &spec.checkpoint;
                let uri = &spec.uri;
                ("checkpoint", format!("checkpoint {checkpoint} of job {job} started in {uri}"))
            }
            Command::ScheduleCheckpoints(job, _) => {
                ("checkpoint", format!("checkpoint schedule of job {} changed", name(job)?))
            }
            Command::RestoreJob(restore) => {
                let job = &restore.spec.name;
                let spec = &restore.request;
                let checkpoint = &spec.checkpoint;
                let uri = &spec.uri;
                ("job", format!("job {job} restored from checkpoint {checkpoint} in {uri}"))
            }
            Command::Attach(job, attach) => {
                ("job", format!("attachment {} of job {} written", attach.key, name(job)?))
            }
            Command::SetProperty(job, change) => {
                ("job", format!("property {} of job {} written", change.key, name(job)?))
            }
            Command::OpenSession(job, session) => {
                ("job", format!("session {:?} opened in job {}", session.name, name(job)?))
            }
            _ => return None,
        })
    }

    pub(super) fn record_transfer(&mut self, to: u64) -> Reply {
        let to = if to == 0 { "another member".into() } else { format!("member {to}") };
        self.record_event("coordinator", format!("transfer of leadership to {to} requested"));
        Reply::Done
    }

    /// Records an event for the command being applied.
    pub(super) fn record_event(&mut self, kind: &str, mut text: String) {
        let is_boundary = |end: &usize| text.is_char_boundary(*end);
        let end = (0..=text.len().min(TEXT_BYTES_MAX)).rev().find(is_boundary);
        text.truncate(end.unwrap_or(0));
        let version = self.cluster.version;
        let at_ms = self.now_ms;
        let events = Arc::make_mut(&mut self.cluster.events);
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(Event { version, at_ms, kind: kind.into(), text, caller: String::new() });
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
