//! A value that is built at once, compared with one from single writes.

use super::*;

fn batch_of(elements: &[(&[u8], &[u8])]) -> ElementBatch {
    let mut batch = ElementBatch::default();
    elements.iter().for_each(|(key, value)| batch.push(key, value));
    batch
}

fn assert_same(built: &Collection, written: &Collection) {
    assert_eq!(contents(built.view()), contents(written.view()));
    assert_eq!(format!("{:?}", built.view()), format!("{:?}", written.view()), "form and digest");
    assert_eq!(built.view().logical_bytes(), written.view().logical_bytes());
}

#[test]
fn scored_members_at_once_equal_single_writes() {
    for (len, bytes) in [(0, 1), (128, 1), (129, 1), (65, 300), (300, 100), (2_000, 10)] {
        let name = |number: u32| format!("{number:0bytes$}").into_bytes();
        let names = Vec::from_iter((0..len).map(name));
        let scores = [2.5, 0.0, f64::NEG_INFINITY, -1.0, 2.5].into_iter().cycle();
        let members = Vec::from_iter(names.iter().map(Vec::as_slice).zip(scores));
        let mut written = Collection::new(CollectionType::SortedSet, SEED);
        for &(member, score) in &members {
            written.sorted_set_mut().unwrap().insert(member, score);
        }
        assert_same(&Collection::of_scored(members, SEED), &written);
    }
}

#[test]
fn a_batch_equals_single_writes_and_takes_further_ones() {
    let sizes = [
        (1, 1),
        (128, 1),
        (129, 1),
        (512, 1),
        (513, 1),
        (63, 128),
        (64, 127),
        (65, 300),
        (4_097, 60),
    ];
    for (of, (len, bytes)) in
        CollectionType::BASIC.into_iter().flat_map(|of| sizes.map(|size| (of, size)))
    {
        let (mut written, mut built) = (filled(of, len, bytes), Collection::new(of, SEED));
        let mut elements = contents(written.view());
        if matches!(of, CollectionType::Set | CollectionType::SortedSet) {
            elements.reverse();
            // The index of scores has no values.
            elements
                .iter_mut()
                .for_each(|(key, value)| *value = written.view().get(key).unwrap().value);
        }
        built.fill(batch_of(&elements)).unwrap();
        if let Some(stream) = written.view().stream() {
            assert!(built.stream_mut().unwrap().set_meta(stream.meta()));
        }
        elements.push(elements[0]);
        assert_eq!(
            Collection::new(of, SEED).fill(batch_of(&elements)).is_some(),
            of == CollectionType::List
        );
        let mut mirror = Mirror::default();
        for number in len..len + 3 {
            assert_same(&built, &written);
            mirror.check(&built);
            for value in [&mut built, &mut written] {
                value.remove_range(len / 3..len / 2);
                add(value, number, bytes);
            }
        }
    }
}

#[test]
fn side_records_equal_single_writes() {
    let (mut hash, mut stream) =
        (filled(CollectionType::Hash, 700, 0), filled(CollectionType::Stream, 1, 0));
    let group = stream.stream_mut().unwrap().put_group(&[7; 300], GroupPosition::default());
    let consumer = stream.stream_mut().unwrap().put_consumer(group, b"c", ConsumerTimes::default());
    let mut built = [&hash, &stream].map(|value| (value.clone(), ElementBatch::default()));
    for number in 0..700_u64 {
        let (field, ttl_ms) = (number.to_string().into_bytes(), 1 + number % 5);
        hash.hash_mut().unwrap().expire_after(&field, 0, ttl_ms);
        built[0].1.push_field_deadline(&field, ValueClock::default().value_time_ms(ttl_ms));
        let id = StreamId { ms: 1 << 40, seq: 700 - number };
        let entry = PendingEntry { id, consumer, delivered_ms: number, deliveries: 2 };
        stream.stream_mut().unwrap().put_pending(group, entry);
        built[1].1.push_pending(group, entry);
    }
    for ((mut value, batch), written) in built.into_iter().zip([hash, stream]) {
        value.extend_side(batch).unwrap();
        assert_same(&value, &written);
        assert!(
            value.view().side().range(0..usize::MAX).eq(written.view().side().range(0..usize::MAX))
        );
        Mirror::default().check(&value);
    }
}
