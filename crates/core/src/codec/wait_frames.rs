//! The peer frames of blocking commands.

use bytes::{BufMut, Bytes, BytesMut};

use super::forward_error::{get_error, put_error};
use crate::types::commands::fields::{
    get_bool, get_bounded, get_count, get_key, put_bounded, put_key,
};
use crate::types::limits::{
    CALL_KEYS_MAX, LOCK_OWNER_BYTES_MAX, SHORT_KEY_BYTES_MAX, WAIT_RENEWALS_MAX, WAITERS_MAX,
};
use crate::types::waiting::{
    Awaited, CheckBarrier, CheckMode, GroupReader, KeyReadiness, RenewalVerdict, Succession,
    WaitCheck, WaitNotice, WaitRenewal, WantedKey,
};
use crate::types::wire::{self, finish, get_u8, get_varint, put_varint};
use crate::types::{Error, Version};

const WHAT: &str = "wait frame";
/// Stands before the tag of `Awaited`, and begins a `CheckMode` other than the default.
const MODE_TAG: u8 = 0x80;
/// Stands before the tag of `Awaited`, and begins `GroupReader::min_idle_ms`.
const CLAIM_TAG: u8 = 0x81;

/// The answer to a check: one readiness for each key.
pub type CheckAnswer = Result<Vec<KeyReadiness>, Error>;

pub fn encode_check(check: &WaitCheck) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, check.waiter);
    put_varint(&mut out, check.age_us);
    if check.mode != CheckMode::default() {
        out.put_slice(&[MODE_TAG, check.mode.barrier as u8, check.mode.wakes_early.into()]);
    }
    if let Some(min_idle_ms) = check.reader.as_ref().and_then(|reader| reader.min_idle_ms) {
        out.put_u8(CLAIM_TAG);
        put_varint(&mut out, min_idle_ms);
    }
    out.put_u8(check.awaited as u8);
    if let Some(GroupReader { group, consumer, .. }) = &check.reader {
        put_bounded(&mut out, group, SHORT_KEY_BYTES_MAX);
        put_bounded(&mut out, consumer, SHORT_KEY_BYTES_MAX);
    }
    if let Some(owner) = &check.lock_owner {
        put_bounded(&mut out, owner, LOCK_OWNER_BYTES_MAX);
    }
    put_varint(&mut out, check.keys.len() as u64);
    for WantedKey { key, wanted } in &check.keys {
        put_key(&mut out, key);
        put_u128(&mut out, *wanted);
    }
    out.freeze()
}

pub fn decode_check(mut input: Bytes) -> Result<WaitCheck, wire::Error> {
    let (waiter, age_us) = (get_varint(&mut input, WHAT)?, get_varint(&mut input, WHAT)?);
    let mode = get_mode(&mut input)?;
    let mut min_idle_ms = None;
    if input.first() == Some(&CLAIM_TAG) {
        get_u8(&mut input, WHAT)?;
        min_idle_ms = Some(get_varint(&mut input, WHAT)?);
    }
    let awaited = get_tagged(
        &mut input,
        [Awaited::List, Awaited::SortedSet, Awaited::Stream, Awaited::ConsumerGroup, Awaited::Lock],
    )?;
    let mut name = || get_bounded(&mut input, WHAT, SHORT_KEY_BYTES_MAX);
    let reader = match awaited {
        Awaited::ConsumerGroup => {
            Some(GroupReader { group: name()?, consumer: name()?, min_idle_ms })
        }
        Awaited::List | Awaited::SortedSet | Awaited::Stream | Awaited::Lock => None,
    };
    let owner = || get_bounded(&mut input, WHAT, LOCK_OWNER_BYTES_MAX);
    let lock_owner = (awaited == Awaited::Lock).then(owner).transpose()?;
    let keys = get_rest(input, CALL_KEYS_MAX, |input| {
        Ok(WantedKey { key: get_key(input)?, wanted: get_u128(input)? })
    })?;
    Ok(WaitCheck { waiter, age_us, awaited, reader, lock_owner, keys, mode })
}

fn get_mode(input: &mut Bytes) -> Result<CheckMode, wire::Error> {
    if input.first() != Some(&MODE_TAG) {
        return Ok(CheckMode::default());
    }
    get_u8(input, WHAT)?;
    let barriers = [CheckBarrier::IfFirstIsEmpty, CheckBarrier::IfAllAreEmpty, CheckBarrier::Never];
    Ok(CheckMode { barrier: get_tagged(input, barriers)?, wakes_early: get_bool(input, WHAT)? })
}

pub fn encode_answer(answer: &CheckAnswer) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(answer.is_err().into());
    match answer {
        Ok(keys) => {
            put_varint(&mut out, keys.len() as u64);
            for key in keys {
                let flags = u8::from(key.has_turn)
                    | u8::from(key.is_unseen) << 1
                    | u8::from(key.holder.is_some()) << 2;
                out.put_slice(&[flags, key.available.is_some().into()]);
                key.available.into_iter().for_each(|available| put_u128(&mut out, available));
                key.holder.into_iter().for_each(|token| put_varint(&mut out, token.0));
            }
        }
        Err(error) => put_error(&mut out, error),
    }
    out.freeze()
}

pub fn decode_answer(mut input: Bytes) -> Result<CheckAnswer, wire::Error> {
    if get_bool(&mut input, WHAT)? {
        let error = get_error(&mut input)?;
        return finish(&input, WHAT).map(|()| Err(error));
    }
    let keys = get_rest(input, CALL_KEYS_MAX, |input| {
        let flags = get_count(input, WHAT, 0b111)?;
        let available = get_bool(input, WHAT)?.then(|| get_u128(input)).transpose()?;
        let holder = (flags & 4 != 0).then(|| get_varint(input, WHAT)).transpose()?.map(Version);
        Ok(KeyReadiness { available, has_turn: flags & 1 != 0, is_unseen: flags & 2 != 0, holder })
    });
    keys.map(Ok)
}

/// Encodes 1 to `WAITERS_MAX` notices, each with the number of its waiter.
pub fn encode_notices(notices: &[(WaitNotice, u64)]) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, notices.len() as u64);
    for (notice, waiter) in notices {
        out.put_u8(*notice as u8);
        put_varint(&mut out, *waiter);
    }
    out.freeze()
}

pub fn decode_notices(input: Bytes) -> Result<Vec<(WaitNotice, u64)>, wire::Error> {
    let notices = [WaitNotice::Leave, WaitNotice::Turn, WaitNotice::CheckAgain, WaitNotice::Missed];
    get_rest(input, WAITERS_MAX, |input| {
        Ok((get_tagged(input, notices)?, get_varint(input, WHAT)?))
    })
}

/// Encodes 1 to `WAIT_RENEWALS_MAX` renewals.
pub fn encode_renewals(renewals: &[WaitRenewal]) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, renewals.len() as u64);
    for WaitRenewal { waiter, keys, succession } in renewals {
        put_varint(&mut out, *waiter);
        put_varint(&mut out, *keys as u64);
        out.put_u8(succession.is_some().into());
        if let Some(Succession { predecessor, age_us }) = succession {
            put_varint(&mut out, *predecessor);
            put_varint(&mut out, *age_us);
        }
    }
    out.freeze()
}

pub fn decode_renewals(input: Bytes) -> Result<Vec<WaitRenewal>, wire::Error> {
    get_rest(input, WAIT_RENEWALS_MAX, |input| {
        let (waiter, keys) = (get_varint(input, WHAT)?, get_count(input, WHAT, CALL_KEYS_MAX)?);
        let mut succession = None;
        if get_bool(input, WHAT)? {
            let (predecessor, age_us) = (get_varint(input, WHAT)?, get_varint(input, WHAT)?);
            succession = Some(Succession { predecessor, age_us });
        }
        Ok(WaitRenewal { waiter, keys, succession })
    })
}

/// Encodes one verdict for each renewal of a frame.
pub fn encode_verdicts(verdicts: &[RenewalVerdict]) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, verdicts.len() as u64);
    out.extend(verdicts.iter().map(|verdict| *verdict as u8));
    out.freeze()
}

pub fn decode_verdicts(input: Bytes) -> Result<Vec<RenewalVerdict>, wire::Error> {
    let verdicts = [RenewalVerdict::Empty, RenewalVerdict::Queued, RenewalVerdict::Lapsed];
    get_rest(input, WAIT_RENEWALS_MAX, |input| get_tagged(input, verdicts))
}

fn put_u128(out: &mut BytesMut, number: u128) {
    put_varint(out, (number >> 64) as u64);
    put_varint(out, number as u64);
}

fn get_u128(input: &mut Bytes) -> Result<u128, wire::Error> {
    Ok(u128::from(get_varint(input, WHAT)?) << 64 | u128::from(get_varint(input, WHAT)?))
}

fn get_tagged<T: Copy, const N: usize>(
    input: &mut Bytes,
    by_tag: [T; N],
) -> Result<T, wire::Error> {
    let tag = get_u8(input, WHAT)?;
    by_tag.get(usize::from(tag)).copied().ok_or(wire::Error::Tag { what: WHAT, tag: tag.into() })
}

/// Reads 1 to `count_max` items, which end the frame.
fn get_rest<T>(
    mut input: Bytes,
    count_max: usize,
    get: impl Fn(&mut Bytes) -> Result<T, wire::Error>,
) -> Result<Vec<T>, wire::Error> {
    let count = get_count(&mut input, WHAT, count_max)?;
    if count == 0 {
        return Err(wire::Error::Malformed { what: WHAT });
    }
    let items = (0..count).map(|_| get(&mut input)).collect::<Result<_, _>>()?;
    finish(&input, WHAT).map(|()| items)
}

#[cfg(test)]
mod tests {
    use crate::types::Resource;

    use super::*;

    fn pinned<T: PartialEq + std::fmt::Debug>(
        (value, bytes): (&T, Bytes),
        golden: &[u8],
        decode: fn(Bytes) -> Result<T, wire::Error>,
    ) {
        assert_eq!(bytes, golden);
        assert!((0..bytes.len()).all(|end| decode(bytes.slice(..end)).is_err()));
        assert!(decode([golden, &[0]].concat().into()).is_err());
        assert_eq!(&decode(bytes).unwrap(), value);
    }

    #[test]
    fn frames_have_their_golden_bytes_and_no_other_length() {
        let keys = vec![WantedKey { key: "k".into(), wanted: 3 << 64 | 4 }];
        let check = WaitCheck {
            waiter: 7,
            age_us: 9,
            awaited: Awaited::Stream,
            reader: None,
            lock_owner: None,
            keys,
            mode: CheckMode::default(),
        };
        pinned((&check, encode_check(&check)), &[7, 9, 2, 1, 1, b'k', 3, 4], decode_check);
        let key = |available: Option<u128>| KeyReadiness {
            available,
            has_turn: available.is_some(),
            is_unseen: false,
            holder: None,
        };
        let answer = Ok(vec![key(None), key(Some(5))]);
        pinned((&answer, encode_answer(&answer)), &[0, 2, 0, 0, 1, 1, 0, 5], decode_answer);
        let reader =
            |min_idle_ms| Some(GroupReader { group: "g".into(), consumer: "".into(), min_idle_ms });
        let check = WaitCheck { awaited: Awaited::ConsumerGroup, reader: reader(Some(5)), ..check };
        let bytes = [7, 9, 0x81, 5, 3, 1, b'g', 0, 1, 1, b'k', 3, 4];
        pinned((&check, encode_check(&check)), &bytes, decode_check);
        let check = WaitCheck { reader: reader(None), ..check };
        pinned(
            (&check, encode_check(&check)),
            &[7, 9, 3, 1, b'g', 0, 1, 1, b'k', 3, 4],
            decode_check,
        );
        let lock_owner = Some("o".into());
        let check = WaitCheck { awaited: Awaited::Lock, reader: None, lock_owner, ..check };
        pinned((&check, encode_check(&check)), &[7, 9, 4, 1, b'o', 1, 1, b'k', 3, 4], decode_check);
        let answer = Ok(vec![KeyReadiness { holder: Some(Version(9)), ..key(None) }]);
        pinned((&answer, encode_answer(&answer)), &[0, 1, 4, 0, 9], decode_answer);
        let answer = Ok(vec![KeyReadiness { is_unseen: true, ..key(None) }]);
        pinned((&answer, encode_answer(&answer)), &[0, 1, 2, 0], decode_answer);
        let notices =
            vec![(WaitNotice::Leave, 4), (WaitNotice::Turn, 5), (WaitNotice::CheckAgain, 6)];
        pinned((&notices, encode_notices(&notices)), &[3, 0, 4, 1, 5, 2, 6], decode_notices);
        let missed = vec![(WaitNotice::Missed, 7)];
        pinned((&missed, encode_notices(&missed)), &[1, 3, 7], decode_notices);
    }

    #[test]
    fn a_check_with_a_mode_has_its_golden_bytes() {
        for (barrier, wakes_early, tags) in
            [(CheckBarrier::IfAllAreEmpty, true, [1, 1]), (CheckBarrier::Never, false, [2, 0])]
        {
            let keys = vec![WantedKey { key: "k".into(), wanted: 1 }];
            let mode = CheckMode { barrier, wakes_early };
            let check = WaitCheck {
                waiter: 7,
                age_us: 9,
                awaited: Awaited::List,
                reader: None,
                lock_owner: None,
                keys,
                mode,
            };
            let golden = [7, 9, 0x80, tags[0], tags[1], 0, 1, 1, b'k', 0, 1];
            pinned((&check, encode_check(&check)), &golden, decode_check);
        }
    }

    #[test]
    fn renewals_have_their_golden_bytes() {
        let succession = Some(Succession { predecessor: 5, age_us: 9 });
        let renewals = vec![
            WaitRenewal { waiter: 7, keys: 3, succession: None },
            WaitRenewal { waiter: 8, keys: 1, succession },
        ];
        let golden = [2, 7, 3, 0, 8, 1, 1, 5, 9];
        pinned((&renewals, encode_renewals(&renewals)), &golden, decode_renewals);
        let verdicts = vec![RenewalVerdict::Empty, RenewalVerdict::Queued, RenewalVerdict::Lapsed];
        pinned((&verdicts, encode_verdicts(&verdicts)), &[3, 0, 1, 2], decode_verdicts);
    }

    #[test]
    fn a_full_wait_list_keeps_its_name() {
        let full = Err(Error::exhausted(Resource::WaitList, 1));
        assert_eq!(decode_answer(encode_answer(&full)).unwrap(), full);
    }
}
