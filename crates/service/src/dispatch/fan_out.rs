//! Operations that fan out to all shards: scan, list, count, flush.

mod listing;
pub(crate) mod scan;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{
    Command, Consistency, Database, Error, Flush, FlushTarget, Outcome, Query, Reason, Reply,
    ShardAnswer, ShardId, ShardOp, Slot, SlotSet,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::request::{Caller, Response, ShardSpan};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Route, RoutingVersion};

/// Longest pause before a retry while slots migrate.
const MOVED_PAUSE: Duration = Duration::from_millis(10);

type SlotsByShard = BTreeMap<ShardId, SlotSet>;

/// Caches the slots of each shard, for the routing table that was used last.
#[derive(Default)]
pub(crate) struct OwnedSlots {
    // parking_lot: never held across an await.
    cached: Mutex<(Weak<RoutingTable>, Arc<SlotsByShard>)>,
}

impl OwnedSlots {
    /// The shards that own slots.
    fn of(&self, table: &Arc<RoutingTable>) -> Arc<SlotsByShard> {
        let mut cached = self.cached.lock();
        if !std::ptr::eq(cached.0.as_ptr(), Arc::as_ptr(table)) {
            let mut owned = SlotsByShard::new();
            for (slot, owner) in (0..).map(Slot).zip(&table.slots) {
                owned.entry(*owner).or_default().insert(slot);
            }
            *cached = (Arc::downgrade(table), Arc::new(owned));
        }
        Arc::clone(&cached.1)
    }
}

/// Groups slots by the shard that owns them.
fn by_owner(owned: &SlotsByShard, among: &SlotSet) -> SlotsByShard {
    let owners = owned.iter().filter(|(_, slots)| slots.intersects(among));
    owners.map(|(shard, slots)| (*shard, slots.intersection(among))).collect()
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

impl<G: LocalGroup> Dispatcher<G> {
    /// Flushes a database, or all, or fails with the number of shards flushed: `Rejected` only if surely nothing was
    /// removed. Each slot is flushed once, by the shard that owns it then.
    pub(crate) async fn flush(
        &self,
        database: Option<Database>,
        slots: Option<SlotSet>,
        caller: Caller,
    ) -> Result<Response, Error> {
        let target = database.map_or(FlushTarget::All, FlushTarget::Database);
        // A backup that follows needs the instant before the flush.
        let is_followed = self.coordinator.is_followed();
        if slots.is_none()
            && (caller.span == ShardSpan::Whole || is_followed)
            && self.may_span(&caller)
        {
            let flush = Flush { slots: SlotSet::all(), target };
            return self.ask_coordinator(Command::Flush(flush), caller).await.map(Response::Shard);
        }
        if is_followed {
            Box::pin(self.coordinator.cut_before_flush(database, caller.deadline)).await;
        }
        let (mut left, mut flushed, mut errors) =
            (slots.unwrap_or_else(SlotSet::all), 0, Vec::new());
        let mut request_id = caller.request_id;
        while !left.is_empty() {
            let (seen, table) = (self.router.seen(), self.placed(caller.deadline).await?);
            let parts = by_owner(&self.owned_slots.of(&table), &left);
            let flushes = parts.iter().map(|(shard, slots)| {
                let caller = Caller { request_id, part: part_of(slots), ..caller.clone() };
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
    pub(crate) async fn wait_for_migration(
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

    /// See `NodeService::serves_slots`.
    pub(crate) async fn serves_slots(
        &self,
        shard: ShardId,
        query: Query,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let operation = ShardOp::Read { query, consistency };
        let answer = self.ask_shard(shard, operation, Caller::internal(deadline)).await;
        if has_moved(&answer) { Ok(false) } else { answer.map(|_| true) }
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
