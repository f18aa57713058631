//! The directives of `redis.conf` that a setting replaces, for the hints of a node and for `raftcache init --from`.

/// Each directive with its setting. Their values may be written differently.
const COUNTERPARTS: [(&str, &str); 25] = [
    ("aclfile", "auth.acl_file"),
    ("appendfsync", "durability"),
    ("appendonly", "durability"),
    ("bind", "listen.resp"),
    ("cluster-enabled", "listen.resp_cluster"),
    ("dir", "node.data_dir"),
    ("loglevel", "log.filter"),
    ("maxclients", "clients.connections_max"),
    ("maxmemory", "cluster.maxmemory"),
    ("maxmemory-policy", "cluster.eviction"),
    ("notify-keyspace-events", "cluster.notify_keyspace_events"),
    ("port", "listen.resp"),
    ("protected-mode", "auth.protected_mode"),
    ("proto-max-bulk-len", "limits.value_max"),
    ("requirepass", "auth.password"),
    ("slowlog-log-slower-than", "slowlog.threshold"),
    ("slowlog-max-len", "slowlog.entries_max"),
    ("timeout", "clients.idle_timeout"),
    ("tls-auth-clients", "tls.resp"),
    ("tls-ca-cert-file", "tls.ca"),
    ("tls-cert-file", "tls.cert"),
    ("tls-key-file", "tls.key"),
    ("tls-port", "listen.resp"),
    ("unixsocket", "listen.unix_socket"),
    ("unixsocketperm", "listen.unix_socket_mode"),
];

/// The setting that replaces a directive of Redis. The directive ignores case, and `_` equals `-`.
pub fn setting_of_directive(directive: &str) -> Option<&'static str> {
    let directive = directive.to_ascii_lowercase().replace('_', "-");
    COUNTERPARTS.iter().find(|(name, _)| *name == directive).map(|(_, key)| *key)
}

/// Whether a line of `text` has such a directive with its value, and not as TOML writes them.
pub(super) fn is_redis_conf(text: &str) -> bool {
    text.lines().any(|line| {
        let mut words = line.split_whitespace();
        words.next().and_then(setting_of_directive).is_some()
            && words.next().is_some_and(|value| !value.starts_with('='))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn every_counterpart_is_a_setting() {
        let settings = Config::default().values();
        for (directive, key) in COUNTERPARTS {
            assert!(settings.contains_key(key), "{directive}: {key}");
        }
    }
}
