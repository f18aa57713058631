//! Decides when a publisher may go on: its next message, at any node, must follow this one.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::sleep;

use super::outbox::{Outbox, RETRY_PAUSE};

/// The answers of the nodes to one batch.
#[derive(Default)]
pub struct Receipts {
    number: u64,
    outboxes: Option<Arc<[Arc<Outbox>]>>,
    /// One for each node that is not skipped.
    answers: Vec<oneshot::Receiver<Vec<u64>>>,
}

impl Receipts {
    pub(super) fn new(
        number: u64,
        outboxes: Arc<[Arc<Outbox>]>,
        answers: Vec<oneshot::Receiver<Vec<u64>>>,
    ) -> Self {
        Receipts { number, outboxes: Some(outboxes), answers }
    }

    /// Waits until the reachable nodes, and at least a majority, have queued the messages for their subscribers.
    pub async fn wait(self) {
        self.counts(0).await;
    }

    /// Waits as `wait` does, and returns the receivers of each message.
    pub(super) async fn counts(self, messages: usize) -> Vec<u64> {
        let mut counts = vec![0_u64; messages];
        for answer in self.answers {
            // A peer that is late or has failed adds no receivers.
            let remote = answer.await.unwrap_or_default();
            counts.iter_mut().zip(remote).for_each(|(sum, count)| *sum = sum.saturating_add(count));
        }
        // An outbox drops the batch in the end, which bounds the wait.
        while self.outboxes.as_deref().is_some_and(|all| !may_skip_the_rest(all, self.number)) {
            sleep(RETRY_PAUSE).await;
        }
        counts
    }
}

/// Whether each node that lacks a batch will learn of it before it publishes: its lease has ended, so it asks a
/// majority, and a majority has the batch.
fn may_skip_the_rest(outboxes: &[Arc<Outbox>], number: u64) -> bool {
    let Some(lacking) = outboxes.iter().find(|outbox| !outbox.is_done(number)) else { return true };
    let (done, skipped): (Vec<_>, Vec<_>) =
        outboxes.iter().partition(|outbox| outbox.is_done(number));
    let holders = Vec::from_iter(done.iter().map(|outbox| outbox.peer));
    let is_known = lacking.link.inbox.is_majority_with(&holders);
    lacking.link.stop.is_cancelled() || is_known && !skipped.iter().any(|outbox| outbox.has_lease())
}
