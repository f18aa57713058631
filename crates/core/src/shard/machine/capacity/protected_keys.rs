//! Refuses a write that does not fit beside the keys that the policy protects (docs/adr/0007).
//!
//! A request is refused as a whole, and only if it makes its keys larger or more. Near the limit a `trial` decides.
//!
//! `OutOfMemory` is not remembered, so a retry runs. The routing table keeps the last seven initial settings of lost
//! generations, so that `shard recover` replays the same refusals. It rejects older replicas.

use bytes::Bytes;

use super::evict::Footprint;
use crate::collection::CollectionRef;
use crate::shard::keyspace::{EntryRef, NEVER, logical_bytes};
use crate::shard::machine::Machine;
use crate::shard::machine::budgets::record_growth::grows_records;
use crate::shard::machine::budgets::trial::Fit;
use crate::shard::tiered::SPILLED_BYTES_MIN;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::{DRAIN_RESERVE_SHARE, SHORT_KEY_BYTES_MAX};
use crate::types::{CallEffect, Command, EvictionPolicy, Refusal, Reply, Write};

/// Expired entries reaped before a write may be refused.
const REAP_BEFORE_REFUSAL: usize = 64;

/// Counts the protected entries against the limits, over a series of requests.
#[derive(Clone)]
pub(in crate::shard::machine) struct ProtectedBudget {
    policy: EvictionPolicy,
    used: Footprint,
    limit: Footprint,
}

impl ProtectedBudget {
    /// Logical bytes of the protected entries, with the charged requests.
    pub(in crate::shard::machine) fn used_bytes(&self) -> u64 {
        self.used.bytes
    }

    /// Charges a request that changes its keys from the first entry of each pair to the second. `drains` says that it
    /// took elements elsewhere. `credit` is the room that it frees there, which raises the limits.
    ///
    /// # Errors
    /// `OutOfMemory`; nothing is charged.
    pub(in crate::shard::machine) fn charge<'a>(
        &mut self,
        changes: impl Iterator<Item = [Option<EntryRef<'a>>; 2]>,
        mut drains: bool,
        credit: Footprint,
    ) -> Result<(), Refusal> {
        if !self.policy.protects_keys() {
            return Ok(());
        }
        let (mut all, mut protected) = ([Footprint::default(); 2], [Footprint::default(); 2]);
        let mut largest_unkept = Footprint::default();
        let changes = changes.inspect(|[old, new]| {
            drains |= elements(*new) < elements(*old)
                || changes_groups(*old, *new)
                || adds_field_deadlines(*old, *new)
        });
        for (side, entry) in changes.flat_map(|pair| pair.into_iter().enumerate()) {
            let Some(entry) = entry else { continue };
            all[side] = all[side].plus(Footprint::of(&entry));
            if is_protected(self.policy, &entry) {
                protected[side] = protected[side].plus(Footprint::of(&entry));
            } else if side == 1 {
                largest_unkept = largest_unkept.zip(Footprint::of(&entry), u64::max);
            }
        }
        // Saturating: the shard may change under the scripts of a deposed leader.
        let others = self.used.saturating_sub(protected[0]);
        let [before, after] = all;
        let needed = match self.policy.spares_kept_keys() {
            true if is_disabled(Safeguard::KeptKeysBounded) => Footprint::default(),
            // As under `lru`, the cache entries of one request may evict each other.
            true => others.plus(protected[1]).plus(largest_unkept),
            false => others.plus(after),
        };
        let (before, limit) = (before.plus(credit), self.limit.zip(credit, u64::saturating_add));
        let allowed = |limit: u64| {
            limit.saturating_add(if drains { limit.div_ceil(DRAIN_RESERVE_SHARE) } else { 0 })
        };
        if (after.bytes > before.bytes && needed.bytes > allowed(limit.bytes))
            || (after.keys > before.keys && needed.keys > allowed(limit.keys))
            || (after.unspillable > before.unspillable
                && needed.unspillable > allowed(limit.unspillable))
        {
            return Err(Refusal::OutOfMemory);
        }
        self.used = others.plus(protected[1]);
        self.limit = limit;
        Ok(())
    }
}

/// For a policy that `protects_keys`.
fn is_protected(policy: EvictionPolicy, entry: &EntryRef<'_>) -> bool {
    match policy {
        EvictionPolicy::VolatileCacheLru => entry.is_kept(),
        _ => !policy.is_volatile() || entry.deadline_ms == NEVER || entry.is_lock(),
    }
}

fn elements(entry: Option<EntryRef<'_>>) -> usize {
    entry.and_then(|entry| entry.collection()).map_or(0, CollectionRef::len)
}

/// Whether a request has delivered, claimed or acknowledged entries of a stream, or changed its groups otherwise.
fn changes_groups<'a>(old: Option<EntryRef<'a>>, new: Option<EntryRef<'a>>) -> bool {
    let [old, new] = [old, new].map(|entry| entry?.collection()?.stream());
    old.zip(new).is_some_and(|(old, new)| {
        // An idempotent producer changes the side tree too, but must leave the reserve to the consumers.
        let is_produced = new.producer_settings() != old.producer_settings();
        let (old, new) = (old.collection().side(), new.collection().side());
        !is_produced && !old.is_empty() && !old.has_same_elements(new)
    })
}

/// Whether a request has given deadlines to fields of a hash, and has added no field. That frees memory later.
fn adds_field_deadlines<'a>(old: Option<EntryRef<'a>>, new: Option<EntryRef<'a>>) -> bool {
    let [before, after] = [old, new].map(|entry| Some(entry?.field_deadlines()?.count()));
    after > before && elements(new) == elements(old)
}

/// Whether a step may copy what an earlier step has built or renamed. `Machine::growth` cannot bound that.
fn copies_own_result(command: &Command) -> bool {
    let Command::Transaction(transaction) = command else { return false };
    transaction.steps.iter().skip(1).any(|step| match step.write() {
        Some(Command::Copy(_)) => true,
        Some(Command::Call(call)) => call.effect == CallEffect::Stores,
        _ => false,
    })
}

/// The keys of a command, or those of its watches and steps.
pub fn declared_keys(command: &Command) -> impl Iterator<Item = &Bytes> {
    let of_steps = match command {
        Command::Transaction(transaction) => Some(transaction.keys()),
        _ => None,
    };
    command.keys().chain(of_steps.into_iter().flatten())
}

impl Machine {
    /// The entries that are never evicted.
    pub(in crate::shard::machine) fn protected(&self) -> Footprint {
        let held = self.footprint();
        match self.eviction().policy {
            _ if self.is_follower() => held,
            EvictionPolicy::NoEviction => held,
            EvictionPolicy::VolatileCacheLru => self.kept_footprint(),
            policy if policy.is_volatile() => Footprint {
                bytes: held.bytes - self.keyspace.volatile_bytes(),
                keys: held.keys - self.deadlines.values_len() as u64,
                unspillable: held.unspillable - self.keyspace.volatile_unspillable_bytes(),
            },
            _ => Footprint::in_memory(self.keyspace.locks().1, 0),
        }
    }

    /// Logical bytes of the entries that are never evicted.
    pub fn protected_bytes(&self) -> u64 {
        self.protected().bytes
    }

    /// The limit in bytes, less the entries that are never evicted and those that are on their way.
    pub fn unprotected_room(&self) -> u64 {
        self.bytes_max.saturating_sub(self.protected_bytes() + self.reserved_bytes())
    }

    /// Logical bytes beside which a write must fit, to cause no eviction and no refusal. Where keys are protected,
    /// staged ones count: `Own` can neither refuse nor evict them. Prepared ones always count.
    pub fn charged_bytes(&self) -> u64 {
        self.bytes()
            + if self.charges_staged() {
                self.reserved_bytes()
            } else {
                self.prepared_growth().bytes
            }
    }

    /// The held and reserved amounts beside which a write must fit, in the units of all limits.
    pub(in crate::shard::machine) fn charged_footprint(&self) -> Footprint {
        let reserved =
            if self.charges_staged() { self.staged_footprint() } else { self.prepared_growth() };
        self.footprint().plus(reserved)
    }

    #[inline]
    pub(in crate::shard::machine) fn charges_staged(&self) -> bool {
        self.eviction().policy.protects_keys() || self.is_follower()
    }

    pub(in crate::shard::machine) fn protected_budget(&self) -> ProtectedBudget {
        let used = self.protected().plus(self.staged_footprint());
        ProtectedBudget { policy: self.eviction().policy, used, limit: self.footprint_max() }
    }

    /// The limit that protected keys have filled, so that the shard refuses some valid `SET`.
    pub fn exhausted_limit(&self, quota_may_grow: bool) -> Option<&'static str> {
        if !self.eviction().policy.protects_keys() || self.is_follower() {
            return None;
        }
        let ProtectedBudget { used, limit, .. } = self.protected_budget();
        let room = limit.saturating_sub(used);
        if room.keys == 0 {
            Some("entries (the policy evicts no more keys)")
        } else if room.unspillable < logical_bytes(SHORT_KEY_BYTES_MAX + SPILLED_BYTES_MIN) {
            Some("shard memory (the policy evicts no more keys)")
        } else if room.bytes < self.small_entry_max() && !quota_may_grow {
            Some("cache size (the policy evicts no more keys)")
        } else {
            None
        }
    }

    /// Executes or refuses a write under a policy that protects keys, on a follower, or beside a prepared batch.
    #[inline(never)]
    pub(in crate::shard::machine) fn execute_if_fits(
        &mut self,
        write: &Write,
        version: u64,
    ) -> Reply {
        let command = &write.command;
        if self.locks_write(command) {
            return Reply::Refused(Refusal::SlotLocked);
        }
        if !self.charges_staged() || matches!(command, Command::CrossShard(_)) {
            return self.execute(command, version);
        }
        if self.is_follower() {
            let writable = self.check_writable(std::slice::from_ref(command));
            return writable.map_or_else(Reply::Refused, |()| self.execute(command, version));
        }
        if self.surely_fits(write)
            || declared_keys(command).any(|key| self.not_owned(key).is_some())
        {
            return self.execute(command, version);
        }
        self.reap(REAP_BEFORE_REFUSAL);
        if let Command::Transaction(transaction) = command
            && self.level.has_single_trial()
        {
            return self.transaction_owned(transaction, version, Fit::Uncertain);
        }
        // At level 2 a transaction's own trial nests in this one, and both count as work of the entry.
        let tried = self.trial(declared_keys(command), Fit::Uncertain, |copy| {
            copy.execute(command, version);
            None
        });
        if let Err(refusal) = tried {
            return Reply::Refused(refusal);
        }
        match command {
            // An eviction between the steps could make them do more than in the trial.
            Command::Transaction(_) => {
                self.evicting_after(|machine| machine.execute(command, version))
            }
            _ => self.execute(command, version),
        }
    }

    fn surely_fits(&self, write: &Write) -> bool {
        // A refusal would lose its elements.
        if matches!(write.command, Command::PutBack(_)) {
            return true;
        }
        if copies_own_result(&write.command) || (self.is_long() && grows_records(&write.command)) {
            return false;
        }
        let growth = Footprint::in_memory(self.growth(std::slice::from_ref(write)), 0);
        let ProtectedBudget { used, limit, .. } = self.protected_budget();
        let fits = |unprotected_bytes: &dyn Fn(&Bytes) -> u64| {
            let of_key = |key| Footprint::in_memory(unprotected_bytes(key), 1);
            declared_keys(&write.command)
                .map(of_key)
                .fold(used.plus(growth), Footprint::plus)
                .fits(limit)
        };
        // `used` has the protected entries already.
        let policy = self.eviction().policy;
        let looked_up = |key: &Bytes| {
            let entry = (policy != EvictionPolicy::NoEviction).then(|| self.entry(key)).flatten();
            let may_go = |entry: &EntryRef<'_>| match policy.spares_kept_keys() {
                true => !entry.is_kept(),
                false => entry.deadline_ms != NEVER,
            };
            entry.filter(may_go).map_or(0, |entry| entry.bytes())
        };
        growth.bytes == 0
            || (policy.spares_kept_keys() && fits(&|_| self.unkept_bytes_max()))
            || fits(&looked_up)
    }
}
