//! The records that a job stores beside its variables, in the properties of
//! [`downpour_model::properties`].
//!
//! Each record has one type here that reads and changes it.

mod contents;
mod data;
mod history;
mod inventory;
mod model;

pub use data::DataRecord;
pub(crate) use data::{data_id, unversioned, versioned_id};
pub(crate) use history::has_streamed;
pub use model::ModelRecord;
