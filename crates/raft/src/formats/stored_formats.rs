//! Finds log entries and snapshots of a newer build before a replica starts on them. Damage is not reported here: the
//! replica finds it when it starts.

use bytes::Bytes;
use openraft::EntryPayload;
use raftcache_core::cluster::machine::ClusterMachine;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::snapshot::record::Chunk;
use raftcache_core::types::wire::{self, Newer};
use raftcache_core::types::{GroupId, LogKey};
use raftcache_storage::wal::LogRecord;

use crate::apply::cluster_machine::ClusterStateMachine;
use crate::apply::state_machine::StateMachine;
use crate::log::entry_codec::decode_parts;
use crate::types::{Entry, log_id};

/// Fails if a newer build wrote the entry's payload.
pub(crate) fn check_entry<M: StateMachine>(entry: &Entry) -> Result<(), Newer> {
    match &entry.payload {
        EntryPayload::Normal(payload) => M::check_format(&payload.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(()),
    }
}

/// Fails if a newer build wrote this entry of the log `key`.
pub fn check_record(key: LogKey, record: LogRecord) -> Result<(), Newer> {
    match decode_parts(log_id(record.term, record.index), record.tag, record.payload) {
        Ok(entry) if key.group == GroupId::CONTROLLER => check_entry::<ClusterStateMachine>(&entry),
        Ok(entry) => check_entry::<Machine>(&entry),
        undecoded => wire::only_newer(undecoded),
    }
}

/// Fails if a newer build wrote the snapshot of `key` that begins with `chunk`.
pub fn check_first_chunk(key: LogKey, chunk: Bytes) -> Result<(), Newer> {
    match key.group == GroupId::CONTROLLER {
        // The table inside states levels too.
        true => wire::only_newer(ClusterMachine::decode_snapshot(&chunk)),
        false => wire::only_newer(Chunk::open(chunk)),
    }
}
