//! The configuration of the front ends.

use std::time::Duration;

use raftcache_base::diagnostics::DebugOptions;
use raftcache_base::metrics::legacy::MetricsOptions;
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::limits::{
    DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX,
    PIPELINE_IN_FLIGHT_MAX, STREAMS_PER_CONNECTION_MAX,
};

use crate::front_handle::Shutdown;
use crate::resp::resp_options::RespOptions;
use crate::socket::timeout::QuietTimeout;

/// The sections of the configuration that the front ends read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FrontLimits {
    pub commands: Limits,
    pub clients: ClientLimits,
    pub resp: RespOptions,
    pub shutdown: Shutdown,
    pub metrics: MetricsOptions,
    pub debug: DebugOptions,
}

section! {
    /// Connections and requests of clients: section `clients`.
    #[derive(Copy)]
    pub struct ClientLimits {
        /// Largest gRPC message, and largest JSON body of HTTP: above key plus value.
        #[serde(with = "size")]
        message_max: usize = MESSAGE_BYTES_MAX, 1..=FRAME_BYTES_MAX;
        /// Largest reply to one gRPC call: clients refuse what is larger, and those that nobody has set take 4 MiB.
        /// What does not fit is left out, and marked.
        #[serde(with = "size")]
        grpc_reply_max: usize = 4 << 20, 1 << 20..=FRAME_BYTES_MAX;
        /// Bodies of HTTP requests that are being read, all together: at least `message_max`.
        #[serde(with = "size")]
        http_bodies_size_max: usize = 256 << 20, 1..=1 << 40;
        /// Deadline of a request that brings none.
        #[serde(with = "time")]
        deadline_default: Duration = time::ms(DEADLINE_MS_DEFAULT), time::ms(1)..=time::secs(600);
        /// A longer deadline is shortened to this.
        #[serde(with = "time")]
        deadline_max: Duration = time::ms(DEADLINE_MS_MAX), time::ms(1)..=time::secs(600);
        /// Open connections at one front end. The next is closed at once, unless a quiet Redis connection makes room.
        connections_max: usize = 10_000, 1..=1_000_000;
        /// Open connections from one address at one front end.
        connections_per_address_max: usize = 10_000, 1..=1_000_000;
        /// HTTP/2 streams open on one connection.
        streams_per_connection_max: u32 = STREAMS_PER_CONNECTION_MAX, 1..=1 << 16;
        /// Requests in flight on one connection, over all its streams.
        connection_in_flight_max: usize = 8 * 1024, 1..=1 << 20;
        /// Requests in flight on one `Pipeline` stream.
        pipeline_in_flight_max: usize = PIPELINE_IN_FLIGHT_MAX, 1..=1 << 16;
        /// Their keys and values, not counting the request that crosses the line.
        #[serde(with = "size")]
        pipeline_size_max: usize = 8 << 20, 1..=1 << 30;
        /// Replies that their clients have not taken, over all connections of the node.
        #[serde(with = "size")]
        replies_size_max: usize = 256 << 20, 1..=1 << 40;
        /// The same on one connection, not counting a reply that is more by itself.
        #[serde(with = "size")]
        connection_replies_size_max: usize = 64 << 20, 1..=1 << 40;
        /// A connection that has not made itself understood by then is closed.
        handshake_timeout: QuietTimeout<10> = QuietTimeout::AUTO, time::ms(10).into()..=time::secs(600).into();
        /// A connection without a request for this long is closed.
        idle_timeout: QuietTimeout<600> = QuietTimeout::AUTO, time::ms(10).into()..=time::secs(86_400).into();
        /// A connection whose client takes nothing of its answers for this long is closed.
        #[serde(with = "time")]
        stall_timeout: Duration = time::secs(20), time::ms(10)..=time::secs(600);
        /// A keepalive probe is sent on a gRPC connection that was silent for so long.
        #[serde(with = "time")]
        keepalive_interval: Duration = time::secs(30), time::ms(10)..=time::secs(3_600);
        /// And closed when none came within this.
        #[serde(with = "time")]
        keepalive_timeout: Duration = time::secs(20), time::ms(10)..=time::secs(600);
    }
}

impl FrontLimits {
    /// How long to work on a request whose caller waits for `requested`.
    pub fn timeout(&self, requested: Option<Duration>) -> Duration {
        requested.unwrap_or(self.clients.deadline_default).min(self.clients.deadline_max)
    }
}
