//! Renders `docs/reference/configuration.md` from the declarations of the settings. `section!` says how to describe one.

use std::collections::BTreeMap;

use raftcache_core::text::units::{size, time};
use raftcache_core::types::limits;
use raftcache_tidy::comments::{Member, members};
use raftcache_tidy::generated::assert_current;
use raftcache_tidy::pages::read;
use raftcache_tidy::source::sources;
use toml::{Table, Value};

use crate::config::{Config, short};

/// The settings that the page shows first.
const COMMON: [&str; 13] = [
    "node.id",
    "node.data_dir",
    "listen.resp",
    "listen.grpc",
    "listen.http",
    "listen.peer",
    "cluster.seeds",
    "cluster.shards",
    "cluster.maxmemory",
    "cluster.eviction",
    "durability",
    "auth.password_file",
    "cluster.secret_file",
];

const INTRODUCTION: &str = "# Configuration

This page lists every setting. [Configure a node](../operate/deploy.md#configure-a-node) explains how to set one in a file, a variable
or a flag of `raftcache serve`, and how to write its value.

## Common settings

Most clusters need only these.

";

const COLUMNS: &str = "| key and flag | default | allowed | meaning |\n| --- | --- | --- | --- |\n";

const SHORT_NAMES: &str = "
## Use the variables of another cache

With `RAFTCACHE_SHORT_ENV=true`, the node also reads these variables. The full `RAFTCACHE_` name has priority. A plain
number means seconds or bytes, but in `CAPACITY` it sets `cluster.entries_max`. `MAX_SEND_MSG_SIZE` is ignored with a
warning if it is out of range or its setting is also given. The gRPC service is always available under the name
`pb.CacheService` too.

| variable | setting |
| --- | --- |
";

const FIXED_LIMITS: &str = "
## Fixed limits

You cannot change these limits. All replicas must make the same decisions, and the message and log sizes depend on each
other.

| limit | value |
| --- | --- |
";

struct Renderer {
    /// The text of every source file.
    files: Vec<String>,
    /// The source of `raftcache serve`, which is above this crate.
    serve: String,
    ranges: BTreeMap<String, String>,
    /// The rendered rows, by key.
    rows: BTreeMap<String, String>,
}

impl Renderer {
    /// The declarations of the keys of `defaults`. The keys tell the struct from others of its name.
    fn fields(&self, type_name: &str, defaults: &Table) -> Vec<Member> {
        let opening = format!("pub struct {type_name} {{");
        let files = self.files.iter().filter(|file| file.contains(&opening));
        let mut structs: Vec<Vec<Member>> = files.map(|file| members(file, &opening)).collect();
        structs.retain_mut(|fields| {
            fields.retain(|field| defaults.contains_key(&field.name));
            fields.len() == defaults.len()
        });
        assert_eq!(structs.len(), 1, "structs {type_name} with the keys of {defaults:?}");
        structs.remove(0)
    }

    /// The flags that `serve` pairs with the key, in lines like `("--zone", "node.zone", &self.zone),`.
    fn flags(&self, key: &str) -> String {
        let after_flag = format!("\", \"{key}\", &self.");
        let flags = self.serve.lines().filter_map(|line| {
            let (flag, _) = line.trim().strip_prefix("(\"")?.split_once(&after_flag)?;
            Some(format!(", `{flag}`"))
        });
        flags.collect()
    }

    fn row(&self, key: &str, field: &Member, default: &Value) -> String {
        let summary = field.summary.as_str();
        let (meaning, stated) = summary.split_once(" Allowed: ").unwrap_or((summary, ""));
        let allowed = match (self.ranges.get(key), field.type_name.as_str()) {
            (Some(range), _) => range.as_str(),
            (None, "bool") => "`true`, `false`",
            (None, "PathBuf") => "a path",
            (None, "SocketAddr" | "Option<SocketAddr>") => "IP:port",
            (None, _) => stated.trim_end_matches('.'),
        };
        assert!(meaning.len() > 5, "{key}: its comment says what it means");
        assert!(
            !allowed.is_empty(),
            "{key}: it has a range, or its comment ends in \"Allowed: ...\""
        );
        let default = match key {
            // Writing the number is not the same as leaving it out.
            "cluster.shards" => format!("not set: {default} shards, whose slots may gather"),
            _ => format!("`{default}`"),
        };
        format!("| `{key}`{} | {default} | {allowed} | {meaning} |\n", self.flags(key))
    }

    /// The table of a section's own keys, then its subsections.
    fn section(&mut self, prefix: &str, type_name: &str, defaults: &Table) -> String {
        let (mut table, mut subsections) = (COLUMNS.to_owned(), String::new());
        for field in self.fields(type_name, defaults) {
            let key = format!("{prefix}{}", field.name);
            match &defaults[field.name.as_str()] {
                Value::Table(inner) => {
                    let heading = format!("## `[{key}]`\n\n{}", field.summary);
                    let body = self.section(&format!("{key}."), &field.type_name, inner);
                    subsections += &format!("\n{}\n\n{body}", heading.trim_end());
                }
                default => {
                    let row = self.row(&key, &field, default);
                    table += &row;
                    self.rows.insert(key, row);
                }
            }
        }
        table + &subsections
    }
}

fn fixed_limits() -> String {
    let bytes = |bytes: usize| size::print(bytes as u64);
    let ms = |ms: u64| time::print(time::ms(ms));
    let rows = [
        (
            "Sessions per shard, for clients and for nodes separately",
            limits::SESSIONS_MAX.to_string(),
        ),
        ("Records of these sessions", bytes(limits::SESSIONS_BYTES_MAX)),
        ("Values in their replies", bytes(limits::SESSION_REPLY_BYTES_MAX)),
        ("Remembered replies per session", limits::SESSION_REPLIES_MAX.to_string()),
        ("Lifetime of an unused session, in log time", ms(limits::SESSION_IDLE_MS_MAX)),
        ("Most that one log entry adds to a session's age", ms(limits::AGE_STEP_MS_MAX)),
        ("Writes that a node can retry at once; it refuses more", "2048 sessions of 64".to_owned()),
        ("Message between nodes", bytes(limits::FRAME_BYTES_MAX)),
        ("Log entries in one message", bytes(limits::APPEND_BYTES_MAX)),
        ("Snapshot chunk", bytes(limits::SNAPSHOT_CHUNK_BYTES)),
        ("Reads that wait to be logged for LRU", limits::TOUCHES_PENDING_MAX.to_string()),
        ("Logged reads per write", limits::TOUCHES_PER_WRITE_MAX.to_string()),
        ("Their share of a batch's bytes", format!("{} %", limits::TOUCHES_BYTES_PERCENT_MAX)),
        ("Length of a pattern", bytes(limits::PATTERN_BYTES_MAX)),
        ("Patterns in one `CONFIG GET`", limits::CONFIG_PATTERNS_MAX.to_string()),
    ];
    rows.map(|(limit, value)| format!("| {limit} | {value} |\n")).concat()
}

#[test]
fn configuration_reference_is_current() {
    let mut renderer = Renderer {
        files: sources().iter().map(|source| read(&source.path)).collect(),
        serve: read("src/serve.rs"),
        ranges: Config::ranges(),
        rows: BTreeMap::new(),
    };
    assert_eq!(renderer.flags("node.id"), ", `--node-id`", "is the reader of flags broken?");
    let defaults = Table::try_from(Config::default()).expect("the configuration is plain data");
    let sections = renderer.section("", "Config", &defaults);
    let known: Vec<String> = Config::default().keys().into_iter().map(|(key, _)| key).collect();
    assert_eq!(renderer.rows.keys().cloned().collect::<Vec<_>>(), known, "a row for each key");

    let alias = |(name, key): (&str, &str)| format!("| `{name}` | `{key}` |\n");
    let common = COMMON.map(|key| renderer.rows[key].as_str()).concat();
    let short_names = short::NAMES.map(alias).concat() + &alias(short::REPLY_LIMIT);
    let page = format!(
        "{INTRODUCTION}{COLUMNS}{common}\n## Top level\n\n{sections}\
         {SHORT_NAMES}{short_names}{FIXED_LIMITS}{}",
        fixed_limits()
    );
    assert_current("docs/reference/configuration.md", &page);
}
