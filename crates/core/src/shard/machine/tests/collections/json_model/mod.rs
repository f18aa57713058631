//! Random `JSON.*` commands with random paths, compared with a model that shares no code with `raftcache_json`.
//!
//! After each command the reply and the whole document must be the model's, and the records must be valid.

mod commands;
mod paths;
mod tree;

use std::collections::BTreeSet;

use proptest::prelude::{ProptestConfig, Strategy, any, proptest};

use self::commands::{COMMANDS, JsonCommand};
use self::paths::{find, path_text};
use self::tree::Json;
use crate::shard::machine::Machine;
use crate::shard::machine::tests::call_rows::{restored, run_at};
use crate::shard::machine::tests::config;
use crate::types::RespValue;

/// The model has no limits, so commands that would read or write more text are left out.
const TEXT_BYTES_MAX: usize = 200_000;

/// Generates documents, paths and commands from a seed.
struct Generator {
    state: u64,
    /// Some names, strings and containers are long enough to be paged.
    is_large: bool,
}

impl Generator {
    /// A number in `0..end`, or 0.
    fn below(&mut self, end: usize) -> usize {
        self.state = xxhash_rust::xxh3::xxh3_64(&self.state.to_le_bytes());
        (self.state % end.max(1) as u64) as usize
    }

    /// A number in `-max..=max`.
    fn signed(&mut self, max: usize) -> i64 {
        self.below(2 * max + 1) as i64 - max as i64
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

fn send(machine: &mut Machine, words: &[&str]) -> RespValue {
    run_at(machine, 0, &Vec::from_iter(words.iter().map(|word| word.as_bytes()))).expanded()
}

fn as_tree(reply: &RespValue) -> Option<Json> {
    Some(match reply {
        RespValue::Error(_) => return None,
        RespValue::Null => Json::Null,
        RespValue::Integer(integer) => Json::Int(*integer),
        RespValue::Double(float) => Json::Float(*float),
        RespValue::Simple(text) => Json::Text((*text).to_owned()),
        RespValue::Bulk(text) | RespValue::Status(text) => {
            Json::Text(String::from_utf8(text.to_vec()).unwrap())
        }
        RespValue::Array(items) => {
            Json::Array(items.iter().map(|item| as_tree(item).unwrap()).collect())
        }
        other => panic!("{other:?}"),
    })
}

fn words_of(command: &JsonCommand) -> Vec<String> {
    let path = match path_text(&command.path) {
        path if !command.is_legacy => format!("${path}"),
        path if path.is_empty() => ".".to_owned(),
        path if path.starts_with(".a") => path[1..].to_owned(),
        path => path,
    };
    let mut words = vec![format!("json.{}", command.name), "k".to_owned(), path];
    words.extend(command.args.iter().map(Json::to_string));
    words.extend(command.option.map(str::to_owned));
    words
}

/// Runs a command on both sides, and returns the document after it.
fn compare(machine: &mut Machine, before: &Json, command: &JsonCommand) -> Option<Json> {
    let mut document = Some(before.clone());
    let expected = command.run(&mut document);
    if expected.is_none() {
        document = Some(before.clone());
    }
    let words = words_of(command);
    let reply = send(machine, &Vec::from_iter(words.iter().map(String::as_str)));
    assert!(
        as_tree(&reply) == expected,
        "{words:?}\ngave {reply:?}\nnot {expected:?}\nin {before}"
    );
    let text = document.as_ref().map_or(RespValue::Null, |root| RespValue::text(root.to_string()));
    assert_eq!(send(machine, &["json.get", "k", "."]), text, "{words:?}\nin {before}");
    if let Some(entry) = machine.entry(b"k") {
        let records = entry.collection().unwrap().records().unwrap();
        assert_eq!(raftcache_json::validate(&records, records.len()), Ok(()), "{words:?}");
    }
    document
}

/// Returns the names of the commands that changed the document. With `is_large`, only a document in the large form counts.
fn run(seed: u64, is_large: bool, steps: usize) -> BTreeSet<&'static str> {
    let mut generator = Generator { state: seed, is_large };
    let machine = &mut Machine::new(config(256 << 20));
    let sizes = if is_large { 500..TEXT_BYTES_MAX } else { 10..2_000 };
    let mut document: Option<Json> = None;
    let mut effective = BTreeSet::new();
    for _ in 0..steps {
        let Some(root) = document.take().filter(|root| sizes.contains(&root.to_string().len()))
        else {
            let root = document.insert(generator.container(4));
            let reply = send(machine, &["json.set", "k", "$", &root.to_string()]);
            assert_eq!(reply, RespValue::Status("OK".into()));
            continue;
        };
        let command = generator.command(&root);
        let argument_bytes: usize = command.args.iter().map(|arg| arg.to_string().len()).sum();
        let found = find(&command.path, &root, &root);
        let bytes: usize =
            found.iter().map(|at| root.at(at).to_string().len() + argument_bytes + 16).sum();
        if bytes > TEXT_BYTES_MAX {
            document = Some(root);
            continue;
        }
        let is_tree = machine.entry(b"k").unwrap().tree().is_some();
        document = compare(machine, &root, &command);
        if document != Some(root) && is_tree == is_large {
            effective.insert(command.name);
        }
    }
    assert_eq!(restored(machine).digest(), machine.digest());
    effective
}

#[test]
fn the_generated_writes_change_small_and_large_documents() {
    let writes = BTreeSet::from_iter(COMMANDS.into_iter().skip_while(|name| *name != "set"));
    for is_large in [false, true] {
        let mut effective = BTreeSet::new();
        let has_all = (0..40).any(|seed| {
            effective.extend(run(seed, is_large, 50));
            effective == writes
        });
        assert!(has_all, "{effective:?}");
    }
}

proptest! {
    // `PROPTEST_CASES` sets another number.
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn small_documents_follow_the_model(seed in any::<u64>().no_shrink()) {
        run(seed, false, 600);
    }

    #[test]
    fn paged_documents_follow_the_model(seed in any::<u64>().no_shrink()) {
        run(seed, true, 50);
    }
}
