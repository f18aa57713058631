//! Settings of peer connections; the defaults suit a local network.

use std::time::Duration;

use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::limits::{FRAME_BYTES_MAX, PEER_QUEUE_MAX};

use super::PROTOCOL_VERSION;

section! {
    /// Both sides of the connections between nodes: section `peer`.
    pub struct PeerOptions {
        /// Longest wait for a connection and the hello of the other side together.
        #[serde(with = "time")]
        connect_timeout: Duration = time::secs(1), time::ms(10)..=time::secs(60);
        /// Wait before the first try to connect again.
        #[serde(with = "time")]
        backoff_min: Duration = time::ms(10), time::ms(1)..=time::secs(60);
        /// Longest wait between two tries; each wait doubles the last, less up to half at random.
        #[serde(with = "time")]
        backoff_max: Duration = time::ms(500), time::ms(1)..=time::secs(60);
        /// Each side sends something at least once in this time, a keepalive if there is nothing else. The same on
        /// every node.
        #[serde(with = "time")]
        keepalive_interval: Duration = time::ms(500), time::ms(10)..=time::secs(60);
        /// A peer that was silent for this long beyond `keepalive_interval` is considered dead.
        #[serde(with = "time")]
        keepalive_timeout: Duration = time::secs(1), time::ms(10)..=time::secs(60);
        /// Frames queued for one peer before callers are refused.
        queue_frames_max: usize = PEER_QUEUE_MAX, 64..=1 << 20;
        /// Bytes queued for one peer before callers are refused.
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
