//! `TIME`, random picks and deadlines among shards whose clocks differ.

use super::*;
use crate::shard::machine::tests::call_rows::restored;
use crate::shard::machine::tests::transfers::integers;

/// The microseconds of each `TIME` among these replies.
fn times_us(replies: &[RespValue]) -> Vec<u64> {
    let time_us = |reply: &RespValue| {
        let RespValue::Array(parts) = reply else { return None };
        let [RespValue::Bulk(seconds), RespValue::Bulk(micros)] = &parts[..] else { return None };
        let number = |text: &Bytes| std::str::from_utf8(text).unwrap().parse::<u64>().unwrap();
        Some(number(seconds) * 1_000_000 + number(micros))
    };
    replies.iter().filter_map(time_us).collect()
}

fn times_of(reply: Reply) -> Vec<u64> {
    let [RespValue::Array(replies)] = &rendered(Vec::new(), reply)[..] else { panic!("a script") };
    times_us(replies)
}

fn unnamed(text: &str) -> Write {
    script(0, text).command.into()
}

/// The times of an entry of three scripts at one shard.
fn entry_times(machine: &mut Machine) -> Vec<u64> {
    let replies = eval(machine, vec![unnamed("time"); 3]);
    replies.into_iter().flat_map(times_of).collect()
}

#[test]
fn each_script_sees_a_later_time_even_at_a_restored_replica() {
    let mut machine = machine_with(SlotSet::all());
    let mut times = entry_times(&mut machine);
    times.extend(entry_times(&mut machine));
    times.extend(entry_times(&mut restored(&mut machine)));
    assert_eq!(times, Vec::from_iter((0..9).map(|us| 1_700_000_000_000_000 + us)));
    let within = times_of(eval(&mut machine, vec![unnamed("time; incr a; time")]).remove(0));
    assert_eq!(within, [1_700_000_000_000_006; 2], "it stands still within a script");
}

/// The scripts declare `a`, and reach the shard of `b` after they have read the time.
#[test]
fn a_script_over_shards_sees_a_later_time_than_the_scripts_of_each() {
    for ahead_ms in [[40, 0, 0], [0, 0, 40], [0; 3]] {
        let mut three = ThreeShards::with_clocks(ahead_ms);
        let mut times = Vec::new();
        for _ in 0..3 {
            let mut of_b = unnamed("time");
            let Command::Script(own) = &mut of_b.command else { panic!("a script") };
            own.keys = vec!["b".into()];
            times.extend(times_of(eval(&mut three.machines[0], vec![of_b]).remove(0)));
            let run = three.run(vec![unnamed("time; incr a; incr b"); 2]);
            times.extend(run.outcomes.iter().map(reply_of).flat_map(times_of));
        }
        assert!(times.len() == 9 && times.is_sorted_by(|a, b| a < b), "{ahead_ms:?}: {times:?}");
        assert_eq!(three.exec("incr a; incr b"), numbers([7, 7]), "a repeated run counts once");
    }
}

#[test]
fn shards_in_the_same_state_pick_different_members() {
    let members = Vec::from_iter((0..100).map(|n| n.to_string())).join(" ");
    let popped = ["a", "b"].map(|key| {
        let mut machine = machine_with(SlotSet::all());
        redis(&mut machine, &format!("sadd {key} {members}"));
        redis(&mut machine, &format!("spop {key} 10"))
    });
    assert_ne!(popped[0], popped[1]);
}

#[test]
fn a_renamed_key_and_its_fields_keep_their_deadlines() {
    let mut three = ThreeShards { held_us: 18_000, ..ThreeShards::with_clocks([0, 7, -30]) };
    three.exec("hset a f v; pexpire a 90000; hpexpire a 50000 fields 1 f");
    let deadlines = |key| format!("pexpiretime {key}; hpexpiretime {key} fields 1 f");
    let first = three.exec(&deadlines("a"));
    for pair in ["a", "b", "c", "a", "c", "b", "a"].windows(2) {
        three.now_ms += 100;
        three.exec(&format!("rename {} {}", pair[0], pair[1]));
        assert_eq!(three.exec(&deadlines(pair[1])), first, "{pair:?}");
    }
}

#[test]
fn a_key_does_not_expire_early_at_a_shard_whose_time_is_far_ahead() {
    let mut three = ThreeShards::with_clocks([300, 0, 0]);
    assert_eq!(three.exec("set a v px 1000; rename a b; pttl b")[2..], numbers([1_000]));
}

#[test]
fn a_live_key_arrives_at_a_shard_whose_time_is_past_its_deadline() {
    for write in ["set a v px 5", "hset a f v; hpexpire a 5 fields 1 f"] {
        let mut three = ThreeShards::with_clocks([40, 0, 0]);
        let replies = three.exec(&format!("{write}; rename a b; exists a; exists b"));
        assert_eq!(replies[replies.len() - 2..], numbers([0, 1]), "{write}");
    }
}

/// INV-4: the wall times disagree and the stamps may be 20 ms apart, so a value's clock waits that long at each new shard.
#[test]
fn field_deadlines_and_idle_times_survive_a_change_of_shard() {
    for (from, to) in [("b", "c"), ("c", "b"), ("a", "b"), ("b", "a")] {
        let mut three = ThreeShards { held_us: 20_000, ..ThreeShards::new() };
        let mut exec_at = |now_ms, lines: &str| {
            three.now_ms = now_ms;
            let lines =
                lines.replace("OLD", &format!("{{{from}}}")).replace("NEW", &format!("{{{to}}}"));
            integers(RespValue::Array(three.exec(&lines)))
        };
        exec_at(
            0,
            "hset OLDh gone v f v; hpexpire OLDh 300 fields 1 gone; hpexpire OLDh 1000 fields 1 f",
        );
        exec_at(0, "xadd OLDx 1 f v; xgroup create OLDx g 0; xreadgroup group g c streams OLDx >");
        let times = "hpttl NEWh fields 2 gone f; xpending NEWx g - + 1";
        assert_eq!(
            exec_at(300, &format!("rename OLDh NEWh; copy OLDx NEWx; {times}")),
            [1, -2, 720, 300, 1]
        );
        assert_eq!(exec_at(350, times), [-2, 670, 330, 1], "from {from} to {to}");
    }
}
