//! Crash points of a shard move, and the parties that can crash at each of them
//! (docs/internals/protocol.md 5).

use downpour_core::id::{ServerRef, ShardId};
use downpour_core::routing::Move;
use downpour_proto::v1;

/// The crash points with their step numbers, in the order in which the move of a primary reaches
/// them. The names are those that production code passes to `downpour_node::failpoint`.
const POINTS: [(u32, &str); 19] = [
    (1, "before-move"),
    (1, "after-move"),
    (2, "before-join"),
    (2, "after-join"),
    (2, "before-cut"),
    (2, "after-cut"),
    (3, "before-log"),
    (3, "after-log"),
    (4, "add-committed"),
    (4, "after-add"),
    (5, "before-promotion"),
    (5, "after-promotion"),
    (6, "before-fence"),
    (6, "fence-taken"),
    (6, "after-fence"),
    (7, "serving"),
    (8, "before-removal"),
    (8, "removal-committed"),
    (8, "after-removal"),
];

/// The process that crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Party {
    /// The primary that the shard moves away from.
    Old,
    /// The destination server.
    New,
    /// The other in-sync replica.
    Backup,
    /// The coordinator leader.
    Leader,
}

const PARTIES: [(&str, Party); 4] = [
    ("old", Party::Old),
    ("new", Party::New),
    ("backup", Party::Backup),
    ("leader", Party::Leader),
];

/// A crash of one party at one point of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Crash {
    pub(crate) party: Party,
    pub(crate) point: &'static str,
}

impl Crash {
    pub(crate) fn all() -> impl Iterator<Item = Crash> {
        let of = |point| PARTIES.map(|(_, party)| Crash { party, point });
        POINTS.into_iter().flat_map(move |(_, point)| of(point))
    }

    /// Parses the format produced by [`Crash::name`].
    pub(crate) fn parse(name: &str) -> Result<Crash, String> {
        let known = || {
            let parties = PARTIES.map(|(name, _)| name).join(", ");
            let points = POINTS.map(|(step, point)| format!("{point} ({step})")).join(", ");
            format!(
                "expected PARTY@POINT; parties: {parties}; points (with the step of the move): \
                 {points}"
            )
        };
        Crash::all().find(|crash| crash.name() == name).ok_or_else(known)
    }

    pub(crate) fn name(self) -> String {
        let party = PARTIES.into_iter().find(|(_, party)| *party == self.party);
        format!("{}@{}", party.map_or("", |(name, _)| name), self.point)
    }

    /// Returns true if the move must complete despite the crash: it has started, and both its
    /// source and its destination survive.
    pub(crate) fn move_must_complete(self) -> bool {
        self.point != POINTS[0].1 && matches!(self.party, Party::Backup | Party::Leader)
    }
}

/// The move during which a party crashes.
#[derive(Clone, Debug)]
pub(crate) struct PlannedMove {
    pub(crate) shard: ShardId,
    pub(crate) moving: Move,
    /// The other in-sync replica.
    pub(crate) backup: ServerRef,
    /// The placement request, until the monitor takes it and sends it.
    pub(crate) placement: Option<v1::ShardPlacement>,
}
