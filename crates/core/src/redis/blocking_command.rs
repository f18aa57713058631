//! The waiting side of the rows with the flag `blocking`: their keys and timeout, the read that shows whether a key is
//! ready, and the command for a part of the keys. The rows themselves never wait.

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use super::arguments::{multi_pop, timeout_seconds};
use super::call::call_errors::is_wrong_type_or_no_group;
use super::parse::is;
use super::plan::{Context, Plan};
use super::row::Row;
use super::streams::arguments;
use super::streams::group_read::{idle_call, readiness_call};
use super::{command_table, locks};
use crate::collection::StreamId;
use crate::types::commands::fields::Limits;
use crate::types::waiting::{Awaited, GroupReader};
use crate::types::{
    Answer, Call, Command, Consistency, Database, Error, Inspect, Lock, Query, Reason, RespValue,
    ShardAnswer, TransactionStep,
};

/// The `COUNT` of a blocking `XREADGROUP` that has none. A whole backlog could exceed the limits on every attempt.
const GROUP_COUNT_DEFAULT: usize = 10_000;
/// After a refusal for its size, a consumer asks for one part in this many.
const GROUP_COUNT_DIVISOR: u128 = 8;

/// The blocking form of a row. It returns `None` as `BlockingCommand::parse` does.
pub(super) type BlockingFn = fn(Arc<Call>) -> Option<BlockingCommand>;

/// A well-formed command that waits if its keys have nothing for it.
#[derive(Clone, Debug)]
pub struct BlockingCommand {
    pub awaited: Awaited,
    /// `None` waits without end.
    pub timeout_ms: Option<u64>,
    /// For each awaited key, see `WantedKey::wanted`. `None` for a `$` that is not resolved yet.
    pub wanted: Vec<Option<u128>>,
    /// See `WaitCheck::reader`.
    pub reader: Option<GroupReader>,
    form: NonBlockingForm,
    /// The argument of the call that counts the keys.
    count_at: Option<usize>,
}

#[derive(Clone, Debug)]
enum NonBlockingForm {
    /// Its first `wanted.len()` keys are awaited; a further one is a destination.
    Call(Arc<Call>),
    Lock(Lock),
}

impl BlockingCommand {
    /// `None` if the command never waits: it has no `BLOCK` or `WAIT`, or its row will refuse its arguments.
    pub fn parse(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Option<Self> {
        if !may_wait(row, args) {
            return None;
        }
        if row.group == locks::GROUP {
            return locks::blocking_acquire(args, context);
        }
        row.as_call()?.blocking?(call_of(row.plan(args, context).ok()?)?)
    }

    /// Waits for a lock.
    pub fn of_lock(lock: Lock, wait_ms: u64) -> Self {
        BlockingCommand {
            awaited: Awaited::Lock,
            timeout_ms: Some(wait_ms),
            wanted: vec![Some(1)],
            reader: None,
            form: NonBlockingForm::Lock(lock),
            count_at: None,
        }
    }

    /// The lock that the command waits for, if any.
    pub fn lock(&self) -> Option<&Lock> {
        match &self.form {
            NonBlockingForm::Lock(lock) => Some(lock),
            NonBlockingForm::Call(_) => None,
        }
    }

    /// Only for a command on collections.
    fn call(&self) -> &Call {
        match &self.form {
            NonBlockingForm::Call(call) => call,
            NonBlockingForm::Lock(_) => unreachable!("a lock is neither popped nor read"),
        }
    }

    /// Waits for one element in any key. The last argument is the timeout.
    pub(super) fn of_pop(call: Arc<Call>, awaited: Awaited) -> Option<Self> {
        let timeout_ms = timeout_seconds(call.args.last()?).ok()?;
        let wanted = vec![Some(1); call.keys.len()];
        let form = NonBlockingForm::Call(call);
        Some(BlockingCommand { awaited, timeout_ms, wanted, reader: None, form, count_at: None })
    }

    /// Waits for one element in the first key; the second is a destination. The last argument is the timeout.
    pub(super) fn of_move(call: Arc<Call>, awaited: Awaited) -> Option<Self> {
        let mut command = Self::of_pop(call, awaited)?;
        command.wanted.truncate(1);
        Some(command)
    }

    /// For `timeout numkeys key... end [COUNT count]`.
    pub(super) fn of_multi_pop(call: Arc<Call>, awaited: Awaited, ends: [&str; 2]) -> Option<Self> {
        let [timeout, _, rest @ ..] = &call.args[..] else { return None };
        let timeout_ms = timeout_seconds(timeout).ok()?;
        let wanted = vec![Some(multi_pop(rest, ends).ok()?.1 as u128); call.keys.len()];
        let form = NonBlockingForm::Call(call);
        Some(BlockingCommand { awaited, timeout_ms, wanted, reader: None, form, count_at: Some(1) })
    }

    /// Waits for entries after the ids that end the arguments.
    pub(super) fn of_streams(call: Arc<Call>, timeout_ms: Option<u64>) -> Option<Self> {
        let after = |id: &Bytes| match id {
            _ if is(id, "$") => Some(None),
            _ if is(id, "+") => Some(Some(0)),
            _ => entry_id(id).map(Some),
        };
        let wanted = call.args[id_positions(&call)].iter().map(after).collect::<Option<_>>()?;
        Some(BlockingCommand {
            awaited: Awaited::Stream,
            timeout_ms,
            wanted,
            reader: None,
            form: NonBlockingForm::Call(call),
            count_at: None,
        })
    }

    /// Waits for undelivered entries. A `count` of `usize::MAX` stands for none.
    pub(super) fn of_group(
        call: Arc<Call>,
        reader: GroupReader,
        count: usize,
        timeout_ms: Option<u64>,
    ) -> Self {
        let count = if count == usize::MAX { GROUP_COUNT_DEFAULT } else { count };
        let (awaited, wanted) =
            (Awaited::ConsumerGroup, vec![Some(count as u128); call.keys.len()]);
        let form = NonBlockingForm::Call(call);
        BlockingCommand { awaited, timeout_ms, wanted, reader: Some(reader), form, count_at: None }
    }

    /// Whether it is an `XREADGROUP` with `CLAIM`.
    pub fn claims(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.min_idle_ms.is_some())
    }

    /// Makes a consumer ask for fewer entries. Returns false if it cannot, or the command is no `XREADGROUP`.
    pub fn lower_count(&mut self) -> bool {
        let (Some(_), Some(count @ 2..)) = (&self.reader, self.wanted[0]) else { return false };
        self.wanted
            .fill(Some(count.div_ceil(GROUP_COUNT_DIVISOR).min(GROUP_COUNT_DEFAULT as u128)));
        true
    }

    /// An `XREADGROUP` that delivers nothing: it reads the pending entries at the end of all ids. It creates the consumer,
    /// and marks it as seen.
    pub fn mark_seen(&self, keys: &[usize]) -> Command {
        self.group_read(keys, &StreamId::from_number(u128::MAX - 1).to_string().into())
    }

    fn group_read(&self, keys: &[usize], id: &Bytes) -> Command {
        let mut args = self.call().args[..id_positions(self.call()).start - 1].to_vec();
        // The last `COUNT` decides.
        let count = Bytes::from(self.wanted[0].unwrap_or(0).to_string());
        args.extend([Bytes::from("count"), count, Bytes::from("streams")]);
        args.extend(keys.iter().map(|_| id.clone()));
        let keys = keys.iter().map(|at| self.call().keys[*at].clone()).collect();
        Command::Call(Arc::new(Call { keys, args, ..*self.call() }))
    }

    /// The stored keys that the command waits for, in its order of preference.
    pub fn awaited_keys(&self) -> &[Bytes] {
        &self.all_keys()[..self.wanted.len()]
    }

    /// The awaited keys, and the destination of a move.
    pub fn all_keys(&self) -> &[Bytes] {
        match &self.form {
            NonBlockingForm::Call(call) => &call.keys,
            NonBlockingForm::Lock(lock) => std::slice::from_ref(&lock.key),
        }
    }

    /// Bytes of its keys and arguments.
    pub fn size_bytes(&self) -> usize {
        let args = match &self.form {
            NonBlockingForm::Call(call) => &call.args[..],
            NonBlockingForm::Lock(lock) => std::slice::from_ref(&lock.owner),
        };
        self.all_keys().iter().chain(args).map(|arg| size_of::<Bytes>() + arg.len()).sum()
    }

    /// The pop from the awaited keys with these indices.
    pub fn pop(&self, keys: &[usize]) -> Command {
        if self.reader.is_some() {
            return self.group_read(keys, &">".into());
        }
        let mut call = Call::clone(self.call());
        call.keys.splice(..self.wanted.len(), keys.iter().map(|at| self.call().keys[*at].clone()));
        if let Some(at) = self.count_at {
            call.args[at] = keys.len().to_string().into();
        }
        Command::Call(Arc::new(call))
    }

    /// The `XREAD` of one stream; `None` while its `$` is not resolved.
    pub fn stream_read(&self, at: usize) -> Option<Query> {
        let after = self.wanted[at]?;
        let mut args = self.call().args[..id_positions(self.call()).start].to_vec();
        let id = &self.call().args[args.len() + at];
        args.push(if is(id, "$") {
            StreamId::from_number(after).to_string().into()
        } else {
            id.clone()
        });
        let keys = vec![self.call().keys[at].clone()];
        Some(Query::Call(Arc::new(Call { keys, args, ..*self.call() })))
    }
}

/// A quick test, without parsing: the commands of streams wait only with `BLOCK`, and a lock only with `WAIT`.
pub fn may_wait(row: &Row, args: &[Bytes]) -> bool {
    row.blocks
        && match row.group {
            "stream" => args.iter().any(|arg| is(arg, "block")),
            locks::GROUP => args.get(locks::WAIT_AT).is_some(),
            _ => true,
        }
}

/// Where the ids stand among the arguments of an `XREAD`.
fn id_positions(call: &Call) -> Range<usize> {
    call.args.len().saturating_sub(call.keys.len())..call.args.len()
}

/// A stream's entry id as one number with the same order.
fn entry_id(text: &[u8]) -> Option<u128> {
    arguments::entry_id(text).ok().map(StreamId::number)
}

fn call_of(plan: Plan) -> Option<Arc<Call>> {
    match plan {
        Plan::Step { step: TransactionStep::Write(Command::Call(call)), .. }
        | Plan::Step { step: TransactionStep::Read(Query::Call(call)), .. } => Some(call),
        _ => None,
    }
}

/// The read whose answer `available` takes. Only a wait for a consumer group uses `group`.
pub fn readiness_query(awaited: Awaited, stored_key: &Bytes, group: &Bytes) -> Query {
    static LIST: LazyLock<Arc<Call>> = LazyLock::new(|| planned("llen key"));
    static SORTED_SET: LazyLock<Arc<Call>> = LazyLock::new(|| planned("zcard key"));
    static STREAM: LazyLock<Arc<Call>> = LazyLock::new(|| planned("xrevrange key + - count 1"));
    let call: &Call = match awaited {
        Awaited::List => &LIST,
        Awaited::SortedSet => &SORTED_SET,
        Awaited::Stream => &STREAM,
        Awaited::Lock => return Query::Inspect(Inspect { key: stored_key.clone() }),
        Awaited::ConsumerGroup => {
            return Query::Call(Arc::new(readiness_call(stored_key, std::slice::from_ref(group))));
        }
    };
    Query::Call(Arc::new(Call { keys: vec![stored_key.clone()], args: call.args.clone(), ..*call }))
}

fn planned(line: &'static str) -> Arc<Call> {
    let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
    let (limits, consistency) = (&Limits::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    let plan = command_table::find(&args[0]).and_then(|row| row.plan(&args, &context).ok());
    plan.and_then(call_of).expect("each line is a well-formed call")
}

/// How many elements a push is expected to add to its key, if that is empty. `None` for other calls.
pub fn pushed_elements(call: &Call) -> Option<(Awaited, usize)> {
    match command_table::row_of(call.id)?.name {
        "lpush" | "rpush" => Some((Awaited::List, call.args.len())),
        "zadd" => {
            let is_option =
                |arg: &Bytes| ["nx", "gt", "lt", "ch", "incr"].iter().any(|name| is(arg, name));
            let rest = &call.args[call.args.iter().position(|arg| !is_option(arg))?..];
            (!is(&rest[0], "xx")).then_some((Awaited::SortedSet, rest.len() / 2))
        }
        _ => None,
    }
}

/// The read for `KeyReadiness::is_unseen`, which `available` then answers with 0.
pub fn seen_query(stored_key: &Bytes, reader: &GroupReader) -> Query {
    Query::Call(Arc::new(readiness_call(
        stored_key,
        &[reader.group.clone(), reader.consumer.clone()],
    )))
}

/// The read of whether a consumer with `CLAIM` can take over an entry.
pub fn idle_query(stored_key: &Bytes, reader: &GroupReader) -> Option<Query> {
    Some(Query::Call(Arc::new(idle_call(stored_key, reader, reader.min_idle_ms?))))
}

/// See `KeyReadiness::available`.
///
/// # Errors
/// `NotOwner` if the key's slot has left the shard.
pub fn available(answer: &Answer) -> Result<Option<u128>, Error> {
    let reply = match answer {
        Answer::Resp(packed, _) => packed.unpack(),
        // A lock is available while its key is absent.
        Answer::Meta(found) => return Ok(Some(found.is_none().into())),
        Answer::NotOwner(epoch) => return Err(Reason::NotOwner { epoch: *epoch }.into()),
        _ => return Err(ShardAnswer::mismatch()),
    };
    let available = match reply.expanded() {
        RespValue::Error(text) if is_wrong_type_or_no_group(&text) => {
            return Ok(None);
        }
        RespValue::Error(text) => return Err(Reason::ReadFailed { detail: text.into() }.into()),
        RespValue::Integer(length) => u128::try_from(length).ok(),
        RespValue::Array(entries) => entries.first().map_or(Some(0), id_of_entry),
        _ => None,
    };
    available.map(Some).ok_or_else(ShardAnswer::mismatch)
}

fn id_of_entry(entry: &RespValue) -> Option<u128> {
    let RespValue::Array(id_and_fields) = entry else { return None };
    let RespValue::Bulk(id) = id_and_fields.first()? else { return None };
    entry_id(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::tests::step;

    fn parse(line: &'static str) -> Option<BlockingCommand> {
        let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
        let (limits, consistency) = (&Limits::default(), Consistency::Linearizable);
        let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
        BlockingCommand::parse(command_table::find(&args[0]).unwrap(), &args, &context)
    }

    #[test]
    fn each_command_names_its_keys_its_count_and_its_timeout() {
        for (line, awaited, timeout_ms, wanted) in [
            ("BLPOP a b 0", Awaited::List, None, &[Some(1), Some(1)][..]),
            ("BRPOP a 1.5", Awaited::List, Some(1_500), &[Some(1)]),
            ("BRPOPLPUSH a b 1", Awaited::List, Some(1_000), &[Some(1)]),
            ("BLMOVE a b left RIGHT 0", Awaited::List, None, &[Some(1)]),
            ("BLMPOP 0 2 a b LEFT COUNT 3", Awaited::List, None, &[Some(3), Some(3)]),
            ("BZPOPMIN a 0", Awaited::SortedSet, None, &[Some(1)]),
            ("LOCK.ACQUIRE a me 9 wait 7", Awaited::Lock, Some(7), &[Some(1)]),
            ("BZPOPMAX a 0", Awaited::SortedSet, None, &[Some(1)]),
            (
                "XREADGROUP GROUP g c BLOCK 0 COUNT 2 STREAMS a >",
                Awaited::ConsumerGroup,
                None,
                &[Some(2)],
            ),
            ("BZMPOP 2 1 a MAX", Awaited::SortedSet, Some(2_000), &[Some(1)]),
            (
                "XREAD BLOCK 7 COUNT 2 STREAMS a b $ 1",
                Awaited::Stream,
                Some(7),
                &[None, Some(1 << 64)],
            ),
        ] {
            let parsed = parse(line).expect(line);
            assert_eq!((parsed.awaited, parsed.timeout_ms), (awaited, timeout_ms), "{line}");
            assert_eq!(parsed.wanted, wanted, "{line}");
            assert_eq!(readiness_query(awaited, &"a".into(), &"g".into()).key().unwrap(), "a");
        }
    }

    #[test]
    fn a_push_counts_the_elements_for_an_empty_key() {
        let pushed = |line: &[&'static str]| pushed_elements(step(line).call().unwrap());
        assert_eq!(pushed(&["LPUSH", "a", "x", "y"]), Some((Awaited::List, 2)));
        assert_eq!(pushed(&["ZADD", "a", "NX", "CH", "1", "x"]), Some((Awaited::SortedSet, 1)));
        assert_eq!(pushed(&["ZADD", "a", "CH", "XX", "1", "x"]), None);
        assert_eq!(pushed(&["LPUSHX", "a", "x"]), None);
    }

    #[test]
    fn a_malformed_command_does_not_wait() {
        for line in [
            "LPOP a",
            "LOCK.ACQUIRE a me 9",
            "LOCK.ACQUIRE a me 9 WAIT 0",
            "LOCK.ACQUIRE a me 0 WAIT 7",
            "BLPOP a -1",
            "BLMOVE a b up left 0",
            "BLMPOP 0 1 a LEFT COUNT 0",
            "BZMPOP 0 9 a MIN",
            "XREAD STREAMS a 0",
            "XREADGROUP GROUP g block STREAMS a >",
            "XREADGROUP GROUP g c BLOCK 0 STREAMS a b > 0",
            "XREAD BLOCK 0 STREAMS a >",
            "XREAD BLOCK 0 COUNT x STREAMS a 0",
        ] {
            assert!(parse(line).is_none(), "{line}");
        }
    }

    #[test]
    fn a_part_is_the_command_that_a_client_would_send_for_those_keys() {
        let pop = |line, keys| TransactionStep::Write(parse(line).unwrap().pop(keys));
        assert_eq!(pop("BLMPOP 0 3 a b c LEFT", &[1]), step(&["BLMPOP", "0", "1", "b", "LEFT"]));
        assert_eq!(pop("BRPOPLPUSH a b 0", &[0]), step(&["BRPOPLPUSH", "a", "b", "0"]));
        let xread = parse("XREAD BLOCK 0 STREAMS a b $ 5-6").unwrap();
        assert_eq!(xread.stream_read(0), None);
        let read = TransactionStep::Read(xread.stream_read(1).unwrap());
        assert_eq!(read, step(&["XREAD", "BLOCK", "0", "STREAMS", "b", "5-6"]));
    }
}
