//! The commands that operate a cluster from outside, with their arguments. The program in `src/` dispatches to them.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod admin_session;
pub mod alarm;
pub mod backup;
pub mod bench;
pub mod breakers_command;
pub mod call_command;
pub mod cert;
pub mod check;
mod cluster_snapshot;
mod confirmation;
pub mod controller;
pub mod every_node;
pub mod eviction_command;
pub mod exit;
pub mod follow_command;
pub mod format3;
pub mod hot_keys_command;
mod http_addr;
pub mod http_client;
mod interrupt;
mod key_report;
pub mod keys;
pub mod kubernetes;
pub mod log_level;
mod new_password;
pub mod node;
mod poll;
mod ports;
pub mod progress;
pub mod rebalance;
pub mod redis_export;
pub mod redis_import;
mod redis_server;
pub mod render;
pub mod replicas_command;
pub mod scan;
mod security_args;
pub mod shard;
pub mod slowlog;
pub mod status;
pub mod target;
mod trace_file;
pub mod upgrade;
pub mod users;
pub mod watch_command;

use std::io;
use std::process::ExitCode;

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;

/// Runs an async command. A bare `io::Error` from it counts as a failure to write its output.
pub fn block_on(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    block_on_boxed(Box::pin(work))
}

/// Runs a command whose type is erased, so that tokio's schedulers are compiled once for all commands.
fn block_on_boxed(work: LocalBoxFuture<'_, anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let error = match runtime.context("cannot start the runtime")?.block_on(work) {
        Ok(code) => return Ok(code),
        Err(error) => error.downcast::<io::Error>()?,
    };
    // The reader closed the pipe, as `head` does.
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Ok(ExitCode::SUCCESS);
    }
    Err(exit::Error::Unavailable(format!("cannot write the output: {error}")).into())
}
