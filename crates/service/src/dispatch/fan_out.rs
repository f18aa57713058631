//! Operations that fan out to all shards: scan, size, flush.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::keyspace::slot_of_position;
use raftcache_core::types::{
    Answer, Command, Consistency, Database, Error, Flush, FlushTarget, KeyScope, KeyType, Keys,
    Level, Outcome, Query, Reason, Reply, SLOTS, Scan, ShardAnswer, ShardId, ShardOp, Size, Slot,
    SlotSet,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::request::{Caller, Response, ScanRequest, ShardSpan};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Route, RoutingVersion};

/// Longest pause before a retry while slots migrate.
const MOVED_PAUSE: Duration = Duration::from_millis(10);

/// A longer scan may take a millisecond, and copies its keys before the reply budget is checked. A node runs one long
/// scan at a time, so that they cannot starve other requests.
const SHORT_SCAN_KEYS_MAX: u32 = 100;

/// Groups slots by the shard that owns them.
fn by_owner(table: &RoutingTable, among: &SlotSet) -> BTreeMap<ShardId, SlotSet> {
    let mut parts: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
    let mut slots = (0..).map(Slot);
    for run in table.slots.chunk_by(|owner, next| owner == next) {
        let own = slots.by_ref().take(run.len()).filter(|slot| among.contains(*slot));
        let mut own = own.peekable();
        if own.peek().is_some() {
            let part = parts.entry(run[0]).or_default();
            own.for_each(|slot| part.insert(slot));
        }
    }
    parts
}

/// Whether the shard refused because it does not own all requested slots.
fn has_moved<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error { reason: Reason::NotOwner { .. }, .. }))
}

/// The part number of a flush, derived from its slots: a retry for other slots must not get the remembered reply.
fn part_of(slots: &SlotSet) -> u16 {
    let mut encoded = BytesMut::new();
    slots.encode(&mut encoded);
    xxh3_64(&encoded) as u16
}

/// What a flush is logged as. Level 1 has one flush for both `FLUSHDB` and `FLUSHALL`.
fn flush_target(database: Option<Database>, level: Level) -> FlushTarget {
    match database {
        None | Some(Database::ZERO) if level == Level::ONE => FlushTarget::Unspecified,
        None => FlushTarget::All,
        Some(database) => FlushTarget::Database(database),
    }
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Scans by position. A key has the same position in every shard, so a cursor survives migrations. Each shard
    /// returns some keys from the cursor on; the page ends at the lowest position that all shards reached.
    pub(crate) async fn scan(
        &self,
        request: ScanRequest,
        caller: Caller,
    ) -> Result<Response, Error> {
        // Not a cursor that a scan returned: treat it as the end.
        let Ok(first) = u32::try_from(request.cursor) else {
            return Ok(Response::Scanned { cursor: 0, keys: Vec::new() });
        };
        let mut count = request.count;
        // While another long scan runs, this one gets a short page.
        let permit =
            (count > SHORT_SCAN_KEYS_MAX).then(|| self.long_scan.try_lock().ok()).flatten();
        if permit.is_none() {
            count = count.min(SHORT_SCAN_KEYS_MAX);
        }
        loop {
            let (seen, table) = (self.router.seen(), self.placed(caller.deadline).await?);
            let among = (slot_of_position(first).0..).take_while(|slot| *slot < SLOTS).map(Slot);
            let KeyScope { database, slots } = &request.scope;
            let among =
                among.filter(|slot| slots.as_ref().is_none_or(|slots| slots.contains(*slot)));
            let key_type = match request.key_type {
                // Level 1 has only strings, and its scans have no type.
                Some(KeyType::STRING) if table.level == Level::ONE => None,
                Some(_) if table.level == Level::ONE => {
                    return Ok(Response::Scanned { cursor: 0, keys: Vec::new() });
                }
                key_type => key_type,
            };
            let parts = by_owner(&table, &among.collect());
            // One extra: keys beyond the position where another shard stopped are dropped.
            let keys_max = count.div_ceil(parts.len().max(1) as u32) + 1;
            let asks = parts.into_iter().map(|(shard, slots)| {
                let (last, pattern) = (u32::MAX, request.pattern.clone());
                let scan =
                    Scan { database: *database, first, last, slots, keys_max, pattern, key_type };
                self.scan_shard(shard, scan, request.consistency, caller.clone())
            });
            let results = join_all(asks).await;
            let taken: usize = results.iter().flatten().map(Keys::payload_bytes).sum();
            let merged = merge_pages(results);
            let kept = merged.as_ref().map_or(0, Response::payload_bytes);
            caller.budget.release(taken - kept);
            match merged {
                Err(Error { reason: Reason::NotOwner { .. }, .. }) => {
                    self.wait_for_migration(seen, caller.deadline).await?;
                }
                // The keys of all shards together exceed the reply budget.
                Err(error) if is_over_budget(&error) && count > 1 => count = count.div_ceil(4),
                merged => return merged,
            }
        }
    }

    async fn scan_shard(
        &self,
        shard: ShardId,
        scan: Scan,
        consistency: Consistency,
        caller: Caller,
    ) -> Result<Keys, Error> {
        let scan = ShardOp::Read { query: Query::Scan(scan), consistency };
        match self.ask_shard(shard, scan, caller).await? {
            ShardAnswer::Read { answer: Answer::Keys(keys), .. } => Ok(keys),
            _ => Err(ShardAnswer::mismatch()),
        }
    }

    /// The sum over all shards. Each slot is counted once, by the shard that owns it then.
    pub(crate) async fn size(
        &self,
        scope: KeyScope,
        consistency: Consistency,
        caller: Caller,
    ) -> Result<Response, Error> {
        let database = scope.database;
        let (mut left, mut sum) = (scope.slots.unwrap_or_else(SlotSet::all), 0);
        while !left.is_empty() {
            let (seen, table) = (self.router.seen(), self.placed(caller.deadline).await?);
            let parts = by_owner(&table, &left);
            let sizes = parts.iter().map(|(shard, slots)| {
                let query = Query::Size(Size { database, slots: slots.clone() });
                self.ask_shard(*shard, ShardOp::Read { query, consistency }, caller.clone())
            });
            for (answer, slots) in join_all(sizes).await.into_iter().zip(parts.values()) {
                if has_moved(&answer) {
                    continue;
                }
                match answer? {
                    ShardAnswer::Read { answer: Answer::Size(keys), .. } => sum += keys,
                    _ => return Err(ShardAnswer::mismatch()),
                }
                left.remove_all(slots);
            }
            if !left.is_empty() {
                self.wait_for_migration(seen, caller.deadline).await?;
            }
        }
        Ok(Response::Size(sum))
    }

    /// Flushes a database, or all, or fails with the number of shards flushed: `Rejected` only if surely nothing was
    /// removed. Each slot is flushed once, by the shard that owns it then.
    pub(crate) async fn flush(
        &self,
        database: Option<Database>,
        slots: Option<SlotSet>,
        caller: Caller,
    ) -> Result<Response, Error> {
        if slots.is_none() && caller.span == ShardSpan::Whole && self.may_span(&caller) {
            let flush = Flush {
                slots: SlotSet::all(),
                target: flush_target(database, Level::CROSS_SHARD_COMMITS),
            };
            return self.ask_coordinator(Command::Flush(flush), caller).await.map(Response::Shard);
        }
        let (mut left, mut flushed, mut errors) =
            (slots.unwrap_or_else(SlotSet::all), 0, Vec::new());
        let mut request_id = caller.request_id;
        while !left.is_empty() {
            let (seen, table) = (self.router.seen(), self.placed(caller.deadline).await?);
            let parts = by_owner(&table, &left);
            let flushes = parts.iter().map(|(shard, slots)| {
                let caller = Caller { request_id, part: part_of(slots), ..caller.clone() };
                let target = flush_target(database, table.level);
                let flush = Command::Flush(Flush { slots: slots.clone(), target });
                self.ask_shard(*shard, flush.into(), caller)
            });
            for (result, slots) in join_all(flushes).await.into_iter().zip(parts.values()) {
                if has_moved(&result) {
                    continue;
                }
                left.remove_all(slots);
                match result {
                    Ok(ShardAnswer::Written(Reply::Done)) => flushed += 1,
                    Ok(_) => errors.push(ShardAnswer::mismatch()),
                    Err(error) => errors.push(error),
                }
            }
            if !left.is_empty()
                && let Err(error) = self.wait_for_migration(seen, caller.deadline).await
            {
                errors.push(error);
                break;
            }
            // A group applies only one write under a caller's id.
            request_id = None;
        }
        match errors.first() {
            None => Ok(Reply::Done.into()),
            Some(first) => Err(partial_flush_error(first, &errors, flushed)),
        }
    }

    /// Waits briefly for a new routing table while slots migrate.
    ///
    /// # Errors
    /// `NotOwner` if the deadline has passed.
    async fn wait_for_migration(
        &self,
        seen: RoutingVersion,
        deadline: Instant,
    ) -> Result<(), Error> {
        if now() >= deadline {
            return Err(Reason::NotOwner { epoch: self.router.epoch() }.into());
        }
        self.router.changed(None, None, seen, deadline.min(now() + MOVED_PAUSE)).await;
        Ok(())
    }

    /// Runs an internal command at a shard's leader.
    pub(crate) async fn run_internal(
        &self,
        shard: ShardId,
        command: Command,
        deadline: Instant,
    ) -> Result<Reply, Error> {
        match self.ask_shard(shard, command.into(), Caller::internal(deadline)).await? {
            ShardAnswer::Written(reply) => Ok(reply),
            _ => Err(ShardAnswer::mismatch()),
        }
    }

    pub(crate) async fn ask_shard(
        &self,
        shard: ShardId,
        operation: ShardOp,
        caller: Caller,
    ) -> Result<ShardAnswer, Error> {
        self.run(&ShardRequest { operation, route: Route::Shard(shard), caller }).await
    }
}

/// Merges the shards' pages, up to the lowest position that all reached.
fn merge_pages(results: Vec<Result<Keys, Error>>) -> Result<Response, Error> {
    let found = results.into_iter().collect::<Result<Vec<Keys>, Error>>()?;
    let next = found.iter().filter_map(|keys| keys.next).min();
    let keys = found.into_iter().flat_map(|keys| keys.keys.into_iter().zip(keys.positions));
    let keys = keys.filter(|(_, position)| next.is_none_or(|next| *position < next));
    let keys: Vec<Bytes> = keys.map(|(key, _)| key).collect();
    Ok(Response::Scanned { cursor: next.map_or(0, u64::from), keys })
}

/// The error of a flush that failed on some shards (INV-5).
fn partial_flush_error(first: &Error, errors: &[Error], flushed: usize) -> Error {
    let none_applied = errors.iter().all(|error| error.outcome() == Outcome::Rejected);
    if flushed == 0 && none_applied {
        return first.clone();
    }
    let shards = flushed + errors.len();
    Reason::Lost { detail: format!("{flushed} of {shards} shards surely flushed; {first}") }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_answered_up_to_where_every_shard_has_looked() {
        let keys = |positions: &[u32], next| {
            let key = |position: &u32| Bytes::from(position.to_string());
            let (keys, positions) = (positions.iter().map(key).collect(), positions.to_vec());
            Ok(Keys { keys, positions, next })
        };
        let parts = vec![keys(&[1, 9], Some(12)), keys(&[3, 5], Some(8)), keys(&[4, 20], None)];
        let found = ["1", "3", "5", "4"].map(Bytes::from).to_vec();
        assert_eq!(merge_pages(parts), Ok(Response::Scanned { cursor: 8, keys: found }));
        let last = vec![keys(&[9], None), keys(&[], None)];
        let found = vec![Bytes::from("9")];
        assert_eq!(merge_pages(last), Ok(Response::Scanned { cursor: 0, keys: found }));
    }

    #[test]
    fn a_flush_is_rejected_only_if_surely_nothing_was_flushed() {
        let rejected = Error::from(Reason::Stopping);
        let unknown = Error::from(Reason::DeadlineAfterPropose);
        let of = |errors: &[&Error], flushed| {
            let errors: Vec<Error> = errors.iter().map(|error| (*error).clone()).collect();
            partial_flush_error(&errors[0], &errors, flushed).outcome()
        };
        assert_eq!(of(&[&rejected, &rejected], 0), Outcome::Rejected);
        assert_eq!(of(&[&rejected], 1), Outcome::Unknown);
        assert_eq!(of(&[&rejected, &unknown], 0), Outcome::Unknown);
        assert_eq!(of(&[&unknown], 0), Outcome::Unknown);
    }
}
