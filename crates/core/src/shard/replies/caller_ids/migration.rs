//! The ids that leave with migrating slots, and those that arrive.
//!
//! One slot can have millions of ids, and a fence has no time for them. So the leader reads them page by page while it
//! serves the slots, and notes the later changes of the pages that it has read. Only the last changes follow the fence.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::clock::IdTime;
use super::hashes::{BUCKETS, SlotHash};
use super::recent_replies::{PAGES, RecentReply, page_of};
use super::section::{IdSection, ids_record};
use super::{BUCKETS_PER_PAGE, CallerIds};
use crate::types::SlotSet;
use crate::types::limits::MIGRATION_PART_BYTES;

/// A record ends with the section that reaches this size.
const RECORD_BYTES: usize = MIGRATION_PART_BYTES / 2;

/// The progress of an outgoing migration; not replicated.
#[derive(Debug)]
pub(super) struct OutgoingIds {
    slots: SlotSet,
    /// The pages below this one were read.
    next_page: usize,
    /// Unsent records, and the body of the next one.
    records: VecDeque<Bytes>,
    body: BytesMut,
}

impl OutgoingIds {
    fn push(&mut self, section: &IdSection) {
        section.put(&mut self.body);
        if self.body.len() >= RECORD_BYTES {
            self.end_record();
        }
    }

    fn end_record(&mut self) {
        if !self.body.is_empty() {
            self.records.push_back(ids_record(&self.body.split()));
        }
    }

    fn moves(&self, hash: SlotHash) -> bool {
        hash.is_wide() || self.has_slot_of(hash)
    }

    fn has_slot_of(&self, hash: SlotHash) -> bool {
        hash.slot().is_some_and(|slot| self.slots.contains(slot))
    }

    pub(super) fn on_hash(&mut self, bucket: usize, hash: SlotHash) {
        if bucket / BUCKETS_PER_PAGE < self.next_page && self.moves(hash) {
            self.push(&IdSection::Hashes(bucket, Arc::new(vec![hash])));
        }
    }

    /// `hashes` are those of the reply's id. The reply of a wide hash stays here, or every migration would copy it.
    pub(super) fn on_reply(&mut self, reply: RecentReply<'_>, hashes: &[SlotHash]) {
        if page_of(reply.hash) < self.next_page && hashes.iter().any(|one| self.has_slot_of(*one)) {
            let mut record = Vec::new();
            reply.put(&mut record);
            self.push(&IdSection::Replies(Arc::new(record)));
        }
    }
}

impl CallerIds {
    /// Starts tracking the ids of these slots, in place of any others.
    pub fn follow(&mut self, slots: SlotSet) {
        let next_page = if self.hashes.len() == 0 { PAGES } else { 0 };
        let (records, body) = (VecDeque::new(), BytesMut::new());
        self.outgoing = Some(Box::new(OutgoingIds { slots, next_page, records, body }));
    }

    pub fn unfollow(&mut self) {
        self.outgoing = None;
    }

    /// Whether some tracked ids were not sent once yet.
    pub fn has_unread(&self) -> bool {
        self.outgoing.as_ref().is_some_and(|outgoing| outgoing.next_page < PAGES)
    }

    /// Reads further pages: enough for a record, and few enough for the machine's lock.
    pub fn read_pages(&mut self) {
        let Some(mut outgoing) = self.outgoing.take() else { return };
        let mut visited = 0;
        while outgoing.next_page < PAGES && outgoing.records.is_empty() && visited < 256 * 1024 {
            visited += self.read_page(&mut outgoing);
        }
        outgoing.end_record();
        self.outgoing = Some(outgoing);
    }

    /// Returns the work, counted in hashes.
    fn read_page(&self, outgoing: &mut OutgoingIds) -> usize {
        let (page, mut visited) = (outgoing.next_page, 0);
        outgoing.next_page += 1;
        for bucket in page * BUCKETS_PER_PAGE..(page + 1) * BUCKETS_PER_PAGE {
            let all = self.hashes.bucket(bucket);
            let moving = Arc::new(all.iter().copied().filter(|one| outgoing.moves(*one)).collect());
            IdSection::of_hashes(bucket, &moving).iter().for_each(|one| outgoing.push(one));
            visited += all.len();
        }
        for reply in self.replies.page(page) {
            outgoing.on_reply(reply, self.hashes.of(reply.hash));
            visited += 16;
        }
        visited
    }

    /// Takes the complete records for the target.
    pub fn take_records(&mut self) -> VecDeque<Bytes> {
        self.outgoing.as_mut().map(|one| std::mem::take(&mut one.records)).unwrap_or_default()
    }

    /// Ends the tracking at the fence, and returns the last records.
    pub fn take_last_records(&mut self) -> Vec<Bytes> {
        let Some(mut outgoing) = self.outgoing.take() else { return Vec::new() };
        outgoing.push(&IdSection::Horizon(self.horizon));
        outgoing.end_record();
        outgoing.records.into()
    }

    /// For a recovery: the horizon, and the hashes that hold for these slots. Each item has the size of a record.
    pub fn encode_hashes<'a>(
        &'a self,
        slots: &'a SlotSet,
    ) -> impl Iterator<Item = Bytes> + Send + 'a {
        let of_bucket = move |bucket: usize| {
            let holds = |one: &SlotHash| one.slot().is_none_or(|slot| slots.contains(slot));
            let hashes = Vec::from_iter(self.hashes.bucket(bucket).iter().copied().filter(holds));
            IdSection::of_hashes(bucket, &Arc::new(hashes))
        };
        let mut sections =
            (0..BUCKETS).flat_map(of_bucket).chain([IdSection::Horizon(self.horizon)]).fuse();
        std::iter::from_fn(move || {
            let mut body = BytesMut::new();
            while body.len() < RECORD_BYTES
                && let Some(section) = sections.next()
            {
                section.put(&mut body);
            }
            (!body.is_empty()).then(|| body.freeze())
        })
    }

    /// Drops the hashes of slots that have left, so that the new owner answers their retries. The replies expire.
    pub fn remove_slots(&mut self, gone: &SlotSet, kept: &SlotSet) {
        let has_left = |one: SlotHash| {
            one.slot().is_some_and(|slot| gone.contains(slot) && !kept.contains(slot))
        };
        (0..BUCKETS).for_each(|bucket| self.hashes.remove(bucket, has_left));
    }

    /// Adds the ids of slots that migrated here, or of a survivor. `theirs` is the source's time at its fence.
    pub fn merge(
        &mut self,
        sections: impl Iterator<Item = IdSection>,
        theirs: IdTime,
        now: IdTime,
    ) {
        let (mut hashes, mut replies) = (vec![Vec::new(); BUCKETS], vec![Vec::new(); PAGES]);
        let last_use = |tick: u8| now.convert(theirs.end_of(tick), theirs);
        for section in sections {
            match section {
                IdSection::Horizon(source) => {
                    self.forget_before(now.convert(source.forgotten, theirs));
                    self.expect_in_sessions(now.convert(source.in_sessions_until, theirs));
                }
                IdSection::Hashes(bucket, some) => {
                    for one in some.iter() {
                        let used = last_use(one.tick());
                        match theirs.has_expired(one.tick()) {
                            true => self.forget_before(IdTime(used.0 + 1)),
                            false => hashes[bucket].push(one.with_tick(used.tick())),
                        }
                    }
                }
                IdSection::Replies(records) => {
                    for one in RecentReply::all(&records).filter(|r| !theirs.has_expired(r.tick)) {
                        let tick = last_use(one.tick).tick();
                        RecentReply { tick, ..one }.put(&mut replies[page_of(one.hash)]);
                    }
                }
            }
        }
        for (bucket, new) in hashes.into_iter().enumerate() {
            if let Some(outgoing) = &mut self.outgoing {
                new.iter().for_each(|one| outgoing.on_hash(bucket, *one));
            }
            self.hashes.merge(bucket, &new, now);
        }
        for (page, new) in replies.into_iter().enumerate() {
            self.replies.merge(page, &new, now, self.page_bytes_max());
        }
    }
}
