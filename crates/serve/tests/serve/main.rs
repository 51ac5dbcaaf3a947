//! Tests of the real server over sockets, with the tiny model of `downpour_predict::testing`.

mod follow;
mod grpc;
mod lifecycle;
mod rest;
mod rows;
mod support;
