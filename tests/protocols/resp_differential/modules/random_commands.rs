//! Random commands from a grammar, to raftcache and to Kvrocks.
//!
//! A line `name = one | other` adds alternatives to a rule. `%name%` is one of them, `%9%` a number below 9, and `%next%`
//! a new number. `%name*3%` is three of these, with commas between them. A round sends each alternative of `setup`, then
//! each of `command` several times in random order, then each of `dump`.

use std::collections::BTreeMap;

use raftcache_base::runtime::random::Random;
use serde_json::Value;

use crate::resp_differential::client::{Client, words};
use crate::resp_differential::reply::Reply;

/// How often a round sends each alternative of `command`.
const PASSES: usize = 3;
/// Commands in one pipeline or transaction.
const BATCH: usize = 4;
/// Kvrocks lists the matches of these from last to first.
const REVERSED: [&str; 6] = [
    "JSON.ARRAPPEND",
    "JSON.ARRINSERT",
    "JSON.ARRPOP",
    "JSON.ARRTRIM",
    "JSON.NUMINCRBY",
    "JSON.NUMMULTBY",
];

struct Grammar<'a> {
    rules: BTreeMap<&'a str, Vec<&'a str>>,
    random: Random,
    next: u64,
}

impl<'a> Grammar<'a> {
    fn new(text: &'a str, seed: u64) -> Self {
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (name, alternatives) = line.split_once(" = ").expect("a rule");
            rules.entry(name).or_default().extend(alternatives.split(" | "));
        }
        Grammar { rules, random: Random::new(seed), next: 0 }
    }

    fn draw(&mut self, name: &str) -> String {
        if name == "next" {
            self.next += 1;
            return self.next.to_string();
        }
        let bits = self.random.bits();
        if let Ok(bound) = name.parse::<u64>() {
            return (bits % bound).to_string();
        }
        let rule = self.rules.get(name).unwrap_or_else(|| panic!("no rule {name}"));
        let template = rule[bits as usize % rule.len()];
        self.expand(template)
    }

    fn expand(&mut self, template: &str) -> String {
        let mut parts = template.split('%');
        let mut text = String::new();
        while let Some(literal) = parts.next() {
            text += literal;
            if let Some(symbol) = parts.next() {
                let (name, count) = symbol.split_once('*').unwrap_or((symbol, "1"));
                let drawn = (0..count.parse::<usize>().unwrap()).map(|_| self.draw(name));
                text += &Vec::from_iter(drawn).join(",");
            }
        }
        text
    }

    fn each(&mut self, name: &str, times: usize) -> Vec<String> {
        let templates = self.rules[name].repeat(times);
        templates.into_iter().map(|template| self.expand(template)).collect()
    }
}

/// A reply without what only the fixed cases check: the order of members, and the types of RESP3.
fn meaning(reply: &Reply) -> Value {
    match reply {
        Reply::Bulk(None) | Reply::Array(None) | Reply::Other('_', ..) => Value::Null,
        Reply::Integer(number) => Value::from(*number),
        Reply::Other('#', flag, _) => Value::from(i64::from(flag == b"t")),
        Reply::Bulk(Some(text)) | Reply::Other(',', text, _) => serde_json::from_slice(text)
            .unwrap_or_else(|_| Value::from(text.escape_ascii().to_string())),
        Reply::Array(Some(items)) => items.iter().map(meaning).collect(),
        other => Value::from(format!("{other:?}")),
    }
}

/// Shows both replies from shortly before their first difference. No command of the grammar may fail.
fn difference(line: &str, ours: &Reply, theirs: &Reply) -> Option<String> {
    let (mut found, mut expected) = (meaning(ours), meaning(theirs));
    if line.starts_with("JSON.TYPE") && found[0].is_array() {
        found = found[0].take();
    }
    if let Some(matches) = expected.as_array_mut()
        && REVERSED.iter().any(|name| line.starts_with(name))
    {
        matches.reverse();
    }
    if found == expected && ours.error().is_none() {
        return None;
    }
    let texts = [found.to_string(), expected.to_string()];
    let common = texts[0].chars().zip(texts[1].chars()).take_while(|(a, b)| a == b).count();
    let [found, expected] =
        texts.map(|text| String::from_iter(text.chars().skip(common.saturating_sub(80)).take(240)));
    Some(format!("{line:.200}\n  ours:    {found}\n  Kvrocks: {expected}"))
}

/// Sends the lines as a pipeline, as scripts or as a transaction, by `turn`.
async fn ask_wrapped(client: &mut Client, lines: &[String], turn: usize) -> Vec<Reply> {
    let prefix = if turn % 3 == 1 { "EVAL return(redis.pcall(unpack(ARGV))) 0 " } else { "" };
    let mut commands = Vec::from_iter(lines.iter().map(|line| words(&format!("{prefix}{line}"))));
    if turn % 3 < 2 {
        return client.ask_all(&commands, BATCH).await;
    }
    commands.insert(0, words("MULTI"));
    client.ask_all(&commands, commands.len()).await;
    let exec = client.ask(&words("EXEC")).await;
    exec.array().map_or_else(|| vec![exec.clone(); lines.len()], <[Reply]>::to_vec)
}

/// Returns the differences of one round. `ports` are ours and that of Kvrocks.
pub async fn round(grammar: &str, ports: [u16; 2], protocol: &str, seed: u64) -> Vec<String> {
    let mut grammar = Grammar::new(grammar, seed);
    let mut commands = grammar.each("command", PASSES);
    commands.sort_by_cached_key(|_| grammar.random.bits());
    let lines = [grammar.each("setup", 1), commands, grammar.each("dump", 1)].concat();
    let mut ours = Client::fresh(ports[0], protocol).await;
    let mut theirs = Client::fresh(ports[1], protocol).await;
    let mut differ = Vec::new();
    for (turn, batch) in lines.chunks(BATCH).enumerate() {
        let replies = ask_wrapped(&mut ours, batch, turn).await;
        assert_eq!(replies.len(), batch.len());
        for (line, reply) in batch.iter().zip(&replies) {
            let found = difference(line, reply, &theirs.ask(&words(line)).await);
            differ.extend(found.map(|text| {
                format!("RAFTCACHE_SEED={seed}, RESP{protocol}, batch {turn}: {text}")
            }));
        }
    }
    differ
}
