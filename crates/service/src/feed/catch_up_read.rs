//! One watch's read at a shard's leader. It runs as a task, so that a stalled client holds no permit.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::codec::feed_frames::FeedReadMode;
use raftcache_core::feed::{FeedReply, FeedRequest};
use raftcache_core::types::{Error, Reason};

use super::hub::{FeedTask, TailSubscription};
use super::record_sizes::read_bytes;
use super::shard_feeds::ServedReply;

/// How long a reply that exceeds the budget waits for its watch.
const UNBUDGETED_WAIT: Duration = Duration::from_millis(250);

pub(super) struct CatchUpRead {
    pub(super) request: Arc<FeedRequest>,
    pub(super) began: Instant,
    // parking_lot: held for a swap.
    result: Arc<Mutex<Option<Result<ServedReply, Error>>>>,
    task: FeedTask,
}

impl CatchUpRead {
    /// Wakes the watch when the result is ready.
    pub(super) fn start(
        subscription: &TailSubscription,
        request: FeedRequest,
        failures: u32,
    ) -> Self {
        let (request, result, began) = (Arc::new(request), Arc::new(Mutex::new(None)), now());
        let (sent, output) = (Arc::clone(&request), Arc::clone(&result));
        let (tail, interest) = (Arc::clone(&subscription.tail), Arc::clone(&subscription.interest));
        let mut budget = subscription.hub.budget.reservation();
        let task = subscription.hub.spawn("feed read", async move {
            let permit = tail.catch_up_permits.acquire().await.expect("it is never closed");
            let served = tail.feeds.read(FeedReadMode::Leader, &sent, failures).await;
            let fits = match &served {
                Ok((FeedReply::Read(read), _)) => budget.try_grow(read_bytes(read)),
                _ => true,
            };
            *output.lock() = Some(served);
            interest.wake.notify_one();
            if fits {
                drop(permit);
                // Holds the reservation until the watch takes the reply and drops this task.
                return std::future::pending().await;
            }
            // INV-8: the permit bounds such replies. A slow watch reads again.
            tokio::time::sleep(UNBUDGETED_WAIT).await;
            *output.lock() = Some(Err(dropped()));
        });
        CatchUpRead { request, began, result, task }
    }

    pub(super) fn take_result(&self) -> Poll<Result<ServedReply, Error>> {
        match self.result.lock().take() {
            Some(result) => Poll::Ready(result),
            None if self.task.is_finished() => Poll::Ready(Err(dropped())),
            None => Poll::Pending,
        }
    }
}

fn dropped() -> Error {
    Reason::ReadFailed { detail: "the reply was dropped".to_owned() }.into()
}
