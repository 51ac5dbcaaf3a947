//! Converts the change of a job's number of shards.

use downpour_core::cluster::reshard::Reshard;
use downpour_core::id::ServerRef;
use downpour_core::model::spec::{SHARDS_MAX, check_range};

use crate::{Invalid, v1};

impl From<&Reshard> for v1::Reshard {
    fn from(reshard: &Reshard) -> Self {
        let set = |servers: &Vec<ServerRef>| v1::ReplicaSet {
            servers: servers.iter().copied().map(Into::into).collect(),
        };
        Self { shards: reshard.shards, placement: reshard.servers.iter().map(set).collect() }
    }
}

impl TryFrom<v1::Reshard> for Reshard {
    type Error = Invalid;

    fn try_from(reshard: v1::Reshard) -> Result<Self, Invalid> {
        let v1::Reshard { shards, placement } = reshard;
        check_range("reshard.shards", shards.into(), 1, SHARDS_MAX.into())?;
        if !placement.is_empty() && placement.len() != shards as usize {
            return Err(Invalid::new("reshard.placement", "must have one entry for each shard"));
        }
        let servers = |set: v1::ReplicaSet| -> Result<Vec<ServerRef>, Invalid> {
            set.servers.into_iter().map(ServerRef::try_from).collect()
        };
        Ok(Self { shards, servers: placement.into_iter().map(servers).collect::<Result<_, _>>()? })
    }
}
