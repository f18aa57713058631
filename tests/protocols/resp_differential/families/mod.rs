//! Families of commands, drawn from templates.
//!
//! A round has one protocol, one size of collections and one [`Wrapping`]. It fails unless every command that the
//! templates name gets a reply that is no error. A new family is a file with a [`Family`] and a test that calls
//! [`compare_everywhere`].

mod comparison;
mod consumer_groups;
mod field_ttls;
mod geo;
mod hyperloglog;
mod lcs;
mod mixed_pipelines;
mod newer_options;
mod payloads;
mod redis_8_forms;
mod sort;
mod sorted_families;
mod swapdb;
mod templates;
mod unsorted_families;

use std::collections::BTreeSet;

use raftcache_core::redis::command_table;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::types::limits::KEY_BYTES_MAX;

use super::client::{Words, words};
use super::redis::{Oracle, Redis};
use super::reply::Reply;
use super::variable;
use crate::resp::nodes::Nodes;
use comparison::{Comparison, Wrapping, ends_batch};
pub use templates::KEYS;
use templates::{KEYSPACE, OTHER_TYPES, Templates};

/// Elements of a small collection, and of one that has the large form in both servers.
const SIZES: [usize; 2] = [6, 600];
/// Passes of a round over all templates, without `RAFTCACHE_DIFFERENTIAL`.
const PASSES_DEFAULT: usize = 3;
/// Further passes in which the last rows must succeed.
const EXTRA_PASSES_MAX: usize = 50;
/// Commands in one pipeline, transaction or script.
const BATCH_MAX: usize = 4;

/// The commands of one type. `templates` describes the notation.
pub struct Family {
    pub oracle: Oracle,
    /// The command that fills `$key`. Without an `element`, it is sent once for each number `#`.
    pub fill: &'static str,
    /// The arguments of `fill` for each number `#`.
    pub element: &'static str,
    /// Commands that follow the filling. One with `$key` is sent for each filled key.
    pub prepare: &'static [&'static str],
    /// Reads all of `$key`, a command a line.
    pub dump: &'static str,
    pub commands: &'static [&'static str],
    /// Templates of other families' commands, a few of which join each pass.
    pub generic: &'static [&'static str],
    pub rules: &'static [(&'static str, &'static [&'static str])],
    /// Fixed sequences, a command a line. Each starts without keys, and the order within replies must be Redis's.
    pub cases: &'static [&'static str],
    /// Applied to both replies before the comparison. Removes times, and differences that the reference names.
    pub normalize: fn(&Words, Reply) -> Reply,
}

impl Family {
    pub const DEFAULT: Family = Family {
        oracle: Oracle::Redis7,
        fill: "APPEND $key #",
        element: "",
        prepare: &[],
        dump: "GET $key",
        commands: &[],
        generic: KEYSPACE,
        rules: &[],
        cases: &[],
        normalize: |_, reply| reply,
    };

    /// Replaces all keys. The family's own overlap and differ in size.
    fn setup(&self, size: usize) -> Vec<Words> {
        let mut lines = Vec::from(OTHER_TYPES.map(str::to_owned));
        for (key, numbers) in KEYS.iter().zip([1..=size, 3..=size + 3, 2..=4]) {
            let fill = self.fill.replace("$key", key);
            if self.element.is_empty() {
                lines.extend(numbers.map(|n| fill.replace('#', &n.to_string())));
            } else {
                let elements = numbers.map(|n| self.element.replace('#', &n.to_string()));
                lines.push(format!("{fill} {}", elements.collect::<Vec<_>>().join(" ")));
            }
        }
        for line in self.prepare {
            let keys = if line.contains("$key") { &KEYS[..3] } else { &KEYS[..1] };
            lines.extend(keys.iter().map(|key| line.replace("$key", key)));
        }
        lines.push(format!("EXPIRE {} 5000", KEYS[1]));
        lines.iter().map(|line| words(line)).collect()
    }

    fn dumps(&self) -> Vec<Words> {
        let of_key = |key: &&str| {
            let lines = self.dump.lines().chain(["TYPE $key", "TTL $key"]);
            Vec::from_iter(lines.map(|line| words(&line.replace("$key", key))))
        };
        KEYS.iter().chain(&[""]).flat_map(of_key).chain([words("KEYS *")]).collect()
    }

    /// The rows that a round must cover. Only a transaction keeps every blocking command from waiting.
    fn rows(&self, wrapping: Wrapping) -> BTreeSet<&'static str> {
        let is_named = |row: &Row, template: &str| {
            let mut words = template.split(' ');
            row.name.split('|').all(|part| {
                words.next().is_some_and(|word| {
                    word.split('|').any(|choice| choice.eq_ignore_ascii_case(part))
                })
            })
        };
        call_rows()
            .filter(|row| self.commands.iter().any(|template| is_named(row, template)))
            .filter(|row| !row.blocks || wrapping == Wrapping::Transaction)
            .map(|row| row.name)
            .collect()
    }
}

fn call_rows() -> impl Iterator<Item = &'static Row> {
    let rows = command_table::commands().iter().copied().chain(command_table::subcommands());
    rows.filter(|row| matches!(row.run, Run::Call(_)))
}

fn arguments(command: &Words) -> Vec<bytes::Bytes> {
    command.iter().cloned().map(Into::into).collect()
}

fn row_of(command: &Words) -> Option<&'static Row> {
    command_table::resolve(&arguments(command))?.ok()
}

/// Leaves out commands that could wait, and long keys, which only Redis takes.
fn can_run(command: &Words, wrapping: Wrapping) -> bool {
    let has_block = command.iter().any(|word| word.eq_ignore_ascii_case(b"block"));
    let name = command_table::find(&command[0]);
    let may_wait = name.is_some_and(|row| row.blocks && (row.group != "stream" || has_block));
    let has_invalid_key = row_of(command)
        .is_some_and(|row| row.keys_of(&arguments(command)).any(|key| key.len() > KEY_BYTES_MAX));
    !has_invalid_key
        && !field_ttls::expires_soon(command)
        && !consumer_groups::depends_on_timing(command)
        && (!may_wait || wrapping == Wrapping::Transaction)
}

async fn round(both: &mut Comparison, templates: &mut Templates, size: usize, wrapping: Wrapping) {
    let family = templates.family;
    let scaled = |commands| PASSES_DEFAULT * commands as usize / super::COMMANDS_DEFAULT;
    let passes = variable("RAFTCACHE_DIFFERENTIAL").map_or(PASSES_DEFAULT, scaled);
    let mut missing = family.rows(wrapping);
    for pass in 1..=passes + EXTRA_PASSES_MAX {
        both.reset(&family.setup(size)).await;
        let mut commands = templates.pass();
        commands.retain(|command| can_run(command, wrapping));
        for batch in commands.split_inclusive(ends_batch).flat_map(|part| part.chunks(BATCH_MAX)) {
            for (command, reply) in batch.iter().zip(both.run(batch, wrapping).await) {
                if let Some(row) = row_of(command).filter(|_| reply.error().is_none()) {
                    missing.remove(row.name);
                }
            }
        }
        both.run(&family.dumps(), Wrapping::Pipeline).await;
        if pass >= passes && missing.is_empty() {
            return;
        }
    }
    both.report(
        "coverage",
        &format!("{wrapping:?}: {missing:?} never succeeded with {size} elements"),
    );
}

/// One pass over the templates in each wrapping, and one in a mixture of them.
async fn brief_round(both: &mut Comparison, templates: &mut Templates, size: usize) {
    let family = templates.family;
    for (wrapping, together) in [
        (Wrapping::Pipeline, 1),
        (Wrapping::Pipeline, 4 * BATCH_MAX),
        (Wrapping::Transaction, BATCH_MAX),
        (Wrapping::Script, BATCH_MAX),
    ] {
        both.reset(&family.setup(size)).await;
        let mut commands = templates.pass();
        commands.retain(|command| can_run(command, wrapping));
        for batch in commands.split_inclusive(ends_batch).flat_map(|part| part.chunks(together)) {
            both.run(batch, wrapping).await;
        }
        both.run(&family.dumps(), Wrapping::Pipeline).await;
    }
    mixed_pipelines::round(both, templates, size, 1).await;
}

/// A brief round of each of the five collection types.
pub async fn compare_briefly(ours: u16, theirs: u16, seed: u64) {
    use sorted_families::{SORTED_SETS, STREAMS};
    use unsorted_families::{HASHES, LISTS, SETS};
    let mut both = Comparison::connect(ours, theirs, ["2", "3"][seed as usize % 2]).await;
    both.allows_other_layout = true;
    for family in [&HASHES, &LISTS, &SETS, &SORTED_SETS, &STREAMS] {
        both.normalize = family.normalize;
        brief_round(&mut both, &mut Templates::new(family, seed), SIZES[0]).await;
    }
    let differences = both.finish();
    assert!(differences.is_empty(), "{differences}");
}

/// Connects to both servers and runs the family's fixed sequences.
async fn run_cases(family: &Family, ours: u16, theirs: u16, protocol: &'static str) -> Comparison {
    let mut both = Comparison::connect(ours, theirs, protocol).await;
    both.normalize = family.normalize;
    for case in family.cases {
        both.reset(&[]).await;
        for line in case.lines() {
            both.run(&[case_words(line)], Wrapping::Pipeline).await;
        }
    }
    both.allows_other_layout = true;
    both
}

/// Splits a line at spaces. `\xNN` is the byte with that hexadecimal value.
pub fn case_words(line: &str) -> Words {
    let unescape = |word: &str| {
        let mut parts = word.split("\\x");
        let mut bytes = Vec::from(parts.next().unwrap());
        for part in parts {
            bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
            bytes.extend(&part.as_bytes()[2..]);
        }
        bytes
    };
    line.split(' ').map(unescape).collect()
}

fn seeded(family: &'static Family) -> Templates {
    let seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    println!("RAFTCACHE_SEED={seed}");
    Templates::new(family, seed)
}

async fn differences_on_one_shard(templates: &mut Templates, theirs: u16) -> String {
    let (_node, port) = super::lua::node().await;
    let mut differences = String::new();
    for protocol in ["2", "3"] {
        let mut both = run_cases(templates.family, port, theirs, protocol).await;
        let sizes = if templates.family.commands.is_empty() { &[] } else { &SIZES[..] };
        for &size in sizes {
            for wrapping in [Wrapping::Pipeline, Wrapping::Transaction, Wrapping::Script] {
                round(&mut both, templates, size, wrapping).await;
            }
            mixed_pipelines::round(&mut both, templates, size, 1).await;
        }
        differences += &both.finish();
    }
    differences
}

/// Three nodes, at one that is not the coordinator. Each protocol has one of the sizes.
async fn differences_on_six_shards(templates: &mut Templates, theirs: u16) -> String {
    let (nodes, at) = Nodes::six_shards(3).await;
    let port = nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port();
    let mut differences = String::new();
    for (protocol, size) in ["2", "3"].into_iter().zip(SIZES) {
        let mut both = run_cases(templates.family, port, theirs, protocol).await;
        if !templates.family.commands.is_empty() {
            brief_round(&mut both, templates, size).await;
        }
        differences += &both.finish();
    }
    nodes.stop().await;
    differences
}

/// Compares a family on one shard.
pub async fn compare(family: &'static Family) {
    let Some(redis) = Redis::start_as(family.oracle).await else { return };
    let differences = differences_on_one_shard(&mut seeded(family), redis.port).await;
    assert!(differences.is_empty(), "{differences}");
}

/// Compares a family on one shard and on six.
pub async fn compare_everywhere(family: &'static Family) {
    let Some(redis) = Redis::start_as(family.oracle).await else { return };
    let mut templates = seeded(family);
    let one = differences_on_one_shard(&mut templates, redis.port).await;
    let six = differences_on_six_shards(&mut templates, redis.port).await;
    assert!(one.is_empty() && six.is_empty(), "One shard:\n{one}\nSix shards:\n{six}");
}

#[test]
fn every_call_on_a_collection_is_in_a_family() {
    let directory =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/protocols/resp_differential/families");
    let files = std::fs::read_dir(directory).unwrap();
    let text: String =
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let named = BTreeSet::from_iter(text.split(|c: char| !c.is_ascii_uppercase() && c != '_'));
    let groups = ["hash", "list", "set", "sorted-set", "stream", "geo", "hyperloglog"];
    let missing: Vec<&str> = call_rows()
        .filter(|row| groups.contains(&row.group))
        .map(|row| row.name)
        .filter(|name| !name.to_uppercase().split('|').all(|part| named.contains(part)))
        .collect();
    assert!(missing.is_empty(), "no family has {missing:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_match_redis() {
    compare(&unsorted_families::HASHES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_match_redis() {
    compare(&unsorted_families::LISTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sets_match_redis() {
    compare(&unsorted_families::SETS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sorted_sets_match_redis() {
    compare(&sorted_families::SORTED_SETS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_match_redis() {
    compare(&sorted_families::STREAMS).await;
}
