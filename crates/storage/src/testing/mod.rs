//! Helpers for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

pub mod newer;

use raftcache_core::types::LogKey;
use tokio::sync::oneshot;

use crate::wal::{Error, Wal, WalOp};

pub type Answer = oneshot::Receiver<Result<(), Error>>;

pub fn submit(wal: &dyn Wal, key: LogKey, op: WalOp) -> Answer {
    let (sender, receiver) = oneshot::channel();
    wal.submit(key, op, Box::new(move |result| drop(sender.send(result))));
    receiver
}
