//! Clients and a fake service, for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

pub mod caller;
pub mod fake;
pub mod grpc_json;
pub mod openapi;
