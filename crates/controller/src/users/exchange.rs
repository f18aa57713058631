//! Exchanges users with peers. It needs no quorum: a node only ever holds users that the controller committed.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::cluster::stored_users::StoredUsers;
use raftcache_core::types::NodeId;
use tokio::time::{sleep, timeout, timeout_at};

use crate::formation::join_state::JoinState;
use crate::handle::Controller;
use crate::messages::{UsersMessage, decode, encode};
use crate::timing::{HELLO_TIMEOUT, POLL_INTERVAL};

impl Controller {
    /// Confirms the users once this node is registered, or has those of a confirmed peer. Only registered nodes run
    /// shards, so a node that can reach a shard can also be confirmed.
    pub(crate) async fn confirm_users(&self) {
        let users = &self.inner.settings.users;
        let ask_peers = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let has_table = self.inner.table.borrow().cluster_id != 0;
                if has_table && self.exchange_users(self.known_peers(), now() + HELLO_TIMEOUT).await
                {
                    return;
                }
            }
        };
        if users.is_confirmed() {
            return;
        }
        tokio::select! {
            biased;
            () = self.wait_registered() => {}
            () = ask_peers => {}
        }
        // First, because the cluster may have imported and since changed a password of this node's settings.
        match users.drop_imported(&users.newest().imported).await {
            Ok(()) => users.confirm(),
            Err(error) => {
                self.fail(format!("cannot compare the auth settings with the cluster's: {error}"))
            }
        }
    }

    /// Waits for a table that shows this incarnation, and so every change before its start.
    pub(crate) async fn wait_registered(&self) {
        let (mut join_state, mut tables) = (self.join_state(), self.table());
        let registered =
            join_state.wait_for(JoinState::is_registered).await.map(|state| state.clone());
        let Ok(JoinState::Registered { epoch }) = registered else {
            unreachable!("this holds the sender")
        };
        assert!(
            tables.wait_for(|table| table.epoch >= epoch).await.is_ok(),
            "this holds the sender"
        );
    }

    /// Gives this node and its connected peers a moment to install and save a committed change. Those that take longer
    /// get it with the routing table.
    pub(crate) async fn spread_users(&self, deadline: Instant) {
        let until = now() + HELLO_TIMEOUT.min(deadline.saturating_duration_since(now()) / 2);
        let peers = self.known_peers().into_iter().filter(|peer| self.is_connected(*peer));
        self.exchange_users(peers.collect(), until).await;
        // The task that saves logs its failures.
        let _ = timeout_at(until, self.inner.settings.users.wait_saved()).await;
    }

    /// Sends this node's users and takes newer ones. Returns true if a confirmed peer answered.
    pub(crate) async fn exchange_users(&self, peers: Vec<NodeId>, until: Instant) -> bool {
        let request = self.users_message();
        let calls = peers.into_iter().map(|peer| self.exchange_with(peer, request.clone(), until));
        join_all(calls).await.contains(&true)
    }

    async fn exchange_with(&self, peer: NodeId, request: Bytes, until: Instant) -> bool {
        let answer = match self.call_peer(peer, FrameKind::Users, request, until).await {
            Ok(answer) => self.take_users(&answer).map_err(|refusal| refusal.to_string()),
            Err(error) => Err(error.to_string()),
        };
        answer.inspect_err(|error| tracing::debug!(%peer, error, "no users")).unwrap_or(false)
    }

    pub(crate) async fn on_users(&self, request: &[u8]) -> Result<Bytes, PeerRefusal> {
        self.take_users(request)?;
        // Persist, then reply. A node whose disk fails still answers: the sender may need its users.
        let _ = timeout(HELLO_TIMEOUT / 2, self.inner.settings.users.wait_saved()).await;
        Ok(self.users_message())
    }

    fn users_message(&self) -> Bytes {
        let users = &self.inner.settings.users;
        // Read first, so that it holds for the users that are read next.
        let is_confirmed = users.is_confirmed();
        encode(&UsersMessage {
            cluster_id: self.cluster_id(),
            is_confirmed,
            users: users.newest().encode(),
        })
    }

    /// Returns whether the sender is confirmed.
    fn take_users(&self, message: &[u8]) -> Result<bool, PeerRefusal> {
        let UsersMessage { cluster_id, is_confirmed, users } = decode(message, "users")?;
        if cluster_id == 0 || cluster_id != self.cluster_id() {
            return Err(PeerRefusal("users: not of this cluster".to_owned()));
        }
        let users = StoredUsers::decode(&users).map_err(|error| PeerRefusal(error.to_string()))?;
        self.inner.settings.users.offer(&Arc::new(users));
        Ok(is_confirmed)
    }
}
