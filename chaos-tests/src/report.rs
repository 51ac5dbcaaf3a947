//! The report of a chaos run, and the checks on it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use serde::Serialize;

use crate::faults::{Kind, SERVER_DISK_KINDS, Scenario};
use crate::monitor::Observations;
use crate::scenario::Options;
use downpour_probe::Tally;
use downpour_probe::acks::{Acks, Outage, Recovery};

/// Minimum duration of a mixed run for the coverage checks to apply.
const LONG_RUN: Duration = Duration::from_secs(600);
/// Minimum number of recoveries for their median to be meaningful.
const MEDIAN_SAMPLES_MIN: usize = 20;

/// The results of one run. Every count is present in every report.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The scenario that was run.
    pub scenario: Scenario,
    /// The seed of the fault schedule.
    pub seed: u64,
    /// The configured duration of the load.
    #[serde(skip)]
    pub duration: Duration,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of faults that coincided with another event.
    pub during: Overlaps,
    /// Number of checkpoints that were listed and fully verified after the run.
    pub checkpoints: u64,
    /// Number of times that all certificates were renewed, with `--tls`.
    pub rotations: u64,
    /// Number of primary changes.
    pub promotions: u64,
    /// Number of coordinator leader changes.
    pub leader_changes: u64,
    /// Number of acknowledged pushes.
    pub pushes_acked: u64,
    /// Number of pushes that failed with an unknown outcome.
    pub pushes_unknown: u64,
    /// Number of acknowledged pushes whose effect is missing.
    pub lost: u64,
    /// Number of pushes that were applied more than once.
    pub duplicated: u64,
    /// Number of times a shard's primary epoch was lower than previously observed.
    pub epochs_regressed: u64,
    /// Number of servers marked dead, by detection method.
    pub detected_by: DetectedBy,
    /// Time from the SIGKILL of a server to the first acknowledgment of a later push, which touches
    /// all shards.
    pub recovery_ms: Recovery,
    /// Like `recovery_ms`, but measured from a long SIGSTOP or a partition.
    pub recovery_silence_ms: Recovery,
    /// Longest time between two acknowledgments of one client, in milliseconds.
    pub longest_ack_gap_ms: u64,
    /// Number of errors that the client library returned to its caller.
    pub client_errors: u64,
    /// Results of the `scale` scenario.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub scale: Option<ScaleReport>,
    /// Results of the `hot` scenario.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub hot: Option<HotReport>,
    /// Results of the `mixed-disks` scenario.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub disks: Option<DiskReport>,
}

/// Results of the `mixed-disks` scenario, which show that it has exercised the disks.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DiskReport {
    /// Number of rows on all servers' disks at the end.
    pub cold_rows: u64,
    /// Number of faults of a server's disk after which that server counted an error, by kind.
    pub noticed: BTreeMap<&'static str, u64>,
}

/// Results of the `hot` scenario, in which the busiest shards start on one server.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct HotReport {
    /// Fraction of the pushed rows that go to the hot shards.
    pub rows_share: f64,
    /// Load of the busiest server as a multiple of the mean, from the rows per second that the
    /// servers report for their primaries.
    pub load: BeforeAndAfter,
    /// Like `load`, but computed from the rows that the clients push.
    pub pushed: BeforeAndAfter,
    /// Number of replicas moved between servers.
    pub moves: u64,
    /// Seconds from enabling moves until the last move finished.
    pub spread_s: f64,
    /// Seconds without any move after the last one.
    pub quiet_s: f64,
}

/// A measurement taken before and after rebalancing.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[allow(missing_docs)]
pub struct BeforeAndAfter {
    pub before: f64,
    pub after: f64,
}

impl HotReport {
    /// Returns true if 1 to 12 moves reduced the imbalance from at least 1.8 to at most 1.15.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let good = |load: &BeforeAndAfter| load.before >= 1.8 && load.after <= 1.15;
        good(&self.load) && good(&self.pushed) && (1..=12).contains(&self.moves)
    }
}

/// Results of the `scale` scenario.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ScaleReport {
    /// Number of scale-out and scale-in cycles.
    pub rounds: u64,
    /// Number of replicas moved between servers.
    pub moves: u64,
    /// Bytes of snapshot transfers, as counted by the servers that are still running.
    pub bytes_moved: u64,
    /// Bytes that the placement plans estimated for the same moves.
    pub bytes_planned: u64,
    /// 99th percentile of the push latency.
    pub push_p99_ms: Latency,
    /// Maximum push latency while shards moved, in milliseconds.
    pub longest_stall_ms: f64,
    /// Mean push throughput while shards moved, as a percentage of the earlier mean.
    pub during_pct: f64,
    /// Push throughput in the worst second while shards moved, as a percentage of the earlier mean.
    pub worst_window_pct: f64,
    /// Percentage of CPU time stolen by the host machine in the worst second.
    pub worst_window_stolen_pct: f64,
    /// CPU speed as a percentage of the fastest sample. Other load on the same cores reduces it.
    pub processor_speed_pct: CpuSpeed,
    /// Push throughput after scaling back in, as a percentage of that before scaling out. It shows
    /// how much the machine's own performance drifted.
    pub after_pct: f64,
    /// Seconds from starting the new servers until they had their share of the replicas, in the
    /// last cycle.
    pub grown_s: f64,
    /// Seconds from the first drain until the new servers had no replicas.
    pub shrunk_s: f64,
}

impl ScaleReport {
    /// Returns the missed performance targets. They assume moving 2 GiB without faults, with
    /// release binaries on two cores. The worst second should also keep half of the throughput,
    /// which is not checked.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let Latency { before, during } = self.push_p99_ms;
        let planned = self.bytes_planned as f64;
        let moved = self.bytes_moved as f64;
        let limits = [
            ("slower scaling direction (s)", self.grown_s.max(self.shrunk_s), 180.0),
            ("maximum push latency (ms)", self.longest_stall_ms, 250.0),
            ("mean throughput drop (%)", 100.0 - self.during_pct, 40.0),
            ("p99 push latency relative to before", during / before, 3.0),
            (
                "difference between planned and moved bytes (%)",
                100.0 * (planned / moved - 1.0).abs(),
                10.0,
            ),
        ];
        above_limit(&limits).collect()
    }
}

/// Returns a message for each `(name, value, limit)` whose value is above its limit.
fn above_limit<T: PartialOrd + Display>(limits: &[(&str, T, T)]) -> impl Iterator<Item = String> {
    let violations = limits.iter().filter(|(_, observed, max)| observed > max);
    violations.map(|(what, observed, max)| format!("{what}: {observed:.1}, expected at most {max}"))
}

/// Returns a message for each `(name, value, limit)` whose value is below its limit.
fn below_limit(limits: &[(&str, u64, u64)]) -> impl Iterator<Item = String> {
    let violations = limits.iter().filter(|(_, observed, min)| observed < min);
    violations.map(|(what, observed, min)| format!("{what}: {observed}, expected at least {min}"))
}

/// A latency before and during shard moves, in milliseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Latency {
    /// Latency before any shard moved.
    pub before: f64,
    /// Latency while shards moved.
    pub during: f64,
}

/// CPU speed, as a percentage of the fastest sample.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct CpuSpeed {
    /// Mean speed before any shard moved.
    pub before: f64,
    /// Speed in the second with the lowest throughput.
    pub worst_window: f64,
}

/// Number of faults that coincided with each kind of event.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Overlaps {
    /// Faults injected while a checkpoint was being written.
    pub checkpoint: u64,
    /// Faults injected while a shard was under-replicated.
    pub catch_up: u64,
    /// Faults injected after a server loss and before the next acknowledged push.
    pub failover: u64,
}

/// Number of servers marked dead, by detection method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DetectedBy {
    /// Servers whose address refused connections.
    pub reset: u64,
    /// Servers whose heartbeats timed out.
    pub silence: u64,
}

impl DetectedBy {
    /// Parses the logs of all coordinators. Each server incarnation counts once, even if several
    /// leaders or several attempts marked it dead.
    pub(crate) fn from_logs<'a>(logs: impl IntoIterator<Item = &'a str>) -> Self {
        let mut marked_dead: BTreeMap<&str, bool> = BTreeMap::new();
        for line in logs.into_iter().flat_map(str::lines) {
            let Some((_, message)) = line.split_once("marking servers dead: ") else { continue };
            let timed_out = message.starts_with("heartbeat timed out");
            // Each server is logged as `name (node@incarnation)`. Names contain no `@`.
            for incarnation in message.split(['(', ')']).filter(|part| part.contains('@')) {
                marked_dead.entry(incarnation).or_insert(timed_out);
            }
        }
        let silence = marked_dead.values().filter(|timed_out| **timed_out).count() as u64;
        DetectedBy { reset: marked_dead.len() as u64 - silence, silence }
    }
}

impl Report {
    /// Creates a report that contains only the clients' observations.
    pub(crate) fn of(
        scenario: Scenario,
        options: &Options,
        faults: BTreeMap<&'static str, u64>,
        tally: &Tally,
    ) -> Self {
        Report {
            scenario,
            seed: options.seed,
            duration: options.duration,
            faults,
            during: Overlaps::default(),
            checkpoints: 0,
            rotations: 0,
            promotions: 0,
            leader_changes: 0,
            pushes_acked: tally.acknowledged,
            pushes_unknown: tally.unknown,
            lost: tally.lost,
            duplicated: tally.duplicated,
            epochs_regressed: 0,
            detected_by: DetectedBy::default(),
            recovery_ms: Recovery::default(),
            recovery_silence_ms: Recovery::default(),
            longest_ack_gap_ms: tally.longest_ack_gap_ms,
            client_errors: tally.client_errors,
            scale: None,
            hot: None,
            disks: None,
        }
    }

    pub(crate) fn with_observations(self, observed: &Observations) -> Self {
        let promotions = observed.promotions;
        let leader_changes = observed.leader_changes();
        Report { promotions, leader_changes, epochs_regressed: observed.epochs_regressed, ..self }
    }

    pub(crate) fn with_recovery_times(self, acks: &Acks) -> Self {
        let recovery_ms = acks.recovery(Outage::Reset);
        Report { recovery_ms, recovery_silence_ms: acks.recovery(Outage::Unresponsive), ..self }
    }

    pub(crate) fn with_logs(self, logs: &[String]) -> Self {
        Report { detected_by: DetectedBy::from_logs(logs.iter().map(String::as_str)), ..self }
    }

    /// Returns the failed checks, except for the performance targets ([`Report::missed_targets`],
    /// [`ScaleReport::violations`]).
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        // Neither scaling nor a coordinator leader change may cause client errors.
        let unnoticed = self.scale.is_some() || self.scenario == Scenario::KillCoordinator;
        let errors_max = if unnoticed { 0 } else { u64::MAX };
        let max = [
            ("lost acknowledged pushes", self.lost, 0),
            ("duplicated pushes", self.duplicated, 0),
            ("primary epoch regressions", self.epochs_regressed, 0),
            ("pushes with an unknown outcome", self.pushes_unknown, self.pushes_acked / 100),
            ("client errors", self.client_errors, errors_max),
        ];
        let mut violations: Vec<String> = above_limit(&max).collect();
        if self.is_long() {
            let Overlaps { checkpoint, catch_up, failover } = self.during;
            let min = [
                ("faults", self.faults.values().sum(), 120),
                ("faults of the rarest kind", self.rarest_fault(), 10),
                ("faults during a checkpoint", checkpoint, 1),
                ("faults while a shard was under-replicated", catch_up, 1),
                ("faults during a failover", failover, 1),
                ("promotions", self.promotions, 30),
                ("coordinator leader changes", self.leader_changes, 20),
            ];
            violations.extend(below_limit(&min));
        }
        if let Some(disks) = &self.disks {
            violations.extend(below_limit(&[("rows on disk", disks.cold_rows, 1)]));
            // A single fault may hit a server that has no replicas.
            for kind in SERVER_DISK_KINDS.map(Kind::name) {
                let injected = self.faults.get(kind).copied().unwrap_or(0);
                let noticed = disks.noticed.get(kind).copied().unwrap_or(0);
                let what = format!("{kind} faults that a server noticed");
                violations.extend(below_limit(&[(what.as_str(), noticed, injected / 4)]));
            }
        }
        if self.hot.is_some_and(|hot| !hot.is_spread()) {
            violations.push(
                "rebalancing did not spread the load of the hot shards within the targets".into(),
            );
        }
        violations
    }

    /// Returns the missed performance targets, which assume release binaries on two cores.
    #[must_use]
    pub fn missed_targets(&self) -> Vec<String> {
        // The `scale` scenario has its own targets.
        if self.scale.is_some() {
            return Vec::new();
        }
        let Recovery { p50, n, .. } = self.recovery_ms;
        let mut max = vec![(
            "maximum recovery time after an unresponsive server (ms)",
            self.recovery_silence_ms.max,
            4000,
        )];
        if n >= MEDIAN_SAMPLES_MIN {
            max.push(("median recovery time after a server crash (ms)", p50, 1000));
        }
        if self.scenario == Scenario::KillCoordinator {
            max.push(("longest gap between acknowledgments (ms)", self.longest_ack_gap_ms, 250));
        }
        let mut slow: Vec<String> = above_limit(&max).collect();
        if self.is_long() && self.disks.is_none() {
            slow.extend(below_limit(&[("acknowledged pushes", self.pushes_acked, 1_000_000)]));
        }
        slow
    }

    fn is_long(&self) -> bool {
        self.scenario.is_mixed() && self.duration >= LONG_RUN
    }

    /// Returns the count of the least frequent fault kind.
    fn rarest_fault(&self) -> u64 {
        let count = |kind: &Kind| self.faults.get(kind.name()).copied();
        // Some faults are absent without permission to mount.
        let kinds = self.scenario.deck().iter();
        let kinds = kinds.filter(|kind| !kind.needs_mount() || count(kind).is_some());
        kinds.map(|kind| count(kind).unwrap_or(0)).min().unwrap_or(0)
    }

    /// Returns true if all checks passed, ignoring the performance targets.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations().is_empty()
    }

    /// Returns true if the performance targets were met. Debug builds have no targets.
    #[must_use]
    pub fn met_targets(&self) -> bool {
        cfg!(debug_assertions) || self.missed_targets().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_scale_targets_are_reported() {
        let kept = ScaleReport {
            bytes_moved: 100,
            bytes_planned: 95,
            push_p99_ms: Latency { before: 5.0, during: 9.0 },
            longest_stall_ms: 183.0,
            during_pct: 64.0,
            grown_s: 58.0,
            shrunk_s: 90.0,
            ..ScaleReport::default()
        };
        assert_eq!(kept.violations(), Vec::<String>::new());
        let violations =
            ScaleReport { during_pct: 58.8, longest_stall_ms: 267.0, ..kept }.violations();
        assert_eq!(
            violations,
            [
                "maximum push latency (ms): 267.0, expected at most 250",
                "mean throughput drop (%): 41.2, expected at most 40"
            ]
        );
    }

    fn report(scenario: Scenario, seconds: u64, tally: &Tally) -> Report {
        let options = Options { duration: Duration::from_secs(seconds), ..Options::default() };
        Report::of(scenario, &options, BTreeMap::new(), tally)
    }

    #[test]
    fn client_visible_failures_are_reported() {
        let mut tally =
            Tally { acknowledged: 1000, unknown: 10, client_errors: 1, ..Tally::default() };
        assert_eq!(report(Scenario::Mixed, 60, &tally).violations(), [""; 0]);
        let violations = report(Scenario::KillCoordinator, 60, &tally).violations();
        assert_eq!(violations, ["client errors: 1, expected at most 0"]);
        (tally.unknown, tally.lost) = (11, 2);
        let violations = [
            "lost acknowledged pushes: 2, expected at most 0",
            "pushes with an unknown outcome: 11, expected at most 10",
        ];
        assert_eq!(report(Scenario::Mixed, 60, &tally).violations(), violations);
    }

    #[test]
    fn long_mixed_run_requires_full_fault_coverage() {
        let tally = Tally { acknowledged: 999_999, ..Tally::default() };
        let faults = Scenario::Mixed.deck().iter().map(|kind| (kind.name(), 10));
        let mut long = Report {
            faults: faults.filter(|(name, _)| *name != Kind::DiskFull.name()).collect(),
            during: Overlaps { checkpoint: 1, catch_up: 1, failover: 1 },
            promotions: 30,
            leader_changes: 20,
            ..report(Scenario::Mixed, 600, &tally)
        };
        assert_eq!(long.violations(), [""; 0], "the disk-full fault is optional");
        assert_eq!(
            long.missed_targets(),
            ["acknowledged pushes: 999999, expected at least 1000000"]
        );
        long.faults.remove(Kind::Loss.name());
        long.during.failover = 0;
        let violations = [
            "faults of the rarest kind: 0, expected at least 10",
            "faults during a failover: 0, expected at least 1",
        ];
        assert_eq!(long.violations(), violations);
        long.duration = Duration::from_secs(60);
        assert_eq!((long.violations(), long.missed_targets()), (Vec::new(), Vec::new()));
    }

    #[test]
    fn run_that_does_not_exercise_the_disks_fails() {
        let mut report = report(Scenario::MixedDisks, 60, &Tally::default());
        report.faults.insert(Kind::CorruptRows.name(), 4);
        report.disks = Some(DiskReport::default());
        let violations = [
            "rows on disk: 0, expected at least 1",
            "corrupt_rows faults that a server noticed: 0, expected at least 1",
        ];
        assert_eq!(report.violations(), violations);
    }

    #[test]
    fn slow_failovers_and_leader_changes_are_reported() {
        let tally = Tally { longest_ack_gap_ms: 5000, ..Tally::default() };
        let late = |n| Report {
            recovery_ms: Recovery { p50: 20_000, max: 20_000, n },
            recovery_silence_ms: Recovery { p50: 1200, max: 4001, n: 3 },
            ..report(Scenario::KillCoordinator, 60, &tally)
        };
        let slowest = "maximum recovery time after an unresponsive server (ms): 4001, expected at \
             most 4000";
        let median = "median recovery time after a server crash (ms): 20000, expected at most 1000";
        let gap = "longest gap between acknowledgments (ms): 5000, expected at most 250";
        assert_eq!(late(20).missed_targets(), [slowest, median, gap]);
        assert_eq!(late(19).missed_targets(), [slowest, gap]);
        let other = Report { scenario: Scenario::KillPs, ..late(19) };
        assert_eq!(other.missed_targets(), [slowest]);
        assert!(other.passed(), "`passed` ignores the performance targets");
    }

    #[test]
    fn each_dead_incarnation_is_counted_once() {
        let line = |reason: &str, node: u64| {
            format!("10:00 WARN marking servers dead: {reason} servers=ps-0 ({node}@7)\n")
        };
        let first = line("heartbeat timed out", 1) + &line("heartbeat timed out", 1);
        let second = line("heartbeat timed out", 1)
            + "something else\n"
            + &line("heartbeat is late and connections are refused", 2);
        let found = DetectedBy::from_logs([first.as_str(), &second]);
        assert_eq!(found, DetectedBy { reset: 1, silence: 1 });
    }
}
