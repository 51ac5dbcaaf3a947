//! Converts between the keys of a batch and the table rows that are pulled and pushed.
//!
//! Each key is pulled once per step, into one buffer for all tables ([`BatchKeys`]). A [`Gather`]
//! pools a table's [`Rows`] into the value of a feature, and scatters the gradient of that value
//! back into a [`TableGradient`].

mod batch_keys;
mod buffer;
mod cache;
mod gradient;
mod keys;
mod lookup;
mod prepare;
mod select;

pub use batch_keys::{BatchKeys, TableSpan};
pub use buffer::Buffer;
pub use cache::{RowCache, Selection};
pub use downpour_client::{Shared, SharedFloats};
pub use downpour_features::pool::{Gather, JaggedIndices, PADDING_KEY, Spacing};
pub use gradient::TableGradient;
pub(crate) use keys::KEY_WORK_BYTES;
pub use keys::{UniqueKeys, to_signed, to_unsigned, unique};
pub use lookup::Rows;
pub(crate) use lookup::{lookup, pull, pull_batch};
pub(crate) use prepare::{BatchPlace, PreparedBatch, Trial};
pub use select::{are_within, scatter_rows, select_rows};
