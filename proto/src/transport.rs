//! Connections: gRPC settings, sockets and threads. The simulation replaces the last two.

pub mod group;
pub mod grpc;
pub mod net;
pub mod threads;
