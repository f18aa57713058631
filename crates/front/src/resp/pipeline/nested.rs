//! Runs a server command as a part of a transaction or a script (docs/adr/0013-scripts.md). It takes the
//! usual path, in a pipeline of its own whose output is collected.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::caller::delivery::Delivery;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::types::{Consistency, RespValue};
use tokio_util::sync::CancellationToken;

use super::Pipeline;
use super::reply_sink::ReplySink;
use crate::resp::action::Action;
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::resp::{dispatch, server};
use crate::socket::activity::Activity;

/// The output of nested commands.
#[derive(Default)]
pub(super) struct NestedOutput {
    /// One for each command, but a change of subscriptions has one for each name.
    pub(super) replies: Vec<RespValue>,
    /// Messages for the connection's subscriptions.
    pub(super) pushes: Vec<Bytes>,
    /// The memory of all that `put` and `put_push` have added.
    pub(super) bytes: usize,
}

/// Runs a command that has passed its checks, and is counted. The future is boxed, because that of `EXEC` contains it.
pub(super) fn run<'a>(
    resp: &'a Resp,
    session: &'a mut Session,
    activity: Option<&'a Activity>,
    (row, args): (&'static Row, Vec<Bytes>),
    output: &'a mut NestedOutput,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let outer = std::mem::replace(&mut session.command, row.name);
        let yields = std::mem::take(&mut session.yields);
        let action = match row.run {
            Run::Server(command) => server::run(resp, session, (row, command), args),
            _ => match row.plan(&args, &dispatch::context(resp, session, true)) {
                Ok(plan) => Action::Plan(plan, Consistency::Linearizable),
                Err(error) => Action::Reply(error),
            },
        };
        let mut pipeline = Pipeline::new(resp, session, output, activity, Duration::ZERO);
        Box::pin(pipeline.perform(action, &mut VecDeque::new())).await;
        Box::pin(pipeline.flush()).await;
        pipeline.session.command = outer;
        pipeline.session.yields |= yields;
    })
}

fn memory_bytes(value: &RespValue) -> usize {
    let heap_bytes = match value {
        RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => {
            items.iter().map(memory_bytes).sum()
        }
        RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
            pairs.iter().map(|(key, value)| memory_bytes(key) + memory_bytes(value)).sum()
        }
        RespValue::Bulk(text) | RespValue::Status(text) | RespValue::Verbatim(_, text) => {
            text.len()
        }
        RespValue::Error(text) => text.len(),
        // Only data commands return `Flat` and `ByProtocol`.
        _ => 0,
    };
    size_of::<RespValue>() + heap_bytes
}

/// No client reads this output, so a command never waits for it to drain. Its owner bounds and charges it.
impl ReplySink for NestedOutput {
    fn len(&self) -> usize {
        0
    }

    fn put(&mut self, value: RespValue, _: Protocol) {
        self.bytes += memory_bytes(&value);
        self.replies.push(value);
    }

    fn put_push(&mut self, body: Bytes, _: Protocol) {
        self.bytes += body.len();
        self.pushes.push(body);
    }

    fn charge(&self) {}

    async fn write_during<F: Future + Send>(&mut self, work: F) -> F::Output
    where
        F::Output: Send,
    {
        work.await
    }

    async fn closed(&mut self) {
        std::future::pending().await
    }

    fn confirm_unless_reset(&mut self, delivery: Delivery) {
        delivery.confirm();
    }

    async fn drain_to(&mut self, _: usize, _: &CancellationToken) -> bool {
        true
    }
}
