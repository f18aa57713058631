//! Reads a JSON document or a Bloom filter of the source, whole: no command shows a document in pages.

use anyhow::bail;
use bytes::Bytes;
use raftcache_core::rdb::{RdbType, encode_document};
use redis::Value;

use super::RETRY_TIME_MAX;
use super::imported_key::ImportedValue;
use super::key_reader::{KeyRead, KeyReader};
use crate::redis_server::connection::{UNEXPECTED, command, integer};

/// Kvrocks and Dragonfly give their own filters the type name of RedisBloom's.
const FOREIGN_FILTER: &str = "DUMP does not return this Bloom filter in RedisBloom's encoding; \
    the filters of other servers hash differently";

impl KeyReader {
    /// Reads a key whose `TYPE` was that of `layout`.
    pub async fn read_module_value(&self, key: &Bytes, layout: RdbType) -> anyhow::Result<KeyRead> {
        if let Some(read) = self.dump_one(key).await? {
            return Ok(read);
        }
        if layout == RdbType::Bloom {
            bail!(FOREIGN_FILTER);
        }
        let mut connection = self.connection();
        connection.timeout = connection.timeout.max(RETRY_TIME_MAX);
        let reads =
            [command!["MULTI"], command!["PTTL", key], command!["JSON.GET", key], command!["EXEC"]];
        let Value::Array(mut replies) = connection.ask_all(&reads).await? else {
            bail!(UNEXPECTED)
        };
        let [ttl_ms, text] = &mut replies[..] else { bail!(UNEXPECTED) };
        connection.check(b"JSON.GET", text)?;
        let encoded = match std::mem::take(text) {
            Value::Nil => return Ok(KeyRead::Gone),
            Value::BulkString(text) => encode_document(Vec::new(), text),
            _ => bail!(UNEXPECTED),
        };
        let value = ImportedValue::Encoded(RdbType::Json, encoded.into());
        Ok(KeyRead::Found(value, self.deadline_ms(integer(ttl_ms)?)))
    }
}
