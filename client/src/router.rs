//! Chooses the node for each attempt, and refreshes the routing table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use raftcache_common::slot::Slot;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::error::{Error, Failure};
use super::node::Node;
use super::options::Options;
use super::table::Table;
use crate::pb::cache_service_client::CacheServiceClient;
use crate::shared::channel::Channel;
use crate::shared::clock::now;
use crate::{Security, pb};

/// Least time between two refreshes of the routing table.
const REFRESH_PAUSE: Duration = Duration::from_millis(20);
/// Nodes that are remembered by address; past it those that left the table are forgotten.
const NODES_MAX: usize = 1024;

/// A client's counters; for measurements and tests.
#[derive(Debug, Default)]
pub struct Counts {
    pub attempts: AtomicU64,
    pub retries: AtomicU64,
    pub hedges: AtomicU64,
    pub refreshes: AtomicU64,
}

/// Where the next attempt goes.
#[derive(Clone, Debug)]
pub struct Choice {
    pub node: Arc<Node>,
    /// Its id, if it is one of the table.
    pub id: Option<u64>,
}

impl Choice {
    /// True if its node is one of these.
    pub fn is_among(&self, nodes: &[Arc<Node>]) -> bool {
        nodes.iter().any(|node| node.address == self.node.address)
    }
}

/// The routing table and the connections to its nodes.
#[derive(Debug)]
pub struct Router {
    options: Options,
    security: Security,
    /// Not async: held for a clone.
    table: RwLock<Arc<Table>>,
    /// By address. Not async: held for a look-up.
    nodes: Mutex<BTreeMap<String, Arc<Node>>>,
    turn: AtomicUsize,
    /// Newest epoch that any answer carried.
    epoch_seen: AtomicU64,
    stale: Notify,
    /// Counters of attempts, retries and refreshes.
    pub counts: Counts,
}

impl Router {
    /// Knows the seeds and nothing else.
    pub fn new(options: Options, security: Security) -> Result<Arc<Router>, Error> {
        let mut nodes = BTreeMap::new();
        for seed in &options.seeds {
            nodes.insert(seed.clone(), Node::new(seed, &options, &security)?);
        }
        Ok(Arc::new(Router {
            options,
            security,
            table: RwLock::default(),
            nodes: Mutex::new(nodes),
            turn: AtomicUsize::new(0),
            epoch_seen: AtomicU64::new(0),
            stale: Notify::new(),
            counts: Counts::default(),
        }))
    }

    /// The table as it is now.
    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.read())
    }

    fn turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Advances the round-robin counter.
    #[cfg(feature = "testing")]
    pub fn take_turns(&self, turns: usize) {
        self.turn.fetch_add(turns, Ordering::Relaxed);
    }

    /// The node at an address; `None` if the address is invalid.
    fn at(&self, address: &str, table: &Table) -> Option<Arc<Node>> {
        let mut nodes = self.nodes.lock();
        if let Some(node) = nodes.get(address) {
            return Some(Arc::clone(node));
        }
        if nodes.len() >= NODES_MAX {
            let known = |address: &String| {
                self.options.seeds.contains(address) || table.nodes.values().any(|a| a == address)
            };
            nodes.retain(|address, _| known(address));
        }
        let node = Node::new(address, &self.options, &self.security).ok()?;
        nodes.insert(address.to_owned(), Arc::clone(&node));
        Some(node)
    }

    /// A connection for one stream. On a shared one, its unread responses would block the other calls.
    pub(crate) fn own_connection(&self, node: &Node) -> CacheServiceClient<Channel> {
        node.connect(&self.security)
    }

    /// The node that a hint names.
    pub fn hinted(&self, slot: Slot, id: u64, address: &str) -> Option<Choice> {
        let table = self.table();
        table.leads(slot, id);
        let node = self.at(address, &table)?;
        node.allows().then_some(Choice { node, id: Some(id) })
    }

    /// Picks the node for a slot: the leader, or any replica if `any`. Nodes in `avoid` come last. `None` if every
    /// breaker is open.
    pub fn pick(&self, slot: Slot, any: bool, avoid: &[Arc<Node>]) -> Option<Choice> {
        let table = self.table();
        // Only reads of any replica, and those who do not know a leader, take turns.
        let turn = if any || table.leader(slot) == 0 { self.turn() } else { 0 };
        let mut last = None;
        for id in table.candidates(slot, any, turn) {
            let address = table.nodes.get(&id).expect("candidates are nodes of the table");
            let Some(node) = self.at(address, &table) else { continue };
            let choice = Choice { node, id: Some(id) };
            if choice.is_among(avoid) {
                last = Some(choice);
            } else if choice.node.allows() {
                return Some(choice);
            }
        }
        let seeds = self.options.seeds.len();
        let turn = self.turn();
        for i in 0..seeds {
            let Some(node) = self.at(&self.options.seeds[(turn + i) % seeds], &table) else {
                continue;
            };
            let choice = Choice { node, id: None };
            if choice.is_among(avoid) {
                last = last.or(Some(choice));
            } else if choice.node.allows() {
                return Some(choice);
            }
        }
        last.filter(|choice| choice.node.allows())
    }

    /// The failure of an attempt for which every breaker is open.
    pub fn no_node(&self) -> Failure {
        let of_tls = self.nodes.lock().values().find_map(|node| node.tls_failure());
        of_tls.unwrap_or_else(|| Failure::silent(false, "every node is left alone for a while"))
    }

    /// Picks the node for a hedge: another one of the table, whose breaker is closed. `None` if there is none, or if
    /// `first` is a seed, which may be any node of the table.
    pub fn other(&self, slot: Slot, any: bool, first: &Choice) -> Option<Choice> {
        let asked = first.id?;
        let table = self.table();
        let turn = if any { self.turn() } else { 0 };
        let others = table.candidates(slot, any, turn).into_iter().filter(|id| *id != asked);
        others
            .filter_map(|id| {
                let node = self.at(table.nodes.get(&id)?, &table)?;
                Some(Choice { node, id: Some(id) })
            })
            .find(|other| other.node.address != first.node.address && other.node.in_good_standing())
    }

    /// An answer carried this epoch.
    pub fn saw_epoch(&self, epoch: u64) {
        if epoch > self.epoch_seen.fetch_max(epoch, Ordering::Relaxed) {
            let known = self.table.read().epoch;
            if epoch > known {
                self.stale.notify_one();
            }
        }
    }

    /// Records a failed attempt: the cached leader may be wrong.
    pub fn failed(&self, slot: Slot, choice: &Choice, failure: &Failure) {
        if failure.leader.as_ref().is_some_and(|(_, address)| !address.is_empty()) {
            // The hint is followed, and newer than what another node may believe.
            return;
        }
        let moved = matches!(failure.reason.as_str(), "not_leader" | "not_owner" | "stopping");
        if !failure.raises_doubt() && !moved {
            return;
        }
        if let Some(id) = choice.id {
            self.table.read().leads_not(slot, id);
        }
        self.stale.notify_one();
    }

    /// Fetches the table from one node and keeps what is newer. Fails if that node is behind the newest epoch seen.
    async fn refresh_from(&self, node: &Node, within: Duration) -> Result<(), Failure> {
        let table = self.table();
        // Loaded before the call: the node cannot be expected to know epochs seen later.
        let seen = self.epoch_seen.load(Ordering::Relaxed);
        let until = now() + within;
        let response = node.routing(table.epoch, until).await?;
        self.counts.refreshes.fetch_add(1, Ordering::Relaxed);
        if response.epoch == 0 && table.epoch > 0 {
            // It has just started and knows nothing yet: the next may.
            return Err(Failure::silent(true, "the node has no routing table yet"));
        }
        if response.cluster_id != table.cluster {
            // Under the same epoch, all of it is still to be asked for.
            let whole = match response.unchanged {
                true => node.routing(0, until).await?,
                false => response,
            };
            return self.take(whole);
        }
        let epoch = response.epoch;
        if epoch == table.epoch {
            table.take_leaders(&response.shards);
        } else if table.is_older_than(&response) {
            self.take(response)?;
        }
        if epoch < seen {
            let behind = format!("{} has epoch {epoch}, another had {seen}", node.address);
            return Err(Failure::silent(true, behind));
        }
        Ok(())
    }

    fn take(&self, response: pb::RoutingResponse) -> Result<(), Failure> {
        let table = Table::read(response).map_err(Failure::bad_answer)?;
        if table.cluster == self.table.read().cluster {
            self.epoch_seen.fetch_max(table.epoch, Ordering::Relaxed);
        } else {
            // Epochs of two clusters cannot be compared.
            self.epoch_seen.store(table.epoch, Ordering::Relaxed);
        }
        *self.table.write() = Arc::new(table);
        Ok(())
    }

    /// Asks nodes in turn until one knows the newest epoch seen; the failure of the last if none does.
    pub async fn refresh(&self) -> Result<(), Failure> {
        self.refresh_within(self.options.attempt).await
    }

    pub(crate) async fn refresh_within(&self, per_node: Duration) -> Result<(), Failure> {
        let table = self.table();
        let seen = self.epoch_seen.load(Ordering::Relaxed);
        let known: Vec<String> = table.nodes.values().cloned().collect();
        let turn = self.turn();
        let seeds = self.options.seeds.iter();
        let in_turn = (0..known.len()).map(|i| &known[(turn + i) % known.len()]);
        let mut failed = Failure::silent(false, "no node may be asked now");
        let mut asked = Vec::new();
        for address in in_turn.chain(seeds) {
            if asked.contains(&address) {
                continue;
            }
            asked.push(address);
            let Some(node) = self.at(address, &table).filter(|node| node.allows()) else {
                continue;
            };
            match self.refresh_from(&node, per_node).await {
                Ok(()) => return Ok(()),
                // A node that is down must not hide a wrong password.
                Err(_) if failed.is_of_security() => {}
                Err(failure) => failed = failure,
            }
        }
        // No reachable node has that epoch. Forget it, so that the next reply with it triggers a refresh.
        let newest = self.table().epoch;
        let given_up =
            self.epoch_seen.compare_exchange(seen, newest, Ordering::Relaxed, Ordering::Relaxed);
        if given_up.is_ok() && newest < seen {
            tracing::debug!(seen, newest, "no node that answers knows the routing epoch seen");
        }
        Err(failed)
    }

    /// Keeps the table fresh until `cancel`.
    pub async fn keep_fresh(self: Arc<Self>, cancel: CancellationToken) {
        loop {
            // Spread, so that clients that started together do not ask together.
            let pause = self.options.refresh_every.mul_f64(0.75 + rand::random::<f64>() / 2.0);
            tokio::select! { biased;
                () = cancel.cancelled() => return,
                () = self.stale.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
            let refreshed = tokio::select! { biased;
                () = cancel.cancelled() => return,
                refreshed = self.refresh() => refreshed,
            };
            if let Err(failure) = refreshed {
                tracing::debug!(why = failure.message, "no node tells the routing table");
            }
            tokio::select! { biased;
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(REFRESH_PAUSE) => {}
            }
        }
    }
}
