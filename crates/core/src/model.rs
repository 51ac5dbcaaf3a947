//! Model definitions: variables, initial values, optimizers and storage.

pub mod difference;
pub mod encoding;
pub mod history;
pub mod init;
pub mod item_set;
pub mod optimizer;
pub mod parameter;
pub mod pattern;
pub mod row_format;
pub mod spec;
pub mod storage;
pub mod tensor_bytes;
