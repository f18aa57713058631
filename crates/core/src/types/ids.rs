//! Identifiers. Each is a newtype so that one cannot be passed where another is meant.
//!
//! Ids are displayed the same way everywhere: shard 3 is `3` in pages, metrics and log fields, and "shard 3" in a
//! sentence. `Display` is for people only; no file name depends on it.

use std::collections::BTreeSet;
use std::fmt;

pub use raftcache_common::slot::{SLOTS, Slot};
use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl From<$inner> for $name {
            fn from(raw: $inner) -> Self {
                $name(raw)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// A process. Chosen by the operator, at least 1, unique in the cluster.
    NodeId(u64),
    "node "
);
id!(
    /// One group's copy on a node: its Raft identity.
    ///
    /// Invariant: never used twice. A replica that lost its log must not vote under its old id
    /// (a "blank restart" loses acknowledged writes), so the controller hands out a fresh one.
    ReplicaId(u64),
    "replica "
);
id!(
    /// A set of slots, the unit of ownership.
    ShardId(u16),
    "shard "
);
id!(
    /// Version of the routing table; only grows.
    RoutingEpoch(u64),
    ""
);
id!(
    /// Counts the times that a group started empty (INV-7); 1 is the first.
    Generation(u32),
    ""
);
id!(
    /// Version of a value. Each write of a group gets the next one; a key's version only grows, even across migrations.
    Version(u64),
    ""
);
id!(
    /// A migration of slots from one shard to another. Grows: a later one has a higher id.
    MigrationId(u64),
    "migration "
);

/// A Raft group. 0 is the controller; shard `s` is served by group `s + 1`. Users see the shard, never this number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(pub u32);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.shard() {
            Some(shard) => shard.fmt(f),
            None => f.write_str("the controller"),
        }
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl GroupId {
    /// The controller's group.
    pub const CONTROLLER: GroupId = GroupId(0);

    /// The group that serves `shard`.
    pub const fn of_shard(shard: ShardId) -> Self {
        GroupId(shard.0 as u32 + 1)
    }

    /// The shard this group serves, `None` for the controller.
    pub fn shard(self) -> Option<ShardId> {
        u16::try_from(self.0.checked_sub(1)?).ok().map(ShardId)
    }
}

/// Names one replica's log and snapshots on a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LogKey {
    /// Group the log belongs to.
    pub group: GroupId,
    /// Replica the log belongs to: a fresh replica id never sees an older one's log.
    pub replica: ReplicaId,
}

impl LogKey {
    /// The stem of the replica's file names.
    pub fn file_stem(&self) -> String {
        format!("g{}-r{}", self.group.0, self.replica.0)
    }
}

/// Follows the word "replica": `5 of shard 3`.
impl fmt::Display for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.replica.0, self.group)
    }
}

/// Formats a set of groups compactly, for example `the controller, shards 0-3, 7`.
pub fn names(groups: &BTreeSet<GroupId>) -> String {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for shard in groups.iter().filter_map(|group| group.shard()) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == shard.0 => *last = shard.0,
            _ => ranges.push((shard.0, shard.0)),
        }
    }
    let several = ranges.len() > 1 || ranges.iter().any(|(first, last)| first != last);
    let shards: Vec<String> = ranges
        .into_iter()
        .map(|(first, last)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        })
        .collect();
    let controller = groups.contains(&GroupId::CONTROLLER).then(|| "the controller".to_owned());
    let word = if several { "shards" } else { "shard" };
    let shards = (!shards.is_empty()).then(|| format!("{word} {}", shards.join(", ")));
    controller.into_iter().chain(shards).collect::<Vec<_>>().join(", ")
}

/// Names an operation for the whole cluster, so that a retry is applied once (INV-6).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId {
    /// Chosen at random by the caller, once per client or connection.
    pub session: u128,
    /// Chosen by the caller, distinct for each operation of the session.
    pub sequence: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_numbers_and_many_are_ranges() {
        let of = |shards: &[u16]| shards.iter().map(|s| GroupId::of_shard(ShardId(*s))).collect();
        assert_eq!(names(&of(&[3])), "shard 3");
        assert_eq!(names(&of(&[3, 5])), "shards 3, 5");
        let mut some: BTreeSet<GroupId> = of(&[0, 1, 2, 7, 9, 10]);
        some.insert(GroupId::CONTROLLER);
        assert_eq!(names(&some), "the controller, shards 0-2, 7, 9-10");
        assert_eq!(names(&BTreeSet::from([GroupId::CONTROLLER])), "the controller");
        let key = LogKey { group: GroupId::of_shard(ShardId(3)), replica: ReplicaId(5) };
        assert_eq!((key.to_string(), key.file_stem()), ("5 of shard 3".into(), "g4-r5".into()));
    }
}
