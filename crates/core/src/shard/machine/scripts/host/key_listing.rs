//! `KEYS`, `SCAN`, `RANDOMKEY` and `DBSIZE` in a script. They need every shard that can hold a match.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::{ScriptRun, stopped};
use crate::acl::Access;
use crate::redis::plan::RenderOperation;
use crate::redis::row::Row;
use crate::shard::digest::fold;
use crate::shard::keyspace::{logical_bytes, slot_position, slot_position_last};
use crate::types::commands::StopCause;
use crate::types::limits::SCAN_KEYS_MAX;
use crate::types::request::{Response, ScanRequest};
use crate::types::slot::{hash_tag, slot_of};
use crate::types::{Keys, Refusal, RespValue, Scan, SlotSet};

/// Keys among which `RANDOMKEY` chooses. A single one would come up as often as the gap before it is wide.
const RANDOM_AMONG: u32 = 16;

impl ScriptRun<'_> {
    pub(super) fn keys(&mut self, row: &Row, pattern: Option<Bytes>) -> Result<RespValue, Refusal> {
        let Some(mut scan) = self.whole_scan(pattern)? else { return Ok(spans_shards(row)) };
        let (mut found, mut bytes) = (Vec::new(), 0);
        let bytes_max = self.settings.limits.script_memory_max;
        loop {
            let (keys, next) = self.page(&scan)?;
            bytes += keys.iter().map(|key| logical_bytes(key.len())).sum::<u64>();
            if bytes > bytes_max as u64 {
                return Err(stopped(StopCause::Memory, bytes_max));
            }
            found.extend(keys);
            let Some(next) = next else { break };
            scan.first = next;
        }
        found.sort_unstable();
        Ok(RespValue::Array(found.into_iter().map(RespValue::Bulk).collect()))
    }

    /// The cursor is the one of `SCAN` outside scripts.
    pub(super) fn scan(
        &mut self,
        row: &Row,
        request: ScanRequest,
        render: RenderOperation,
    ) -> Result<RespValue, Refusal> {
        let ScanRequest { cursor, count, pattern, key_type, .. } = request;
        let Some(whole) = self.whole_scan(pattern)? else { return Ok(spans_shards(row)) };
        let (keys, next) = match u32::try_from(cursor) {
            Ok(first) => self.page(&Scan {
                first: first.max(whole.first),
                keys_max: count,
                key_type,
                ..whole
            })?,
            Err(_) => (Vec::new(), None),
        };
        Ok(render(Ok(Response::Scanned { cursor: next.map_or(0, u64::from), keys })))
    }

    /// Begins at a random position and goes round once.
    pub(super) fn random_key(&mut self, row: &Row) -> Result<RespValue, Refusal> {
        let Some(whole) = self.whole_scan(None)? else { return Ok(spans_shards(row)) };
        let mut scan = Scan { keys_max: RANDOM_AMONG, ..whole };
        let random = fold(&[self.began_us, self.calls.into()]);
        for start in [random as u32, 0] {
            let mut position = Some(start);
            while let Some(first) = position {
                scan.first = first;
                let (mut keys, next) = self.page(&scan)?;
                if let Some(at) = ((random >> 32) as usize).checked_rem(keys.len()) {
                    return Ok(RespValue::Bulk(keys.swap_remove(at)));
                }
                position = next;
            }
        }
        Ok(RespValue::Null)
    }

    pub(super) fn size(
        &mut self,
        row: &Row,
        render: RenderOperation,
    ) -> Result<RespValue, Refusal> {
        if !self.keys.use_all_slots()? {
            return Ok(spans_shards(row));
        }
        self.check_time()?;
        Ok(render(Ok(Response::Size(self.keys.size(self.database)?))))
    }

    fn whole_scan(&mut self, pattern: Option<Bytes>) -> Result<Option<Scan>, Refusal> {
        Ok(self.positions_of(pattern.as_ref())?.map(|positions| Scan {
            database: self.database,
            first: *positions.start(),
            last: *positions.end(),
            slots: SlotSet::all(),
            keys_max: SCAN_KEYS_MAX,
            pattern,
            key_type: None,
        }))
    }

    /// Where the matches of a pattern lie; `None` if another shard can hold one.
    fn positions_of(
        &mut self,
        pattern: Option<&Bytes>,
    ) -> Result<Option<RangeInclusive<u32>>, Refusal> {
        if let Some(prefix) = pattern.and_then(tagged_prefix) {
            let key = self.database.stored_key(prefix);
            self.keys.use_slot_of(&key)?;
            return Ok(Some(slot_position(slot_of(&key))..=slot_position_last(slot_of(&key))));
        }
        Ok(self.keys.use_all_slots()?.then_some(0..=u32::MAX))
    }

    /// The keys of one page that the user may read, and where the next page begins.
    fn page(&mut self, scan: &Scan) -> Result<(Vec<Bytes>, Option<u32>), Refusal> {
        self.check_time()?;
        let Keys { mut keys, next, .. } = self.keys.scan(scan)?;
        if let Some((_, rights)) = &self.user {
            keys.retain(|key| rights.has_key(key, Access::READ));
        }
        Ok((keys, next))
    }
}

fn spans_shards(row: &Row) -> RespValue {
    let name = row.name;
    let or_tag = match name {
        "keys" | "scan" => ", begin the pattern with a {hash tag}",
        _ => "",
    };
    RespValue::error(format!(
        "ERR '{name}' cannot be called from a script here: the cluster has several shards, and a script uses one. \
         Send the command outside the script{or_tag}, or run one shard"
    ))
}

/// The start of a glob pattern up to the end of its hash tag, if every match starts with it.
fn tagged_prefix(pattern: &Bytes) -> Option<Bytes> {
    let literal = pattern.split(|byte| b"*?[\\".contains(byte)).next()?;
    let open = literal.iter().position(|byte| *byte == b'{')?;
    hash_tag(literal).map(|tag| pattern.slice(..open + tag.len() + 2))
}
