//! Reads a stream's consumer groups with ordinary commands, and encodes them for `RESTORE`. No other command can set a
//! consumer's idle time, or make a deleted entry pending.

use std::collections::BTreeMap;
use std::convert::Infallible;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::collection::{
    Collection, ConsumerId, ConsumerTimes, GroupPosition, PendingEntry, StreamGroupId, StreamId,
    StreamMut,
};
use raftcache_core::rdb::{RdbClock, RdbWriter};
use raftcache_core::types::CollectionType;
use redis_protocol::resp2::types::BytesFrame;

use super::source_server::{SourceConnection, UNEXPECTED, array, bulk, command, field, integer};

const PAGE_ENTRIES: usize = 2048;

/// A stream with groups, but no entries.
pub(super) struct SourceGroups {
    value: Collection,
    /// Log time 0 of `value`.
    started: Instant,
}

impl SourceGroups {
    /// Consumers may go on meanwhile. A group's position is read before its pending entries, so an entry can be
    /// delivered again, but is never skipped.
    pub async fn read(source: &mut SourceConnection, key: &Bytes) -> anyhow::Result<Self> {
        let mut groups =
            SourceGroups { value: Collection::new(CollectionType::Stream, 0), started: now() };
        for group in array(&source.ask(command!["XINFO", "GROUPS", key]).await?)? {
            let name = bulk(required(group, "name")?)?;
            let position = GroupPosition {
                last_id: stream_id(required(group, "last-delivered-id")?)?,
                // Redis 6 lacks it, and a null stands for an unknown count.
                entries_read: required(group, "entries-read").and_then(count).ok(),
            };
            let id = groups.stream().put_group(&name, position);
            groups.read_consumers(source, key, &name, id).await?;
        }
        Ok(groups)
    }

    async fn read_consumers(
        &mut self,
        source: &mut SourceConnection,
        key: &Bytes,
        group_name: &Bytes,
        group: StreamGroupId,
    ) -> anyhow::Result<()> {
        let mut consumers = BTreeMap::new();
        let listed = source.ask(command!["XINFO", "CONSUMERS", key, group_name]).await?;
        for consumer in array(&listed)? {
            let name = bulk(required(consumer, "name")?)?;
            let seen_ms = self.time_ms(integer(required(consumer, "idle")?)?.max(0));
            consumers.insert(name.clone(), self.add_consumer(group, &name, seen_ms));
        }
        let mut start = Some(StreamId::MIN);
        while let Some(first) = start.take() {
            let ask = command![
                "XPENDING",
                key,
                group_name,
                first.to_string(),
                "+",
                PAGE_ENTRIES.to_string()
            ];
            for entry in array(&source.ask(ask).await?)? {
                let [id, owner, idle_ms, deliveries, ..] = array(entry)? else { bail!(UNEXPECTED) };
                let (id, delivered_ms) = (stream_id(id)?, self.time_ms(integer(idle_ms)?));
                let consumer = *consumers
                    .entry(bulk(owner)?)
                    .or_insert_with_key(|name| self.add_consumer(group, name, self.time_ms(0)));
                let deliveries = count(deliveries)?;
                self.stream()
                    .put_pending(group, PendingEntry { id, consumer, delivered_ms, deliveries });
                start = id.successor();
            }
        }
        Ok(())
    }

    fn stream(&mut self) -> StreamMut<'_> {
        self.value.stream_mut().expect("it is a stream")
    }

    fn add_consumer(&mut self, group: StreamGroupId, name: &[u8], seen_ms: u64) -> ConsumerId {
        self.stream().put_consumer(group, name, ConsumerTimes { seen_ms, active_ms: None })
    }

    fn log_time_ms(&self) -> u64 {
        (now() - self.started).as_millis() as u64
    }

    /// The time `idle_ms` ago. After `XNACK` an entry shows -1, and any consumer may claim it at once.
    fn time_ms(&self, idle_ms: i64) -> u64 {
        let now_ms = self.value.view().side().value_time_ms(self.log_time_ms());
        u64::try_from(idle_ms).map_or(0, |idle_ms| now_ms.saturating_sub(idle_ms))
    }

    /// `wall_ms` is the cluster's time, so idle times hold even if the source's clock differs.
    pub fn into_payload(self, wall_ms: u64) -> Bytes {
        let clock = RdbClock { log_time_ms: self.log_time_ms(), wall_ms };
        let mut writer = RdbWriter::<Infallible>::new(&|_| Ok(()));
        let Ok(layout) = writer.collection(self.value.view(), clock);
        writer.into_payload(layout).into()
    }
}

fn required<'a>(map: &'a BytesFrame, name: &str) -> anyhow::Result<&'a BytesFrame> {
    field(array(map)?, name).context(UNEXPECTED)
}

fn count(reply: &BytesFrame) -> anyhow::Result<u64> {
    integer(reply)?.try_into().context(UNEXPECTED)
}

fn stream_id(reply: &BytesFrame) -> anyhow::Result<StreamId> {
    let text = bulk(reply)?;
    let (ms, seq) = std::str::from_utf8(&text)?.split_once('-').context(UNEXPECTED)?;
    Ok(StreamId { ms: ms.parse()?, seq: seq.parse()? })
}
