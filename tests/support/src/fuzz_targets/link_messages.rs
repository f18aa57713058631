//! The request and the messages between a follower cluster and its source.

use bytes::Bytes;
use raftcache_core::feed::{Cursor, FeedEvent};
use raftcache_core::types::libraries::{FunctionInfo, Library};
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{RoutingEpoch, SlotSet};
use raftcache_service::follow::link_format::{
    ChunkJoiner, LinkMessage, LinkRequest, LinkStep, SourceIdentity,
};

use super::Target;

pub fn link_messages() -> Target {
    let request = LinkRequest {
        slots: SlotSet::all(),
        cursor: Cursor::new(7),
        bytes_per_second: 1 << 20,
        has_kept_keys: true,
        libraries_after: RoutingEpoch(3),
    };
    let events = vec![FeedEvent::ListingBegan { slots: SlotSet::all() }];
    let step = LinkMessage::Step(LinkStep {
        events,
        cursor: Cursor::new(7),
        version_epoch: 1,
        sent_ms: 900,
        age_ms: Some(0),
    });
    let greeting = LinkMessage::Greeting(SourceIdentity {
        cluster_id: 7,
        version_epoch: 1,
        redis_addr: Some("east:6379".to_owned()),
    });
    let functions = vec![FunctionInfo { name: "f".to_owned(), description: None, flags: 1 }];
    let library =
        Library { name: "l".to_owned(), source: ScriptSource::new("x".into()), functions };
    let libraries = LinkMessage::Libraries(RoutingEpoch(4), vec![library]);
    let valid = [libraries.encode(), request.encode(), greeting.encode(), step.encode()];
    Target::new(valid.into_iter().chain(step.chunks()), |input| {
        let input = Bytes::copy_from_slice(input);
        let request = LinkRequest::decode(input.clone())
            .map(|request| assert_eq!(LinkRequest::decode(request.encode()), Ok(request)));
        let message = LinkMessage::decode(input.clone())
            .map(|message| assert_eq!(LinkMessage::decode(message.encode()), Ok(message)));
        matches!(ChunkJoiner::default().push(input), Ok(Some(_)))
            || request.is_ok()
            || message.is_ok()
    })
}
