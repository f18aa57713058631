//! Holds requests at a starting node until it knows the cluster's level and users.

use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, GroupId, Level, Reason};

use super::Inner;
use crate::admission::Permit;
use crate::request::{Operation, Request};
use crate::routing::local_group::LocalGroup;
use crate::routing::status::out_of_reach_error;

/// How often a request at a starting node checks what has no change notification.
const START_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl<G: LocalGroup> Inner<G> {
    /// Waits for the level that a stamped operation needs. Fails if the cluster is known to lack it.
    pub(super) async fn check_level(&self, request: &mut Request) -> Result<(), Error> {
        let (router, deadline) = (&self.dispatcher.router, request.deadline);
        if let Some(id) = request.request_id.as_mut().filter(|id| id.fingerprint.is_some()) {
            self.wait_for_level(Level::CALLER_IDS, deadline).await?;
            id.fingerprint.take_if(|_| !router.table().level.has_caller_ids());
        }
        let operation = &mut request.operation;
        if operation.has_marks() {
            self.wait_for_level(Level::KEPT_KEYS, deadline).await?;
            if !router.table().level.has_kept_keys() {
                operation.unmark();
            }
        }
        if let Operation::Multi(multi) = operation
            && multi.is_all_or_nothing()
        {
            self.wait_for_level(Level::UNDONE_BATCHES, deadline).await?;
            if !router.table().level.has_undone_batches() {
                multi.forgo_undo();
            }
        }
        let needed = operation.level();
        self.wait_for_level(needed, deadline).await?;
        router.table().level.allows(needed)
    }

    /// Waits until the table has the level, or the cluster is known to lack it.
    pub(crate) async fn wait_for_level(
        &self,
        needed: Level,
        deadline: Instant,
    ) -> Result<(), Error> {
        let router = &self.dispatcher.router;
        loop {
            let seen = router.seen();
            if router.table().level >= needed || self.level() < needed {
                return Ok(());
            }
            if now() >= deadline {
                return Err(Reason::NotReady.into());
            }
            router.changed(None, None, seen, deadline.min(now() + START_POLL_INTERVAL)).await;
        }
    }

    /// Holds a request until the routing table reaches the floor.
    pub(crate) async fn wait_for_floor(&self, deadline: Instant) -> Result<(), Error> {
        self.dispatcher
            .router
            .wait_for_table(&RoutingTable::reaches_floor, deadline)
            .await
            .map(drop)
    }

    /// Holds a call that needs the floor and the cluster's users. Calls for nodes, migrations and recovery need only the
    /// users.
    pub(crate) async fn wait_until_serving(&self, deadline: Instant) -> Result<(), Error> {
        let arrived = now();
        self.wait_for_floor(deadline).await?;
        self.confirm_users(arrived, deadline).await
    }

    /// Holds a request until this node has caught up with the cluster's users, and refuses it if they differ from those
    /// that it was checked against.
    pub(crate) async fn confirm_users(
        &self,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<(), Error> {
        while !self.users.is_confirmed() {
            let (shards, group) =
                (self.dispatcher.router.table().shards.len(), GroupId::CONTROLLER);
            let mut out_of_reach = self.dispatcher.status.out_of_reach();
            out_of_reach.remove(&group);
            if shards > 0 && out_of_reach.len() >= shards {
                return Err(out_of_reach_error(group));
            }
            if now() >= deadline {
                return Err(if shards == 0 {
                    Reason::NotReady
                } else {
                    Reason::NoLeader { group }
                }
                .into());
            }
            let until = deadline.min(now() + START_POLL_INTERVAL);
            let _ = tokio::time::timeout_at(until, self.users.wait_confirmed()).await;
        }
        self.users.check_arrival(arrived)
    }

    /// Admits a command that goes to no shard.
    pub(super) async fn admit_keyless(
        &self,
        bytes: Option<usize>,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<Permit<'_>, Error> {
        let permit = match bytes {
            Some(bytes) => self.admission.admit_arrived(1, bytes, arrived)?,
            None => self.admission.admit_unlimited()?,
        };
        self.wait_for_floor(deadline).await?;
        self.confirm_users(arrived, deadline).await.map(|()| permit)
    }
}
