//! Loads, reads and flushes the scripts that the controller stores, from any node.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::machine::{ClusterCommand, LoadScript};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::{Error, NodeId, Reason, RoutingEpoch};
use raftcache_raft::apply::cluster_machine::ClusterStateMachine;
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_service::{ControllerContents, ScriptLookup};
use tokio::time::timeout_at;

use crate::handle::{Controller, internal};
use crate::messages::{ScriptAnswer, decode, encode};
use crate::propose::{not_leader, rejected_read};

impl Controller {
    /// Stores a script. Returns the routing epoch at which it was stored.
    ///
    /// # Errors
    /// Fails as `propose` does.
    pub async fn load_script(
        &self,
        load: LoadScript,
        deadline: Instant,
    ) -> Result<RoutingEpoch, Error> {
        self.propose_for_epoch(ClusterCommand::LoadScript(load), deadline).await
    }

    /// On the leader: the routing epoch at which a majority confirms that `load` needs no log entry. With `None`, the
    /// caller proposes it, and so learns of any failure.
    pub(crate) async fn confirm_load(
        &self,
        replica: &ControllerGroup,
        load: &LoadScript,
        until: Instant,
    ) -> Option<RoutingEpoch> {
        let sha = ScriptSha::of(&load.text);
        let stored_at = |machine: &ClusterStateMachine| {
            machine.has_loaded(&sha, load).then(|| machine.table().epoch)
        };
        replica.with_machine(stored_at)?;
        // INV-1: another leader may have flushed the script.
        self.confirm_scripts(replica, until).await.ok()?;
        replica.with_machine(stored_at)
    }

    /// Drops all scripts, and waits until this node's table shows that.
    ///
    /// # Errors
    /// Fails as `propose` does.
    pub async fn flush_scripts(&self, deadline: Instant) -> Result<(), Error> {
        self.propose_for_table(ClusterCommand::FlushScripts, deadline).await?;
        Ok(())
    }

    /// Reads a script at the controller's leader, linearizably. Retries until `deadline`.
    ///
    /// # Errors
    /// `ReadFailed` if no leader answers in time; `Stopping`.
    pub async fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<ScriptLookup, Error> {
        let (leader, answer) = self.read_script(sha, deadline).await.map_err(|error| {
            if matches!(error.reason, Reason::DeadlineBeforePropose | Reason::DeadlineAfterPropose)
            {
                let detail = "the controller, which stores scripts, did not answer in time";
                return Error::from(Reason::ReadFailed { detail: detail.to_owned() });
            }
            error
        })?;
        let source = answer.text.map(ScriptSource::new);
        if source.as_ref().is_some_and(|source| source.sha != sha) {
            return Err(internal(format!("{leader} sent another script than {sha}")));
        }
        Ok(ScriptLookup { epoch: answer.epoch, source })
    }

    /// A table with every change that was acknowledged before this call. Unlike `current_table`, it logs nothing: the
    /// answer to any read of a script has the leader's epoch.
    ///
    /// # Errors
    /// Fails as `current_table` does.
    pub async fn read_table(&self, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        let read = self.read_script(ScriptSha([0; 20]), deadline).await;
        let (_, answer) = read.map_err(rejected_read)?;
        self.wait_for_table(answer.epoch, deadline).await.map_err(rejected_read)
    }

    /// The controller's leader, and its answer.
    async fn read_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<(NodeId, ScriptAnswer), Error> {
        let attempt = |node, until| self.read_script_at(node, sha, until);
        let answered = self.call_leader(attempt, deadline).await?;
        let answer = decode::<ScriptAnswer>(&answered.reply, "script answer");
        Ok((answered.leader, answer.map_err(|refusal| internal(refusal.to_string()))?))
    }

    /// See `Admin::controller_contents`.
    ///
    /// # Errors
    /// Unless `stale_ok`: this node does not lead the controller, or no majority confirms that.
    pub async fn contents(
        &self,
        stale_ok: bool,
        deadline: Instant,
    ) -> Result<ControllerContents, Error> {
        if stale_ok {
            let scripts = self
                .replica()
                .map(|replica| replica.with_machine(|machine| machine.script_texts()));
            return Ok(ControllerContents {
                table: Arc::clone(&self.inner.table.borrow()),
                scripts,
            });
        }
        let replica =
            self.replica().filter(|replica| replica.is_leader()).ok_or_else(|| not_leader(None))?;
        Box::pin(replica.confirm(deadline)).await?;
        replica.check_running()?;
        Ok(replica.with_machine(|machine| ControllerContents {
            table: machine.table(),
            scripts: Some(machine.script_texts()),
        }))
    }

    /// One attempt at `node`, which answers only if it leads the controller.
    async fn read_script_at(
        &self,
        node: NodeId,
        sha: ScriptSha,
        until: Instant,
    ) -> Result<Bytes, Error> {
        if node == self.node() {
            return self.read_script_here(sha, until).await;
        }
        self.forward(node, FrameKind::Script, Bytes::copy_from_slice(&sha.0), until).await
    }

    /// Reads a script from the local replica, once a majority has confirmed that it leads. Returns a `ScriptAnswer`.
    pub(crate) async fn read_script_here(
        &self,
        sha: ScriptSha,
        until: Instant,
    ) -> Result<Bytes, Error> {
        let replica = self.replica().ok_or_else(|| not_leader(None))?;
        if !replica.is_leader() {
            return Err(not_leader(replica.leader().map(|leader| leader.node)));
        }
        self.confirm_scripts(&replica, until).await?;
        let answer = replica.with_machine(|machine| ScriptAnswer {
            epoch: machine.table().epoch,
            text: machine.script(&sha).map(|source| source.text.clone()),
        });
        Ok(encode(&answer))
    }

    /// Waits until a majority has confirmed that the local replica leads, and has all acknowledged changes.
    async fn confirm_scripts(
        &self,
        replica: &ControllerGroup,
        until: Instant,
    ) -> Result<(), Error> {
        let permit = timeout_at(until, self.inner.script_reads.acquire()).await;
        let _permit = permit.ok().and_then(Result::ok).ok_or(Reason::DeadlineBeforePropose)?;
        Box::pin(replica.confirm(until)).await?;
        replica.check_running()
    }
}
