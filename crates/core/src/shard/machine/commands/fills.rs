//! `Fill`: stores a value computed under a fill token, unless the key has changed meanwhile.

use crate::shard::keyspace::{EntryParts, NEVER, Refill, Shape};
use crate::shard::machine::Machine;
use crate::shard::machine::budgets::work::ApplyWork;
use crate::testing::probe::{Probe, reached};
use crate::types::{Condition, Fill, Refusal, Reply, Version};

impl Machine {
    /// The leader vouches that the key did not change from the token up to `since`. Later changes are detected
    /// here, in the same way on every replica: by the version of a present key, by the removed keys for an absent one.
    pub(super) fn fill(&mut self, fill: &Fill, version: u64) -> Reply {
        let is_paged = self.needs_pages(fill.value.data.len()) && !fill.value.kind.is_compressed();
        let refill_bytes = if is_paged { 0 } else { Refill::BYTES };
        if let Some(refusal) = self.check_put(&fill.key, fill.value.plain_len() + refill_bytes) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&fill.key);
        if self.wrong_kind(found) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let written = found.map_or(0, |id| self.keyspace.get(id).version);
        let has_changed =
            |Version(since)| written > since || self.removed_since_token(&fill.key, since);
        if fill.since.is_none_or(has_changed) {
            reached(Probe::FillRefused);
            return Reply::Refused(Refusal::OutdatedToken);
        }
        let deadline_ms = match self.deadline(fill.expiry, NEVER) {
            Ok(deadline_ms) => deadline_ms,
            Err(refusal) => return Reply::Refused(refusal),
        };
        if deadline_ms <= self.log_time_ms {
            if let Some(id) = found {
                self.remove(id);
            }
            self.note_removal(&fill.key, version);
            return Reply::Set { version: Version(version), created: found.is_none() };
        }
        let soft_ms = fill.soft_ms.map_or(deadline_ms, |ms| self.log_time_ms.saturating_add(ms));
        let cost_ms = u32::try_from(fill.cost_ms).unwrap_or(u32::MAX);
        let refill = Refill { soft_ms: soft_ms.min(deadline_ms), cost_ms };
        let parts = EntryParts::not_kept(
            &fill.key,
            &fill.value.data,
            fill.value.kind,
            deadline_ms,
            version,
        );
        if is_paged {
            self.put_paged(found, parts, Some(refill));
        } else {
            let entry = self.keyspace.make_joined(parts, &[&refill.to_bytes()]);
            self.put(found, &entry.with_shape(Shape::Filled).view());
        }
        Reply::Set { version: Version(version), created: found.is_none() }
    }

    pub(super) fn work_of_fill<'a>(&self, fill: &'a Fill, work: &mut ApplyWork<'a>) {
        work.has_compressed |= fill.value.kind.is_compressed();
        work.touch_paged(fill.value.data.len());
        // An outdated token is refused.
        self.add_put(&fill.key, fill.value.plain_len(), &Condition::IfPresent, work);
    }
}

#[cfg(test)]
mod tests;
