//! The messages of `Watch`.

use raftcache_client::pb;
use raftcache_client::pb::watch_event::{KeyForm, Kind, ValueForm};
use raftcache_client::pb::watch_request::Keys;
use raftcache_client::pb::watch_response::{Notice, Progress, Resync, Started, Synced};
use raftcache_core::feed::{Content, EffectKind, KeyEffect, KeyMatch};
use raftcache_core::text::units::time;
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Error, SlotSet};

use super::fields;
use crate::watch_session::{WatchItem, WatchMessage, WatchParameters};

pub(super) fn parameters(request: pb::WatchRequest) -> Result<WatchParameters, Error> {
    let pb::WatchRequest { keys, cursor, values, list, database, progress_interval } = request;
    let keys = match keys {
        Some(Keys::Key(key)) => KeyMatch::Key(key.into()),
        // Copied: a slice would keep the connection's buffer for as long as the watch.
        Some(Keys::KeyBytes(key)) => KeyMatch::Key(key.to_vec().into()),
        Some(Keys::Prefix(prefix)) => KeyMatch::Prefix(prefix.into()),
        Some(Keys::PrefixBytes(prefix)) => KeyMatch::Prefix(prefix.to_vec().into()),
        None => KeyMatch::All,
    };
    let progress_interval =
        progress_interval.map(|time| fields::duration("progress_interval", time)).transpose()?;
    Ok(WatchParameters { keys, database, values, list, cursor, progress_interval })
}

pub(super) fn response((message, cursor): (WatchMessage, String)) -> pb::WatchResponse {
    let notice = match message {
        WatchMessage::Events(items) => {
            return pb::WatchResponse {
                events: items.into_iter().map(event).collect(),
                notice: None,
                cursor,
            };
        }
        WatchMessage::Started => Notice::Started(Started {}),
        WatchMessage::Progress { complete_until } => Notice::Progress(Progress {
            complete_until: complete_until.map(time::millis).map(fields::ttl_of_ms),
        }),
        WatchMessage::Synced => Notice::Synced(Synced {}),
        WatchMessage::Resync { reason, slots } => {
            Notice::Resync(Resync { reason: reason.to_owned(), slots: ranges(&slots) })
        }
    };
    pb::WatchResponse { events: Vec::new(), notice: Some(notice), cursor }
}

fn event(item: WatchItem) -> pb::WatchEvent {
    match item {
        WatchItem::Changed(effect) => {
            let kind = match effect.kind {
                EffectKind::Set => Kind::Set,
                EffectKind::Delete => Kind::Delete,
                EffectKind::Expire => Kind::Expire,
                EffectKind::Evict => Kind::Evict,
            };
            key_event(kind, effect)
        }
        WatchItem::Listed(effect) => key_event(Kind::Listed, effect),
        WatchItem::Flush(slots) => {
            pb::WatchEvent { kind: Kind::Flush.into(), slots: ranges(&slots), ..Default::default() }
        }
    }
}

fn key_event(kind: Kind, effect: KeyEffect) -> pb::WatchEvent {
    let key_form = match String::from_utf8(client_key(&effect.key).to_vec()) {
        Ok(text) => KeyForm::Key(text),
        Err(error) => KeyForm::KeyBytes(error.into_bytes().into()),
    };
    let value_form = match effect.content {
        Content::String(value) => Some(match fields::value_form(value) {
            pb::get_response::ValueForm::Value(text) => ValueForm::Value(text),
            pb::get_response::ValueForm::ValueBytes(bytes) => ValueForm::ValueBytes(bytes),
        }),
        _ => None,
    };
    pb::WatchEvent {
        kind: kind.into(),
        key_form: Some(key_form),
        key_type: effect.value_type.name().to_owned(),
        version: effect.version.0,
        value_form,
        expire_at_ms: effect.deadline.wall_ms().unwrap_or(0),
        created: kind == Kind::Set && effect.is_new,
        slots: Vec::new(),
    }
}

fn ranges(slots: &SlotSet) -> Vec<pb::WatchSlots> {
    let ranges = slots.ranges().into_iter();
    ranges
        .map(|(first, last)| pb::WatchSlots { first: first.0.into(), last: last.0.into() })
        .collect()
}
