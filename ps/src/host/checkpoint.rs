//! Checkpoints (docs/internals/protocol.md 8). [`take`] saves the shards for which this server is
//! the primary, and [`restore`] loads shards from a checkpoint. [`reshard`] loads the new shards of
//! a job beside its old ones.

pub(crate) mod assemble;
pub(crate) mod checks;
pub(crate) mod failures;
pub(crate) mod loads;
pub(crate) mod reshard;
pub(crate) mod restore;
pub(crate) mod take;

use downpour_checkpoint::Error;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};

/// Opens a checkpoint store, and probes it on first use.
pub(crate) async fn repository(uri: &str, access: Access) -> Result<Repository, Error> {
    Store::connect(uri, access).await.map(Repository::new)
}
