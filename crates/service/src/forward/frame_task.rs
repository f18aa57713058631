//! Spreads forwarded frames over the runtime's workers. One task reads all frames of a peer, Raft's too.
//!
//! Frames may overtake each other here. Their operations are concurrent: a caller awaits one answer before it forwards
//! what must follow.
//!
//! Neither the gain nor the size from which a frame gets its own task is measured: that needs more than two cores.

use std::panic::resume_unwind;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::task::spawn;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// A shorter frame has a few operations, which are not worth waking another worker.
const OWN_TASK_BYTES_MIN: usize = 512;

/// Gives the handler of a long frame its own task if there are several workers. Either way, dropping the result stops
/// the handler, and its panic reaches the connection, which reports an unknown outcome (INV-5).
pub(crate) fn spread<T: Send + 'static>(
    frame_bytes: usize,
    handler: BoxFuture<'static, T>,
) -> BoxFuture<'static, T> {
    if frame_bytes < OWN_TASK_BYTES_MIN || Handle::current().metrics().num_workers() == 1 {
        return handler;
    }
    let task = AbortOnDropHandle::new(spawn("forwarded frame", handler));
    Box::pin(async move {
        match task.await {
            Ok(Some(answer)) => answer,
            Ok(None) => resume_unwind(Box::new("the task of a forwarded frame panicked")),
            // The runtime is shutting down, and drops the connection next.
            Err(_cancelled) => std::future::pending().await,
        }
    })
}

#[cfg(test)]
mod tests {
    use std::panic::AssertUnwindSafe;

    use futures_util::FutureExt;

    use super::*;

    async fn has_own_task(frame_bytes: usize) -> bool {
        spread(frame_bytes, Box::pin(async { tokio::task::try_id() })).await
            != tokio::task::try_id()
    }

    #[tokio::test]
    async fn one_worker_serves_every_frame_in_place() {
        assert!(!has_own_task(OWN_TASK_BYTES_MIN).await);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_task_of_a_long_frame_ends_with_its_connection_and_passes_a_panic_on() {
        assert!(
            has_own_task(OWN_TASK_BYTES_MIN).await && !has_own_task(OWN_TASK_BYTES_MIN - 1).await
        );
        let (mut sender, receiver) = tokio::sync::oneshot::channel::<()>();
        drop(spread(OWN_TASK_BYTES_MIN, Box::pin(receiver)));
        sender.closed().await;
        let failing = spread::<()>(OWN_TASK_BYTES_MIN, Box::pin(async { panic!("injected") }));
        assert!(AssertUnwindSafe(failing).catch_unwind().await.is_err());
    }
}
