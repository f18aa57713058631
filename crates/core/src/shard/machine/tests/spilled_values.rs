//! Where a value lies changes no reply, digest or snapshot, and no command blocks on the tier.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::sample::select;

use super::call_rows::timed_machine;
use super::model::random::{any_batch, key, query};
use super::script_rules::{INDEX, entry, script};
use super::transfers::chunks_of;
use super::*;
use crate::redis::plan::Plan;
use crate::redis::tests::{plan_of, planned};
use crate::shard::digest::mix;
use crate::shard::machine::{LateAnswer, Refillable};
use crate::shard::tiered::{
    ColdRecord, MemoryRecord, PinnedValue, SPILLED_BYTES_MIN, TierUsage, TieredValue, WeakValue,
    catch_unreadable,
};
use crate::types::commands::fields::{CacheSettings, Limits};
use crate::types::compression::Codec;
use crate::types::{FeedMode, Fill, Migrate, MigrationId, MigrationStep, RecordFeed, RoutingEpoch};

/// A machine with a tier and one without, which get the same log.
struct Twins {
    plain: Machine,
    tiered: Machine,
    usage: Arc<TierUsage>,
    values: Vec<WeakValue>,
}

fn recorded(value: &TieredValue) -> Bytes {
    value.record::<MemoryRecord>().unwrap().0.clone()
}

fn load(pins: &[PinnedValue]) {
    pins.iter().filter(|pin| !pin.is_loaded()).for_each(|pin| pin.fill(recorded(pin.value())));
}

fn finish(late: Vec<LateAnswer>, answers: &mut [Answer]) {
    for late in late {
        load(late.pins());
        late.finish(answers);
    }
}

impl Twins {
    fn new(make: impl Fn() -> Machine) -> Self {
        let (mut tiered, usage) = (make(), Arc::default());
        tiered.set_tier(Arc::clone(&usage));
        Twins { plain: make(), tiered, usage, values: Vec::new() }
    }

    fn with_cold_keys(keys: &[&str]) -> Self {
        let mut twins = Twins::new(|| timed_machine(1 << 20));
        twins.apply(&at(0, keys.iter().map(|key| put(key, &long_text(1))).collect()));
        twins.spill_all();
        twins
    }

    fn values(&self) -> impl Iterator<Item = TieredValue> {
        self.values.iter().filter_map(WeakValue::upgrade)
    }

    fn spill_all(&self) {
        self.values().for_each(|value| value.spill_to_memory());
        assert_eq!(self.usage.resident_bytes(), 0);
    }

    fn shuffle(&self, seed: u64) {
        for (value, n) in self.values().zip(0..) {
            match mix(seed ^ n) % 4 {
                0 if value.has_record() => _ = value.promote(recorded(&value)),
                0 | 1 => {}
                _ => value.spill_to_memory(),
            }
        }
    }

    /// Returns the rounds of loading that the entry took.
    fn apply(&mut self, batch: &Batch) -> usize {
        let (mut pins, mut rounds) = (self.tiered.pin_values(batch), 0);
        while !pins.iter().all(PinnedValue::is_loaded) {
            load(&pins);
            (pins, rounds) = (self.tiered.pin_values(batch), rounds + 1);
        }
        // The node may demote a value at any time.
        pins.iter().for_each(|pin| pin.value().spill_to_memory());
        let [expected, replies] = [&mut self.plain, &mut self.tiered].map(|machine| {
            let mut replies = Vec::new();
            machine.apply_at(INDEX + 1, batch, &mut replies);
            drop(machine.take_garbage());
            replies
        });
        assert_eq!(replies, expected);
        drop(pins);
        self.values.extend(self.tiered.take_new_values());
        self.check();
        rounds
    }

    fn check(&self) {
        let state =
            |machine: &Machine| (machine.digest(), machine.stats(), machine.keyspace.large());
        assert_eq!(state(&self.tiered), state(&self.plain));
        assert_eq!(self.usage.backstop_loads(), 0);
        let resident = self.values().filter_map(|value| value.resident());
        assert_eq!(
            self.usage.resident_bytes(),
            resident.map(|bytes| bytes.len() as u64).sum::<u64>()
        );
    }

    fn read(&self, queries: &[Query], seed: u64) {
        let mut late = Vec::new();
        let mut answers = self.tiered.read_all_lazily(queries, 0, true, |_| {}, &mut late).unwrap();
        self.shuffle(seed);
        finish(late, &mut answers);
        assert_eq!(Ok(answers), queries.iter().map(|query| self.plain.read(query, 0)).collect());
        for key in queries.iter().filter_map(Query::key) {
            let (mut refillable, late) = self.tiered.refillable_lazily(key, 0).unwrap();
            if let (Refillable::Value(refilled), Some(mut value)) = (&mut refillable, late) {
                if let Some(stored) = value.cold().map(recorded) {
                    value.fill(stored);
                }
                refilled.found.value.data = value.into_plain();
            }
            assert_eq!(Ok(refillable), self.plain.refillable(key, 0));
        }
        self.check();
    }

    /// Compares the snapshots, and replaces each machine by the one that its snapshot gives.
    fn restart(&mut self) {
        for entry in self.tiered.entries() {
            assert!(entry.is_intact(SEED));
            assert_eq!(entry.tiered().is_some(), entry.is_spillable());
        }
        let mut chunks = Vec::new();
        self.tiered.snapshot_begin();
        while let Some(chunk) = self.tiered.snapshot_chunk_lazily(3_000) {
            let stored = chunk.cold().iter().map(recorded).collect();
            chunks.push(chunk.fill(stored));
        }
        assert_eq!(chunks, chunks_of(&mut self.plain, 3_000));
        self.plain = transfers::restore(chunks.clone()).unwrap();
        self.tiered = timed_machine(LIMIT);
        assert_eq!((self.usage.values(), self.usage.stored_bytes()), (0, 0));
        let mut restorer = MachineRestorer::new();
        restorer.set_tier(Arc::clone(&self.usage));
        for chunk in chunks {
            restorer.push(chunk).unwrap();
            self.values.extend(restorer.take_new_values());
            self.spill_all();
        }
        self.tiered = restorer.finish().unwrap();
        self.check();
    }
}

/// Long enough to spill also when it is compressed.
fn long_text(seed: u64) -> String {
    let half = Vec::from_iter((0..40).map(|n| format!("{:016x}", mix(seed ^ n))));
    half.concat().repeat(2)
}

pub(super) fn step_of(line: &str) -> TransactionStep {
    let mut step = match plan_of(&Vec::from_iter(line.split(' '))) {
        Plan::Step { step, .. } => step,
        Plan::Steps { mut steps, .. } => steps.remove(0),
        other => panic!("{other:?}"),
    };
    match &mut step {
        TransactionStep::Write(command) => {
            command.stamp(&Limits::default(), &CacheSettings::default())
        }
        // Every level answers `Inspect`.
        TransactionStep::Read(query) => {
            if let Query::Length(inspect) = query {
                *query = Query::Inspect(inspect.clone());
            }
        }
    }
    step
}

fn write_of(line: &str) -> Write {
    write(match step_of(line) {
        TransactionStep::Write(command) => command,
        read => Command::Transaction(Transaction::new(Vec::new(), vec![read])),
    })
}

fn query_of(line: &str) -> Query {
    let TransactionStep::Read(query) = step_of(line) else { panic!("{line} writes") };
    query
}

fn fill_of(key: &str, seed: u64) -> Write {
    write(Command::Fill(Fill {
        key: key.to_owned().into(),
        value: Value { data: long_text(seed).into(), kind: ValueKind::Text },
        soft_ms: Some(500),
        expiry: Expiry::Never,
        cost_ms: 3,
        token: 1,
        since: Some(Version(u64::MAX)),
    }))
}

/// Commands that the model's logs lack, and those for scripts.
fn any_line() -> impl Strategy<Value = String> {
    const LINES: &str = "setbit @ 77 1,bitcount @,bitop not @ @,bitfield @ incrby u8 0 1,get @,getrange @ 3 9,\
        strlen @,append @ x,getdel @,pexpire @ 900,pexpire @ 0,hset @ f v,sunionstore @ @,set @ v ifeq w";
    (select(Vec::from_iter(LINES.split(','))), key())
        .prop_map(|(line, key)| line.replace('@', &key))
}

/// An entry of the model, with long values before and after its writes.
fn any_entry() -> impl Strategy<Value = Batch> {
    let long = (key(), any::<u64>()).prop_map(|(key, seed)| {
        let mut write =
            if seed % 3 == 0 { fill_of(&key, seed) } else { put(&key, &long_text(seed)) };
        if let Command::Set(Set { value, .. }) | Command::Fill(Fill { value, .. }) =
            &mut write.command
            && seed % 2 == 0
        {
            value.compress(Codec::Lz4);
        }
        write
    });
    let more = prop_oneof![3 => long, 1 => any_line().prop_map(|line| write_of(&line))];
    (any_batch(), vec(more, 1..8)).prop_map(|(mut batch, more)| {
        // Its limits leave no room for long values.
        batch.writes.retain(|write| !matches!(write.command, Command::SetLimit(_)));
        batch.writes.extend(more);
        batch.writes.rotate_right(1);
        batch
    })
}

fn any_query() -> impl Strategy<Value = Query> {
    prop_oneof![3 => query(), 1 => key().prop_map(|key| query_of(&format!("bitcount {key}")))]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn random_residency_changes_no_reply_digest_or_snapshot(
        level in level_from(Level::TWO),
        log in vec((any_entry(), vec(any_line(), 0..3), vec(any_query(), 0..5), any::<u64>()), 1..24),
        bytes_max in select(&[12u64 << 10, 1 << 20][..]),
        records in any::<bool>(),
    ) {
        let mut twins = Twins::new(|| {
            let machine = timed_machine(1 << 20);
            Machine { level, retries: machine.retries.at_level(level), ..machine }
        });
        let feed = records.then(|| Command::RecordFeed(RecordFeed::new(FeedMode::Changes)));
        let setup = feed.into_iter().chain([Command::SetLimit(SetLimit { bytes_max })]);
        twins.apply(&at(0, setup.map(write).collect()));
        for ((batch, lines, queries, seed), sequence) in log.into_iter().zip(100..) {
            twins.apply(&batch);
            twins.shuffle(seed);
            if !lines.is_empty() {
                let scripts = vec![script(sequence, &lines.join("; "))];
                let results = entry(&twins.tiered, scripts.clone());
                prop_assert_eq!(&results, &entry(&twins.plain, scripts));
                twins.apply(&results);
            }
            twins.read(&queries, mix(seed));
            if seed % 16 == 0 {
                twins.restart();
            }
        }
        twins.restart();
    }
}

#[test]
fn only_commands_that_need_the_bytes_load_them() {
    let rounds = |line| Twins::with_cold_keys(&["k"]).apply(&at(0, vec![write_of(line)]));
    for line in
        ["set k v", "set k v nx", "del k", "expire k 9", "expire k 0", "strlen k", "hset k f v"]
    {
        assert_eq!(rounds(line), 0, "{line}");
    }
    for line in ["set k v get", "set k v ifeq w", "append k v", "getex k", "setbit k 0 1", "get k"]
    {
        assert_eq!(rounds(line), 1, "{line}");
    }
}

#[test]
fn the_shortest_value_that_may_spill_does_so_under_the_empty_key() {
    let mut twins = Twins::new(|| timed_machine(1 << 20));
    twins.apply(&at(0, vec![put("", &"v".repeat(SPILLED_BYTES_MIN))]));
    assert_eq!(twins.values().count(), 1);
}

#[test]
fn a_late_answer_is_that_of_the_time_of_its_read() {
    let mut twins = Twins::with_cold_keys(&["k"]);
    let queries = ["get k", "getrange k 2 5", "bitcount k"].map(query_of);
    let (expected, mut late) = (twins.plain.read_all(&queries, 0, |_| {}), Vec::new());
    let mut answers = twins.tiered.read_all_lazily(&queries, 0, true, |_| {}, &mut late).unwrap();
    assert_eq!(Vec::from_iter(late.iter().map(LateAnswer::reply_bytes)), [1_280, 4, 0]);
    twins.apply(&at(0, vec![put("k", "new")]));
    finish(late, &mut answers);
    assert_eq!(Ok(answers), expected);
    assert_eq!((twins.usage.values(), twins.usage.backstop_loads()), (0, 0));
}

#[test]
fn staged_values_spill_and_arrive_cold() {
    let (migration, mut source) = (MigrationId(7), timed_machine(1 << 20));
    let fills = (0..6).map(|n| fill_of(&format!("filled-{n}"), n));
    apply(&mut source, &at(1_000, fills.chain([put("k", &long_text(1))]).collect()));
    let step = |step| {
        let (slots, epoch) = (SlotSet::all(), RoutingEpoch(9));
        at(50, vec![write(Command::Migrate(Migrate { migration, slots, epoch, step }))])
    };
    source.follow(migration, SlotSet::all());
    let mut parts = Vec::new();
    while source.lag(migration).unwrap().unread {
        parts.extend(source.next_parts(migration, parts.len() as u32).unwrap());
    }
    apply(&mut source, &step(MigrationStep::Fence));
    let (last, manifest) =
        source.take_final_delta(migration).unwrap().into_parts(parts.len() as u32);

    let empty = || MachineConfig { owned: SlotSet::empty(), ..config(1 << 20) };
    let mut target = Twins::new(|| Machine::new(empty()));
    target.apply(&step(MigrationStep::Begin));
    for part in parts.into_iter().chain(last) {
        target.apply(&step(MigrationStep::Stage(part)));
    }
    target.apply(&step(MigrationStep::Seal(manifest)));
    assert_eq!(target.values().count(), 7);
    target.spill_all();
    target.restart();
    let mut own = step(MigrationStep::Own);
    own.writes.push(write_of("getdel k"));
    assert_eq!(target.apply(&own), 3, "two filled values a round");
    assert_eq!((target.tiered.stats().keys, target.usage.resident_bytes()), (6, 0));
    target.read(&[query_of("get filled-3")], 0);
    target.restart();
}

#[test]
fn the_backstop_loads_and_counts() {
    let twins = Twins::with_cold_keys(&["k"]);
    assert_eq!(value_of(&twins.tiered, "k"), Some(long_text(1)));
    assert_eq!((twins.usage.backstop_loads(), twins.usage.resident_bytes()), (1, 0));
}

#[test]
fn an_unreadable_value_is_never_a_miss() {
    #[derive(Debug)]
    struct Unreadable;

    impl ColdRecord for Unreadable {
        fn read_blocking(&self) -> Result<Bytes, String> {
            Err("bad checksum".to_owned())
        }
    }

    let mut twins = Twins::with_cold_keys(&[]);
    twins.apply(&at(0, vec![put("k", &long_text(1))]));
    let value = twins.values().next().unwrap();
    assert!(!value.demote(), "the only copy stays");
    value.set_record(Arc::new(Unreadable));
    assert!(value.demote());
    let unreadable = Some("bad checksum".to_owned());
    assert_eq!(catch_unreadable(|| value_of(&twins.tiered, "k")).err(), unreadable);
    let append = at(0, vec![write_of("append k x")]);
    assert_eq!(catch_unreadable(|| apply(&mut twins.tiered, &append)).err(), unreadable);
}

#[test]
fn the_memory_check_covers_resident_values_and_loads_no_other() {
    let twins = Twins::with_cold_keys(&["k"]);
    assert_eq!(twins.tiered.verify(0, usize::MAX), Ok(None));
    assert!(twins.values().all(|value| value.promote(long_text(2).into())));
    assert_eq!(twins.tiered.verify(0, usize::MAX), Err(0));
    twins.check();
}

/// INV-8: these values are in memory together while the entry is applied.
#[test]
fn transactions_that_read_large_values_are_spread_over_entries() {
    let mut machine = timed_machine(64 << 20);
    machine.set_tier(Arc::default());
    let value = "v".repeat(100_000);
    apply(&mut machine, &at(0, (0..50).map(|n| put(&format!("k{n}"), &value)).collect()));
    for (line, fitting) in [
        ("get k0", 10),
        ("getrange kN 0 0", 10),
        ("setbit kN 0 1", 10),
        ("getrange k0 0 0", 50),
        ("strlen kN", 50),
    ] {
        let writes = Vec::from_iter((0..50).map(|n| write_of(&line.replace('N', &n.to_string()))));
        assert_eq!(machine.units_within(writes.chunks(1), 1_000_000), fitting, "{line}");
    }
}

#[test]
fn the_memory_check_finds_a_value_that_was_damaged_before_it_spilled() {
    let mut twins = Twins::with_cold_keys(&[]);
    twins.apply(&at(0, vec![put("k", &long_text(1))]));
    twins.values().for_each(|value| value.damage(long_text(2).into()));
    twins.spill_all();
    assert_eq!(twins.tiered.verify(0, usize::MAX), Err(0));
    twins.check();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// INV-3: an edited string has chunks, is cold, or has come back flat.
    #[test]
    fn the_form_of_an_edited_string_changes_no_result(
        lines in vec((edited_strings::any_line(), any::<u64>()), 60..100),
    ) {
        let mut twins = Twins::new(|| timed_machine(64 << 20));
        for (line, seed) in &lines {
            let words = Vec::from_iter(line.split(' ').map(str::as_bytes));
            let Ok(Plan::Step { step, .. }) = planned(&words) else { continue };
            let mut command = Command::Transaction(Transaction::new(Vec::new(), vec![step]));
            command.stamp(&Limits::default(), &CacheSettings::default());
            twins.apply(&at(0, vec![write(command)]));
            prop_assert_eq!(twins.tiered.budget.entry_work, twins.plain.budget.entry_work);
            twins.shuffle(*seed);
        }
        prop_assert_eq!(twins.tiered.verify(0, usize::MAX), Ok(None));
        let snapshot = chunks_of(&mut twins.tiered, 100);
        prop_assert_eq!(transfers::restore(snapshot).unwrap().digest(), twins.plain.digest());
    }
}
