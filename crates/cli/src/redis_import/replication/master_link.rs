//! What the receiver, the replayer and the supervisor of one master share.

use std::fs::File;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::spool::Spool;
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
