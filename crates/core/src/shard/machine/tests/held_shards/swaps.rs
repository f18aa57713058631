//! `SWAPDB` over three machines, compared with one machine whose client renumbers its databases.

use super::*;
use crate::shard::machine::tests::call_rows::restored;
use crate::shard::snapshot::restore::MachineRestorer;
use crate::testing::tiny;

impl ThreeShards {
    /// Runs a script up to its first swap, and returns its replies.
    fn begin(&mut self, lines: &str) -> RespValue {
        let run = batch_of(vec![script(0, lines).command.into()]).run(None, self, &mut Commands);
        self.commit(&run);
        rendered(Vec::new(), reply_of(&run.outcomes[0])).remove(0)
    }

    /// Logs a `Finish`. Returns whether another is needed.
    fn step(&mut self, shard: ShardId) -> bool {
        let (batch, decision) =
            (CommitId { seed: 1, counter: self.batches }, CommitDecision::Commit { witness: None });
        self.log(shard, CommitRecord::Finish { batch, decision })
            == Reply::Vote(Box::new(CommitVote::Committing))
    }

    fn complete(&mut self, lines: &str) -> RespValue {
        let replies = self.begin(lines);
        for shard in SHARDS {
            while self.step(shard) {}
        }
        replies
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_swap_renumbers_databases(
        level in level_from(Level::FLOOR),
        scripts in prop::collection::vec(prop::collection::vec((0..3usize, 0..9usize, any_line()), 1..6), 1..30),
    ) {
        let _tiny = tiny::enable();
        let mut three = ThreeShards::at(level);
        let mut one = Machine { level, ..machine_with(SlotSet::all()) };
        let mut numbers = [0, 1, 2];
        for steps in scripts {
            three.now_ms += 10;
            apply(&mut one, &at(three.now_ms, Vec::new()));
            let (mut swapping, mut renumbered) = (Vec::new(), Vec::new());
            for (database, other, line) in steps {
                let line = line.replace(" db 1", "").replace("LONG", &"w".repeat(8_200));
                if other < 3 {
                    numbers.swap(database, other);
                    swapping.push(format!("swapdb {database} {other}"));
                    renumbered.push("select 0".to_owned());
                }
                let lines = format!("{line}; dbsize; keys *; append {{{}}}T x", TAGS[other % 4]);
                swapping.push(format!("select {database}; {lines}"));
                renumbered.push(format!("select {}; {lines}", numbers[database]));
            }
            let expected = eval(&mut one, vec![script(0, &renumbered.join("; ")).command.into()]).remove(0);
            prop_assert_eq!(vec![three.complete(&swapping.join("; "))], rendered(Vec::new(), expected), "{:?}", swapping);
        }
    }
}

#[test]
fn every_step_of_a_swap_is_bounded_locked_and_equal_after_a_snapshot() {
    let (_tiny, mut three) = (tiny::enable(), ThreeShards::new());
    let sets = |range: std::ops::Range<u32>| {
        String::from_iter(range.map(|n| format!("set {{b}}{n} {n} ex 99; ")))
    };
    three.complete(&format!("{}select 1; {}ping", sets(0..20), sets(10..40)));
    let (version, digest) = (three.machines[0].version, three.machines[0].digest());
    three.machines[0].snapshot_begin();
    three.begin("swapdb 0 1; incr {b}39; select 1; flushdb");
    three.step(SHARDS[0]);
    let mut earlier = MachineRestorer::new();
    while let Some(chunk) = three.machines[0].snapshot_chunk(256) {
        earlier.push(chunk).unwrap();
    }
    assert_eq!(earlier.finish().unwrap().digest(), digest);
    let (mut replica, mut steps) =
        (ThreeShards { batches: three.batches, ..ThreeShards::new() }, 0);
    while three.machines[0].committing().is_some() {
        assert!(three.machines[0].is_locked(slot_of(b"b")), "INV-9");
        replica.machines[0] = restored(&mut three.machines[0]);
        assert_eq!(three.step(SHARDS[0]), replica.step(SHARDS[0]));
        assert_eq!(three.machines[0].digest(), replica.machines[0].digest(), "INV-3");
        steps += 1;
    }
    let shard = &mut three.machines[0];
    assert!(steps >= 20 && shard.keyspace.entries().all(|(_, entry)| entry.version > version));
    assert_eq!((shard.keyspace.len(), redis(shard, "get {b}39")), (30, RespValue::text("40")));
}

#[test]
fn from_level_5_on_a_swap_passes_over_no_third_database() {
    let steps_at = |level| {
        let (_tiny, mut three) = (tiny::enable(), ThreeShards::at(Level::FLOOR));
        let sets = String::from_iter((0..40).map(|n| format!("set {{b}}{n} v; ")));
        three.complete(&format!("{sets}select 1; set b v"));
        let run =
            batch_of(vec![script(0, "swapdb 1 2").command.into()]).run(None, &three, &mut Commands);
        three.machines.iter_mut().for_each(|machine| machine.level = level);
        three.commit(&run);
        (0..).take_while(|_| three.step(SHARDS[0])).count()
    };
    assert_eq!([Level::FOUR, Level::FIVE].map(steps_at), [20, 0]);
}

#[test]
fn a_lock_and_the_key_of_its_name_stay_in_their_databases() {
    let mut three = ThreeShards::new();
    let lock = Lock { key: "b".into(), owner: "me".into(), ttl_ms: 1_000, locks_max: 9 };
    apply(&mut three.machines[0], &at(0, vec![Command::Lock(lock).into()]));
    let token = three.machines[0].entry(b"b").unwrap().version;
    three.complete("select 1; mset b 1 c 2");
    let reads = "dbsize; get c; select 1; dbsize; get b; get c";
    let on_overlays = three.complete(&format!("swapdb 0 1; {reads}"));
    assert_eq!(on_overlays, three.complete(&format!("select 0; {reads}")));
    assert_eq!(three.exec("incr c"), numbers([3]));
    assert!(
        three.machines[0].entry(b"b").is_some_and(|held| held.is_lock() && held.version == token)
    );
}

#[test]
fn a_sort_sees_expiry_writes_swaps_and_flushes() {
    let mut three = ThreeShards::new();
    three.complete("rpush l 1 2 3; mset w1 a w2 b; set w3 c px 5; hset h1 f d; hset h2 f e g 1; hpexpire h2 5 fields 1 f");
    three.now_ms += 10;
    for (lines, expected) in [
        ("ping", "a d b - - -"),
        ("set w2 x; swapdb 0 1; select 1", "a d x - - -"),
        ("select 1; flushdb; rpush l 1 2 3; set w3 y", "- - - - y -"),
    ] {
        let RespValue::Array(replies) =
            three.complete(&format!("{lines}; sort l get w* get h*->f"))
        else {
            panic!("{lines}")
        };
        let values = expected
            .split(' ')
            .map(|text| if text == "-" { RespValue::Null } else { RespValue::text(text) });
        assert_eq!(
            replies.last().cloned().map(RespValue::expanded),
            Some(RespValue::Array(values.collect())),
            "{lines}"
        );
    }
}
