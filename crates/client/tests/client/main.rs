//! Tests the client against an in-process fake cluster with fault injection.

#![expect(clippy::duplicate_mod, reason = "the same tests over both transports")]

mod coordinators;
mod fake;

/// The session tests run once per transport.
#[path = "."]
mod over_frames {
    const TRANSPORT: downpour_client::Transport = downpour_client::Transport::Framed;
    #[path = "session.rs"]
    mod session;
}

#[path = "."]
mod over_grpc {
    const TRANSPORT: downpour_client::Transport = downpour_client::Transport::Grpc;
    #[path = "session.rs"]
    mod session;
}
