//! Watches under virtual time, and their helpers.

mod over_machines;
mod over_raft;

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::feed::{Content, Detail, Effect, FeedEvent, Filter, KeyEffect, KeyMatch};
use raftcache_core::types::{Command, Write};
use raftcache_raft::testing::kit::soon;
use tokio::time::timeout_at;

use super::{FeedWatch, WatchOptions, WatchStart, WatchUpdate};
use crate::{ClusterView, Execute, Messaging};

fn prefix(text: &str, detail: Detail) -> Filter {
    let keys = KeyMatch::Prefix(Bytes::from(text.to_owned()));
    Filter { keys, detail, database: None }
}

async fn open(service: &impl Execute, filter: Filter, start: WatchStart) -> FeedWatch {
    let progress_interval = Duration::from_millis(250);
    let options = WatchOptions { progress_interval, ..WatchOptions::new(filter, start) };
    service.watch(options, now(), soon()).await.unwrap()
}

/// The events before the first progress that covers this call. So every test also checks that progress overtakes no
/// event (etcd#15220).
async fn drain(watch: &mut FeedWatch) -> Vec<String> {
    let (began, mut lines) = (now(), Vec::new());
    let deadline = began + Duration::from_secs(30);
    loop {
        match timeout_at(deadline, watch.next()).await.expect("progress").unwrap() {
            WatchUpdate::Changes(events) => lines.extend(events.iter().filter_map(describe)),
            WatchUpdate::Progress { as_of } if as_of > began => return lines,
            WatchUpdate::Progress { .. } => {}
        }
    }
}

fn describe(event: &FeedEvent) -> Option<String> {
    let line = |name: &str, KeyEffect { key, content, .. }: &KeyEffect| match content {
        Content::String(value) => {
            format!("{name} {}={}", key.escape_ascii(), value.data.escape_ascii())
        }
        _ => format!("{name} {}", key.escape_ascii()),
    };
    Some(match event {
        FeedEvent::Change { effect: Effect::Key(effect), .. } => line(effect.kind.name(), effect),
        FeedEvent::Change { effect: Effect::Flush { .. }, .. } => "flush".to_owned(),
        FeedEvent::Listed(effect) => line("listed", effect),
        FeedEvent::Resync { reason, .. } => format!("resync {}", reason.name()),
        FeedEvent::Halted { reason, .. } => format!("halted {}", reason.name()),
        FeedEvent::ListingBegan { .. } | FeedEvent::ListingEnded { .. } => return None,
    })
}
