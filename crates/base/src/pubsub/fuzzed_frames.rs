//! The decoders of pub/sub frames, for fuzzing.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage};
use raftcache_core::types::{NodeId, ShardId};

use super::census::{Census, ChannelFilter, add_answer};
use super::message_frame::{
    BatchContent, BatchId, BroadcastFrame, EncodedBatch, FrameBatch, SenderStatus,
    decode_broadcast, decode_publish, encode_broadcast, encode_publish,
};

pub(super) fn publish(last: BatchId, messages: &[ChannelMessage]) -> Bytes {
    encode_publish(last, [EncodedBatch::of_messages(messages)].iter())
}

pub(super) fn broadcast(frame: &BroadcastFrame) -> Bytes {
    let encode = |batch: &FrameBatch| EncodedBatch::of(&batch.content).after(&batch.predecessors);
    let encoded = Vec::from_iter(frame.batches.iter().map(encode));
    let ages_ms = frame.batches.iter().map(|batch| batch.age_ms);
    encode_broadcast(&frame.status, frame.first, ages_ms.zip(&encoded))
}

/// Valid inputs.
pub fn samples() -> [Bytes; 4] {
    let (channel, payload) = ("news".into(), "text".into());
    let message = ChannelMessage { is_sharded: true, channel, payload, retry_id: Some(7) };
    let census = |filter| Census { kind: ChannelKind::Plain, filter }.encode();
    let (id, messages) = (BatchId { run: 1, number: 2 }, vec![message]);
    let status = SenderStatus { pending_shards: vec![ShardId(3)], ..SenderStatus::default() };
    let batches = vec![
        FrameBatch {
            age_ms: 5,
            predecessors: vec![(NodeId(2), id)],
            content: BatchContent::Messages(messages.clone()),
        },
        FrameBatch {
            age_ms: 0,
            predecessors: Vec::new(),
            content: BatchContent::Loss(vec![NodeId(2)]),
        },
        FrameBatch { age_ms: 0, predecessors: Vec::new(), content: BatchContent::Farewell },
    ];
    [
        publish(id, &messages),
        broadcast(&BroadcastFrame { status, first: 4, batches }),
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
    let published = decode_publish(input.clone()).map(|decoded| {
        assert_eq!(decode_publish(publish(decoded.0, &decoded.1)).ok(), Some(decoded));
    });
    let numbered = decode_broadcast(input.clone()).map(|decoded| {
        assert_eq!(decode_broadcast(broadcast(&decoded)).ok(), Some(decoded));
    });
    let census = Census::decode(input.clone()).map(|census| {
        assert_eq!(Census::decode(census.encode()).ok(), Some(census));
    });
    published.or(numbered).or(census).or(add_answer(&mut BTreeMap::new(), input)).is_ok()
}
