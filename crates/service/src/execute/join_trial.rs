//! For measurement only, and off unless `PATH_TRIAL` has `join`: joins the `GET`s or `SET`s of one turn into a pipeline.

use std::sync::{Arc, LazyLock};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::runtime::task::spawn;
use raftcache_core::types::{Command, Error, Query, Reason, ShardOp, TransactionStep, Write};
use tokio::sync::oneshot;

use super::Inner;
use crate::{LocalGroup, Multi, Operation, Request, Response};

type Joined = (Vec<TransactionStep>, Vec<oneshot::Sender<Result<Response, Error>>>);

static IS_ON: LazyLock<bool> =
    LazyLock::new(|| std::env::var("PATH_TRIAL").is_ok_and(|it| it.contains("join")));
/// By shard.
static OPEN: [Mutex<Joined>; 8] = [const { Mutex::new((Vec::new(), Vec::new())) }; 8];

pub(super) fn takes(request: &Request) -> bool {
    *IS_ON
        && matches!(
            request.operation,
            Operation::Shard(
                ShardOp::Read { query: Query::Get(_), .. }
                    | ShardOp::Write(Write { command: Command::Set(_), .. })
            )
        )
}

pub(super) fn join<G: LocalGroup>(
    inner: &Arc<Inner<G>>,
    mut request: Request,
) -> BoxFuture<'static, Result<Response, Error>> {
    let step = match std::mem::replace(&mut request.operation, Operation::KillScripts) {
        Operation::Shard(ShardOp::Read { query, .. }) => TransactionStep::Read(query),
        Operation::Shard(ShardOp::Write(write)) => TransactionStep::Write(write.command),
        _ => unreachable!("see `takes`"),
    };
    let slot = step.key().map(|key| raftcache_core::types::slot::slot_of(key));
    let at = slot.and_then(|slot| inner.shards.router.table().owner(slot)).unwrap_or_default().0
        as usize
        % OPEN.len();
    let ((sender, answer), mut open) = (oneshot::channel(), OPEN[at].lock());
    if open.0.is_empty() {
        *open = (Vec::with_capacity(16), Vec::with_capacity(16));
        let inner = Arc::clone(inner);
        spawn("join", async move {
            let (steps, senders) = std::mem::take(&mut *OPEN[at].lock());
            request.operation = Operation::Multi(Multi { steps, ..Multi::default() });
            if let Ok(Response::Multi(results)) = Box::pin(inner.execute(request)).await {
                for (sender, result) in senders.into_iter().zip(results) {
                    drop(sender.send(result.map(Response::Shard)));
                }
            }
        });
    }
    open.0.push(step);
    open.1.push(sender);
    Box::pin(async { answer.await.unwrap_or_else(|_| Err(Reason::DeadlineAfterPropose.into())) })
}
