//! Reads a stream's consumer groups with ordinary commands.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use raftcache_core::collection::{
    Collection, ConsumerId, ConsumerTimes, GroupPosition, PendingEntry, StreamGroupId, StreamId,
    StreamMut,
};
use raftcache_core::types::CollectionType;
use redis::Value;

use super::imported_key::ANY_SEED;
use super::key_reader::KeyReader;
use crate::redis_server::connection::{
    RedisConnection, UNEXPECTED, array, bulk, command, field, integer,
};

const PAGE_ENTRIES: usize = 2048;

/// A stream with groups, but no entries.
pub(super) struct SourceGroups<'a> {
    value: Collection,
    reader: &'a KeyReader,
}

impl SourceGroups<'_> {
    /// Consumers may go on meanwhile. A group's position is read before its pending entries, so an entry can be
    /// delivered again, but is never skipped.
    pub async fn read(reader: &KeyReader, key: &Bytes) -> anyhow::Result<Collection> {
        let source = &mut reader.connection();
        let mut groups =
            SourceGroups { value: Collection::new(CollectionType::Stream, ANY_SEED), reader };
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
        Ok(groups.value)
    }

    async fn read_consumers(
        &mut self,
        source: &mut RedisConnection,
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

    /// The time `idle_ms` ago. After `XNACK` an entry shows -1, and any consumer may claim it at once.
    fn time_ms(&self, idle_ms: i64) -> u64 {
        let now_ms = self.value.view().side().value_time_ms(self.reader.source_now_ms());
        u64::try_from(idle_ms).map_or(0, |idle_ms| now_ms.saturating_sub(idle_ms))
    }
}

fn required<'a>(map: &'a Value, name: &str) -> anyhow::Result<&'a Value> {
    field(array(map)?, name).context(UNEXPECTED)
}

pub(super) fn count(reply: &Value) -> anyhow::Result<u64> {
    integer(reply)?.try_into().context(UNEXPECTED)
}

pub(super) fn stream_id(reply: &Value) -> anyhow::Result<StreamId> {
    let text = bulk(reply)?;
    let (ms, seq) = std::str::from_utf8(&text)?.split_once('-').context(UNEXPECTED)?;
    Ok(StreamId { ms: ms.parse()?, seq: seq.parse()? })
}
