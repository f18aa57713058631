use super::Observation::{Changes, Listed, Opened, Progress, Resumed, Resync, Saved, Synced};
use super::TagKey::{Count, Id, Odd};
use super::*;

/// Transactions have their count as their id.
fn write(id: i64) -> WatchStep {
    WatchStep::Write { tag: 0, id, count: Some(id) }
}

fn events(id: i64) -> Vec<KeyState> {
    vec![(0, Count, Some(id)), (0, Id, Some(id)), (0, Odd, odd_value(id))]
}

fn got(ids: &[i64]) -> Observation {
    Changes(ids.iter().copied().flat_map(events).collect())
}

fn sees(observations: &[Observation]) -> WatchStep {
    WatchStep::Watch(0, observations.to_vec())
}

/// The verdict on steps that follow each other: `valid`, `unknown`, or the broken promise.
fn verdict_of(steps: impl IntoIterator<Item = WatchStep>) -> String {
    let timed = |(at, step)| {
        let call = 10 * at as i64;
        let is_unknown = matches!(step, WatchStep::Write { count: None, .. });
        Timed { step, call, returned: if is_unknown { i64::MAX } else { call + 1 }, process: 0, at }
    };
    match check(&Vec::from_iter(steps.into_iter().enumerate().map(timed))) {
        Finding::Fine => "valid".to_owned(),
        Finding::GaveUp(_) => "unknown".to_owned(),
        Finding::Wrong(why, _) => why.split(':').next().unwrap().to_owned(),
    }
}

/// Write 1 precedes the watch. Writes 2 to 4 follow it, at the times 20 to 40.
fn verdict(lists: bool, observations: &[Observation]) -> String {
    verdict_of([
        write(1),
        sees(&[Opened { lists }]),
        write(2),
        write(3),
        write(4),
        sees(observations),
    ])
}

#[test]
fn a_correct_stream_is_valid() {
    assert_eq!(verdict(false, &[got(&[2]), Progress(Some(25)), got(&[3, 4])]), "valid");
    assert_eq!(verdict(false, &[got(&[2]), Saved, got(&[3]), Resumed, got(&[3, 4])]), "valid");
    assert_eq!(verdict(false, &[got(&[2]), Resync(vec![0]), got(&[4])]), "valid");
}

#[test]
fn each_broken_promise_is_named() {
    let part = |id, range: std::ops::Range<usize>| Changes(events(id)[range].to_vec());
    for (promise, observations) in [
        ("ordered", vec![got(&[1, 2, 3, 4])]),
        ("ordered", vec![Resync(vec![0]), got(&[4, 3])]),
        ("ordered", vec![Changes(vec![(0, Count, Some(2)), (0, Id, Some(4))])]),
        ("unique", vec![got(&[2, 3]), got(&[3, 4])]),
        ("unique", vec![got(&[2, 3]), Resync(vec![0]), got(&[2, 3, 4])]),
        ("reliable", vec![got(&[3, 4])]),
        ("reliable", vec![got(&[2, 4])]),
        ("reliable", vec![got(&[2]), Resync(vec![1]), got(&[4])]),
        ("atomic", vec![part(2, 0..1), part(2, 1..3)]),
        ("atomic", vec![part(2, 0..2), part(2, 2..3)]),
        ("atomic", vec![got(&[2, 3]), part(4, 0..2)]),
        ("resumable", vec![got(&[2]), Saved, got(&[3]), Resumed, got(&[4])]),
        ("resumable", vec![got(&[2]), Saved, Resumed, got(&[2, 3, 4])]),
        ("bookmarkable", vec![got(&[2]), Progress(Some(35)), got(&[3, 4])]),
        ("bookmarkable", vec![got(&[2]), Progress(None), Saved, Resumed, got(&[4])]),
        ("invented", vec![got(&[2, 3, 4, 5])]),
        ("invented", vec![Observation::Unexpected("evict".to_owned())]),
    ] {
        assert_eq!(verdict(false, &observations), promise, "{observations:?}");
    }
}

#[test]
fn a_resync_excuses_no_later_write() {
    let start = sees(&[Opened { lists: false }, Resync(vec![0])]);
    assert_eq!(verdict_of([start, write(1), write(2), sees(&[got(&[2])])]), "reliable");
}

#[test]
fn a_write_without_a_reply_cannot_be_skipped_once_it_has_a_count() {
    let with = |ids| {
        let unknown = WatchStep::Write { tag: 0, id: 2, count: None };
        verdict_of([
            sees(&[Opened { lists: false }]),
            write(1),
            unknown,
            write(3),
            sees(&[got(ids)]),
        ])
    };
    assert_eq!(with(&[1, 2, 3]), "valid");
    assert_eq!(with(&[1, 3]), "reliable");
}

#[test]
fn a_listing_joins_the_changes_exactly() {
    let listed = |key, value| Listed((0, key, Some(value)));
    let count = |value| Changes(vec![(0, Count, Some(value))]);
    for (expected, mut observations) in [
        ("valid", vec![listed(Count, 1), count(2), listed(Id, 2)]),
        ("unique", vec![listed(Count, 2), count(2), listed(Id, 2)]),
        ("unique", vec![listed(Count, 2), listed(Id, 2), listed(Id, 2)]),
        ("reliable", vec![listed(Count, 1), count(3)]),
        ("reliable", vec![listed(Odd, 1), listed(Count, 2), listed(Id, 2)]),
        ("reliable", vec![listed(Odd, 1), listed(Count, 1), listed(Id, 1)]),
        ("ordered", vec![]),
    ] {
        observations.extend([Synced(vec![0]), got(&[3, 4])]);
        assert_eq!(verdict(true, &observations), expected, "{observations:?}");
    }
}

#[test]
fn resyncs_and_silence_prove_nothing() {
    assert_eq!(verdict(false, &[Resync(vec![0]), Progress(Some(50))]), "unknown");
    assert_eq!(verdict(false, &[got(&[2, 3, 4]), Saved, Resumed, Resync(vec![0])]), "unknown");
    assert_eq!(verdict(false, &[got(&[2, 3])]), "unknown");
    assert_eq!(verdict_of([write(1)]), "unknown");
}
