//! An async client for a Downpour cluster. It does not depend on LibTorch.
//!
//! # Overview
//!
//! - [`Coordinators`] makes control-plane calls and follows the leader.
//! - [`Session`] is one client's membership in a job, renewed in the background. Declare variables
//!   with [`Session::define`].
//! - [`JobState`] is the latest view of the job and its servers. A watch updates it, and server
//!   redirects take effect ahead of the watch.
//! - [`Error`] is classified by how the caller can recover; see [`Error::retry`].
//!
//! A worker that synchronizes with other workers consults its [`Clock`] before each step.
//!
//! Keys must be unique, so sum the gradients of duplicate keys before a push. Keys ordered by
//! [`Arrangement`] are fastest.
//!
//! # Example
//!
//! ```no_run
//! use downpour_client::{Coordinators, Error, Job, PushBatch, RowGradients};
//! use downpour_client::{Session, SessionOptions, TableRows};
//! use downpour_core::model::init::Init;
//! use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
//! use downpour_core::model::spec::{JobSpec, Shape, TableSpec, VariableSpec};
//!
//! # async fn example() -> Result<(), Error> {
//! let coordinators = Coordinators::parse("127.0.0.1:7070,127.0.0.1:7071")?;
//! let spec = JobSpec { name: "ctr".into(), shards: 64, replicas: 2, min_in_sync: 1, seed: 1 };
//! let options = SessionOptions::worker("me");
//! let session = Session::open(&coordinators, &Job::Create(spec), options).await?;
//!
//! let table = TableSpec::new(2, Init::Zeros, "item");
//! let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 0.1 });
//! let item = VariableSpec { name: "item".into(), optimizer, shape: Shape::Table(table) };
//! let variable = session.define(&[item]).await?[0].variable.id;
//!
//! let keys = [7, 9];
//! let mut values = [0.0; 4];
//! session.pull(&mut [TableRows { variable, keys: &keys, values: &mut values }], None).await?;
//! let gradients = values.map(|value| value - 1.0);
//!
//! let rows = vec![RowGradients { variable, keys: &keys, gradients: (&gradients).into() }];
//! let ticket = session.push(&PushBatch { clock: 1, rows, ..Default::default() }).await?;
//! let outcome = ticket.await?.applied()?; // acknowledged by every in-sync replica
//! println!("{:?}", outcome.lsns);
//! session.flush().await?;
//! session.close().await
//! # }
//! ```
//!
//! # Internals
//!
//! The crate has six layers. Each imports only those listed before it:
//!
//! 1. `control` calls the coordinators and watches the job.
//! 2. `transport` connects to servers with frames over plain TCP or with gRPC; see [`Transport`].
//! 3. `layout` assigns keys and dense blocks to shards.
//! 4. `push` implements [`Session::push`]. `push::encode` copies keys and gradients once into each
//!    shard's outgoing buffer, or sends [`SharedFloats`] without copying. The `push::pusher` task
//!    passes the parts to `push::outbox`, a pure state machine that assigns sequence numbers and
//!    decides what to send or resend. A [`PushTicket`] resolves to the [`PushOutcome`]. Section 2
//!    of `docs/internals/protocol.md` defines the contract.
//! 5. `pull` implements [`Session::pull`]. `pull::plan` groups the shards into per-server messages
//!    of about 384 KiB (1 MiB over gRPC). Responses are decoded directly into the caller's buffers,
//!    and redirected parts are retried.
//! 6. `session` combines these into a [`Session`], and adds clocks and checkpoint barriers.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod backoff;
mod control;
mod error;
mod layout;
mod pull;
mod push;
mod session;
mod transport;

pub use control::checkpoint::{
    CheckpointOptions, CheckpointOrigin, CheckpointProgress, CheckpointStage, fatal_load_failure,
};
pub use control::coordinator::{Coordinators, Member};
pub use control::replacement::Refusal;
pub use control::state::{JobState, Route};
pub use control::transfer::TransferCost;
pub use control::watch::ShardCount;
pub use downpour_proto::transport::tls;
pub use downpour_proto::v1::RowStatus;
pub use downpour_proto::v1::SessionKind;
pub use error::{Error, RejectionKind, Retry};
pub use layout::dense::DenseCache;
pub use layout::partition::{ArrangedKeys, ArrangedTable, Arrangement};
pub use layout::shared::{Shared, SharedFloats};
pub use pull::state::{OptimizerState, StatePiece, VariableState};
pub use pull::{PullOptions, TableRows};
pub use push::assignment::{Assignment, Content};
pub use push::context::{PullPosition, PushSequences, StepRound};
pub use push::floats::Floats;
pub use push::{
    DenseTensor, MarkedShards, PushBatch, PushOutcome, PushTicket, RolledBack, RowGradients,
};
pub use session::barrier::WorkGuard;
pub use session::bulk::{Page, RowCount, Scan};
pub use session::claim::Claim;
pub use session::clock::ramp::{Ramp, Slot};
pub use session::clock::round::{RoundEnd, RoundOptions};
pub use session::clock::{Clock, StepInfo};
pub use session::deletion::Deletion;
pub use session::hold::HoldGuard;
pub use session::{Defined, Job, Progress, Session, SessionOptions, StepTimes};
pub use transport::meter::Traffic;
pub use transport::servers::Transport;
