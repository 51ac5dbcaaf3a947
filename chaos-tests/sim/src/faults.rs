//! The kinds of faults, and their schedule for a given seed.

use std::time::Duration;

use crate::disk::Defect;
use crate::rng::Rng;
use crate::shared::Settings;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A server process crashes and restarts later, empty.
    KillServer,
    /// A server crashes and restarts before its failure is detected.
    RestartServer,
    /// A server's machine stops responding, without resetting its connections, and restarts later.
    PowerOffServer,
    /// All traffic to and from a server is dropped.
    PartitionServer,
    /// A server receives traffic, but everything it sends is dropped.
    PartitionServerOneWay,
    /// A primary is briefly partitioned from its backups while clients reconnect and resend. Then
    /// it crashes.
    PartitionAndKillPrimary,
    /// One of two backups misses records that the other receives. The primary crashes, and then so
    /// does its successor.
    KillPrimaryAndSuccessor,
    /// A checkpoint starts, and a primary is partitioned from everything except the checkpoint
    /// store.
    PartitionDuringCheckpoint,
    /// The coordinator leader crashes and restarts from its disk.
    KillLeader,
    /// A random coordinator crashes and restarts from its disk.
    KillCoordinator,
    /// All traffic to and from a coordinator is dropped.
    PartitionCoordinator,
    /// Traffic between two servers is delayed.
    HoldServers,
    /// Traffic between a client and a server is delayed.
    HoldClient,
    /// A client's connections are reset.
    ResetClient,
    /// The latency of the whole network increases.
    Slow,
    /// All traffic of a server is delayed, as if the process were paused and resumed.
    PauseServer,
    /// Two servers are partitioned from the coordinators, but not from each other or the clients. A
    /// shard with all its replicas on them is rolled back to a checkpoint.
    IsolateServers,
    /// The wall clock of one host or of all hosts jumps forward or back by up to a day.
    SetClocks,
    /// The disk of a server has a defect for some time.
    Disk(Defect),
    /// A shard moves, and the chosen party crashes at the chosen point. Used only with `--crash`.
    CrashDuringMove,
}

impl Kind {
    /// Returns true if the fault can remove a server from its in-sync sets. Such a fault must wait
    /// until all sets are full, or a shard could lose its last replica.
    pub(crate) fn can_lose_replica(self) -> bool {
        if let Kind::Disk(defect) = self {
            return defect.can_lose_replica();
        }
        matches!(
            self,
            Kind::KillServer
                | Kind::RestartServer
                | Kind::PowerOffServer
                | Kind::PartitionServer
                | Kind::PartitionServerOneWay
                | Kind::PartitionAndKillPrimary
                | Kind::KillPrimaryAndSuccessor
                | Kind::PartitionDuringCheckpoint
                | Kind::PauseServer
                | Kind::IsolateServers
        )
    }

    /// Returns true if the fault takes a coordinator down. Such a fault must wait until all
    /// coordinators are back, or the group could lose its quorum.
    pub(crate) fn affects_coordinator(self) -> bool {
        matches!(self, Kind::KillLeader | Kind::KillCoordinator | Kind::PartitionCoordinator)
    }
}

const REPLICA_LOSING: [Kind; 8] = [
    Kind::KillServer,
    Kind::RestartServer,
    Kind::PowerOffServer,
    Kind::PartitionServer,
    Kind::PartitionServerOneWay,
    Kind::PartitionAndKillPrimary,
    Kind::PartitionDuringCheckpoint,
    Kind::PauseServer,
];
const MILD: [Kind; 4] = [Kind::HoldServers, Kind::HoldClient, Kind::ResetClient, Kind::Slow];
const DAMAGING: [Defect; 3] = [Defect::FailedReads, Defect::FlippedBits, Defect::LostWrites];

/// Returns the faults of a run in reverse order.
pub(crate) fn schedule(rng: &mut Rng, setting: Settings, has_disks: bool) -> Vec<Kind> {
    let mut kinds = vec![
        rng.choose(&[Kind::KillServer, Kind::PartitionAndKillPrimary, Kind::PowerOffServer]),
        rng.choose(&REPLICA_LOSING),
        rng.choose(&REPLICA_LOSING),
        Kind::KillLeader,
        rng.choose(&[Kind::KillLeader, Kind::KillCoordinator, Kind::PartitionCoordinator]),
        Kind::SetClocks,
    ];
    if setting.replicas > 2 {
        kinds.push(Kind::KillPrimaryAndSuccessor);
    }
    if setting.rolls_back {
        kinds.push(Kind::IsolateServers);
        // Sometimes roll back twice.
        if rng.below(4) == 0 {
            kinds.push(Kind::IsolateServers);
        }
    }
    for _ in 0..1 + rng.below(3) {
        kinds.push(rng.choose(&MILD));
    }
    if has_disks {
        kinds.push(Kind::Disk(rng.choose(&DAMAGING)));
        kinds.push(Kind::Disk(rng.choose(&[Defect::Slow, Defect::FailedWrites])));
    }
    rng.shuffle(&mut kinds);
    kinds
}

/// Returns the delay between two faults. It is often short enough for the second fault to hit
/// during recovery from the first.
pub(crate) fn pause(rng: &mut Rng) -> Duration {
    if rng.below(2) == 0 { rng.millis(20, 800) } else { rng.millis(500, 2500) }
}
