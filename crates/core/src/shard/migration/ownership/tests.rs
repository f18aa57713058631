use super::*;

fn slots(numbers: &[u16]) -> SlotSet {
    numbers.iter().map(|number| Slot(*number)).collect()
}

fn id(number: u64) -> MigrationId {
    MigrationId(number)
}

#[test]
fn slots_go_over_step_by_step() {
    let (mut source, mut target) = (Ownership::new(slots(&[1, 2, 3])), Ownership::new(slots(&[9])));
    let moving = slots(&[1, 2]);
    assert!(target.begin(id(1), &moving) && target.begin(id(1), &moving), "again changes nothing");
    assert!(!target.own(id(1), &moving, 50), "not sealed yet");
    assert!(source.fence(id(1), &moving) && source.fence(id(1), &moving));
    assert_eq!((source.owned(), source.hidden()), (&slots(&[3]), moving.clone()));
    assert!(target.seal(id(1)));
    assert!(!target.begin(id(1), &moving), "nothing more comes after the seal");
    assert!(target.own(id(1), &moving, 50) && target.own(id(1), &moving, 60));
    assert_eq!((target.owned(), target.acquired_version(Slot(2))), (&slots(&[1, 2, 9]), 50));
    assert_eq!(target.acquired_version(Slot(9)), 0);
    assert!(source.drop_fenced(id(1)));
    source.unfence(id(1), &moving);
    assert_eq!(source.owned(), &slots(&[3]), "it is committed: there is no way back");
    source.freed(id(1));
    assert_eq!(source.slot_state(id(1)), None);
    assert!(source.begin(id(2), &moving), "it may come back by a later one");
}

/// A message that comes late must not begin what was ended.
#[test]
fn what_was_aborted_cannot_begin_any_more() {
    let moving = slots(&[1]);
    let (mut source, mut target) = (Ownership::new(slots(&[1])), Ownership::default());
    target.discard(id(4), &moving);
    assert!(!target.begin(id(4), &moving) && !target.begin(id(3), &moving));
    assert!(target.begin(id(5), &moving));
    source.unfence(id(4), &moving);
    assert!(!source.fence(id(4), &moving));
    assert!(source.fence(id(5), &moving));
    source.unfence(id(4), &moving);
    assert_eq!(source.slot_state(id(5)), Some(SlotState::Fenced), "another one's fence stays");
    source.unfence(id(5), &moving);
    assert_eq!(source.owned(), &moving);
}

/// A message to the generation before that comes late.
#[test]
fn a_generation_takes_part_in_no_migration_of_before() {
    let (mut ownership, others) = (Ownership::new(slots(&[1])).after(id(4)), slots(&[2]));
    assert!(!ownership.begin(id(4), &others) && !ownership.fence(id(3), &slots(&[1])));
    assert!(ownership.begin(id(5), &others));
}

#[test]
fn all_slots_or_none() {
    let mut ownership = Ownership::new(slots(&[1, 2]));
    assert!(!ownership.fence(id(1), &slots(&[2, 3])));
    assert!(!ownership.begin(id(1), &slots(&[2, 3])));
    assert!(ownership.begin(id(1), &slots(&[3, 4])));
    assert!(!ownership.begin(id(2), &slots(&[4, 5])), "a slot is on one way at a time");
    assert_eq!(ownership.owned(), &slots(&[1, 2]));
}

#[test]
fn what_is_encoded_is_read_back() {
    let mut ownership = Ownership::new(slots(&[1, 2, 3, 700]));
    ownership.observe_epoch(RoutingEpoch(7));
    ownership.fence(id(3), &slots(&[2, 3]));
    ownership.begin(id(4), &slots(&[8, 9]));
    ownership.seal(id(4));
    ownership.begin(id(5), &slots(&[16383]));
    ownership.discard(id(5), &slots(&[16383]));
    let mut out = BytesMut::new();
    ownership.encode(&mut out);
    let read = Ownership::decode(&mut out.clone().freeze());
    assert_eq!(read.as_ref(), Ok(&ownership));
    assert_eq!(read.expect("it was read").digest(), ownership.digest());
    for len in 0..out.len() {
        let short = Ownership::decode(&mut Bytes::copy_from_slice(&out[..len]));
        assert!(short.is_err(), "{len} bytes are not all");
    }
}

/// Where nobody knows what a group began with, its log tells: what came was not there before.
#[test]
fn slots_that_come_were_not_there() {
    let mut ownership = Ownership::guessed();
    let (came, late) = (slots(&[1, 2]), slots(&[2, 3]));
    assert!(ownership.begin(id(4), &came) && ownership.seal(id(4)));
    assert!(!ownership.owned().intersects(&came));
    assert!(ownership.own(id(4), &came, 9) && ownership.owned().contains_all(&came));
    assert!(!ownership.begin(id(3), &late), "an earlier one does not begin");
    assert!(ownership.owned().contains_all(&late));
}
