//! Admission and publishing for pub/sub, shared by the Redis protocol and the generic `Call`.

use std::sync::Arc;

use raftcache_base::auth::User;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::pubsub::{ChannelMessage, detach_messages, has_published_before};
use raftcache_core::types::{Error, Reason, RequestId, RespValue};
use raftcache_service::{Execute, Permit};
use xxhash_rust::xxh3::Xxh3;

use crate::front_end::RequestContext;

/// Admits a pub/sub command, which publishes `messages` if it has any. A client that `waits` is not refused for load.
///
/// # Errors
/// A rate limit, overload, or a node that starts or stops. All are `Rejected`.
pub(crate) async fn admit<'s>(
    service: &'s dyn Execute,
    messages: &[ChannelMessage],
    user: Option<&User>,
    call: RequestContext<'_>,
    waits: bool,
) -> Result<(&'s Arc<Broker>, Permit<'s>), Error> {
    if let Some(shedder) = service.shedder() {
        let address = call.activity.and_then(|activity| Some(activity.client.address.get()?.ip()));
        shedder.admit_keyless(messages.len().max(1), user, address, now())?;
    }
    let bytes = (!waits).then(|| messages.iter().map(ChannelMessage::bytes).sum());
    let permit = service.admit_pubsub(bytes, call.arrived, call.deadline).await?;
    Ok((service.broker().ok_or(Reason::NotReady)?, permit))
}

/// Call it before the reply of a script goes to its client. If it answers a retry, a failed leader may still have the
/// script's messages, which the client's next ones must not overtake.
pub(crate) async fn follow_first_attempt(broker: Option<&Arc<Broker>>, reply: &RespValue) {
    if let Some(broker) = broker.filter(|_| has_published_before(reply)) {
        Box::pin(broker.follow_all_commits()).await;
    }
}

/// Publishes the messages that the reply of a committed script carries, and returns the reply for the client.
pub(crate) async fn finish_script(broker: Option<&Arc<Broker>>, reply: RespValue) -> RespValue {
    follow_first_attempt(broker, &reply).await;
    let mut messages = Vec::new();
    let reply = detach_messages(reply, &mut messages);
    if let Some(broker) = broker.filter(|_| !messages.is_empty()) {
        Box::pin(broker.publish(&messages)).await;
    }
    reply
}

/// `PUBLISH` through `Call`. Nodes recognise a retry by its request id and its contents.
///
/// # Errors
/// Fails as `admit` does.
pub(crate) async fn publish_once(
    service: &dyn Execute,
    message: ChannelMessage,
    id: Option<RequestId>,
    user: Option<&User>,
    call: RequestContext<'_>,
) -> Result<RespValue, Error> {
    let retry_id = id.map(|id| user.map_or(id, |user| user.scope(id))).map(|id| {
        let mut hash =
            Xxh3::with_seed(2 * message.channel.len() as u64 + u64::from(message.is_sharded));
        for part in [
            &id.session.to_le_bytes()[..],
            &id.sequence.to_le_bytes(),
            &message.channel,
            &message.payload,
        ] {
            hash.update(part);
        }
        hash.digest128()
    });
    let messages = [ChannelMessage { retry_id, ..message }];
    let (broker, _permit) = admit(service, &messages, user, call, false).await?;
    Ok(count_reply(broker.publish(&messages).await.into_iter().sum()))
}

pub(crate) fn count_reply(count: u64) -> RespValue {
    RespValue::Integer(i64::try_from(count).unwrap_or(i64::MAX))
}
