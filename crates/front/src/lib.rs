//! L7: the front ends. They check and translate, and hold no semantics: `service::Execute` decides.
//!
//! [`grpc`], [`http`] and [`resp`] each serve connections of [`socket`]. They share [`front_end`], which gives an
//! operation its deadline, metrics and trace, [`access`], which finds its user, and [`validate`], which checks input.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

pub mod access;
mod acl_commands;
pub mod admin;
mod compiler_thread;
mod cross_shard;
mod epilogue;
pub mod front_end;
pub mod front_handle;
pub mod front_limits;
mod function_commands;
pub mod generic_call;
pub mod grpc;
mod heavy_polls;
pub mod http;
mod idempotency;
pub mod metrics;
mod overload_wait;
mod publishing;
mod request_subject;
pub mod resp;
mod retry_hint;
pub mod safeguards;
pub mod script_commands;
mod script_sender;
pub mod socket;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod validate;
mod watch_session;

pub use front_handle::FrontHandle;
pub use front_limits::FrontLimits;
pub use grpc::grpc_server::serve_grpc;
pub use http::http_server::serve_http;
pub use resp::resp_server::{RespListeners, serve_resp};
