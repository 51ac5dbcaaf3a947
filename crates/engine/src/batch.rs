//! Converts between the keys of a batch and the table rows that are pulled and pushed.
//!
//! Each key is pulled once per step ([`Rows`]). A [`Gather`] pools those rows into the value of a
//! feature, and scatters the gradient of that value back into a [`TableGradient`].

mod cache;
mod gradient;
mod keys;
mod lookup;
mod prepare;
mod select;

pub use cache::{RowCache, Selection};
pub use downpour_features::pool::{Gather, JaggedIndices, PADDING_KEY, Spacing};
pub use gradient::TableGradient;
pub use keys::{UniqueKeys, to_signed, to_unsigned, unique};
pub use lookup::Rows;
pub(crate) use lookup::{lookup, pull};
pub(crate) use prepare::{BatchPlace, KEY_WORK_BYTES, PreparedBatch, Trial};
pub use select::{are_within, scatter_rows, select_rows};
