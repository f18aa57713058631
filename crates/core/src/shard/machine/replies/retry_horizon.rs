//! The retry horizon: how far back the remembered replies of a slot reach. The leader uses it so that apply does
//! not refuse a request that cannot have been forgotten. Nothing here changes replicated state.
//!
//! Apply knows one bound for all slots that came from other groups, as an age of this group. If the source's
//! horizon is longer than this group's age, the group cannot express it, and would refuse every request that may be
//! older than the group.
//!
//! So the source's leader sends a **marker** ahead of the sessions of a migration: an empty session whose id holds the
//! horizons of the slots. Apply stores it as any session, so it is in snapshots, and drops it after
//! `SESSION_IDLE_MS_MAX`. An empty session is never sent on. The target's leader reads the marker, and lowers
//! `IdempotencyKey::age_ms_max` of a request that is within the horizon to what apply accepts. Without a marker
//! nothing changes, and the request is refused (INV-6).
//!
//! Ids with a fingerprint need no marker: their clock can express any horizon (`shard::replies::caller_ids`).

use std::collections::BTreeMap;

use crate::shard::machine::Machine;
use crate::shard::migration::ownership::SlotState;
use crate::shard::migration::staging::StagedSession;
use crate::shard::replies::session::{Session, Slots};
use crate::types::{Command, IdempotencyKey, MigrationId, Origin, Slot, SlotSet, Write};

/// The upper 32 bits of a marker's id. The migration and the horizons of nodes and of callers follow, 32 bits each.
const MARKER_TAG: u128 = 0x686f_727a;

/// Milliseconds of age within which nothing was forgotten.
#[derive(Clone, Copy, Debug)]
struct Horizons {
    nodes_ms: u64,
    callers_ms: u64,
}

impl Horizons {
    const NOTHING_FORGOTTEN: Horizons = Horizons { nodes_ms: u64::MAX, callers_ms: u64::MAX };
    const UNKNOWN: Horizons = Horizons { nodes_ms: 0, callers_ms: 0 };

    /// The horizons of a group of this age that has forgotten the sessions last used before these ages (0: none).
    fn since(age_ms: u64, [nodes_ms, callers_ms]: [u64; 2]) -> Self {
        let since = |then_ms| if then_ms == 0 { u64::MAX } else { age_ms.saturating_sub(then_ms) };
        Horizons { nodes_ms: since(nodes_ms), callers_ms: since(callers_ms) }
    }

    fn of(self, origin: Origin) -> u64 {
        match origin {
            Origin::Node => self.nodes_ms,
            Origin::Caller => self.callers_ms,
        }
    }

    fn min(self, other: Horizons) -> Self {
        Horizons {
            nodes_ms: self.nodes_ms.min(other.nodes_ms),
            callers_ms: self.callers_ms.min(other.callers_ms),
        }
    }

    fn to_marker(self, migration: MigrationId) -> StagedSession {
        let field = |value: u64| u128::from(u32::try_from(value).unwrap_or(u32::MAX));
        let horizons = field(self.nodes_ms) << 32 | field(self.callers_ms);
        (Origin::Node, MARKER_TAG << 96 | field(migration.0) << 64 | horizons, Session::default())
    }

    /// A marker's horizons `later_ms` after its slots arrived; `None` for any other session.
    fn from_marker(id: u128, session: &Session, later_ms: u64) -> Option<Self> {
        let is_empty = session.replies().len() == 0 && session.forgotten_below == 0;
        let field = |shift: u32| u64::from((id >> shift) as u32).saturating_add(later_ms);
        (is_empty && id >> 96 == MARKER_TAG)
            .then(|| Horizons { nodes_ms: field(32), callers_ms: field(0) })
    }
}

/// Markers by their version. A marker is the first session that is merged, so its version follows
/// `Ownership::acquired_version`.
type Markers = BTreeMap<u64, Horizons>;

impl Machine {
    /// The sessions that migrate with fenced slots, after their marker.
    pub(in crate::shard::machine) fn sessions_to_send(
        &self,
        migration: MigrationId,
        slots: &SlotSet,
    ) -> Vec<StagedSession> {
        let marker = self.horizons(slots.iter(), &self.markers()).to_marker(migration);
        std::iter::once(marker).chain(self.retries.of_slots(slots, self.level)).collect()
    }

    /// Whether `limit_retry_ages` may have to change one of these writes.
    pub fn has_retry_ages_to_limit<'a>(&self, writes: impl Iterator<Item = &'a Write>) -> bool {
        let accepted = self.accepted_ages();
        let ids = writes.filter_map(|write| write.request_id.as_ref());
        ids.filter(|id| !self.retries.is_caller_id(id)).any(|idempotency_key| {
            idempotency_key.age_ms_max.is_some_and(|ms| ms > accepted.of(idempotency_key.origin))
        })
    }

    /// Lowers the age of requests that are within the retry horizon to an age that apply accepts. The leader calls
    /// it just before it proposes `writes`.
    ///
    /// Every entry before them must be applied (INV-6). One in flight could bring the reply to a request, the next
    /// drop it, and with a lowered age the retry would count as new.
    pub fn limit_retry_ages(&self, writes: &mut [Write]) {
        let mut markers = None;
        for Write { request_id, command } in writes {
            if let Some(id) = request_id
                && !matches!(command, Command::Migrate(_))
            {
                self.limit_age(id, || Slots::of(command), &mut markers);
            }
        }
    }

    /// Lowers the age of one request of a cross-shard batch, by the rules of `limit_retry_ages`.
    pub(super) fn with_limited_age(&self, mut id: IdempotencyKey, slots: &Slots) -> IdempotencyKey {
        self.limit_age(&mut id, || slots.clone(), &mut None);
        id
    }

    fn limit_age(
        &self,
        id: &mut IdempotencyKey,
        slots: impl FnOnce() -> Slots,
        markers: &mut Option<Markers>,
    ) {
        if self.retries.is_caller_id(id) {
            return;
        }
        let accepted_ms = self.accepted_ages().of(id.origin);
        let Some(age_ms_max) = id.age_ms_max.filter(|ms| *ms > accepted_ms) else { return };
        let slots = slots();
        // Its session answers it, whatever its age.
        if self.retries.may_have_applied(id, &slots) {
            return;
        }
        let markers = markers.get_or_insert_with(|| self.markers());
        let horizons = match slots {
            Slots::All => self.horizons(self.ownership.owned().iter(), markers),
            slots => self.horizons(slots.as_slice().iter().copied(), markers),
        };
        if age_ms_max <= horizons.of(id.origin) {
            id.age_ms_max = Some(accepted_ms);
        }
    }

    /// The age within which no reply to a caller was forgotten, in any slot of the group.
    pub(in crate::shard::machine) fn callers_horizon_ms(&self) -> u64 {
        self.horizons(self.ownership.owned().iter(), &self.markers()).callers_ms
    }

    /// The highest ages that apply accepts, given the sessions that other groups forgot.
    fn accepted_ages(&self) -> Horizons {
        let ages = self.retries.ages();
        let came = Horizons::since(ages.age_ms, ages.inherited_forgotten_ms);
        // The next write may make sealed slots owned.
        match self.ownership.moves().any(|(_, slot_state)| slot_state == SlotState::Sealed) {
            true => came.min(Horizons::since(ages.age_ms, [1, 1])),
            false => came,
        }
    }

    fn markers(&self) -> Markers {
        let age_ms = self.retries.ages().age_ms;
        let marker = |(id, session): (u128, &Session)| {
            let later_ms = age_ms.saturating_sub(session.used_age_ms);
            Some((session.used_version, Horizons::from_marker(id, session, later_ms)?))
        };
        self.retries.sessions_of_nodes().filter_map(marker).collect()
    }

    /// The ages within which no reply for these slots was forgotten, here or at their earlier owners.
    fn horizons(&self, slots: impl Iterator<Item = Slot>, markers: &Markers) -> Horizons {
        let ages = self.retries.ages();
        let own =
            Horizons::since(ages.age_ms, [ages.nodes_forgotten_ms, ages.callers_forgotten_ms]);
        let unmarked = Horizons::since(ages.age_ms, ages.inherited_forgotten_ms);
        let of_slot = |slot: Slot| {
            let holds = |migration| {
                self.ownership.moving(migration).is_some_and(|slots| slots.contains(slot))
            };
            let is_served = match self.ownership.moves().find(|(migration, _)| holds(*migration)) {
                Some((migration, SlotState::Sealed)) => return self.sealed_horizons(migration),
                Some((_, slot_state)) => slot_state == SlotState::Fenced,
                None => self.ownership.owned().contains(slot),
            };
            // A request for a slot that is not served is refused as `NotOwner`, and the owner decides.
            match self.ownership.acquired_version(slot) {
                came if came > 0 && is_served => {
                    markers.get(&(came + 1)).copied().unwrap_or(unmarked)
                }
                _ => Horizons::NOTHING_FORGOTTEN,
            }
        };
        slots.map(of_slot).fold(own, Horizons::min)
    }

    fn sealed_horizons(&self, migration: MigrationId) -> Horizons {
        let first = self.stagings.get(&migration).and_then(|staging| staging.sessions().first());
        let marked = first.and_then(|(_, id, session)| Horizons::from_marker(*id, session, 0));
        marked.unwrap_or(Horizons::UNKNOWN)
    }
}

#[cfg(test)]
mod tests;
