//! How a command reaches a cluster.
//!
//! A command connects to the gRPC addresses in `--addr` (`target.rs`), with the flags for TLS and credentials
//! (`security_args.rs`). Some commands then find and ask every node (`every_node.rs`), or read HTTP pages
//! (`http_client.rs`).
//!
//! If an address names the wrong port of a node, the error names the right one (`ports.rs`).

pub mod every_node;
pub mod http_client;
pub(crate) mod ports;
pub(crate) mod security_args;
pub mod target;
