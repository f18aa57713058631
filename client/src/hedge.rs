//! Hedged reads: a second attempt runs beside a slow first one (Dean and Barroso, "The Tail at Scale", 2013).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;

use super::ask::Answer;
use super::calls::{Client, Task};
use super::error::Failure;
use super::node::Node;
use super::router::{Choice, Router};
use crate::shared::clock::Instant;
use crate::shared::task;

type Attempt = BoxFuture<'static, Result<Answer, Failure>>;

/// One attempt at one node, and what the router learns from it.
async fn attempt(
    router: Arc<Router>,
    choice: Choice,
    task: Task,
    traceparent: Option<Arc<http::HeaderValue>>,
    until: Instant,
) -> Result<Answer, Failure> {
    router.counts.attempts.fetch_add(1, Ordering::Relaxed);
    match choice.node.call(task.ask, traceparent, task.is_large, until).await {
        Ok((answer, epoch)) => {
            router.saw_epoch(epoch);
            Ok(answer)
        }
        Err(failure) => {
            router.failed(task.slot, &choice, &failure);
            let message = format!("{}: {}", choice.node.address, failure.message);
            Err(Failure { message, ..failure })
        }
    }
}

/// Lets an attempt that lost to its hedge finish in the background.
///
/// Losing says nothing against the first node, because the hedge delay is far shorter than its time-out. But a hung
/// node must be noticed, or it stays the first choice and delays every read. So the attempt runs until its own
/// time-out, and the breaker records the result. At most `breaker_failures` such attempts run at once: more would add
/// nothing, and tasks must be bounded.
fn hear_out(node: &Arc<Node>, attempt: Attempt) {
    let Ok(place) = Arc::clone(&node.heard_out).try_acquire_owned() else { return };
    task::spawn("client abandoned attempt", async move {
        let _place = place;
        // The caller has its reply already; `attempt` updates the breaker.
        drop(attempt.await);
    });
}

impl Client {
    /// One attempt, `made` after the first, at two nodes if it may be hedged and the first is slow.
    ///
    /// The hedge goes to another node whose breaker is closed: it must not spend the single probe of a half-open
    /// breaker. Without such a node there is no hedge.
    pub(super) async fn hedged(
        &self,
        choice: &Choice,
        task: &Task,
        until: Instant,
        made: u32,
    ) -> Result<Answer, Failure> {
        let router = &self.inner.router;
        if made > 0 {
            router.counts.retries.fetch_add(1, Ordering::Relaxed);
        }
        let asked = |choice: &Choice| {
            attempt(
                Arc::clone(router),
                choice.clone(),
                task.clone(),
                self.traceparent.clone(),
                until,
            )
        };
        let Some(after) = self.inner.options.hedge_after.filter(|_| task.hedge && !task.is_large)
        else {
            return asked(choice).await;
        };
        let mut first: Attempt = Box::pin(asked(choice));
        tokio::select! { biased;
            result = &mut first => return result,
            () = tokio::time::sleep(after) => {}
        }
        let Some(other) = router.other(task.slot, task.any, choice) else {
            return first.await;
        };
        router.counts.hedges.fetch_add(1, Ordering::Relaxed);
        let mut second: Attempt = Box::pin(asked(&other));
        tokio::select! { biased;
            result = &mut first => match result {
                // The second is under way already; a pause and a third would be later.
                Err(failure) if failure.again() => second.await.map_err(|_| failure),
                result => {
                    hear_out(&other.node, second);
                    result
                }
            },
            result = &mut second => match result {
                Ok(answer) => {
                    hear_out(&choice.node, first);
                    Ok(answer)
                }
                Err(_) => first.await,
            },
        }
    }
}
