//! Field deadlines and idle times at a follower, whose log time is not the source's.

use super::*;

#[test]
fn times_follow_the_wall_clock_through_listings_patches_and_moves() {
    for count in [0, 100] {
        let (mut source, mut follower) = (SourceShard::of(timed_values(count)), follower());
        tick(&mut follower, 5_500);
        source.send(&mut follower).unwrap();
        assert_aged(&mut follower, 0);
        // A new deadline of the key gives an empty patch.
        for line in
            ["hset {t}h a b", "xadd {t}x * f v", "expire {t}h 99", "expire {t}x 99", "persist {t}x"]
        {
            source.must(line);
            source.send(&mut follower).unwrap();
            assert_aged(&mut follower, 0);
        }
        assert_aged(&mut moved(&mut follower), 600);
    }
}

#[test]
fn a_listing_waits_until_both_clusters_know_the_wall_time() {
    for (count, at_source) in [(0, true), (100, true), (0, false)] {
        let (mut source, mut follower) = (SourceShard::of(timed_values(count)), follower());
        let unknown = ClockUpdate { wall_offset_unknown: true, ..ClockUpdate::default() };
        say(if at_source { &mut source.machine } else { &mut follower }, unknown);
        assert_eq!(source.send(&mut follower), Err(UpdateError::NoWallTime));
    }
}

#[test]
fn a_follower_at_level_two_names_its_level() {
    let source = SourceShard::of(timed_values(0));
    let point = follower_at(Level::TWO, SlotSet::all(), 0).follow_point().unwrap();
    let filter = Filter { detail: Detail::Replication, ..Filter::default() };
    let options = ReaderOptions { filter, list: true, halt_on_loss: true, bytes_max: 4096 };
    let mut reader = Reader::resume(SOURCE_ID, point.slots.clone(), &point.cursor, options);
    let error = (0..10).find_map(|_| {
        let shard = reader.shards(&source).pop()?;
        let request = reader.request(shard, &source)?;
        let step = reader.absorb(&request, source.machine.read_feed(&request));
        UpdatePacker::new(&point).step(step.events, &reader.cursor(), 0).err()
    });
    assert_eq!(error, Some(UpdateError::LevelTooLow));
}
