//! Payloads of `RESTORE`. An input lacks the checksum, which random changes would never get right.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use raftcache_core::rdb::{
    self, EncodedValue, LoadedValue, ParsedPayload, RdbClock, RdbWriter, ValueSize,
};

use super::Target;

const CLOCK: RdbClock = RdbClock { log_time_ms: 70, wall_ms: 1_800_000_000_000 };
const SAMPLES: &str = include_str!("../../../../crates/core/src/rdb/payloads.txt");

/// Our payload for the same value; `None` for a string or an expired hash.
fn rewritten(payload: &[u8]) -> Result<Option<Vec<u8>>, rdb::Error> {
    let mut size = ValueSize::default();
    let encoded = EncodedValue::of_payload(payload, 1 << 20, &mut size);
    let mut at_apply = ValueSize::default();
    let parsed = ParsedPayload::new(payload, 1 << 20, 7, &mut at_apply);
    assert_eq!((encoded.as_ref().err(), size.bytes), (parsed.as_ref().err(), at_apply.bytes));
    let (encoded, loaded) = (encoded?, parsed?.load(CLOCK));
    assert_eq!(format!("{loaded:?}"), format!("{:?}", encoded.load(7, CLOCK)), "one pass and two");
    let LoadedValue::Collection(value) = loaded? else { return Ok(None) };
    assert!(value.view().logical_bytes() <= size.logical_bytes(encoded.layout));
    let mut writer = RdbWriter::<rdb::Error>::new(&|_| Ok(()));
    let layout = writer.collection(value.view(), CLOCK).expect("a loaded value is intact");
    Ok(value.view().is_storable().then(|| writer.into_payload(layout)))
}

/// A value that loads is within its measured size, and its own payload loads as the same value.
/// False if the payload is refused.
pub(super) fn round_trips(payload: &[u8]) -> bool {
    let Ok(ours) = rewritten(payload) else { return false };
    if let Some(ours) = ours {
        assert_eq!(rewritten(&ours), Ok(Some(ours)));
    }
    true
}

pub fn restored() -> Target {
    let sound = SAMPLES.lines().skip(1).filter_map(|line| line.rsplit(' ').next()).map(|text| {
        let payload = BASE64_STANDARD.decode(text).expect("samples are in Base64");
        payload[..payload.len() - 8].to_vec()
    });
    Target::new(sound, |input| {
        let Some((body, version)) = input.split_last_chunk() else { return false };
        let mut payload = body.to_vec();
        rdb::seal(&mut payload, u16::from_le_bytes(*version));
        round_trips(&payload)
    })
}
