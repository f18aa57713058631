//! The former paths of modules that log. A module keeps its public name when it moves, and a filter may name either path.

/// A prefix of module paths, and the prefix of their former paths. The longest match applies.
pub(super) const MOVED: &[(&str, &str)] = &[
    ("raftcache_controller::formation::hello", "raftcache_controller::hello"),
    ("raftcache_controller::formation::waiting", "raftcache_controller::waiting"),
    ("raftcache_controller::leaders::load", "raftcache_controller::leader_load"),
    ("raftcache_controller::quotas::eviction_changes", "raftcache_controller::eviction_changes"),
    ("raftcache_controller::quotas::memory_reports", "raftcache_controller::memory_reports"),
    ("raftcache_controller::replicas::driver", "raftcache_controller::driver"),
    ("raftcache_controller::replicas::empty_shards", "raftcache_controller::empty_shards"),
    ("raftcache_controller::replicas::own_replica", "raftcache_controller::own_replica"),
    ("raftcache_controller::replicas::replacements", "raftcache_controller::replacements"),
    ("raftcache_controller::splits::auto_split", "raftcache_controller::auto_split"),
    ("raftcache_controller::users::changes", "raftcache_controller::user_changes"),
    ("raftcache_controller::users::exchange", "raftcache_controller::user_exchange"),
    ("raftcache_raft::reads::touches::read_reports", "raftcache_raft::touches::read_reports"),
    ("raftcache_raft::replication::applied_by_all", "raftcache_raft::applied_by_all"),
    ("raftcache_raft::replication::lost_replicas", "raftcache_raft::lost_replicas"),
    ("raftcache_raft::scripts::context", "raftcache_raft::script_context"),
];
