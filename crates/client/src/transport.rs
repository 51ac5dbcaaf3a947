//! Connections to parameter servers, over framed TCP or gRPC.

pub(crate) mod framed;
pub(crate) mod meter;
pub(crate) mod servers;
