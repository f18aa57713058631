//! A remembered reply as it lies in memory. Digests and snapshots hold the `Reply` and the version of a pop.

use std::borrow::Cow;

use super::large_reply::LargeReply;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::reply::STEP_REPLY_BYTES;
use crate::types::{Reply, Version};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredReply {
    Whole(Reply),
    /// From level 3 on: the version and the reply of a pop that can be put back.
    Popped(Box<(u64, Reply)>),
    /// From level 3 on.
    Large(Box<LargeReply>),
    /// A transaction of sets with consecutive versions, as from a pipeline: one byte a step instead of 32.
    Sets {
        first: u64,
        created: Box<[bool]>,
    },
}

impl StoredReply {
    pub fn of(reply: &Reply) -> Self {
        Self::of_sets(reply).unwrap_or_else(|| {
            let mut reply = reply.clone();
            // A value that is smaller than its key could keep more memory alive than is counted.
            reply.detach(KEY_BYTES_MAX);
            StoredReply::Whole(reply)
        })
    }

    pub fn of_pop(reply: &Reply, version: u64) -> Self {
        match Self::of(reply) {
            StoredReply::Whole(reply) => StoredReply::Popped(Box::new((version, reply))),
            other => other,
        }
    }

    #[inline]
    pub fn pop_version(&self) -> Option<u64> {
        if let StoredReply::Popped(popped) = self { Some(popped.0) } else { None }
    }

    #[inline]
    pub fn large(&self) -> Option<&LargeReply> {
        if let StoredReply::Large(large) = self { Some(large) } else { None }
    }

    /// The reply that a digest covers. For a large one, `extra_digest` stands in.
    pub fn digested(&self) -> Cow<'_, Reply> {
        if self.large().is_some() { Cow::Owned(Reply::Done) } else { self.to_reply() }
    }

    /// Digest of all that `digested` lacks.
    #[inline]
    pub fn extra_digest(&self) -> u64 {
        match self {
            StoredReply::Popped(popped) => popped.0,
            StoredReply::Large(large) => large.digest(),
            StoredReply::Whole(_) | StoredReply::Sets { .. } => 0,
        }
    }

    fn of_sets(reply: &Reply) -> Option<Self> {
        let Reply::Transaction(steps) = reply else { return None };
        let &Reply::Set { version: Version(first), .. } = steps.first()? else { return None };
        let is_next = |(step, at): (&Reply, u64)| matches!(step, Reply::Set { version, .. } if version.0.checked_sub(first) == Some(at));
        let created = steps.iter().map(|step| matches!(step, Reply::Set { created: true, .. }));
        steps
            .iter()
            .zip(0..)
            .all(is_next)
            .then(|| StoredReply::Sets { first, created: created.collect() })
    }

    pub fn to_reply(&self) -> Cow<'_, Reply> {
        match self {
            StoredReply::Whole(reply) => Cow::Borrowed(reply),
            StoredReply::Popped(popped) => Cow::Borrowed(&popped.1),
            StoredReply::Large(large) => Cow::Owned(large.to_reply()),
            StoredReply::Sets { first, created } => {
                let step = |(&created, at): (&bool, u64)| Reply::Set {
                    version: Version(first + at),
                    created,
                };
                Cow::Owned(Reply::Transaction(created.iter().zip(0..).map(step).collect()))
            }
        }
    }

    /// Bytes of values that the reply counts for: its `weight`, plus the values of a large reply.
    pub fn bytes(&self) -> usize {
        self.weight() + self.large().map_or(0, LargeReply::bytes)
    }

    /// Bytes of values that the reply counts for, 0 if it carries none. Those of a large reply have their own budget.
    pub fn weight(&self) -> usize {
        let bytes = match self {
            StoredReply::Whole(reply) => reply.payload_bytes(),
            StoredReply::Popped(popped) => popped.1.payload_bytes(),
            StoredReply::Large(_) => STEP_REPLY_BYTES,
            StoredReply::Sets { created, .. } => created.len() * STEP_REPLY_BYTES,
        };
        weight_of(bytes)
    }
}

/// The weight of a reply with these bytes of values.
#[inline]
pub fn weight_of(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { bytes + 64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_reply_keeps_its_steps_and_its_weight() {
        let set = |version: u64| Reply::Set {
            version: Version(version),
            created: version.is_multiple_of(2),
        };
        for (steps, is_compact) in [
            (vec![set(7), set(8), set(9)], true),
            (vec![set(u64::MAX)], true),
            (vec![set(u64::MAX), set(0)], false),
            (vec![set(7), set(9)], false),
            (vec![set(7), Reply::NotFound], false),
            (vec![], false),
        ] {
            let reply = Reply::Transaction(steps);
            let stored = StoredReply::of(&reply);
            assert_eq!(matches!(stored, StoredReply::Sets { .. }), is_compact, "{reply:?}");
            assert_eq!(*stored.to_reply(), reply);
            assert_eq!(stored.weight(), StoredReply::Whole(reply).weight());
        }
    }
}
