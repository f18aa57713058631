//! Tells small requests from those that may fill a batch with their reply. The small ones go first after such a batch.

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::needs_all_shards;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Answer, Command, Inspect, Query, TransactionStep};

use super::coordinator::Coordinator;

/// The most bytes of a small request, with the values that it may return.
pub(super) const SMALL_BYTES_MAX: usize = 64 * 1024;
/// A key costs a look-up, so it counts as at least this much.
const KEY_BYTES_MIN: usize = 256;

/// Estimates by the keys' sizes at this node's replicas. Values on other nodes count as short.
pub(super) fn is_small(coordinator: &Coordinator, table: &RoutingTable, command: &Command) -> bool {
    let mut bytes = command.payload_bytes();
    let mut fits = |key: &Bytes| {
        let stored = coordinator.stored_bytes(table, key).unwrap_or(0);
        bytes = bytes.saturating_add(stored.max(KEY_BYTES_MIN));
        bytes <= SMALL_BYTES_MAX
    };
    let may_return = |step: &&TransactionStep| {
        step.returns_data() || step.write().is_some_and(Command::has_script)
    };
    let keys_fit = match command {
        Command::Transaction(all) => {
            all.steps.iter().filter(may_return).flat_map(TransactionStep::keys).all(&mut fits)
        }
        other => other.keys().all(&mut fits),
    };
    keys_fit && bytes <= SMALL_BYTES_MAX && !needs_all_shards(command)
}

impl Coordinator {
    /// The size of a key's value at this node's replica. Never waits.
    pub(crate) fn stored_bytes(&self, table: &RoutingTable, key: &Bytes) -> Option<usize> {
        let group = self.leaders.replica(table.owner(slot_of(key))?)?;
        let inspect = Query::Inspect(Inspect { key: key.clone() });
        match group.replica().try_with_machine(|machine| machine.read(&inspect, 0))? {
            Ok(Answer::Meta(Some(meta))) => usize::try_from(meta.value_bytes).ok(),
            _ => None,
        }
    }
}
