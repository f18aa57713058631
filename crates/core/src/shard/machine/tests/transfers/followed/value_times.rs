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

/// INV-4.
#[test]
fn a_hidden_field_stays_hidden_when_the_source_delays_its_clock() {
    for (count, is_listed) in [(0, false), (100, false), (100, true)] {
        let (mut source, mut follower) = (SourceShard::of(timed_values(count)), follower());
        source.must("hsetex {t}h px 2000 fields 1 later v");
        source.send(&mut follower).unwrap();
        tick(&mut follower, 6_300);
        let ttls = |machine: &mut Machine| integers(redis(machine, "hpttl {t}h fields 2 f later"));
        assert_eq!(ttls(&mut follower), [-2, 1_200]);
        // As a slot move that takes 400 ms.
        let id = source.machine.find_alive(b"{t}h").unwrap();
        let version = source.machine.keyspace.get(id).version;
        source.machine.change_unused_tree(id, |tree| {
            (tree.with_clock(|clock| clock.carried(5_000, 5_400)), version)
        });
        for (line, expected) in [
            ("hset {t}h a 1", [-2, 1_600]),
            ("hset {t}h b 1", [-2, 1_600]),
            ("hpexpire {t}h 900 fields 1 f", [100, 1_600]),
        ] {
            source.must(line);
            if is_listed {
                source.restart();
            }
            source.send(&mut follower).unwrap();
            restart(&mut follower);
            assert_eq!(ttls(&mut follower), expected, "{line}");
        }
    }
}

/// INV-8. The stream keeps its version, so that does not tell the follower what it lacks.
#[test]
fn the_follower_frees_the_messages_that_its_source_reaps() {
    for is_listed in [false, true] {
        let (mut source, mut follower) = (SourceShard::of(timed_values(100)), follower());
        source.must("xcfgset {t}x idmp-duration 1");
        source.must("xadd {t}x idmp p a * f v");
        source.send(&mut follower).unwrap();
        let messages = |machine: &Machine| {
            let entry = machine.entry(b"{t}x").unwrap();
            entry.collection().unwrap().stream().unwrap().remembered_messages().len()
        };
        assert_eq!(messages(&follower), 1);
        tick(&mut source.machine, 8_000);
        if is_listed {
            source.restart();
        }
        source.send(&mut follower).unwrap();
        assert_eq!([&source.machine, &follower].map(messages), [0, 0]);
        source.must("xadd {t}x * f v");
        source.send(&mut follower).unwrap();
    }
}
