//! Storage: embedding tables, dense blocks, log records and snapshots.

pub(crate) mod admission;
pub(crate) mod allocator;
pub(crate) mod arena;
pub(crate) mod attachments;
pub(crate) mod averaging;
pub(crate) mod cold;
pub(crate) mod deletions;
pub(crate) mod dense;
pub mod disk;
pub(crate) mod index;
pub(crate) mod interner;
pub(crate) mod memory;
pub(crate) mod pool;
pub(crate) mod pull_cache;
pub mod record;
pub(crate) mod rounds;
pub mod snapshot;
pub(crate) mod table;
