//! Random writes against the collections of the standard library. Each value grows through both forms, then shrinks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::ops::{Bound, Range, RangeBounds};

use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_64;

use super::*;

const STEPS: usize = 4000;

struct Draws(u64);

impl Draws {
    fn below(&mut self, end: usize) -> usize {
        self.0 = xxh3_64(&self.0.to_le_bytes());
        self.0 as usize % end
    }

    /// Some lengths lie around each limit of the layouts.
    fn text(&mut self, step: usize) -> Vec<u8> {
        let number = self.below(step.min(2000) + 5);
        let mut text = (number as i64 - 20).to_string().into_bytes();
        match number % 16 {
            0 if number == 0 => text.clear(),
            13 => text.resize(54 + number % 5, b'.'),
            14 if number > 40 => text.resize(126 + number % 3, b'.'),
            15 if number > 40 => text.resize(249 + number % 9, b'.'),
            _ => {}
        }
        text
    }

    fn grows(&mut self, step: usize) -> bool {
        self.below(10) < if step < STEPS * 2 / 3 { 9 } else { 2 }
    }

    fn rank(&mut self, len: usize) -> usize {
        [0, len, len.saturating_sub(1), self.below(len + 1), self.below(len + 1)][self.below(5)]
    }

    fn ranks(&mut self, len: usize) -> Range<usize> {
        let count = if self.below(150) == 0 { self.below(len / 2 + 1) } else { self.below(3) };
        let start = self.rank(len);
        start..len.min(start + count)
    }

    fn bound<T: Copy>(&mut self, at: T) -> Bound<T> {
        [Bound::Included(at), Bound::Excluded(at), Bound::Unbounded][self.below(3)]
    }

    fn score(&mut self) -> f64 {
        let common = [0.0, -0.0, f64::INFINITY, f64::NEG_INFINITY];
        common.get(self.below(8)).copied().unwrap_or((self.below(400) as f64 - 200.0) / 3.0)
    }

    /// Reads from both ends at random.
    fn assert_same<T: PartialEq + Debug>(
        &mut self,
        mut own: impl ElementIter<T>,
        mut expected: impl ElementIter<T>,
    ) {
        for _ in 0..=expected.len() {
            assert_eq!(own.len(), expected.len());
            match self.below(2) {
                0 => assert_eq!(own.next(), expected.next()),
                _ => assert_eq!(own.next_back(), expected.next_back()),
            }
        }
    }
}

fn is_checked(step: usize) -> bool {
    step < 40 || matches!(step % 400, 100 | 103)
}

fn hash_history(mut draws: Draws) {
    let mut value = Collection::new(CollectionType::Hash, SEED);
    let (mut model, mut mirror) = (BTreeMap::new(), Mirror::default());
    for step in 0..STEPS {
        let (field, text) = (draws.text(step), draws.text(step));
        let bytes_max = value.view().bytes_after_max(1, field.len() + text.len());
        let mut hash = value.hash_mut().unwrap();
        assert_eq!(hash.view().get(&field), model.get(&field).map(Vec::as_slice));
        if draws.grows(step) {
            assert_eq!(hash.insert(&field, &text), model.insert(field, text).is_none());
        } else {
            assert_eq!(hash.remove(&field), model.remove(&field).is_some());
        }
        assert!(value.view().logical_bytes() <= bytes_max);
        if is_checked(step) {
            let mut all: Vec<_> = value.view().hash().unwrap().iter().collect();
            all.sort_unstable();
            assert!(all.into_iter().eq(model.iter().map(|(f, v)| (&f[..], &v[..]))));
            mirror.check(&value);
        }
    }
}

fn set_history(mut draws: Draws) {
    let mut value = Collection::new(CollectionType::Set, SEED);
    let (mut model, mut mirror) = (BTreeSet::new(), Mirror::default());
    for step in 0..STEPS {
        value = Collection::from_form(value.into_form(), SEED);
        let (member, len) = (draws.text(step), model.len());
        let bytes_max = value.view().bytes_after_max(1, member.len());
        let mut set = value.set_mut().unwrap();
        assert_eq!(set.view().contains(&member), model.contains(&member));
        if draws.grows(step) {
            assert_eq!(set.insert(&member), model.insert(member));
        } else {
            let member = set.view().at(draws.rank(len)).map_or(member, <[u8]>::to_vec);
            assert_eq!(set.remove(&member), model.remove(&member));
        }
        assert_eq!((value.is_changed(), value.view().len()), (model.len() != len, model.len()));
        assert!(value.view().logical_bytes() <= bytes_max);
        if is_checked(step) {
            assert_eq!(model, value.view().set().unwrap().iter().map(<[u8]>::to_vec).collect());
            mirror.check(&value);
        }
    }
}

fn list_history(mut draws: Draws) {
    let mut value = Collection::new(CollectionType::List, SEED);
    let (mut model, mut mirror) = (VecDeque::new(), Mirror::default());
    for step in 0..STEPS {
        let (text, rank) = (draws.text(step.min(100)), draws.rank(model.len()));
        let (ranks, bytes_max) =
            (draws.ranks(model.len()), value.view().bytes_after_max(1, text.len()));
        let mut list = value.list_mut().unwrap();
        assert_eq!(list.view().at(rank), model.get(rank).map(Vec::as_slice));
        draws.assert_same(
            list.view().range(ranks.clone()),
            model.range(ranks.clone()).map(Vec::as_slice),
        );
        if !draws.grows(step) {
            assert_eq!(list.remove_range(ranks.clone()), model.drain(ranks).count());
        } else if draws.below(6) == 0 {
            assert_eq!(list.set(rank, &text), model.get_mut(rank).map(|old| *old = text).is_some());
        } else {
            list.insert(rank, &text);
            model.insert(rank, text);
        }
        assert!(value.view().logical_bytes() <= bytes_max);
        if is_checked(step) {
            draws.assert_same(value.view().list().unwrap().iter(), model.iter().map(Vec::as_slice));
            mirror.check(&value);
        }
    }
}

fn sorted_set_history(mut draws: Draws) {
    let mut value = Collection::new(CollectionType::SortedSet, SEED);
    let (mut scores, mut model) = (BTreeMap::<Vec<u8>, f64>::new(), Vec::<(f64, Vec<u8>)>::new());
    let mut mirror = Mirror::default();
    for step in 0..STEPS {
        let (member, score) = (draws.text(step), draws.score());
        let bytes_max = value.view().bytes_after_max(1, member.len());
        let mut set = value.sorted_set_mut().unwrap();
        let rank_of = |model: &[(f64, Vec<u8>)], score| {
            model.partition_point(|(s, m)| (*s, m) < (score, &member))
        };
        let old = scores.get(&member).copied();
        let rank = old.map(|old| rank_of(&model, old));
        assert_eq!(set.view().rank(&member), rank);
        let own = rank.map_or(0..0, |rank| rank..rank + 1);
        if draws.grows(step) {
            assert_eq!(set.insert(&member, score), old);
            if old != Some(score) {
                model.drain(own);
                model.insert(rank_of(&model, score), (score, member.clone()));
                scores.insert(member, score);
            }
        } else if draws.below(2) == 0 {
            assert_eq!(set.view().score(&member), scores.get(&member).copied());
            assert_eq!(set.remove(&member), scores.remove(&member).is_some());
            model.drain(own);
        } else {
            let ranks = draws.ranks(model.len());
            let removed = model.drain(ranks.clone()).filter_map(|(_, m)| scores.remove(&m));
            assert_eq!(set.remove_range(ranks), removed.count());
        }
        assert!(value.view().logical_bytes() <= bytes_max);
        if is_checked(step) {
            let (set, max) = (value.view().sorted_set().unwrap(), draws.score());
            let expected = model.iter().map(|(score, member)| (&member[..], score.to_bits()));
            draws
                .assert_same(set.iter().map(|(member, score)| (member, score.to_bits())), expected);
            let bounds = (draws.bound(score), draws.bound(max));
            let expected = (0..model.len()).filter(|rank| bounds.contains(&model[*rank].0));
            assert!(set.ranks_by_score(bounds.0, bounds.1).eq(expected));
            mirror.check(&value);
        }
    }
}

fn stream_history(mut draws: Draws) {
    let mut value = Collection::new(CollectionType::Stream, SEED);
    let (mut model, mut mirror) = (Vec::<(StreamId, Vec<Bytes>)>::new(), Mirror::default());
    let mut meta = StreamMeta::default();
    let id_of = |number: usize| StreamId { ms: number as u64 / 300, seq: number as u64 % 300 };
    for step in 0..STEPS {
        let fields = vec![Bytes::from(draws.text(step)), Bytes::from(draws.text(step))];
        let bytes_max = value.view().bytes_after_max(1, fields[0].len() + fields[1].len());
        let (mut stream, past) = (value.stream_mut().unwrap(), id_of(draws.below(step + 1)));
        assert!(
            !stream.append(meta.last_id, &fields) && !stream.append(StreamId::MAX, &fields[1..])
        );
        if draws.grows(step) {
            (meta.last_id, meta.entries_added) = (id_of(step + 1), meta.entries_added + 1);
            assert!(stream.append(meta.last_id, &fields));
            assert!(!stream.set_meta(StreamMeta { last_id: past, ..meta }));
            model.push((meta.last_id, fields));
        } else if let Ok(rank) = model.binary_search_by_key(&past, |entry| entry.0) {
            assert!(stream.remove(model.remove(rank).0));
            meta.max_deleted_id = meta.max_deleted_id.max(past);
        } else {
            assert!(!stream.remove(past));
            let ranks = draws.ranks(model.len());
            assert_eq!(stream.remove_range(ranks.clone()), model.drain(ranks).count());
        }
        assert_eq!(stream.view().meta(), meta);
        assert!(value.view().logical_bytes() <= bytes_max);
        if is_checked(step) {
            let (stream, max) = (value.view().stream().unwrap(), id_of(draws.below(step + 1)));
            let own = stream.iter().map(|(id, f)| (id, f.map(Bytes::copy_from_slice).collect()));
            draws.assert_same(own, model.iter().cloned());
            let bounds = (draws.bound(past), draws.bound(max));
            let expected = (0..model.len()).filter(|rank| bounds.contains(&model[*rank].0));
            assert!(stream.ranks_by_id(bounds.0, bounds.1).eq(expected));
            mirror.check(&value);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn a_hash_matches_a_map(seed: u64) { hash_history(Draws(seed)); }

    #[test]
    fn a_set_matches_a_set(seed: u64) { set_history(Draws(seed)); }

    #[test]
    fn a_list_matches_a_deque(seed: u64) { list_history(Draws(seed)); }

    #[test]
    fn a_sorted_set_matches_a_sorted_vector(seed: u64) { sorted_set_history(Draws(seed)); }

    #[test]
    fn a_stream_matches_a_vector(seed: u64) { stream_history(Draws(seed)); }

    /// INV-3: replicas of older builds edit member by member.
    #[test]
    fn a_batch_of_members_equals_single_edits(seed: u64) {
        let mut draws = Draws(seed);
        let [mut batched, mut single] = [(); 2].map(|()| Collection::new(CollectionType::Set, SEED));
        for step in 1..40 {
            let count = draws.below(10 * step);
            let members = Vec::from_iter((0..count).map(|_| draws.text(step * step)));
            let members = || members.iter().map(Vec::as_slice);
            [batched, single] = [batched, single].map(|value| Collection::from_form(value.into_form(), SEED));
            let (set, len) = (single.view().set().unwrap(), single.view().len());
            let (index, at) = (set.indexed(count), set.by_rank(count));
            assert!(members().all(|member| index.contains(member) == set.contains(member)));
            assert!((0..=len).all(|rank| at(rank) == set.at(rank)));
            drop((index, at));
            let mut set = single.set_mut().unwrap();
            if step % 3 == 0 {
                batched.set_mut().unwrap().remove_all(members());
                members().for_each(|member| _ = set.remove(member));
            } else {
                batched.set_mut().unwrap().insert_all(members());
                members().for_each(|member| _ = set.insert(member));
            }
            assert_eq!(batched.is_changed(), single.is_changed());
            match (batched.view(), single.view()) {
                (CollectionRef::Small(own), CollectionRef::Small(other)) => assert_eq!(own, other),
                _ => assert_eq!(large(&batched), large(&single)),
            }
        }
        verify_all(&large(&batched)).unwrap();
    }

    #[test]
    fn a_list_loses_the_named_ranks(seed: u64) {
        let (mut draws, mut mirror) = (Draws(seed), Mirror::default());
        let mut value = Collection::new(CollectionType::List, SEED);
        let mut model = Vec::from_iter((0..STEPS).map(|step| draws.text(step)));
        model.iter().for_each(|text| value.list_mut().unwrap().push_back(text));
        while !model.is_empty() {
            // Scattered ranks, and a run that can hold whole subtrees.
            let (start, sparseness) = (draws.rank(model.len()), 1 << draws.below(10));
            let run = start..start + draws.below(model.len() / 3 + 2);
            let is_removed = |rank: &usize| draws.below(1 + sparseness) == 0 || run.contains(rank);
            let ranks = Vec::from_iter((0..model.len()).filter(is_removed));
            value.list_mut().unwrap().remove_ranks(&ranks);
            ranks.iter().rev().for_each(|rank| drop(model.remove(*rank)));
            draws.assert_same(value.view().list().unwrap().iter(), model.iter().map(Vec::as_slice));
            mirror.check(&value);
        }
    }

    #[test]
    fn lexical_ranges_match_a_filter(seed: u64) {
        let (mut draws, mut value) = (Draws(seed), Collection::new(CollectionType::SortedSet, SEED));
        let mut set = value.sorted_set_mut().unwrap();
        for step in 0..300 {
            let (min, max) = (draws.text(step), draws.text(step));
            set.insert(&min, 1.0);
            let bounds = (draws.bound(&min[..]), draws.bound(&max[..]));
            let expected = set.view().iter().filter(|(m, _)| RangeBounds::<[u8]>::contains(&bounds, *m));
            assert!(set.view().range(set.view().ranks_by_lex(bounds.0, bounds.1)).eq(expected));
        }
    }
}

#[test]
fn a_scan_under_writes_gives_each_lasting_member_once() {
    let mut value = filled(CollectionType::SortedSet, 1000, 0);
    let (mut cursor, mut seen) = (0, Vec::new());
    for step in 0.. {
        let (next, members) = value.view().sorted_set().unwrap().scan(cursor, 7);
        assert!(members.len() <= 7 && next < 1 << 53);
        seen.extend(members.map(|(m, _)| str::from_utf8(m).unwrap().parse::<usize>().unwrap()));
        if next == 0 {
            break;
        }
        cursor = next;
        add(&mut value, 1000 + step, 0);
        let mut set = value.sorted_set_mut().unwrap();
        set.insert(step.to_string().as_bytes(), -1.0);
        set.remove((500 + step).to_string().as_bytes());
    }
    seen.sort_unstable();
    assert!(seen.into_iter().filter(|number| *number < 500).eq(0..500));
    let (next, members) = value.view().sorted_set().unwrap().scan(u64::MAX, usize::MAX);
    assert_eq!((next, members.len()), (0, 0));
}

#[test]
fn small_values_have_the_order_of_redis() {
    let mut set = Collection::new(CollectionType::Set, SEED);
    let mut hash = Collection::new(CollectionType::Hash, SEED);
    for text in ["10", "-2", "9", "0", "-11", "-3", "10"] {
        set.set_mut().unwrap().insert(text.as_bytes());
        hash.hash_mut().unwrap().insert(text.as_bytes(), b"");
    }
    let keys = |value| contents(value).iter().map(|e| e.0).collect::<Vec<_>>().join(&b' ');
    assert_eq!(keys(set.view()), b"-11 -3 -2 0 9 10");
    assert_eq!(keys(hash.view()), b"10 -2 9 0 -11 -3");
    assert_eq!((set.view().encoding(), hash.view().encoding()), ("intset", "listpack"));
    set.set_mut().unwrap().insert(b"01");
    add(&mut hash, 1, 65);
    assert_eq!((set.view().encoding(), hash.view().encoding()), ("hashtable", "hashtable"));
}

#[test]
fn only_the_text_of_an_i64_makes_an_intset() {
    let edges = [i64::MIN, i64::MAX, 10_i64.pow(18)].map(i128::from);
    let numbers = edges.into_iter().flat_map(|edge| edge - 1..=edge + 1).map(|n| n.to_string());
    for text in numbers.chain(["", "-", "-0", "+1", "1x", "1-", "-1 ", "-1"].map(str::to_owned)) {
        let mut set = Collection::new(CollectionType::Set, SEED);
        set.set_mut().unwrap().insert(text.as_bytes());
        let is_integer = text.parse::<i64>().is_ok_and(|number| number.to_string() == text);
        assert_eq!(set.view().encoding() == "intset", is_integer, "{text}");
    }
}
