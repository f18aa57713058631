//! The frame of a forwarded `GetOrFill`. The leader does not learn that its caller has left, and may still give it the
//! fill token. This node then gives the token back, or the other callers would wait for a load that nobody runs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn;
use raftcache_base::transport::{self, FrameKind};
use raftcache_core::codec::forward::{Operations, Request, Response, Results};
use raftcache_core::types::{FillAnswer, GetOrFill, GroupId, NodeId, TokenAction};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::lanes::{Links, left_ms};
use super::payload::CounterGuard;

const RELEASE_TIME: Duration = Duration::from_secs(1);

pub(super) struct FillCall {
    pub(super) links: Arc<Links>,
    pub(super) to: NodeId,
    pub(super) group: GroupId,
    pub(super) request: Request,
    pub(super) deadline: Instant,
}

impl FillCall {
    /// Runs the call in a task, which holds `place` and ends by the deadline. `None` if the node stops.
    pub(super) async fn run(
        self,
        place: CounterGuard,
        stop: CancellationToken,
    ) -> Option<Result<Bytes, transport::Error>> {
        let (caller, answer) = oneshot::channel();
        let call = async move {
            let answer = self.send(&self.request, self.deadline).await;
            drop(place);
            if let Err(Ok(unread)) = caller.send(answer) {
                self.release(unread).await;
            }
        };
        drop(spawn("forwarded fill", stop.run_until_cancelled_owned(call)));
        answer.await.ok()
    }

    async fn send(&self, request: &Request, deadline: Instant) -> Result<Bytes, transport::Error> {
        let frame = request.encode();
        self.links.transport.call(self.to, self.group, FrameKind::Forward, frame, deadline).await
    }

    /// Gives back the token in this response, if it has one. If that fails, the token expires.
    async fn release(&self, response: Bytes) {
        let (Operations::GetOrFill(ask), Ok(Response { results: Results::Fill(answer), .. })) =
            (&self.request.operations, Response::decode(response))
        else {
            return;
        };
        let FillAnswer::Fill { token, .. } = *answer else { return };
        let release =
            GetOrFill { token: TokenAction::Release(token), ..GetOrFill::new(ask.key.clone()) };
        if release.level() > self.links.table.borrow().level {
            return;
        }
        let sent = now();
        let request = Request {
            batch: self.links.batches.fetch_add(1, Ordering::Relaxed),
            deadline_ms: left_ms(sent, sent + RELEASE_TIME),
            operations: Operations::GetOrFill(release),
            ..self.request.clone()
        };
        if let Err(error) = self.send(&request, sent + RELEASE_TIME).await {
            tracing::debug!(to = self.to.0, %error, "cannot give a fill token back");
        }
    }
}
