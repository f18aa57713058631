//! Raises the level of the data directories, and then the cluster's (docs/adr/0018-levels.md). `shard_reconciler` raises
//! the groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{self, FrameKind, PeerRefusal, UNKNOWN_KIND};
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Founder, SetClusterLevel};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, GroupId, Level, NodeId, Outcome, Reason};
use raftcache_service::NodeLevels;
use tokio::time::{sleep, timeout_at};

use crate::formation::join_state::JoinState;
use crate::handle::Controller;
use crate::messages::{LevelAnswer, LevelRequest, decode, encode};
use crate::propose::{NO_OP, epoch_of};
use crate::timing::{ATTEMPT_TIMEOUT, RETRY_PAUSE};

/// How long a new cluster waits for a founder's level. It then forms at level 1.
const FOUNDERS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a node that is newer than its cluster asks the others for their levels.
const WATCH_EVERY: Duration = Duration::from_secs(2);

/// The highest level of each node, or why it is not known.
type Builds = BTreeMap<NodeId, Result<Level, String>>;

fn waits(detail: String) -> Error {
    Reason::UpgradeWaits { detail }.into()
}

/// The lowest level of all builds; the error names a node that did not answer.
fn lowest(builds: &Builds) -> Result<Level, String> {
    let levels: Result<Vec<Level>, String> = builds.values().cloned().collect();
    Ok(levels?.into_iter().min().unwrap_or_default())
}

impl Controller {
    /// Raises the cluster to the highest level of this build. Returns when every shard has reached it, or after half
    /// of the time that the raise left before `deadline`; the table shows which. Safe to repeat, at any node. The
    /// settings in `defaults` change in the same entry. `None` says that they are unknown, so the raise must wait.
    ///
    /// # Errors
    /// `InvalidArgument` if a node has an older build, `UpgradeWaits` if a node does not answer or slots move: nothing
    /// was changed. An `Unknown` error if data directories may have been raised.
    pub async fn finish_upgrade(
        &self,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        self.raise_cluster(self.inner.settings.level_max, defaults, deadline).await
    }

    /// Raises the cluster to `level`. Waits and fails as `finish_upgrade` does.
    pub(crate) async fn raise_cluster(
        &self,
        level: Level,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        // A no-op gives a current table, and shows that the controller has a quorum before any directory is raised.
        let read = self.propose_for_table(NO_OP, deadline).await;
        let table =
            read.map_err(|error| waits(format!("the controller does not answer ({error})")))?;
        if table.level < level {
            let set = SetClusterLevel::new(level, table.stores());
            self.check_builds(&set, deadline).await?;
            set.check(&table).map_err(waits)?;
            let unknown = || waits("a node has not reported its settings; try again".to_owned());
            let set = SetClusterLevel { defaults: defaults.ok_or_else(unknown)?, ..set };
            self.set_level(set, deadline).await.map_err(|error| match error.outcome() {
                Outcome::Unknown => error,
                Outcome::Rejected => Reason::Lost { detail: error.to_string() }.into(),
            })?;
        }
        let mut tables = self.table();
        let until = now() + deadline.saturating_duration_since(now()) / 2;
        // A shard without a quorum is raised when it has one again.
        drop(
            timeout_at(until, tables.wait_for(|table| table.shards_below_level().next().is_none()))
                .await,
        );
        Ok(Arc::clone(&tables.borrow()))
    }

    async fn check_builds(&self, set: &SetClusterLevel, deadline: Instant) -> Result<(), Error> {
        let builds = self.ask_levels(&set.stores, Level::ONE, deadline).await;
        let older =
            builds.iter().filter(|(_, build)| build.as_ref().is_ok_and(|max| *max < set.level));
        let older: Vec<String> = older.map(|(node, _)| node.0.to_string()).collect();
        if !older.is_empty() {
            let problem = format!(
                "the build of node {} does not have {}: upgrade it first",
                older.join(", "),
                set.level
            );
            return Err(Reason::InvalidArgument { field: "nodes", problem }.into());
        }
        lowest(&builds)
            .map(drop)
            .map_err(|why| waits(format!("{why}; start the node, or replace or remove it")))
    }

    async fn set_level(&self, set: SetClusterLevel, deadline: Instant) -> Result<(), Error> {
        // Persist everywhere, then log: a node that answered may have been rolled back since.
        let level = set.level;
        if lowest(&self.ask_levels(&set.stores, level, deadline).await).map_err(waits)? < level {
            return Err(waits("a node was rolled back meanwhile".to_owned()));
        }
        match self.propose(&ClusterCommand::SetLevel(set), deadline).await? {
            ClusterReply::Invalid { problem } => Err(waits(problem)),
            reply => {
                self.wait_for_table(epoch_of(reply)?, deadline).await?;
                tracing::info!(level = level.0, "the cluster's level is raised");
                Ok(())
            }
        }
    }

    /// Raises the founders' directories to the highest level that all their builds have, and returns that level.
    pub(crate) async fn raise_founders(&self, founders: &[Founder]) -> Level {
        let stores = founders.iter().map(|founder| (founder.node, founder.store_id)).collect();
        let deadline = now() + FOUNDERS_TIMEOUT;
        while now() < deadline {
            if let Ok(level) = lowest(&self.ask_levels(&stores, Level::ONE, deadline).await)
                && lowest(&self.ask_levels(&stores, level, deadline).await)
                    .is_ok_and(|max| max >= level)
            {
                return level;
            }
            sleep(RETRY_PAUSE).await;
        }
        Level::ONE
    }

    /// Asks each node for its highest level. Every node that has `raise_to` first raises its directory to it.
    async fn ask_levels(
        &self,
        stores: &BTreeMap<NodeId, u128>,
        raise_to: Level,
        deadline: Instant,
    ) -> Builds {
        let until = deadline.min(now() + ATTEMPT_TIMEOUT);
        let asked = stores.iter().map(async |(node, store_id)| {
            (
                *node,
                self.ask_level(*node, LevelRequest { store_id: *store_id, raise_to }, until).await,
            )
        });
        join_all(asked).await.into_iter().collect()
    }

    async fn ask_level(
        &self,
        node: NodeId,
        request: LevelRequest,
        until: Instant,
    ) -> Result<Level, String> {
        let answer = if node == self.node() {
            self.on_level(request).await
        } else {
            let transport = &self.inner.transport;
            match transport
                .call(node, GroupId::CONTROLLER, FrameKind::Level, encode(&request), until)
                .await
            {
                Ok(answer) => decode(&answer, "level answer"),
                Err(transport::Error::Refused { detail, .. })
                    if detail.starts_with(UNKNOWN_KIND) =>
                {
                    return Ok(Level::ONE);
                }
                Err(error) => return Err(error.to_string()),
            }
        };
        answer.map(|answer| answer.level_max).map_err(|refusal| format!("{node}: {refusal}"))
    }

    pub(crate) async fn on_level(&self, request: LevelRequest) -> Result<LevelAnswer, PeerRefusal> {
        let settings = &self.inner.settings;
        if request.store_id != settings.info.store_id {
            return Err(PeerRefusal(
                "it has another data directory than the cluster knows".to_owned(),
            ));
        }
        if request.raise_to <= settings.level_max {
            // Persist, then reply: the sender relies on no older build starting here again.
            self.raise_directory(request.raise_to).await.map_err(PeerRefusal)?;
        }
        Ok(LevelAnswer { level_max: settings.level_max })
    }

    pub(crate) async fn raise_directory(&self, level: Level) -> Result<(), String> {
        let raised = Arc::clone(&self.inner.settings.directory).raise(level).await;
        raised.map_err(|error| format!("cannot raise the data directory to {level}: {error}"))
    }

    /// Finds out whether the upgrade could finish, for as long as this build is above the cluster's level.
    pub(crate) async fn watch_builds(&self) {
        let level_max = self.inner.settings.level_max;
        loop {
            sleep(WATCH_EVERY).await;
            let table = Arc::clone(&self.inner.table.borrow());
            if table.level >= level_max {
                return;
            }
            let builds =
                self.ask_levels(&table.stores(), Level::ONE, now() + ATTEMPT_TIMEOUT).await;
            let all_upgraded = lowest(&builds).is_ok_and(|level| level >= level_max);
            self.inner.all_upgraded.store(all_upgraded, Ordering::Relaxed);
        }
    }

    /// The highest level that the cluster may have; `None` once the table shows this incarnation.
    pub fn possible_level(&self) -> Option<Level> {
        let (settings, table) = (&self.inner.settings, Arc::clone(&self.inner.table.borrow()));
        match *self.inner.join_state.borrow() {
            JoinState::Registered { epoch } if table.epoch >= epoch => None,
            _ if table.cluster_id == 0 => Some(settings.level_max),
            _ => Some(settings.directory.level()),
        }
    }

    /// The levels of this node's build, its data directory and its cluster.
    pub fn levels(&self) -> NodeLevels {
        let (settings, level) = (&self.inner.settings, self.inner.table.borrow().level);
        NodeLevels {
            level,
            level_max: settings.level_max,
            directory_level: settings.directory.level(),
            named: settings.cluster.choices(),
            upgrade_pending: level < settings.level_max
                && self.inner.all_upgraded.load(Ordering::Relaxed),
        }
    }
}
