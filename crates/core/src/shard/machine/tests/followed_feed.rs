//! A real reader follows real machines. Each event must match the history that the machines' contents show.

mod three_shards;

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use three_shards::{KEYS, KeyState, Owners, SHARDS, ThreeShards, key, slot};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{at, delete, put, set, write};
use crate::feed::*;
use crate::types::{
    Command, Condition, Expiry, ShardId, SlotSet, Transaction, TransactionStep, Write,
};

const CLUSTER: u128 = 7;
const SEEDS: u64 = 48;

struct WatchRun {
    shards: ThreeShards,
    /// The table of the reader's node.
    table: Owners,
    options: ReaderOptions,
    reader: Reader,
    in_flight: BTreeMap<ShardId, (FeedRequest, FeedReply, u64)>,
    /// For each key, the time up to which its changes were delivered; `None` until it is listed.
    known: [Option<u64>; KEYS],
    started: [Option<u64>; KEYS],
    groups: BTreeSet<FeedPosition>,
    halted: SlotSet,
    /// The names of the effects and resync reasons that occurred.
    seen: BTreeSet<&'static str>,
}

fn keys_in(slots: &SlotSet) -> impl Iterator<Item = usize> {
    (0..KEYS).filter(|number| slots.contains(slot(*number)))
}

fn state_of(effect: &KeyEffect) -> (usize, KeyState) {
    let number = (0..KEYS).find(|number| key(*number) == effect.key).unwrap();
    match (&effect.content, effect.kind) {
        (Content::String(value), EffectKind::Set) => {
            (number, Some((effect.version, value.data.clone())))
        }
        (_, EffectKind::Set) => panic!("no value: {effect:?}"),
        _ => (number, None),
    }
}

fn transaction(numbers: [usize; 2]) -> Write {
    let steps = numbers.map(|number| TransactionStep::Write(put(&key(number), "both").command));
    write(Command::Transaction(Transaction::new(Vec::new(), steps.into())))
}

impl WatchRun {
    fn new(list: bool, halt_on_loss: bool, bytes_max: u32) -> Self {
        let filter = Filter { detail: Detail::Values, ..Filter::default() };
        let options = ReaderOptions { filter, list, halt_on_loss, bytes_max };
        let shards = ThreeShards::new();
        WatchRun {
            table: shards.table.clone(),
            shards,
            reader: Reader::new(CLUSTER, (0..KEYS).map(slot).collect(), options.clone()),
            options,
            in_flight: BTreeMap::new(),
            known: [None; KEYS],
            started: [None; KEYS],
            groups: BTreeSet::new(),
            halted: SlotSet::empty(),
            seen: BTreeSet::new(),
        }
    }

    fn write(&mut self, number: usize, write: Write) {
        self.shards.log(self.shards.owner_of(number), at(0, vec![write]));
    }

    fn resume(&mut self, cluster_id: u128) {
        let cursor = self.reader.cursor().to_string().parse().unwrap();
        self.reader =
            Reader::resume(cluster_id, self.reader.slots().clone(), &cursor, self.options.clone());
        self.in_flight.clear();
    }

    fn ask(&mut self, shard: ShardId, may_lag: bool) {
        self.in_flight.remove(&shard);
        let request = self.reader.request(shard, &self.table);
        assert_eq!(request.is_some(), self.reader.shards(&self.table).contains(&shard));
        let Some(request) = request else { return };
        if let Some((reply, time)) = self.shards.serve(&request, may_lag) {
            let mut bytes = BytesMut::new();
            reply.encode(&mut bytes);
            self.in_flight
                .insert(shard, (request, FeedReply::decode(&mut bytes.freeze()).unwrap(), time));
        }
    }

    /// Returns the slots that have caught up.
    fn receive(&mut self, shard: ShardId) -> SlotSet {
        let Some((request, reply, time)) = self.in_flight.remove(&shard) else {
            return SlotSet::empty();
        };
        let step = self.reader.absorb(&request, reply);
        let position = |event: &FeedEvent| match event {
            FeedEvent::Change { position, effect: Effect::Key(_) } => Some(*position),
            _ => None,
        };
        for events in step.events.chunk_by(|a, b| position(a) == position(b)) {
            match position(&events[0]) {
                Some(position) => self.check_group(position, events),
                None => events.iter().for_each(|event| self.check_event(event, time)),
            }
        }
        for number in keys_in(&step.caught_up) {
            assert!(
                self.known[number].is_some()
                    || (request.from == ReadFrom::Now && !self.options.list)
            );
            self.advance(number, time);
        }
        step.caught_up
    }

    fn state_at(&self, number: usize, time: u64) -> &KeyState {
        self.shards.history[number].range(..=time).next_back().unwrap().1
    }

    fn time_of(&self, position: FeedPosition) -> u64 {
        self.shards.times[&(position.shard, position.generation, position.point.index)]
    }

    /// The key must have no undelivered change up to this time.
    fn advance(&mut self, number: usize, time: u64) {
        let known = self.known[number].unwrap_or(time);
        let next = self.shards.history[number].range(known + 1..).next();
        assert!(next.is_none_or(|(next, _)| *next > time), "key {number} missed {next:?}");
        self.known[number] = Some(known.max(time));
    }

    fn check_change(&mut self, number: usize, time: u64, state: &KeyState) {
        assert!(self.known[number] < Some(time), "key {number} repeats time {time}");
        assert!(
            self.known[number].is_some() || self.state_at(number, time - 1).is_none(),
            "not listed"
        );
        assert_eq!(self.state_at(number, time), state, "key {number} at time {time}");
        self.advance(number, time - 1);
        self.known[number] = Some(time);
    }

    fn check_group(&mut self, position: FeedPosition, events: &[FeedEvent]) {
        assert!(self.groups.insert(position), "the group at {position:?} is split");
        let mut states = BTreeMap::new();
        for event in events {
            if let FeedEvent::Change { effect: Effect::Key(effect), .. } = event {
                self.seen.insert(effect.kind.name());
                states.extend([state_of(effect)]);
            }
        }
        for (number, state) in states {
            self.check_change(number, self.time_of(position), &state);
        }
    }

    fn check_event(&mut self, event: &FeedEvent, time: u64) {
        match event {
            FeedEvent::Change { position, effect } => {
                let Effect::Flush { slots, .. } = effect else {
                    panic!("not in a group: {effect:?}")
                };
                self.seen.insert("flush");
                let known = self.known;
                for number in keys_in(slots).filter(|number| known[*number].is_some()) {
                    self.check_change(number, self.time_of(*position), &None);
                }
            }
            FeedEvent::Resync { slots, reason } => {
                self.seen.insert(reason.name());
                for number in keys_in(slots) {
                    assert!(self.known[number].take() <= Some(time), "a resync goes back in time");
                    let lost_at = self.shards.lost_at[&slot(number)];
                    let is_lost =
                        self.started[number].is_some_and(|at| at < lost_at && lost_at <= time);
                    assert!(reason.is_loss() || !is_lost, "key {number} was lost silently");
                }
                assert!(!(reason.is_loss() && self.options.halt_on_loss));
            }
            FeedEvent::ListingBegan { slots } => {
                keys_in(slots).for_each(|number| self.started[number] = Some(time))
            }
            FeedEvent::Listed(effect) => {
                self.seen.insert("listed");
                let (number, state) = state_of(effect);
                assert_eq!(self.known[number].replace(time), None, "key {number} is listed twice");
                assert_eq!(self.state_at(number, time), &state);
            }
            FeedEvent::ListingEnded { slots } => {
                for number in keys_in(slots) {
                    assert!(self.known[number].is_some() || self.state_at(number, time).is_none());
                    self.advance(number, time);
                }
            }
            FeedEvent::Halted { slots, .. } => {
                self.seen.insert("halted");
                self.halted.insert_all(slots);
            }
        }
    }

    /// Ends all migrations. Every slot must then catch up or halt.
    fn settle(&mut self) {
        self.shards.finish_moves();
        self.table = self.shards.table.clone();
        let mut behind = self.reader.slots().clone();
        for shard in self.table.shards().into_iter().cycle().take(3_000) {
            self.ask(shard, false);
            behind.remove_all(&self.receive(shard));
            if self.halted.contains_all(&behind) {
                return;
            }
        }
        panic!("slots {behind} are stuck: {:?}", self.reader);
    }

    fn random_step(&mut self, random: u64, has_faults: bool) {
        let [action, a, b, c, ..] = random.to_le_bytes().map(usize::from);
        let (shard, id) = (b % SHARDS, ShardId((b % SHARDS) as u16));
        match action {
            0..40 => self.write(a, put(&key(a), &"v".repeat(c))),
            40..55 => self.write(a, set(&key(a), "v", Expiry::AfterMs(5), Condition::Always)),
            55..60 => self.write(a, delete(&key(a), Condition::Always)),
            60..105 => self.write(a, transaction([a, b])),
            105..115 => self.shards.pass_time(shard),
            115 => self.shards.flush(shard),
            116..131 => self.shards.begin_move(slot(a), shard, if has_faults { 3 } else { 1 }),
            131..146 => self.shards.continue_move(a, c > 64),
            146..160 => self.shards.catch_up(shard, c % 32),
            160..166 => self.shards.fail_over(shard),
            166..178 => self.table = self.shards.table.clone(),
            178..181 if self.reader.is_started() || has_faults => self.resume(CLUSTER),
            181..186 if has_faults => self.shards.install_snapshot(shard),
            186 if has_faults => self.shards.new_generation(shard),
            187 if has_faults => {
                self.reader.resync(&SlotSet::from_iter([slot(a)]), ResyncReason::TooOld)
            }
            _ => {
                self.receive(id);
                self.ask(id, c < 96);
            }
        }
    }
}

fn random_runs(has_faults: bool) -> Vec<&'static str> {
    let mut seen = BTreeSet::new();
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut run = WatchRun::new(
            seed % 3 > 0,
            seed % 3 == 2,
            [1, 400, 1 << 16, 1 << 16][seed as usize % 4],
        );
        for step in 0..400u32 {
            run.random_step(xxh3_64_with_seed(&step.to_le_bytes(), seed), has_faults);
        }
        run.settle();
        seen.extend(run.seen);
    }
    seen.into_iter().collect()
}

#[test]
fn migrations_aborts_and_failovers_need_no_resync() {
    assert_eq!(random_runs(false).join(" "), "delete evict expire flush listed set");
}

#[test]
fn snapshots_and_losses_leave_no_silent_gap() {
    let expected = "data_lost delete evict expire flush halted listed set too_old";
    assert_eq!(random_runs(true).join(" "), expected);
}

#[test]
fn transactions_on_crossing_migrations_resync_instead_of_waiting_forever() {
    let mut run = WatchRun::new(false, false, 1 << 16);
    run.settle();
    run.shards.begin_move(slot(0), 1, 2);
    run.shards.begin_move(slot(1), 0, 2);
    (0..2).for_each(|open| run.shards.continue_move(open, true));
    run.write(0, transaction([0, 3]));
    run.write(1, transaction([1, 2]));
    run.settle();
    assert_eq!(Vec::from_iter(run.seen), ["set", "too_old"]);
}

#[test]
fn another_cluster_resyncs_a_watcher_and_halts_a_follower() {
    for (is_follower, expected) in [(false, "other_cluster"), (true, "halted")] {
        let mut run = WatchRun::new(true, is_follower, 1 << 16);
        run.settle();
        let before = run.reader.cursor();
        run.resume(CLUSTER + 1);
        run.settle();
        assert_eq!(run.reader.cursor() == before, is_follower);
        assert_eq!(Vec::from_iter(run.seen), [expected]);
    }
}
