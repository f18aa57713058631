//! The configuration of the front ends.

use std::time::Duration;

use raftcache_base::diagnostics::DebugOptions;
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::limits::{
    DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX,
    PIPELINE_IN_FLIGHT_MAX, STREAMS_PER_CONNECTION_MAX,
};
use raftcache_core::types::{LimitSetting, NamedLimit};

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
    pub debug: DebugOptions,
}

section! {
    /// Connections and requests of clients: section `clients`.
    #[derive(Copy)]
    pub struct ClientLimits {
        /// Largest gRPC message or HTTP JSON body. `0B` means 1.5 times `limits.request_max`; and 4 MiB for messages that
        /// are compressed, in a `Pipeline` stream, or administrative.
        #[serde(with = "size")]
        message_max: usize = 0, 0..=2 << 30;
        /// Largest gRPC reply. gRPC clients accept 4 MiB by default. The node omits and marks values that do not fit:
        /// see `MultiGetResponse` in `proto/cache.proto`. The metadata `raftcache-reply-max` raises the default.
        #[serde(with = "size")]
        grpc_reply_max: usize = 4 << 20, 1 << 20..=FRAME_BYTES_MAX;
        /// Total size of the HTTP bodies of up to 4 MiB that the node is reading. Capped at 1/16 of
        /// `memory.process_max`.
        #[serde(with = "size")]
        http_bodies_size_max: usize = 256 << 20, 1..=1 << 40;
        /// Deadline of a request that has none. It grows for large requests and scripts, and for those that wait behind
        /// them. For Redis clients, it grows while every shard has a quorum. At most `clients.deadline_max`.
        #[serde(with = "time")]
        deadline_default: Duration = time::ms(DEADLINE_MS_DEFAULT), time::ms(1)..=time::secs(600);
        /// Longest deadline. The node shortens longer deadlines to this value.
        #[serde(with = "time")]
        deadline_max: Duration = time::ms(DEADLINE_MS_MAX), time::ms(1)..=time::secs(600);
        /// Open client connections per protocol. The next one is closed at once, unless a quiet Redis connection makes
        /// room. The Sentinel port counts as a protocol.
        connections_max: usize = 10_000, 1..=1_000_000;
        /// Open connections per client address and protocol. Behind a proxy, all clients share one address.
        connections_per_address_max: usize = 10_000, 1..=1_000_000;
        /// Watches, pipelines and waiting calls per gRPC connection. The node refuses more. A connection has a quarter more
        /// HTTP/2 streams, so that other calls always get a turn.
        streams_per_connection_max: u32 = STREAMS_PER_CONNECTION_MAX, 1..=1 << 16;
        /// Requests in flight per connection, over all its streams.
        connection_in_flight_max: usize = 8 * 1024, 1..=1 << 20;
        /// Requests in flight per `Pipeline` stream. At most `admission.requests_max` and
        /// `clients.connection_in_flight_max`.
        pipeline_in_flight_max: usize = PIPELINE_IN_FLIGHT_MAX, 1..=1 << 16;
        /// Size of their keys and values. The last request can exceed the limit.
        #[serde(with = "size")]
        pipeline_size_max: usize = 8 << 20, 1..=1 << 30;
        /// Unread replies over all connections and protocols. At least `clients.connection_replies_size_max` and
        /// `resp.output_size_max`. Replies of one size [take a part](docs/operate/shed-load.md#slow-clients) of it.
        /// Capped at 1/2 of `memory.process_max`.
        #[serde(with = "size")]
        replies_size_max: usize = 1 << 30, 1..=1 << 40;
        /// Unread replies per connection. A single larger reply is allowed.
        #[serde(with = "size")]
        connection_replies_size_max: usize = 64 << 20, 1..=1 << 40;
        /// Time for a new connection to send its HTTP/2 preface, first HTTP request or first Redis command. `auto`
        /// means 10 s for gRPC, HTTP and any TLS handshake, and no limit for a Redis command.
        handshake_timeout: QuietTimeout<10> = QuietTimeout::AUTO, time::ms(10).into()..=time::secs(600).into();
        /// The node closes a connection after this time without a request. `auto` means 10 minutes for gRPC and HTTP,
        /// and no limit for Redis.
        idle_timeout: QuietTimeout<600> = QuietTimeout::AUTO, time::ms(10).into()..=time::secs(86_400).into();
        /// The node closes a connection whose client reads no replies, or pauses inside a Redis command, for this time.
        /// [Subscribers](docs/guide/pubsub.md#limits-of-pubsub) may pause longer. While replies lack memory, a
        /// [tenth](docs/operate/shed-load.md#slow-clients) can suffice.
        #[serde(with = "time")]
        stall_timeout: Duration = time::secs(20), time::ms(10)..=time::secs(600);
        /// Idle time before the node sends a keepalive on a gRPC connection.
        #[serde(with = "time")]
        keepalive_interval: Duration = time::secs(30), time::ms(10)..=time::secs(3_600);
        /// The node closes the connection if the keepalive gets no reply within this time.
        #[serde(with = "time")]
        keepalive_timeout: Duration = time::secs(20), time::ms(10)..=time::secs(600);
    }
}

impl ClientLimits {
    /// The largest message for which the node reserves no memory.
    pub fn small_message_max(&self) -> usize {
        if self.message_max == 0 {
            MESSAGE_BYTES_MAX
        } else {
            self.message_max.min(FRAME_BYTES_MAX)
        }
    }

    /// The largest message with data, under these limits. It has room for Base64 and for the framing of each step.
    pub fn message_max_under(&self, limits: &Limits) -> usize {
        match self.message_max {
            0 => (limits.request_max / 2 * 3).max(MESSAGE_BYTES_MAX),
            explicit => explicit,
        }
    }

    /// What an error says about `message_max_under`.
    pub fn message_setting(&self, limits: &Limits) -> NamedLimit {
        if self.message_max == 0 { limits.request_setting() } else { LimitSetting::Message.into() }
    }
}

impl FrontLimits {
    /// By how many seconds the default deadline may grow.
    #[inline]
    pub(crate) fn extension_s(&self) -> u16 {
        let (most, default) = (self.clients.deadline_max, self.clients.deadline_default);
        // Both are at most ten minutes.
        most.as_secs().saturating_sub(default.as_secs()) as u16
    }

    /// How long to work on a request whose caller waits for `requested`.
    pub fn timeout(&self, requested: Option<Duration>) -> Duration {
        requested.unwrap_or(self.clients.deadline_default).min(self.clients.deadline_max)
    }
}
