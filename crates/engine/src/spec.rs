//! Definitions that users write: tables, optimizers, features and data sources.

mod every;
mod features;
mod optimizer;
mod source;
mod stream;
mod table;

pub use every::Every;
pub use features::{Feature, Features, Layout};
pub use optimizer::{
    Adagrad, Adam, AdamW, Ftrl, Momentum, RmsProp, RowwiseAdagrad, Sgd, SparseAdam,
};
pub use source::{Parquet, Paths, Source};
pub use stream::Streaming;
pub(crate) use stream::{Opened, StreamSource, wait_for_source};
pub use table::{Table, TableHandle};
