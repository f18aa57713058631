//! Collections and cold values in snapshots, migrations and restores.

mod cold_streams;
mod followed;
mod migrated;
mod snapshotted;
mod uploaded;

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;

use super::call_rows::redis;
use super::collections::record_maps::{RECORD_EDITS, record_map_lines};
use super::{config, config_at, level_from};
use crate::shard::digest::of_entry;
use crate::shard::machine::commands::tests::{OFF_MS, run, say};
use crate::shard::machine::{Machine, MachineConfig};
use crate::shard::snapshot::restore::{
    EntryDecoder, MachineRestorer, ScannedEntry, SnapshotScanner,
};
use crate::types::{ClockUpdate, Command, Level, Refusal, Reply, RespValue, wire};

/// `@x` is one of two keys of a family, `@?` any key, `N` a number, and `WIDE` an element that no small form holds.
const COMMANDS: &str = "hset @h N N,hset @h N WIDE,hdel @h N N,hincrby @h N N,hgetall @h,hscan @h 0 count 5,\
    lpush @l N N,rpush @l WIDE,lpop @l N,rpop @l,lset @l N N,linsert @l before N N,lrem @l 0 N,ltrim @l 1 -2,\
    lmove @l @l left right,lrange @l 0 -1,sadd @s N N,sadd @s WIDE,srem @s N,spop @s 3,smove @s @s N,\
    sunionstore @? @s @s,sdiffstore @s @s @s,smembers @s,sscan @s 0,zadd @z N N,zadd @z N WIDE,zincrby @z N N,\
    zrem @z N,zpopmin @z N,zremrangebyscore @z N N,zunionstore @? 2 @z @s,zrange @z 0 -1 withscores,zscan @z 0,\
    xadd @x * N N,xadd @x * N WIDE,xdel @x 1-1,xtrim @x maxlen N,xtrim @x maxlen 0,xrange @x - +,xinfo stream @x,\
    del @?,set @? N,set @? N nx,append @? WIDE,rename @? @?,copy @? @? replace,pexpire @? N,persist @?,type @?";

pub(super) fn any_line() -> impl Strategy<Value = String> {
    let commands = select(Vec::from_iter(COMMANDS.split(',')));
    (commands, any::<[u8; 8]>()).prop_map(|(command, numbers)| {
        let fill = |(word, n): (&str, u8)| match word {
            "N" => (n % 40).to_string(),
            "WIDE" => format!("{n:03}").repeat(3_000),
            "@?" => format!("{{t}}{}{}", ["h", "l", "s", "z", "x"][usize::from(n % 5)], n % 2),
            _ if word.starts_with('@') => format!("{{t}}{}{}", &word[1..], n % 2),
            _ => word.to_owned(),
        };
        Vec::from_iter(command.split(' ').zip(numbers).map(fill)).join(" ")
    })
}

fn large_config() -> MachineConfig {
    config(256 << 20)
}

fn started(config: MachineConfig) -> Machine {
    let mut machine = Machine::new(config);
    say(&mut machine, ClockUpdate { wall_offset_ms: Some(OFF_MS), ..ClockUpdate::default() });
    machine
}

fn started_at(level: Level) -> Machine {
    started(MachineConfig { level, ..large_config() })
}

pub(super) fn must(machine: &mut Machine, line: &str) {
    let reply = redis(machine, line);
    assert!(!matches!(reply, RespValue::Error(_)), "{line:.60}: {reply:?}");
}

/// Gives a key `count` elements of `width` bytes. The letter after its hash tag is its family.
pub(super) fn fill(machine: &mut Machine, key: &str, count: usize, width: usize) {
    for numbers in Vec::from_iter(1..=count).chunks(500) {
        let singles: String = numbers.iter().map(|n| format!(" {n:0width$}")).collect();
        let pairs: String = numbers.iter().map(|n| format!(" {n} {n:0width$}")).collect();
        match &key[3..4] {
            "h" => must(machine, &format!("hset {key}{pairs}")),
            "l" => must(machine, &format!("rpush {key}{singles}")),
            "s" => must(machine, &format!("sadd {key}{singles}")),
            "z" => must(machine, &format!("zadd {key}{pairs}")),
            _ => numbers
                .iter()
                .for_each(|n| must(machine, &format!("xadd {key} {n}-1 f {n:0width$}"))),
        }
    }
}

/// A small key of each family, and one of several pages.
pub(super) fn all_forms() -> Machine {
    all_forms_at(Level::MAX)
}

pub(super) fn all_forms_at(level: Level) -> Machine {
    let mut machine = started_at(level);
    for family in ["h", "l", "s", "z", "x"] {
        fill(&mut machine, &format!("{{t}}{family}0"), 20, 1);
        fill(&mut machine, &format!("{{t}}{family}1"), 150, 1_000);
    }
    assert_eq!(machine.entries().filter(|entry| entry.tree().is_some()).count(), 6);
    machine
}

/// The value of each live key: its bytes, or the digest of its large collection.
fn contents(machine: &Machine) -> BTreeMap<Bytes, (Bytes, Option<u64>, u64, bool)> {
    let alive = machine.entries().filter(|entry| entry.is_alive(machine.log_time_ms()));
    alive
        .map(|entry| {
            let value = (
                entry.value(),
                entry.tree().map(|tree| tree.digest()),
                entry.bytes(),
                entry.is_kept(),
            );
            (Bytes::copy_from_slice(entry.key()), value)
        })
        .collect()
}

pub(super) fn chunks_of(machine: &mut Machine, bytes_max: usize) -> Vec<Bytes> {
    machine.snapshot_begin();
    let chunks = std::iter::from_fn(|| machine.snapshot_chunk(bytes_max)).collect();
    machine.snapshot_end();
    chunks
}

/// Also checks that a scanner comes to the same verdict, and to the same entries in the same order.
pub(super) fn restore(chunks: impl IntoIterator<Item = Bytes>) -> Result<Machine, wire::Error> {
    let (chunks, mut restorer) = (Vec::from_iter(chunks), MachineRestorer::new());
    let pushed = chunks.iter().try_for_each(|chunk| restorer.push(chunk.clone()));
    let restored = pushed.and_then(|()| restorer.finish());
    let hashes = |machine: &Machine| {
        let ids = machine.ids_in_eviction_order().into_iter();
        Vec::from_iter(ids.map(|id| of_entry(&machine.keyspace.get(id))))
    };
    assert_eq!(scan(chunks).ok(), restored.as_ref().ok().map(hashes));
    restored
}

/// The hash of each entry but the locks, in eviction order, after a round trip through its records.
fn scan(chunks: Vec<Bytes>) -> Result<Vec<u64>, wire::Error> {
    let (mut scanner, mut entries) = (SnapshotScanner::default(), Vec::new());
    for chunk in chunks {
        entries.extend(scanner.push(chunk)?);
    }
    let mut decoder = EntryDecoder::new(scanner.header().map_or(0, |header| header.hash_seed));
    scanner.finish()?;
    entries.retain(|scanned| !scanned.entry.view().is_lock());
    entries.sort_by_key(ScannedEntry::tick);
    let records = entries.iter().flat_map(ScannedEntry::records);
    let decoded = records.filter_map(|record| decoder.push(record).unwrap());
    Ok(decoded.map(|entry| of_entry(&entry.view())).collect())
}

/// Replaces a machine by the one that its snapshot gives.
fn restart(machine: &mut Machine) {
    let restored = restore(chunks_of(machine, 20_000)).unwrap();
    assert_eq!(
        (restored.digest(), restored.staged_bytes()),
        (machine.digest(), machine.staged_bytes())
    );
    *machine = restored;
}

/// Stores a stream whose one entry fills a whole command, under the longest key.
fn add_largest_element(machine: &mut Machine) {
    use crate::types::limits::{SHORT_KEY_BYTES_MAX, TRANSACTION_BYTES_MAX};
    let half = "v".repeat(TRANSACTION_BYTES_MAX / 2 - 32);
    must(machine, &format!("xadd {{t}}w 1-1 {half} {half}"));
    must(machine, &format!("rename {{t}}w {{t}}{}", "w".repeat(SHORT_KEY_BYTES_MAX - 3)));
}

/// A small and a large JSON document and Bloom filter.
fn record_maps() -> Machine {
    let mut machine = started(large_config());
    record_map_lines().iter().for_each(|line| must(&mut machine, line));
    machine
}

/// Runs a command in which `HUGE` stands for an element that no page holds.
fn must_huge(machine: &mut Machine, line: &str) {
    let huge: String = (0..1_700).map(|n| format!("{n:01000}")).collect();
    // The planner of the tests takes no long argument.
    let mut command = super::remembered_replies::pinned_replies::request(0, line).command;
    let Command::Call(call) = &mut command else { panic!("{line} is no call") };
    let args = &mut std::sync::Arc::make_mut(call).args;
    for arg in args.iter_mut().filter(|arg| arg.starts_with(b"HUGE")) {
        *arg = [huge.as_bytes(), &arg[..]].concat().into();
    }
    let reply = machine.as_long(|machine| run(machine, command));
    let Reply::Resp(reply) = reply else { panic!("{line}: {reply:?}") };
    assert!(!matches!(reply.unpack(), RespValue::Error(_)), "{line}: {:?}", reply.unpack());
}

/// A key of each family with such an element.
fn huge_elements() -> Machine {
    let mut machine = started(large_config());
    let lines = "hset {t}h a b f HUGE,rpush {t}l a HUGE b,sadd {t}s a b HUGE,zadd {t}z 1 HUGE,xadd {t}x 1-1 f HUGE";
    lines.split(',').for_each(|line| must_huge(&mut machine, line));
    machine
}

/// Logs a command again in a long entry if it needs one, as a leader does.
fn propose(machine: &mut Machine, command: Command) -> Reply {
    match run(machine, command.clone()) {
        Reply::Refused(Refusal::NeedsLong) => machine.as_long(|machine| run(machine, command)),
        reply => reply,
    }
}

/// At log time 5,000, `{t}h` has a field that has just expired and one with 700 ms left. `{t}x` has an entry that is pending
/// for 300 ms. Both have `count` more elements.
fn timed_values(count: usize) -> Machine {
    let mut machine = started(large_config());
    fill(&mut machine, "{t}h", count, 1_000);
    fill(&mut machine, "{t}x", count, 1_000);
    super::apply(&mut machine, &super::at(4_700, Vec::new()));
    let lines = "hset {t}h gone v f v,hpexpire {t}h 300 fields 1 gone,hpexpire {t}h 1000 fields 1 f,\
        xadd {t}x * f v,xgroup create {t}x g 0,xreadgroup group g c streams {t}x >";
    lines.split(',').for_each(|line| must(&mut machine, line));
    // No entry reaps the field.
    machine.log_time_ms = 5_000;
    machine
}

/// The integers of a reply.
pub(super) fn integers(reply: RespValue) -> Vec<i64> {
    match reply.expanded() {
        RespValue::Array(items) => items.into_iter().flat_map(integers).collect(),
        RespValue::Integer(number) => vec![number],
        _ => Vec::new(),
    }
}

/// Asserts that so much time has passed for the keys of `timed_values`, also after a restart.
#[track_caller]
fn assert_aged(machine: &mut Machine, passed_ms: i64) {
    for _ in 0..2 {
        assert_eq!(integers(redis(machine, "hpttl {t}h fields 2 gone f")), [-2, 700 - passed_ms]);
        assert_eq!(integers(redis(machine, "xpending {t}x g - + 1")), [300 + passed_ms, 1]);
        restart(machine);
    }
}
