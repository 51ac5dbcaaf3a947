//! Keeps the trace contexts that arrive before the work that they belong to, so that the shard
//! state machines need not know about them (docs/operations/tracing.md).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use downpour_core::id::{JobId, Lsn, ShardId};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1::{self, WorkKind};
use parking_lot::Mutex;
use prost::Message as _;

use crate::host::hosted::ShardKey;

/// Maximum number of contexts per shard. A push whose connection breaks leaves its context behind.
const RECORDS_MAX: usize = 256;

/// The contexts of the operations that the leader is tracing.
#[derive(Debug, Default)]
pub(crate) struct TracedWork(Mutex<HashMap<(WorkKind, ShardKey), Bytes>>);

impl TracedWork {
    /// Replaces all contexts with those of a watch event.
    pub(crate) fn replace(&self, traced: Vec<v1::TracedWork>) {
        let entry = |work: v1::TracedWork| {
            let key = ShardKey { job: JobId(work.job), shard: ShardId(work.shard) };
            ((work.kind(), key), work.traceparent)
        };
        *self.0.lock() = traced.into_iter().map(entry).collect();
    }

    /// Returns the `traceparent` for work on a shard. It is empty if the work is not traced.
    pub(crate) fn parent(&self, kind: WorkKind, key: ShardKey) -> Bytes {
        let shard = if kind == WorkKind::Checkpoint { ShardId(0) } else { key.shard };
        self.0.lock().get(&(kind, ShardKey { shard, ..key })).cloned().unwrap_or_default()
    }
}

/// The contexts of a shard's traced pushes that wait for their backups, by LSN.
#[derive(Debug, Default)]
pub(crate) struct TracedRecords(Mutex<BTreeMap<Lsn, Bytes>>);

impl TracedRecords {
    /// Adds a context. Hold the shard's lock, or the record may be sent without it.
    pub(crate) fn insert(&self, lsn: Lsn, traceparent: Bytes) {
        let mut records = self.0.lock();
        if records.len() == RECORDS_MAX {
            records.pop_first();
        }
        records.insert(lsn, traceparent);
    }

    pub(crate) fn remove(&self, lsn: Lsn) {
        self.0.lock().remove(&lsn);
    }

    /// Adds the contexts to records that are about to be sent.
    pub(crate) fn attach(&self, records: &mut [v1::Record]) {
        let traced = self.0.lock();
        for record in records {
            // The largest records have no room for a context.
            if let Some(traceparent) = traced.get(&Lsn(record.lsn))
                && record.encoded_len() < MESSAGE_BYTES_MAX / 2
            {
                record.traceparent = traceparent.clone();
            }
        }
    }
}
