//! Where a job's model comes from and goes to: joining, resuming, warm starts, checkpoints, the
//! best model and restores.

mod best;
mod builder;
mod checkpoints;
mod outage;
mod relayout;
mod replacement;
mod restore;
mod saved;
mod temporary;
mod warm_start;

pub(crate) use best::{BestModel, record_row_change};
pub use builder::JobBuilder;
pub(crate) use builder::Joined;
pub use checkpoints::Checkpointer;
pub(crate) use checkpoints::Checkpoints;
pub use restore::{CheckpointId, ModelVersion};
pub use saved::{
    Alignment, DenseLayout, Piece, SavedModel, SavedVariable, SourceLayout, VariableShape,
};
pub(crate) use temporary::TemporaryJob;
pub(crate) use warm_start::WarmStart;
pub(crate) use warm_start::WarmStarter;
