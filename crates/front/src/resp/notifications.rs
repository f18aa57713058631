//! Keyspace notifications: the messages of a change, and the subscriptions that can match them.

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::feed::{Cause, EffectKind, KeyEffect};
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::types::database::split_stored_key;

const KEYSPACE: &str = "__keyspace@";
const KEYEVENT: &str = "__keyevent@";

/// Whether a subscription was made for notifications, or else can match some. `None` if it cannot.
pub(super) fn names_notifications(kind: ChannelKind, name: &[u8]) -> Option<bool> {
    let is_special = |byte: &u8| kind == ChannelKind::Pattern && b"*?[\\".contains(byte);
    let literal = name.split(is_special).next()?;
    let can_match = [KEYSPACE, KEYEVENT].map(str::as_bytes).iter().any(|start| {
        literal.starts_with(start) || literal.len() < name.len() && start.starts_with(literal)
    });
    (can_match && kind != ChannelKind::Sharded).then(|| literal.starts_with(b"__key"))
}

/// The notifications of a batch of changes.
#[derive(Default)]
pub(super) struct Notifications {
    pub(super) messages: Vec<ChannelMessage>,
    /// The key of each message.
    pub(super) keys: Vec<Bytes>,
    /// One allocation holds many channel names.
    channels: BytesMut,
}

impl Notifications {
    pub(super) fn add(&mut self, effect: &KeyEffect, setting: KeyspaceEvents) {
        // Not even `new`.
        if effect.cause == Cause::SWAPDB {
            return;
        }
        let (database, key) = split_stored_key(&effect.key);
        let events = effect.cause.events(effect.is_new, effect.kind != EffectKind::Set);
        for event in events.filter(|event| setting.has(event.class)) {
            let (key, name) = (effect.key.slice_ref(key), Bytes::from(event.name));
            let kinds = [(b'K', KEYSPACE, &key, &name), (b'E', KEYEVENT, &name, &key)];
            for (_, start, end, payload) in kinds.into_iter().filter(|kind| setting.has(kind.0)) {
                if self.channels.capacity() < 2 * start.len() + end.len() {
                    self.channels.reserve(4096);
                }
                write!(self.channels, "{start}{database}__:").expect("the buffer grows");
                self.channels.extend_from_slice(end);
                let (channel, payload) = (self.channels.split().freeze(), payload.clone());
                self.messages.push(ChannelMessage {
                    is_sharded: false,
                    channel,
                    payload,
                    retry_id: None,
                });
                self.keys.push(key.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_subscriptions_that_can_match_need_the_feed() {
        use ChannelKind::{Pattern, Plain, Sharded};
        for (kind, name, expected) in [
            (Plain, "__keyevent@0__:del", Some(true)),
            (Pattern, "__key*__:*", Some(true)),
            (Pattern, "*:expired", Some(false)),
            (Pattern, "\\__keyspace@*", Some(false)),
            (Pattern, "news.*", None),
            (Plain, "*", None),
            (Plain, "__redis__:invalidate", None),
            (Sharded, "__keyevent@0__:del", None),
        ] {
            assert_eq!(names_notifications(kind, name.as_bytes()), expected, "{name}");
        }
    }
}
