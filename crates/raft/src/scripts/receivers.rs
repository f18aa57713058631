//! What `PUBLISH` returns in a script (docs/adr/0013-scripts.md).
//!
//! A script cannot wait for other nodes at each call. It gets the last known count. Afterwards the leader counts the
//! receivers of all channels at once, and runs the entry's scripts again if one was told a wrong number.
//!
//! The reruns are bounded, so a channel that only the last run uses keeps its last known count.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftcache_base::pubsub::Broker;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::types::limits::CENSUS_BYTES_MAX;

/// Channels of each kind whose counts are kept for later entries.
const KEPT_MAX: usize = 1024;
/// The map entry of a channel, besides its name.
const CHANNEL_BYTES: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum CountState {
    /// A script was told the number.
    Told,
    /// The nodes were asked for this entry.
    Counted,
}

#[derive(Default)]
pub(crate) struct ScriptReceivers {
    /// Plain channels, then sharded ones.
    kinds: [ChannelCounts; 2],
    /// The bytes counted for the channels that the current entry uses.
    used_bytes: usize,
}

#[derive(Default)]
struct ChannelCounts {
    /// Invariant: no count is 0.
    known: BTreeMap<Bytes, u64>,
    /// The channels of the current entry.
    used: BTreeMap<Bytes, CountState>,
}

impl ScriptReceivers {
    pub(crate) fn last_known(&mut self, message: &ChannelMessage) -> u64 {
        let (counts, channel) =
            (&mut self.kinds[usize::from(message.is_sharded)], &message.channel);
        if self.used_bytes < CENSUS_BYTES_MAX && !counts.used.contains_key(channel) {
            self.used_bytes += CHANNEL_BYTES + channel.len();
            counts.used.insert(channel.clone(), CountState::Told);
        }
        counts.known.get(channel).copied().unwrap_or(0)
    }

    /// Counts each channel once for an entry. Returns whether the scripts were told the right numbers.
    pub(crate) async fn confirm(&mut self, broker: &Broker) -> bool {
        let mut is_right = true;
        for (counts, kind) in self.kinds.iter_mut().zip([ChannelKind::Plain, ChannelKind::Sharded])
        {
            let mut told = Vec::new();
            for (channel, state) in &mut counts.used {
                if std::mem::replace(state, CountState::Counted) == CountState::Told {
                    told.push(channel.clone());
                }
            }
            if told.is_empty() {
                continue;
            }
            let found = Box::pin(broker.count_receivers(kind, &told)).await;
            for channel in told {
                let count = found.get(&channel).copied();
                is_right &= counts.known.remove(&channel) == count;
                counts.known.extend(count.map(|count| (channel, count)));
            }
        }
        is_right
    }

    pub(crate) fn is_used(&self) -> bool {
        self.used_bytes > 0
    }

    pub(crate) fn end_entry(&mut self) {
        self.used_bytes = 0;
        for counts in &mut self.kinds {
            counts.used.clear();
            if counts.known.len() > KEPT_MAX {
                counts.known.clear();
            }
        }
    }
}
