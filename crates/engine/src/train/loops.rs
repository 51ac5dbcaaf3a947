//! What starts the steps of a loop.
//!
//! `reader` turns rows into batches on its own thread, and `pipeline` pulls their parameters and
//! pushes gradients on the network thread.

pub(super) mod batch_size;
pub(super) mod chief;
pub(super) mod epoch_progress;
pub(super) mod evaluate;
pub(super) mod feed;
pub(super) mod group;
pub(super) mod join;
pub(super) mod manual;
pub(super) mod overlap;
pub(super) mod passes;
pub(super) mod pipeline;
pub(super) mod progress;
pub(super) mod reader;
pub(super) mod rounds;
pub(super) mod wakeup;
