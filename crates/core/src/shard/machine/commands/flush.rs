//! `Flush`: empties one database or all, in one log entry (docs/adr/0014-transactions.md).
//!
//! It is never split: between two steps, a client could rename a key into the part that is done (INV-4).
//!
//! Dropping 64 MiB of entries takes tens of milliseconds. So a flush of most keys only moves the keyspace aside and takes
//! the others back. The caller drops the rest outside apply (`Machine::take_garbage`). A running snapshot continues in
//! the entries that were moved aside: with its pre-images, they are the state at the snapshot's point.
//!
//! If many keys go and many stay, a replica applies the entry outside its runtime (`Machine::takes_long`).
//!
//! A refusal that asks for a long entry would not do. It could stop neither the commit of a cross-shard batch nor the
//! pipelined updates of a follower cluster.

use crate::feed::{Effect, FeedEvent};
use crate::shard::digest::EntrySums;
use crate::shard::eviction::{Links, tick_of};
use crate::shard::follower::next_step;
use crate::shard::keyspace::{EntryId, Keyspace, slot_position, slot_position_last};
use crate::shard::machine::Machine;
use crate::shard::migration::ownership::SlotState;
use crate::testing::tiny;
use crate::types::batch_commit::CommitDecision;
use crate::types::commands::CommitRecord;
use crate::types::{Batch, Command, Database, Flush, FlushTarget, Reply, SlotSet};

/// Keys that the flushes of an entry may remove or take back on the runtime. Each takes about a microsecond.
const SHORT_FLUSH_KEYS_MAX: usize = 4_096;
/// Keys are taken back if they are less than one part in this many. Until the rest is dropped, small ones are held twice.
const TAKEN_BACK_SHARE: usize = 3;

/// How a flush removes its keys.
#[derive(Clone, Copy, Debug)]
enum FlushMethod {
    /// All keys are moved aside.
    Clear,
    /// All keys are moved aside, and those of the other databases are taken back. The replicated state is the same as
    /// after `KeyByKey`.
    KeepOthers(Database),
    KeyByKey,
}

impl Machine {
    /// The clock, the limit, the sessions and the ticks of the eviction order stay. Locks are removed too: their
    /// tokens still grow, so a caller that checks them is safe. Staged data is not flushed.
    ///
    /// Refused while other slots are fenced: their entries would have to be kept key by key.
    pub(super) fn flush(&mut self, flush: &Flush, version: u64) -> Reply {
        if !self.may_flush(flush) {
            return Reply::Refused(self.not_owner());
        }
        let (slots, database) = (&flush.slots, flush.target.database());
        self.record_flush(flush);
        self.removals.note_all(version);
        self.removed_keys.on_flush(database);
        self.note_all_changed();
        self.popped.remove_slots(slots, database);
        if let Some(watcher) = &self.watcher {
            watcher.all_changed();
        }
        if self.keyspace.is_empty() {
            return Reply::Done;
        }
        match self.flush_method(slots, database) {
            FlushMethod::Clear => {
                self.garbage.histories.push(self.order.clear());
                self.move_aside(|_, _| {});
            }
            FlushMethod::KeepOthers(flushed) => {
                self.order.clear_queues();
                self.move_aside(|machine, taken| machine.take_back(taken, flushed));
            }
            FlushMethod::KeyByKey => self.flush_key_by_key(slots, database),
        }
        Reply::Done
    }

    pub(in crate::shard::machine) fn may_flush(&self, flush: &Flush) -> bool {
        self.ownership.owned().contains_all(&flush.slots)
            && self.ownership.moves().all(|(_, slot_state)| slot_state != SlotState::Fenced)
            && (flush.target != FlushTarget::Unspecified
                || self.keyspace.holds_only(Database::ZERO))
    }

    fn flush_method(&self, slots: &SlotSet, database: Option<Database>) -> FlushMethod {
        match database.filter(|database| !self.keyspace.holds_only(*database)) {
            // A flush of all shards repeats for the slots that migrated here meanwhile.
            _ if !slots.contains_all(self.ownership.owned()) => FlushMethod::KeyByKey,
            None => FlushMethod::Clear,
            Some(database)
                if self.level.has_bulk_flushes()
                    && TAKEN_BACK_SHARE * self.keys_beside(database) < self.keyspace.len()
                    && self.ownership.hidden().is_empty() =>
            {
                FlushMethod::KeepOthers(database)
            }
            Some(_) => FlushMethod::KeyByKey,
        }
    }

    fn keys_beside(&self, database: Database) -> usize {
        self.keyspace.len() - self.keyspace.totals(database).keys
    }

    /// Empties the keyspace. `refill` sees the old one before it becomes garbage.
    fn move_aside(&mut self, refill: impl FnOnce(&mut Self, &Keyspace)) {
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.restart();
        }
        let taken = self.keyspace.take_entries();
        self.garbage.deadlines.push(std::mem::take(&mut self.deadlines));
        (self.content_digest, self.order_digest) = (0, 0);
        refill(self, &taken);
        match self.walk.as_mut() {
            Some(walk) => self.garbage.sources.extend(walk.flushed(taken)),
            None => self.garbage.sources.push(taken),
        }
    }

    /// Fills the empty keyspace with the entries of the other databases. They keep their places in the eviction order.
    fn take_back(&mut self, taken: &Keyspace, flushed: Database) {
        let kept = taken.places_in(|of| of != flushed, 0, u32::MAX);
        let mut kept = Vec::from_iter(kept.map(|(_, id)| (taken.link(id).mark, id)));
        kept.sort_unstable_by_key(|(mark, _)| tick_of(*mark));
        let mut sums = EntrySums::default();
        for (mark, old_id) in kept {
            let (entry, id) = (taken.get(old_id), self.keyspace.take_back(taken, old_id));
            self.deadlines.insert(&entry, id);
            if !entry.is_lock() {
                self.order.import(&mut self.keyspace, id, mark);
            }
            sums.add(&entry, mark);
        }
        (self.content_digest, self.order_digest) = (sums.content_digest, sums.order_digest);
    }

    fn flush_key_by_key(&mut self, slots: &SlotSet, database: Option<Database>) {
        for id in Vec::from_iter(self.flushed_ids(slots, database)) {
            let (hash, version) = self.discard(id);
            if !self.level.has_bulk_flushes() {
                self.removals.note(hash, version);
            }
        }
    }

    fn flushed_ids(
        &self,
        slots: &SlotSet,
        database: Option<Database>,
    ) -> impl Iterator<Item = EntryId> {
        let is_flushed = move |of: Database| database.is_none_or(|flushed| of == flushed);
        let places = slots.ranges().into_iter().flat_map(move |(first, last)| {
            self.keyspace.places_in(is_flushed, slot_position(first), slot_position_last(last))
        });
        places.map(|(_, id)| id)
    }

    /// Whether the flushes of an ordinary entry have so much work in this state that it must be applied outside the
    /// runtime. Each replica decides by itself: the answer changes no result.
    #[inline]
    pub fn takes_long(&self, batch: &Batch) -> bool {
        let keys_max = tiny::or(SHORT_FLUSH_KEYS_MAX, 2);
        if self.keyspace.len() <= keys_max {
            return false;
        }
        if self.walk_takes_long() {
            return batch.writes.iter().any(|write| self.may_walk(&write.command));
        }
        let (mut keys, mut parts) = (0, None);
        let mut add = |slots: &SlotSet, database: Option<Database>| {
            keys += match self.flush_method(slots, database) {
                // An earlier write of the entry may give another database its first key.
                FlushMethod::Clear if database.is_some() && !self.level.has_bulk_flushes() => {
                    self.keyspace.len()
                }
                FlushMethod::Clear => 0,
                FlushMethod::KeepOthers(flushed) => self.keys_beside(flushed),
                FlushMethod::KeyByKey => {
                    self.flushed_ids(slots, database).take(keys_max + 1).count()
                }
            };
        };
        for write in &batch.writes {
            match &write.command {
                Command::Flush(flush) => add(&flush.slots, flush.target.database()),
                Command::CrossShard(record) => self
                    .flushes_of(record)
                    .for_each(|flush| add(&flush.slots, flush.target.database())),
                Command::Replicate(replicate) => {
                    let parts = parts.get_or_insert_with(|| self.copy.parts().to_vec());
                    for event in next_step(parts, replicate).into_iter().flat_map(|it| it.events) {
                        if let FeedEvent::Change {
                            effect: Effect::Flush { slots, database }, ..
                        } = event
                        {
                            add(&slots.intersection(self.ownership.owned()), database);
                        }
                    }
                }
                _ => {}
            }
        }
        keys > keys_max
    }

    /// Whether even a short walk of the keys would first sort many, because their places are deferred.
    #[inline]
    pub fn walk_takes_long(&self) -> bool {
        self.keyspace.has_deferred_places() && self.keyspace.len() > SHORT_FLUSH_KEYS_MAX
    }

    /// Whether the command may walk the keys by their places.
    fn may_walk(&self, command: &Command) -> bool {
        match command {
            Command::CrossShard(record) => self.may_commit_walk(record),
            Command::Flush(_)
            | Command::SwapDatabases(_)
            | Command::Migrate(_)
            | Command::Replicate(_)
            | Command::SetRole(_) => true,
            _ => false,
        }
    }

    fn may_commit_walk(&self, record: &CommitRecord) -> bool {
        let prepare = match record {
            CommitRecord::Prepare(prepare) => Some(prepare),
            CommitRecord::Finish { batch, .. } => self.batches.get(*batch).map(|one| &one.prepare),
            CommitRecord::Inquire { .. } => None,
        };
        prepare.is_some_and(|it| it.body.writes().any(|write| self.may_walk(&write.command)))
    }

    /// The flushes of the cross-shard batch that a record may commit.
    fn flushes_of<'a>(&'a self, record: &'a CommitRecord) -> impl Iterator<Item = &'a Flush> {
        let (prepare, swapping) = match record {
            CommitRecord::Prepare(prepare) if prepare.participants.len() <= 1 => {
                (Some(prepare), None)
            }
            CommitRecord::Finish { batch, decision } if *decision != CommitDecision::Abort => {
                let prepared = self.batches.get(*batch);
                (prepared.map(|one| &one.prepare), prepared.filter(|one| one.progress.is_some()))
            }
            _ => (None, None),
        };
        let first = swapping.and_then(|one| one.progress).map_or(0, |progress| progress.write);
        let writes = prepare.into_iter().flat_map(|prepare| prepare.body.writes()).skip(first);
        writes
            .filter_map(|write| match &write.command {
                Command::Flush(flush) => Some(flush),
                _ => None,
            })
            // Only the last step of a swap runs the writes behind it.
            .take_while(move |_| swapping.is_none_or(|one| self.next_swapped(one).1.is_none()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::commands::tests::*;
    use crate::shard::machine::tests::call_rows::{redis, restored};
    use crate::shard::machine::tests::{apply, at, config_at};
    use crate::shard::snapshot::restore::MachineRestorer;
    use crate::types::{Condition, EvictionPolicy, Expiry, Level, Lock, Set, SetEviction, Slot};

    #[test]
    fn everything_goes_and_the_rest_stays() {
        let mut machine = machine();
        let empty = machine.digest();
        for n in 0..100 {
            run(&mut machine, put(&format!("k{n}"), "v"));
        }
        assert_eq!(run(&mut machine, Command::Flush(Flush::all())), Reply::Done);
        let stats = machine.stats();
        assert_eq!((stats.keys, stats.bytes, stats.log_time_ms), (0, 0, TIME_MS));
        assert_ne!(machine.digest(), empty, "the ticks of the order go on");
        assert!(!machine.take_garbage().is_empty());
        assert!(machine.take_garbage().is_empty());
        run(&mut machine, put("k1", "w"));
        assert_eq!(get(&machine, "k1").map(|f| f.value), Some(text("w")));
        assert_eq!(machine.keys_by_recency().count(), 1);
    }

    /// A snapshot that was begun before the flush is the state at its point, also when a second
    /// flush comes, and its walk ends with the memory given back.
    #[test]
    fn a_walk_goes_on_in_what_was_flushed() {
        let mut machine = machine();
        for n in 0..300 {
            run(&mut machine, put(&format!("k{n}"), "v"));
        }
        let digest = machine.digest();
        machine.snapshot_begin();
        let mut restorer = MachineRestorer::new();
        let mut push = |machine: &mut Machine| {
            let chunk = machine.snapshot_chunk(1_000);
            chunk
                .map(|chunk| restorer.push(chunk))
                .transpose()
                .expect("the chunk is sound")
                .is_some()
        };
        push(&mut machine);
        run(&mut machine, put("k299", "changed before the flush"));
        run(&mut machine, Command::Flush(Flush::all()));
        run(&mut machine, put("k5", "new"));
        push(&mut machine);
        run(&mut machine, Command::Flush(Flush::all()));
        run(&mut machine, put("k6", "newer"));
        while push(&mut machine) {}
        machine.snapshot_end();
        let restored = restorer.finish().expect("the snapshot is whole");
        assert_eq!(restored.digest(), digest);
        assert_eq!(restored.stats().keys, 300);
        assert_eq!(machine.stats().keys, 1);
        assert_eq!(machine.take_garbage().sources.len(), 2, "both are given back");
    }

    /// A full shard with strings, deadlines, a lock and a large list. `others` in ten keys are not in database 1.
    fn filled(level: Level, policy: EvictionPolicy, others: usize) -> Machine {
        let settings = SetEviction { policy, entries_max: 400, ..SetEviction::default() };
        let mut machine = Machine::new(config_at(level, 64 << 20)).with_eviction(settings);
        for n in (0..450).chain((0..450).step_by(7)) {
            let database = Database::new(if n % 10 < others { 2 * (n / 10 % 2) } else { 1 });
            let expiry = [Expiry::Never, Expiry::AfterMs(n as u64 + 1)][n % 3 / 2];
            let set = set("", &"v".repeat(n * 3), expiry, Condition::Always);
            let key = database.unwrap().stored_key(n.to_string().into());
            run(&mut machine, Command::Set(Set { key, ..set }));
        }
        let lock = Lock { key: "lock".into(), owner: "me".into(), ttl_ms: 200, locks_max: 9 };
        run(&mut machine, Command::Lock(lock));
        redis(&mut machine, &format!("rpush list {}", "w".repeat(20_000)));
        machine.take_garbage();
        machine
    }

    fn flush_of(number: u8, slots: SlotSet) -> Command {
        let target = FlushTarget::Database(Database::new(number).unwrap());
        Command::Flush(Flush { slots, target })
    }

    #[test]
    fn a_flush_that_would_sort_deferred_places_takes_long() {
        let mut machine = Machine::new(config_at(Level::MAX, 64 << 20));
        machine.defer_places();
        for n in 0..=SHORT_FLUSH_KEYS_MAX {
            run(&mut machine, put(&format!("k{n}"), "v"));
        }
        let flush = at(0, vec![flush_of(1, SlotSet::all()).into()]);
        assert!(machine.takes_long(&flush));
        assert!(!machine.takes_long(&at(0, vec![put("k", "v").into()])));
        assert!(machine.has_deferred_places(), "the question has sorted nothing");
        machine.build_places();
        assert!(!machine.takes_long(&flush), "that database is empty");
    }

    #[test]
    fn taking_the_other_databases_back_equals_removing_key_by_key() {
        for policy in [EvictionPolicy::Lru, EvictionPolicy::S3Fifo, EvictionPolicy::VolatileLfu] {
            let [mut bulk, mut single] = [(); 2].map(|()| filled(Level::MAX, policy, 2));
            let mut before = MachineRestorer::new();
            let digest = bulk.digest();
            bulk.snapshot_begin();
            before.push(bulk.snapshot_chunk(20_000).unwrap()).unwrap();
            (0..5).for_each(|_| bulk.tick_idle_clock());
            single.flush_key_by_key(&SlotSet::all(), Database::new(1));
            for machine in [&mut bulk, &mut single] {
                assert_eq!(run(machine, flush_of(1, SlotSet::all())), Reply::Done);
            }
            assert_eq!(bulk.digest(), single.digest(), "INV-3");
            assert_eq!(bulk.keyspace.idle_s(bulk.id_of(b"list").unwrap()), 4);
            while let Some(chunk) = bulk.snapshot_chunk(20_000) {
                before.push(chunk).unwrap();
            }
            assert_eq!(before.finish().unwrap().digest(), digest);
            bulk.snapshot_end();
            assert_eq!(bulk.take_garbage().sources.len(), 1, "the keyspace was moved aside");
            // The kept keys expire and are evicted alike.
            for n in 0..500 {
                let write = set(&format!("n{n}"), "v", Expiry::AfterMs(999), Condition::Always);
                let batch = at(n, vec![Command::Set(write).into()]);
                assert_eq!(apply(&mut bulk, &batch), apply(&mut single, &batch));
                assert_eq!(bulk.digest(), single.digest(), "INV-3");
            }
            assert_eq!(restored(&mut bulk).digest(), single.digest());
        }
    }

    #[test]
    fn a_flush_takes_long_if_many_keys_go_and_many_stay() {
        let takes_long = |level, [kept, flushed]: [usize; 2], slots: SlotSet| {
            let mut machine = Machine::new(config_at(level, 64 << 20));
            for n in 0..kept + flushed {
                let database = Database::new(u8::from(n >= kept)).unwrap();
                let key = database.stored_key(n.to_string().into());
                let set = set("", "v", Expiry::Never, Condition::Always);
                run(&mut machine, Command::Set(Set { key, ..set }));
            }
            let _tiny = tiny::enable();
            machine.takes_long(&at(0, vec![flush_of(1, slots).into()]))
        };
        for keys in [[0, 50], [2, 50], [50, 2]] {
            assert!(!takes_long(Level::MAX, keys, SlotSet::all()), "{keys:?}");
        }
        assert!(takes_long(Level::MAX, [3, 50], SlotSet::all()));
        assert!(takes_long(Level::MAX, [50, 3], SlotSet::all()));
        assert!(takes_long(Level::FOUR, [1, 50], SlotSet::all()));
        assert!(takes_long(Level::MAX, [0, 50], SlotSet::range(Slot(0), Slot(8_000))));
    }
}
