//! What a node offers, through each protocol: gRPC, HTTP, Redis, the Rust client and the command line.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

mod application;
mod cli;
mod fuzz;
mod http;
mod large_requests;
mod reference;
mod resp;
mod resp_differential;
mod rust_client;
