//! An edit costs a follower about what it changes.

use super::*;
use crate::shard::machine::tests::collections::record_maps::objects;
use crate::shard::machine::tests::edited_strings::copied_bytes;
use crate::shard::machine::tests::large_requests::long_strings::fill_long;

/// Runs the lines, syncs the follower without a listing, and returns the bytes that it logs.
fn logged_bytes(source: &mut SourceShard, follower: &mut Machine, lines: &[String]) -> usize {
    lines.iter().for_each(|line| source.must(line));
    let commands = source.steps(follower).concat();
    for command in commands.chunks(1) {
        feed(follower, command).unwrap();
        assert!(follower.copying_slots().is_empty(), "{}", lines[0]);
    }
    assert!(is_copy(follower, &source.machine), "{}", lines[0]);
    commands.iter().map(Command::encoded_bytes).sum()
}

fn numbered(template: &str, count: usize) -> Vec<String> {
    (1..=count).map(|n| template.replace('N', &n.to_string())).collect()
}

#[test]
fn edits_of_a_long_string_are_short() {
    let mut source = SourceShard::with_keys(0);
    let mut set = put("k", &"v".repeat(900_000));
    CacheSettings { compression: Codec::Lz4, ..CacheSettings::default() }.compress(&mut set);
    run(&mut source.machine, set);
    let mut follower = source.synced();
    for template in [
        "expire k N00",
        "getex k ex N00",
        "persist k",
        "setbit k N00000 1",
        "setrange k N0000 text",
        "append k N",
        "bitfield k set u8 0 N incrby u8 7000000 1",
        "setbit newN 400000 1",
        "setbit new1 N00000 1",
    ] {
        let bytes = logged_bytes(&mut source, &mut follower, &numbered(template, 20));
        assert!(bytes < 20 * 300, "{template}: {bytes}");
    }
}

#[test]
fn a_follower_copies_one_chunk_for_an_edit_and_one_of_level_4_keeps_its_strings_flat() {
    let mut source = SourceShard::with_keys(0);
    source.must("setrange k 900000 x");
    let (mut old, mut new) = (follower_at(Level::FOUR, SlotSet::all(), 500), source.synced());
    source.sync(&mut old);
    logged_bytes(&mut source, &mut new, &numbered("setbit k N 1", 1));
    for template in ["setbit k N00000 1", "setrange k N0000 text", "append k N"] {
        let edit = |new: &mut Machine| _ = logged_bytes(&mut source, new, &numbered(template, 1));
        assert!((1..=4_096).contains(&copied_bytes(&mut new, "k", edit)), "{template}");
    }
    assert!(logged_bytes(&mut source, &mut old, &numbered("append k N", 1)) < 2_000);
    assert!(old.entries().all(|entry| !entry.is_edited()));
}

#[test]
fn edits_of_a_small_collection_are_short() {
    let mut source = SourceShard::with_keys(0);
    for template in [
        "hset h field-N N00000000000000000000",
        "sadd s some-longer-member-N",
        "zadd z N some-member-N",
        "rpush l job-N",
    ] {
        numbered(template, 100).iter().for_each(|line| source.must(line));
    }
    let mut follower = source.synced();
    assert!(follower.entries().all(|entry| entry.tree().is_none()));
    for template in [
        "hset h field-N 1 field-99 N",
        "hincrby h field-N 999",
        "hdel h field-N",
        "expire h N00",
        "sadd s N",
        "zincrby z 1000 some-member-N",
        "lpop l",
    ] {
        let bytes = logged_bytes(&mut source, &mut follower, &numbered(template, 20));
        assert!(bytes < 20 * 200, "{template}: {bytes}");
    }
}

#[test]
fn a_script_with_many_edits_of_one_hash_forces_no_copy() {
    let mut source = SourceShard::with_keys(0);
    numbered("hset h a-field-N 1000", 400).iter().for_each(|line| source.must(line));
    let mut follower = source.synced();
    eval(
        &mut source.machine,
        vec![script(1, &numbered("hincrby h a-field-7 1", 1_000).join("; "))],
    );
    assert!(logged_bytes(&mut source, &mut follower, &numbered("hlen h", 1)) < 100_000);
    assert_eq!(redis(&mut follower, "hget h a-field-7"), RespValue::text("2000"));
}

#[test]
fn a_follower_at_level_2_gets_whole_values_and_refuses_a_delta() {
    let mut source = SourceShard::with_keys(1);
    let [mut old, mut new] =
        [Level::TWO, Level::FIVE].map(|level| follower_at(level, SlotSet::all(), 500));
    source.sync(&mut old);
    source.sync(&mut new);
    source.must("setbit {t}0 80000 1");
    assert_eq!(feed(&mut old, &source.steps(&new).concat()), Err(UpdateError::Malformed));
    assert!(logged_bytes(&mut source, &mut old, &numbered("append {t}0 N", 1)) > 20_000);
}

#[test]
fn a_delta_for_another_value_hides_its_slot_until_that_is_listed() {
    let mut source = SourceShard::with_keys(2);
    let mut follower = source.synced();
    let id = follower.find_alive(b"{t}0").unwrap();
    let other = follower.keyspace.clone_with_deadline(id, u64::MAX, 999);
    follower.replace(id, &other.view());
    source.must("append {t}0 x");
    assert_eq!(source.send(&mut follower), Err(UpdateError::Diverged));
    assert!(follower.refuse_key_read(b"{t}1").is_some());
    source.sync(&mut follower);
    assert_eq!(follower.refuse_key_read(b"{t}1"), None);
}

#[test]
fn the_cold_base_of_a_delta_is_pinned_before_apply() {
    let (mut source, mut follower) = (SourceShard::with_keys(0), follower());
    follower.set_tier(Arc::default());
    source.must("setrange k 9000 x");
    for (line, pinned) in [("expire k 100", 0), ("append k y", 1)] {
        source.sync(&mut follower);
        spill_new_values(&mut follower);
        source.must(line);
        let writes = source.steps(&follower).concat().into_iter().map(write).collect();
        assert_eq!(follower.pin_values(&at(0, writes)).len(), pinned, "{line}");
    }
    source.sync(&mut follower);
}

#[test]
fn a_paged_string_is_copied_once_and_then_patched() {
    let mut source = SourceShard::with_keys(0);
    source.must("setbit k 10000000 1");
    let mut follower = source.synced();
    for template in ["expire k N00", "setbit k N00000 1", "setrange k N0000 text", "append k N"] {
        let bytes = logged_bytes(&mut source, &mut follower, &numbered(template, 20));
        assert!(bytes < 20 * 300, "{template}: {bytes}");
    }
    for line in ["setbit k 20000000 1", "rename k other", "set other short"] {
        logged_bytes(&mut source, &mut follower, &[line.to_owned()]);
    }
    fill_long(&mut source.machine, "k");
    source.send(&mut follower).unwrap();
    assert_eq!(follower.entry(b"k").unwrap().refill(), None, "it is in the source's log time");
    assert!(logged_bytes(&mut source, &mut follower, &numbered("append k N", 1)) < 1_000);
}

#[test]
fn record_maps_are_copied_once_and_then_patched() {
    let mut source = SourceShard::of(record_maps());
    let mut follower = source.synced();
    for line in RECORD_EDITS {
        let bytes = logged_bytes(&mut source, &mut follower, &[line.to_owned()]);
        assert!(bytes < 8_000, "{line}: {bytes}");
        restart(&mut follower);
    }
    let grow = format!("json.arrappend {{t}}j0 $ {}", objects(200));
    for line in [&grow, "json.set {t}j1 $ 1", "json.del {t}j0", "rename {t}b1 {t}j1"] {
        logged_bytes(&mut source, &mut follower, &[line.to_owned()]);
    }
    assert_eq!(redis(&mut follower, "bf.exists {t}j1 new"), RespValue::Bool(true));
}

#[test]
fn edits_in_record_maps_of_ten_megabytes_cost_little() {
    let mut machine = record_maps();
    let append = format!("json.arrappend {{t}}j1 $ {}", objects(1_000));
    (0..100).for_each(|_| must(&mut machine, &append));
    assert!(machine.bytes() > 10_000_000);
    let mut source = SourceShard::of(machine);
    let mut follower = source.synced();
    for line in [
        "json.set {t}j1 $[1050][500].new [1]",
        "json.numincrby {t}j1 $[1099][999].n 1",
        r#"json.strappend {t}j1 $[1000][0].text "x""#,
        "json.arrinsert {t}j1 $ 0 null",
        "json.arrpop {t}j1 $[1070] 0",
        r#"json.merge {t}j1 $[1020][20] {"n":null}"#,
    ] {
        let bytes = logged_bytes(&mut source, &mut follower, &[line.to_owned()]);
        let work = source.machine.budget.entry_work;
        assert!(bytes < 12_000 && (1..64_000).contains(&work), "{line}: {bytes}, {work}");
    }
}

#[test]
fn a_follower_at_level_3_refuses_record_maps() {
    let mut source = SourceShard::with_keys(0);
    let (mut old, new) = (follower_at(Level::THREE, SlotSet::all(), 500), source.synced());
    source.sync(&mut old);
    source.must("json.set k $ 1");
    let commands = source.steps(&new).concat();
    assert_eq!((feed(&mut old, &commands), old.keys()), (Err(UpdateError::Malformed), 0));
}
