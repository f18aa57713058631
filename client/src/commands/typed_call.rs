//! A Redis command whose key, kind and reply type the client knows. It goes straight to the key's leader.

use std::time::Duration;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::generic::{self, CallReply};
use crate::ask::{Answer, Ask};
use crate::attempts::Attempts;
use crate::calls::{Client, Task};
use crate::error::{Error, Failure};
use crate::requests::Consistency;
use crate::shared::clock::now;
use crate::{Outcome, messages, pb};

/// Longest wait of one blocking request. A longer wait is a series of requests, so that a hung node is noticed.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Redis's timeout 0 would wait forever.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// Converts a reply; `None` if it has another type.
type Convert<T> = fn(CallReply) -> Option<T>;

#[derive(Clone)]
pub(super) struct TypedCall<'a> {
    client: &'a Client,
    /// The name, the key, then the other arguments.
    args: Vec<Bytes>,
}

impl Client {
    pub(super) fn typed(&self, name: &'static str, key: impl AsRef<[u8]>) -> TypedCall<'_> {
        TypedCall { client: self, args: vec![name.into()] }.arg(key)
    }
}

impl TypedCall<'_> {
    pub fn arg(mut self, arg: impl AsRef<[u8]>) -> Self {
        self.args.push(Bytes::copy_from_slice(arg.as_ref()));
        self
    }

    pub fn number(self, number: impl ToString) -> Self {
        self.arg(number.to_string())
    }

    pub fn args(self, args: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        args.into_iter().fold(self, Self::arg)
    }

    pub fn pairs(
        self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Self {
        pairs.into_iter().fold(self, |call, (first, second)| call.arg(first).arg(second))
    }

    pub async fn read<T>(self, convert: Convert<T>) -> Result<T, Error> {
        convert(self.send(false, Duration::ZERO).await?)
            .ok_or_else(|| wrong_reply(Outcome::Rejected))
    }

    pub async fn write<T>(self, convert: Convert<T>) -> Result<T, Error> {
        convert(self.send(true, Duration::ZERO).await?).ok_or_else(|| wrong_reply(Outcome::Unknown))
    }

    /// Repeats a pop whose last argument is its timeout, until it returns an element or `timeout` has passed.
    pub async fn block<T>(
        self,
        timeout: Duration,
        convert: Convert<T>,
    ) -> Result<Option<T>, Error> {
        let started = now();
        loop {
            let wait = timeout.saturating_sub(now() - started).clamp(WAIT_MIN, WAIT_MAX);
            match self.clone().number(wait.as_secs_f64()).send(true, wait).await? {
                CallReply::Null if now() - started < timeout => {}
                CallReply::Null => return Ok(None),
                reply => {
                    return convert(reply).map(Some).ok_or_else(|| wrong_reply(Outcome::Unknown));
                }
            }
        }
    }

    async fn send(self, writes: bool, wait: Duration) -> Result<CallReply, Error> {
        let slot = slot_of(&self.args[1]);
        let ticket = writes.then(|| self.client.ticket()).transpose()?;
        let (consistency, max_staleness) = messages::consistency(Consistency::Linearizable);
        let ask = Ask::Call(pb::CallRequest {
            args_bytes: self.args,
            request_id: ticket.as_ref().map(|ticket| ticket.id()),
            consistency,
            max_staleness,
            ..Default::default()
        });
        let task = if writes {
            Task::write(ask, slot)
        } else {
            Task::read(ask, slot, Consistency::Linearizable)
        };
        self.client.run_call(Task { wait, ..task }, reply_or_failure).await
    }
}

/// A collection command that returns an error has changed nothing.
fn reply_or_failure(answer: Answer, attempts: &Attempts) -> Result<CallReply, Failure> {
    match generic::read(answer, attempts)? {
        CallReply::Error(text) => {
            let reason = if text.starts_with("WRONGTYPE") { "wrong_kind" } else { "command_error" };
            Err(Failure {
                outcome: Outcome::Rejected,
                reason: reason.to_owned(),
                ..Failure::bad_answer(text)
            })
        }
        reply => Ok(reply),
    }
}

fn wrong_reply(outcome: Outcome) -> Error {
    Error {
        outcome,
        attempts: 1,
        ..Error::rejected("bad_answer", "the reply has an unexpected type")
    }
}

pub(super) fn integer(reply: CallReply) -> Option<i64> {
    if let CallReply::Integer(number) = reply { Some(number) } else { None }
}

pub(super) fn unsigned(reply: CallReply) -> Option<u64> {
    integer(reply)?.try_into().ok()
}

pub(super) fn boolean(reply: CallReply) -> Option<bool> {
    Some(integer(reply)? != 0)
}

pub(super) fn double(reply: CallReply) -> Option<f64> {
    if let CallReply::Double(number) = reply { Some(number) } else { None }
}

pub(super) fn bulk(reply: CallReply) -> Option<Bytes> {
    if let CallReply::Value(bytes) = reply { Some(bytes) } else { None }
}

pub(super) fn text(reply: CallReply) -> Option<String> {
    String::from_utf8(bulk(reply)?.into()).ok()
}

pub(super) fn nullable<T>(reply: CallReply, convert: Convert<T>) -> Option<Option<T>> {
    if reply == CallReply::Null { Some(None) } else { convert(reply).map(Some) }
}

/// The items of an aggregate. A map gives keys and values in turn, and nil gives none.
pub(super) fn items<T>(reply: CallReply, convert: Convert<T>) -> Option<Vec<T>> {
    match reply {
        CallReply::Array(items) | CallReply::Set(items) => items.into_iter().map(convert).collect(),
        CallReply::Map(pairs) => pairs.into_iter().flat_map(<[_; 2]>::from).map(convert).collect(),
        CallReply::Null => Some(Vec::new()),
        _ => None,
    }
}

/// An aggregate of two items.
pub(super) fn pair<A, B>(
    reply: CallReply,
    first: Convert<A>,
    second: Convert<B>,
) -> Option<(A, B)> {
    let [a, b] = items(reply, Some)?.try_into().ok()?;
    Some((first(a)?, second(b)?))
}

/// Fields and values in turn.
pub(super) fn fields(reply: CallReply) -> Option<Vec<(Bytes, Bytes)>> {
    let items = items(reply, bulk)?;
    items.chunks(2).map(|pair| Some((pair[0].clone(), pair.get(1)?.clone()))).collect()
}
