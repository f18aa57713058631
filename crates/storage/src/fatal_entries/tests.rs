use futures_util::FutureExt as _;
use raftcache_core::types::wire::hex;
use raftcache_core::types::{GroupId, ReplicaId};
use tempfile::{TempDir, tempdir};
use tokio::time::advance;

use super::*;

const A: LogKey = LogKey { group: GroupId(1), replica: ReplicaId(4) };
const B: LogKey = LogKey { group: GroupId(2), replica: ReplicaId(7) };
const LAST: u64 = 5_000;

fn restart(dir: &TempDir) -> Arc<FatalEntries> {
    FatalEntries::open(dir.path(), true).unwrap()
}

/// Kills the process inside an entry, and starts the next.
async fn die_in(
    dir: &TempDir,
    node: &Arc<FatalEntries>,
    key: LogKey,
    at: u64,
) -> Arc<FatalEntries> {
    let marker = node.marker(key, LAST, LAST);
    assert!(marker.covers(at));
    let mark = marker.mark(at).await;
    let left = std::fs::read(dir.path().join(FILE)).unwrap();
    drop(mark);
    std::fs::write(dir.path().join(FILE), left).unwrap();
    restart(dir)
}

fn is_held(node: &FatalEntries, key: LogKey) -> bool {
    node.check_hold(key, Duration::ZERO)
}

#[tokio::test(start_paused = true)]
async fn golden_bytes() {
    let entry = MarkedEntry { key: A, index: 300, last_index: 301 };
    let suspect = Suspect { entry, deaths: 2, held_since: Some(now()) };
    let marks = Marks { replaying: 1, applying: Some(entry), suspects: vec![suspect] };
    let mut bytes = marks.encode();
    assert_eq!(hex(&bytes[5..]), "0101010104ac02ad020104ac02ad020201");
    bytes.put_slice(b"the rest of a longer record");
    assert_eq!(Marks::decode(bytes.freeze()), Ok(marks));
}

#[tokio::test(start_paused = true)]
async fn only_a_crash_causes_marks_and_only_near_the_end_of_the_log() {
    let dir = tempdir().unwrap();
    let marked = |node: &Arc<FatalEntries>| node.marker(A, LAST - 10, LAST).indexes;
    assert!(marked(&FatalEntries::open(dir.path(), false).unwrap()).is_empty());
    let node = restart(&dir);
    assert_eq!(marked(&node), LAST - 10 - MARKED_BEFORE_COMMIT..LAST + 1 + MARKED_AFTER_LOG);
    assert!(node.marker(B, 0, 0).indexes.is_empty(), "a new replica");
    node.marker(A, LAST, LAST).on_replay_begun();
    let node = restart(&dir);
    assert_eq!(marked(&node).start, 0, "the replay died before its first mark");
    node.marker(A, LAST, LAST).on_replay_ended(LAST);
    assert!(marked(&restart(&dir)).start > 0);
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_in_a_replay_until_the_last_replay_has_ended() {
    for ended in 0..=2 {
        let dir = tempdir().unwrap();
        let node = restart(&dir);
        let markers = [A, B].map(|key| node.marker(key, LAST, LAST));
        markers.iter().for_each(EntryMarker::on_replay_begun);
        markers[..ended].iter().for_each(|marker| marker.on_replay_ended(LAST));
        assert_eq!(restart(&dir).has_crashed_in_replay(), ended < 2, "{ended} ended");
    }
}

#[tokio::test(start_paused = true)]
async fn kills_in_other_entries_or_between_them_hold_nothing() {
    let dir = tempdir().unwrap();
    let mut node = restart(&dir);
    for index in LAST - 20..LAST {
        node = die_in(&dir, &node, A, index).await;
        assert!(!is_held(&node, A) && !is_held(&restart(&dir), A));
    }
    // An entry that was applied in between starts from zero.
    node.marker(A, LAST, LAST).mark(LAST - 1).await.on_applied();
    node = die_in(&dir, &node, A, LAST - 1).await;
    assert!(!is_held(&node, A) && node.indexes(A).is_empty());
}

#[tokio::test(start_paused = true)]
async fn two_fatal_entries_are_both_held_until_the_next_restart() {
    let dir = tempdir().unwrap();
    let mut node = restart(&dir);
    for key in [A, A, B, B] {
        assert!(!is_held(&node, key));
        node = die_in(&dir, &node, key, LAST - 1).await;
    }
    let held = [A, B].map(|key| MarkedEntry { key, index: LAST - 1, last_index: LAST });
    assert_eq!(node.held(), held);
    node = FatalEntries::open(dir.path(), false).unwrap();
    assert_eq!((node.held(), node.indexes(A)), (vec![], vec![]));
    assert!(!node.recovery_marker(A).is_fatal(LAST - 1), "a recovery tries it again too");
    node = die_in(&dir, &node, A, LAST - 1).await;
    assert!(is_held(&node, A) && !is_held(&node, B), "one more death is enough");
    node.marker(B, LAST, LAST).on_replay_ended(LAST);
    assert!(node.marks.lock().suspects.iter().all(|suspect| suspect.entry.key == A));
}

#[tokio::test(start_paused = true)]
async fn a_hold_ends_by_itself_and_doubles_up_to_an_hour() {
    let dir = tempdir().unwrap();
    let mut node = die_in(&dir, &restart(&dir), A, LAST).await;
    let delay = Duration::from_secs(60);
    for minutes in [5, 10, 20, 40, 60, 60] {
        node = die_in(&dir, &node, A, LAST).await;
        advance(Duration::from_secs(60 * minutes)).await;
        assert!(node.check_hold(A, delay));
        advance(delay).await;
        assert!(!node.check_hold(A, delay) && node.held().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn one_entry_is_marked_at_a_time() {
    let dir = tempdir().unwrap();
    let node = restart(&dir);
    let first = node.recovery_marker(A).mark(1).await;
    assert!(node.recovery_marker(B).mark(1).now_or_never().is_none());
    drop(first);
    assert!(node.recovery_marker(B).mark(1).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_file_holds_nothing() {
    let dir = tempdir().unwrap();
    let node = restart(&dir);
    node.recovery_marker(A).on_panic(9);
    assert!(is_held(&node, A));
    let whole = node.marks.lock().encode().to_vec();
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        std::fs::write(dir.path().join(FILE), bytes).unwrap();
        assert!(restart(&dir).indexes(A).is_empty(), "byte {at}");
    }
}
