//! The Raft log, by which the coordinators agree on the order of commands.
//!
//! [`Handle::propose`] queues a change. [`driver`], which owns all Raft state, appends it, [`log`]
//! makes it durable, and [`peers`] sends it to the other members. Once a majority has it, the
//! driver applies it to the [`State`](crate::state::State), publishes the new
//! [`Cluster`](crate::state::Cluster) and responds through [`pending`]. [`Handle::read`] waits for
//! a ReadIndex that started after the call.
//!
//! The key invariant is that state is on disk before any message that depends on it is sent. Only
//! the driver sends, and it sends such messages after [`log::Log::persist`] has returned. A member
//! that may have lost its disk does not vote until it has caught up ([`joining`]).
//!
//! Membership changes are log entries ([`group`]). A member that is added to a running group
//! requests its ID from the group ([`entry`]).

pub mod driver;
pub(crate) mod entry;
mod group;
pub(crate) mod grpc_status;
mod handle;
pub mod joining;
pub mod log;
pub mod mem_disk;
pub mod peers;
mod pending;
pub mod sled_disk;
mod snapshot_file;
mod tracing_drain;

pub use driver::{Driver, Fatal, Options};
pub(crate) use handle::unix_ms;
pub use handle::{Error, Handle, Member, MembershipRequest, MembershipRequestKind, Status};
