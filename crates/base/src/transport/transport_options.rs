//! Settings of peer connections; the defaults suit a local network.

use std::time::Duration;

use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::limits::{FRAME_BYTES_MAX, PEER_QUEUE_MAX};

use super::PROTOCOL_VERSION;

section! {
    /// Both sides of the connections between nodes: section `peer`.
    pub struct PeerOptions {
        /// Timeout for connecting to a peer, including the handshake.
        #[serde(with = "time")]
        connect_timeout: Duration = time::secs(1), time::ms(10)..=time::secs(60);
        /// First delay before a reconnect. It doubles with each failure, less up to half at random. At most
        /// `peer.backoff_max`.
        #[serde(with = "time")]
        backoff_min: Duration = time::ms(10), time::ms(1)..=time::secs(60);
        /// Longest delay before a reconnect.
        #[serde(with = "time")]
        backoff_max: Duration = time::ms(500), time::ms(1)..=time::secs(60);
        /// Idle time before the node sends a keepalive. Use the same value on every node.
        #[serde(with = "time")]
        keepalive_interval: Duration = time::ms(500), time::ms(10)..=time::secs(60);
        /// The node closes the connection if the peer stays silent for this additional time.
        #[serde(with = "time")]
        keepalive_timeout: Duration = time::secs(1), time::ms(10)..=time::secs(60);
        /// Queued frames per peer. Further sends are refused.
        queue_frames_max: usize = PEER_QUEUE_MAX, 64..=1 << 20;
        /// Size of these frames.
        #[serde(with = "size")]
        queue_size_max: usize = 8 * FRAME_BYTES_MAX, 2 * FRAME_BYTES_MAX..=1 << 30;
        /// Requests of one peer being handled; at this many its connection is not read any further.
        #[serde(skip)]
        in_flight_max: usize = 2 * PEER_QUEUE_MAX;
        /// Bytes of one peer's requests being handled, not counting the one that crosses the limit.
        #[serde(skip)]
        in_flight_bytes_max: usize = 8 * FRAME_BYTES_MAX;
        /// The protocol version to speak; only tests speak another than [`PROTOCOL_VERSION`].
        #[serde(skip)]
        protocol: u32 = PROTOCOL_VERSION;
    }
}
