//! Scans and counts the keys of a group. See docs/adr/0010.

use bytes::Bytes;

use crate::shard::keyspace::{EntryRef, slot_of_position, slot_position, slot_position_last};
use crate::shard::machine::{Due, Machine};
use crate::text::glob;
use crate::types::commands::{HeldLock, ListLocks};
use crate::types::database::client_key;
use crate::types::limits::SCAN_BYTES_MAX;
use crate::types::slot::slot_of;
use crate::types::{Database, KeyType, Keys, Scan, Size, Version};

/// Steps of pattern matching in one call, not counting the key that exceeds the limit.
const MATCH_STEPS_MAX: usize = 1 << 20;

impl Machine {
    /// Returns client keys from a position on. Looks at `keys_max` keys, and stops sooner when their bytes or the
    /// matching steps reach a limit. It always stops after all keys of a position, so the next call continues at the
    /// same place on any replica, and no key that exists throughout is missed.
    pub(in crate::shard::machine) fn scan(
        &self,
        scan: &Scan,
        leader_now_ms: u64,
    ) -> Result<Keys, Due> {
        let (mut found, mut looked, mut bytes, mut steps) = (Keys::default(), 0, 0, 0);
        let mut reached = None;
        for (position, entry) in
            self.keyspace.walk_in(|of| of == scan.database, scan.first, scan.last)
        {
            let enough = looked >= scan.keys_max.max(1)
                || bytes >= SCAN_BYTES_MAX
                || steps >= MATCH_STEPS_MAX;
            if enough && reached != Some(position) {
                found.next = Some(position);
                break;
            }
            reached = Some(position);
            if !scan.slots.contains(slot_of_position(position)) {
                continue;
            }
            let key = client_key(entry.key());
            looked += 1;
            let type_of = || KeyType(entry.collection().map(|value| value.collection_type()));
            if scan.key_type.is_some_and(|wanted| wanted != type_of()) {
                continue;
            }
            if let Some(pattern) = &scan.pattern {
                let (matched, took) = glob::matches(pattern, key);
                steps += took;
                if !matched {
                    continue;
                }
            }
            if self.alive(&entry, leader_now_ms)? {
                bytes += key.len();
                found.keys.push(Bytes::copy_from_slice(key));
                found.positions.push(position);
            }
        }
        Ok(found)
    }

    /// Linear in the shard's locks, whatever the number of other keys: locks have their own index of deadlines.
    pub(in crate::shard::machine) fn list_locks(
        &self,
        list: &ListLocks,
        leader_now_ms: u64,
    ) -> Result<Vec<HeldLock>, Due> {
        let mut held = Vec::new();
        for entry in self.deadlines.locks().map(|id| self.keyspace.get(id)) {
            if list.matches(entry.key())
                && list.slots.contains(slot_of(entry.key()))
                && self.alive(&entry, leader_now_ms)?
            {
                held.push(entry);
            }
        }
        list.keep_page(&mut held, |entry| entry.key());
        let copy = |entry: &EntryRef<'_>| HeldLock {
            key: Bytes::copy_from_slice(entry.key()),
            owner: Bytes::copy_from_slice(&entry.stored_bytes()),
            token: Version(entry.version),
            ttl_ms: self.ttl_ms(entry, leader_now_ms).unwrap_or_default(),
        };
        Ok(held.iter().map(copy).collect())
    }

    /// Counts the live keys of these slots, exactly by log time. A deadline that the leader's clock has passed asks
    /// for a tick, as in any read. Linear in the keys of these slots or of the other slots here, whichever are
    /// fewer slots.
    pub(in crate::shard::machine) fn size(
        &self,
        size: &Size,
        leader_now_ms: u64,
    ) -> Result<u64, Due> {
        let (slots, held) = (&size.slots, self.keyspace.totals(size.database).keys);
        if held == 0 {
            return Ok(0);
        }
        let mut others = self.ownership.hidden();
        others.insert_all(self.ownership.owned());
        others.remove_all(slots);
        let of_slot = |slot| {
            let (first, last) = (slot_position(slot), slot_position_last(slot));
            self.keyspace.walk_in(|of| of == size.database, first, last)
        };
        if others.len() < slots.len() {
            match self.deadlines.first_after(self.log_time_ms) {
                Some(deadline_ms) if deadline_ms <= leader_now_ms => return Err(Due(deadline_ms)),
                _ => {}
            }
            let due = self.expired_keys(size.database, self.log_time_ms);
            let alive = |(_, entry): &(u32, EntryRef<'_>)| entry.is_alive(self.log_time_ms);
            let others = others.iter().flat_map(of_slot).filter(alive).count();
            return Ok((held - due - others) as u64);
        }
        let mut alive = 0;
        for (_, entry) in slots.iter().flat_map(of_slot) {
            alive += u64::from(self.alive(&entry, leader_now_ms)?);
        }
        Ok(alive)
    }

    /// The keys of a database that have expired at this log time, and are not reaped yet. It reads the entries that
    /// have expired, those of the database or those of the others, whichever are fewest.
    pub(in crate::shard::machine) fn expired_keys(
        &self,
        database: Database,
        log_time_ms: u64,
    ) -> usize {
        let own = self.keyspace.totals(database).keys;
        let others = self.keyspace.len() - own;
        let due = || self.deadlines.due(log_time_ms);
        let expired_among = |is_own: bool| {
            let entries = self.keyspace.walk_in(|of| (of == database) == is_own, 0, u32::MAX);
            entries.filter(|(_, entry)| !entry.is_alive(log_time_ms)).count()
        };
        if due().nth(own.min(others)).is_none() {
            due().filter(|id| self.keyspace.get(*id).database() == database).count()
        } else if own <= others {
            expired_among(true)
        } else {
            due().count() - expired_among(false)
        }
    }
}
