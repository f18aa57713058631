//! What the receiver, the replayer and the supervisor of one master share.

use std::fs::File;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::spool::Spool;
use crate::redis_server::address_of;
use crate::redis_server::connection::UNEXPECTED;

/// A place in a master's stream. Offsets compare only within one history, which Redis calls the replication id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ReplicationPoint {
    pub history: String,
    pub offset: u64,
}

pub(super) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// A line of a master's `INFO replication`.
pub(super) struct ListedReplica {
    /// `None` if it names no port, as an import does. Nobody can promote such a replica.
    pub address: Option<String>,
    pub is_online: bool,
    pub offset: u64,
    /// The age of its last acknowledgement.
    pub lag_s: u64,
}

pub(super) fn listed_replicas(info: &str) -> impl Iterator<Item = ListedReplica> {
    info.lines().filter_map(|line| {
        let (_, fields) = line.strip_prefix("slave")?.split_once(':')?;
        let field = |name: &str| {
            fields.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        };
        let (host, port) = (field("ip")?, field("port")?);
        Some(ListedReplica {
            address: (port != "0").then(|| address_of(host, port)),
            is_online: field("state")? == "online",
            offset: field("offset")?.parse().ok()?,
            lag_s: field("lag")?.parse().ok()?,
        })
    })
}

/// Why the import stays disconnected from a master that would take it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Absence {
    /// The master pauses its writes until every replica has acknowledged all of them.
    Shutdown,
    /// The master would count the import for `min-replicas-to-write`, and take writes that no replica has.
    TooFewReplicas,
}

impl Absence {
    pub fn reason(self) -> &'static str {
        match self {
            Absence::Shutdown => "it shuts down",
            Absence::TooFewReplicas => {
                "it has fewer replicas than its min-replicas-to-write, which must not count the import"
            }
        }
    }
}

impl ReplicationPoint {
    pub fn of_info(info: &str) -> anyhow::Result<Self> {
        let field = |name| info_field(info, name).context(UNEXPECTED);
        let offset = field("master_repl_offset")?.parse().context(UNEXPECTED)?;
        Ok(ReplicationPoint { history: field("master_replid")?.to_owned(), offset })
    }

    pub fn has_reached(&self, other: &Self) -> bool {
        self.history == other.history && self.offset >= other.offset
    }
}

#[derive(Default)]
pub(super) struct MasterState {
    /// Changes with a failover.
    pub address: String,
    /// The end of the spool. `None` makes the receiver ask for a snapshot.
    pub received: Option<ReplicationPoint>,
    /// A snapshot that the replayer has not taken yet, with its offset. The spool continues it.
    pub snapshot: Option<(File, u64)>,
    pub spool: Spool,
    /// Why the link is down.
    pub problem: Option<String>,
    pub absence: Option<Absence>,
    /// The step of a full copy that is under way.
    pub copy_step: Option<String>,
    pub applied: Option<ReplicationPoint>,
    /// Keys that `applied` does not cover, because they wait to be read again.
    pub stale_keys: usize,
    /// Where the replayer stops.
    pub goal: Option<ReplicationPoint>,
    /// The goal at which it has stopped, with no stale key.
    pub reached: Option<ReplicationPoint>,
    pub partial_resyncs: u64,
}

impl MasterState {
    /// Whether the import is ending, and has not received all that it needs for that.
    pub fn lacks_goal(&self) -> bool {
        let has_received = |goal| self.received.as_ref().is_some_and(|at| at.has_reached(goal));
        self.goal.as_ref().is_some_and(|goal| !has_received(goal))
    }
}

#[derive(Default)]
pub(super) struct MasterLink {
    pub state: Mutex<MasterState>,
    /// Wakes the replayer.
    pub changed: Notify,
}

impl MasterLink {
    pub fn address(&self) -> String {
        self.state.lock().address.clone()
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut MasterState) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_one();
        result
    }
}
