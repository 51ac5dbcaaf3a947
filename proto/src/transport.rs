//! Connections: gRPC settings, TLS, sockets and threads. The simulation replaces the last two.

pub mod group;
pub mod grpc;
pub mod net;
pub mod stream;
pub mod threads;
pub mod tls;
