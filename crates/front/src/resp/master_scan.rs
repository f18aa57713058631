//! `SCAN` on the cluster port, where a client scans each master separately (docs/adr/0008-scan.md).
//!
//! A slot can go to a master that the client has scanned already, or does not know. So a scan runs in passes, and leaves
//! a slot to another master only if the slot is still there when the last pass ends. The cursor names its pass.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_core::redis::plan::Plan;
use raftcache_core::types::{Error, NodeId, RespValue, SLOTS, Slot, SlotSet};
use raftcache_service::{Execute, Operation, Response};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::redirect::{master_seen_by, own_slots};
use super::shared::Resp;

/// Scans under the same masters share a pass. It takes 2 KiB for each master.
const PASSES_MAX: usize = 64;
/// Cursors stay below 2^53, because some clients keep them in a double.
const PASS_IDS: u64 = 1 << 21;
/// The id of the pass over all slots. It needs no state, so every scan ends.
const WHOLE_PASS: u64 = 1;

type SlotsByMaster = BTreeMap<NodeId, SlotSet>;

#[derive(PartialEq, Eq)]
struct ScanPass {
    slots: SlotSet,
    /// The slots that neither this pass nor an earlier one covers.
    others: SlotsByMaster,
}

impl ScanPass {
    /// Covers those of `slots` that are not left to `others`.
    fn new(mut slots: SlotSet, others: SlotsByMaster) -> Self {
        others.values().for_each(|theirs| slots.remove_all(theirs));
        ScanPass { slots, others }
    }

    /// The pass over the slots that have left their masters, if there are any.
    fn next(&self, current: &SlotsByMaster) -> Option<Self> {
        let mut uncovered = SlotSet::empty();
        let mut others = SlotsByMaster::new();
        for (master, theirs) in &self.others {
            uncovered.insert_all(theirs);
            others.extend(current.get(master).map(|slots| (*master, slots.intersection(theirs))));
        }
        Some(ScanPass::new(uncovered, others)).filter(|pass| !pass.slots.is_empty())
    }

    /// A counter would give a cursor of another node, or from before a restart, the wrong pass.
    fn id(&self) -> u64 {
        let sets = self.others.iter().map(|(master, slots)| (master.0, slots));
        let hash = sets.chain([(0, &self.slots)]).fold(0, |hash: u64, (master, slots)| {
            xxh3_64_with_seed(&slots.to_bytes(), hash ^ master)
        });
        (hash % PASS_IDS).max(WHOLE_PASS + 1)
    }
}

/// The passes with their ids, the least recently used first. parking_lot: held for a look-up.
#[derive(Default)]
pub(super) struct ScanPasses(Mutex<VecDeque<(u64, Arc<ScanPass>)>>);

impl ScanPasses {
    /// Returns the cursor at which the pass begins.
    fn begin(&self, pass: ScanPass) -> u64 {
        let id = pass.id();
        let mut passes = self.0.lock();
        match passes.iter().find(|(known, _)| *known == id).map(|(_, known)| **known == pass) {
            Some(true) => {}
            Some(false) => return WHOLE_PASS << u32::BITS,
            None => passes.push_back((id, Arc::new(pass))),
        }
        if passes.len() > PASSES_MAX {
            passes.pop_front();
        }
        id << u32::BITS
    }

    /// The cursor to continue at, and its pass. If the pass is unknown, the scan starts again over all slots.
    fn resume(&self, cursor: u64) -> (u64, Arc<ScanPass>) {
        let id = cursor >> u32::BITS;
        let mut passes = self.0.lock();
        let at = passes.iter().position(|(known, _)| *known == id);
        if let Some((_, pass)) = at.and_then(|at| passes.remove(at)) {
            passes.push_back((id, Arc::clone(&pass)));
            return (cursor, pass);
        }
        let cursor = if id == WHOLE_PASS { cursor } else { WHOLE_PASS << u32::BITS };
        (cursor, Arc::new(ScanPass::new(SlotSet::all(), SlotsByMaster::new())))
    }
}

/// The slots of the masters other than `node`. A slot that is due to change its master belongs to none, because it may
/// move between the scans of two masters.
fn slots_of_others(service: &dyn Execute, node: NodeId) -> SlotsByMaster {
    let table = service.table();
    let masters: BTreeMap<_, _> = (table.shards.keys())
        .filter_map(|shard| Some((*shard, master_seen_by(service, node, &table, *shard)?)))
        .collect();
    let targets = if table.target.is_empty() { &table.slots } else { &table.target };
    let mut others = SlotsByMaster::new();
    for ((slot, owner), target) in (0..SLOTS).zip(&table.slots).zip(targets) {
        if let Some(master) = masters.get(owner).filter(|master| **master != node)
            && (owner == target || masters.get(target) == Some(master))
        {
            others.entry(*master).or_insert_with(SlotSet::empty).insert(Slot(slot));
        }
    }
    others
}

/// Restricts a command over the whole keyspace to the slots that this master answers for.
#[inline]
pub(super) fn restrict(resp: &Resp, plan: &mut Plan) {
    match plan {
        Plan::Operation { operation: Operation::Scan(_), .. } => restrict_scan(resp, plan),
        _ => plan.restrict_to_slots(|| own_slots(resp)),
    }
}

#[cold]
fn restrict_scan(resp: &Resp, plan: &mut Plan) {
    let Plan::Operation { operation: Operation::Scan(scan), render } = plan else { return };
    let service = Arc::clone(&resp.front.service);
    let passes = Arc::clone(&resp.scan_passes);
    let node = resp.node;
    if scan.cursor == 0 && resp.front.table().level.has_scan_passes() {
        scan.cursor = passes.begin(ScanPass::new(SlotSet::all(), slots_of_others(&*service, node)));
    }
    if !(WHOLE_PASS..PASS_IDS).contains(&(scan.cursor >> u32::BITS)) {
        scan.scope.slots = Some(own_slots(resp));
        return;
    }
    let (cursor, pass) = passes.resume(scan.cursor);
    scan.cursor = cursor & u64::from(u32::MAX);
    scan.scope.slots = Some(pass.slots.clone());
    let pass_start = cursor - scan.cursor;
    let render_page = std::mem::replace(render, Box::new(|_| RespValue::OK));
    *render = Box::new(move |mut result: Result<Response, Error>| {
        if let Ok(Response::Scanned { cursor, .. }) = &mut result {
            // The masters are compared after the page, which may have waited for a move or an election.
            let next_pass = || pass.next(&slots_of_others(&*service, node));
            *cursor = match *cursor {
                0 => next_pass().map_or(0, |next| passes.begin(next)),
                position => pass_start + position,
            };
        }
        render_page(result)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_whose_pass_is_forgotten_starts_again_over_all_slots_and_advances() {
        let passes = ScanPasses::default();
        let begin = |last: usize| {
            let slots = SlotSet::range(Slot(0), Slot(last as u16));
            passes.begin(ScanPass::new(slots, SlotsByMaster::new()))
        };
        let (idle, busy) = (begin(0) + 7, begin(1) + 7);
        for last in 2..2 * PASSES_MAX {
            assert!(begin(last) < 1 << 53);
            let (cursor, pass) = passes.resume(busy);
            assert_eq!((cursor, pass.slots.len()), (busy, 2));
        }
        assert_eq!(passes.0.lock().len(), PASSES_MAX, "INV-8");
        let (cursor, pass) = passes.resume(idle);
        assert_eq!((cursor as u32, &pass.slots), (0, &SlotSet::all()));
        assert_eq!(passes.resume(cursor + 9).0, cursor + 9);
    }
}
