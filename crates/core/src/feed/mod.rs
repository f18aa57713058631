//! The change feed: effects, cursors, and the reader that follows slots from shard to shard.
//!
//! `shard` records the effects. See docs/adr/0025-change-feed.md.

mod cursor;
mod effect;
mod encoding;
mod event;
mod exchange;
mod filter;
mod group_waits;
mod position;
mod reader;
mod topology;
mod value_delta;

pub use crate::redis::cause::Cause;
pub use cursor::Cursor;
pub use effect::{Content, Effect, EffectKind, KeyEffect, ValueType};
pub use event::{FeedEvent, ResyncReason};
pub use exchange::{
    FeedHead, FeedRead, FeedRecord, FeedReply, FeedRequest, ListPage, ListRequest, ReadFrom,
    RecordBody, TreeReply, TreeRequest,
};
pub use filter::{Detail, Filter, KeyMatch};
pub use position::{FeedPosition, Point};
pub use reader::{ReadStep, Reader, ReaderOptions};
pub use topology::Topology;
pub use value_delta::ValueDelta;

pub use crate::types::limits::CURSOR_TEXT_BYTES_MAX;

#[cfg(test)]
mod tests;
