//! The gRPC front end: the operations of `cache.proto`, unary or pipelined, and those of `admin.proto`.
//!
//! A call enters through [`service`] or a [`pipeline`]. [`commands`] validates the request and renders the
//! response; [`error_status`] renders errors.

pub mod admin;
mod alias;
pub mod commands;
pub mod error_status;
pub mod fields;
pub mod grpc_server;
pub mod health;
mod import;
mod import_keys;
mod large_messages;
mod library_retries;
pub mod pipeline;
mod plain_http;
mod receipts;
pub mod routing;
pub mod rpc_access;
pub mod service;
mod stream_buffers;
mod stream_window;
mod watch_rpc;
