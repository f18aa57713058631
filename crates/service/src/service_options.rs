//! The service's settings.

use raftcache_base::trace::{SlowLogSettings, TraceSettings};
use raftcache_core::cluster::table::LinearizableReads;
use raftcache_core::section;
use raftcache_core::text::units::size;
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::limits::{FORWARD_WAITING_MAX, PUBSUB_BYTES_DEFAULT};
use raftcache_raft::settings::RaftSettings;

use crate::admission::AdmissionLimits;
use crate::feed::FeedLimits;

/// The sections of the configuration that the service reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    pub admission: AdmissionLimits,
    pub limits: Limits,
    /// Defaults for writes, such as the time to live.
    pub cache: CacheSettings,
    pub feed: FeedLimits,
    pub forward: ForwardLimits,
    /// Forwarded frames are as large as Raft entries, and wait as long.
    pub raft: RaftSettings,
    /// Give an id also to writes that this node's own replica proposes (see `execute`).
    pub local_ids: bool,
    pub tracing: TraceSettings,
    pub slowlog: SlowLogSettings,
    /// `resp.pubsub_size_max`.
    pub pubsub_bytes_max: usize,
    /// `cluster.linearizable_reads` at the start, if this node sets it.
    pub reads: Option<LinearizableReads>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            admission: AdmissionLimits::default(),
            limits: Limits::default(),
            cache: CacheSettings::default(),
            feed: FeedLimits::default(),
            forward: ForwardLimits::default(),
            raft: RaftSettings::default(),
            local_ids: true,
            tracing: TraceSettings::default(),
            slowlog: SlowLogSettings::default(),
            pubsub_bytes_max: PUBSUB_BYTES_DEFAULT,
            reads: None,
        }
    }
}

section! {
    /// Limits of the operations on their way to one other node: section `forward`.
    #[derive(Copy)]
    pub struct ForwardLimits {
        /// Forwarded operations per peer. Those of one pipeline or batch on one shard count as one.
        queue_operations_max: usize = 16 * 1024, 1..=1 << 20;
        /// Size of these operations. The last operation can exceed the limit.
        #[serde(with = "size")]
        queue_size_max: usize = 64 << 20, 1..=1 << 30;
        /// Forwarded callers that wait for a fill.
        ///
        /// Each holds a frame of the peer connection, and the frames of the groups must not wait for them.
        waiters_max: usize = FORWARD_WAITING_MAX, 1..=FORWARD_WAITING_MAX;
    }
}
