//! Request handlers for gRPC and framed TCP.

pub(crate) mod accept;
mod attachments;
pub(crate) mod clock;
pub(crate) mod decode_limits;
pub(crate) mod frames;
#[cfg(test)]
mod malformed_input;
pub(crate) mod pull;
pub(crate) mod push;
pub(crate) mod replica;
pub(crate) mod reply;
mod rows;
mod scan;
pub(crate) mod service;
