//! Reads of many records in file order. Neighbours share one system call.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::read_pool::BULK_THREADS_MAX;
use super::segment::{RecordLocation, ValueRecord};
use super::{Error, TRANSFER_BYTES_MAX, on_disk};

/// A gap up to this size is read along with its neighbours.
const GAP_BYTES_MAX: u64 = 32 << 10;
/// Fewer records are not worth another thread.
const THREAD_RECORDS_MIN: usize = 32;

/// A record with its location at the start of the read.
#[derive(Clone)]
pub(super) struct LocatedRecord {
    record: Arc<ValueRecord>,
    at: RecordLocation,
    /// In the caller's list.
    position: usize,
}

impl LocatedRecord {
    fn end(&self) -> u64 {
        self.at.offset + self.record.bytes()
    }
}

pub(super) fn in_file_order(
    records: impl IntoIterator<Item = Arc<ValueRecord>>,
) -> Vec<LocatedRecord> {
    let mut located = Vec::new();
    for (position, record) in records.into_iter().enumerate() {
        located.push(LocatedRecord { at: record.location(), record, position });
    }
    located.sort_by_key(|it| (it.at.segment.id, it.at.offset));
    located
}

/// Blocks.
pub(super) fn read_unchecked(mut records: &[LocatedRecord]) -> Result<Vec<Bytes>, Error> {
    let (mut values, mut buffer) = (Vec::with_capacity(records.len()), Vec::new());
    while let Some(LocatedRecord { at: start, .. }) = records.first() {
        let neighbours = records.windows(2).take_while(|pair| {
            Arc::ptr_eq(&pair[1].at.segment, &start.segment)
                && pair[1].at.offset <= pair[0].end() + GAP_BYTES_MAX
                && pair[1].end() <= start.offset + TRANSFER_BYTES_MAX
        });
        let last = neighbours.count();
        let bytes = start.read(records[last].end() - start.offset, &mut buffer)?;
        for it in &records[..=last] {
            let value =
                &bytes[(it.at.offset - start.offset) as usize..][..it.record.bytes() as usize];
            values.push(Bytes::copy_from_slice(value));
        }
        records = &records[last + 1..];
    }
    Ok(values)
}

async fn read_on_one_thread(records: Vec<LocatedRecord>) -> Result<Vec<Bytes>, Error> {
    let pool = records[0].record.pool();
    let permit = Arc::clone(&pool.bulk_threads).acquire_owned().await.expect("never closed");
    let work = move || {
        let _permit = permit;
        let values = read_unchecked(&records)?;
        records.iter().zip(&values).try_for_each(|(it, value)| it.record.verify(&it.at, value))?;
        Ok(values)
    };
    on_disk(&pool.disk, work).await
}

/// The values of `records`, in their order.
pub(super) async fn read(records: Vec<Arc<ValueRecord>>) -> Result<Vec<Bytes>, Error> {
    let records = in_file_order(records);
    let per_thread = records.len().div_ceil(BULK_THREADS_MAX).max(THREAD_RECORDS_MIN);
    let parts: Vec<_> =
        records.chunks(per_thread).map(|part| read_on_one_thread(part.to_vec())).collect();
    let parts = try_join_all(parts).await?;
    let mut values = vec![Bytes::new(); records.len()];
    for (record, value) in records.iter().zip(parts.into_iter().flatten()) {
        values[record.position] = value;
    }
    Ok(values)
}
