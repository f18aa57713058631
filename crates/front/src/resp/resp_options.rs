//! Settings of the Redis front end.

use std::time::Duration;

use raftcache_core::codec::resp::parse::ParserLimits;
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

/// Which requests are atomic, although they could be split by shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CrossShardMode {
    /// `Ordered` from level 6 on, and `Atomic` below.
    Auto,
    PerShard,
    /// Commands on several keys or on all, and pipelines that write a collection.
    Atomic,
    /// Also every other pipeline.
    Ordered,
}

section! {
    /// The port for Redis clients: section `resp`.
    #[derive(Copy)]
    pub struct RespOptions {
        /// Handling of a key that another node leads. `moved` redirects the client, and `forward` forwards the command.
        /// `auto` redirects only [cluster clients](docs/reference/redis.md#choose-a-plain-or-a-cluster-client).
        /// Allowed: `auto`, `moved`, `forward`.
        redirect: Redirect = Redirect::Auto;
        /// What is atomic over several shards, besides transactions, scripts and commands such as `RENAME`. `per-shard`
        /// adds nothing, and is the fastest. `atomic` adds `MSET`, `MGET`, `DEL`, `EXISTS`, `KEYS`, `DBSIZE` and flushes,
        /// and keeps the order of pipelines that write a collection. `ordered` keeps the order of all pipelines, and
        /// of the batches of gRPC and HTTP that write. `auto` is `ordered`, but `atomic` below level 6.
        /// Allowed: `auto`, `per-shard`, `atomic`, `ordered`.
        cross_shard: CrossShardMode = CrossShardMode::Auto;
        /// Maximum age of a read after `READONLY`. The bound holds if the nodes' clock rates agree within 0.1 %. A
        /// replica refuses these reads after 10 s without a leader.
        #[serde(with = "time")]
        readonly_staleness: Duration = time::secs(5), time::ms(1)..=time::secs(600);
        /// `listen.resp` presents one Redis without cluster support, in `INFO`, `HELLO` and `CLUSTER`. Cluster clients
        /// use `listen.resp_cluster`, or need `false`. If it is not set, it is off below level 6, and with
        /// `resp.redirect = "moved"`.
        standalone: bool = true;
        /// Whether a source of the configuration sets `standalone`.
        #[serde(skip)]
        sets_standalone: bool = false;
        /// Enables `DEBUG SLEEP`, for tests.
        debug_commands: bool = false;
        /// These keys limit one Redis command. A command above one of the first three limits gets an error, and the
        /// connection stays open. A line above `resp.command.inline_max` closes the connection.
        command: ParserLimits = ParserLimits::default();
        /// Commands of one connection that the node processes together. At most `admission.requests_max`.
        pipeline_commands_max: usize = 1024, 1..=1 << 16;
        /// Unread replies per connection. At the limit, the node runs no more commands of the connection.
        #[serde(with = "size")]
        output_size_max: usize = 16 << 20, 1..=1 << 30;
        /// Total size of incomplete commands and of commands queued by `MULTI`, over all connections that hold up to
        /// 4 MiB. The others reserve spare memory. Connections wait at the limit. The commands of clients that read no
        /// replies yet may take three times as much. Capped at 1/16 of `memory.process_max`.
        #[serde(with = "size")]
        buffers_size_max: usize = 256 << 20, 1..=1 << 40;
        /// Largest reply to `KEYS`. Each key counts as its length plus 32 bytes.
        #[serde(with = "size")]
        keys_size_max: usize = 32 << 20, 1..=1 << 30;
        /// Total size of the published messages that wait for subscribers. The other
        /// [limits of pub/sub](docs/guide/pubsub.md#limits-of-pubsub) and of
        /// [client-side caching](docs/guide/caching.md#limits-of-tracking) are shares of it. Capped at 1/16 of
        /// `memory.process_max`.
        #[serde(with = "size")]
        pubsub_size_max: usize = PUBSUB_BYTES_DEFAULT, 4 << 20..=1 << 40;
    }
}
