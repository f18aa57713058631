//! Advances a reader's cursor by a reply, and makes the events.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{ReadStep, Reader, RequestKind, SlotStart};
use crate::feed::cursor::Track;
use crate::feed::{
    Effect, FeedEvent, FeedHead, FeedPosition, FeedRead, FeedRecord, FeedReply, FeedRequest,
    KeyEffect, ListPage, ListRequest, Point, ReadFrom, RecordBody, ResyncReason,
};
use crate::types::{MigrationId, SlotSet};

/// A group in a reply.
#[derive(Clone, Copy)]
struct ReadGroup {
    /// Where the read began.
    from: FeedPosition,
    position: FeedPosition,
}

impl ReadGroup {
    /// Whether the group is new to the track, and the read has covered all that lies between them.
    fn extends(&self, track: &Track) -> bool {
        track.continues(&self.from) && track.position.point <= self.position.point
    }
}

impl Reader {
    /// Takes the reply to the last request for its shard.
    pub fn absorb(&mut self, request: &FeedRequest, reply: FeedReply) -> ReadStep {
        let mut step = ReadStep::default();
        let exchange = self.exchanges.entry(request.shard).or_default();
        let starts = std::mem::take(&mut exchange.starts);
        match request.from {
            ReadFrom::Now => {
                exchange.last_answered = RequestKind::Start;
                self.on_start(request, reply, starts, &mut step);
            }
            ReadFrom::Owned(migration) => {
                exchange.last_answered = RequestKind::Search;
                step.back_off = reply == FeedReply::Behind;
                self.on_search(request, reply, migration);
            }
            ReadFrom::Point(point) => {
                exchange.last_answered = RequestKind::Read;
                exchange.needs_leader = !matches!(reply, FeedReply::Read(_));
                self.on_read(request, reply, position_in(request, point), &mut step);
            }
        }
        while let Some(slots) = self.waits.deadlocked(&self.cursor) {
            self.resync(&slots, ResyncReason::TooOld);
        }
        let cursor = &self.cursor;
        self.searched.retain(|id, _| cursor.tracks().any(|(track, _)| track.moved == Some(*id)));
        step
    }

    fn on_start(
        &mut self,
        request: &FeedRequest,
        reply: FeedReply,
        starts: Vec<SlotStart>,
        step: &mut ReadStep,
    ) {
        let FeedReply::Read(FeedRead { next, head: Some(head), .. }) = reply else {
            step.back_off = true;
            return;
        };
        let track = Track {
            position: position_in(request, next),
            version_epoch: head.version_epoch,
            unlisted: self.options.list.then_some(0),
            moved: None,
            resync: None,
        };
        let started = self.by_reason(starts, &head);
        step.back_off = started.is_empty();
        for (reason, slots) in started {
            self.unstarted.remove_all(&slots);
            if let Some(reason) =
                reason.filter(|reason| reason.is_loss() && self.options.halt_on_loss)
            {
                self.halted.merge(&self.cursor.restrict(&slots));
                self.cursor.remove(&slots);
                step.events.push(FeedEvent::Halted { slots, reason });
                continue;
            }
            step.events
                .extend(reason.map(|reason| FeedEvent::Resync { slots: slots.clone(), reason }));
            match self.options.list {
                true => step.events.push(FeedEvent::ListingBegan { slots: slots.clone() }),
                false => step.caught_up.insert_all(&slots),
            }
            self.cursor.remove(&slots);
            self.cursor.insert(track, Arc::new(slots));
        }
    }

    /// The slots that start at this head, by the reason of their resync. Slots that advanced since the request are
    /// left out: the head may be older than their position.
    fn by_reason(
        &self,
        starts: Vec<SlotStart>,
        head: &FeedHead,
    ) -> BTreeMap<Option<ResyncReason>, SlotSet> {
        let mut started = BTreeMap::<_, SlotSet>::new();
        for SlotStart { slots, after } in starts {
            let (unchanged, reason) = match after {
                None => (self.unstarted.clone(), self.missed),
                Some((old, reason)) => {
                    let is_lost = old.version_epoch != head.version_epoch;
                    let reason = if is_lost { ResyncReason::DataLost } else { reason };
                    (self.cursor.slots_where(|track| *track == old), Some(reason))
                }
            };
            let slots = slots.intersection(&unchanged).intersection(&head.served);
            if !slots.is_empty() {
                started.entry(reason).or_default().insert_all(&slots);
            }
        }
        started
    }

    fn on_search(&mut self, request: &FeedRequest, reply: FeedReply, migration: MigrationId) {
        match reply {
            FeedReply::Read(read) => self.cursor.update(&self.slots, |track| {
                if track.moved == Some(migration) {
                    (track.moved, track.position) = (None, position_in(request, read.next));
                }
            }),
            FeedReply::TooOld | FeedReply::NotRecording => {
                self.searched.entry(migration).or_default().insert(request.shard);
            }
            FeedReply::Behind => {}
        }
    }

    fn on_read(
        &mut self,
        request: &FeedRequest,
        reply: FeedReply,
        from: FeedPosition,
        step: &mut ReadStep,
    ) {
        let reason = match reply {
            FeedReply::Read(FeedRead { records, next, head }) => {
                let stopped = self.deliver(from, records, &mut step.events);
                let end =
                    ReadGroup { from, position: position_in(request, stopped.unwrap_or(next)) };
                self.cursor.update(&self.slots, |track| {
                    if end.extends(track) {
                        track.position = end.position;
                    }
                });
                if let (Some(head), None) = (head, stopped) {
                    self.on_head(request, head, end.position, step);
                }
                return;
            }
            FeedReply::TooOld if request.confirm => ResyncReason::TooOld,
            // The shard has lost entries that the reader has seen.
            FeedReply::Behind if request.confirm => ResyncReason::DataLost,
            FeedReply::TooOld | FeedReply::Behind | FeedReply::NotRecording => {
                step.back_off = reply != FeedReply::TooOld;
                return;
            }
        };
        self.resync(&self.slots_at(from), reason);
    }

    fn slots_at(&self, position: FeedPosition) -> SlotSet {
        self.cursor.slots_where(|track| track.is_reading() && track.position == position)
    }

    /// Returns the point of a group that has to wait, if there is one.
    fn deliver(
        &mut self,
        from: FeedPosition,
        records: Vec<FeedRecord>,
        events: &mut Vec<FeedEvent>,
    ) -> Option<Point> {
        events.reserve(records.len());
        let mut records = records.into_iter();
        while let Some(members) = records.as_slice().chunk_by(|a, b| a.point == b.point).next() {
            let (point, count) = (members[0].point, members.len());
            let group = ReadGroup { from, position: FeedPosition { point, ..from } };
            if count > 1 && self.must_wait(group, members) {
                return Some(point);
            }
            for record in records.by_ref().take(count) {
                let effect = self.on_record(group, record.body);
                events.extend(
                    effect.map(|effect| FeedEvent::Change { position: group.position, effect }),
                );
            }
        }
        None
    }

    fn must_wait(&mut self, group: ReadGroup, members: &[FeedRecord]) -> bool {
        let keys = members.iter().filter_map(|record| match &record.body {
            RecordBody::Effect(Effect::Key(key)) => Some(key),
            _ => None,
        });
        let absent = keys.clone().filter(|key| self.track_of(group, key).is_none());
        if [0, keys.count()].contains(&absent.clone().count()) {
            return false;
        }
        let absent = absent.map(KeyEffect::slot).collect();
        // A start that is in flight could place a slot before the group, and so deliver the rest of it later.
        let starts = self.exchanges.values_mut().flat_map(|exchange| &mut exchange.starts);
        starts.for_each(|start| start.slots.remove_all(&absent));
        self.waits.must_wait(&self.cursor, group.position, absent, self.requests)
    }

    /// The key's track, if the group extends it.
    fn track_of(&self, group: ReadGroup, key: &KeyEffect) -> Option<&Track> {
        let (track, _) = self.cursor.tracks().find(|(_, slots)| slots.contains(key.slot()))?;
        group.extends(track).then_some(track)
    }

    fn on_record(&mut self, group: ReadGroup, body: RecordBody) -> Option<Effect> {
        match body {
            RecordBody::Effect(Effect::Key(key)) => {
                // A later page has the newer state of a key that is not listed yet.
                let unlisted = self.track_of(group, &key)?.unlisted;
                unlisted.is_none_or(|first| key.scan_position < first).then_some(Effect::Key(key))
            }
            RecordBody::Effect(Effect::Flush { slots, database }) => {
                let slots =
                    slots.intersection(&self.cursor.slots_where(|track| group.extends(track)));
                (!slots.is_empty()).then_some(Effect::Flush { slots, database })
            }
            RecordBody::Moved { migration, slots } => {
                self.cursor.update(&slots, |track| {
                    if group.extends(track) {
                        (track.moved, track.position) = (Some(migration), group.position);
                    }
                });
                None
            }
        }
    }

    fn on_head(
        &mut self,
        request: &FeedRequest,
        head: FeedHead,
        end: FeedPosition,
        step: &mut ReadStep,
    ) {
        // A fenced slot may already take writes in its target, which need not share this shard's later epochs.
        let mut current = self.slots_at(end).intersection(&head.served);
        self.cursor.update(&current, |track| track.version_epoch = head.version_epoch);
        if let Some(exchange) = self.exchanges.get(&request.shard).filter(|_| request.confirm) {
            self.waits.on_confirmed(exchange.request, &current);
        }
        match (&request.list, head.page) {
            (Some(list), Some(page)) => self.on_page(list, page, &current, &mut step.events),
            (Some(_), None) => step.back_off = step.events.is_empty(),
            (None, _) => step.back_off = self.waits.awaits(&self.cursor, request.shard),
        }
        let listing = self.cursor.tracks().filter(|(track, _)| track.unlisted.is_some());
        listing.for_each(|(_, slots)| current.remove_all(slots));
        step.caught_up = current;
    }

    fn on_page(
        &mut self,
        list: &ListRequest,
        page: ListPage,
        current: &SlotSet,
        events: &mut Vec<FeedEvent>,
    ) {
        let slots = self.cursor.slots_where(|track| track.unlisted == Some(list.first));
        let slots = slots.intersection(&list.slots).intersection(current);
        events.extend(
            page.keys.into_iter().filter(|key| slots.contains(key.slot())).map(FeedEvent::Listed),
        );
        self.cursor.update(&slots, |track| track.unlisted = page.next);
        if page.next.is_none() && !slots.is_empty() {
            events.push(FeedEvent::ListingEnded { slots });
        }
    }
}

fn position_in(request: &FeedRequest, point: Point) -> FeedPosition {
    FeedPosition { shard: request.shard, generation: request.generation, point }
}
