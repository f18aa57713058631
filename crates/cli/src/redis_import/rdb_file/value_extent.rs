//! Finds the end of a value, because a file has no lengths of values. Unlike `raftcache_core::rdb`, it decompresses nothing,
//! and also passes values that raftcache cannot hold, so that the keys behind them arrive.

use std::io::Read;

use anyhow::bail;
use raftcache_core::collection::ProducerSettings;
use raftcache_core::rdb::{ModuleId, RdbType};

use super::cursor::FileCursor;

const TIME_BYTES: u64 = 8;
const STREAM_ID_BYTES: u64 = 16;
const TYPE_ARRAY: u8 = 28;

impl<R: Read> FileCursor<R> {
    /// Passes a value of a known type. Returns its layout, or what it was if raftcache lacks the type.
    pub fn skip_any_value(
        &mut self,
        type_byte: u8,
        version: u16,
    ) -> anyhow::Result<Result<RdbType, String>> {
        match (RdbType::new(type_byte, version), type_byte) {
            (Ok(layout), _) => self.skip_value(layout).map(|()| Ok(layout)),
            (_, RdbType::MODULE_BYTE) => {
                let id = self.skip_module_data()?;
                Ok(id.layout().ok_or_else(|| format!("the module type {}", id.name())))
            }
            (_, TYPE_ARRAY) => self.skip_array().map(|()| Err("an array".to_owned())),
            _ => bail!(
                "type {type_byte} is from before Redis 4; load and save the file with a later one"
            ),
        }
    }

    fn skip_value(&mut self, layout: RdbType) -> anyhow::Result<()> {
        match layout {
            RdbType::String
            | RdbType::ListZiplist
            | RdbType::SetIntset
            | RdbType::SetListpack
            | RdbType::SortedSetZiplist
            | RdbType::SortedSetListpack
            | RdbType::HashZiplist
            | RdbType::HashListpack => self.skip_string(),
            RdbType::List | RdbType::Set | RdbType::ListOfZiplists => {
                self.repeat(Self::skip_string)
            }
            RdbType::ListOfListpacks => {
                self.repeat(|this| this.number().and_then(|_| this.skip_string()))
            }
            RdbType::SortedSet => {
                self.repeat(|this| this.skip_string().and_then(|()| this.skip(8)))
            }
            RdbType::Hash => self.repeat(Self::skip_pair),
            RdbType::ValkeyHashWithDeadlines => {
                self.repeat(|this| this.skip_pair().and_then(|()| this.skip(TIME_BYTES)))
            }
            RdbType::HashWithDeadlines => {
                self.skip(TIME_BYTES)?;
                self.repeat(|this| this.number().and_then(|_| this.skip_pair()))
            }
            RdbType::HashListpackWithDeadlines => {
                self.skip(TIME_BYTES).and_then(|()| self.skip_string())
            }
            RdbType::Stream
            | RdbType::StreamWithCounters
            | RdbType::StreamWithActiveTimes
            | RdbType::StreamWithProducers
            | RdbType::StreamWithReleased => self.skip_stream(layout),
            RdbType::Json | RdbType::Bloom => self.skip_module_data().map(drop),
        }
    }

    fn skip_pair(&mut self) -> anyhow::Result<()> {
        self.skip_string()?;
        self.skip_string()
    }

    fn skip_stream(&mut self, layout: RdbType) -> anyhow::Result<()> {
        let has_counters = layout >= RdbType::StreamWithCounters;
        let consumer_times = 1 + u64::from(layout >= RdbType::StreamWithActiveTimes);
        let skip_ids = |this: &mut Self| this.repeat(|this| this.skip(STREAM_ID_BYTES));
        self.repeat(Self::skip_pair)?;
        // The length and the last id; then the first id, the last deleted id, and the count of added entries.
        self.skip_numbers(if has_counters { 8 } else { 3 })?;
        self.repeat(|group| {
            group.skip_string()?;
            group.skip_numbers(2 + usize::from(has_counters))?;
            group.repeat(|pending| {
                pending.skip(STREAM_ID_BYTES + TIME_BYTES)?;
                pending.skip_numbers(1)
            })?;
            group.repeat(|consumer| {
                consumer.skip_string()?;
                consumer.skip(consumer_times * TIME_BYTES)?;
                skip_ids(consumer)
            })?;
            if layout >= RdbType::StreamWithReleased { skip_ids(group) } else { Ok(()) }
        })?;
        if layout >= RdbType::StreamWithProducers {
            let (start, settings) = (self.position(), (self.number()?, self.number()?));
            let ProducerSettings { duration_s, messages_max, .. } = ProducerSettings::default();
            self.producers_at = (settings != (duration_s, messages_max)).then_some(start);
            self.repeat(|producer| {
                producer.producers_at = Some(start);
                producer.skip_string()?;
                producer.repeat(|entry| entry.skip_string().and_then(|()| entry.skip_numbers(2)))
            })?;
            self.skip_numbers(2)?;
        }
        Ok(())
    }

    fn skip_array(&mut self) -> anyhow::Result<()> {
        let (elements, has_insert_index) = (self.number()?, self.number()? != 0);
        self.skip_numbers(has_insert_index.into())?;
        (0..elements).try_for_each(|_| match (self.number()?, self.number()?) {
            (_index, 0 | 3) => self.skip_string(),
            (_index, 1 | 2) => self.skip(8),
            _ => bail!("an array is damaged"),
        })
    }

    pub fn skip_module_data(&mut self) -> anyhow::Result<ModuleId> {
        let id = ModuleId(self.number()?);
        loop {
            // Each item follows a tag: the end, two kinds of integer, a float, a double, a string.
            match self.number()? {
                0 => break,
                1 | 2 => self.skip_numbers(1)?,
                3 => self.skip(4)?,
                4 => self.skip(8)?,
                5 => self.skip_string()?,
                _ => bail!("the data of a module is damaged"),
            }
        }
        Ok(id)
    }
}
