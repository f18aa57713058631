//! Requests over three machines, compared with the same requests on one (INV-9).

use super::*;
use crate::collection::{StreamId, StreamRef};
use crate::redis::row::KeyPositions;

/// `L`, `S`, `Z`, `X` and `T` stand for keys that mostly hold one type, `K` for any key, `V` for a value, `N` for a number.
const SAMPLES: &str = "set T V; set T V px 25; append T 7; incr T; pexpire K 35; pttl K; del K K; exists K K; mget T T; \
    mset T V T V; msetnx T V T V; rename K K; renamenx K K; copy K K; copy K K replace; copy K K db 1; dbsize; \
    sort L alpha store K; sort Z by {a}* get # get {c}*->x desc store L; sort_ro S alpha limit N 2; \
    pfadd K V; pfcount K K; pfmerge K K K; lcs T T idx; geoadd Z N N V; georadius Z N N 900 km store K; \
    georadiusbymember Z x 900 km storedist Z; geosearchstore Z Z frommember x byradius 900 km; \
    bitop xor T T T; bitop not T T; rpush L V V V; lmove L L left right; lmove L L right up; blmove L L right right 0; \
    rpoplpush L L; brpoplpush L L 0; brpoplpush L L -1; blpop L L 0; brpop L L L 0; lmpop 2 L L left count N; \
    blmpop 0 2 L L right; sadd S V V N; smove S S V; sinter S S; sunion S S S; sdiff S S; sintercard 2 S S; \
    sinterstore S S S; sunionstore K S S; sdiffstore S S S; zadd Z N V N V; zmpop 2 Z Z min count N; bzmpop 0 2 Z Z max; \
    bzpopmin Z Z 0; bzpopmax Z Z 0; zunion 2 Z S withscores; zinter 2 Z Z; zdiff 2 Z Z; zintercard 2 Z Z; \
    zunionstore Z 2 Z Z weights N N; zinterstore Z 2 Z S; zdiffstore K 2 Z Z; zrangestore Z Z 0 N; xadd X N f V; \
    xread count 2 streams X X N 0; xread streams X X $ x; hset K V V; xgroup create X g 0; \
    xreadgroup group g c streams X X > >; xreadgroup group g d streams X X 0 >; xack X g N";
/// They need level 4. `a`, `b` and `c` belong to three shards. Every failing write has an earlier key that it could change.
const JSON_SAMPLES: &str = "json.mset a $ {} b $.x 1; json.mset a $ {} b $ [0] a $.x 1; set c 1; json.mset a $.x 2 c $ 1; \
    json.mset a $.x 3 b $[1] 1; json.mset a $.x 4 b $ x; json.mset a $.x 5 b $; json.mget a b $[; json.mget b a c a $.x; \
    json.mset b $[0] 6 a $.y 7";
const FAMILIES: [&str; 5] = ["L", "S", "Z", "X", "T"];
pub(super) const TAGS: [&str; 4] = ["a", "b", "c", "d"];

pub(super) fn any_line() -> impl Strategy<Value = String> {
    (select(Vec::from_iter(SAMPLES.split("; "))), any::<[u16; 10]>()).prop_map(|(sample, draws)| {
        let fill = |(word, draw): (&str, usize)| match word {
            "N" => (draw % 9).to_string(),
            "V" => ["x", "y", "7", "LONG"][draw % 4].to_owned(),
            _ if word != "K" && !FAMILIES.contains(&word) => word.to_owned(),
            _ if word == "K" || draw % 11 == 1 => {
                format!("{{{}}}{}", TAGS[draw % 4], FAMILIES[draw % 5])
            }
            _ => format!("{{{}}}{word}", TAGS[draw % 4]),
        };
        Vec::from_iter(sample.split(' ').zip(draws.map(usize::from)).map(fill)).join(" ")
    })
}

/// Commands, and whether a script calls them.
fn any_request() -> impl Strategy<Value = (String, bool)> {
    (prop::collection::vec(any_line(), 1..4).prop_map(|lines| lines.join("; ")), any::<bool>())
}

fn request_of((lines, is_script): &(String, bool)) -> (Write, Vec<PendingReply>) {
    // It makes a tree of any collection.
    let lines = lines.replace("LONG", &"w".repeat(8_200));
    if *is_script { (script(0, &lines).command.into(), Vec::new()) } else { multi(&lines, None) }
}

/// A stream without the times of its groups, which each shard takes from its own clock.
fn untimed(stream: StreamRef<'_>) -> String {
    let groups = stream.groups().map(|group| {
        let pending =
            group.pending(StreamId::ALL).map(|one| (one.id, one.consumer, one.deliveries));
        (group.position, group.consumers().len(), Vec::from_iter(pending))
    });
    format!("{:?}", (stream.meta(), Vec::from_iter(stream.iter()), Vec::from_iter(groups)))
}

/// The value or its hash, and the time to live.
fn state_of(machine: &Machine, key: &[u8], now_ms: u64) -> Option<(String, Option<u64>)> {
    let entry = machine.entry(key).filter(|entry| entry.is_alive(now_ms))?;
    let stream = entry.tree().and_then(|tree| tree.view().stream());
    // An edited string has another hash, and is flat again in another shard.
    let value = match entry.is_string() {
        true => format!(
            "{:?} {} {}",
            entry.kind,
            entry.is_kept(),
            xxhash_rust::xxh3::xxh3_64(&entry.value())
        ),
        false => stream.map_or_else(|| entry.data_hash().to_string(), untimed),
    };
    Some((value, (entry.deadline_ms != u64::MAX).then(|| entry.deadline_ms - now_ms)))
}

/// As a leader does, it repeats a request that needs a long entry.
fn reply_on_one(one: &mut Machine, write: &Write) -> Reply {
    let run = |one: &mut Machine| match write.command.has_script() {
        true => eval(one, vec![write.clone()]).remove(0),
        false => apply(one, &at(0, vec![write.clone()])).remove(0),
    };
    match run(one) {
        Reply::Refused(Refusal::NeedsLong) => one.as_long(run),
        reply => reply,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn three_shards_behave_as_one(
        level in level_from(Level::FLOOR),
        batches in prop::collection::vec(prop::collection::vec(any_request(), 1..4), 1..30),
    ) {
        let mut three = ThreeShards::at(level);
        let mut one = Machine { level, ..machine_with(SlotSet::all()) };
        let filled = |tag| "set {?}T ?; rpush {?}L ? x y; sadd {?}S ? x; zadd {?}Z 1 ? 2 x; xadd {?}X 1 f ?; \
            xgroup create {?}X g 0".replace('?', tag);
        for requests in [TAGS.map(|tag| (filled(tag), false)).to_vec()].into_iter().chain(batches) {
            three.now_ms += 10;
            apply(&mut one, &at(three.now_ms, Vec::new()));
            let run = three.run(requests.iter().map(|request| request_of(request).0).collect());
            // A batch may be full.
            let has_run = |of: &CrossOutcome| !matches!(of, CrossOutcome::Postponed(Postponed::NextEntry | Postponed::KnownId));
            for (request, outcome) in requests.iter().zip(&run.outcomes).take_while(|(_, of)| has_run(of)) {
                let (write, pending) = request_of(request);
                let found = rendered(request_of(request).1, reply_of(outcome));
                prop_assert_eq!(found, rendered(pending, reply_on_one(&mut one, &write)), "{:?}", request);
            }
            for name in TAGS.iter().flat_map(|tag| FAMILIES.map(|family| format!("{{{tag}}}{family}"))) {
                for key in Database::all().take(2).map(|database| database.stored_key(name.clone().into())) {
                    let shard = shard_of(slot_of(&key));
                    let found = state_of(&three.machines[shard], &key, three.stamp_ms(shard));
                    prop_assert_eq!(found, state_of(&one, &key, three.now_ms), "{:?} after {:?}", &key, &requests);
                }
            }
        }
    }
}

/// INV-9.
#[test]
fn json_commands_on_three_shards_behave_as_on_one() {
    let mut three = ThreeShards::with_clocks([0; 3]);
    let mut one = machine_with(SlotSet::all());
    for line in JSON_SAMPLES.split("; ") {
        let request = || multi(&format!("{line}; json.mget a b c ."), None);
        let found = reply_of(&three.run(vec![request().0]).outcomes[0]);
        let expected = apply(&mut one, &at(0, vec![request().0])).remove(0);
        assert_eq!(rendered(request().1, found), rendered(request().1, expected), "{line}");
    }
    let stored = redis(&mut three.machines[2], "json.get a");
    assert_eq!(stored, RespValue::text(r#"{"x":1,"y":7}"#));
}

#[test]
fn every_call_with_several_keys_has_a_sample() {
    assert_eq!([b"b", b"c", b"a"].map(|key| shard_of(slot_of(key))), [0, 1, 2]);
    for row in command_table::commands().iter().filter(|row| row.as_call().is_some()) {
        let has_one_key = matches!(row.key_positions, KeyPositions::Range { first, last, .. } if first as i32 == last);
        let has_sample = SAMPLES
            .split("; ")
            .chain(JSON_SAMPLES.split("; "))
            .any(|sample| sample.split(' ').next() == Some(row.name));
        assert!(has_one_key || has_sample, "{}", row.name);
    }
}
