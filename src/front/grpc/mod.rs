//! gRPC: the operations of `cache.proto`, alone or in a pipeline, and what operators ask of a node.
//!
//! A call comes in through [`service`] or a [`pipeline`]. [`commands`] check what it asks for and make a
//! message of the answer; if it failed, [`status`] does.

pub mod admin;
mod alias;
pub mod commands;
pub mod error_status;
pub mod fields;
pub mod grpc_server;
pub mod health;
mod import;
pub mod pipeline;
pub mod routing;
pub mod service;
