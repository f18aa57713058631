//! Redis commands that have no row. Their error names the missing feature, and ACL rules may name them.

use super::command_table;
use crate::types::RespValue;

/// Each missing feature with its commands. A row takes precedence over a name here.
#[rustfmt::skip]
pub(super) const FEATURES: &[(&str, &[&str])] = &[
    ("consumer groups", &[
        "xack", "xackdel", "xautoclaim", "xclaim", "xdelex", "xgroup", "xinfo|consumers", "xinfo|groups", "xpending",
        "xreadgroup",
    ]),
    ("geospatial indexes", &[
        "geoadd", "geodist", "geohash", "geopos", "georadius", "georadius_ro", "georadiusbymember",
        "georadiusbymember_ro", "geosearch", "geosearchstore",
    ]),
    ("HyperLogLog", &["pfadd", "pfcount", "pfdebug", "pfmerge", "pfselftest"]),
    ("expiry of hash fields", &[
        "hexpire", "hexpireat", "hexpiretime", "hgetex", "hpersist", "hpexpire", "hpexpireat", "hpexpiretime", "hpttl",
        "hsetex", "httl",
    ]),
    ("sorting on the server", &["sort", "sort_ro"]),
    ("functions or modules", &["fcall", "fcall_ro", "function", "module"]),
    ("RDB or AOF format", &[
        "bgrewriteaof", "bgsave", "dump", "lastsave", "migrate", "restore", "restore-asking", "save",
    ]),
    ("Redis replication", &["failover", "psync", "replconf", "replicaof", "slaveof", "sync"]),
    ("such command", &["hgetdel", "lcs", "lolwut", "monitor", "shutdown", "swapdb"]),
];

/// Subcommands that get Redis's error for an unknown subcommand.
#[rustfmt::skip]
pub(super) const SUBCOMMANDS: &[&str] = &[
    "cluster|addslots", "cluster|addslotsrange", "cluster|bumpepoch", "cluster|count-failure-reports",
    "cluster|delslots", "cluster|delslotsrange", "cluster|failover", "cluster|flushslots", "cluster|forget",
    "cluster|links", "cluster|meet", "cluster|replicas", "cluster|replicate", "cluster|reset", "cluster|saveconfig",
    "cluster|set-config-epoch", "cluster|setslot", "cluster|slaves", "config|rewrite", "latency|doctor",
    "latency|graph", "memory|doctor", "memory|malloc-stats", "memory|purge", "memory|stats", "script|debug",
];

pub(super) fn has_row(name: &str) -> bool {
    command_table::find(name.as_bytes()).is_some()
        || command_table::subcommands().any(|row| row.name == name)
}

/// The error for a command, or a `container|subcommand`, of a missing feature. Ignores case.
pub(super) fn refusal(name: &[u8]) -> Option<RespValue> {
    FEATURES.iter().find_map(|(feature, names)| {
        let found = names.iter().find(|other| other.as_bytes().eq_ignore_ascii_case(name));
        let found = found.filter(|name| !has_row(name))?;
        let name = found.to_ascii_uppercase().replace('|', " ");
        Some(RespValue::error(format!(
            "ERR '{name}' is not served: raftcache has no {feature}; COMMAND LIST names the supported commands"
        )))
    })
}
