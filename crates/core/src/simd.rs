//! CPU features: instruction set dispatch, prefetching and byte search.

pub mod find_bytes;
pub mod instruction_set;
pub mod prefetch;
pub mod sum;
