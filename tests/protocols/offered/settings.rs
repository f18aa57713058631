//! Configuration keys and variables. A name is offered if the loader takes a value under it.

use std::collections::BTreeMap;

use raftcache_core::text::units::{size, time};
use raftcache_node::config::{Config, Error, Loaded, Override, Sources, load};
use raftcache_tidy::repository;
use raftcache_tidy::source::sources;
use toml::Value;

use super::Lines;

/// The least that a valid configuration needs.
const BASE: &str = "[node]\nid = 1\n[cluster]\nexpected_nodes = 1\nreplicas = 1\n";

struct Loader {
    file: tempfile::NamedTempFile,
    /// A valid value of each key.
    values: BTreeMap<String, Value>,
}

pub fn items() -> Lines {
    let mut loader = Loader::new();
    // The default `auto` does not show that a key takes a duration.
    for key in loader.values.keys().cloned().collect::<Vec<_>>() {
        if plain(&loader.values[&key]) == "auto" && key.ends_with("_timeout") {
            loader.values.insert(key, "10m".into());
        }
    }
    let mut out = Lines::new();
    for (key, value) in &loader.values {
        let (kind, text) = (kind(value), plain(value));
        out.insert(format!("config {key} = {kind}"));
        let variable = variable(key);
        assert!(loader.sets(&variable, &text, key), "{variable}={text} does not set {key}");
        out.insert(format!("variable {variable} = {kind}"));
        if value.is_str() {
            out.extend(loader.choices(key).iter().map(|it| format!("config {key} choice {it}")));
        }
    }
    // Other spellings stand in tables of the loader, each beside the key that it sets.
    for source in
        sources().iter().filter(|source| source.path.starts_with("crates/node/src/config/"))
    {
        let text = std::fs::read_to_string(repository().join(&source.path)).expect("source");
        let code = text.lines().take(source.code_lines().count());
        let literals = code.flat_map(|line| line.split('"').skip(1).step_by(2));
        let names: Vec<&str> = literals.filter(|literal| is_name(literal)).collect();
        for pair in names.windows(2) {
            out.extend(loader.other_spelling(pair[0], pair[1]));
            if pair[1].starts_with("RAFTCACHE_") {
                out.extend(loader.other_spelling(pair[1], pair[0]));
            }
        }
    }
    out
}

fn is_variable(name: &str) -> bool {
    !name.contains(char::is_lowercase)
}

fn is_name(text: &str) -> bool {
    text.starts_with(char::is_alphabetic)
        && text.chars().all(|c| c.is_alphanumeric() || "._".contains(c))
}

fn variable(key: &str) -> String {
    format!("RAFTCACHE_{}", key.replace('.', "__").to_uppercase())
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn kind(value: &Value) -> &'static str {
    match value.as_str() {
        Some(text) if size::parse(text).is_ok() => "size",
        Some(text) if time::parse(text).is_ok() => "duration",
        Some(text) if text.parse::<std::net::SocketAddr>().is_ok() => "address",
        _ => value.type_str(),
    }
}

/// A size in bytes or a duration in milliseconds, as old keys take them.
fn without_unit(value: &Value) -> Option<Value> {
    let text = value.as_str()?;
    let number = size::parse(text).map(u128::from).or(time::parse(text).map(|it| it.as_millis()));
    Some(Value::Integer(number.ok()?.try_into().ok()?))
}

impl Loader {
    fn new() -> Loader {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, BASE).expect("written");
        let base = Sources { file: Some(file.path().to_owned()), ..Sources::default() };
        let config: Config = load(&base).expect("the base is valid").config;
        let parsed = |(key, value): (String, String)| (key, value.parse().expect("a TOML value"));
        Loader { file, values: config.keys().into_iter().map(parsed).collect() }
    }

    fn load(&self, name: &str, value: &str) -> Result<Loaded, Error> {
        let mut sources = Sources { file: Some(self.file.path().to_owned()), ..Sources::default() };
        let (name, value) = (name.to_owned(), value.to_owned());
        if is_variable(&name) {
            sources.env = vec![("RAFTCACHE_SHORT_ENV".into(), "true".into()), (name, value)];
        } else {
            sources.flags.push(Override { flag: "--set".to_owned(), key: name, value });
        }
        load(&sources)
    }

    fn sets(&self, name: &str, value: &str, key: &str) -> bool {
        let source = if is_variable(name) { "environment " } else { "flag " };
        self.load(name, value).is_ok_and(|loaded| loaded.origin(key).starts_with(source))
    }

    /// The values that the loader suggests for a key with a fixed set of them.
    fn choices(&self, key: &str) -> Vec<String> {
        let refused = toml::from_str::<Config>(&format!("{key} = \"?\"")).err();
        let message = refused.as_ref().map_or("", |error| error.message());
        let listed = message.strip_prefix("unknown variant `?`").unwrap_or_default();
        listed.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    /// The lines for `name` and its variable, if they set `key`. A renamed key keeps the lines that it had.
    fn other_spelling(&self, name: &str, key: &str) -> Vec<String> {
        let Some(value) = self.values.get(key).filter(|_| !self.values.contains_key(name)) else {
            return Vec::new();
        };
        let mut spellings = vec![name.to_owned()];
        spellings.extend((!name.starts_with("RAFTCACHE_")).then(|| variable(name)));
        // Whether a short variable takes a bare number depends on the number.
        let bare = without_unit(value).filter(|_| !is_variable(name));
        let mut out = Vec::new();
        for spelling in spellings {
            let what = if is_variable(&spelling) { "variable" } else { "config" };
            let taken =
                bare.iter().chain([value]).filter(|it| self.sets(&spelling, &plain(it), key));
            out.extend(taken.map(|value| format!("{what} {spelling} = {}", kind(value))));
        }
        out
    }
}
