//! The question of `PUBSUB` to a node (`FrameKind::Census`), and its answer.
//!
//! ```text
//! question  kind u8 | 0 | pattern      or      kind u8 | 1 or 2 | name ...
//! answer    for each name with subscribers: name | subscribers varint
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftcache_core::redis::pubsub::ChannelKind;
use raftcache_core::types::limits::CENSUS_BYTES_MAX;
use raftcache_core::types::wire::{self, get_bytes, get_u8, get_varint, put_bytes, put_varint};

use super::subscription_table::SubscriptionTable;

const WHAT: &str = "census of subscribers";

/// Asks for the number of subscribers of some names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Census {
    pub kind: ChannelKind,
    pub filter: ChannelFilter,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChannelFilter {
    /// A glob pattern.
    Matching(Bytes),
    Named(BTreeSet<Bytes>),
    /// The named channels, whose counts include the subscribers of matching patterns.
    Receiving(BTreeSet<Bytes>),
}

impl Census {
    pub(super) fn encode(&self) -> Bytes {
        let (tag, names) = match &self.filter {
            ChannelFilter::Matching(pattern) => (0, vec![pattern]),
            ChannelFilter::Named(names) => (1, names.iter().collect()),
            ChannelFilter::Receiving(names) => (2, names.iter().collect()),
        };
        let mut out = vec![self.kind as u8, tag];
        names.into_iter().for_each(|name| put_bytes(&mut out, name));
        out.into()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, wire::Error> {
        let kind = ChannelKind::ALL.get(usize::from(get_u8(&mut input, WHAT)?));
        let kind = *kind.ok_or(wire::Error::Malformed { what: WHAT })?;
        let filter = match get_u8(&mut input, WHAT)? {
            0 => ChannelFilter::Matching(get_bytes(&mut input, WHAT)?),
            tag @ (1 | 2) => {
                let names =
                    std::iter::from_fn(|| (!input.is_empty()).then(|| get_bytes(&mut input, WHAT)));
                let names = names.collect::<Result<_, _>>()?;
                if tag == 1 { ChannelFilter::Named(names) } else { ChannelFilter::Receiving(names) }
            }
            _ => return Err(wire::Error::Malformed { what: WHAT }),
        };
        wire::finish(&input, WHAT).map(|()| Census { kind, filter })
    }

    /// This node's answer. One that exceeds `CENSUS_BYTES_MAX` is incomplete.
    pub(super) async fn answer(&self, table: &SubscriptionTable) -> Bytes {
        let mut out = Vec::new();
        let mut put = |name: &Bytes, subscribers: u64| {
            if subscribers > 0 && out.len() <= CENSUS_BYTES_MAX {
                put_bytes(&mut out, name);
                put_varint(&mut out, subscribers);
            }
        };
        match &self.filter {
            ChannelFilter::Named(names) => {
                names.iter().for_each(|name| put(name, table.subscribers_of(self.kind, name)))
            }
            ChannelFilter::Receiving(names) => {
                let mut steps = 0;
                for name in names {
                    put(name, table.receivers_of(self.kind, name, &mut steps).await);
                }
            }
            ChannelFilter::Matching(pattern) => {
                let mut after = None;
                while let Some(last) = table.scan(self.kind, pattern, after, &mut put) {
                    after = Some(last);
                    tokio::task::yield_now().await;
                }
            }
        }
        out.into()
    }
}

/// Adds a node's answer to those of the others.
pub(super) fn add_answer(
    sums: &mut BTreeMap<Bytes, u64>,
    mut answer: Bytes,
) -> Result<(), wire::Error> {
    while !answer.is_empty() {
        let sum = sums.entry(get_bytes(&mut answer, WHAT)?).or_default();
        *sum = sum.saturating_add(get_varint(&mut answer, WHAT)?);
    }
    Ok(())
}
