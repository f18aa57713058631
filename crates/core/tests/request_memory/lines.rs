//! Builds greedy command lines for a row from its syntax, and the keys that they meet.

use bytes::Bytes;
use raftcache_core::bloom::{FilterChain, FilterSettings};
use raftcache_core::rdb::seal;
use raftcache_core::redis::row::Row;
use raftcache_core::redis::syntax::argument_docs;
use raftcache_core::types::RespValue;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::node::{Line, Node, REQUEST_BYTES, TAGS, line};

const ELEMENTS: usize = 2_000;
const ELEMENT_BYTES: usize = 500;
const JSON_OBJECTS: usize = 40;
const FILTER_ITEMS: &str = "5000000";
/// How often a greedy line repeats what may repeat.
const REPEATS: usize = 150;
/// Just below the longest string.
const LENGTH: usize = REQUEST_BYTES - 4_096;

fn element(number: usize) -> String {
    format!("{number:.<ELEMENT_BYTES$}")
}

/// Gives a shard the key `source`, of the type that the row's group works on.
pub fn add_source(node: &mut Node, row: &Row, shard: usize) {
    let key = format!("{{{}}}source", TAGS[shard]);
    let all = |command: &str, words: fn(usize) -> String| {
        vec![format!("{command} {key} {}", Vec::from_iter((0..ELEMENTS).map(words)).join(" "))]
    };
    let lines = match row.group {
        "string" if row.name.contains("incr") || row.name.contains("decr") => {
            vec![format!("set {key} 1")]
        }
        "string" if row.name == "lcs" => vec![format!("setrange {key} 9000 x")],
        "string" | "bitmap" => vec![format!("setrange {key} {} x", LENGTH / 2)],
        "hyperloglog" => all("pfadd", |n| n.to_string()),
        "list" | "generic" | "server" => all("rpush", element),
        "set" => all("sadd", element),
        "hash" => all("hset", |n| format!("{n} {}", element(n))),
        "sorted-set" | "geo" => all("geoadd", |n| format!("1.{n} 1 {}", element(n))),
        "stream" => {
            let add = |n| format!("xadd {key} {n}-1 field {}", element(n));
            let mut lines = Vec::from_iter((0..ELEMENTS / 4).map(add));
            lines.push(format!("xgroup create {key} group 0"));
            lines.push(format!("xreadgroup group group consumer count 100 streams {key} >"));
            lines
        }
        "json" => {
            let object = |n| format!(r#"{{"a":[1,true],"s":"{}"}}"#, element(n));
            let objects = Vec::from_iter((0..JSON_OBJECTS).map(object)).join(",");
            vec![format!("json.set {key} $ [[[[{objects}]]]]")]
        }
        "lock" => vec![format!("lock.acquire {key} owner 900000")],
        "bloom" => vec![format!("bf.reserve {key} 0.0001 {FILTER_ITEMS}")],
        other => panic!("{}: add a value for the group {other}", row.name),
    };
    lines.iter().for_each(|text| assert!(node.alone(&line(text)), "{}", row.name));
}

/// A payload of `RESTORE` that expands 88 times, to a string of about `LENGTH`.
pub fn compressed_payload() -> Bytes {
    let tokens = LENGTH / 264;
    let compressed = [vec![0, b'x'], [0xe0, 0xff, 0].repeat(tokens)].concat();
    let mut payload = vec![0, 0xc3];
    for length in [compressed.len(), 1 + 264 * tokens] {
        payload.push(0x80);
        payload.extend((length as u32).to_be_bytes());
    }
    payload.extend(compressed);
    seal(&mut payload, 9);
    payload.into()
}

#[derive(Clone, Debug)]
enum Word {
    Text(Bytes),
    Source,
    /// A key that no other command of the request names.
    Fresh,
}

/// A command line whose keys are still open.
#[derive(Clone, Debug)]
pub struct Template(Vec<Word>);

impl Template {
    /// Command `number` of a request, with its source and its fresh key on these shards.
    pub fn line(&self, number: usize, source: usize, fresh: usize) -> Line {
        let word = |word: &Word| match word {
            Word::Text(text) => text.clone(),
            Word::Source => format!("{{{}}}source", TAGS[source]).into(),
            Word::Fresh => format!("{{{}}}fresh{number}", TAGS[fresh]).into(),
        };
        self.0.iter().map(word).collect()
    }

    /// Its first words, shortened.
    pub fn describe(&self) -> String {
        let short = |word: &Bytes| word[..word.len().min(20)].escape_ascii().to_string();
        Vec::from_iter(self.line(0, 0, 0).iter().take(12).map(short)).join(" ")
    }
}

fn field<'a>(argument: &'a RespValue, name: &str) -> Option<&'a RespValue> {
    let RespValue::Map(fields) = argument else { panic!("{argument:?}") };
    fields.iter().find(|(key, _)| *key == RespValue::text(name.to_owned())).map(|(_, value)| value)
}

fn text<'a>(argument: &'a RespValue, name: &str) -> Option<&'a str> {
    let RespValue::Bulk(text) = field(argument, name)? else { panic!("{argument:?}") };
    std::str::from_utf8(text).ok()
}

fn has_flag(argument: &RespValue, flag: &'static str) -> bool {
    matches!(field(argument, "flags"), Some(RespValue::Set(all)) if all.contains(&RespValue::Simple(flag)))
}

/// Draws the lines of one row.
pub struct Generator {
    row: &'static Row,
    seed: u64,
    draws: u64,
    repeats: usize,
    words: Vec<Word>,
}

impl Generator {
    pub fn new(row: &'static Row, seed: u64) -> Self {
        let seed = xxh3_64_with_seed(row.name.as_bytes(), seed);
        Generator { row, seed, draws: 0, repeats: 1, words: Vec::new() }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) as usize % bound
    }

    fn push(&mut self, text: impl Into<Bytes>) {
        self.words.push(Word::Text(text.into()));
    }

    pub fn template(&mut self) -> Template {
        self.repeats = [1, 1, REPEATS][self.below(3)];
        self.row.name.split('|').for_each(|word| self.push(word));
        argument_docs(self.row).iter().for_each(|argument| self.argument(argument));
        Template(std::mem::take(&mut self.words))
    }

    fn argument(&mut self, argument: &RespValue) {
        if has_flag(argument, "optional") && self.below(2) == 0 {
            return;
        }
        for at in 0..if has_flag(argument, "multiple") { self.repeats } else { 1 } {
            if let Some(token) = text(argument, "token")
                && (at == 0 || has_flag(argument, "multiple_token"))
            {
                self.push(token.to_owned());
            }
            let children = match field(argument, "arguments") {
                Some(RespValue::Array(children)) => &children[..],
                _ => &[],
            };
            match (text(argument, "type").unwrap(), text(argument, "name").unwrap()) {
                ("pure-token", _) => {}
                ("block", _) => children.iter().for_each(|child| self.argument(child)),
                ("oneof", _) => {
                    let chosen = self.below(children.len());
                    self.argument(&children[chosen]);
                }
                ("key", name) => {
                    let may_be_fresh = name == "key" && self.row.writes && at == 0;
                    let is_fresh = name == "destination" || (may_be_fresh && self.below(2) == 0);
                    self.words.push(if is_fresh { Word::Fresh } else { Word::Source });
                }
                (_, name) => {
                    let value = self.value(name);
                    self.push(value);
                }
            }
        }
    }

    /// The values that make the most of an argument with this name.
    fn value(&mut self, name: &str) -> Bytes {
        let (length, bits) = (LENGTH.to_string(), (8 * LENGTH).to_string());
        let (repeats, member) = (self.repeats.to_string(), element(1));
        let choices: &[&str] = match name {
            "payload" => return compressed_payload(),
            "json" => return format!(r#""{}""#, member.repeat(8)).into(),
            "item" => return self.below(1 << 30).to_string().into(),
            "data" => {
                return FilterChain::with_settings(FilterSettings::DEFAULT)
                    .unwrap()
                    .to_header()
                    .into();
            }
            "path" => &["$", "$..*", "$..s", "$..a", "$..[?(@.s=~'1')]"],
            "indent" | "newline" | "space" => &[&member],
            "capacity" => &["1", FILTER_ITEMS, "1000000000"],
            "error-rate" => &["0.0001", "1e-100"],
            "expansion" => &["1", "32768"],
            "iterator" => &["1"],
            "operand" => &["1.1"],
            "numkeys" | "numfields" | "numids" => &[&repeats],
            "offset" if self.row.name == "setrange" => &[&length],
            "offset" if self.row.group == "bitmap" => &[&bits],
            "position" => &[&bits],
            "offset" | "start" | "index" | "cursor" | "min-idle-ms" | "timeout" => &["0"],
            "end" => &["-1"],
            "count" | "length" => &["1", "100000000", "-9000", "-100000000"],
            "from" => &["0", "-inf", "-"],
            "to" => &["-1", "+inf", "+"],
            "min" => &["-inf", "-"],
            "max" => &["+inf", "+"],
            "id" => &["0", "1-1", "9999-1", ">"],
            "member" | "element" | "pivot" => &[&member],
            "field" => &["1", "new"],
            "pattern" => &["*", "#"],
            "encoding" => &["i64"],
            "digest" => &["0123456789abcdef"],
            "database" => &["0", "1"],
            "group" => &["group", "group", "other"],
            "consumer" => &["consumer"],
            "owner" => &["owner"],
            "token" | "ttl-ms" | "wait-ms" => &["900000"],
            "radius" | "width" | "height" | "seconds" | "milliseconds" => &["900000"],
            "unix-seconds" => &["1900000000"],
            "unix-milliseconds" => &["1900000000000"],
            "type" => &["list"],
            "lower" => &["0"],
            "upper" => &["9000"],
            "producer" | "message" => &[&member],
            "amount" | "bit" | "increment" | "latitude" | "longitude" | "number" | "rank"
            | "score" | "slot" | "threshold" | "value" | "weight" => &["1"],
            other => panic!("{}: add greedy values for the argument {other}", self.row.name),
        };
        choices[self.below(choices.len())].to_owned().into()
    }
}
