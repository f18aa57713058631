//! Raises the level of the data directories, and then the cluster's (docs/adr/0011-levels.md). `shard_reconciler` raises
//! the groups.
//!
//! An operator orders the raise to the highest level. A cluster below `Level::FLOOR` serves no client, so each node
//! raises it to the floor by itself.
//!
//! A node that answers with a lower level, or refuses the level frame, blocks that raise. A shard without a quorum
//! rises later than the table, so a write also needs the floor in its shard. Below the floor, a lost shard is not
//! restarted while moves are planned, because they could remove it before its keys are recovered.
//!
//! If a forced controller has forgotten an upgrade, a shard's leader raises the cluster to its group's level. The
//! cluster takes the new defaults as in a `finish` without `--keep`, except that the shards keep their policy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{self, FrameKind, PeerRefusal};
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
use crate::timing::{ATTEMPT_TIMEOUT, POLL_INTERVAL, REPORT_TIMEOUT, RETRY_PAUSE, WARN_EVERY};

/// How long a new cluster asks for its founders' levels before it logs the wait.
const FOUNDERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The raise to the floor leaves out a node that has been silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A shorter wait for the floor is not logged: the other nodes may start a moment later.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// How often a node that is newer than its cluster asks the others for their levels.
const WATCH_EVERY: Duration = Duration::from_secs(2);

/// The data directory of each node.
type Stores = BTreeMap<NodeId, u128>;
/// The highest level of each node, or why it is not known.
type Builds = BTreeMap<NodeId, Result<Level, transport::Error>>;

fn waits(detail: String) -> Error {
    Reason::UpgradeWaits { detail }.into()
}

/// The lowest level of all builds; the error names a node that did not answer.
fn lowest(builds: &Builds) -> Result<Level, String> {
    let levels: Result<Vec<&Level>, _> = builds.values().map(Result::as_ref).collect();
    let levels = levels.map_err(|error| error.to_string())?;
    Ok(levels.into_iter().min().copied().unwrap_or_default())
}

/// The node runs, but has another data directory, or a build that cannot answer.
fn is_refusal(build: &Result<Level, transport::Error>) -> bool {
    matches!(build, Err(transport::Error::Refused { .. }))
}

/// Names the nodes whose builds are known to lack `level`.
fn refuse_older(builds: &Builds, level: Level) -> Result<(), Error> {
    let older = builds.iter().filter(|(_, build)| build.as_ref().is_ok_and(|max| *max < level));
    let older: Vec<String> = older.map(|(node, _)| node.0.to_string()).collect();
    if older.is_empty() {
        return Ok(());
    }
    let problem =
        format!("the build of node {} does not have {level}: upgrade it first", older.join(", "));
    Err(Reason::InvalidArgument { field: "nodes", problem }.into())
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
        self.raise_cluster(self.inner.settings.level_max, defaults, &BTreeSet::new(), deadline)
            .await
    }

    /// Raises the cluster to `level`, without asking the nodes in `left_out`. Waits and fails as `finish_upgrade` does.
    pub(crate) async fn raise_cluster(
        &self,
        level: Level,
        defaults: Option<Choices>,
        left_out: &BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        // A no-op gives a current table, and shows that the controller has a quorum before any directory is raised.
        let read = self.propose_for_table(NO_OP, deadline).await;
        let table =
            read.map_err(|error| waits(format!("the controller does not answer ({error})")))?;
        if table.level < level {
            let set = SetClusterLevel::new(level, table.stores());
            let mut asked = table.stores();
            asked.retain(|node, _| !left_out.contains(node));
            let builds = self.ask_levels(&asked, Level::ONE, deadline).await;
            refuse_older(&builds, level)?;
            lowest(&builds)
                .map_err(|why| waits(format!("{why}; start the node, or replace or remove it")))?;
            set.check(&table).map_err(waits)?;
            let unknown = || waits("a node has not reported its settings; try again".to_owned());
            let set = SetClusterLevel { defaults: defaults.ok_or_else(unknown)?, ..set };
            self.set_level(set, &asked, deadline).await.map_err(|error| match error.outcome() {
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

    async fn set_level(
        &self,
        set: SetClusterLevel,
        asked: &Stores,
        deadline: Instant,
    ) -> Result<(), Error> {
        // Persist everywhere, then log.
        let level = set.level;
        self.raise_directories(asked, level, deadline).await?;
        match self.propose(&ClusterCommand::SetLevel(set), deadline).await? {
            ClusterReply::Invalid { problem } => Err(waits(problem)),
            reply => {
                self.wait_for_table(epoch_of(reply)?, deadline).await?;
                tracing::info!(cluster_level = level.0, "the cluster's level is raised");
                Ok(())
            }
        }
    }

    async fn raise_directories(
        &self,
        stores: &Stores,
        level: Level,
        deadline: Instant,
    ) -> Result<(), Error> {
        // A node that has answered before may have been rolled back since.
        if lowest(&self.ask_levels(stores, level, deadline).await).map_err(waits)? < level {
            return Err(waits("a node was rolled back meanwhile".to_owned()));
        }
        Ok(())
    }

    /// Raises a cluster that is below the floor, and then this node's directory if the raise has left it out.
    pub(crate) async fn raise_to_floor(&self) {
        self.wait_registered().await;
        let mut silent_since = BTreeMap::new();
        let mut warn_at = now() + WARN_AFTER;
        loop {
            let table = Arc::clone(&self.inner.table.borrow());
            let attempt = if !table.reaches_floor() {
                Box::pin(self.try_raise_to_floor(&table, &mut silent_since)).await
            } else if self.inner.settings.directory.level() < Level::FLOOR {
                self.raise_directory(Level::FLOOR).await.map_err(waits)
            } else {
                return;
            };
            let Err(error) = attempt else { continue };
            if now() >= warn_at {
                tracing::warn!(%error, "cannot raise the cluster to the minimum level; will retry");
                warn_at = now() + WARN_EVERY;
            }
            *self.inner.floor_obstacle.lock() = Some(match error.reason {
                Reason::UpgradeWaits { detail } => detail,
                other => other.to_string(),
            });
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_raise_to_floor(
        &self,
        table: &RoutingTable,
        silent_since: &mut BTreeMap<NodeId, Instant>,
    ) -> Result<(), Error> {
        let began = now();
        let mut builds =
            self.ask_levels(&table.stores(), Level::ONE, began + ATTEMPT_TIMEOUT).await;
        let has_older_builds = builds.values().flatten().any(|max| *max <= Level::FLOOR);
        self.inner.has_older_builds.store(has_older_builds, Ordering::Relaxed);

        let before = std::mem::take(silent_since);
        for (node, build) in &builds {
            if build.is_err() && !is_refusal(build) {
                silent_since.insert(*node, before.get(node).copied().unwrap_or(began));
            }
        }
        let overdue = silent_since.iter().filter(|(_, since)| began >= **since + SILENCE_MAX);
        let left_out: BTreeSet<NodeId> = overdue.map(|(node, _)| *node).collect();
        builds.retain(|node, _| !left_out.contains(node));

        // `raise_cluster` checks this again, but logs an entry with each attempt.
        refuse_older(&builds, Level::FLOOR)?;
        if let Some(Err(refusal)) = builds.values().find(|build| is_refusal(build)) {
            return Err(waits(format!("{refusal}; upgrade the node, or replace or remove it")));
        }
        let seconds = SILENCE_MAX.as_secs();
        lowest(&builds)
            .map_err(|why| waits(format!("{why}; a silent node is left out after {seconds} s")))?;
        if let Some(obstacle) = table.upgrade_obstacle() {
            return Err(waits(obstacle));
        }
        // Only an operator's `finish` changes a setting.
        let defaults = Some(Choices::default());
        self.raise_cluster(Level::FLOOR, defaults, &left_out, now() + REPORT_TIMEOUT).await?;
        for node in left_out {
            tracing::info!(
                peer = node.0,
                "the raise to the minimum level has left out a silent node"
            );
        }
        Ok(())
    }

    /// Waits for a table that reaches the floor.
    pub(crate) async fn wait_for_floor(&self) {
        let mut tables = self.table();
        let is_reached = tables.wait_for(|table| table.reaches_floor()).await.is_ok();
        assert!(is_reached, "this holds the sender");
    }

    /// Why this node serves no client, if its cluster is below the floor.
    pub fn below_floor(&self) -> Option<String> {
        let table = Arc::clone(&self.inner.table.borrow());
        if table.cluster_id == 0 || table.reaches_floor() {
            return None;
        }
        let obstacle = self.inner.floor_obstacle.lock().clone();
        Some(format!(
            "the cluster is at {}, and this build serves clients from {} on: {}",
            table.level,
            Level::FLOOR,
            obstacle.as_deref().unwrap_or("the node raises the level")
        ))
    }

    /// Below the floor: whether a node may run an earlier release, which serves clients at this level.
    pub fn has_older_builds(&self) -> bool {
        self.inner.has_older_builds.load(Ordering::Relaxed)
    }

    /// Raises the founders' directories to the highest level that all their builds have, and returns that level.
    ///
    /// # Errors
    /// A founder is silent, or its build is below the floor.
    pub(crate) async fn raise_founders(&self, founders: &[Founder]) -> Result<Level, Error> {
        let mut stores: Stores =
            founders.iter().map(|founder| (founder.node, founder.store_id)).collect();
        let patient_until = now() + FOUNDERS_TIMEOUT;
        loop {
            let mut builds = self.ask_levels(&stores, Level::ONE, now() + ATTEMPT_TIMEOUT).await;
            let is_last = now() >= patient_until;
            if is_last {
                // A founder that has lost its directory refuses for ever. Its new one rises when it registers.
                builds.retain(|_, build| !is_refusal(build));
                stores.retain(|node, _| builds.contains_key(node));
            }
            let attempt = async {
                refuse_older(&builds, Level::FLOOR)?;
                let level = lowest(&builds).map_err(waits)?;
                let raised = self.raise_directories(&stores, level, now() + ATTEMPT_TIMEOUT).await;
                raised.map(|()| level)
            };
            let attempt: Result<Level, Error> = attempt.await;
            if attempt.is_ok() || is_last {
                return attempt;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Asks each node for its highest level. Every node that has `raise_to` first raises its directory to it.
    async fn ask_levels(&self, stores: &Stores, raise_to: Level, deadline: Instant) -> Builds {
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
    ) -> Result<Level, transport::Error> {
        let answer = if node == self.node() {
            self.on_level(request).await
        } else {
            let (transport, frame) = (&self.inner.transport, encode(&request));
            let call = transport.call(node, GroupId::CONTROLLER, FrameKind::Level, frame, until);
            decode(&call.await?, "level answer")
        };
        let refused = |PeerRefusal(detail)| transport::Error::Refused { peer: node, detail };
        answer.map(|answer| answer.level_max).map_err(refused)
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
