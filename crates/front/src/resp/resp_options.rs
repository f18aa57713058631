//! Settings of the Redis front end.

use std::time::Duration;

use raftcache_core::codec::resp::parse::RequestLimits;
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::limits::PUBSUB_BYTES_DEFAULT;
use serde::{Deserialize, Serialize};

/// How a command is served whose key another node leads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Redirect {
    /// `MOVED` if the client has asked for the cluster's slots; otherwise forward.
    Auto,
    /// `MOVED`.
    Moved,
    /// Forward the command to the leader.
    Forward,
}

section! {
    /// The port for Redis clients: section `resp`.
    #[derive(Copy)]
    pub struct RespOptions {
        /// What a connection is answered for a key that another node leads, unless it says otherwise.
        redirect: Redirect = Redirect::Auto;
        /// How old what a connection in `READONLY` reads may be.
        #[serde(with = "time")]
        readonly_staleness: Duration = time::secs(5), time::ms(1)..=time::secs(600);
        /// `DEBUG SLEEP` is served, which is for tests.
        debug_commands: bool = false;
        /// What one command may take.
        command: RequestLimits = RequestLimits::default();
        /// Commands of one connection that are worked on together.
        pipeline_commands_max: usize = 1024, 1..=1 << 16;
        /// Answers that wait to be taken on one connection before nothing more is read from it.
        #[serde(with = "size")]
        output_size_max: usize = 16 << 20, 1..=1 << 30;
        /// What incomplete commands, and those queued by `MULTI`, hold over all connections.
        #[serde(with = "size")]
        buffers_size_max: usize = 256 << 20, 1..=1 << 40;
        /// Keys in one answer of `KEYS`, counting 32 bytes for each.
        #[serde(with = "size")]
        keys_size_max: usize = 32 << 20, 1..=1 << 30;
        /// Published messages that wait for subscribers, over all connections. The other limits of pub/sub are shares
        /// of it.
        #[serde(with = "size")]
        pubsub_size_max: usize = PUBSUB_BYTES_DEFAULT, 4 << 20..=1 << 40;
    }
}
