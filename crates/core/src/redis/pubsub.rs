//! The rows of publish and subscribe, and the messages of a script (docs/adr/0024-pubsub.md).

use bytes::Bytes;

use super::error_reply::error_reply;
use super::row::{KeyAccess, Row};
use super::sentinel_events::is_event_channel;
use super::server::ServerCommand::{Help, PubSub, Publish, Subscribe, Unsubscribe};
use crate::types::commands::fields::Limits;
use crate::types::limits::CHANNEL_BYTES_MAX;
use crate::types::validate::{invalid, too_long};
use crate::types::{PackedResp, Reply, RespValue};

/// The three separate name spaces of subscriptions. Tags go over the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChannelKind {
    Plain = 0,
    /// A glob pattern over plain channels.
    Pattern = 1,
    Sharded = 2,
}

impl ChannelKind {
    /// In the order of their tags.
    pub const ALL: [ChannelKind; 3] =
        [ChannelKind::Plain, ChannelKind::Pattern, ChannelKind::Sharded];
}

const SUBSCRIBES: &[&str] = &["pubsub", "noscript", "loading", "stale"];
const PUBLISHES: &[&str] = &["pubsub", "loading", "stale", "fast"];
const INSPECTS: &[&str] = &["pubsub", "loading", "stale"];
/// Cluster clients route a sharded channel like a key.
const NOT_KEY: &[KeyAccess] = &[&["not_key"]];

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::server("psubscribe", -2, Subscribe(ChannelKind::Pattern)).flags(SUBSCRIBES)
        .about("pubsub", "Receive the messages of channels that match patterns"),
    Row::server("publish", 3, Publish(ChannelKind::Plain)).flags(PUBLISHES)
        .about("pubsub", "Send a message to the subscribers of a channel")
        .note("A [message](../guide/pubsub.md) reaches the subscribers of the whole cluster, at most once."),
    Row::server("pubsub", -2, PubSub)
        .about("pubsub", "A container for commands that inspect subscriptions")
        .categories(&[]).subcommands(PUBSUB),
    Row::server("punsubscribe", -1, Unsubscribe(ChannelKind::Pattern)).flags(SUBSCRIBES)
        .about("pubsub", "End subscriptions to patterns"),
    Row::server("spublish", 3, Publish(ChannelKind::Sharded)).flags(PUBLISHES).key(NOT_KEY)
        .about("pubsub", "Send a message to the subscribers of a sharded channel")
        .note("A [message](../guide/pubsub.md) reaches the subscribers of the whole cluster, at most once."),
    Row::server("ssubscribe", -2, Subscribe(ChannelKind::Sharded)).flags(SUBSCRIBES).keys(1, -1, 1, NOT_KEY)
        .about("pubsub", "Receive the messages of sharded channels"),
    Row::server("subscribe", -2, Subscribe(ChannelKind::Plain)).flags(SUBSCRIBES)
        .about("pubsub", "Receive the messages of channels"),
    Row::server("sunsubscribe", -1, Unsubscribe(ChannelKind::Sharded)).flags(SUBSCRIBES).keys(1, -1, 1, NOT_KEY)
        .about("pubsub", "End subscriptions to sharded channels"),
    Row::server("unsubscribe", -1, Unsubscribe(ChannelKind::Plain)).flags(SUBSCRIBES)
        .about("pubsub", "End subscriptions to channels"),
];

#[rustfmt::skip]
const PUBSUB: &[Row] = &[
    Row::server("pubsub|channels", -2, PubSub).flags(INSPECTS)
        .about("pubsub", "List the channels that have subscribers"),
    Row::server("pubsub|help", 2, Help).flags(&["loading", "stale"])
        .about("pubsub", "Show helpful text about the different subcommands").categories(&[]),
    Row::server("pubsub|numpat", 2, PubSub).flags(INSPECTS)
        .about("pubsub", "Count the patterns that have subscribers"),
    Row::server("pubsub|numsub", -2, PubSub).flags(INSPECTS)
        .about("pubsub", "Count the subscribers of channels"),
    Row::server("pubsub|shardchannels", -2, PubSub).flags(INSPECTS)
        .about("pubsub", "List the sharded channels that have subscribers"),
    Row::server("pubsub|shardnumsub", -2, PubSub).flags(INSPECTS)
        .about("pubsub", "Count the subscribers of sharded channels"),
];

/// A published message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChannelMessage {
    pub is_sharded: bool,
    pub channel: Bytes,
    pub payload: Bytes,
    /// An id that all retries of the message share, if the caller has a request id.
    pub retry_id: Option<u128>,
}

impl ChannelMessage {
    /// The message of `PUBLISH` or `SPUBLISH`.
    ///
    /// # Errors
    /// The reply, if the channel or the message is too long, or the channel is one of Sentinel's.
    pub fn parse(kind: ChannelKind, args: &[Bytes], limits: &Limits) -> Result<Self, RespValue> {
        let [_, channel, payload] = args else { return Err(super::parse::syntax_error()) };
        check_length("channel", channel, CHANNEL_BYTES_MAX)?;
        if is_event_channel(channel) {
            let name = String::from_utf8_lossy(channel);
            let problem = format!("'{name}' is reserved for the events of Sentinel");
            return Err(error_reply(&invalid("channel", problem)));
        }
        if payload.len() > limits.value_max {
            let error =
                too_long("message", payload.len(), limits.value_max, limits.value_setting());
            return Err(error_reply(&error));
        }
        let is_sharded = kind == ChannelKind::Sharded;
        Ok(ChannelMessage {
            is_sharded,
            channel: channel.clone(),
            payload: payload.clone(),
            retry_id: None,
        })
    }

    /// The memory that the message takes. No encoding of it is longer.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.channel.len() + self.payload.len()
    }
}

/// Checks the names of channels or patterns.
///
/// # Errors
/// The reply, if one is too long.
pub fn check_channels(names: &[Bytes]) -> Result<(), RespValue> {
    names.iter().try_for_each(|name| check_length("channel", name, CHANNEL_BYTES_MAX))
}

fn check_length(field: &'static str, value: &[u8], max: usize) -> Result<(), RespValue> {
    match value.len() {
        bytes if bytes > max => Err(error_reply(&invalid(
            field,
            format!("has {bytes} bytes; at most {max} are allowed"),
        ))),
        _ => Ok(()),
    }
}

/// The fields of a push for each message. One or two others follow: the keys that the script has read, and its reply.
const MESSAGE_FIELDS: usize = 3;

/// Wraps a script's reply and its messages into a push, which no script can return itself.
pub(crate) fn attach_messages(reply: RespValue, messages: Vec<ChannelMessage>) -> RespValue {
    if messages.is_empty() {
        return reply;
    }
    let fields =
        messages.into_iter().flat_map(|ChannelMessage { is_sharded, channel, payload, .. }| {
            [RespValue::Bool(is_sharded), RespValue::Bulk(channel), RespValue::Bulk(payload)]
        });
    RespValue::Push(fields.chain([reply]).collect())
}

/// Moves the messages that a script's reply carries to `messages`, and returns the reply for the client.
pub fn detach_messages(reply: RespValue, messages: &mut Vec<ChannelMessage>) -> RespValue {
    let RespValue::Push(mut fields) = reply else { return reply };
    let reply = fields.pop().unwrap_or(RespValue::Null);
    read_messages(fields, messages);
    reply
}

fn read_messages(fields: Vec<RespValue>, messages: &mut Vec<ChannelMessage>) {
    let mut fields = fields.into_iter();
    while let (
        Some(RespValue::Bool(is_sharded)),
        Some(RespValue::Bulk(channel)),
        Some(RespValue::Bulk(payload)),
    ) = (fields.next(), fields.next(), fields.next())
    {
        messages.push(ChannelMessage { is_sharded, channel, payload, retry_id: None });
    }
}

/// Whether the reply of a script, a transaction or a sequence carries messages.
pub fn has_messages(reply: &Reply) -> bool {
    match reply {
        Reply::Resp(packed) if packed.is_push() => {
            matches!(packed.unpack(), RespValue::Push(fields) if fields.len() > MESSAGE_FIELDS)
        }
        Reply::Transaction(replies) => replies.iter().any(has_messages),
        _ => false,
    }
}

/// Moves the messages that such a reply carries to `messages`. It keeps the keys that its scripts have read.
pub fn take_messages(reply: &mut Reply, messages: &mut Vec<ChannelMessage>) {
    match reply {
        Reply::Resp(packed) if packed.is_push() => {
            let RespValue::Push(mut fields) = packed.unpack() else { return };
            if fields.len() <= MESSAGE_FIELDS {
                return;
            }
            let mut rest = fields.split_off(fields.len() / MESSAGE_FIELDS * MESSAGE_FIELDS);
            read_messages(fields, messages);
            let value = match rest.len() {
                1 => rest.swap_remove(0),
                _ => RespValue::Push(rest),
            };
            *packed = PackedResp::new(&value);
        }
        Reply::Transaction(replies) => {
            replies.iter_mut().for_each(|reply| take_messages(reply, messages));
        }
        _ => {}
    }
}

/// Whether this is the reply to the retry of a script that has published. The node of its first attempt has the messages.
pub fn has_published_before(reply: &RespValue) -> bool {
    matches!(reply, RespValue::Push(fields) if fields.len() == 1)
}

/// The reply for the log, and so for every retry. That of a script with messages stays alone in its push.
pub(crate) fn without_messages(reply: &Reply) -> Reply {
    match reply {
        Reply::Resp(packed) => {
            let mut messages = Vec::new();
            let value = detach_messages(packed.unpack(), &mut messages);
            let value = if messages.is_empty() { value } else { RespValue::Push(vec![value]) };
            Reply::Resp(PackedResp::new(&value))
        }
        Reply::Transaction(replies) => {
            Reply::Transaction(replies.iter().map(without_messages).collect())
        }
        other => other.clone(),
    }
}
