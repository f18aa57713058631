//! Expands templates into random commands.
//!
//! In a template, `a|b` is one of the words, and `$name` one of the templates of a rule. The suffix `?` makes a word
//! optional, and `+` repeats it up to three times.

use raftcache_base::runtime::random::Random;

use super::Family;
use crate::resp_differential::client::Words;
use crate::resp_differential::redis::{Oracle, is_newer_than_7_0, is_refused_after_7_0};

/// Three keys of the family's type, then one that is absent at first.
pub const KEYS: [&str; 4] = ["f:a", "f:b", "f:c", "f:absent"];

/// Creates a key of each type.
pub const OTHER_TYPES: [&str; 6] = [
    "SET f:string 1",
    "HSET f:hash m1 1",
    "RPUSH f:list m1",
    "SADD f:set m1 m2 m3",
    "ZADD f:zset 1 m1",
    "XADD f:stream 1-1 f v",
];

/// The rules of every family. `$long`, `$numbered` and `$binary` are computed.
#[rustfmt::skip]
const RULES: &[(&str, &[&str])] = &[
    ("key", &["f:a", "f:a", "f:a", "f:b", "f:b", "f:b", "f:c", "f:c", "f:absent|", "$other_type"]),
    ("other_type", &["f:string|f:hash|f:list|f:set|f:zset|f:stream"]),
    ("counted", &["1 $key", "2 $key $key", "3 $key $key $key"]),
    ("member", &["m1|m2|m3", "m2|m3|m4", "m4|m5|m6", "m7|m8|m9", "$numbered", "$binary|$long|7|-12|"]),
    ("index", &["0|1|2", "-1|-2|-3", "0|-1", "5|-6|7|-7", "130|-130|599|-600|1000|-1000"]),
    ("count", &["1|2|3", "1|2|3", "0|5|-1", "10|200|1000"]),
    ("timeout", &["0|1|0.01", "0|2.5|1e2|-1"]),
    ("scan", &["0 $scan_option? $scan_option?"]),
    ("scan_option", &["MATCH *|m1*|m?|*[2-4]|none", "COUNT 7|100|5000"]),
];

/// Commands for keys of any type, and string commands, which must refuse or replace a collection.
#[rustfmt::skip]
pub const GENERIC: &[&str] = &[
    "TYPE|TTL|PERSIST $key", "EXISTS|TOUCH $key+", "DEL|UNLINK $key", "EXPIRE $key 1000 NX|XX?", "EXPIRE $key -1",
    "RENAME|RENAMENX $key $key", "COPY $key $key REPLACE?", "OBJECT ENCODING|REFCOUNT $key", "MEMORY USAGE $key",
    "GET|GETDEL|GETEX|STRLEN|INCR|BITCOUNT $key", "APPEND|GETSET|SETNX|INCRBYFLOAT|GETBIT $key 1", "MGET $key+",
    "GETRANGE|SETRANGE $key 0 1", "SET $key 1 NX|XX|GET|KEEPTTL?", "MSET $key 1", "GETEX $key PERSIST",
];
/// Commands on whole keys, which every oracle answers alike.
#[rustfmt::skip]
pub const KEYSPACE: &[&str] = &[
    "TYPE|TTL|PERSIST $key", "DEL|EXISTS $key", "RENAME $key $key", "COPY $key $key REPLACE?",
];
const GENERIC_PER_PASS: usize = 6;

/// Without a large negative number: as a count of random elements, it would exhaust Redis's memory.
const JUNK: [&str; 11] = [
    "",
    "abc",
    "0",
    "2",
    "-1",
    "1.5",
    "01",
    "nan",
    "count",
    "9223372036854775807",
    "9223372036854775808",
];

pub struct Templates {
    pub family: &'static Family,
    random: Random,
}

impl Templates {
    pub fn new(family: &'static Family, seed: u64) -> Self {
        Templates { family, random: Random::new(seed) }
    }

    /// Each command of the family, some again with a mistake, and some generic commands, in random order.
    pub fn pass(&mut self) -> Vec<Words> {
        let mut commands = Vec::new();
        for template in self.family.commands {
            commands.push(self.expand(template));
            if self.below(3) == 0 {
                let command = self.expand(template);
                commands.push(self.with_mistake(command));
            }
        }
        for _ in 0..GENERIC_PER_PASS.min(self.family.generic.len()) {
            let template = self.pick(self.family.generic);
            commands.push(self.expand(template));
        }
        commands.retain(|command| match self.family.oracle {
            Oracle::Redis7 => !is_newer_than_7_0(command),
            _ => !is_refused_after_7_0(command),
        });
        commands.sort_by_cached_key(|_| self.random.bits());
        commands
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.random.bits() % bound as u64) as usize
    }

    fn pick<'a>(&mut self, from: &[&'a str]) -> &'a str {
        from[self.below(from.len())]
    }

    fn with_mistake(&mut self, mut command: Words) -> Words {
        if command.len() == 1 {
            return command;
        }
        let (at, junk) = (1 + self.below(command.len() - 1), self.pick(&JUNK).into());
        match self.below(5) {
            0 => command.truncate(at),
            1 => command.push(junk),
            2 => drop(command.remove(at)),
            _ => command[at] = junk,
        }
        command
    }

    fn expand(&mut self, template: &str) -> Words {
        let mut command = Words::new();
        for word in template.split(' ') {
            let stem = |suffix| {
                word.strip_suffix(suffix).filter(|stem| !stem.is_empty() && !stem.ends_with('|'))
            };
            let (word, times) = match (stem('?'), stem('+')) {
                (Some(stem), _) => (stem, self.below(2)),
                (_, Some(stem)) => (stem, 1 + self.below(3)),
                _ => (word, 1),
            };
            for _ in 0..times {
                let choice = self.pick(&Vec::from_iter(word.split('|')));
                command.extend(self.expand_word(choice));
            }
        }
        command
    }

    fn expand_word(&mut self, word: &str) -> Words {
        match word.strip_prefix('$') {
            None | Some("") => vec![word.into()],
            Some("numbered") => vec![format!("m{}", 1 + self.below(600)).into()],
            Some("binary") => vec![b"m\0\xff\r\n".to_vec()],
            Some("long") => vec![vec![b'x'; [65, 300, 9_000][self.below(3)]]],
            Some(name) => {
                let rule = self.family.rules.iter().chain(RULES).find(|(rule, _)| *rule == name);
                let template = self.pick(rule.unwrap_or_else(|| panic!("no rule ${name}")).1);
                self.expand(template)
            }
        }
    }
}
