//! The sessions that leave with migrating slots, and those that arrive.

use std::sync::Arc;

use super::{Sessions, is_own_session};
use crate::shard::replies::caller_ids::NARROW_SLOTS_MAX;
use crate::shard::replies::session::{RememberedReply, Retention, Session, StoredSlots};
use crate::shard::replies::stored_reply::StoredReply;
use crate::types::limits::{MIGRATION_REPLY_BYTES_MAX, SESSION_REPLY_BYTES_MAX};
use crate::types::{Level, SlotSet};

fn is_wide(remembered: &RememberedReply) -> bool {
    match &remembered.slots {
        StoredSlots::Listed(slots) => slots.as_slice().len() > NARROW_SLOTS_MAX,
        StoredSlots::Bitmap(_) => true,
    }
}

impl Sessions {
    /// The sessions that migrate with these slots, least recently used first: the replies for the slots, and each
    /// session's `forgotten_below`. Dropped sessions are covered by `forgotten_ms`.
    pub fn of_slots(&self, slots: &SlotSet, level: Level) -> Vec<(u128, Session)> {
        let old_version = self.last_version_beyond_one_share();
        let migrates = |reply: &StoredReply, retention: Retention| match reply.large() {
            Some(_) => level.has_migrating_replies(),
            None => {
                retention.pinned_until_ms.is_some()
                    || retention.version > old_version
                    || reply.weight() <= MIGRATION_REPLY_BYTES_MAX
            }
        };
        let parts = |(id, session): (&u128, &Arc<Session>)| {
            let id = *id;
            session.of_slots(slots, migrates).into_iter().map(move |part| (id, part))
        };
        // Nearly every migration would copy these. The hash of their id answers the retry instead.
        let is_old_batch = |id: u128, session: &Session| {
            let is_old =
                |one: Retention| one.pinned_until_ms.is_none() && one.version <= old_version;
            is_own_session(id)
                && session
                    .replies()
                    .all(|one| is_wide(one) && session.retention(one.name()).is_some_and(is_old))
        };
        let matters = |part: &Session| part.replies().len() > 0 || part.forgotten_below > 0;
        let sessions = self.sessions.iter().filter(|(id, session)| !is_old_batch(**id, session));
        let mut parts: Vec<_> =
            sessions.flat_map(parts).filter(|(_, part)| matters(part)).collect();
        parts.reverse();
        parts
    }

    /// The unpinned replies after this version fit `SESSION_REPLY_BYTES_MAX`. An enlarged table has more than a fence has
    /// time for.
    fn last_version_beyond_one_share(&self) -> u64 {
        let mut bytes = 0;
        let unpinned = self.totals.heavy.iter().filter(|(one, _)| one.pinned_until_ms.is_none());
        let last = unpinned.rev().find(|(_, heavy)| {
            bytes += heavy.weight;
            bytes > SESSION_REPLY_BYTES_MAX
        });
        last.map_or(0, |(retention, _)| retention.version)
    }

    /// Records a source group's `forgotten_ms`, converted to this group's age.
    pub fn inherit_forgotten_ms(&mut self, forgotten_ms: u64) {
        self.inherited_forgotten_ms = self.inherited_forgotten_ms.max(forgotten_ms);
    }

    /// Merges the source's part of a session after slots migrated here. `next_version` returns versions of this
    /// group that no write has. The bounds may be exceeded until `trim`.
    pub fn merge(
        &mut self,
        id: u128,
        part: &Session,
        (source_age_ms, age_ms): (u64, u64),
        mut next_version: impl FnMut() -> u64,
    ) {
        let (session, totals) = self.begin_change(id);
        session.forgotten_below = session.forgotten_below.max(part.forgotten_below);
        let below = session.forgotten_below;
        // Lower sequences are forgotten from now on, also if `part` has no reply.
        while session.replies().next().is_some_and(|remembered| remembered.sequence < below)
            && let Some((dropped, retention)) = session.evict_for(below)
        {
            totals.subtract(id, &dropped, retention);
        }
        for remembered in part.replies() {
            if session.reply(remembered.name()).is_some() {
                continue;
            }
            while let Some((dropped, retention)) = session.evict_for(remembered.sequence) {
                totals.subtract(id, &dropped, retention);
            }
            let pinned_until_ms = part
                .retention(remembered.name())
                .and_then(|retention| retention.pinned_until_ms)
                .map(|until_ms| until_ms.saturating_add(age_ms).saturating_sub(source_age_ms));
            let retention = Retention { pinned_until_ms, version: next_version() };
            if session.remember(remembered.clone(), retention) {
                let (name, heavy) = (remembered.name(), session.retention(remembered.name()));
                totals.add(id, session.reply(name).expect("just remembered"), heavy);
            }
        }
        (session.used_version, session.used_age_ms) = (next_version(), age_ms);
        totals.bytes += session.bytes();
        self.trim_heavy(age_ms);
    }
}
