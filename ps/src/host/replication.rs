//! Tasks that replicate shards: log streaming, snapshot transfer and promotion.

pub(crate) mod install_snapshot;
pub(crate) mod monitor;
pub(crate) mod promote;
pub(crate) mod send_snapshot;
pub(crate) mod stream;
mod urgency;
