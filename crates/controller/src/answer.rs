//! Serves the controller's peer requests: hello, control, table, level, script, users.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::cluster::machine::ClusterCommand;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record::decode_command;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Error, NodeId, Outcome, Reason};
use tokio::time::timeout_at;

use crate::formation::hello::check_hello;
use crate::handle::Controller;
use crate::messages::{
    ControlAnswer, ControlRequest, Hello, TableAnswer, TableRequest, decode, encode,
};
use crate::timing::ATTEMPT_TIMEOUT;

/// Longest time that a peer's table request waits for a newer table.
const TABLE_WAIT_MAX: Duration = Duration::from_secs(5);

fn attempt_deadline(timeout_ms: u64) -> Instant {
    now() + ATTEMPT_TIMEOUT.min(Duration::from_millis(timeout_ms))
}

fn control_answer(result: Result<Bytes, Error>) -> ControlAnswer {
    match result {
        Ok(reply) => ControlAnswer::Reply(reply),
        Err(Error { reason: Reason::NotLeader { leader, .. }, .. }) => {
            ControlAnswer::NotLeader(leader)
        }
        Err(error) => ControlAnswer::Failed {
            unknown: error.outcome() == Outcome::Unknown,
            detail: error.to_string(),
        },
    }
}

impl Controller {
    /// Answers a peer's hello, control, table, level, script, credentials or users frame.
    ///
    /// # Errors
    /// The frame is malformed, of another kind, or of another cluster.
    pub fn handle(
        &self,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, PeerRefusal>> {
        Box::pin(async move {
            match kind {
                FrameKind::Hello => self.on_hello(&decode(&payload, "hello")?),
                FrameKind::Control => {
                    Ok(encode(&self.on_control(from, decode(&payload, "control")?).await))
                }
                FrameKind::Table => {
                    let request: TableRequest = decode(&payload, "table request")?;
                    self.saw_epoch(from, request.epoch);
                    Ok(self.on_table(request).await.encode())
                }
                FrameKind::Level => {
                    Ok(encode(&self.on_level(decode(&payload, "level request")?).await?))
                }
                FrameKind::Script => {
                    let request: ControlRequest = decode(&payload, "script request")?;
                    let sha = ScriptSha(decode(&request.command, "name of a script")?);
                    let read =
                        self.read_script_here(sha, attempt_deadline(request.timeout_ms)).await;
                    Ok(encode(&control_answer(read)))
                }
                FrameKind::FollowSecret => {
                    let request: ControlRequest = decode(&payload, "credentials request")?;
                    let epoch = decode(&request.command, "epoch of a role")?;
                    Ok(encode(&control_answer(self.read_secret_here(epoch))))
                }
                FrameKind::Users => self.on_users(&payload).await,
                kind => Err(PeerRefusal(format!("{kind:?} is not for the controller"))),
            }
        })
    }

    fn on_hello(&self, hello: &Hello) -> Result<Bytes, PeerRefusal> {
        check_hello(hello)?;
        if let Some(theirs) = self.foreign_cluster(hello) {
            // The sender learns this node's cluster id. Its hello is otherwise ignored.
            self.warn_foreign(hello, theirs);
            return Ok(encode(&self.hello()));
        }
        self.inner.formation.lock().on_hello(hello);
        // Persist, then reply: the sender may rely on this node to remember the founders.
        self.adopt(false);
        self.inner.hello_received.notify_one();
        self.learn(hello);
        Ok(encode(&self.hello()))
    }

    async fn on_control(&self, from: NodeId, request: ControlRequest) -> ControlAnswer {
        let Some(replica) = self.replica() else { return ControlAnswer::NotLeader(None) };
        if !replica.is_leader() {
            return ControlAnswer::NotLeader(replica.leader().map(|leader| leader.node));
        }
        // Only the local node may force a new controller: the state in that command is trusted without a check.
        if matches!(decode_command(request.command.clone()), Ok(ClusterCommand::Recover(_))) {
            let detail = "only ordered on the node itself".to_owned();
            return ControlAnswer::Failed { unknown: false, detail };
        }
        let until = attempt_deadline(request.timeout_ms);
        control_answer(self.propose_from(from, &replica, request.command, until).await)
    }

    /// Long poll: returns a newer table as soon as there is one, or none when the wait ends.
    async fn on_table(&self, request: TableRequest) -> TableAnswer {
        let until = now() + TABLE_WAIT_MAX.min(Duration::from_millis(request.wait_ms));
        let mut tables = self.inner.table.subscribe();
        let newer = |table: &Arc<RoutingTable>| table.epoch > request.epoch;
        let wait = async { tables.wait_for(newer).await.map(|table| RoutingTable::clone(&table)) };
        tokio::select! {
            biased;
            () = self.inner.cancel.cancelled() => TableAnswer { newer: None },
            found = timeout_at(until, wait) => {
                let mut newer = found.ok().and_then(Result::ok);
                if let Some(table) = newer.as_mut().filter(|it| it.had_libraries_at(request.epoch)) {
                    table.libraries = Arc::new(table.libraries.placeholder());
                }
                TableAnswer { newer }
            }
        }
    }
}
