//! The commands that operate a cluster from outside, with their arguments. The program in `src/` dispatches to them.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

pub mod admin;
pub mod backup;
pub mod bench;
pub mod cert;
mod cluster_clock;
mod cluster_snapshot;
mod confirmation;
pub mod connection;
pub mod data;
pub mod diagnostics;
mod existing_keys;
pub mod exit;
pub mod format3;
mod interrupt;
mod key_report;
pub mod kubernetes;
pub mod lock;
mod new_password;
mod poll;
pub mod progress;
pub mod redis_export;
pub mod redis_import;
mod redis_server;
pub mod render;
mod trace_file;
pub mod users;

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
