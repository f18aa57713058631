//! The commands of hashes, lists, sets, sorted sets and streams, drawn from templates.
//!
//! A round has one protocol, one size of collections and one [`Wrapping`]. It fails unless every call row of the
//! family's group in the command table gets a reply that is no error.

mod comparison;
mod sorted_families;
mod templates;
mod unsorted_families;

use std::collections::BTreeSet;

use raftcache_core::redis::command_table;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::types::limits::KEY_BYTES_MAX;

use super::client::{Words, words};
use super::commands::NOT_THERE;
use super::redis::Redis;
use super::variable;
use comparison::{Comparison, Wrapping, ends_batch};
pub use templates::KEYS;
use templates::{OTHER_TYPES, Templates};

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
    /// Its group in the command table.
    pub group: &'static str,
    /// The command that fills `$key`. Without an `element`, it is sent once for each number `#`.
    pub fill: &'static str,
    /// The arguments of `fill` for each number `#`.
    pub element: &'static str,
    /// Reads all of `$key`.
    pub dump: &'static str,
    pub commands: &'static [&'static str],
    pub rules: &'static [(&'static str, &'static [&'static str])],
    /// Fixed sequences, a command a line. Each starts without keys, and the order within replies must be Redis's.
    pub cases: &'static [&'static str],
}

impl Family {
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
        lines.push(format!("EXPIRE {} 5000", KEYS[1]));
        lines.iter().map(|line| words(line)).collect()
    }

    fn dumps(&self) -> Vec<Words> {
        let of_key = |key: &&str| {
            [self.dump, "TYPE $key", "TTL $key"].map(|line| words(&line.replace("$key", key)))
        };
        KEYS.iter().flat_map(of_key).chain([words("KEYS *")]).collect()
    }

    /// The rows that a round must cover. Only a transaction keeps every blocking command from waiting.
    fn rows(&self, wrapping: Wrapping) -> BTreeSet<&'static str> {
        let rows = command_table::commands().iter().copied().chain(command_table::subcommands());
        rows.filter(|row| row.group == self.group && matches!(row.run, Run::Call(_)))
            .filter(|row| !row.blocks || wrapping == Wrapping::Transaction)
            .map(|row| row.name)
            .filter(|name| !NOT_THERE.contains(name))
            .collect()
    }
}

fn arguments(command: &Words) -> Vec<bytes::Bytes> {
    command.iter().cloned().map(Into::into).collect()
}

fn row_of(command: &Words) -> Option<&'static Row> {
    command_table::resolve(&arguments(command))?.ok()
}

/// Leaves out commands that could wait, and empty or long keys, which only Redis takes.
fn can_run(command: &Words, wrapping: Wrapping) -> bool {
    let has_block = command.iter().any(|word| word.eq_ignore_ascii_case(b"block"));
    let name = command_table::find(&command[0]);
    let may_wait = name.is_some_and(|row| row.blocks && (row.writes || has_block));
    let has_invalid_key = row_of(command).is_some_and(|row| {
        row.keys_of(&arguments(command)).any(|key| !(1..=KEY_BYTES_MAX).contains(&key.len()))
    });
    !has_invalid_key && (!may_wait || wrapping == Wrapping::Transaction)
}

async fn round(both: &mut Comparison, templates: &mut Templates, size: usize, wrapping: Wrapping) {
    let family = templates.family;
    let scaled = |commands| PASSES_DEFAULT * commands as usize / super::COMMANDS_DEFAULT;
    let passes = variable("RAFTCACHE_DIFFERENTIAL").map_or(PASSES_DEFAULT, scaled);
    let mut missing = family.rows(wrapping);
    assert!(!missing.is_empty(), "no row has the group {}", family.group);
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
    panic!("{missing:?} never succeeded with {size} elements in a {wrapping:?}");
}

/// One pass over the templates of each family, in each wrapping.
pub async fn compare_briefly(ours: u16, theirs: u16, seed: u64) {
    use sorted_families::{SORTED_SETS, STREAMS};
    use unsorted_families::{HASHES, LISTS, SETS};
    let mut both = Comparison::connect(ours, theirs, ["2", "3"][seed as usize % 2]).await;
    both.allows_other_layout = true;
    for family in [&HASHES, &LISTS, &SETS, &SORTED_SETS, &STREAMS] {
        let mut templates = Templates::new(family, seed);
        for (wrapping, together) in [
            (Wrapping::Pipeline, 1),
            (Wrapping::Pipeline, 4 * BATCH_MAX),
            (Wrapping::Transaction, BATCH_MAX),
            (Wrapping::Script, BATCH_MAX),
        ] {
            both.reset(&family.setup(SIZES[0])).await;
            let mut commands = templates.pass();
            commands.retain(|command| can_run(command, wrapping));
            for batch in commands.split_inclusive(ends_batch).flat_map(|part| part.chunks(together))
            {
                both.run(batch, wrapping).await;
            }
            both.run(&family.dumps(), Wrapping::Pipeline).await;
        }
    }
}

async fn compare(family: &'static Family) {
    let Some(redis) = Redis::start().await else { return };
    let (_node, port) = super::lua::node().await;
    let seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    println!("RAFTCACHE_SEED={seed}");
    let mut templates = Templates::new(family, seed);
    for protocol in ["2", "3"] {
        let mut both = Comparison::connect(port, redis.port, protocol).await;
        for case in family.cases {
            both.reset(&[]).await;
            for line in case.lines() {
                both.run(&[words(line)], Wrapping::Pipeline).await;
            }
        }
        both.allows_other_layout = true;
        for size in SIZES {
            for wrapping in [Wrapping::Pipeline, Wrapping::Transaction, Wrapping::Script] {
                round(&mut both, &mut templates, size, wrapping).await;
            }
        }
    }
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
