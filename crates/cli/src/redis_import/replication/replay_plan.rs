//! Decides for each write of the source whether it is replayed, or its keys are read again (ADR 0028).
//!
//! A followed key is in one of three states. It is *current* if the cluster has its value as of the replayed offset, apart
//! from expiry. It is *stale* if a write to it could not be replayed. It is *ahead* once it was read again, until the replay
//! reaches the offset of that read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftcache_core::types::Database;

use super::followed_keys::{FollowedKeys, SourceKey};
use super::source_command::{SourceWrite, WriteKind};
use super::volatile_keys::{VolatileKeys, Volatility};

#[derive(Debug)]
pub(super) struct GuardedWrite {
    /// It fails if one of its `fields` is absent.
    pub write: SourceWrite,
    /// Or one of these keys: the source may have used it before it expired here.
    pub required: Vec<Bytes>,
    /// It is atomic with the write before it.
    pub continues: bool,
}

#[derive(Default)]
pub(super) struct ReplayPlan {
    pub volatile: VolatileKeys,
    pub stale: BTreeSet<SourceKey>,
    /// With the offset that the key's value includes.
    pub ahead: BTreeMap<SourceKey, u64>,
}

impl ReplayPlan {
    /// `offset` is the end of the write in the stream. `None` if it is not replayed.
    pub fn admit(
        &mut self,
        mut write: SourceWrite,
        offset: u64,
        followed: &FollowedKeys,
    ) -> Option<GuardedWrite> {
        let is_followed = |key: &&SourceKey| followed.selects(key.database, &key.name);
        let is_ahead = |key: &SourceKey| self.ahead.get(key).is_some_and(|read| offset <= *read);
        if write.written.iter().filter(is_followed).all(is_ahead) {
            return None;
        }
        let replaces = write.kind == WriteKind::Replaces;
        let is_usable = |key: &SourceKey| {
            let is_held = is_followed(&key) && Database::new(key.database).is_some();
            is_held && !is_ahead(key) && (replaces || !self.stale.contains(key))
        };
        if !write.can_be_replayed() || !write.keys().all(is_usable) {
            // Also those that are ahead: keys that are written together come to rest only at a common offset.
            write.written.iter().filter(is_followed).for_each(|key| self.mark_stale(key));
            return None;
        }
        write.forbid_new_filter();
        let (mut required, mut before) = (Vec::new(), Volatility::None);
        for key in write.keys() {
            if replaces {
                self.stale.remove(key);
                self.volatile.forget(key);
            } else if key.database == write.database {
                let volatility = self.volatile.get(key);
                required.extend((volatility > Volatility::None).then(|| key.name.clone()));
                before = before.max(volatility);
            }
        }
        if before < Volatility::Fields {
            write.fields.clear();
        }
        let after = if write.kind == WriteKind::Transfers { before } else { write.volatility };
        write.written.iter().for_each(|key| self.volatile.raise(key.database, &key.name, after));
        Some(GuardedWrite { write, required, continues: false })
    }

    /// Marks the keys of the `failed` writes of a batch, and those that later writes derived from them.
    pub fn record_failures(&mut self, batch: &[GuardedWrite], failed: &BTreeSet<usize>) {
        let Some(first) = failed.first() else { return };
        let mut wrong = BTreeSet::new();
        for (at, GuardedWrite { write, .. }) in batch.iter().enumerate().skip(*first) {
            if write.kind == WriteKind::Replaces && !failed.contains(&at) {
                wrong.remove(&write.written[0]);
            } else if failed.contains(&at) || write.keys().any(|key| wrong.contains(key)) {
                wrong.extend(&write.written);
            }
        }
        wrong.into_iter().for_each(|key| self.mark_stale(key));
    }

    fn mark_stale(&mut self, key: &SourceKey) {
        self.ahead.remove(key);
        // A slice would keep a whole buffer of the stream alive.
        self.stale.insert(SourceKey { name: Bytes::copy_from_slice(&key.name), ..*key });
    }

    pub fn pass(&mut self, offset: u64) {
        self.ahead.retain(|_, read| *read > offset);
    }

    /// For a change of whole databases, which hits the keys that are ahead twice, and for a failover, which may have lost
    /// their writes. `offset` is where the replay stood before.
    pub fn distrust_reads(&mut self, offset: u64) {
        self.pass(offset);
        self.stale.extend(std::mem::take(&mut self.ahead).into_keys());
    }

    pub fn swap(&mut self, a: u32, b: u32) {
        self.volatile.swap(a, b);
        let swapped = self.stale.iter().filter(|key| [a, b].contains(&key.database));
        let twins = swapped.map(|key| SourceKey { database: a + b - key.database, ..key.clone() });
        self.stale.extend(Vec::from_iter(twins));
    }
}

#[cfg(test)]
mod tests {
    use super::super::source_command::SourceCommand;
    use super::*;

    /// Each command ends at its place in the list, from 1 on. Keys that begin with `_` are not followed.
    fn admit(plan: &mut ReplayPlan, commands: &'static str) -> Vec<GuardedWrite> {
        let followed =
            FollowedKeys { pattern: "[^_]*".to_owned(), database: None, slots: [].into() };
        let mut batch = Vec::new();
        for (offset, line) in (1..).zip(commands.split(", ")) {
            let parsed =
                SourceCommand::parse(line.split(' ').map(Bytes::from).collect(), 0, &[].into());
            let Ok(SourceCommand::Writes(writes)) = parsed else { panic!("{line}") };
            batch.extend(
                writes.into_iter().filter_map(|write| plan.admit(write, offset, &followed)),
            );
        }
        batch
    }

    fn text(batch: &[GuardedWrite]) -> String {
        let lines = Vec::from_iter(batch.iter().map(|step| step.write.args.join(&b' ')));
        String::from_utf8(lines.join(&b", "[..])).unwrap()
    }

    fn stale(plan: &ReplayPlan) -> Vec<Bytes> {
        Vec::from_iter(BTreeSet::from_iter(plan.stale.iter().map(|key| key.name.clone())))
    }

    #[test]
    fn options_are_dropped_but_data_of_the_same_name_stays() {
        let commands = "set nx xx ifeq ex PXAT 5, msetex 2 _a 1 b 2 nx keepttl, xadd x minid = 1 limit 9 2-0 limit 1";
        let expected = "SET nx xx PXAT 5, SET b 2 keepttl, xadd x minid = 1 2-0 limit 1";
        assert_eq!(text(&admit(&mut ReplayPlan::default(), commands)), expected);
    }

    #[test]
    fn a_new_filter_is_read_from_the_source() {
        let mut plan = ReplayPlan::default();
        let commands = "bf.add a items, bf.madd b 1 2, bf.insert items capacity 9 items items, \
            bf.reserve r 0.1 9, bf.add r 1, bf.loadchunk l 1 x";
        let expected = "BF.INSERT a NOCREATE ITEMS items, BF.INSERT b NOCREATE ITEMS 1 2, \
            BF.INSERT items NOCREATE ITEMS items";
        assert_eq!(text(&admit(&mut plan, commands)), expected);
        assert_eq!(stale(&plan), ["l", "r"]);
    }

    #[test]
    fn documents_are_replayed_if_all_are_followed() {
        let mut plan = ReplayPlan::default();
        let commands = "json.mset a _p 1 b _p 2, json.mset c $ 1 _x $ 2 d $ 3, json.set e $ [0.1] fpha fp16, \
            json.set f $ 1 nx, json.mset g $ 1 g $ 2";
        assert_eq!(text(&admit(&mut plan, commands)), "json.mset a _p 1 b _p 2, JSON.SET f $ 1 nx");
        assert_eq!(stale(&plan), ["c", "d", "e", "g"]);
    }

    #[test]
    fn only_what_may_have_expired_is_checked() {
        let commands = "incr a, pexpireat a 1, rename a b, incr b, del b, incr b, hpexpireat h 1 fields 1 f, hincrby h f 1";
        let batch = admit(&mut ReplayPlan::default(), commands);
        let checks = batch.iter().map(|step| step.required.len() + step.write.fields.len());
        assert_eq!(Vec::from_iter(checks), [0, 0, 1, 1, 0, 0, 0, 2]);
    }

    #[test]
    fn staleness_spreads_to_derived_keys_until_they_are_replaced() {
        let mut plan = ReplayPlan::default();
        let batch =
            admit(&mut plan, "incr a, copy a b, del a, rename _x c, sunionstore d c e, del c");
        plan.record_failures(&batch, &[0].into());
        assert_eq!(stale(&plan), ["b", "d"]);
    }

    #[test]
    fn a_key_that_was_read_again_skips_the_writes_that_it_includes() {
        let mut plan = ReplayPlan::default();
        plan.ahead.extend(["a", "l"].map(|name| (SourceKey::new(0, &name.into()), 3)));
        let batch = admit(&mut plan, "del a, rpoplpush l m, incrby a 3, incrby a 4");
        assert_eq!(text(&batch), "incrby a 4");
        assert_eq!(stale(&plan), ["l", "m"]);
    }
}
