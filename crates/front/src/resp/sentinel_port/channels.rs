//! The subscriptions of one client to the Sentinel's events.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::redis::pubsub::ChannelKind;
use raftcache_core::text::glob;
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::{
    SENTINEL_CHANNELS_MAX, SENTINEL_PATTERNS_MAX, SENTINEL_WORD_BYTES_MAX,
};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::broadcast::{Receiver, Sender};

use crate::resp::sentinel::{SentinelChange, SentinelEvent};
use crate::resp::subscriptions::Confirmation;

#[derive(Default)]
pub(super) struct EventChannels {
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    /// `None` before the first subscription.
    events: Option<Receiver<Arc<SentinelChange>>>,
}

impl EventChannels {
    pub(super) fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// By `ChannelKind`.
    pub(super) fn counts(&self) -> [usize; 3] {
        [self.channels.len(), self.patterns.len(), 0]
    }

    fn names(&mut self, kind: ChannelKind) -> &mut BTreeSet<Bytes> {
        if kind == ChannelKind::Pattern { &mut self.patterns } else { &mut self.channels }
    }

    /// Subscribes to all names, or at a limit to none.
    pub(super) fn add(
        &mut self,
        kind: ChannelKind,
        names: &[Bytes],
        events: &Sender<Arc<SentinelChange>>,
    ) -> Result<Vec<Confirmation>, RespValue> {
        let max = if kind == ChannelKind::Pattern {
            SENTINEL_PATTERNS_MAX
        } else {
            SENTINEL_CHANNELS_MAX
        };
        if BTreeSet::from_iter(self.names(kind).iter().chain(names)).len() > max
            || names.iter().any(|name| name.len() > SENTINEL_WORD_BYTES_MAX)
        {
            return Err(RespValue::error(format!(
                "ERR a Sentinel client may have {max} such subscriptions of {SENTINEL_WORD_BYTES_MAX} bytes"
            )));
        }
        self.events.get_or_insert_with(|| events.subscribe());
        let add = |name: &Bytes| {
            self.names(kind).insert(Bytes::copy_from_slice(name));
            (Some(name.clone()), self.count())
        };
        Ok(names.iter().map(add).collect())
    }

    /// Without names, ends all subscriptions of the kind.
    pub(super) fn remove(&mut self, kind: ChannelKind, mut names: Vec<Bytes>) -> Vec<Confirmation> {
        if names.is_empty() {
            names.extend(self.names(kind).iter().cloned());
        }
        if names.is_empty() {
            return vec![(None, self.count())];
        }
        let remove = |name: Bytes| {
            self.names(kind).remove(&name);
            (Some(name), self.count())
        };
        names.into_iter().map(remove).collect()
    }

    /// The next change. Fails if the client has missed some.
    pub(super) async fn next(&mut self) -> Result<Arc<SentinelChange>, RecvError> {
        match &mut self.events {
            Some(events) => events.recv().await,
            None => std::future::pending().await,
        }
    }

    /// One push for each subscription that matches.
    pub(super) fn pushes(&self, (channel, message): &SentinelEvent) -> Vec<RespValue> {
        let name = channel.as_bytes();
        let plain = self.channels.contains(name).then(|| vec![RespValue::text("message")]);
        let patterns = self.patterns.iter().filter(|pattern| glob::matches(pattern, name).0);
        let heads =
            patterns.map(|it| vec![RespValue::text("pmessage"), RespValue::Bulk(it.clone())]);
        let push = |mut parts: Vec<RespValue>| {
            parts.extend([RespValue::text(*channel), RespValue::text(message.as_str())]);
            RespValue::Push(parts)
        };
        plain.into_iter().chain(heads).map(push).collect()
    }
}
