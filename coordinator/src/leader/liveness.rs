//! Tracks heartbeats, session renewals and load reports in memory. Callers pass in the current
//! time.
//!
//! Time without a heartbeat counts only while this process was running: a leader that was paused
//! gives every server a full timeout. Servers send heartbeats to all members, so a new leader knows
//! which servers were unresponsive while others were not, and those must send a heartbeat promptly.
//! For all other servers, a third of the timeout counts as already elapsed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, SessionId, ShardId};
use downpour_proto::v1;

use crate::leader::nonfinite::NonFiniteSteps;
use crate::leader::slow_servers::ServerWaits;
use crate::leader::store_checks::StoreChecks;
use crate::state::Cluster;

/// Maximum number of file failures kept per server.
const FILE_FAILURES_MAX: usize = 100;
/// Maximum length of a file failure's message, in bytes.
const PROBLEM_BYTES_MAX: usize = 8192;

/// Failure detection timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Time without a heartbeat after which a server is marked dead.
    pub failure: Duration,
    /// Time without a heartbeat after which a server is probed, and marked dead if it refuses
    /// connections.
    pub suspicion: Duration,
    /// Time without a renewal after which a session is closed.
    pub session: Duration,
}

/// The latest heartbeats, session renewals and reports that this member received.
#[derive(Debug)]
pub struct Liveness {
    /// The Raft term in which this member is the leader, or `None` if it is not the leader.
    term: Option<u64>,
    /// End of the last pause of this process that was long enough to affect server timeouts.
    since: Instant,
    /// Like `since`, but for the longer session timeout.
    sessions_since: Instant,
    checked: Instant,
    servers: BTreeMap<ServerRef, Instant>,
    /// Time of each server's last actual heartbeat. In contrast, `servers` also holds assumed times
    /// for servers that have not sent one yet.
    last_heartbeat: BTreeMap<ServerRef, Instant>,
    sessions: BTreeMap<SessionId, Renewal>,
    reports: BTreeMap<(JobId, ShardId), v1::ShardReport>,
    loads: BTreeMap<ServerRef, v1::NodeLoad>,
    file_failures: BTreeMap<ServerRef, Vec<v1::FileFailure>>,
    /// How far each server has loaded the new shards of jobs.
    pub reshards: BTreeMap<ServerRef, Vec<v1::ReshardReport>>,
    /// The non-finite steps that servers have reported.
    pub nonfinite: NonFiniteSteps,
    /// The checks of checkpoint locations that servers are asked to run.
    pub store_checks: StoreChecks,
    /// The waits that workers and servers have reported.
    pub waits: ServerWaits,
}

#[derive(Debug)]
struct Renewal {
    job: JobId,
    at: Instant,
    count: u64,
    progress: Option<v1::WorkerProgress>,
    trained_at: Option<Instant>,
    /// The first and the last but one renewal that reported further steps.
    first_steps_at: Option<Instant>,
    previous_steps_at: Option<Instant>,
}

impl Renewal {
    fn new(job: JobId, at: Instant) -> Self {
        Self {
            job,
            at,
            count: 0,
            progress: None,
            trained_at: None,
            first_steps_at: None,
            previous_steps_at: None,
        }
    }
}

impl Liveness {
    /// Creates a tracker that has received no heartbeats.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Liveness {
            term: None,
            since: now,
            sessions_since: now,
            checked: now,
            servers: BTreeMap::new(),
            last_heartbeat: BTreeMap::new(),
            sessions: BTreeMap::new(),
            reports: BTreeMap::new(),
            loads: BTreeMap::new(),
            file_failures: BTreeMap::new(),
            reshards: BTreeMap::new(),
            nonfinite: NonFiniteSteps::default(),
            store_checks: StoreChecks::default(),
            waits: ServerWaits::default(),
        }
    }

    /// Sets the term in which this member is the leader, or `None` if it is not. A change resets
    /// everything except the heartbeat times.
    pub fn set_leader_term(
        &mut self,
        term: Option<u64>,
        cluster: &Cluster,
        timeouts: Timeouts,
        now: Instant,
    ) {
        if self.term == term {
            return;
        }
        let before = |time_since_heartbeat| now.checked_sub(time_since_heartbeat).unwrap_or(now);
        // Give every live server at least two heartbeat intervals.
        let needed = 2 * timeouts.suspicion;
        let unknown = before((timeouts.failure / 3).min(timeouts.failure.saturating_sub(needed)));
        // A server that was unresponsive while others were not gets only one interval, because
        // servers send heartbeats to all members.
        let since = before(timeouts.failure.saturating_sub(timeouts.suspicion)).min(unknown);
        let newest = self.last_heartbeat.values().max().copied();
        let last_heartbeat = |server| {
            let last_heartbeat = *self.last_heartbeat.get(&server)?;
            let unresponsive =
                newest.is_some_and(|newest| newest - last_heartbeat > timeouts.suspicion);
            unresponsive.then(|| last_heartbeat.max(self.since).clamp(since, unknown))
        };
        let servers = cluster.nodes.values().map(|node| node.view.server);
        let servers =
            servers.map(|server| (server, last_heartbeat(server).unwrap_or(unknown))).collect();
        let last_heartbeat = std::mem::take(&mut self.last_heartbeat);
        let checked = self.checked;
        *self = Liveness { term, since, checked, servers, last_heartbeat, ..Liveness::new(now) };
    }

    /// Records a heartbeat from `server`.
    pub fn record_heartbeat(&mut self, server: ServerRef, now: Instant) {
        self.servers.insert(server, now);
        self.last_heartbeat.insert(server, now);
    }

    /// Returns the time of the last heartbeat from `server`.
    #[must_use]
    pub fn last_heartbeat(&self, server: ServerRef) -> Option<Instant> {
        self.last_heartbeat.get(&server).copied()
    }

    /// Returns true if `server` sent a heartbeat after `since`.
    #[must_use]
    pub fn has_heartbeat_since(&self, server: ServerRef, since: Instant) -> bool {
        self.last_heartbeat.get(&server).is_some_and(|last_heartbeat| *last_heartbeat > since)
    }

    /// Records a primary's shard report. A new primary has no rates yet, so its first report
    /// inherits the rates of the previous primary.
    pub fn report(&mut self, mut report: v1::ShardReport) {
        let key = (JobId(report.job), ShardId(report.shard));
        if let Some(before) = self.reports.get(&key) {
            if before.epoch > report.epoch {
                return;
            }
            if before.epoch < report.epoch && report.rows_per_s == 0.0 {
                report.rows_per_s = before.rows_per_s;
                report.pull_rows_per_s = before.pull_rows_per_s;
                report.pull_bytes_per_s = before.pull_bytes_per_s;
                report.log_bytes_per_s = before.log_bytes_per_s;
            }
        }
        self.reports.insert(key, report);
    }

    /// Records a server's load report.
    pub fn record_load(&mut self, server: ServerRef, load: v1::NodeLoad) {
        self.loads.insert(server, load);
    }

    /// Replaces the list of shards that a server cannot load or save.
    pub fn record_file_failures(&mut self, server: ServerRef, mut failures: Vec<v1::FileFailure>) {
        failures.truncate(FILE_FAILURES_MAX);
        failures.retain(|failure| failure.problem.len() <= PROBLEM_BYTES_MAX);
        if failures.is_empty() {
            self.file_failures.remove(&server);
        } else {
            self.file_failures.insert(server, failures);
        }
    }

    /// Returns the load and save failures that the job's current primaries have reported.
    #[must_use]
    pub fn file_failures(&self, job: &JobView) -> Vec<v1::FileFailure> {
        let failures = self
            .file_failures
            .iter()
            .flat_map(|(server, all)| all.iter().map(move |one| (*server, one)));
        let current = |(server, one): &(ServerRef, &v1::FileFailure)| {
            let route = job.route(ShardId(one.shard)).filter(|_| one.job == job.job.0);
            route.is_some_and(|route| route.primary == Some(*server) && route.epoch.0 == one.epoch)
        };
        failures.filter(current).map(|(_, one)| one.clone()).collect()
    }

    /// Returns the latest load report of `server`.
    #[must_use]
    pub fn load(&self, server: ServerRef) -> Option<v1::NodeLoad> {
        self.loads.get(&server).copied()
    }

    /// Records a session renewal.
    pub fn renew(
        &mut self,
        job: JobId,
        session: SessionId,
        progress: Option<v1::WorkerProgress>,
        now: Instant,
    ) {
        // A server that checks whether a session is open sends no progress, so keep the previous
        // value.
        let before = self.progress(session);
        let clock = |progress: &Option<v1::WorkerProgress>| {
            progress.as_ref().map_or(0, |progress| progress.clock)
        };
        let has_trained = clock(&progress) > clock(&before);
        let renewal = self.sessions.entry(session).or_insert_with(|| Renewal::new(job, now));
        renewal.at = now;
        renewal.count += 1;
        renewal.progress = progress.or(before);
        if has_trained {
            renewal.first_steps_at.get_or_insert(now);
            renewal.previous_steps_at = renewal.trained_at.replace(now);
        }
    }

    /// Returns true if `older` has gone on training after `newer` began, so it is no predecessor.
    #[must_use]
    pub fn have_both_trained(&self, older: SessionId, newer: SessionId) -> bool {
        let began = self.sessions.get(&newer).and_then(|renewal| renewal.first_steps_at);
        let went_on = self.sessions.get(&older).and_then(|renewal| renewal.previous_steps_at);
        began.is_some() && went_on > began
    }

    /// Records that a session has finished a task.
    pub fn record_task(&mut self, session: SessionId, now: Instant) {
        if let Some(renewal) = self.sessions.get_mut(&session) {
            renewal.trained_at = Some(now);
        }
    }

    /// Returns when the session last reported further steps or a finished task.
    #[must_use]
    pub fn trained_at(&self, session: SessionId) -> Option<Instant> {
        self.sessions.get(&session)?.trained_at
    }

    /// Returns the number of shards of a restored job that have reported that they are loaded.
    #[must_use]
    pub fn loaded_shards(&self, job: &JobView) -> u32 {
        let routes = (0..).map(ShardId).zip(&job.shards).filter(|(_, route)| !route.lost());
        let reports = routes.filter_map(|(shard, _)| self.last_report(job.job, shard));
        reports.filter(|report| report.last_lsn > 0).count() as u32
    }

    /// Returns the number of renewals of the session in this term.
    #[must_use]
    pub fn renewals(&self, session: SessionId) -> u64 {
        self.sessions.get(&session).map_or(0, |renewal| renewal.count)
    }

    /// Returns the latest progress that the session reported.
    #[must_use]
    pub fn progress(&self, session: SessionId) -> Option<v1::WorkerProgress> {
        self.sessions.get(&session)?.progress.clone()
    }

    /// Returns the number of changes in its inputs that the session last reported.
    #[must_use]
    pub fn input_changes(&self, session: SessionId) -> u32 {
        let progress = self.sessions.get(&session).and_then(|renewal| renewal.progress.as_ref());
        progress.map_or(0, |progress| progress.input_changes)
    }

    /// Returns the shard's latest report. Right after a primary change this is the previous
    /// primary's report, so that the shard does not appear idle.
    #[must_use]
    pub fn last_report(&self, job: JobId, shard: ShardId) -> Option<v1::ShardReport> {
        self.reports.get(&(job, shard)).copied()
    }

    /// Returns the highest worker clock that the job's primaries have reported.
    #[must_use]
    pub fn clock(&self, cluster: &Cluster, job: JobId) -> u64 {
        let shards = cluster.job(job).map_or(&[][..], |job| &job.view.shards);
        let reports =
            (0..).map(ShardId).zip(shards).filter_map(|(shard, _)| self.last_report(job, shard));
        reports.map(|report| report.clock).max().unwrap_or(0)
    }

    /// Returns the live servers whose heartbeat is late, with their addresses. Probing them can
    /// detect a crash before the failure timeout.
    #[must_use]
    pub fn suspects(
        &self,
        cluster: &Cluster,
        timeouts: Timeouts,
        now: Instant,
    ) -> Vec<(ServerRef, String)> {
        let alive = cluster.nodes.values().filter(|node| node.view.alive);
        let late = alive.filter(|node| {
            self.term.is_some()
                && self.time_since_heartbeat(node.view.server, now) > timeouts.suspicion
        });
        late.map(|node| (node.view.server, node.view.address.clone())).collect()
    }

    /// Announces that the next check comes this much later than usual, which is then no pause.
    pub fn postpone_check(&mut self, delay: Duration) {
        self.checked += delay;
    }

    /// Returns the time until a live server becomes a suspect, unless it sends a heartbeat.
    #[must_use]
    pub fn until_suspicion(&self, cluster: &Cluster, timeouts: Timeouts, now: Instant) -> Duration {
        let alive = cluster.nodes.values().filter(|node| node.view.alive);
        let silence = alive.map(|node| self.time_since_heartbeat(node.view.server, now)).max();
        timeouts.suspicion.saturating_sub(silence.unwrap_or_default())
    }

    /// Returns true if this member is the leader, at least two servers are alive, and none of them
    /// has sent a heartbeat for half the failure timeout.
    #[must_use]
    pub fn all_unresponsive(&self, cluster: &Cluster, timeouts: Timeouts, now: Instant) -> bool {
        let mut alive = cluster.nodes.values().filter(|node| node.view.alive);
        let several = alive.clone().nth(1).is_some();
        let unresponsive = |server| self.time_since_heartbeat(server, now) > timeouts.failure / 2;
        self.term.is_some() && several && alive.all(|node| unresponsive(node.view.server))
    }

    /// Returns the time since the server's last heartbeat, not counting time before a pause of this
    /// process. Returns zero for a server that is not tracked yet.
    fn time_since_heartbeat(&self, server: ServerRef, now: Instant) -> Duration {
        self.servers
            .get(&server)
            .map_or(Duration::ZERO, |&last_heartbeat| now - last_heartbeat.max(self.since))
    }

    /// Returns the live servers and open sessions that have timed out. Also drops the entries of
    /// servers, sessions and jobs that no longer exist.
    pub fn overdue(
        &mut self,
        cluster: &Cluster,
        timeouts: Timeouts,
        now: Instant,
    ) -> (Vec<ServerRef>, Vec<(JobId, SessionId)>) {
        // A gap of half a timeout between checks means that this process was paused and may have
        // missed heartbeats.
        let pause = now - self.checked;
        if pause > timeouts.failure / 2 {
            self.since = now;
        }
        if pause > timeouts.session / 2 {
            self.sessions_since = now;
        }
        self.checked = now;
        let newest = |server: &ServerRef| {
            cluster.nodes.get(&server.node).is_some_and(|node| node.view.server == *server)
        };
        self.servers.retain(|server, _| newest(server));
        self.last_heartbeat.retain(|server, _| newest(server));
        if self.term.is_none() {
            return (Vec::new(), Vec::new());
        }
        self.loads.retain(|server, _| newest(server));
        self.file_failures.retain(|server, _| newest(server));
        self.reshards.retain(|server, _| newest(server));
        let is_open = |job: JobId, session| {
            cluster.job(job).is_some_and(|job| job.sessions.contains_key(&session))
        };
        self.sessions.retain(|session, renewal| is_open(renewal.job, *session));
        // A report from another series of epochs may be about a shard from before a reshard.
        self.reports.retain(|&(job, shard), report| {
            let route = cluster.job(job).and_then(|job| job.view.route(shard));
            route.is_some_and(|route| route.epoch.series() == PrimaryEpoch(report.epoch).series())
        });
        let since = self.since;
        let sessions_since = self.sessions_since;
        let unresponsive =
            |last_heartbeat: Instant, since, timeout| now - last_heartbeat.max(since) > timeout;
        let alive = cluster.nodes.values().filter(|node| node.view.alive);
        // A server seen for the first time has just registered, so its timeout starts now.
        let servers = alive.map(|node| node.view.server).filter(|server| {
            unresponsive(*self.servers.entry(*server).or_insert(now), since, timeouts.failure)
        });
        let servers = servers.collect();
        let sessions = cluster
            .jobs
            .iter()
            .flat_map(|(&job, state)| state.sessions.keys().map(move |&session| (job, session)));
        let closed = sessions.filter(|&(job, session)| {
            let fresh = Renewal::new(job, now);
            let last_heartbeat = self.sessions.entry(session).or_insert(fresh).at;
            unresponsive(last_heartbeat, sessions_since, timeouts.session)
        });
        let closed = closed.collect();
        (servers, closed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use downpour_core::cluster::view::NodeView;
    use downpour_core::id::{Incarnation, NodeId};

    use super::*;
    use crate::state::Node;

    const TIMEOUTS: Timeouts = Timeouts {
        failure: Duration::from_millis(100),
        suspicion: Duration::from_millis(20),
        session: Duration::from_millis(1000),
    };
    const SERVER: ServerRef = ServerRef { node: NodeId(1), incarnation: Incarnation(1) };

    fn cluster() -> Cluster {
        let view = NodeView {
            name: "ps-0".into(),
            server: SERVER,
            address: "host:1".into(),
            zone: String::new(),
            alive: true,
            admission: downpour_core::cluster::view::Admission::Open,
            drain_deadline_ms: None,
            slow: false,
        };
        let nodes = [(
            NodeId(1),
            Arc::new(Node {
                view,
                version: 1,
                origin: String::new(),
                isolation_ms: 0,
                protocol_version: 1,
            }),
        )]
        .into();
        Cluster { version: 1, nodes, ..Cluster::default() }
    }

    /// Checks every 10 ms and returns the time of the first check that finds a server overdue.
    fn timed_out_at(
        liveness: &mut Liveness,
        start: Instant,
        checks_ms: std::ops::Range<u64>,
    ) -> Option<u64> {
        checks_ms.step_by(10).find(|&ms| {
            let now = start + Duration::from_millis(ms);
            !liveness.overdue(&cluster(), TIMEOUTS, now).0.is_empty()
        })
    }

    #[test]
    fn server_times_out_after_its_last_heartbeat() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start);
        liveness.set_leader_term(Some(1), &cluster(), TIMEOUTS, start);
        liveness.record_heartbeat(SERVER, start + Duration::from_millis(50));
        assert_eq!(timed_out_at(&mut liveness, start, 0..1000), Some(160));
    }

    #[test]
    fn all_unresponsive_requires_several_unresponsive_servers() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let other = ServerRef { node: NodeId(2), incarnation: Incarnation(1) };
        let mut two = cluster();
        let mut node = Node::clone(&two.nodes[&NodeId(1)]);
        node.view.server = other;
        two.nodes.insert(other.node, Arc::new(node));
        let mut liveness = Liveness::new(start);
        liveness.set_leader_term(Some(1), &two, TIMEOUTS, start);
        liveness.record_heartbeat(SERVER, start);
        liveness.record_heartbeat(other, at(40));
        assert!(!liveness.all_unresponsive(&two, TIMEOUTS, at(80)));
        assert!(liveness.all_unresponsive(&two, TIMEOUTS, at(100)));
        assert!(
            !liveness.all_unresponsive(&cluster(), TIMEOUTS, at(100)),
            "a single server is inconclusive"
        );
        liveness.record_heartbeat(other, at(100));
        assert!(!liveness.all_unresponsive(&two, TIMEOUTS, at(110)));
    }

    #[test]
    fn leader_suspects_late_server_unless_it_was_paused() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut liveness = Liveness::new(start);
        let suspects = |liveness: &Liveness, now| liveness.suspects(&cluster(), TIMEOUTS, now);
        liveness.record_heartbeat(SERVER, start);
        assert_eq!(suspects(&liveness, at(30)), [], "this member is not the leader");
        liveness.set_leader_term(Some(1), &cluster(), TIMEOUTS, start);
        liveness.record_heartbeat(SERVER, start);
        assert_eq!(suspects(&liveness, at(20)), []);
        assert_eq!(suspects(&liveness, at(30)), [(SERVER, "host:1".to_owned())]);
        // A pause of the leader does not count against the server.
        liveness.overdue(&cluster(), TIMEOUTS, at(90));
        assert_eq!(suspects(&liveness, at(100)), []);
    }

    #[test]
    fn only_leader_times_out_servers() {
        let start = Instant::now();
        assert_eq!(timed_out_at(&mut Liveness::new(start), start, 0..1000), None);
    }

    #[test]
    fn new_leader_counts_a_third_of_the_timeout_as_elapsed() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start);
        liveness.set_leader_term(Some(1), &cluster(), TIMEOUTS, start);
        assert_eq!(timed_out_at(&mut liveness, start, 0..60), None);
        liveness.set_leader_term(Some(2), &cluster(), TIMEOUTS, start + Duration::from_millis(60));
        assert_eq!(timed_out_at(&mut liveness, start, 60..1000), Some(130));
        // Nothing counts as elapsed if that would leave less than two heartbeat intervals.
        let timeouts = Timeouts { suspicion: TIMEOUTS.failure / 2, ..TIMEOUTS };
        liveness.set_leader_term(Some(3), &cluster(), timeouts, start + Duration::from_millis(130));
        assert_eq!(timed_out_at(&mut liveness, start, 130..1000), Some(240));
    }

    #[test]
    fn new_leader_uses_heartbeats_received_as_follower() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let other = ServerRef { node: NodeId(2), incarnation: Incarnation(1) };
        // As a follower, this member receives heartbeats from both servers, then only from `other`.
        let follower = |unresponsive_from| {
            let mut liveness = Liveness::new(start);
            for ms in (0..300).step_by(10) {
                if ms < unresponsive_from {
                    liveness.record_heartbeat(SERVER, at(ms));
                }
                liveness.record_heartbeat(other, at(ms));
                liveness.overdue(&cluster(), TIMEOUTS, at(ms));
                // `other` is not in the cluster, so `overdue` dropped its entry.
                liveness.last_heartbeat.insert(other, at(ms));
            }
            liveness.set_leader_term(Some(1), &cluster(), TIMEOUTS, at(300));
            liveness
        };
        assert_eq!(
            timed_out_at(&mut follower(100), start, 300..1000),
            Some(330),
            "the server gets one more heartbeat interval"
        );
        assert_eq!(timed_out_at(&mut follower(240), start, 300..1000), Some(340));
        assert_eq!(
            timed_out_at(&mut follower(300), start, 300..1000),
            Some(370),
            "the server was responsive"
        );
        let mut paused = follower(100);
        assert_eq!(
            timed_out_at(&mut paused, start, 400..1000),
            Some(510),
            "the leader itself was paused"
        );
    }

    #[test]
    fn newly_registered_server_gets_a_full_timeout() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start);
        liveness.set_leader_term(Some(1), &Cluster::default(), TIMEOUTS, start);
        for ms in (0..500).step_by(10) {
            liveness.overdue(&Cluster::default(), TIMEOUTS, start + Duration::from_millis(ms));
        }
        assert_eq!(timed_out_at(&mut liveness, start, 500..1000), Some(610));
    }

    #[test]
    fn paused_leader_gives_servers_a_full_timeout() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start);
        liveness.set_leader_term(Some(1), &cluster(), TIMEOUTS, start);
        assert_eq!(timed_out_at(&mut liveness, start, 0..50), None);
        assert_eq!(timed_out_at(&mut liveness, start, 5000..6000), Some(5110));
    }

    #[test]
    fn old_primary_report_is_kept_until_new_primary_reports() {
        let mut liveness = Liveness::new(Instant::now());
        let report = |epoch, rows, rows_per_s| v1::ShardReport {
            job: 1,
            shard: 2,
            epoch,
            rows,
            rows_per_s,
            ..Default::default()
        };
        let shown = |liveness: &Liveness| {
            let report = liveness.last_report(JobId(1), ShardId(2));
            report.map(|report| (report.epoch, report.rows, report.rows_per_s))
        };
        assert_eq!(shown(&liveness), None);
        liveness.report(report(1, 3, 10.0));
        assert_eq!(shown(&liveness), Some((1, 3, 10.0)));
        // The new primary's first report has no rates yet.
        liveness.report(report(2, 4, 0.0));
        assert_eq!(shown(&liveness), Some((2, 4, 10.0)));
        liveness.report(report(2, 5, 20.0));
        liveness.report(report(1, 9, 90.0));
        assert_eq!(
            shown(&liveness),
            Some((2, 5, 20.0)),
            "a late report from the old primary is ignored"
        );
        liveness.report(report(2, 5, 0.0));
        assert_eq!(shown(&liveness), Some((2, 5, 0.0)), "pushes have stopped");
    }
}
