//! A recovered shard inherits the request ids of its survivor, so that no retry repeats a write that the keys hold (INV-6).
//!
//! The replies stay behind, because they hold versions and fencing tokens of the lost generation.

use crate::shard::machine::Machine;
use crate::shard::replies::caller_ids::{IdSection, IdTime};
use crate::types::commands::InheritIds;
use crate::types::{Command, Origin, Reply, RequestId, SlotSet};

impl Machine {
    /// The commands that give this survivor's ids to the owner of these slots.
    pub fn ids_to_inherit<'a>(
        &'a self,
        slots: &'a SlotSet,
    ) -> impl Iterator<Item = Command> + Send + 'a {
        let age_ms = self.retries.age_ms();
        let of_sessions = |sessions: &[(Origin, RequestId)]| InheritIds {
            sessions: sessions.to_vec(),
            ..InheritIds::default()
        };
        let ends = self.retries.session_ends();
        let sessions = Vec::from_iter(ends.chunks(InheritIds::SESSIONS_MAX).map(of_sessions));
        let hashes = self.retries.caller_ids.encode_hashes(slots);
        let hashes =
            hashes.map(move |caller_ids| InheritIds { age_ms, caller_ids, sessions: Vec::new() });
        hashes.chain(sessions).map(|ids| Command::InheritIds(Box::new(ids)))
    }

    /// No time has passed for the ids since the loss, so they outlast a shard that stays closed for long.
    pub(in crate::shard::machine) fn inherit_ids(&mut self, ids: &InheritIds) -> Reply {
        let Ok(sections) = IdSection::decode_all(ids.caller_ids.clone()) else {
            return Reply::ConditionFailed { current: None };
        };
        let now = self.retries.now();
        self.retries.caller_ids.merge(sections.into_iter(), IdTime::at_age(ids.age_ms), now);
        for (origin, end) in &ids.sessions {
            self.version += 1;
            self.retries.forget_below(*origin, *end, self.version);
        }
        Reply::Done
    }
}
