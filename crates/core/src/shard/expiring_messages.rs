//! The streams that remember messages of idempotent producers, in an order that is the same on every replica (INV-3).

use std::collections::BTreeSet;

use super::expiring_hashes::ExpiryPlace;
use super::keyspace::{EntryId, EntryRef};

/// A stream is reaped this long after its oldest message has expired. So one with busy producers never is, because each
/// `XADD` forgets some. A rule of level 6.
const GRACE_MS: u64 = 1_000;

fn place(entry: &EntryRef<'_>, id: EntryId) -> Option<ExpiryPlace> {
    let expiry_ms = entry.tree()?.view().stream()?.first_message_expiry_ms()?;
    Some(ExpiryPlace::new(expiry_ms.saturating_add(GRACE_MS), entry, id))
}

/// By the time at which they are reaped.
#[derive(Debug, Default)]
pub struct ExpiringMessages(BTreeSet<ExpiryPlace>);

impl ExpiringMessages {
    pub(super) fn insert(&mut self, entry: &EntryRef<'_>, id: EntryId) {
        self.0.extend(place(entry, id));
    }

    pub(super) fn remove(&mut self, entry: &EntryRef<'_>, id: EntryId) {
        let was_kept = place(entry, id).is_none_or(|place| self.0.remove(&place));
        assert!(was_kept, "every stream with a remembered message is kept here");
    }

    /// It may have passed.
    #[inline]
    pub fn first_ms(&self) -> Option<u64> {
        self.0.first().map(|first| first.at_ms)
    }

    pub fn due(&self, log_time_ms: u64) -> impl Iterator<Item = EntryId> {
        self.0.iter().take_while(move |next| next.at_ms <= log_time_ms).map(|due| due.id)
    }
}
