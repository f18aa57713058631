//! Carries the server commands of scripts from their threads to the node's Redis front end
//! (docs/adr/0013-scripts.md).
//!
//! Sending them to the client's node instead would cost a round trip while shards wait.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_core::shard::machine::{NoServerReply, ServerCall};
use raftcache_core::types::RespValue;
use tokio::sync::mpsc;

/// Calls that wait for the front end, and calls that it runs. Each script thread has one at a time.
pub const CALLS_MAX: usize = 256;
/// How often a waiting script checks its time limit and `SCRIPT KILL`.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A call, and the channel for its reply. Dropping it makes the script run again.
pub type PendingServerCall = (ServerCall, SyncSender<RespValue>);

#[derive(Debug, Default)]
pub struct ScriptCalls {
    /// parking_lot: held for a clone.
    front_end: Mutex<Option<mpsc::Sender<PendingServerCall>>>,
}

impl ScriptCalls {
    /// Sends all later calls to the returned receiver.
    pub fn open(&self) -> mpsc::Receiver<PendingServerCall> {
        let (sender, receiver) = mpsc::channel(CALLS_MAX);
        *self.front_end.lock() = Some(sender);
        receiver
    }

    /// Blocks the thread until the front end replies, or `may_wait` returns false.
    ///
    /// # Errors
    /// The node has no front end, or that has not replied.
    pub fn run(
        &self,
        call: ServerCall,
        may_wait: &mut dyn FnMut() -> bool,
    ) -> Result<RespValue, NoServerReply> {
        let front_end = self.front_end.lock().clone().ok_or(NoServerReply::NoServer)?;
        let (sender, reply) = sync_channel(1);
        front_end.try_send((call, sender)).map_err(|_| NoServerReply::Unavailable)?;
        loop {
            match reply.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if may_wait() => {}
                result => return result.map_err(|_| NoServerReply::Unavailable),
            }
        }
    }
}
