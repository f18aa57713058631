//! The replicated deadlines until which a group records its change feed.

use bytes::{BufMut, Bytes, BytesMut};

use crate::shard::digest::fold;
use crate::types::wire::{Error, get_varint, put_varint};
use crate::types::{FeedMode, RecordFeed};

/// The lease's tag among the records of `snapshot::record`.
pub const RECORD_FEED_LEASE: u8 = 14;

/// A deadline in log time for each mode; 0 if that mode is off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FeedLease {
    /// Invariant: at least `replication_ms`.
    changes_ms: u64,
    replication_ms: u64,
}

impl FeedLease {
    #[inline]
    pub fn is_active(self) -> bool {
        self.changes_ms > 0
    }

    pub fn deadline_ms(self, mode: FeedMode) -> u64 {
        match mode {
            FeedMode::Changes => self.changes_ms,
            FeedMode::Replication => self.replication_ms,
        }
    }

    pub fn extend(&mut self, record: RecordFeed, log_time_ms: u64) {
        let deadline_ms = log_time_ms.saturating_add(record.lease_ms);
        self.changes_ms = self.changes_ms.max(deadline_ms);
        if record.mode == FeedMode::Replication {
            self.replication_ms = self.replication_ms.max(deadline_ms);
        }
    }

    pub fn expire(&mut self, log_time_ms: u64) {
        for deadline_ms in [&mut self.changes_ms, &mut self.replication_ms] {
            if *deadline_ms <= log_time_ms {
                *deadline_ms = 0;
            }
        }
    }

    /// The lease with durations in place of deadlines. A migration carries it: the target has another log time.
    pub fn remaining(self, log_time_ms: u64) -> Self {
        FeedLease {
            changes_ms: self.changes_ms.saturating_sub(log_time_ms),
            replication_ms: self.replication_ms.saturating_sub(log_time_ms),
        }
    }

    /// Extends the lease by the `remaining` lease of a migration's source.
    pub fn inherit(&mut self, remaining: FeedLease, log_time_ms: u64) {
        for mode in [FeedMode::Changes, FeedMode::Replication] {
            if let lease_ms @ 1.. = remaining.deadline_ms(mode) {
                self.extend(RecordFeed { mode, lease_ms }, log_time_ms);
            }
        }
    }

    /// Adds an active lease to a digest.
    pub fn fold_into(self, digest: u64) -> u64 {
        if self.is_active() {
            fold(&[digest, self.changes_ms, self.replication_ms])
        } else {
            digest
        }
    }

    /// The record for a snapshot or a migration, if the lease is active.
    pub fn to_record(self) -> Option<Bytes> {
        self.is_active().then(|| {
            let mut out = BytesMut::new();
            out.put_u8(RECORD_FEED_LEASE);
            put_varint(&mut out, self.changes_ms);
            put_varint(&mut out, self.replication_ms);
            out.freeze()
        })
    }

    /// Reads the record after its tag.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let what = "feed lease";
        let (changes_ms, replication_ms) = (get_varint(input, what)?, get_varint(input, what)?);
        let lease = FeedLease { changes_ms, replication_ms };
        (replication_ms <= changes_ms).then_some(lease).ok_or(Error::Malformed { what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::wire::hex;

    #[test]
    fn golden_bytes() {
        let lease = FeedLease { changes_ms: 300, replication_ms: 5 };
        let record = lease.to_record().unwrap();
        assert_eq!(hex(&record), "0eac0205");
        assert_eq!(FeedLease::decode(&mut record.slice(1..)), Ok(lease));
        assert!(FeedLease::decode(&mut Bytes::from_static(&[1, 2])).is_err());
        assert_eq!(FeedLease::default().to_record(), None);
    }
}
