//! From a source machine, through the feed's reader and the packer, to the machines of a follower.

mod edited_values;
mod removals;
mod repeated_copies;
mod value_times;

use std::sync::Arc;

use bytes::BytesMut;

use super::super::script_rules::{eval, script};
use super::super::{apply, at, write};
use super::cold_streams::{filled, spill_new_values};
use super::*;
use crate::feed::{
    Content, Cursor, Detail, FeedEvent, FeedReply, Filter, Reader, ReaderOptions, Topology,
    TreeReply, TreeRequest,
};
use crate::shard::follower::{UpdateError, UpdatePacker, key_effect};
use crate::shard::keyspace::EntryRef;
use crate::shard::machine::commands::tests::{get, put, version};
use crate::shard::machine::versions_from;
use crate::shard::pieces::PieceSource;
use crate::shard::tiered::TierUsage;
use crate::types::commands::fields::CacheSettings;
use crate::types::compression::Codec;
use crate::types::slot::slot_of;
use crate::types::*;

const SOURCE_ID: u128 = 77;

fn role(epoch: u64) -> ShardRole {
    let source = Some(FollowedSource { cluster_id: SOURCE_ID, name: "east:7000".to_owned() });
    let (since, epoch) = (RoutingEpoch(1), RoutingEpoch(epoch));
    ShardRole { since, epoch, source, is_fed: true, ..ShardRole::default() }
}

fn log(machine: &mut Machine, command: &Command) -> Reply {
    let mut bytes = BytesMut::new();
    command.encode(&mut bytes);
    assert!(bytes.len() <= command.encoded_bytes());
    propose(machine, Command::decode(&mut bytes.freeze()).unwrap())
}

fn set_role(machine: &mut Machine, role: ShardRole) {
    assert_eq!(log(machine, &Command::SetRole(Box::new(role))), Reply::Done);
}

fn feed(machine: &mut Machine, commands: &[Command]) -> Result<(), UpdateError> {
    commands.iter().try_for_each(|command| UpdateError::check(&log(machine, command)))
}

fn tick(machine: &mut Machine, stamp_ms: u64) {
    apply(machine, &at(stamp_ms, vec![write(Command::Tick)]));
}

/// It has another seed than the source, and its log time is `ahead_ms` further.
fn follower_of(owned: SlotSet, ahead_ms: i64) -> Machine {
    follower_at(Level::MAX, owned, ahead_ms)
}

fn follower_at(level: Level, owned: SlotSet, ahead_ms: i64) -> Machine {
    let mut machine = Machine::new(MachineConfig { level, owned, hash_seed: 9, ..large_config() });
    let wall_offset_ms = Some(OFF_MS - ahead_ms);
    say(&mut machine, ClockUpdate { wall_offset_ms, ..ClockUpdate::default() });
    set_role(&mut machine, role(1));
    machine
}

fn follower() -> Machine {
    follower_of(SlotSet::all(), 500)
}

/// Values, versions and deadlines by the wall clock, also of due keys.
fn copied(machine: &Machine) -> BTreeMap<Bytes, impl PartialEq + use<>> {
    let entries = machine.entries().filter(|entry| !entry.is_lock()).map(|entry| {
        let wall_ms = Deadline::new(entry.deadline_ms, machine.wall_offset_ms()).wall_ms();
        let state = (entry.value(), entry.kind, entry.tree().cloned(), entry.version, wall_ms);
        (Bytes::copy_from_slice(entry.key()), state)
    });
    entries.collect()
}

/// A follower below level 6 has no kept strings.
fn is_copy(follower: &Machine, source: &Machine) -> bool {
    let has_flag = |entry: EntryRef<'_>| {
        let is_kept = source.entry(entry.key()).is_some_and(|original| original.is_kept_string);
        entry.is_kept_string == (is_kept && follower.level.has_kept_keys())
    };
    copied(follower) == copied(source) && follower.entries().all(has_flag)
}

struct SourceShard {
    machine: Machine,
    generation: Generation,
}

impl Topology for SourceShard {
    fn owner(&self, _: Slot) -> Option<ShardId> {
        Some(ShardId(0))
    }

    fn generation(&self, _: ShardId) -> Option<Generation> {
        Some(self.generation)
    }

    fn shards(&self) -> Vec<ShardId> {
        vec![ShardId(0)]
    }
}

impl SourceShard {
    fn of(mut machine: Machine) -> Self {
        run(&mut machine, Command::RecordFeed(RecordFeed::new(FeedMode::Replication)));
        SourceShard { machine, generation: Generation(1) }
    }

    fn with_keys(count: usize) -> Self {
        let mut source = Self::of(started(large_config()));
        (0..count).for_each(|n| source.must(&format!("set {{t}}{n} {n:0200}")));
        source
    }

    fn must(&mut self, line: &str) {
        must(&mut self.machine, line);
    }

    /// A restart empties the ring.
    fn restart(&mut self) {
        let applied = self.machine.feed_stats().applied;
        restart(&mut self.machine);
        self.machine.feed_applied(applied);
    }

    /// The commands of a new feeder, for each step until it has caught up.
    fn steps(&self, follower: &Machine) -> Vec<Vec<Command>> {
        let point = follower.follow_point().unwrap();
        let detail = if point.level >= Level::THREE { Detail::Deltas } else { Detail::Replication };
        let filter = Filter { detail, ..Filter::default() };
        let options = ReaderOptions { filter, list: true, halt_on_loss: true, bytes_max: 4096 };
        let mut reader = Reader::resume(SOURCE_ID, point.slots.clone(), &point.cursor, options);
        let (mut packer, mut steps) = (UpdatePacker::new(&point), Vec::new());
        while let Some(request) =
            reader.shards(self).pop().and_then(|shard| reader.request(shard, self))
        {
            let reply = filled(self.machine.read_feed_where(&request, &mut |_| true));
            let mut step = reader.absorb(&request, reply);
            if !point.level.has_kept_keys() {
                step.events.iter_mut().for_each(FeedEvent::drop_kept_flag);
            }
            let mut commands = self.pages(&step.events, &mut packer);
            commands.extend(packer.step(step.events, &reader.cursor(), 0).unwrap());
            steps.push(commands);
            assert!(steps.len() < 1_000, "the reader makes no progress");
            if step.caught_up == point.slots {
                break;
            }
        }
        steps
    }

    fn pages(&self, events: &[FeedEvent], packer: &mut UpdatePacker) -> Vec<Command> {
        let mut commands = Vec::new();
        for effect in events.iter().filter_map(key_effect) {
            let Content::Tree { digest, .. } = effect.content else { continue };
            for number in 0.. {
                let request = TreeRequest { key: effect.key.clone(), digest, number };
                let TreeReply::Page { piece, is_last } = self.machine.read_tree(&request) else {
                    break;
                };
                commands.extend(packer.piece(piece).unwrap());
                if is_last {
                    break;
                }
            }
        }
        commands
    }

    fn send(&self, follower: &mut Machine) -> Result<(), UpdateError> {
        feed(follower, &self.steps(follower).concat())
    }

    fn sync(&self, follower: &mut Machine) {
        self.send(follower).unwrap();
        assert!(is_copy(follower, &self.machine));
        assert!(follower.copying_slots().is_empty() && follower.staged_bytes() == 0);
    }

    fn synced(&self) -> Machine {
        let mut follower = follower();
        self.sync(&mut follower);
        follower
    }
}

fn migrate(machine: &mut Machine, step: MigrationStep) {
    let (slots, epoch) = (SlotSet::from_iter([slot_of(b"t")]), RoutingEpoch(1));
    let command = Command::Migrate(Migrate { migration: MigrationId(1), slots, epoch, step });
    assert_eq!(log(machine, &command), Reply::Done);
}

/// Moves the slot `{t}` to a new shard, and returns that.
fn moved(from: &mut Machine) -> Machine {
    let (mut to, migration, mut parts) =
        (follower_of(SlotSet::empty(), 900), MigrationId(1), Vec::new());
    tick(&mut to, from.log_time_ms() + 1_000);
    migrate(&mut to, MigrationStep::Begin);
    from.follow(migration, SlotSet::from_iter([slot_of(b"t")]));
    while from.lag(migration).unwrap().unread {
        parts.extend(from.next_parts(migration, parts.len() as u32).unwrap());
    }
    migrate(from, MigrationStep::Fence);
    let (last, manifest) = from.take_final_delta(migration).unwrap().into_parts(parts.len() as u32);
    parts.into_iter().chain(last).for_each(|part| migrate(&mut to, MigrationStep::Stage(part)));
    assert_eq!(to.charged_bytes(), to.staged_bytes(), "a follower needs quota for what it stages");
    migrate(&mut to, MigrationStep::Seal(manifest));
    restart(&mut to);
    migrate(&mut to, MigrationStep::Own);
    migrate(from, MigrationStep::Drop);
    assert!(!from.copy.cursor.slots().contains(slot_of(b"t")));
    to
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// INV-3: the second replica lives from snapshot to snapshot.
    #[test]
    fn a_follower_gets_all_types_through_cut_links_and_restarts(
        lines in prop::collection::vec((any_line(), 0..40usize), 0..80),
    ) {
        let mut source = SourceShard::of(all_forms());
        let mut replicas = [follower(), follower()];
        for ((line, event), stamp_ms) in lines.into_iter().zip(1..) {
            redis(&mut source.machine, &line);
            tick(&mut source.machine, stamp_ms);
            match event {
                0 => source.restart(),
                1 | 2 => restart(&mut replicas[1]),
                3..12 => {
                    let mut commands = source.steps(&replicas[0]).concat();
                    commands.truncate(3 * event - 8);
                    replicas.iter_mut().for_each(|replica| feed(replica, &commands).unwrap());
                    prop_assert_eq!(replicas[0].digest(), replicas[1].digest());
                }
                _ => {}
            }
        }
        replicas.iter_mut().for_each(|replica| source.sync(replica));
    }
}

#[test]
fn two_shards_copy_one_with_its_flushes_and_without_its_locks() {
    let mut source = SourceShard::with_keys(0);
    let half = |rest| (0..SLOTS).filter(|slot| slot / 100 % 2 == rest).map(Slot).collect();
    let mut shards = [follower_of(half(0), 5), follower_of(half(1), 7)];
    for count in [60, 20] {
        run(&mut source.machine, Command::Flush(Flush::all()));
        (0..count).for_each(|n| source.must(&format!("set k{n} v px 1{n}")));
        let lock = Lock { key: "lock".into(), owner: "me".into(), ttl_ms: 99, locks_max: 9 };
        assert!(matches!(run(&mut source.machine, Command::Lock(lock)), Reply::Locked { .. }));
        shards.iter_mut().for_each(|shard| source.send(shard).unwrap());
        assert!(BTreeMap::from_iter(shards.iter().flat_map(copied)) == copied(&source.machine));
        assert_eq!(shards.iter().map(|shard| shard.stats().keys).sum::<u64>(), count);
    }
}

#[test]
fn writes_are_refused_with_the_source_and_reads_pass() {
    let mut follower = SourceShard::with_keys(1).synced();
    let before = copied(&follower);
    for line in ["set a 1", "del {t}0", "lpush l 1", "pexpire {t}0 5", "mset {t}a 1 {t}b 2"] {
        let RespValue::Error(text) = redis(&mut follower, line) else { panic!("{line}") };
        assert!(text.starts_with("READONLY ") && text.ends_with("east:7000"), "{text}");
    }
    let refused = Reply::Refused(Refusal::ReadOnly { source_addrs: "east:7000".into() });
    assert_eq!(run(&mut follower, Command::Flush(Flush::all())), refused);
    let replies = eval(&mut follower, vec![script(1, "INCR a"), script(2, "GET a")]);
    assert!(replies[0] == refused && matches!(replies[1], Reply::Resp(_)), "{replies:?}");
    assert_eq!(redis(&mut follower, "touch {t}0"), RespValue::Integer(1));
    assert!(copied(&follower) == before);
}

#[test]
fn a_large_transaction_appears_at_once_and_a_stale_feeder_repeats_nothing() {
    let mut source = SourceShard::with_keys(0);
    let mut follower = source.synced();
    let steps = ["a", "b"].map(|key| TransactionStep::Write(put(key, &key.repeat(400_000)))).into();
    run(&mut source.machine, Command::Transaction(Transaction::new(Vec::new(), steps)));
    let parts = source.steps(&follower).remove(0);
    assert_eq!(feed(&mut follower, &parts[1..]), Err(UpdateError::Outdated));
    for part in parts.chunks(1) {
        assert_eq!(follower.keys(), 0);
        feed(&mut follower, part).unwrap();
        restart(&mut follower);
    }
    assert_eq!((parts.len(), follower.keys()), (4, 2));
    source.must("del a");
    source.sync(&mut follower);
    assert!(parts.chunks(1).all(|part| feed(&mut follower, part) == Err(UpdateError::Outdated)));
}

#[test]
fn a_due_key_is_hidden_and_kept_for_a_late_change_also_through_a_move() {
    let mut source = SourceShard::of(all_forms());
    source.must("pexpire {t}h1 100");
    let mut follower = source.synced();
    tick(&mut follower, 600);
    assert_eq!(redis(&mut follower, "touch {t}h1"), RespValue::Integer(0));
    assert_eq!(redis(&mut follower, "hlen {t}h1"), RespValue::Integer(0));
    assert_eq!(follower.next_deadline_ms(), None);
    let mut target = moved(&mut follower);
    assert!(copied(&target) == copied(&source.machine) && target.copying_slots().is_empty());
    source.must("hset {t}h1 a b");
    source.must("persist {t}h1");
    source.sync(&mut target);
    assert_eq!(redis(&mut target, "hlen {t}h1"), RespValue::Integer(151));
}

#[test]
fn a_new_listing_sweeps_only_what_the_source_has_deleted() {
    let cases = [
        (EvictionPolicy::Lru, false),
        (EvictionPolicy::S3Fifo, false),
        (EvictionPolicy::Lfu, true),
    ];
    for (level, (policy, moves)) in
        cases.into_iter().flat_map(|case| [(Level::TWO, case), (Level::MAX, case)])
    {
        let mut source = SourceShard::with_keys(100);
        let mut follower = follower_at(level, SlotSet::all(), 500);
        source.sync(&mut follower);
        run(&mut follower, Command::SetEviction(SetEviction { policy, ..Default::default() }));
        source.must("del {t}7");
        source.must("set {t}8 new");
        source.restart();
        let steps = source.steps(&follower);
        feed(&mut follower, &steps[..steps.len() - 1].concat()).unwrap();
        assert!(!follower.takes_touches() && follower.keys() == 100);
        let touches = vec![follower.hash_of(b"{t}7")];
        apply(&mut follower, &Batch { touches, ..Batch::default() });
        let is_served = redis(&mut follower, "touch {t}7") == RespValue::Integer(1);
        assert_eq!(is_served, level == Level::TWO);
        restart(&mut follower);
        source.sync(&mut if moves { moved(&mut follower) } else { follower });
    }
}

#[test]
fn an_aborted_move_leaves_no_gap() {
    let mut source = SourceShard::with_keys(3);
    let mut follower = source.synced();
    let point = follower.follow_point().unwrap();
    source.must("del {t}1");
    let late = source.steps(&follower).concat();
    migrate(&mut follower, MigrationStep::Fence);
    assert!(!follower.is_followed_from(&point));
    assert_eq!(feed(&mut follower, &late), Err(UpdateError::Outdated));
    source.send(&mut follower).unwrap();
    migrate(&mut follower, MigrationStep::Unfence);
    source.sync(&mut follower);
}

#[test]
fn a_follower_counts_large_strings_as_handles_against_its_shard_memory() {
    let mut source = SourceShard::with_keys(5);
    let mut follower = source.synced();
    let shard_memory = follower.unspillable_bytes() + 300;
    run(&mut follower, Command::SetEviction(SetEviction { shard_memory, ..Default::default() }));
    source.must(&format!("set large {}", "v".repeat(2000)));
    source.sync(&mut follower);
    source.must(&format!("set small {}", "v".repeat(100)));
    assert_eq!((source.send(&mut follower), follower.keys()), (Err(UpdateError::Full), 6));
}

#[test]
fn a_full_follower_evicts_nothing_and_goes_on_with_a_higher_limit() {
    let mut source = SourceShard::with_keys(50);
    let mut follower = source.synced();
    run(&mut follower, Command::SetLimit(SetLimit { bytes_max: 4096 }));
    tick(&mut follower, 1);
    source.must("set {t}1 shorter");
    source.sync(&mut follower);
    source.must("set more 1");
    assert_eq!((source.send(&mut follower), follower.keys()), (Err(UpdateError::Full), 50));
    run(&mut follower, Command::SetLimit(SetLimit { bytes_max: 1 << 20 }));
    source.sync(&mut follower);
}

/// INV-7.
#[test]
fn a_source_that_lost_its_keys_empties_no_follower_until_an_operator_accepts_that() {
    let mut follower = SourceShard::with_keys(5).synced();
    let restarted = |epoch| {
        let machine =
            started(MachineConfig { versions_from: versions_from(epoch), ..large_config() });
        SourceShard { generation: Generation(epoch + 1), ..SourceShard::of(machine) }
    };
    let mut source = restarted(1);
    source.must("set {t}new 1");
    source.send(&mut follower).unwrap();
    assert_eq!(follower.halted_slots(), SlotSet::all());
    follower = moved(&mut follower);
    for epoch in [2, 3] {
        set_role(&mut follower, role(epoch));
        source.send(&mut follower).unwrap();
        assert_eq!((follower.keys(), follower.halted_slots().len()), (5, 1));
    }
    set_role(&mut follower, ShardRole { accepted: RoutingEpoch(4), ..role(4) });
    source.sync(&mut follower);
    restarted(2).send(&mut follower).unwrap();
    assert_eq!((follower.keys(), follower.halted_slots().len()), (1, 1), "only that loss");
}

#[test]
fn another_cluster_at_the_address_halts_all_slots() {
    let mut follower = follower();
    let mut packer = UpdatePacker::new(&follower.follow_point().unwrap());
    feed(&mut follower, &packer.step(Vec::new(), &Cursor::new(5), 0).unwrap()).unwrap();
    assert_eq!(follower.halted_slots(), SlotSet::all());
}

#[test]
fn a_change_without_wall_time_is_copied_once_the_source_knows_it() {
    let mut source = SourceShard::with_keys(2);
    let mut follower = source.synced();
    say(&mut source.machine, ClockUpdate { wall_offset_unknown: true, ..Default::default() });
    source.must("pexpire {t}1 50");
    assert_eq!(source.send(&mut follower), Err(UpdateError::Diverged));
    assert_eq!(source.send(&mut follower), Err(UpdateError::NoWallTime));
    say(&mut source.machine, ClockUpdate { wall_offset_ms: Some(OFF_MS), ..Default::default() });
    source.sync(&mut follower);
}

#[test]
fn a_promotion_fences_the_feeder_and_the_old_source_can_follow() {
    let mut old = SourceShard::with_keys(2);
    old.must("set due 1 px 5");
    let mut promoted = old.synced();
    old.must("set lost 1");
    let late = old.steps(&promoted).concat();
    let (since, epoch) = (RoutingEpoch(5), RoutingEpoch(5));
    set_role(&mut promoted, ShardRole { since, epoch, version_epoch: 2, ..Default::default() });
    set_role(&mut promoted, role(9));
    assert_eq!(feed(&mut promoted, &late), Err(UpdateError::Outdated));
    tick(&mut promoted, 600);
    must(&mut promoted, "set new 1");
    assert!(version(&promoted, "new").0 > versions_from(2) && promoted.keys() == 3);
    set_role(&mut old.machine, role(1));
    assert_eq!(get(&old.machine, "lost"), None);
    SourceShard::of(promoted).sync(&mut old.machine);
}

/// INV-7.
#[test]
fn a_source_that_begins_to_follow_does_not_empty_its_follower() {
    let mut source = SourceShard::with_keys(5);
    let mut follower = source.synced();
    set_role(&mut source.machine, role(1));
    let filter = Filter { detail: Detail::Replication, ..Filter::default() };
    let options = ReaderOptions { filter, list: true, halt_on_loss: true, bytes_max: 4096 };
    let request = Reader::new(SOURCE_ID, SlotSet::all(), options).request(ShardId(0), &source);
    assert_eq!(source.machine.read_feed(&request.unwrap()), FeedReply::NotRecording);
    let (since, epoch) = (RoutingEpoch(5), RoutingEpoch(5));
    let promoted = ShardRole { since, epoch, version_epoch: 2, ..Default::default() };
    set_role(&mut source.machine, promoted);
    source.send(&mut follower).unwrap();
    assert_eq!((follower.keys(), follower.halted_slots()), (5, SlotSet::all()));
}

/// `shard recover` does that.
#[test]
fn a_log_is_replayed_without_its_genesis() {
    let first = ShardRole { is_fed: false, ..role(0) };
    let mut machines = [started(large_config()).with_role(first), started(large_config())];
    assert!(machines[0].is_follower() && machines[0].follow_point().is_none());
    machines.iter_mut().for_each(|machine| set_role(machine, role(3)));
    let commands = SourceShard::with_keys(3).steps(&machines[0]).concat();
    assert_eq!((feed(&mut machines[1], &commands), machines[1].keys()), (Ok(()), 3));
}

#[test]
fn cold_values_are_listed_replaced_and_swept_without_a_blocking_read() {
    let (mut source, mut follower) = (SourceShard::with_keys(0), follower());
    let usage = Arc::<TierUsage>::default();
    source.machine.set_tier(Arc::clone(&usage));
    follower.set_tier(Arc::clone(&usage));
    (0..20).for_each(|n| source.must(&format!("set {{t}}{n} {n:0900}")));
    // The first listing, changes from the ring, and a listing after the ring has overflowed.
    for (n, ring_bytes) in [1 << 20, 1 << 20, 1].into_iter().enumerate() {
        source.machine.set_feed_bytes_max(ring_bytes);
        source.must(&format!("set {{t}}{n} {n:x<800}"));
        source.must(&format!("del {{t}}1{n}"));
        spill_new_values(&mut source.machine);
        source.send(&mut follower).unwrap();
        spill_new_values(&mut follower);
    }
    assert_eq!((usage.resident_bytes(), usage.backstop_loads()), (0, 0));
    assert!(copied(&follower) == copied(&source.machine));
}

/// INV-2.
#[test]
fn a_shard_declines_to_follow_while_that_would_delete_a_live_key() {
    let mut machine = started(large_config());
    must(&mut machine, "set raced 1 px 50");
    let first = ShardRole { if_empty: true, is_fed: false, ..role(1) };
    let reply = log(&mut machine, &Command::SetRole(Box::new(first.clone())));
    assert_eq!(reply, Reply::ConditionFailed { current: None });
    assert!(!machine.is_follower() && get(&machine, "raced").is_some());
    let due_ms = machine.log_time_ms() + 100;
    tick(&mut machine, due_ms);
    set_role(&mut machine, first);
    assert!(machine.is_follower());
}

#[test]
fn compressed_values_stay_compressed_in_a_listing_and_in_changes() {
    for compression in [Codec::Lz4, Codec::Zstd] {
        let (mut source, mut follower) = (SourceShard::with_keys(0), follower());
        for key in ["listed", "changed"] {
            let mut set = put(key, &"v".repeat(9_000));
            CacheSettings { compression, ..CacheSettings::default() }.compress(&mut set);
            run(&mut source.machine, set);
            source.sync(&mut follower);
            assert_eq!(redis(&mut follower, &format!("strlen {key}")), RespValue::Integer(9_000));
        }
        assert!(follower.entries().all(|entry| entry.kind.is_compressed()));
        source.must("pexpire listed 5000");
        source.must("append changed w");
        source.sync(&mut follower);
    }
}

#[test]
fn huge_elements_reach_a_follower_of_level_3_and_stop_an_older_one() {
    let (mut source, mut follower) = (SourceShard::of(huge_elements()), follower());
    source.sync(&mut follower);
    must_huge(&mut source.machine, "lpush {t}l HUGE");
    source.sync(&mut follower);

    let tree = source.machine.entry(b"{t}l").unwrap().tree().unwrap().clone();
    let fragment = PieceSource::new(tree).piece(1).unwrap();
    let point = follower_at(Level::TWO, SlotSet::all(), 0).follow_point().unwrap();
    assert_eq!(UpdatePacker::new(&point).piece(fragment).err(), Some(UpdateError::LevelTooLow));
}
