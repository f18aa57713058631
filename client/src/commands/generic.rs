//! Any Redis data command, by its name and arguments.

use std::time::Duration;

use bytes::Bytes;

use super::other_answer;
use crate::ask::{Answer, Ask};
use crate::attempts::Attempts;
use crate::calls::{Client, Task};
use crate::error::{Error, Failure};
use crate::pb::call_reply::{Kind, List, Pair};
use crate::requests::GetOptions;
use crate::shared::retry_rules::ignores_request_id;
use crate::{Outcome, messages, pb};

/// Added to the first attempt of a script: the default of the nodes' `limits.script_time_max`. Without it, a script
/// that never ends would time out before the node stops it, and would be sent again.
const SCRIPT_WAIT: Duration = Duration::from_secs(5);

/// The reply to a Redis command, with the types of RESP3.
#[derive(Clone, PartialEq, Debug)]
pub enum CallReply {
    /// A simple string, such as `OK`.
    Status(String),
    /// The command's own error, such as `ERR syntax error`. A script keeps the writes that it made before its error.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A bulk string.
    Value(Bytes),
    /// No value.
    Null,
    /// A floating-point number.
    Double(f64),
    /// The decimal digits of an integer of any size.
    BigNumber(String),
    /// A boolean.
    Bool(bool),
    /// An array.
    Array(Vec<CallReply>),
    /// Keys and their values, in the order of the reply.
    Map(Vec<(CallReply, CallReply)>),
    /// A set.
    Set(Vec<CallReply>),
    /// An out-of-band message.
    Push(Vec<CallReply>),
    /// Text for people.
    Verbatim {
        /// Three letters, such as `txt`.
        format: String,
        /// The text.
        text: String,
    },
}

impl CallReply {
    fn of(message: Option<pb::CallReply>) -> Result<CallReply, Failure> {
        let items = |list: List| -> Result<Vec<CallReply>, Failure> {
            list.items.into_iter().map(Some).map(CallReply::of).collect()
        };
        let pair = |pair: Pair| -> Result<(CallReply, CallReply), Failure> {
            Ok((CallReply::of(pair.key)?, CallReply::of(pair.value)?))
        };
        let kind = message.and_then(|message| message.kind);
        Ok(match kind.ok_or_else(|| Failure::bad_answer("a reply of an unknown type"))? {
            Kind::Status(status) => CallReply::Status(status),
            Kind::Error(error) => CallReply::Error(error),
            Kind::Integer(number) => CallReply::Integer(number),
            Kind::Value(text) => CallReply::Value(text.into()),
            Kind::ValueBytes(bytes) => CallReply::Value(bytes),
            Kind::NullValue(_) => CallReply::Null,
            Kind::DoubleValue(number) => CallReply::Double(number),
            Kind::BigNumber(digits) => CallReply::BigNumber(digits),
            Kind::BoolValue(truth) => CallReply::Bool(truth),
            Kind::Array(list) => CallReply::Array(items(list)?),
            Kind::Set(list) => CallReply::Set(items(list)?),
            Kind::Push(list) => CallReply::Push(items(list)?),
            Kind::Map(map) => {
                CallReply::Map(map.pairs.into_iter().map(pair).collect::<Result<_, Failure>>()?)
            }
            Kind::Verbatim(verbatim) => {
                CallReply::Verbatim { format: verbatim.format, text: verbatim.text }
            }
        })
    }
}

pub(super) fn read(answer: Answer, attempts: &Attempts) -> Result<CallReply, Failure> {
    let Answer::Call(response, _) = answer else { return other_answer("a call") };
    match CallReply::of(response.reply)? {
        // INV-5: this node lacks the script, but an earlier attempt may have run it. The caller must not take
        // `NOSCRIPT` as permission to send `EVAL`.
        CallReply::Error(text) if attempts.may_have_applied() && text.starts_with("NOSCRIPT") => {
            let reason = "script_not_run".to_owned();
            Err(Failure { outcome: Outcome::Rejected, reason, ..Failure::bad_answer(text) })
        }
        reply => Ok(reply),
    }
}

/// Whether the node may hold this command until a key has an element, or a lock is free.
#[doc(hidden)]
pub fn may_block(args: &[Bytes]) -> bool {
    const POPS: [&str; 8] =
        ["blmove", "blmpop", "blpop", "brpop", "brpoplpush", "bzmpop", "bzpopmax", "bzpopmin"];
    let is = |arg: &Bytes, word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    let Some((name, rest)) = args.split_first() else { return false };
    POPS.iter().any(|pop| is(name, pop))
        || (is(name, "lock.acquire") && rest.get(3).is_some_and(|arg| is(arg, "wait")))
        || ((is(name, "xread") || is(name, "xreadgroup"))
            && rest.iter().any(|arg| is(arg, "block")))
}

impl Client {
    /// Runs a Redis data command in database 0, for example `client.call(["SETBIT", "k", "7", "1"])`. The command's own
    /// error, such as a syntax error or `WRONGTYPE`, is a [`CallReply::Error`].
    ///
    /// The client does not know a command's keys, or whether it writes. So it sends every command to any node, which
    /// forwards it, and retries it under a request id. A script must declare its keys. `ACL SETUSER`,
    /// `ACL DELUSER` and the changes of `FUNCTION` are not retried once they may have been applied.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does: even a read's outcome can be `Unknown`. `invalid_argument` for `KEYS`, `RANDOMKEY` and
    /// commands about the connection or the server, except `ACL`.
    pub async fn call(
        &self,
        args: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<CallReply, Error> {
        self.call_with(args, GetOptions::default()).await
    }

    /// Runs a Redis command as [`Client::call`] does. A read has the given consistency; writes and scripts ignore it.
    ///
    /// # Errors
    /// Fails as [`Client::call`] does.
    pub async fn call_with(
        &self,
        args: impl IntoIterator<Item = impl AsRef<[u8]>>,
        options: GetOptions,
    ) -> Result<CallReply, Error> {
        let args_bytes: Vec<Bytes> =
            args.into_iter().map(|arg| Bytes::copy_from_slice(arg.as_ref())).collect();
        let is_script = ["eval", "fcall"].iter().any(|prefix| {
            let start = args_bytes.first().and_then(|name| name.get(..prefix.len()));
            start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
        });
        let wait = if is_script { SCRIPT_WAIT } else { Duration::ZERO };
        // A change of users or libraries has only one attempt. It gets the whole deadline, as does a command that may block.
        let wait = if ignores_request_id(&args_bytes) || may_block(&args_bytes) {
            self.deadline
        } else {
            wait
        };
        let (consistency, max_staleness) = messages::consistency(options.consistency);
        let ticket = self.ticket()?;
        let ask = Ask::Call(pb::CallRequest {
            args: Vec::new(),
            args_bytes,
            request_id: Some(ticket.id()),
            consistency,
            max_staleness,
        });
        let client =
            self.within(self.deadline_with(if is_script { SCRIPT_WAIT } else { Duration::ZERO }));
        client.run_call(Task { wait, ..Task::of_all_keys(ask, true) }, read).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    #[test]
    fn a_change_of_users_is_not_sent_again_after_a_lost_attempt() {
        for (words, sent, is_retried) in [
            (["ACL", "SETUSER"], true, false),
            (["acl", "deluser"], true, false),
            (["ACL", "SETUSER"], false, true),
            (["ACL", "LIST"], true, true),
        ] {
            let args_bytes = words.map(Bytes::from).to_vec();
            let task = Task::of_all_keys(
                Ask::Call(pb::CallRequest { args_bytes, ..Default::default() }),
                true,
            );
            assert_eq!(
                task.limit_retry(Failure::silent(sent, "reset")).again(),
                is_retried,
                "{words:?}"
            );
        }
    }

    #[test]
    fn a_missing_script_is_no_reply_after_a_lost_attempt() {
        let reply = pb::CallReply { kind: Some(Kind::Error("NOSCRIPT none".to_owned())) };
        let answer = Answer::Call(pb::CallResponse { reply: Some(reply) }, None);
        let mut attempts = Attempts::new(true, &Options::new(["a:1"]));
        let first = read(answer.clone(), &attempts);
        assert_eq!(first, Ok(CallReply::Error("NOSCRIPT none".to_owned())));
        attempts.failed(Failure::silent(true, "connection reset"), 0.5);
        let failure = read(answer, &attempts).unwrap_err();
        assert!(!failure.again());
        assert_eq!(attempts.final_error(failure, true).outcome, Outcome::Unknown);
    }
}
