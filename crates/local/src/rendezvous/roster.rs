//! What one hub knows of the nodes of a run, and what it concludes. This module does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// A node that has not reported for this long is absent.
pub(super) const SILENCE: Duration = Duration::from_secs(10);
/// Maximum number of ranks in a message.
const NAMED_MAX: usize = 16;

/// How far a node has come. The nodes wait for each other between these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The node waits for the others, and then starts its coordinator and its server.
    #[default]
    Starting,
    /// Its server is ready.
    Serving,
    /// It stops its workers.
    StoppingWorkers,
    /// It stops its server.
    StoppingServer,
    /// It asks the coordinators what the servers have saved.
    Confirming,
    /// Only its coordinator is left.
    Stopped,
}

/// How a run ends. Once a node has one, all others adopt it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The exit status.
    pub status: u8,
    /// The cause of a nonzero status.
    pub message: String,
    /// Whether the servers save the jobs. The model of a program that has failed may be bad.
    pub saves: bool,
}

impl Outcome {
    /// Returns the outcome after a signal, with the status of a process that SIGTERM has ended.
    #[must_use]
    pub fn stopped() -> Self {
        Self { status: 143, message: "stopped by a signal".into(), saves: true }
    }

    /// Returns the outcome of a failure that is not the program's.
    #[must_use]
    pub fn failed(message: String) -> Self {
        Self { status: 1, message, saves: true }
    }

    /// Returns the outcome after the coordinators have lost their state. The status is the
    /// temporary failure of sysexits.h.
    fn lost_coordinators(cause: &str) -> Self {
        let message = format!("{cause}; run the command again to resume from the last checkpoint");
        Self { status: 75, message, saves: false }
    }
}

/// The options on which all nodes must agree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// The number of nodes.
    pub nodes: u16,
    /// The number of workers on each.
    pub workers: u16,
}

impl Size {
    /// Returns the number of hubs. Two coordinators would tolerate no more faults than one.
    #[must_use]
    pub fn hubs(self) -> u16 {
        if self.nodes < 3 { 1 } else { 3 }
    }
}

/// What a node tells every hub.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) rank: u16,
    pub(super) incarnation: u64,
    pub(super) size: Size,
    pub(super) host: String,
    pub(super) phase: Phase,
    /// Once all its workers have ended well, the number of those that were not evicted.
    pub(super) finished: Option<u16>,
    /// The hosts of the hubs, which are fixed when all nodes have arrived.
    pub(super) hubs: Vec<String>,
    pub(super) outcome: Option<Outcome>,
}

/// A hub's answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) hubs: Vec<String>,
    /// Some of the nodes that are absent.
    pub(super) absent: Vec<u16>,
    /// The earliest phase among the nodes that the receiver must wait for, including itself.
    pub(super) slowest: Phase,
    /// Whether a node is stopping, or has just stopped.
    pub(super) is_shrinking: bool,
    /// [`Report::finished`] of the receiver, or of a predecessor with its rank.
    pub(super) finished: Option<u16>,
    pub(super) outcome: Option<Outcome>,
}

struct Entry {
    report: Report,
    absent_from: Instant,
    /// When this node replaced one that had been serving.
    restarted_at: Option<Instant>,
}

pub(super) struct Roster {
    size: Size,
    /// How long a node may take to return.
    timeout: Duration,
    nodes: BTreeMap<u16, Entry>,
    hubs: Vec<String>,
    outcome: Option<Outcome>,
}

impl Roster {
    pub(super) fn new(size: Size, timeout: Duration) -> Self {
        Self { size, timeout, nodes: BTreeMap::new(), hubs: Vec::new(), outcome: None }
    }

    /// Records a report, or returns why its node cannot join now.
    pub(super) fn record(&mut self, mut report: Report, now: Instant) -> Result<Summary, String> {
        self.admit(&report, now)?;
        if self.hubs.is_empty() && !report.hubs.is_empty() {
            self.adopt(&report.hubs, now);
        }
        self.outcome = self.outcome.take().or_else(|| report.outcome.clone());
        let is_leaving = report.phase > Phase::Serving;
        let mut restarted_at = None;
        if let Some(known) = self.nodes.get(&report.rank) {
            report.finished = report.finished.or(known.report.finished);
            let is_restart = known.report.incarnation != report.incarnation
                && known.report.phase >= Phase::Serving;
            restarted_at = if is_restart { Some(now) } else { known.restarted_at };
        }
        let finished = report.finished;
        self.nodes.insert(report.rank, Entry { report, absent_from: now + SILENCE, restarted_at });
        let absent = (0..self.size.nodes).filter(|&rank| self.get(rank, now).is_none());
        let absent = Vec::from_iter(absent.take(NAMED_MAX));
        if self.hubs.is_empty() && absent.is_empty() {
            let hosts = self.present(now).map(|node| node.host.clone());
            self.hubs = hosts.take(self.size.hubs().into()).collect();
        }
        if self.outcome.is_none() && !self.hubs.is_empty() {
            self.outcome = self.decide(now);
        }
        let leaves_alone = is_leaving && self.outcome.is_none();
        let phases = self.present(now).map(|node| node.phase);
        let slowest = phases
            .filter(|&phase| !leaves_alone || phase > Phase::Serving)
            .min()
            .unwrap_or_default();
        let is_shrinking = self
            .nodes
            .values()
            .any(|entry| entry.report.phase > Phase::Serving && now < entry.absent_from + SILENCE);
        Ok(Summary {
            hubs: self.hubs.clone(),
            absent,
            slowest,
            is_shrinking,
            finished,
            outcome: self.outcome.clone(),
        })
    }

    /// Notes that the connection on which `last` arrived has ended.
    pub(super) fn disconnect(&mut self, last: &Report, now: Instant) {
        if let Some(entry) = self.nodes.get_mut(&last.rank)
            && entry.report.incarnation == last.incarnation
        {
            entry.absent_from = now;
        }
    }

    fn admit(&self, report: &Report, now: Instant) -> Result<(), String> {
        let Size { nodes, workers } = self.size;
        let rank = report.rank;
        if report.size != self.size || rank >= nodes {
            return Err(format!(
                "the run has --nodes {nodes} and --workers {workers}; pass the same on every node"
            ));
        }
        let known = self.get(rank, now).map_or(0, |node| node.incarnation);
        if known != 0 && known != report.incarnation {
            return Err(format!(
                "the run already has a node {rank}; give each node its own --node-rank"
            ));
        }
        // A scheduler may start the next attempt while the last one is still saving.
        let is_late = self.outcome.is_some() && report.hubs.is_empty() && known == 0;
        let is_stale = report.outcome.is_some() && self.hubs.is_empty();
        if is_late || is_stale { Err(super::ENDING.into()) } else { Ok(()) }
    }

    /// Joins a run that has begun. Its other nodes get some time to report to this hub.
    fn adopt(&mut self, hubs: &[String], now: Instant) {
        self.hubs = hubs.into();
        for rank in 0..self.size.nodes {
            let host = hubs.get(usize::from(rank)).cloned().unwrap_or_default();
            let report = Report { rank, host, ..Report::default() };
            self.nodes.entry(rank).or_insert(Entry {
                report,
                absent_from: now + SILENCE,
                restarted_at: None,
            });
        }
        if hubs.len() == 1 {
            let cause = "node 0 has restarted, and two nodes have only that one coordinator";
            self.outcome = Some(Outcome::lost_coordinators(cause));
        }
    }

    fn get(&self, rank: u16, now: Instant) -> Option<&Report> {
        self.nodes.get(&rank).filter(|entry| now < entry.absent_from).map(|entry| &entry.report)
    }

    fn present(&self, now: Instant) -> impl Iterator<Item = &Report> {
        self.nodes.keys().filter_map(move |&rank| self.get(rank, now))
    }

    fn decide(&self, now: Instant) -> Option<Outcome> {
        let unfinished = || self.nodes.values().filter(|entry| entry.report.finished.is_none());
        if self.nodes.values().all(|entry| entry.report.finished == Some(0)) {
            return Some(Outcome::failed(
                "training is incomplete: every worker was evicted".into(),
            ));
        }
        if unfinished().next().is_none() {
            return Some(Outcome::default());
        }
        if unfinished().all(|entry| now > entry.absent_from + self.timeout) {
            let lost = Vec::from_iter(unfinished().map(|entry| entry.report.rank).take(NAMED_MAX));
            return Some(Outcome::failed(format!(
                "nodes {lost:?} left before their workers had finished, and did not return within \
                 {:?}; run the command again to finish their work",
                self.timeout
            )));
        }
        // A restarted coordinator is empty, and needs a majority of the others to catch up.
        let is_stuck = |entry: &&Entry| {
            entry.report.phase == Phase::Starting
                && entry.restarted_at.is_some_and(|time| now > time + 2 * SILENCE)
        };
        if self.nodes.values().take(self.hubs.len()).filter(is_stuck).count() > self.hubs.len() / 2
        {
            return Some(Outcome::lost_coordinators(
                "two of the first three nodes have restarted together",
            ));
        }
        // Without a majority of the coordinators, the servers that stay could never save.
        let is_hub = |node: &&Report| self.hubs.get(usize::from(node.rank)) == Some(&node.host);
        let count = |wanted: fn(Phase) -> bool| {
            self.present(now).filter(is_hub).filter(|node| wanted(node.phase)).count()
        };
        let loses_majority = count(|phase| phase == Phase::Serving) <= self.hubs.len() / 2;
        (loses_majority && count(|phase| phase > Phase::Serving) > 0).then(Outcome::stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: Size = Size { nodes: 4, workers: 1 };

    fn node(rank: u16, phase: Phase) -> Report {
        Report {
            rank,
            incarnation: 1,
            size: SIZE,
            host: rank.to_string(),
            phase,
            ..Report::default()
        }
    }

    fn running(now: Instant) -> Roster {
        let mut roster = Roster::new(SIZE, SILENCE);
        for rank in 0..4 {
            let summary = roster.record(node(rank, Phase::Serving), now).unwrap();
            assert_eq!(summary.hubs.is_empty(), rank < 3);
        }
        roster
    }

    #[test]
    fn run_stops_before_it_loses_its_second_coordinator() {
        let now = Instant::now();
        let mut roster = running(now);
        for rank in [3, 0] {
            let summary = roster.record(node(rank, Phase::Stopped), now).unwrap();
            assert_eq!((summary.slowest, summary.outcome), (Phase::Stopped, None));
        }
        let summary = roster.record(node(1, Phase::StoppingServer), now).unwrap();
        assert_eq!((summary.slowest, summary.outcome), (Phase::Serving, Some(Outcome::stopped())));
    }

    #[test]
    fn rank_is_free_once_its_node_has_disconnected() {
        let now = Instant::now();
        let mut roster = running(now);
        let second = Report { incarnation: 2, ..node(3, Phase::Starting) };
        assert!(roster.record(second.clone(), now).is_err());
        roster.disconnect(&node(3, Phase::Serving), now);
        assert_eq!(roster.record(second, now).unwrap().hubs, ["0", "1", "2"]);
    }

    #[test]
    fn restarted_node_learns_that_its_workers_have_finished() {
        let now = Instant::now();
        let mut roster = running(now);
        let first = Report { finished: Some(1), ..node(3, Phase::Stopped) };
        assert!(roster.record(first.clone(), now).unwrap().is_shrinking);
        roster.disconnect(&first, now);
        let summary =
            roster.record(Report { incarnation: 2, ..node(3, Phase::Starting) }, now).unwrap();
        assert_eq!((summary.finished, summary.is_shrinking), (Some(1), false));
    }

    #[test]
    fn run_ends_if_two_coordinators_restart_together() {
        let now = Instant::now();
        let mut roster = running(now);
        for (rank, status) in [(1, None), (2, Some(75))] {
            roster.disconnect(&node(rank, Phase::Serving), now);
            let restarted = Report { incarnation: 2, ..node(rank, Phase::Starting) };
            assert_eq!(roster.record(restarted.clone(), now).unwrap().outcome, None);
            let outcome = roster.record(restarted, now + 3 * SILENCE).unwrap().outcome;
            assert_eq!(outcome.map(|outcome| outcome.status), status);
        }
    }

    #[test]
    fn run_succeeds_only_if_every_node_finishes() {
        let now = Instant::now();
        let finished = |rank| Report { finished: Some(1), ..node(rank, Phase::Serving) };
        for (last, status) in [(0, 0), (1, 1)] {
            let mut roster = running(now);
            assert!(
                (1..4).all(|rank| roster.record(finished(rank), now).unwrap().outcome.is_none())
            );
            let summary = roster.record(finished(last), now + 3 * SILENCE).unwrap();
            assert_eq!(summary.outcome.unwrap().status, status);
        }
    }
}
