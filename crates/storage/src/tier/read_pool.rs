//! Reads for requests: one queue, which a bounded number of threads drains.
//!
//! Waking a thread costs about as much CPU as a read. So a caller queues all its records at once and is woken once, and
//! a further thread starts only when the running ones have a backlog.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::Error;
use super::segment::ValueRecord;
use crate::disk::Disk;
use crate::metrics::tier_metrics::TierMetrics;

pub(super) const THREADS_MAX: usize = 16;
/// Unfinished reads for each running thread.
const READS_PER_THREAD: usize = 4;
/// Bulk reads have threads of their own, so that no request queues behind a snapshot.
pub(super) const BULK_THREADS_MAX: usize = 4;
/// Calls in the queue, with those whose callers have left (INV-8). Further ones wait.
const CALLS_MAX: usize = 4096;

pub(super) struct ReadPool {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) metrics: TierMetrics,
    pub(super) bulk_threads: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    /// Never held across I/O. Taken before the lock of a call.
    queue: Mutex<ReadQueue>,
}

/// A call, and the position of a record in it.
type Recipient = (Arc<Mutex<ReadCall>>, usize);

#[derive(Default)]
struct ReadQueue {
    records: VecDeque<Arc<ValueRecord>>,
    /// By the address of a record that is queued or being read. Never iterated.
    recipients: HashMap<usize, Vec<Recipient>>,
    threads: usize,
}

struct ReadCall {
    values: Vec<Bytes>,
    missing: usize,
    reply: Option<oneshot::Sender<Result<Vec<Bytes>, Error>>>,
    _permit: OwnedSemaphorePermit,
}

impl ReadCall {
    fn is_awaited(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| !reply.is_closed())
    }

    fn deliver(&mut self, position: usize, result: Result<Bytes, Error>) {
        let result = result.map(|value| self.values[position] = value);
        self.missing -= 1;
        if let Some(reply) = self.reply.take_if(|_| self.missing == 0 || result.is_err()) {
            // The caller may have left.
            let _ = reply.send(result.map(|()| std::mem::take(&mut self.values)));
        }
    }
}

fn address(record: &Arc<ValueRecord>) -> usize {
    Arc::as_ptr(record).addr()
}

impl ReadPool {
    pub(super) fn new(disk: Arc<dyn Disk>, metrics: TierMetrics) -> Self {
        let [bulk_threads, calls] = [BULK_THREADS_MAX, CALLS_MAX].map(Semaphore::new).map(Arc::new);
        ReadPool { disk, metrics, bulk_threads, calls, queue: Mutex::default() }
    }

    /// Returns the number of threads to start.
    fn enqueue(&self, records: Vec<Arc<ValueRecord>>, call: ReadCall) -> usize {
        let call = Arc::new(Mutex::new(call));
        let queue = &mut *self.queue.lock();
        for (position, record) in records.into_iter().enumerate() {
            let recipients = queue.recipients.entry(address(&record)).or_default();
            if recipients.is_empty() {
                queue.records.push_back(record);
            } else {
                self.metrics.shared_reads.inc();
            }
            recipients.push((Arc::clone(&call), position));
        }
        let wanted = queue.recipients.len().div_ceil(READS_PER_THREAD).min(THREADS_MAX);
        let added = wanted.saturating_sub(queue.threads);
        queue.threads += added;
        added
    }

    /// The next record that a caller still waits for. After `None`, the thread must end.
    fn next_record(&self) -> Option<Arc<ValueRecord>> {
        let mut queue = self.queue.lock();
        while let Some(record) = queue.records.pop_front() {
            if queue.recipients[&address(&record)].iter().any(|(call, _)| call.lock().is_awaited())
            {
                return Some(record);
            }
            queue.recipients.remove(&address(&record));
        }
        queue.threads -= 1;
        None
    }

    fn serve(&self, record: &Arc<ValueRecord>, buffer: &mut Vec<u8>) {
        let result = record.read(buffer);
        let recipients = self.queue.lock().recipients.remove(&address(record));
        let recipients = recipients.expect("a queued record has recipients");
        let results = std::iter::repeat_n(result, recipients.len());
        for ((call, position), result) in recipients.into_iter().zip(results) {
            call.lock().deliver(position, result);
        }
    }

    fn start_thread(self: Arc<Self>) {
        let mut buffer = Vec::new();
        if self.disk.simulated() {
            task::spawn("tier reader", async move {
                while let Some(record) = self.next_record() {
                    if let Some(latency) = self.disk.scratch_latency() {
                        tokio::time::sleep(latency).await;
                    }
                    self.serve(&record, &mut buffer);
                }
            });
        } else {
            task::spawn_blocking(move || {
                while let Some(record) = self.next_record() {
                    self.serve(&record, &mut buffer);
                }
            });
        }
    }
}

/// The values of `records`, in their order.
pub(super) async fn read(records: Vec<Arc<ValueRecord>>) -> Result<Vec<Bytes>, Error> {
    let Some(pool) = records.first().map(|record| record.pool()) else { return Ok(Vec::new()) };
    let started = now();
    let _permit = Arc::clone(&pool.calls).acquire_owned().await.expect("never closed");
    let ((reply, replied), missing) = (oneshot::channel(), records.len());
    let call =
        ReadCall { values: vec![Bytes::new(); missing], missing, reply: Some(reply), _permit };
    for _ in 0..pool.enqueue(records, call) {
        Arc::clone(&pool).start_thread();
    }
    let result = replied.await.unwrap_or(Err(Error::Stopped));
    pool.metrics.read_seconds.observe((now() - started).as_secs_f64());
    result
}
