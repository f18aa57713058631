//! The end of a connection. `clients/departure.rs` decides when a node sends its clients away.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::command_table;
use raftcache_core::types::RespValue;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::RespConnection;
use crate::resp::clients::departure::ServicePermit;
use crate::resp::shared::RespPortKind;

/// How long a refused connection is still read: its client may never stop sending.
const REFUSED_LINGER: Duration = Duration::from_secs(1);
/// How long a closed connection keeps its permit while the node hears no peer.
const LINK_WAIT_MAX: Duration = Duration::from_secs(600);

/// Why a connection ends.
pub(super) enum Exit {
    /// All replies are sent.
    Done,
    /// A protocol error or an exceeded limit, with the error reply.
    Refused(String),
    /// The node is stopping, or sends its Sentinel clients to another node.
    Stopped,
    /// `CLIENT KILL`: no more replies are sent, unless a pop's is among them.
    Killed,
}

impl RespConnection {
    /// Serves the client until `permit` ends the connection, at the latest.
    pub(in crate::resp) fn serve_with(mut self, permit: ServicePermit) -> BoxFuture<'static, ()> {
        self.service_permit = Some(permit);
        self.serve()
    }

    /// A close without a link reaches the client only with the kernel's next retransmission, or never. Until then a pool would
    /// hand out the dead connection, and a blocked worker would wait on it.
    #[cold]
    pub(super) fn reset_when_link_returns(self) -> BoxFuture<'static, ()> {
        let (resp, _, wire, activity) = self.into_parts();
        activity.set_protected(false);
        let mut socket = wire.into_socket();
        Box::pin(async move {
            let client_heard = async {
                socket.shutdown().await?;
                socket.read_u8().await
            };
            tokio::select! {
                biased;
                // With a byte, the end or an error, nothing is left to repeat.
                _ = tokio::time::timeout(LINK_WAIT_MAX, client_heard) => {}
                () = resp.cancel.cancelled() => {}
                () = resp.metrics.interruptions.wait_for_peer() => socket.reset(),
            }
        })
    }

    /// Why the server closes the connection.
    pub(super) fn exit_reason(&self) -> Exit {
        let is_draining = self.session.registration.client.inspect(|state| state.is_draining);
        let is_stopping = self.resp.sentinel.port.departure.stopping.is_cancelled();
        if self.resp.cancel.is_cancelled() || is_draining && is_stopping {
            Exit::Stopped
        } else if is_draining {
            // A client that missed the reply to an applied write would send it again.
            Exit::Done
        } else {
            Exit::Killed
        }
    }

    /// Sends the last replies, and closes the socket.
    pub(super) async fn close(&mut self, exit: Exit) {
        let limits = &self.resp.front.limits;
        let timeout = match exit {
            Exit::Refused(text) => {
                self.wire.output.put(RespValue::error(text), self.session.protocol);
                Some(REFUSED_LINGER)
            }
            // Replies may be in transit, and further input must not reset the connection.
            Exit::Done => self.busy.then_some(limits.clients.stall_timeout),
            Exit::Stopped => Some(limits.shutdown.quiet),
            Exit::Killed if self.session.has_unsent_pop => Some(REFUSED_LINGER),
            Exit::Killed => return,
        };
        // Closing fails if the client is gone.
        if self.wire.close().await.is_ok()
            && let Some(timeout) = timeout
        {
            // Release the budget of the sent replies before lingering.
            self.hold();
            self.wire.linger(timeout).await;
        }
    }

    /// Warns if the node has given up on a client that reads no replies. Its application sees only a reset.
    pub(super) fn report_failure(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::TimedOut && !self.wire.output.is_empty() {
            tracing::warn!(
                client = self.activity.client.address.get().map(tracing::field::display),
                unread_reply_bytes = self.wire.output.len(),
                buffered_command_bytes = self.wire.backlog_bytes(),
                "closed a Redis client that read no replies (clients.stall_timeout, resp.buffers_size_max)"
            );
        }
    }

    /// Whether the connection should end before this batch, so that its client asks for the master. After a close between
    /// commands, phpredis only connects to the same address again.
    #[inline]
    pub(super) fn writes_to_slow_replica(&self, requests: &[Parsed]) -> bool {
        self.resp.kind == RespPortKind::SentinelData
            && self.resp.sentinel.is_slow_replica(self.resp.node)
            && requests.iter().any(may_write)
    }

    /// Whether a batch with errors should end the connection without replies, so that its client repeats it at another
    /// node. Late reports alone are no reason: Raft must have lost a quorum too.
    #[cold]
    pub(super) fn should_fail_over(&self) -> bool {
        self.resp.kind == RespPortKind::SentinelData
            && self.resp.sentinel.port.view().is_cut_off
            && !self.resp.front.service.has_all_quorums()
    }
}

fn may_write(request: &Parsed) -> bool {
    let Parsed::Arguments(args) = request else { return false };
    matches!(command_table::resolve(args), Some(Ok(row)) if row.writes || row.runs_writing_script())
}
