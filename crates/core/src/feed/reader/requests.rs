//! Decides which shard a reader asks, and for what.

use std::collections::BTreeSet;

use super::{Reader, RequestKind, SlotStart};
use crate::feed::cursor::Track;
use crate::feed::{FeedPosition, FeedRequest, ListRequest, ReadFrom, ResyncReason, Topology};
use crate::types::{MigrationId, ShardId, Slot, SlotSet};

impl Reader {
    /// The shards to ask. They change with each reply and with the routing table.
    pub fn shards(&self, table: &impl Topology) -> Vec<ShardId> {
        let mut shards: BTreeSet<ShardId> = owners(&self.starts(table), table).collect();
        shards.extend(self.searches(table).map(|(shard, _)| shard));
        for (track, _) in self.cursor.tracks().filter(|(track, _)| track.is_reading()) {
            let FeedPosition { shard, generation, .. } = track.position;
            if table.generation(shard) == Some(generation)
                && !self.waits.blocks(&self.cursor, shard)
            {
                shards.insert(shard);
            }
        }
        shards.into_iter().collect()
    }

    /// The next request for this shard. The reply to an earlier one must not be absorbed afterwards.
    pub fn request(&mut self, shard: ShardId, table: &impl Topology) -> Option<FeedRequest> {
        let generation = table.generation(shard)?;
        let starts = self.starts(table);
        let has_start = owners(&starts, table).any(|owner| owner == shard);
        let search = self.searches(table).filter(|(asked, _)| *asked == shard).min();
        let unread = self.cursor.first_unread(shard, generation);
        let unread = unread.filter(|_| !self.waits.blocks(&self.cursor, shard));
        let due = [
            search.map(|(_, migration)| (RequestKind::Search, ReadFrom::Owned(migration))),
            has_start.then_some((RequestKind::Start, ReadFrom::Now)),
            unread.map(|position| (RequestKind::Read, ReadFrom::Point(position.point))),
        ];
        let exchange = self.exchanges.entry(shard).or_default();
        let (kind, from) =
            due.into_iter().flatten().min_by_key(|(kind, _)| *kind <= exchange.last_answered)?;
        self.requests += 1;
        exchange.request = self.requests;
        exchange.starts = starts;
        // This includes a read between two starts or searches, because a replica may hold an unconfirmed one.
        let confirm = has_start
            || search.is_some()
            || exchange.needs_leader
            || self.waits.awaits(&self.cursor, shard);
        Some(FeedRequest {
            shard,
            generation,
            confirm,
            from,
            slots: self.slots.clone(),
            filter: self.options.filter.clone(),
            list: unread
                .filter(|_| kind == RequestKind::Read)
                .and_then(|from| self.next_page(from)),
            bytes_max: self.options.bytes_max,
        })
    }

    fn next_page(&self, from: FeedPosition) -> Option<ListRequest> {
        self.cursor.tracks().find_map(|(track, slots)| {
            let first = track.unlisted.filter(|_| track.continues(&from))?;
            Some(ListRequest { slots: slots.clone(), first })
        })
    }

    fn starts(&self, table: &impl Topology) -> Vec<SlotStart> {
        let ended = self.cursor.tracks().filter_map(|(track, slots)| {
            let after = Some((*track, track.resync.max(self.end_of(track, table))?));
            Some(SlotStart { slots: slots.clone(), after })
        });
        let unstarted =
            (!self.is_started()).then(|| SlotStart { slots: self.unstarted.clone(), after: None });
        ended.chain(unstarted).collect()
    }

    /// Why no shard of this table continues the track. The result is not stored: if the table is outdated, the owner
    /// that it names does not serve the slots, and the track continues with a later table.
    fn end_of(&self, track: &Track, table: &impl Topology) -> Option<ResyncReason> {
        if let Some(migration) = track.moved {
            let targets = self.possible_targets(track, migration, table);
            return targets.is_empty().then_some(ResyncReason::TooOld);
        }
        match table.generation(track.position.shard) {
            Some(generation) if generation == track.position.generation => None,
            Some(generation) if generation > track.position.generation => {
                Some(ResyncReason::DataLost)
            }
            _ => Some(ResyncReason::TooOld),
        }
    }

    /// The source does not know a migration's target. It is the slots' owner, unless they have migrated again.
    fn searches(&self, table: &impl Topology) -> impl Iterator<Item = (ShardId, MigrationId)> {
        let mut searches = Vec::new();
        for (track, slots) in self.cursor.tracks() {
            let (Some(migration), None) = (track.moved, track.resync) else { continue };
            let targets = self.possible_targets(track, migration, table);
            let owner = slots.iter().next().and_then(|slot| table.owner(slot));
            match owner.filter(|owner| targets.contains(owner)) {
                Some(owner) => searches.push((owner, migration)),
                None => searches.extend(targets.into_iter().map(|shard| (shard, migration))),
            }
        }
        searches.into_iter()
    }

    fn possible_targets(
        &self,
        track: &Track,
        migration: MigrationId,
        table: &impl Topology,
    ) -> Vec<ShardId> {
        let searched = self.searched.get(&migration);
        let mut shards = table.shards();
        shards.retain(|shard| {
            *shard != track.position.shard
                && !searched.is_some_and(|searched| searched.contains(shard))
        });
        shards
    }
}

/// The owners of the slots, with repetitions.
fn owners(starts: &[SlotStart], table: &impl Topology) -> impl Iterator<Item = ShardId> {
    let ranges = starts.iter().map(|start| &start.slots).flat_map(SlotSet::ranges);
    let mut previous = None;
    ranges
        .flat_map(|(first, last)| first.0..=last.0)
        .filter_map(|slot| table.owner(Slot(slot)))
        .filter(move |owner| previous.replace(*owner) != Some(*owner))
}
