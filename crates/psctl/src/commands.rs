//! Command implementations: one module per noun and one file per verb.

pub(crate) mod bench;
pub(crate) mod certs;
pub(crate) mod checkpoint;
pub(crate) mod completions;
pub(crate) mod coordinator;
pub(crate) mod data;
pub(crate) mod evaluate;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod export;
pub(crate) mod job;
pub(crate) mod local;
pub(crate) mod model;
pub(crate) mod node;
mod notation;
pub(crate) mod predict;
pub(crate) mod recommend;
pub(crate) mod run;
pub(crate) mod scale;
pub(crate) mod shard;
pub(crate) mod status;
pub(crate) mod stream;
pub(crate) mod table;
pub(crate) mod top;
pub(crate) mod verify;
pub(crate) mod worker;
