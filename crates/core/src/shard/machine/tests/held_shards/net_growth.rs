//! Requests that free room in one shard and fill it in another.

use super::*;

const QUOTA: u64 = 1 << 20;

/// The shard of `b` is full. That of `a` has a list `a`, a set `{a}set` and a string `{a}text` of 100 kB each.
fn beside_a_full_shard(policy: EvictionPolicy, entries_max: u64) -> ThreeShards {
    let mut three = ThreeShards { quota: QUOTA, ..ThreeShards::with_clocks([0; 3]) };
    for machine in &mut three.machines {
        let settings = SetEviction { policy, entries_max, ..machine.eviction() };
        machine.order.configure(settings);
        machine.bytes_max = QUOTA;
    }
    let value = "v".repeat(1_000);
    let full = &mut three.machines[0];
    while full.bytes() + 2_000 < QUOTA && (entries_max == 0 || full.keys() < entries_max) {
        let line = format!("set {{b}}{} {value}", full.keys());
        redis(full, &line);
    }
    for start in ["rpush a", "sadd {a}set", "set {a}text"] {
        redis(&mut three.machines[2], &format!("{start} {}", large()));
    }
    three
}

fn large() -> String {
    "w".repeat(100_000)
}

/// Whether the request is served without an eviction.
fn fits(three: &mut ThreeShards, write: Write) -> bool {
    let request = CrossRequest { write, growth: 1, may_predate_loss: false };
    let run = CrossBatch { requests: vec![request], closed_us: 0 }.run(None, three, &mut Commands);
    assert!(three.commit(&run), "{run:?}");
    !matches!(reply_of(&run.outcomes[0]), Reply::Refused(_))
        && three.machines.iter().all(|machine| machine.removed().0 == 0)
}

#[test]
fn a_move_into_a_full_shard_evicts_and_refuses_nothing() {
    let moves = [
        "rename a b".to_owned(),
        "rename {a}text b; rename b {b}again".to_owned(),
        "lmove a b left right".to_owned(),
        format!("smove {{a}}set b {}", large()),
        "copy a b db 1; del a".to_owned(),
        format!("set b {}; del {{a}}text", large()),
    ];
    for policy in [
        EvictionPolicy::Lru,
        EvictionPolicy::NoEviction,
        EvictionPolicy::VolatileLru,
        EvictionPolicy::VolatileCacheLru,
    ] {
        for (lines, entries_max) in moves.iter().flat_map(|lines| [(lines, 0), (lines, 20)]) {
            for write in [write_of(lines), script(1, lines)] {
                let mut three = beside_a_full_shard(policy, entries_max);
                assert!(fits(&mut three, write), "{policy:?}, {entries_max} keys: {lines:.30}");
            }
        }
    }
}

#[test]
fn a_transaction_of_one_shard_evicts_only_for_its_net_growth() {
    let cases = [
        (Level::FOUR, "del {a}text", false),
        (Level::FOUR, "set {a}text short", false),
        (Level::FOUR, "del {a}absent", true),
        (Level::THREE, "del {a}text", true),
    ];
    for (level, last, evicts) in cases {
        let machine = &mut beside_a_full_shard(EvictionPolicy::Lru, 0).machines[2];
        machine.level = level;
        machine.bytes_max = machine.bytes() + 10_000;
        let writes = vec![write_of(&format!("set {{a}}new {}; {last}", large()))];
        machine.apply(&Batch { writes, ..Batch::default() }, &mut Vec::new());
        assert!(machine.entry(b"{a}new").is_some() && machine.bytes() <= machine.bytes_max);
        assert_eq!(machine.removed().0 > 0, evicts, "{level}: {last}");
    }
}

#[test]
fn a_transaction_does_not_evict_the_key_that_it_has_stored() {
    for store in ["set b", "rpush b"] {
        let machine = &mut beside_a_full_shard(EvictionPolicy::Ttl, 0).machines[0];
        let writes = vec![write_of(&format!("{store} {}; expire b 10", large()))];
        machine.apply(&Batch { writes, ..Batch::default() }, &mut Vec::new());
        assert!(machine.entry(b"b").is_some() && machine.bytes() <= QUOTA, "{store}");
    }
}

#[test]
fn net_growth_gets_no_credit() {
    for policy in [EvictionPolicy::Lru, EvictionPolicy::NoEviction] {
        for lines in ["copy a b", "copy a {b}x; rename a b"] {
            assert!(!fits(&mut beside_a_full_shard(policy, 0), write_of(lines)), "{lines}");
        }
    }
}

/// INV-8: no quota moves here, and the source is full before each move.
#[test]
fn moves_from_a_refilled_shard_end() {
    let mut three = beside_a_full_shard(EvictionPolicy::NoEviction, 20);
    (0..17).for_each(|n| _ = redis(&mut three.machines[2], &format!("set {{a}}{n} v")));
    let moved = (0..100).take_while(|n| {
        redis(&mut three.machines[2], "set {a}0 v");
        fits(&mut three, write_of(&format!("rename {{a}}0 {{b}}moved{n}")))
    });
    assert_eq!(moved.count(), 3);
}

fn fill(machine: &mut Machine, tag: &str) {
    while machine.bytes() + 2_000 < QUOTA {
        let line = format!("set {{{tag}}}{} {}", machine.keys(), "v".repeat(1_000));
        redis(machine, &line);
    }
}

/// Moves a third of a quota to each tag, and refills the source before each move. Returns how many moves fit.
fn moves_with_refills(three: &mut ThreeShards, tags: [&str; 2]) -> usize {
    let moved = tags.iter().zip(0..).take_while(|(tag, n)| {
        let source = &mut three.machines[2];
        redis(source, &format!("set {{a}}third {}", "w".repeat(QUOTA as usize / 3)));
        fill(source, "a");
        fits(three, write_of(&format!("rename {{a}}third {{{tag}}}moved{n}")))
    });
    moved.count()
}

/// INV-8: a target that is above its part takes no second value.
#[test]
fn a_full_shard_takes_one_large_value_from_a_refilled_one() {
    let mut three = beside_a_full_shard(EvictionPolicy::NoEviction, 0);
    assert_eq!(moves_with_refills(&mut three, ["b", "b"]), 1);
}

/// INV-8: the excess does not grow with the number of shards.
#[test]
fn a_full_node_takes_one_large_value_from_a_refilled_shard() {
    let mut three = beside_a_full_shard(EvictionPolicy::NoEviction, 0);
    fill(&mut three.machines[1], "c");
    assert_eq!(moves_with_refills(&mut three, ["b", "c"]), 1);
    assert!(fits(&mut three, write_of("rename {a}10 {c}x; rename {a}11 {c}y; rename {a}12 {c}z")));
    assert!(three.machines[1].bytes() > QUOTA, "small values still move");
}

#[test]
fn a_batch_reserves_the_protected_bytes_that_it_adds() {
    let mut three = beside_a_full_shard(EvictionPolicy::VolatileLru, 0);
    three.exec("pexpire {a}text 9000");
    let run = three.run(vec![write_of(&format!("del {{a}}text; set {{a}}lasts {}", large()))]);
    assert!(run.shards[&SHARDS[2]].body.growth_bytes >= 100_000);
}
