//! The former paths of modules that log. A module keeps its public name when it moves, and a filter may name either path.

/// A prefix of module paths, and the prefix of their former paths. The longest match applies.
pub(super) const MOVED: &[(&str, &str)] = &[
    ("raftcache_raft::reads::touches::read_reports", "raftcache_raft::touches::read_reports"),
    ("raftcache_raft::replication::applied_by_all", "raftcache_raft::applied_by_all"),
    ("raftcache_raft::replication::lost_replicas", "raftcache_raft::lost_replicas"),
    ("raftcache_raft::scripts::context", "raftcache_raft::script_context"),
];
