//! Commands of Redis and Valkey that have no row. Their error says what to use instead, and ACL rules may name them.

use crate::types::RespValue;

/// Each alternative, with the commands that it replaces.
#[rustfmt::skip]
pub(super) const REFUSED: &[(&str, &[&str])] = &[
    ("there are no RDB or AOF files; use `raftcache backup create`", &["bgrewriteaof", "bgsave", "save"]),
    ("a node never writes its configuration file; edit the file", &["config|rewrite"]),
    ("Raft replicates each shard; use `raftcache follow` for a second cluster, or `raftcache import` to copy from Redis", &[
        "client|import-source", "psync", "replconf", "replicaof", "slaveof", "sync",
    ]),
    ("shards elect their leaders; use `raftcache leader transfer`", &["cluster|failover", "failover"]),
    ("a node hands its shards over on SIGTERM; stop it with its service manager", &["shutdown"]),
    ("the controller keeps the membership; use `raftcache node`", &[
        "cluster|bumpepoch", "cluster|forget", "cluster|meet", "cluster|replicate", "cluster|reset", "cluster|saveconfig",
        "cluster|set-config-epoch",
    ]),
    ("the controller assigns and moves slots; use `raftcache shard` and `raftcache migrations`", &[
        "cluster|addslots", "cluster|addslotsrange", "cluster|cancelslotmigrations", "cluster|delslots",
        "cluster|delslotsrange", "cluster|flushslots", "cluster|getslotmigrations", "cluster|migrateslots",
        "cluster|setslot", "cluster|syncslots",
    ]),
    ("the controller moves keys between nodes; use `DUMP` and `RESTORE` for another server", &["migrate", "restore-asking"]),
    ("the controller empties moved slots; use `CLUSTER GETKEYSINSLOT` and `DEL`", &["cluster|flushslot"]),
    ("load is measured by shard; use `raftcache status` or `CLUSTER COUNTKEYSINSLOT`", &["cluster|slot-stats"]),
    ("there is no cluster bus; use `raftcache status`", &["cluster|count-failure-reports", "cluster|links"]),
    ("JSON and Bloom filters are built in, and no module can be loaded; use `FUNCTION LOAD`", &["module|load", "module|loadex", "module|unload"]),
    ("it belongs to Redis's append-only files; use `XADD` with `IDMP`", &["xidmprecord"]),
    ("it belongs to Redis's own tests; use `BF.INFO`", &["bf.debug"]),
    ("it belongs to Redis's own tests; use `GET` for the bytes of a HyperLogLog", &["pfdebug", "pfselftest"]),
];

/// The error for a refused command or `container|subcommand`. Ignores case.
pub(super) fn refusal(name: &[u8]) -> Option<RespValue> {
    REFUSED.iter().find_map(|(alternative, names)| {
        let found = names.iter().find(|other| other.as_bytes().eq_ignore_ascii_case(name))?;
        let name = found.to_ascii_uppercase().replace('|', " ");
        Some(RespValue::error(format!("ERR '{name}' is not served: {alternative}")))
    })
}
