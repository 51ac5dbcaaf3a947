//! Decides which version of a model one server of a group serves, and which ones it keeps.
//!
//! This is a pure state machine. A request names its version in every call, so no decision here can
//! make an answer wrong. The rules only keep requests from failing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_predict::{Pace, Placement};

use super::messages::Report;

/// How long a version that the group could serve waits for the peers that are still loading it.
const GRACE: Duration = Duration::from_secs(5);
/// How long a version is kept after any server has used it, for the requests in flight.
const LINGER: Duration = Duration::from_secs(5);
/// How long a server waits at first for the group to load its latest version.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
const PATIENCE_MAX: Duration = Duration::from_secs(3600);
/// How long a peer that is stuck on an old version can keep a new server from being ready. It
/// must outlast the 30 s for which the DNS of Kubernetes gives peers a restarted pod's old address.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A peer that has answered the last poll.
#[derive(Clone, Copy)]
pub(super) struct Peer<'a> {
    pub(super) member: u32,
    pub(super) report: &'a Report,
    pub(super) reaches_us: bool,
}

impl Peer<'_> {
    fn holds(&self, version: &str) -> bool {
        self.report.held.iter().any(|held| held == version)
    }

    /// Returns true if the peer will keep `version` for at least [`LINGER`]. It may drop any other
    /// one that it holds before it learns that this server needs it again.
    fn uses(&self, version: &str) -> bool {
        self.report.serving.iter().chain(&self.report.latest).any(|used| used == version)
    }
}

/// The version that was loaded last.
struct Latest {
    version: String,
    loaded_at: Instant,
    /// Since when every slice has had a holder of it.
    covered_at: Option<Instant>,
    is_in_service: bool,
}

/// What the caller of [`Versions::step`] must do.
pub(super) struct Step<T> {
    /// The model to put in service.
    pub(super) entered: Option<T>,
    /// The models to free.
    pub(super) dropped: Vec<T>,
}

pub(super) struct Versions<T> {
    placement: Placement,
    /// Each model, and the last time at which a server was known to use it.
    held: BTreeMap<String, (T, Instant)>,
    latest: Option<Latest>,
    serving: Option<String>,
    first_served_at: Option<Instant>,
    patience: Duration,
}

impl<T: Clone> Versions<T> {
    pub(super) fn new(placement: Placement) -> Self {
        Self {
            placement,
            held: BTreeMap::new(),
            latest: None,
            serving: None,
            first_served_at: None,
            patience: PATIENCE_MIN,
        }
    }

    pub(super) fn get(&self, version: &str) -> Option<&T> {
        self.held.get(version).map(|(model, _)| model)
    }

    pub(super) fn latest(&self) -> Option<&T> {
        self.get(&self.latest.as_ref()?.version)
    }

    pub(super) fn report(&self) -> Report {
        Report {
            held: self.held.keys().cloned().collect(),
            serving: self.serving.clone(),
            latest: self.latest.as_ref().map(|latest| latest.version.clone()),
        }
    }

    /// Adds the version that the channel asks for, which may be older than the one in service.
    /// Returns the model that had the same name.
    pub(super) fn add(&mut self, version: String, model: T, now: Instant) -> Option<T> {
        let was_given_up = |old: &Latest| !old.is_in_service && self.has_waited_for(old, now);
        if self.latest.as_ref().is_some_and(was_given_up) {
            // Servers that load slowly would never meet if each kept moving on.
            self.patience = (2 * self.patience).min(PATIENCE_MAX);
        }
        let replaced = self.held.insert(version.clone(), (model, now));
        self.latest =
            Some(Latest { version, loaded_at: now, covered_at: None, is_in_service: false });
        replaced.map(|(model, _)| model)
    }

    fn has_waited_for(&self, latest: &Latest, now: Instant) -> bool {
        now.saturating_duration_since(latest.loaded_at) >= self.patience
    }

    /// Enters the latest version if the group is ready for it, and drops unused versions.
    pub(super) fn step(&mut self, peers: &[Peer], now: Instant) -> Step<T> {
        let entered = self.enter(peers, now);
        let own = self.report();
        for report in peers.iter().map(|peer| peer.report).chain([&own]) {
            for version in report.serving.iter().chain(&report.latest) {
                if let Some((_, used_at)) = self.held.get_mut(version) {
                    *used_at = now;
                }
            }
        }
        let mut dropped = Vec::new();
        self.held.retain(|_, (model, used_at)| {
            let is_kept = now.saturating_duration_since(*used_at) < LINGER;
            dropped.extend((!is_kept).then(|| model.clone()));
            is_kept
        });
        Step { entered, dropped }
    }

    fn enter(&mut self, peers: &[Peer], now: Instant) -> Option<T> {
        let is_covered = self.missing_slices(peers).is_empty();
        let latest = self.latest.as_mut().filter(|latest| !latest.is_in_service)?;
        latest.covered_at = is_covered.then(|| latest.covered_at.unwrap_or(now));
        let waited = now.saturating_duration_since(latest.covered_at?);
        // With a single holder of a slice, the loss of one server would fail requests.
        let has_all_copies = peers.iter().all(|peer| peer.uses(&latest.version));
        let is_served =
            peers.iter().any(|peer| peer.report.serving.as_ref() == Some(&latest.version));
        if !has_all_copies && !is_served && waited < GRACE {
            return None;
        }
        latest.is_in_service = true;
        self.serving = Some(latest.version.clone());
        self.first_served_at.get_or_insert(now);
        self.patience = PATIENCE_MIN;
        self.latest().cloned()
    }

    /// Counts the holders of `slice` among this server and the peers that pass `counts`.
    fn copies_of(&self, slice: u32, peers: &[Peer], counts: impl Fn(&Peer) -> bool) -> usize {
        let is_holder = |member| self.placement.is_holder(member, slice);
        let others = peers.iter().filter(|peer| is_holder(peer.member) && counts(peer));
        others.count() + usize::from(is_holder(self.placement.member()))
    }

    /// Returns the slices of the latest version that no reachable server uses.
    pub(super) fn missing_slices(&self, peers: &[Peer]) -> Vec<u32> {
        let Some(latest) = &self.latest else { return Vec::new() };
        let slices = 0..self.placement.servers();
        let copies = |slice| self.copies_of(slice, peers, |peer| peer.uses(&latest.version));
        slices.filter(|&slice| copies(slice) == 0).collect()
    }

    /// Returns the fewest reachable copies that any slice of the version in service has.
    pub(super) fn fewest_copies(&self, peers: &[Peer]) -> usize {
        let Some(version) = &self.serving else { return 0 };
        let slices = 0..self.placement.servers();
        slices
            .map(|slice| self.copies_of(slice, peers, |peer| peer.holds(version)))
            .min()
            .unwrap_or(0)
    }

    /// Tells the follower which checkpoint to load next.
    pub(super) fn pace(&self, peers: &[Peer], now: Instant) -> Pace {
        let waits = self.latest.as_ref().is_some_and(|latest| {
            let may_enter = latest.covered_at.is_some() || !self.has_waited_for(latest, now);
            !latest.is_in_service && may_enter
        });
        let preferred = peers.iter().filter_map(|peer| peer.report.latest.clone()).collect();
        Pace { preferred, waits }
    }

    /// Returns true if the peers can rely on this server, so that another one may be stopped.
    pub(super) fn has_joined(&self, peers: &[Peer], now: Instant) -> bool {
        let is_backed = |peer: &Peer| {
            let serving = peer.report.serving.as_ref();
            peer.reaches_us && serving.is_none_or(|version| self.held.contains_key(version))
        };
        let is_overdue = |since: Instant| now.saturating_duration_since(since) >= JOIN_TIMEOUT;
        // A server whose group is incomplete has done all that it can.
        let is_settled = self.serving.is_some() || !self.missing_slices(peers).is_empty();
        (is_settled && peers.iter().all(is_backed)) || self.first_served_at.is_some_and(is_overdue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four servers with two copies, which see each other's state at once.
    struct Group {
        servers: Vec<Versions<&'static str>>,
        down: Vec<u32>,
        now: Instant,
    }

    impl Group {
        /// Returns a group that serves "a".
        fn new() -> Self {
            let new = |member| Versions::new(Placement::new(4, 2, member).unwrap());
            let servers = (0..4).map(new).collect();
            let mut group = Self { servers, down: Vec::new(), now: Instant::now() };
            group.load("a", &[0, 1, 2, 3]);
            group
        }

        fn with_peers<R>(
            &mut self,
            own: u32,
            action: impl FnOnce(&mut Versions<&'static str>, &[Peer], Instant) -> R,
        ) -> R {
            let reports = Vec::from_iter(self.servers.iter().map(Versions::report));
            let mut peers = Vec::new();
            for (member, report) in (0..).zip(&reports) {
                if member != own && !self.down.contains(&member) {
                    peers.push(Peer { member, report, reaches_us: true });
                }
            }
            action(&mut self.servers[own as usize], &peers, self.now)
        }

        fn advance(&mut self, time: Duration) {
            self.now += time;
            for member in 0..4 {
                if !self.down.contains(&member) {
                    self.with_peers(member, Versions::step);
                }
            }
        }

        fn load(&mut self, version: &'static str, members: &[usize]) {
            for &member in members {
                self.servers[member].add(version.into(), version, self.now);
            }
            self.advance(Duration::ZERO);
        }

        fn serving(&self) -> String {
            self.servers.iter().map(|server| server.serving.as_deref().unwrap_or("-")).collect()
        }

        fn waits(&mut self, member: u32) -> bool {
            self.with_peers(member, |server, peers, now| server.pace(peers, now).waits)
        }

        fn has_joined(&mut self, member: u32) -> bool {
            self.with_peers(member, |server, peers, now| server.has_joined(peers, now))
        }
    }

    #[test]
    fn version_is_entered_once_all_live_servers_have_it() {
        let mut group = Group::new();
        group.load("b", &[0, 1, 2]);
        assert_eq!(group.serving(), "aaaa");
        assert!(group.waits(0));
        group.load("b", &[3]);
        assert_eq!(group.serving(), "bbbb");
        assert!(!group.waits(0));
        group.down = vec![3];
        group.load("c", &[0, 1, 2]);
        assert_eq!(group.serving(), "cccb");
    }

    #[test]
    fn stuck_server_delays_a_version_and_keeps_its_own() {
        let mut group = Group::new();
        group.load("b", &[0, 1, 2]);
        group.advance(GRACE);
        assert_eq!(group.serving(), "bbba");
        group.advance(10 * LINGER);
        assert!(group.servers[0].get("a").is_some());
        group.load("b", &[3]);
        group.advance(LINGER / 2);
        assert!(group.servers[0].get("a").is_some());
        group.advance(LINGER);
        assert_eq!(group.servers[0].report().held, ["b"]);
    }

    #[test]
    fn version_without_a_slice_is_never_entered() {
        let mut group = Group::new();
        group.load("b", &[0, 1]);
        assert_eq!(group.with_peers(0, |server, peers, _| server.missing_slices(peers)), [3]);
        group.advance(PATIENCE_MIN);
        assert_eq!(group.serving(), "aaaa");
        assert!(!group.waits(0));
        group.load("c", &[0, 1]);
        group.advance(PATIENCE_MIN);
        assert!(group.waits(0), "the second wait is longer");
    }

    #[test]
    fn rollback_enters_an_older_version() {
        let mut group = Group::new();
        group.load("b", &[0, 1, 2, 3]);
        group.advance(LINGER);
        group.load("a", &[0, 1, 2, 3]);
        assert_eq!(group.serving(), "aaaa");
    }

    #[test]
    fn rollback_does_not_rely_on_a_lingering_version() {
        let mut group = Group::new();
        group.load("b", &[0, 1, 2, 3]);
        group.load("a", &[0]);
        assert_eq!(group.serving(), "bbbb");
        group.load("a", &[1, 2, 3]);
        assert_eq!(group.serving(), "aaaa");
    }

    #[test]
    fn new_server_joins_when_it_has_the_version_in_service() {
        let mut group = Group::new();
        group.servers[0] = Versions::new(Placement::new(4, 2, 0).unwrap());
        assert!(!group.has_joined(0));
        assert_eq!(group.with_peers(1, |server, peers, _| server.fewest_copies(peers)), 1);
        group.load("b", &[0]);
        assert!(!group.has_joined(0));
        group.load("b", &[1, 2, 3]);
        assert!(group.has_joined(0));
        assert_eq!(group.with_peers(1, |server, peers, _| server.fewest_copies(peers)), 2);
    }

    #[test]
    fn first_server_joins_with_only_its_own_slices() {
        let mut versions = Versions::new(Placement::new(4, 2, 0).unwrap());
        let now = Instant::now();
        assert!(!versions.has_joined(&[], now));
        versions.add("a".into(), "a", now);
        assert_eq!(versions.step(&[], now).entered, None);
        assert!(versions.has_joined(&[], now));
    }
}
