//! The metadata of `AdminService.Restore`, `RestorePieces`, `RestoreCheck`, `ImportKeys` and `ShardRecover`.

use raftcache_core::types::EvictionPolicy;

/// The metadata key that names the database of a request's keys. A field would break programs that build the messages
/// with struct literals.
pub const DATABASE_METADATA: &str = "raftcache-database";

/// With this metadata key, a restore replaces the keys that exist.
pub const REPLACE_METADATA: &str = "raftcache-replace";

/// With this metadata key, a restore also writes to closed shards.
pub const CLOSED_METADATA: &str = "raftcache-closed";

/// The metadata key of `ShardOrder::generation`.
pub const GENERATION_METADATA: &str = "raftcache-generation";

/// The metadata key that has a digit for each entry of a restore: 1 for a kept string, else 0.
pub const KEPT_METADATA: &str = "raftcache-kept";

/// The metadata key that has the `maxmemory-policy` of an import's source.
pub const SOURCE_POLICY_METADATA: &str = "raftcache-source-policy";

/// The strings that the source of an import may evict. The import keeps the others. Of several masters, the lowest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum SourcePolicy {
    /// Also if the policy is unknown.
    #[default]
    NoEviction,
    Volatile,
    AllKeys,
}

impl SourcePolicy {
    /// By the first word of a `maxmemory-policy`.
    pub fn of_name(name: &str) -> Option<Self> {
        let word = name.split('-').next()?;
        [Self::NoEviction, Self::Volatile, Self::AllKeys].into_iter().find(|of| of.name() == word)
    }

    /// By the text of `INFO memory`.
    pub fn of_info(info: &str) -> Self {
        let name = info.lines().find_map(|line| line.strip_prefix("maxmemory_policy:"));
        // `INFO` does not tell which of another cluster's strings are kept.
        name.filter(|name| *name != EvictionPolicy::VolatileCacheLru.redis_name())
            .and_then(Self::of_name)
            .unwrap_or_default()
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::NoEviction => "noeviction",
            Self::Volatile => "volatile",
            Self::AllKeys => "allkeys",
        }
    }

    pub fn keeps(self, has_deadline: bool) -> bool {
        self == Self::NoEviction || (self == Self::Volatile && !has_deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_keeps_the_strings_that_its_source_never_evicts() {
        for (name, kept) in [
            ("noeviction", [true, true]),
            ("volatile-lfu", [true, false]),
            ("allkeys-lru", [false, false]),
            ("volatile-cache-lru", [true, true]),
            ("unheard-of", [true, true]),
        ] {
            let policy = SourcePolicy::of_info(&format!("# Memory\r\nmaxmemory_policy:{name}\r\n"));
            assert_eq!(
                [false, true].map(|has_deadline| policy.keeps(has_deadline)),
                kept,
                "{name}"
            );
            assert_eq!(SourcePolicy::of_name(policy.name()), Some(policy));
        }
    }
}
