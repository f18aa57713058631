//! The decoders of pub/sub frames, for fuzzing.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};

use super::census::{Census, ChannelFilter, add_answer};
use super::message_frame::{FrameNumber, decode_frame, encode_frame, encode_messages};

fn frame(number: FrameNumber, messages: &[ChannelMessage]) -> Bytes {
    encode_frame(number, [encode_messages(messages)].iter())
}

/// Valid inputs.
pub fn samples() -> [Bytes; 3] {
    let (channel, payload) = ("news".into(), "text".into());
    let message = ChannelMessage { is_sharded: true, channel, payload, retry_id: Some(7) };
    let census = |filter| Census { kind: ChannelKind::Plain, filter }.encode();
    [
        frame(FrameNumber { run: 1, sequence: 2 }, &[message]),
        census(ChannelFilter::Matching("n*".into())),
        census(ChannelFilter::Named([Bytes::from("a"), Bytes::from("b")].into())),
    ]
}

/// Whether a decoder accepts the input.
///
/// # Panics
/// If a decoded frame does not survive another round trip.
pub fn decodes(input: &[u8]) -> bool {
    let input = Bytes::copy_from_slice(input);
    let published = decode_frame(input.clone()).map(|decoded| {
        assert_eq!(decode_frame(frame(decoded.0, &decoded.1)).ok(), Some(decoded));
    });
    let census = Census::decode(input.clone()).map(|census| {
        assert_eq!(Census::decode(census.encode()).ok(), Some(census));
    });
    published.or(census).or(add_answer(&mut BTreeMap::new(), input)).is_ok()
}
