//! Which strings of an import are kept: those that its source never evicts.

use bytes::Bytes;

use crate::types::EvictionPolicy;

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

    /// Reads `RAFTCACHE.KEEP <policy>`. Only a script can call it, and the policy then replaces the rule for scripts.
    pub fn of_call(args: &[Bytes]) -> Option<Self> {
        match args {
            [name, policy] if name.eq_ignore_ascii_case(b"RAFTCACHE.KEEP") => {
                Self::of_name(std::str::from_utf8(policy).ok()?)
            }
            _ => None,
        }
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
