//! `SCAN`, `KEYS` and flushes on the cluster port, where a client asks each master separately (docs/adr/0010-listings.md).
//!
//! A slot can go to a master that the client has scanned already, or does not know. So a scan runs in passes, and leaves
//! a slot to another master only if the slot is still there when the last pass ends. The cursor names its pass.
//!
//! No `MOVED` tells such a client that its list of masters is outdated. So these commands also cover former slots.
//!
//! A node that leads nothing scans all slots that it has ever led.

mod former_slots;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftcache_core::redis::plan::{Plan, Procedure};
use raftcache_core::types::slot::{hash_tag, slot_of};
use raftcache_core::types::{Error, NodeId, RespValue, SLOTS, Slot, SlotSet};
use raftcache_service::{Execute, Operation, Response};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::former_slots::FormerSlots;
pub(super) use self::former_slots::SlotsVersion;
use super::redirect::{master_seen_by, own_slots};
use super::session::Session;
use super::shared::Resp;

/// Scans under the same masters share a pass. It takes 2 KiB for each master.
const PASSES_MAX: usize = 64;
/// Cursors stay below 2^53, because some clients keep them in a double.
const PASS_IDS: u64 = 1 << 21;
/// The id of the pass over all slots. It needs no state, so every scan ends.
const WHOLE_PASS: u64 = 1;
const OBSERVE_EVERY: Duration = Duration::from_millis(250);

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

/// Its locks are parking_lot's: never held across an await.
#[derive(Default)]
pub(super) struct ScanPasses {
    /// The passes with their ids, the least recently used first.
    known: Mutex<VecDeque<(u64, Arc<ScanPass>)>>,
    former_slots: Mutex<FormerSlots>,
}

impl ScanPasses {
    /// Returns the cursor at which the pass begins.
    fn begin(&self, pass: ScanPass) -> u64 {
        let id = pass.id();
        let mut passes = self.known.lock();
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
        let mut passes = self.known.lock();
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

/// Keeps the former slots of the cluster port `resp` current, until the front end closes.
pub(super) async fn observe_slots(resp: Arc<Resp>) {
    while !resp.cancel.is_cancelled() {
        drop(former_slots(&resp));
        resp.cancel.run_until_cancelled(tokio::time::sleep(OBSERVE_EVERY)).await;
    }
}

/// The version of the slots that this node leads now.
pub(super) fn slots_version(resp: &Resp) -> SlotsVersion {
    former_slots(resp).version
}

/// Brings them up to date first.
fn former_slots(resp: &Resp) -> MutexGuard<'_, FormerSlots> {
    let mut former = resp.scan_passes.former_slots.lock();
    former.observe(&*resp.front.service, resp.node);
    former
}

/// The slot of all keys that match `pattern`, if a hash tag comes before its first wildcard.
fn slot_of_pattern(pattern: &[u8]) -> Option<Slot> {
    let mut prefix = Vec::new();
    let mut rest = pattern.iter().copied();
    while let Some(byte) = rest.next().filter(|byte| !b"*?[".contains(byte)) {
        prefix.extend(if byte == b'\\' { rest.next() } else { Some(byte) });
    }
    hash_tag(&prefix).map(|_| slot_of(&prefix))
}

/// The slots that a scanning client may expect of this node. It may have scanned their new master before they moved.
fn expected_slots(resp: &Resp) -> SlotSet {
    let mut slots = own_slots(resp);
    let former = former_slots(resp);
    if slots.is_empty() {
        // `CLUSTER SLOTS` names no such master, so the client's list is older.
        return former.since_start.clone();
    }
    slots.insert_all(&former.lost_since(SlotsVersion::default()));
    slots
}

/// Restricts a command over the whole keyspace to the slots that this master answers for.
///
/// # Errors
/// The reply to a flush that the node refuses.
#[inline]
pub(super) fn restrict(resp: &Resp, session: &Session, plan: &mut Plan) -> Result<(), RespValue> {
    match plan {
        Plan::Operation { operation: Operation::Scan(_), .. } => restrict_scan(resp, plan),
        Plan::Operation { operation: Operation::Flush { .. }, .. }
        | Plan::Procedure(Procedure::Keys { .. }) => return restrict_whole(resp, session, plan),
        _ => plan.restrict_to_slots(|| own_slots(resp)),
    }
    Ok(())
}

/// Restricts `KEYS` or a flush. Both also cover the slots that have left since the connection read them.
#[cold]
fn restrict_whole(resp: &Resp, session: &Session, plan: &mut Plan) -> Result<(), RespValue> {
    let mut slots = own_slots(resp);
    let seen = session.slots_read.unwrap_or_default();
    let lost = former_slots(resp).lost_since(seen);
    // An operator may flush a drained node before its removal, as with Redis. That must not delete the keys of others.
    if slots.is_empty() && !lost.is_empty() && matches!(plan, Plan::Operation { .. }) {
        return Err(RespValue::error(
            "TRYAGAIN the slots of this node have moved to other masters: reload them with CLUSTER SLOTS",
        ));
    }
    slots.insert_all(&lost);
    plan.restrict_to_slots(|| slots);
    Ok(())
}

#[cold]
fn restrict_scan(resp: &Resp, plan: &mut Plan) {
    let Plan::Operation { operation: Operation::Scan(scan), render } = plan else { return };
    let service = Arc::clone(&resp.front.service);
    let passes = Arc::clone(&resp.scan_passes);
    let node = resp.node;
    let tagged = scan.pattern.as_deref().and_then(slot_of_pattern);
    let narrow = |slots: SlotSet| match tagged {
        Some(slot) => slots.intersection(&SlotSet::range(slot, slot)),
        None => slots,
    };
    if scan.cursor == 0 {
        let expected = expected_slots(resp);
        let mut others = slots_of_others(&*service, node);
        others.values_mut().for_each(|theirs| theirs.remove_all(&expected));
        scan.cursor = passes.begin(ScanPass::new(SlotSet::all(), others));
    }
    if !(WHOLE_PASS..PASS_IDS).contains(&(scan.cursor >> u32::BITS)) {
        scan.scope.slots = Some(narrow(expected_slots(resp)));
        return;
    }
    let (cursor, pass) = passes.resume(scan.cursor);
    scan.cursor = cursor & u64::from(u32::MAX);
    scan.scope.slots = Some(narrow(pass.slots.clone()));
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
    use raftcache_base::runtime::task::spawn;
    use tokio::time::sleep;

    use super::*;
    use crate::resp::tests::{ask, cluster_port, place, session};

    #[test]
    fn a_pattern_has_a_slot_only_if_all_its_matches_have_it() {
        for pattern in ["{a}", "{a}*", "x{a}[bc]{d}", r"\{a\}?", r"\*{\a}\"] {
            assert_eq!(slot_of_pattern(pattern.as_bytes()), Some(slot_of(b"a")), "{pattern}");
        }
        for pattern in ["", "a*", "*{a}", "?{a}", "{a*}", "{[a]}", "{}{a}*", "{a", r"\\*{a}"] {
            assert_eq!(slot_of_pattern(pattern.as_bytes()), None, "{pattern}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_former_leader_scans_the_slots_that_an_outdated_client_expects() {
        let (resp, service) = cluster_port(&[2, 1], &[2, 1]);
        let resp = Arc::new(resp);
        let observer = spawn("former slots", observe_slots(Arc::clone(&resp)));
        // The numbers of slots in a scan of all keys, and in one of a tag of the second shard.
        let scanned_after = async |low: u64, high: u64, millis: u64| {
            place(&service, &[low, 3 - low], &[high, 3 - high]);
            sleep(Duration::from_millis(millis)).await;
            for line in ["SCAN 0", "SCAN 0 MATCH {a}*"] {
                ask(&resp, &mut session(&resp), &[line]).await;
            }
            let seen = std::mem::take(&mut *service.seen.lock());
            Vec::from_iter(seen.into_iter().map(|request| match request.operation {
                Operation::Scan(scan) => scan.scope.slots.unwrap().len(),
                other => panic!("{other:?}"),
            }))
        };
        assert_eq!(scanned_after(2, 2, 300).await, [0, 0], "it has led nothing");
        assert_eq!(scanned_after(1, 2, 300).await, [8_192, 0]);
        assert_eq!(scanned_after(1, 1, 300).await, [16_384, 1]);
        for millis in [0, 200, 3_000, 60_000] {
            assert_eq!(scanned_after(1, 2, millis).await, [16_384, 1], "{millis}");
        }
        assert_eq!(scanned_after(1, 2, 60_000).await, [8_192, 0], "the duplicates end");
        for millis in [0, 200, 60_000, 600_000] {
            assert_eq!(scanned_after(2, 2, millis).await, [16_384, 1], "{millis}");
        }
        resp.cancel.cancel();
        observer.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_flush_and_keys_cover_the_slots_that_have_left_unseen() {
        let (resp, service) = cluster_port(&[1, 2], &[1, 2]);
        let covered = async |session: &mut Session, line: &str| {
            let reply = ask(&resp, session, &[line]).await;
            let seen = std::mem::take(&mut *service.seen.lock());
            let slots = seen.into_iter().find_map(|request| match request.operation {
                Operation::Flush { slots, .. } => slots,
                Operation::Size { scope, .. } => scope.slots,
                _ => None,
            });
            slots.map(|slots| slots.len()).ok_or(reply)
        };
        let [mut outdated, mut current] = [(); 2].map(|()| session(&resp));
        ask(&resp, &mut outdated, &["CLUSTER SLOTS"]).await;
        place(&service, &[1, 2], &[2, 1]);
        ask(&resp, &mut current, &["CLUSTER SLOTS"]).await;
        assert_eq!(covered(&mut outdated, "FLUSHALL").await, Ok(16_384));
        assert_eq!(covered(&mut session(&resp), "FLUSHDB").await, Ok(16_384));
        assert_eq!(covered(&mut outdated, "DBSIZE").await, Ok(8_192));
        assert_eq!(covered(&mut current, "FLUSHALL").await, Ok(8_192));
        sleep(former_slots::RECENT).await;
        assert_eq!(covered(&mut outdated, "FLUSHALL").await, Ok(8_192));

        place(&service, &[2, 1], &[2, 1]);
        assert!(covered(&mut current, "FLUSHALL").await.unwrap_err().starts_with("-TRYAGAIN "));
        ask(&resp, &mut current, &["CLUSTER SLOTS"]).await;
        assert_eq!(covered(&mut current, "FLUSHALL").await, Ok(0));
    }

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
        assert_eq!(passes.known.lock().len(), PASSES_MAX, "INV-8");
        let (cursor, pass) = passes.resume(idle);
        assert_eq!((cursor as u32, &pass.slots), (0, &SlotSet::all()));
        assert_eq!(passes.resume(cursor + 9).0, cursor + 9);
    }
}
