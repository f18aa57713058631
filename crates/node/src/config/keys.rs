//! The configuration as a flat list of keys, with their values and allowed ranges.

use std::collections::BTreeMap;

use raftcache_core::types::section::Section;
use serde::Serialize;
use toml::{Table, Value};

use super::Config;

/// The keys whose values no message contains.
pub(super) const SECRET_KEYS: [&str; 4] =
    ["auth.password", "cluster.secret", "sentinel.password", "tracing.headers"];
/// Printed instead of a secret.
pub(super) const HIDDEN: &str = "<hidden>";

pub(super) fn is_secret(key: &str) -> bool {
    SECRET_KEYS.contains(&key)
}

/// Values by key, such as `node.id`.
pub(super) type Values = BTreeMap<String, Value>;

/// The allowed range of a key, and whether its value is within it.
pub(super) struct KeyRange {
    pub(super) key: String,
    pub(super) holds: bool,
    /// For example `10ms to 10s`.
    pub(super) range: String,
}

/// Flattens nested tables into dotted keys.
pub(super) fn flat(table: Table) -> Values {
    fn walk(prefix: &str, table: Table, values: &mut Values) {
        for (name, value) in table {
            match value {
                Value::Table(inner) if !inner.is_empty() => {
                    walk(&format!("{prefix}{name}."), inner, values);
                }
                value => drop(values.insert(format!("{prefix}{name}"), value)),
            }
        }
    }
    let mut values = Values::new();
    walk("", table, &mut values);
    values
}

/// The inverse of `flat`.
fn nested(values: Values) -> Table {
    let mut root = Table::new();
    for (key, value) in values {
        let (sections, name) = key.rsplit_once('.').unwrap_or(("", &key));
        let mut table = &mut root;
        for section in sections.split('.').filter(|section| !section.is_empty()) {
            let inner = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            table = inner.as_table_mut().expect("only keys that exist are put together");
        }
        table.insert(name.to_owned(), value);
    }
    root
}

/// The configuration with these values, and the defaults for the rest.
pub(super) fn read(values: Values) -> Result<Config, toml::de::Error> {
    Value::Table(nested(values)).try_into()
}

/// A value for use in a message: without quotes.
pub(super) fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn table(section: &impl Serialize) -> Table {
    Table::try_from(section).expect("a section is plain data")
}

fn bounds<S: Section + Serialize>(name: &str, section: &S) -> Vec<KeyRange> {
    let bound = |bound: raftcache_core::types::section::Bound<S>| {
        let end = |section| plain(&table(section)[bound.key]);
        let range = format!("{} to {}", end(&bound.least), end(&bound.most));
        let key = format!("{name}.{}", bound.key);
        if key == "cluster.shards" {
            let holds = bound.holds || table(section)[bound.key].is_str();
            return KeyRange { key, holds, range: format!("auto or {range}") };
        }
        KeyRange { key, holds: bound.holds, range }
    };
    section.bounds().into_iter().map(bound).collect()
}

impl Config {
    /// Secrets are hidden here, so that nothing can print them.
    pub(super) fn values(&self) -> Values {
        let mut values = flat(table(self));
        for (key, value) in &mut values {
            if is_secret(key) && value.as_str() != Some("") {
                *value = HIDDEN.into();
            }
        }
        values
    }

    /// Every key with its value as TOML, sorted: `("node.id", "0")`.
    pub fn keys(&self) -> Vec<(String, String)> {
        self.values().into_iter().map(|(key, value)| (key, value.to_string())).collect()
    }

    /// The allowed range of each key that has one: `("raft.heartbeat", "10ms to 10s")`.
    pub fn ranges() -> BTreeMap<String, String> {
        Config::default().bounds().map(|bounds| (bounds.key, bounds.range)).collect()
    }

    /// The allowed range of each key that has one, and whether the key's value is within it.
    pub(super) fn bounds(&self) -> impl Iterator<Item = KeyRange> {
        let sections = [
            bounds("cluster", &self.cluster),
            bounds("wal", &self.wal),
            bounds("raft", &self.raft),
            bounds("raft.fills", &self.raft.fills),
            bounds("peer", &self.peer),
            bounds("feed", &self.feed),
            bounds("forward", &self.forward),
            bounds("admission", &self.admission),
            bounds("cache", &self.cache),
            bounds("limits", &self.limits),
            bounds("clients", &self.clients),
            bounds("resp", &self.resp),
            bounds("resp.command", &self.resp.command),
            bounds("memory", &self.memory),
            bounds("tier", &self.tier),
            bounds("runtime", &self.runtime),
            bounds("shutdown", &self.shutdown),
            bounds("slowlog", &self.slowlog),
        ];
        sections.into_iter().flatten()
    }
}
