//! The stored bytes of values that may be cold. A read promotes nothing, has no timeout, and may be cancelled.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::shard::tiered::{ColdRecord, TieredValue};

use super::segment::ValueRecord;
use super::{Error, bulk_read, read_pool};

/// Concurrent readers of a value share one read of the disk. The caller bounds the bytes.
pub async fn read_many(values: &[TieredValue]) -> Result<Vec<Bytes>, Error> {
    let mut records = Vec::new();
    let found = find(values, &mut records)?;
    Ok(merge(found, read_pool::read(records).await?))
}

/// Reads values for snapshots and migrations. Unlike [`read_many`], it takes no thread from requests.
pub async fn read_bulk(values: &[TieredValue]) -> Result<Vec<Bytes>, Error> {
    let mut records = Vec::new();
    let found = find(values, &mut records)?;
    Ok(merge(found, bulk_read::read(records).await?))
}

/// Reads a record that belongs to no value, on the threads that [`read_many`] uses if the value log holds it.
pub async fn read_record(record: &Arc<dyn ColdRecord>) -> Result<Bytes, Error> {
    match (Arc::clone(record) as Arc<dyn Any + Send + Sync>).downcast() {
        Ok(record) => Ok(read_pool::read(vec![record]).await?.remove(0)),
        Err(_) => record.read_blocking().map_err(Error::Read),
    }
}

/// The bytes of each value, or `None` and an addition to `records`.
fn find(
    values: &[TieredValue],
    records: &mut Vec<Arc<ValueRecord>>,
) -> Result<Vec<Option<Bytes>>, Error> {
    let find_one = |value: &TieredValue| {
        if let Some(bytes) = value.resident() {
            return Ok(Some(bytes));
        }
        // A command line tool keeps its values elsewhere, and may block.
        let Some(record) = value.record() else {
            return value.read_blocking().map(Some).map_err(Error::Read);
        };
        records.push(record);
        Ok(None)
    };
    values.iter().map(find_one).collect()
}

fn merge(found: Vec<Option<Bytes>>, read: Vec<Bytes>) -> Vec<Bytes> {
    let mut read = read.into_iter();
    found
        .into_iter()
        .map(|bytes| bytes.or_else(|| read.next()).expect("one for each record"))
        .collect()
}
