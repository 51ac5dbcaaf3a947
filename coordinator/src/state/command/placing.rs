//! The encoding of a shard's placement.

use downpour_core::id::{PrimaryEpoch, ShardId};
use downpour_core::model::spec::check_range;
use downpour_proto::{Invalid, v1};

use super::{TEXT_BYTES_MAX, bounded, job};
use crate::state::moves::{Placement, PlacementAction};

impl From<Placement> for v1::ShardPlacement {
    fn from(placement: Placement) -> Self {
        use v1::shard_placement::Placing as Wire;
        let Placement { job, shard, epoch, set_version, action: placing, reason } = placement;
        v1::ShardPlacement {
            job: job.0,
            shard: shard.0,
            epoch: epoch.0,
            set_version,
            reason,
            placing: Some(match placing {
                PlacementAction::Move(moving) => Wire::Move(moving.into()),
                PlacementAction::Promote(to) => Wire::Promote(to.into()),
                PlacementAction::Cancel => Wire::Cancel(true),
            }),
        }
    }
}

impl TryFrom<v1::ShardPlacement> for Placement {
    type Error = Invalid;

    fn try_from(placement: v1::ShardPlacement) -> Result<Self, Invalid> {
        use v1::shard_placement::Placing as Wire;
        let v1::ShardPlacement { job: id, shard, epoch, set_version, reason, placing } = placement;
        check_range("epoch", epoch, 1, u64::MAX)?;
        check_range("set_version", set_version, 1, u64::MAX)?;
        bounded("reason", &reason, TEXT_BYTES_MAX)?;
        let missing = || Invalid::new("placing", "is required");
        Ok(Placement {
            job: job(id)?,
            shard: ShardId(shard),
            epoch: PrimaryEpoch(epoch),
            set_version,
            reason,
            action: match placing.ok_or_else(missing)? {
                Wire::Move(moving) => PlacementAction::Move(moving.try_into()?),
                Wire::Promote(to) => PlacementAction::Promote(to.try_into()?),
                Wire::Cancel(true) => PlacementAction::Cancel,
                Wire::Cancel(false) => return Err(missing()),
            },
        })
    }
}
