//! The server's table, sharded as in a server.

use bytes::BytesMut;
use downpour_core::id::Lsn;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_proto::tensor::Keys;
use downpour_ps::{RowHints, Table, TableConfig};
use parking_lot::Mutex;

use super::workload::SHARDS;

/// Rows of one table on all shards of a server, with one lock per shard.
pub(super) struct Store {
    shards: Vec<Mutex<Table>>,
    optimizer: OptimizerSpec,
}

impl Store {
    pub(super) fn new(dim: usize, optimizer: OptimizerSpec) -> Self {
        let config = || TableConfig { dim, init: Init::Zeros, optimizer, seed: 1, salt: 2 };
        Self { shards: (0..SHARDS).map(|_| Mutex::new(Table::new(config()))).collect(), optimizer }
    }

    /// Appends the rows for `keys` of one shard to `out`.
    pub(super) fn pull(&self, shard: usize, keys: Keys<'_>, out: &mut BytesMut) {
        self.shards[shard].lock().pull(keys, &mut RowHints::default(), out);
    }

    /// Applies gradients to `keys` of one shard, creating missing rows.
    pub(super) fn push(&self, shard: usize, keys: Keys<'_>, gradients: &[u8]) {
        let scalars = self.optimizer.scalars(1, 0);
        self.shards[shard].lock().push(keys, &mut RowHints::default(), gradients, &scalars, Lsn(1));
    }
}
