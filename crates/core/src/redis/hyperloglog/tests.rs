use proptest::prelude::*;

use super::*;
use crate::shard::machine::tests::call_rows::{redis, run_at, timed_machine};

/// The digests and counts are those of Redis 7.0.15. A change here would make replicas of two builds differ.
#[test]
fn values_and_counts_are_golden() {
    for (elements, sha1, count) in [
        (1, "120dd871", 1),
        (100, "ed4385a7", 100),
        (1_500, "2c39d695", 1_500),
        (2_000, "55f00b6c", 2_003),
        (50_000, "3ca583ec", 49_954),
    ] {
        let machine = &mut timed_machine(1 << 24);
        let names = Vec::from_iter((0..elements).map(|n| format!("{}{n}", ["", "element"][n % 2])));
        for part in names.chunks(700) {
            redis(machine, &format!("pfadd h {}", part.join(" ")));
        }
        let RespValue::Bulk(value) = redis(machine, "get h") else { panic!("no string") };
        assert_eq!(&sha1_smol::Sha1::from(&value).digest().to_string()[..8], sha1, "{elements}");
        redis(machine, "pfmerge copy h");
        for line in ["pfcount h", "pfcount copy", "pfcount h absent copy"] {
            assert_eq!(redis(machine, line), RespValue::Integer(count), "{line}");
        }
    }
}

#[test]
fn an_add_that_changes_nothing_is_a_use() {
    let machine = &mut timed_machine(1 << 16);
    for n in 0..2_000 {
        assert_eq!(redis(machine, "pfadd h a"), flag(n == 0));
        redis(machine, &format!("set {n} v"));
    }
    assert!(machine.stats().evictions > 0);
}

#[test]
fn impossible_ranks_are_refused() {
    let machine = &mut timed_machine(1 << 24);
    run_at(machine, 0, &[b"set", b"h", &with_header(DENSE, &[0xff; dense::BYTES])]);
    for line in ["pfcount h", "pfcount h h", "pfmerge other h"] {
        assert_eq!(redis(machine, line), corrupted(), "{line}");
    }
}

fn any_ranks() -> impl Strategy<Value = Vec<(usize, u8)>> {
    let index = prop_oneof![0..40usize, 0..REGISTERS, REGISTERS - 40..REGISTERS];
    prop::collection::vec((index, prop_oneof![50 => 1..3u8, 1 => 1..=RANK_MAX]), 0..200)
}

fn value_with(ranks: &[(usize, u8)]) -> Vec<u8> {
    let mut value = Cow::Owned(with_header(SPARSE, &sparse::EMPTY));
    ranks.iter().for_each(|(index, rank)| raise(&mut value, *index, *rank).unwrap());
    value.into_owned()
}

proptest! {
    #[test]
    fn both_encodings_equal_an_array(ranks in any_ranks()) {
        let (mut model, mut decoded) = ([0; REGISTERS], [0; REGISTERS]);
        ranks.iter().for_each(|(index, rank)| model[*index] = model[*index].max(*rank));
        merge_into(&mut decoded, &value_with(&ranks)).unwrap();
        prop_assert!(decoded == model);
    }

    #[test]
    fn a_damaged_value_is_refused_unchanged_or_stays_valid(
        ranks in any_ranks(),
        (at, removed) in (any::<prop::sample::Index>(), 0..2usize),
        inserted in prop::collection::vec(any::<u8>(), 0..3),
    ) {
        let (machine, mut value) = (&mut timed_machine(1 << 24), value_with(&ranks));
        let at = at.index(value.len());
        value.splice(at..at + removed, inserted);
        run_at(machine, 0, &[b"set", b"h", &value]);
        redis(machine, "pfcount h");
        if let RespValue::Error(_) = redis(machine, "pfmerge other h") {
            prop_assert_eq!(redis(machine, "exists other"), flag(false));
            if let RespValue::Error(_) = redis(machine, "pfadd h a b") {
                prop_assert_eq!(redis(machine, "get h"), RespValue::Bulk(value.into()));
            }
        } else {
            redis(machine, "pfadd h a b");
            prop_assert_eq!(redis(machine, "pfmerge h"), RespValue::Status("OK".into()));
        }
    }
}
