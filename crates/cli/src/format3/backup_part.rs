//! Writes a shard of format 3 as a part of today's backup, by storing its keys in today's state machine.

use anyhow::ensure;
use bytes::Bytes;
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::types::Level;
use raftcache_core::types::{
    Batch, ClockUpdate, Command, Condition, Database, Expiry, Fill, MigrationId, Reply, Set,
    ShardId, Version,
};

use super::shard_state::{NEVER, OldEntry, Role, ShardState};
use crate::backup::KeyCounts;
use crate::backup::directory::{BackupDirectory, BackupPart};

const CHUNK_BYTES: usize = 1024 * 1024;
/// More than any shard holds, so that nothing is evicted here.
const BYTES_MAX: u64 = 1 << 50;

pub(super) fn write(
    backup: &mut BackupDirectory,
    shard: ShardId,
    state: ShardState,
) -> anyhow::Result<KeyCounts> {
    let (slots, stamp_ms) = (state.owned.clone(), state.log_time_ms);
    let mut machine = Machine::new(MachineConfig {
        bytes_max: BYTES_MAX,
        hash_seed: state.hash_seed,
        owned: slots.clone(),
        // A restore raises the cluster's versions above these, so fencing tokens keep growing.
        versions_from: state.first_version(state.last_index + 1),
        migrations_after: MigrationId(0),
        level: Level::ONE,
    });
    // Log time was wall time, so a key expires at the same moment as it would have.
    let clock = ClockUpdate { wall_offset_ms: Some(0), ..ClockUpdate::default() };
    let (mut locks, mut replies) = (0, Vec::new());
    for (key, entry) in state.keys.into_eviction_order() {
        if entry.deadline_ms <= stamp_ms {
            continue;
        }
        if entry.is_lock() {
            locks += 1;
            continue;
        }
        let writes = vec![command(Database::ZERO.stored_key(key), entry, stamp_ms).into()];
        replies.clear();
        machine.apply(&Batch { stamp_ms, clock, touches: Vec::new(), writes }, &mut replies);
        ensure!(matches!(replies[..], [Reply::Set { .. }]), "cannot store a key: {replies:?}");
    }
    let (number, mut writer) = backup.begin_part(shard)?;
    machine.snapshot_begin();
    while let Some(chunk) = machine.snapshot_chunk(CHUNK_BYTES) {
        writer.append_chunk(chunk)?;
    }
    let (keys, bytes) = (machine.stats().keys, machine.stats().bytes);
    let (version, digest) = (machine.version(), machine.digest());
    let taken_unix_ms = SystemClock.wall_ms();
    let part = BackupPart { shard, number, slots, taken_unix_ms, keys, bytes, version, digest };
    backup.add(part, writer)?;
    Ok(KeyCounts { keys, bytes, locks })
}

fn command(key: Bytes, entry: OldEntry, log_time_ms: u64) -> Command {
    let from_now = |at_ms: u64| (at_ms != NEVER).then(|| at_ms.saturating_sub(log_time_ms));
    let expiry = from_now(entry.deadline_ms).map_or(Expiry::Never, Expiry::AfterMs);
    match entry.role {
        Role::Filled { soft_ms, cost_ms } => Command::Fill(Fill {
            key,
            value: entry.value,
            soft_ms: from_now(soft_ms),
            expiry,
            cost_ms: cost_ms.into(),
            token: 0,
            since: Some(Version(u64::MAX)),
        }),
        Role::Plain | Role::Lock => {
            Command::Set(Set::new(key, entry.value, expiry, Condition::Always))
        }
    }
}
