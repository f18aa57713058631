//! Changes the cluster's users from any node: reads them, applies the change here, and proposes a compare-and-set.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::auth::UserChange;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::acl::level_of_rules;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply};
use raftcache_core::cluster::stored_users::StoredUsers;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, Reason};
use tokio::time::{sleep, timeout, timeout_at};

use crate::handle::Controller;
use crate::propose::epoch_of;
use crate::timing::{REPORT_TIMEOUT, RETRY_PAUSE, WARN_EVERY};

/// How long a registered node waits for the founders to import their settings.
const IMPORT_WAIT: Duration = Duration::from_secs(30);
/// Why a node with `auth.required` does not run.
pub const NO_USERS: &str = "auth.required is set, but there are no users: set auth.password, auth.password_file or auth.acl_file";

impl Controller {
    /// Changes the users, and returns how many were set or removed.
    ///
    /// # Errors
    /// `InvalidArgument`, and those of `propose`. `Lost` if another change hides the outcome.
    pub async fn change_users(
        &self,
        change: &UserChange,
        deadline: Instant,
    ) -> Result<usize, Error> {
        self.update_users(Some(change), deadline).await
    }

    /// Also imports this node's pending settings, which would otherwise hide the change and later undo it.
    async fn update_users(
        &self,
        change: Option<&UserChange>,
        deadline: Instant,
    ) -> Result<usize, Error> {
        let in_progress = timeout_at(deadline, self.inner.user_change.lock()).await;
        let in_progress = in_progress.map_err(|_| Reason::DeadlineBeforePropose)?;
        let count = loop {
            let prepared = timeout_at(deadline, self.prepare_users(change, deadline)).await;
            let (next, count) = prepared.map_err(|_| Reason::DeadlineBeforePropose)??;
            let Some(next) = next else { break count };
            if self.propose_users(&next, deadline).await? {
                let dropped = self.inner.settings.users.drop_imported(&next.imported).await;
                dropped.map_err(|error| Reason::Lost { detail: error.to_string() })?;
                break count;
            }
        };
        drop(in_progress);
        self.spread_users(deadline).await;
        Ok(count)
    }

    /// Returns the users to propose, unless the controller has them, and the change's count.
    async fn prepare_users(
        &self,
        change: Option<&UserChange>,
        deadline: Instant,
    ) -> Result<(Option<StoredUsers>, usize), Error> {
        let known = &self.inner.settings.users;
        let table = self.current_table(deadline).await?;
        let newest = known.newest();
        known.drop_imported(&newest.imported).await?;
        let users = known.before_change(&newest, change);
        let mut next = StoredUsers { epoch: table.users.epoch, ..users };
        let count = match change {
            Some(change) => known.apply(change, &mut next).await?,
            None => 0,
        };
        next.check().map_err(|problem| Reason::InvalidArgument { field: "user", problem })?;
        next.records
            .values()
            .try_for_each(|user| table.level.allows(level_of_rules(&user.rules)))?;
        Ok(((next != *newest).then_some(next), count))
    }

    /// Returns false if another change came first, and this one was surely not applied.
    async fn propose_users(&self, next: &StoredUsers, deadline: Instant) -> Result<bool, Error> {
        let proposed =
            self.propose_to_leader(&ClusterCommand::SetUsers(next.clone()), deadline).await?;
        match proposed.reply {
            ClusterReply::AlreadyDecided { .. } if !proposed.repeated => Ok(false),
            ClusterReply::AlreadyDecided { epoch } => {
                if self.wait_for_table(epoch, deadline).await?.users.has_content_of(next) {
                    return Ok(true);
                }
                // Applying it a second time could undo the other change (INV-5).
                Err(Reason::Lost {
                    detail: "another change of users came at the same time".to_owned(),
                }
                .into())
            }
            reply => self.wait_for_table(epoch_of(reply)?, deadline).await.map(|_| true),
        }
    }

    /// Whether this node has settings to import, or users that a forced controller began without.
    fn has_users_for(&self, table: &RoutingTable) -> bool {
        let known = &self.inner.settings.users;
        let epoch = known.newest().epoch;
        let were_missed = table.users.epoch < epoch && epoch <= table.epoch;
        were_missed || !known.pending().is_empty()
    }

    /// Gives the controller the users that only this node has.
    pub(crate) async fn import_users(&self) {
        let known = &self.inner.settings.users;
        self.wait_registered().await;
        self.wait_for_floor().await;
        known.wait_confirmed().await;
        let (mut tables, mut users) = (self.table(), known.subscribe());
        let mut backoff = Backoff::new(RETRY_PAUSE, WARN_EVERY);
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            if !self.has_users_for(&table) {
                self.inner.has_imported.store(true, Ordering::Relaxed);
                tokio::select! {
                    biased;
                    _ = tables.changed() => {}
                    _ = users.changed() => {}
                }
            } else if let Err(error) = self.update_users(None, now() + REPORT_TIMEOUT).await {
                tracing::warn!(%error, "cannot import this node's users into the cluster; will retry");
                sleep(backoff.pause()).await;
            }
        }
    }

    /// For `auth.required`: refuses a cluster that turns out to have no users.
    pub async fn require_users(&self) {
        self.wait_for_first_users().await;
        if !self.inner.settings.users.has_any() {
            self.refuse(NO_USERS.to_owned());
        }
    }

    /// Tells the operator of a joining node which of its settings the cluster does not have.
    pub(crate) async fn warn_of_differing_settings(&self) {
        self.wait_for_first_users().await;
        // It fails only on a node that stops.
        let Ok(settings) = self.inner.settings.users.differing_settings().await else { return };
        for setting in settings {
            tracing::warn!(
                setting,
                "the setting differs from the cluster's, and a joining node imports no users"
            );
        }
    }

    /// Waits until this node is registered, and the cluster has users or has had the time to import some. It imports none
    /// below the floor.
    async fn wait_for_first_users(&self) {
        self.wait_registered().await;
        self.wait_for_floor().await;
        let mut users = self.inner.settings.users.subscribe();
        let any = users.wait_for(|saved| !saved.users.records.is_empty());
        // A cluster may have none.
        let _ = timeout(IMPORT_WAIT, any).await;
    }

    /// Why a registered node is not ready as far as users go.
    pub fn users_not_ready(&self) -> Option<&'static str> {
        let known = &self.inner.settings.users;
        if !known.is_confirmed() || (known.auth().has_users() && !known.has_any()) {
            return Some("the node waits for the cluster's users");
        }
        let imports = !self.inner.has_imported.load(Ordering::Relaxed) && known.has_any();
        imports.then_some("the cluster has not imported this node's users yet")
    }
}
