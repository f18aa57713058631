//! A follower that lists slots again serves each of them whole or not at all, and needs no room for two copies.

use super::*;
use crate::shard::follower::incomplete_slots;

/// The keys and versions of each slot.
fn slot_states(machine: &Machine) -> BTreeMap<Slot, BTreeMap<Vec<u8>, u64>> {
    let mut states = BTreeMap::<_, BTreeMap<_, _>>::new();
    for entry in machine.entries() {
        states.entry(slot_of(entry.key())).or_default().insert(entry.key().to_vec(), entry.version);
    }
    states
}

#[test]
fn a_follower_of_its_sources_size_replaces_all_keys_and_serves_no_mixed_slot() {
    // `b` has a lower slot than `a`.
    for (before, after) in [
        ("{a}oN", "{a}nN"),
        ("{a}oN", "{b}nN"),
        ("{b}oN", "{a}nN"),
        ("{N}o", "{N}n"),
        ("oN", "{b}nN"),
        ("{a}N", "{a}N"),
    ] {
        let mut source = SourceShard::with_keys(0);
        let fill = |source: &mut SourceShard, keys: &str| {
            run(&mut source.machine, Command::Flush(Flush::all()));
            (100..400).for_each(|n| {
                source.must(&format!("set {} {n:0200}", keys.replace('N', &n.to_string())))
            });
            source.restart();
            slot_states(&source.machine)
        };
        let old = fill(&mut source, before);
        let mut follower = source.synced();
        let new = fill(&mut source, after);
        let bytes_max = follower.bytes().max(source.machine.bytes()) * 21 / 20;
        run(&mut follower, Command::SetLimit(SetLimit { bytes_max }));
        for step in source.steps(&follower) {
            assert_eq!(feed(&mut follower, &step), Ok(()), "{before} to {after}");
            restart(&mut follower);
            assert!(follower.bytes() <= bytes_max);
            assert!(
                before != "{N}o" || follower.copy.incomplete.is_empty(),
                "small slots change at once"
            );
            let held = slot_states(&follower);
            for slot in old.keys().chain(new.keys()).filter(|slot| follower.serves_slot(**slot)) {
                assert!(
                    [old.get(slot), new.get(slot)].contains(&held.get(slot)),
                    "{before} to {after}"
                );
            }
        }
        assert!(slot_states(&follower) == new && follower.copy.incomplete.is_empty());
    }
}

#[test]
fn no_read_sees_an_incomplete_slot_also_after_a_move() {
    let source = SourceShard::with_keys(200);
    let mut follower = follower();
    let steps = source.steps(&follower);
    feed(&mut follower, &steps[..2].concat()).unwrap();
    assert!((1..200).contains(&follower.keys()));
    assert_eq!(redis(&mut follower, "get elsewhere"), RespValue::Null);
    let mut target = moved(&mut follower);
    let in_snapshot = incomplete_slots(target.copy.export().next().unwrap());
    assert_eq!(in_snapshot, Ok(SlotSet::from_iter([slot_of(b"t")])));
    let get = Query::Get(Get { key: "{t}1".into() });
    assert!(matches!(target.read(&get, 0), Ok(Answer::NotOwner(_))));
    let steps = vec![TransactionStep::Read(get)];
    let mut replies = eval(&mut target, vec![script(1, "GET {t}1")]);
    replies.push(run(&mut target, Command::Transaction(Transaction::new(Vec::new(), steps))));
    assert!(
        replies.iter().all(|reply| matches!(reply, Reply::Refused(Refusal::NotOwner { .. }))),
        "{replies:?}"
    );
    source.sync(&mut target);
    assert_eq!(redis(&mut target, "strlen {t}1"), RespValue::Integer(200));
}
