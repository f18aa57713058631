//! Reclaims dead space: copies the live records of the emptiest segment, and deletes its file.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::log_limit::LogLimit;
use tokio_util::sync::CancellationToken;

use super::segment::Segment;
use super::value_log::ValueLogState;
use super::{Error, TRANSFER_BYTES_MAX, bulk_read, on_disk};
use crate::disk::offload;

pub(super) const COPIED_BYTES_PER_SECOND: u64 = 64 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A segment is skipped for this long after a failure, so that it does not block the others.
const RETRY_AFTER: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until `cancel`, or until the log is dropped.
pub(super) async fn run(log: Weak<ValueLogState>, cancel: CancellationToken) {
    cancel.run_until_cancelled(reclaim_forever(log)).await;
}

async fn reclaim_forever(log: Weak<ValueLogState>) {
    let (mut retry_at, log_limit) = (BTreeMap::new(), LogLimit::new(LOG_INTERVAL));
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(log) = log.upgrade() else { return };
        retry_at.retain(|_, at| now() < *at);
        prune(&log).await;
        // Bounded, so that a busy log is pruned too.
        for _ in 0..log.list.all().len() {
            let Some(segment) = choose(&log, &retry_at) else { break };
            let id = segment.id;
            match reclaim(&log, segment).await {
                Ok(()) => {}
                Err(Error::Stopped) => return,
                Err(error) => {
                    if log_limit.allows(()) {
                        tracing::warn!(%error, "cannot reclaim space in the tier; will retry");
                    }
                    retry_at.insert(id, now() + RETRY_AFTER);
                    break;
                }
            }
        }
        log.list.update_gauges();
    }
}

async fn prune(log: &ValueLogState) {
    for segment in log.list.all() {
        if segment.needs_pruning() {
            offload(&log.list.pool.disk, move || segment.prune()).await;
        }
    }
}

/// The segment with the largest dead share, if it is worth its copies.
fn choose(log: &ValueLogState, skipped: &BTreeMap<u64, Instant>) -> Option<Arc<Segment>> {
    let list = &log.list;
    let (files, dead) = (list.sum(Segment::file_bytes), list.sum(Segment::dead_bytes));
    let is_needed = (dead > files / 3 && dead > 2 * list.segment_bytes())
        || files > list.settings.size_max / 8 * 7
        || matches!(log.write_problem(), Some(Error::Full { .. }));
    let is_worthwhile = |segment: &Segment| {
        // The copies are padded too, in up to two segments.
        let dead_min = (segment.file_bytes() / 8).max(2 * segment.file.block_bytes());
        segment.live_records() == 0 || (is_needed && segment.dead_bytes() >= dead_min)
    };
    let mut segments = list.all();
    segments.retain(|it| it.file_bytes() > 0 && !skipped.contains_key(&it.id) && is_worthwhile(it));
    segments.into_iter().min_by_key(|it| (it.live_bytes() * 1024).div_ceil(it.file_bytes()))
}

async fn reclaim(log: &ValueLogState, segment: Arc<Segment>) -> Result<(), Error> {
    let (pool, sealed) = (&log.list.pool, Arc::clone(&segment));
    log.with_appender(move |appender| appender.seal(&sealed)).await?;
    loop {
        let (started, records) = (now(), segment.last_records(TRANSFER_BYTES_MAX));
        if records.is_empty() {
            break;
        }
        let bytes: u64 = records.iter().map(|record| record.bytes()).sum();
        // A record keeps its checksum. So a damaged value moves as it is, and its next reader gets the error.
        let located = bulk_read::in_file_order(records.clone());
        let values = on_disk(&pool.disk, move || bulk_read::read_unchecked(&located)).await?;
        let moved = log.with_appender(move |appender| appender.relocate(&records, &values)).await?;
        moved.inspect_err(|_| pool.metrics.write_errors.inc())?;
        pool.metrics.relocated_bytes.inc_by(bytes);
        let share = Duration::from_micros(bytes * 1_000_000 / COPIED_BYTES_PER_SECOND);
        tokio::time::sleep_until(started + share).await;
    }
    // Closing the file frees its blocks, so that also happens on the blocking thread.
    let list = Arc::clone(&log.list);
    on_disk(&pool.disk, move || list.remove(&segment)).await
}
