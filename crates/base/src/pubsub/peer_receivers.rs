//! Counts the receivers of a script's channels at one peer. A shard's writes wait for this, so a slow peer is counted
//! by its last answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_core::redis::pubsub::ChannelKind;

use super::census::add_answer;
use crate::runtime::task;
use crate::transport;

pub(super) const COUNT_WAIT: Duration = Duration::from_millis(50);
/// Channels of each kind whose last counts are kept.
const KEPT_MAX: usize = 1024;

type Counts = BTreeMap<Bytes, u64>;

#[derive(Debug, Default)]
pub(super) struct PeerReceivers {
    /// By `ChannelKind`. parking_lot: never held across an await.
    last: Mutex<[Counts; 3]>,
    /// The peer owes an answer for which nobody waits. It is not asked meanwhile.
    is_late: AtomicBool,
}

impl PeerReceivers {
    /// The receivers of each channel that has any. `ask` sends the census.
    pub(super) async fn count(
        self: &Arc<Self>,
        kind: ChannelKind,
        channels: &[Bytes],
        ask: impl FnOnce() -> BoxFuture<'static, Result<Bytes, transport::Error>>,
    ) -> Counts {
        if !self.is_late.load(Ordering::Relaxed) {
            let mut call = ask();
            if let Ok(answer) = tokio::time::timeout(COUNT_WAIT, &mut call).await {
                return self.record(kind, channels, answer.ok());
            }
            self.is_late.store(true, Ordering::Relaxed);
            let (peer, channels) = (Arc::clone(self), channels.to_vec());
            drop(task::spawn("late count", async move {
                let answer = call.await;
                peer.record(kind, &channels, answer.ok());
                peer.is_late.store(false, Ordering::Relaxed);
            }));
        }
        let last = self.last.lock();
        let of = |channel: &Bytes| Some((channel.clone(), *last[kind as usize].get(channel)?));
        channels.iter().filter_map(of).collect()
    }

    /// A peer that has failed has no receivers.
    fn record(&self, kind: ChannelKind, channels: &[Bytes], answer: Option<Bytes>) -> Counts {
        let counts = answer.map(counts_of).unwrap_or_default();
        let mut all = self.last.lock();
        let last = &mut all[kind as usize];
        for channel in channels {
            last.remove(channel);
            if let Some(count) = counts.get(channel) {
                if last.len() == KEPT_MAX {
                    last.clear();
                }
                last.insert(channel.clone(), *count);
            }
        }
        counts
    }
}

pub(super) fn counts_of(answer: Bytes) -> Counts {
    let mut counts = Counts::new();
    if let Err(error) = add_answer(&mut counts, answer) {
        tracing::debug!(%error, "a count of receivers is malformed");
    }
    counts
}
