//! One page of a scan over all shards, in one round. See docs/adr/0010.
//!
//! Each shard owns many ranges of slots. Dense keys fill a page from one range, and sparse keys from the ranges of all
//! shards. So the node estimates from each page where the next will end, and asks only the owners up to that slot.

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_core::shard::keyspace::{slot_of_position, slot_position_last};
use raftcache_core::types::{
    Answer, Consistency, Error, Keys, Query, Reason, SLOTS, Scan, ShardAnswer, ShardId, ShardOp,
    Slot, SlotSet,
};

use super::{SlotsByShard, by_owner};
use crate::dispatch::dispatcher::Dispatcher;
use crate::request::{Caller, Response, ScanRequest};
use crate::routing::local_group::LocalGroup;

/// A longer scan may take a millisecond, and copies its keys before the reply budget is checked. A node runs one long
/// scan at a time, so that they cannot starve other requests.
const SHORT_SCAN_KEYS_MAX: u32 = 100;
/// Cursors for which a node keeps an estimate.
const ESTIMATES_MAX: usize = 32;
/// An estimate has room for a quarter more keys than a page, and for these: short pages vary most.
const SPARE_KEYS: u64 = 32;
const LAST_SLOT: Slot = Slot(SLOTS - 1);

/// The state that the scans of a node share.
#[derive(Default)]
pub(crate) struct Scans {
    // tokio: held while a long scan waits for its shards.
    long_scan: tokio::sync::Mutex<()>,
    // parking_lot: never held across an await.
    estimates: Mutex<[Option<PageEstimate>; ESTIMATES_MAX]>,
}

/// The page of `count` keys from position `first` probably ends by `last_slot`. A wrong estimate only shortens the page.
#[derive(Clone, Copy)]
struct PageEstimate {
    first: u32,
    count: u32,
    last_slot: Slot,
}

/// The queries for one page.
struct PagePlan {
    queries: Vec<(ShardId, Scan)>,
    /// The position after the queried slots, unless the scan ends with them.
    beyond: Option<u32>,
}

impl Scans {
    /// Splits the rest of a scan into the queries for its next page.
    fn plan(&self, owned: &SlotsByShard, rest: &Scan) -> PagePlan {
        let (first_slot, count) = (slot_of_position(rest.first), rest.keys_max);
        let estimate = self.estimates.lock()[rest.first as usize % ESTIMATES_MAX];
        let last_slot = estimate
            .filter(|it| it.first == rest.first && it.count == count && owned.len() > 1)
            .map_or(LAST_SLOT, |it| it.last_slot);
        let last = slot_position_last(last_slot);
        let among = rest.slots.intersection(&SlotSet::range(first_slot, last_slot));
        let parts = by_owner(owned, &among);
        // Twice an even share, because the first shard that stops ends the page.
        let share = count.min((2 * count).div_ceil(parts.len().max(1) as u32) + 1);
        let queries = parts.into_iter().map(|(shard, slots)| {
            let keys_max = if slots.contains(first_slot) { count } else { share };
            (shard, Scan { last, slots, keys_max, pattern: rest.pattern.clone(), ..*rest })
        });
        let beyond = last.checked_add(1).filter(|_| among != rest.slots);
        PagePlan { queries: queries.collect(), beyond }
    }

    /// Merges the shards' pages, and estimates the next page if this one is full.
    fn finish(&self, rest: &Scan, pages: Vec<Keys>, beyond: Option<u32>) -> Response {
        let count = rest.keys_max;
        let (keys, next) = merge_pages(pages, count as usize);
        if let Some(first) = next {
            let width = u64::from(first.saturating_sub(rest.first));
            let spare = width / 4 + width * SPARE_KEYS / u64::from(count);
            let last = u32::try_from(u64::from(first) + width + spare);
            let last_slot = last.map_or(LAST_SLOT, slot_of_position);
            let estimate = PageEstimate { first, count, last_slot };
            self.estimates.lock()[first as usize % ESTIMATES_MAX] = Some(estimate);
        }
        Response::Scanned { cursor: next.or(beyond).map_or(0, u64::from), keys }
    }
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Scans by position. A key has the same position in every shard, so a cursor survives migrations.
    pub(crate) async fn scan(
        &self,
        request: ScanRequest,
        caller: Caller,
    ) -> Result<Response, Error> {
        // Not a cursor that a scan returned: treat it as the end.
        let Ok(first) = u32::try_from(request.cursor) else {
            return Ok(Response::Scanned { cursor: 0, keys: Vec::new() });
        };
        let mut rest = rest_of(&request, first);
        // While another long scan runs, this one gets a short page.
        let is_long = rest.keys_max > SHORT_SCAN_KEYS_MAX;
        let permit = is_long.then(|| self.scans.long_scan.try_lock().ok()).flatten();
        if permit.is_none() {
            rest.keys_max = rest.keys_max.min(SHORT_SCAN_KEYS_MAX);
        }
        loop {
            let (seen, table) = (self.router.seen(), self.placed(caller.deadline).await?);
            let PagePlan { queries, beyond } = self.scans.plan(&self.owned_slots.of(&table), &rest);
            let asks = queries.into_iter().map(|(shard, scan)| {
                self.scan_shard(shard, scan, request.consistency, caller.clone())
            });
            let results = join_all(asks).await;
            let taken: usize = results.iter().flatten().map(Keys::payload_bytes).sum();
            let pages = results.into_iter().collect::<Result<Vec<Keys>, Error>>();
            let merged = pages.map(|pages| self.scans.finish(&rest, pages, beyond));
            let kept = merged.as_ref().map_or(0, Response::payload_bytes);
            caller.budget.release(taken - kept);
            match merged {
                Err(Error { reason: Reason::NotOwner { .. }, .. }) => {
                    self.wait_for_migration(seen, caller.deadline).await?;
                }
                // The keys of all shards together exceed the reply budget.
                Err(error) if is_over_budget(&error) && rest.keys_max > 1 => {
                    rest.keys_max = rest.keys_max.div_ceil(4);
                }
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
}

/// The request's slots from position `first` on, as one query.
fn rest_of(request: &ScanRequest, first: u32) -> Scan {
    let mut slots = SlotSet::range(slot_of_position(first), LAST_SLOT);
    if let Some(scope) = &request.scope.slots {
        slots = slots.intersection(scope);
    }
    Scan {
        database: request.scope.database,
        first,
        last: u32::MAX,
        slots,
        keys_max: request.count.max(1),
        pattern: request.pattern.clone(),
        key_type: request.key_type,
    }
}

/// The first `count` keys below the lowest position at which a shard stopped, and the position to resume at. Keys that
/// share a position stay together. `count` is at least 1.
fn merge_pages(pages: Vec<Keys>, count: usize) -> (Vec<Bytes>, Option<u32>) {
    let mut next = pages.iter().filter_map(|page| page.next).min();
    let found = pages.into_iter().flat_map(|page| page.positions.into_iter().zip(page.keys));
    let mut found: Vec<(u32, Bytes)> =
        found.filter(|(position, _)| next.is_none_or(|next| *position < next)).collect();
    found.sort_by_key(|(position, _)| *position);
    if let Some(end) = (count..found.len()).find(|at| found[*at].0 != found[at - 1].0) {
        next = Some(found[end].0);
        found.truncate(end);
    }
    (found.into_iter().map(|(_, key)| key).collect(), next)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftcache_core::cluster::ring;
    use raftcache_core::cluster::table::RoutingTable;
    use raftcache_core::types::KeyScope;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::dispatch::fan_out::OwnedSlots;

    fn names(positions: &[u32]) -> Vec<Bytes> {
        positions.iter().map(|position| Bytes::from(position.to_string())).collect()
    }

    fn page(positions: &[u32], next: Option<u32>) -> Keys {
        Keys { keys: names(positions), positions: positions.to_vec(), next }
    }

    /// Ascending positions of keys without hash tags.
    fn spread(keys: u32) -> Vec<u32> {
        let mut positions = Vec::from_iter((0..keys).map(|key| xxh3_64(&key.to_le_bytes()) as u32));
        positions.sort_unstable();
        positions.dedup();
        positions
    }

    /// A model of a shard's scan.
    fn answer(positions: &[u32], scan: &Scan) -> Keys {
        let later = positions[positions.partition_point(|at| *at < scan.first)..].iter().copied();
        let within = later.take_while(|at| *at <= scan.last);
        let mut own = within.filter(|at| scan.slots.contains(slot_of_position(*at)));
        let found = Vec::from_iter(own.by_ref().take(scan.keys_max as usize));
        page(&found, own.next())
    }

    /// Scans in pages of 100, and checks that each key of `slots` comes once. Returns the calls and the shard queries.
    fn walk(shards: u16, positions: &[u32], slots: &SlotSet) -> (usize, usize) {
        let owners = ring::assign(&Vec::from_iter((0..shards).map(ShardId)));
        let table = Arc::new(RoutingTable { slots: owners, ..RoutingTable::default() });
        let (owned, scans) = (OwnedSlots::default().of(&table), Scans::default());
        let mut request = ScanRequest {
            scope: KeyScope { slots: Some(slots.clone()), ..KeyScope::default() },
            cursor: 0,
            count: 100,
            pattern: None,
            key_type: None,
            consistency: Consistency::Linearizable,
        };
        let (mut found, mut calls, mut asked) = (Vec::new(), 0, 0);
        while calls == 0 || request.cursor != 0 {
            let rest = rest_of(&request, u32::try_from(request.cursor).unwrap());
            let PagePlan { queries, beyond } = scans.plan(&owned, &rest);
            let pages = queries.iter().map(|(_, scan)| answer(positions, scan)).collect();
            let Response::Scanned { cursor, keys } = scans.finish(&rest, pages, beyond) else {
                panic!("not a page")
            };
            assert!(keys.len() <= 100 && (cursor == 0 || cursor > request.cursor));
            found.extend(keys);
            (request.cursor, calls, asked) = (cursor, calls + 1, asked + queries.len());
        }
        let expected = positions.iter().copied().filter(|at| slots.contains(slot_of_position(*at)));
        assert_eq!(found, names(&Vec::from_iter(expected)));
        (calls, asked)
    }

    #[test]
    fn sparse_keys_fill_a_page_from_all_shards() {
        assert_eq!(walk(1, &spread(200), &SlotSet::all()), (2, 2));
        let (calls, _) = walk(6, &spread(200), &SlotSet::all());
        assert!(calls <= 3, "{calls} calls");
    }

    #[test]
    fn dense_keys_fill_a_page_from_the_owner_of_the_cursor() {
        let (calls, asked) = walk(6, &spread(100_000), &SlotSet::all());
        assert!(calls < 1_050 && asked < 1_500, "{calls} calls, {asked} queries");
    }

    #[test]
    fn a_wrong_estimate_loses_no_key() {
        let mut positions = spread(500);
        // Hash tags, also in the first and the last slot.
        positions.extend([0, 1 << 30, u32::MAX - 349].into_iter().flat_map(|at| at..=at + 349));
        positions.sort_unstable();
        positions.dedup();
        let some: SlotSet = (0..SLOTS).filter(|slot| slot % 4_096 < 100).map(Slot).collect();
        for slots in [SlotSet::all(), some, SlotSet::empty()] {
            let (calls, _) = walk(6, &positions, &slots);
            assert!(calls < 30, "{calls} calls");
        }
    }

    #[test]
    fn keys_are_answered_up_to_where_every_shard_has_looked() {
        let pages = vec![page(&[1, 9], Some(12)), page(&[3, 5], Some(8)), page(&[4, 20], None)];
        assert_eq!(merge_pages(pages, 10), (names(&[1, 3, 4, 5]), Some(8)));
        assert_eq!(merge_pages(vec![page(&[9], None), page(&[], None)], 10), (names(&[9]), None));
    }

    #[test]
    fn a_full_page_ends_between_positions() {
        let pages = vec![page(&[1, 9], None), page(&[3, 3, 5], None)];
        assert_eq!(merge_pages(pages, 2), (names(&[1, 3, 3]), Some(5)));
    }
}
