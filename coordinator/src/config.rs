//! Coordinator configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use downpour_checkpoint::store::{InvalidLocation, Location};
use downpour_core::cluster::rebalance;
use downpour_core::model::spec::check_name;
use downpour_node::config::{Common, Options, Problem, check_host_port};
use downpour_node::metrics::Registry;
use serde::{Deserialize, Serialize};

use crate::leader::balance::AUTO_OPTIONS;
use crate::leader::learners::Limits;
use crate::leader::liveness::Timeouts;
use crate::leader::nonfinite::STEPS_MAX;
use crate::leader::recovery::RecoveryTimeouts;
use crate::raft;
use crate::service::{Settings, Timing};

const MEMBERS_MAX: usize = 5;
const COMPACT_BYTES: u64 = 64 << 20;
const KEEP_ENTRIES_SHARE: u64 = 4;
/// A lease must last at least this many maximum election timeouts (protocol 4.1).
const ELECTIONS_PER_LEASE: u64 = 3;

/// Run a coordinator, a member of the control plane that tracks the placement of every shard
#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// ID of this member in --peers. With 0, the ID is that of the --peers entry whose address
    /// equals --advertise, so all pods of a StatefulSet can use the same options. Without --peers,
    /// 0 means 1
    #[arg(long, value_name = "NUMBER")]
    pub id: u64,
    /// Founding members of the Raft group, including this one, as NUMBER=HOST:PORT. Use 1, 3 or 5
    /// members; omit for a single coordinator. Leave it unchanged after psctl coordinator add or
    /// remove
    #[arg(long, value_name = "NUMBER=HOST:PORT,...", value_delimiter = ',')]
    pub peers: Vec<String>,
    /// Addresses of some members of a running group to join. Ignored if this member's address is in
    /// --peers. The process waits until psctl coordinator add admits it, and gets its ID from the
    /// group
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub join: Vec<String>,
    /// Cluster name. Members of different clusters reject each other
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Directory for the Raft log and snapshots. Each member needs its own
    #[arg(long, value_name = "DIRECTORY")]
    pub data_dir: PathBuf,
    /// Interval between server heartbeats, in milliseconds
    #[arg(long, value_name = "MS")]
    pub heartbeat_ms: u64,
    /// Time without a heartbeat after which a server is marked dead and its shards fail over to
    /// other in-sync replicas, in milliseconds. A server whose heartbeat is overdue is marked dead
    /// sooner if it also refuses connections
    #[arg(long, value_name = "MS")]
    pub failure_timeout_ms: u64,
    /// How long a server with the only replica of a shard may keep serving without a heartbeat
    /// response, in milliseconds. An increase takes effect when the next server registers. A
    /// decrease takes effect immediately, but recovery of lost shards still waits for the longest
    /// lease ever granted
    #[arg(long, value_name = "MS")]
    pub lease_ms: u64,
    /// Time in milliseconds to wait for an unreachable server that has the last replica of a shard.
    /// After this time plus --lease-ms, the shard is restored from the job's latest checkpoint. 0
    /// waits forever. There is no wait if the replica is known to be gone. A server that cannot
    /// reach the coordinators for this long stops acknowledging pushes, because they would be
    /// rolled back; this applies only to servers that register after the option is set
    #[arg(long, value_name = "MS")]
    pub restore_after_ms: u64,
    /// When a shard has lost all replicas, return only that shard to the last checkpoint and let
    /// the workers go on, unless a loader can train the lost updates again. The model then mixes
    /// two moments (default: restore the whole job)
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        value_name = "BOOL"
    )]
    pub partial_rollback: bool,
    /// Time without a renewal after which a session is closed, in milliseconds
    #[arg(long, value_name = "MS")]
    pub session_timeout_ms: u64,
    /// Evict a worker once servers have rejected this many of its steps for NaN or infinite
    /// gradients, within a span of twice as many steps. 0 never evicts
    #[arg(long, value_name = "STEPS")]
    pub nonfinite_steps_max: u32,
    /// Length of a Raft tick, in milliseconds. The leader sends a heartbeat every two ticks
    #[arg(long, value_name = "MS")]
    pub raft_tick_ms: u64,
    /// Minimum election timeout, in ticks. Each timeout is drawn from one to two times this value
    #[arg(long, value_name = "TICKS")]
    pub raft_election_ticks: u64,
    /// Number of log entries after which the log is compacted into a snapshot
    #[arg(long, value_name = "ENTRIES")]
    pub compact_entries: u64,
    /// Maximum concurrent snapshot transfers that one server sends, and also that it receives,
    /// during re-replication and shard moves. Transfers of a lower priority do not count
    #[arg(long, value_name = "COUNT")]
    pub transfers_per_server: u32,
    /// Maximum concurrent shard moves in the cluster. Further moves are queued
    #[arg(long, value_name = "COUNT")]
    pub moves_max: usize,
    /// How the leader reacts to sustained load imbalance: do nothing (off), promote other replicas
    /// without transferring data (primaries), or also move replicas (all)
    #[arg(long, value_enum, value_name = "MODE")]
    pub auto_rebalance: AutoRebalance,
    /// Directories and s3://bucket/prefix locations under which jobs may write checkpoints. Give
    /// every coordinator the same list (default: any location)
    #[arg(long, value_name = "LOCATION,...", value_delimiter = ',')]
    pub checkpoint_locations: Vec<String>,
    /// Directory that the servers share and that is deleted with the cluster. A job without a
    /// checkpoint location keeps its best model there. A local cluster sets this (default: none)
    #[arg(long, value_name = "DIR")]
    pub best_model_dir: Option<String>,
    /// Directory with ca.crt, tls.crt and tls.key for mutual TLS; the certificate needs the role
    /// `coordinator` and is reloaded when it changes (default: no TLS)
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// On the ports without TLS, admit only processes of this machine that run as the same user or
    /// as root
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        value_name = "BOOL"
    )]
    pub own_user_only: bool,
    /// Address to serve the read-only web dashboard on. It has no encryption or authentication, so
    /// an address other than loopback requires --insecure (default: disabled)
    #[arg(long, value_name = "HOST:PORT")]
    pub dashboard: Option<String>,
    /// Options shared by all Downpour servers
    #[command(flatten)]
    #[serde(flatten)]
    pub common: Common,
}

/// How the leader reacts to sustained load imbalance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AutoRebalance {
    /// Do not rebalance automatically.
    #[default]
    Off,
    /// Promote other in-sync replicas, without transferring data.
    Primaries,
    /// Promote replicas and move them between servers.
    All,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            id: 0,
            peers: Vec::new(),
            join: Vec::new(),
            cluster: "downpour".into(),
            data_dir: PathBuf::new(),
            heartbeat_ms: 300,
            failure_timeout_ms: 1500,
            lease_ms: 10_000,
            restore_after_ms: 0,
            partial_rollback: false,
            session_timeout_ms: 30_000,
            nonfinite_steps_max: 100,
            raft_tick_ms: 50,
            raft_election_ticks: 10,
            compact_entries: 2048,
            // An idle server needs several to use its cores. A busy one sends them in turn.
            transfers_per_server: 4,
            moves_max: 64,
            auto_rebalance: AutoRebalance::Off,
            checkpoint_locations: Vec::new(),
            best_model_dir: None,
            tls_dir: None,
            own_user_only: false,
            dashboard: None,
            common: Common { listen: "127.0.0.1:7070".into(), ..Common::default() },
        }
    }
}

impl Options for Config {
    const METRICS: Option<fn(&Registry)> = Some(crate::metrics::register_all);

    fn problems(&self) -> Vec<Problem> {
        let mut problems = self.common.problems();
        problems.extend(self.dashboard.iter().filter_map(|at| check_host_port("dashboard", at)));
        let locations = self.checkpoint_locations.iter().map(|text| ("checkpoint_locations", text));
        for (field, text) in
            locations.chain(self.best_model_dir.iter().map(|dir| ("best_model_dir", dir)))
        {
            problems.extend(
                Location::parse(text).err().map(|error| Problem::new(field, error.to_string())),
            );
        }
        let mut check = |field, wrong: bool, problem: &str| {
            if wrong {
                problems.push(Problem::new(field, problem));
            }
        };
        check("data_dir", self.data_dir.as_os_str().is_empty(), "is required");
        check(
            "cluster",
            check_name("cluster", &self.cluster).is_err(),
            "must be 1 to 200 characters from A-Z a-z 0-9 . _ - /",
        );
        check("raft_tick_ms", self.raft_tick_ms == 0, "must not be 0");
        check(
            "raft_election_ticks",
            !(4..1000).contains(&self.raft_election_ticks),
            "must be 4 to 999",
        );
        check("transfers_per_server", self.transfers_per_server == 0, "must not be 0");
        check("nonfinite_steps_max", self.nonfinite_steps_max > STEPS_MAX, "must be 0 to 1000");
        check("moves_max", self.moves_max == 0, "must not be 0");
        check("compact_entries", self.compact_entries == 0, "must not be 0");
        check("heartbeat_ms", self.heartbeat_ms == 0, "must not be 0");
        let heartbeats = self.failure_timeout_ms < 2 * self.heartbeat_ms;
        check("failure_timeout_ms", heartbeats, "must be at least 2 x heartbeat_ms");
        let election_ms = 2 * self.raft_election_ticks * self.raft_tick_ms;
        let too_short = self.lease_ms < ELECTIONS_PER_LEASE * election_ms;
        check(
            "lease_ms",
            too_short,
            "must be at least 3 times the maximum election timeout (2 x raft_election_ticks x \
             raft_tick_ms)",
        );
        check("session_timeout_ms", self.session_timeout_ms == 0, "must not be 0");
        match self.members() {
            Ok(members) => {
                check("peers", members.len() > MEMBERS_MAX, "must list at most 5 members");
                let joins = self.joins_existing_group(&members);
                if !joins {
                    problems.extend(self.member(&members).err());
                }
                if joins && self.id != 0 {
                    let problem = "must not be set with --join: the group assigns the ID";
                    problems.push(Problem::new("id", problem));
                }
                let malformed = |one: &&String| check_host_port("join", one).is_some();
                if let Some(one) = self.join.iter().find(malformed) {
                    let problem = format!("must be HOST:PORT, not {one:?}");
                    problems.push(Problem::new("join", problem));
                }
            }
            Err(problem) => problems.push(problem),
        }
        problems
    }
}

impl Config {
    /// Returns the settings of the gRPC service.
    pub(crate) fn service(&self) -> Result<Settings, InvalidLocation> {
        let locations = self.checkpoint_locations.iter().map(|text| Location::parse(text));
        let scratch = self.best_model_dir.as_deref().map(Location::parse).transpose()?;
        Ok(Settings {
            timing: self.timing(),
            locations: locations.collect::<Result<_, _>>()?,
            scratch,
        })
    }

    /// Parses `peers` into `host:port` by member ID. The map is empty for a single coordinator.
    ///
    /// # Errors
    /// Fails if an entry is not NUMBER=HOST:PORT, or if an ID or address appears twice.
    pub fn members(&self) -> Result<BTreeMap<u64, String>, Problem> {
        let mut members = BTreeMap::new();
        for peer in &self.peers {
            let malformed =
                || Problem::new("peers", format!("must be NUMBER=HOST:PORT, not {peer:?}"));
            let (id, address) = peer.split_once('=').ok_or_else(malformed)?;
            let id = id.trim().parse().ok().filter(|&id: &u64| id > 0).ok_or_else(malformed)?;
            if check_host_port("peers", address).is_some() {
                return Err(malformed());
            }
            let twice = members.values().any(|other| other == address);
            if twice || members.insert(id, address.to_owned()).is_some() {
                return Err(Problem::new(
                    "peers",
                    format!("lists ID {id} or address {address} twice"),
                ));
            }
        }
        Ok(members)
    }

    /// Returns this member's ID in `members`.
    ///
    /// # Errors
    /// Fails if this member is not in `members`.
    pub(crate) fn member(&self, members: &BTreeMap<u64, String>) -> Result<u64, Problem> {
        if self.id == 0 && !members.is_empty() {
            let own = self.common.advertise.as_ref();
            let found = members.iter().find(|&(_, address)| Some(address) == own);
            return found.map(|(&id, _)| id).ok_or_else(|| {
                Problem::new("id", "is required unless --advertise matches an address in --peers")
            });
        }
        let id = self.id.max(1);
        let known = members.is_empty() || members.contains_key(&id);
        known.then_some(id).ok_or_else(|| Problem::new("peers", "must include this member's id"))
    }

    /// Returns true if this member joins a running group instead of founding one.
    ///
    /// # Errors
    /// See [`Config::members`].
    pub fn joins(&self) -> Result<bool, Problem> {
        Ok(self.joins_existing_group(&self.members()?))
    }

    fn joins_existing_group(&self, founders: &BTreeMap<u64, String>) -> bool {
        let own = self.common.advertise.as_ref().unwrap_or(&self.common.listen);
        let founder = founders.values().any(|address| address == own);
        !self.join.is_empty() && !founder
    }

    /// Returns the intervals and timeouts that are sent to servers and clients.
    #[must_use]
    pub fn timing(&self) -> Timing {
        Timing {
            heartbeat_ms: self.heartbeat_ms,
            lease_ms: self.lease_ms,
            session_timeout_ms: self.session_timeout_ms,
            isolation_ms: self.restore_after_ms,
        }
    }

    /// Returns the failure detection timeouts.
    #[must_use]
    pub fn timeouts(&self) -> Timeouts {
        Timeouts {
            failure: Duration::from_millis(self.failure_timeout_ms),
            // A server is suspected once its heartbeat is a fifth of an interval late.
            suspicion: Duration::from_millis(self.heartbeat_ms + self.heartbeat_ms / 5),
            session: Duration::from_millis(self.session_timeout_ms),
        }
    }

    /// Returns how long to wait before rolling back lost shards.
    #[must_use]
    pub fn recovery_timeouts(&self) -> RecoveryTimeouts {
        RecoveryTimeouts {
            lease: Duration::from_millis(self.lease_ms),
            unreachable: Some(self.restore_after_ms)
                .filter(|&after_ms| after_ms > 0)
                .map(Duration::from_millis),
        }
    }

    /// Returns the limits on concurrent snapshot transfers and moves.
    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { transfers_per_server: self.transfers_per_server, moves: self.moves_max }
    }

    /// Returns the planner options for automatic rebalancing, or `None` if it is off.
    #[must_use]
    pub fn rebalancing(&self) -> Option<rebalance::Options> {
        let promotions_only = match self.auto_rebalance {
            AutoRebalance::Off => return None,
            AutoRebalance::Primaries => true,
            AutoRebalance::All => false,
        };
        Some(rebalance::Options { promotions_only, ..AUTO_OPTIONS })
    }

    /// Returns the Raft options of member `id` in the group founded by `founders`.
    #[must_use]
    pub fn raft(&self, id: u64, founders: BTreeMap<u64, String>) -> raft::Options {
        raft::Options {
            id,
            tick: Duration::from_millis(self.raft_tick_ms),
            election_ticks: self.raft_election_ticks as usize,
            heartbeat_ticks: 2,
            compact_entries: self.compact_entries,
            compact_bytes: COMPACT_BYTES,
            keep_entries: self.compact_entries / KEEP_ENTRIES_SHARE,
            founders,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(ordinal: u64, peers: &[&str]) -> Config {
        let advertise = Some(format!("member-{ordinal}.members:7070"));
        Config {
            peers: peers.iter().map(ToString::to_string).collect(),
            data_dir: "/data".into(),
            common: Common { advertise, ..Common::default() },
            ..Config::default()
        }
    }

    const PEERS: [&str; 3] =
        ["1=member-0.members:7070", "2=member-1.members:7070", "3=member-2.members:7070"];

    #[test]
    fn members_derive_their_id_from_their_address() {
        for ordinal in 0..3 {
            let config = pod(ordinal, &PEERS);
            let members = config.members().expect("well-formed");
            assert_eq!(config.member(&members), Ok(ordinal + 1));
            assert_eq!(config.problems(), []);
        }
        assert_eq!(pod(0, &[]).member(&BTreeMap::new()), Ok(1), "a single member has ID 1");
    }

    #[test]
    fn member_missing_from_peers_is_rejected() {
        let stranger = pod(3, &PEERS);
        assert_eq!(stranger.problems().len(), 1, "{:?}", stranger.problems());
        let unadvertised = Config { common: Common::default(), ..stranger.clone() };
        assert_eq!(unadvertised.problems().len(), 1);
        assert_eq!(Config { id: 4, ..stranger.clone() }.problems().len(), 1);
        let numbered = Config { id: 2, ..stranger };
        assert_eq!(numbered.member(&numbered.members().expect("well-formed")), Ok(2));
    }
}
