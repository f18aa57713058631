//! The messages of a remote overlay as bytes. Tags are append only.

use bytes::{BufMut, Bytes, BytesMut};

use super::operand::{KeyOperand, OperandValue};
use super::overlay_message::{
    OverlayAnswer, OverlayRequest, OverlayTask, RequestStart, ShardEffects, TaskResult,
};
use super::room_balance::RoomBalance;
use crate::shard::machine::budgets::request_memory::MemoryElsewhere;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::scripts::keys::ShardRules;
use crate::shard::script_clock::ScriptClock;
use crate::types::commands::fields::{
    get_bool, get_bounded, get_count, get_key, get_option, put_key, put_option,
};
use crate::types::commands::{
    AnchoredReply, PrepareBody, RoomCredit, ScriptSettings, SwapDatabases, ValueOrigin, WholeValue,
};
use crate::types::limits::BATCH_WRITES_MAX;
use crate::types::reply::reply_record::{get_reply, get_slot, put_reply};
use crate::types::wire::{Error, get_u8, get_u32, get_varint, put_bytes, put_varint};
use crate::types::{
    Database, Level, Query, Reply, RequestLimits, RoutingEpoch, SlotSet, Transaction,
    TransactionStep, Watch,
};

const WHAT: &str = "message of an overlay";
const MALFORMED: Error = Error::Malformed { what: WHAT };

/// Before the tag of a task or an answer, if counts of memory follow. Level 4.
const MEMORY_TAG: u8 = 128;
/// Of a task and of an answer. Level 4.
const SERIES_TAG: u8 = 23;

type Decoder<T> = fn(&mut Bytes) -> Result<T, Error>;

fn put_list<T>(out: &mut BytesMut, items: &[T], put: fn(&T, &mut BytesMut)) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| put(item, out));
}

fn get_list<T>(input: &mut Bytes, get: Decoder<T>) -> Result<Vec<T>, Error> {
    let count_max = input.len();
    (0..get_count(input, WHAT, count_max)?).map(|_| get(input)).collect()
}

/// Reads a list of at most one item.
fn get_optional<T>(input: &mut Bytes, get: Decoder<T>) -> Result<Option<T>, Error> {
    get_bool(input, WHAT)?.then(|| get(input)).transpose()
}

/// Reads a series, if one follows. `get` knows no series, so none is nested.
fn get_series<T>(input: &mut Bytes, get: Decoder<T>) -> Result<Option<Vec<T>>, Error> {
    if input.first() != Some(&SERIES_TAG) {
        return Ok(None);
    }
    get_u8(input, WHAT)?;
    (0..get_count(input, WHAT, BATCH_WRITES_MAX)?).map(|_| get(input).map(Some)).collect()
}

fn put_series<T>(out: &mut BytesMut, items: &[T], put: fn(&T, &mut BytesMut)) {
    out.put_u8(SERIES_TAG);
    put_list(out, items, put);
}

fn put_text(out: &mut BytesMut, text: &[Bytes]) {
    put_list(out, text, |text, out| put_bytes(out, text));
}

fn get_optional_text(input: &mut Bytes) -> Result<Option<Bytes>, Error> {
    get_optional(input, |input| get_bounded(input, WHAT, RequestLimits::CEILING.value_bytes))
}

fn get_size(input: &mut Bytes) -> Result<usize, Error> {
    get_count(input, WHAT, RequestLimits::CEILING.work_bytes)
}

/// Writes nothing if all counts are 0.
fn put_memory<const N: usize>(out: &mut BytesMut, counts: [usize; N]) {
    if counts != [0; N] {
        out.put_u8(MEMORY_TAG);
        counts.into_iter().for_each(|count| put_varint(out, count as u64));
    }
}

fn get_memory<const N: usize>(input: &mut Bytes) -> Result<[usize; N], Error> {
    let mut counts = [0; N];
    if input.first() == Some(&MEMORY_TAG) {
        get_u8(input, WHAT)?;
        for count in &mut counts {
            *count = get_count(input, WHAT, RequestLimits::SMALL.memory_bytes)?;
        }
    }
    Ok(counts)
}

fn get_database(input: &mut Bytes) -> Result<Database, Error> {
    Database::new(get_u8(input, WHAT)?).ok_or(MALFORMED)
}

impl OverlayRequest {
    pub fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.run);
        put_varint(out, self.sequence);
        put_list(out, self.start.as_slice(), |start, out| {
            put_list(out, start.script.as_slice(), |settings, out| settings.encode(out));
            // The settings need a boolean after them.
            out.put_slice(&[start.keeps_previous.into(), start.checks_edits.into()]);
            put_varint(out, start.seed);
        });
        put_varint(out, self.written_bytes);
        put_memory(out, [self.elsewhere.bytes, self.elsewhere.parallel_shards]);
        put_task(out, &self.task);
    }

    /// # Errors
    /// If the input is malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Self::decode_with(input, |input| {
            match get_series(input, |input| Self::decode_with(input, get_task))? {
                Some(messages) => Ok(OverlayTask::Series(messages)),
                None => get_task(input),
            }
        })
    }

    fn decode_with(input: &mut Bytes, get_task: Decoder<OverlayTask>) -> Result<Self, Error> {
        Ok(OverlayRequest {
            run: get_varint(input, WHAT)?,
            sequence: get_varint(input, WHAT)?,
            start: get_optional(input, |input| {
                Ok(RequestStart {
                    script: get_optional(input, ScriptSettings::decode)?.map(Box::new),
                    keeps_previous: get_bool(input, WHAT)?,
                    checks_edits: get_bool(input, WHAT)?,
                    seed: get_varint(input, WHAT)?,
                })
            })?,
            written_bytes: get_varint(input, WHAT)?,
            elsewhere: get_memory(input)
                .map(|[bytes, parallel_shards]| MemoryElsewhere { bytes, parallel_shards })?,
            task: get_task(input)?,
        })
    }
}

fn put_task(out: &mut BytesMut, task: &OverlayTask) {
    match task {
        OverlayTask::Open { slot, id } => {
            out.put_u8(1);
            put_varint(out, slot.0.into());
            put_list(out, id.as_slice(), |id, out| id.encode(out));
        }
        OverlayTask::Steps { transaction, reply_bytes } => {
            out.put_u8(2);
            put_list(out, &transaction.watches, Watch::encode);
            put_list(out, &transaction.steps, TransactionStep::encode);
            put_varint(out, *reply_bytes as u64);
        }
        OverlayTask::Fetch { keys, travel } => {
            out.put_u8(3);
            put_list(out, keys, |key, out| put_key(out, key));
            out.put_u8((*travel).into());
        }
        OverlayTask::FetchSource { key, travel, base } => {
            out.put_slice(&[40, (*travel).into()]);
            put_key(out, key);
            put_list(out, base.as_slice(), |id, out| put_varint(out, *id));
        }
        OverlayTask::Compute { step, operands, reply_bytes } => {
            out.put_u8(4);
            step.encode(out);
            put_list(out, operands, put_operand);
            put_varint(out, *reply_bytes as u64);
        }
        OverlayTask::LookUp { keys, field } => {
            out.put_u8(11);
            put_list(out, keys, |key, out| put_key(out, key));
            put_text(out, field.as_slice());
        }
        OverlayTask::OwnedSlots => out.put_u8(5),
        OverlayTask::Scan(scan) => {
            out.put_u8(6);
            Query::Scan((**scan).clone()).encode(out);
        }
        OverlayTask::Size(database) => out.put_slice(&[7, database.number()]),
        OverlayTask::Flush(database) => {
            out.put_u8(8);
            put_list(out, database.as_slice(), |database, out| out.put_u8(database.number()));
        }
        OverlayTask::Swap(swap) => {
            out.put_u8(10);
            out.put_slice(&swap.databases().map(Database::number));
        }
        OverlayTask::Admit { reply, expected_growth, drains, credit } => {
            let has_credit = *credit != Some(RoomCredit::NONE);
            out.put_u8(if has_credit { 20 } else { 9 });
            put_list(out, reply.as_slice(), |reply, out| reply.encode(out));
            put_varint(out, *expected_growth);
            out.put_u8((*drains).into());
            if has_credit {
                put_list(out, credit.as_slice(), RoomCredit::encode);
            }
        }
        OverlayTask::Series(messages) => put_series(out, messages, OverlayRequest::encode),
        OverlayTask::Balance => out.put_u8(21),
        OverlayTask::AdvanceClock(time_us) => {
            out.put_u8(22);
            put_varint(out, *time_us);
        }
    }
}

fn get_task(input: &mut Bytes) -> Result<OverlayTask, Error> {
    Ok(match get_u8(input, WHAT)? {
        1 => OverlayTask::Open {
            slot: get_slot(input)?,
            id: get_optional(input, AnchoredReply::decode)?.map(Box::new),
        },
        2 => OverlayTask::Steps {
            transaction: Transaction::new(
                get_list(input, Watch::decode)?,
                get_list(input, TransactionStep::decode)?,
            ),
            reply_bytes: get_size(input)?,
        },
        3 => OverlayTask::Fetch { keys: get_list(input, get_key)?, travel: get_bool(input, WHAT)? },
        40 => OverlayTask::FetchSource {
            travel: get_bool(input, WHAT)?,
            key: get_key(input)?,
            base: get_optional(input, |input| get_varint(input, WHAT))?,
        },
        4 => OverlayTask::Compute {
            step: Box::new(TransactionStep::decode(input)?),
            operands: get_list(input, get_operand)?,
            reply_bytes: get_size(input)?,
        },
        5 => OverlayTask::OwnedSlots,
        6 => match Query::decode(input)? {
            Query::Scan(scan) => OverlayTask::Scan(Box::new(scan)),
            _ => return Err(MALFORMED),
        },
        7 => OverlayTask::Size(get_database(input)?),
        8 => OverlayTask::Flush(get_optional(input, get_database)?),
        tag @ (9 | 20) => OverlayTask::Admit {
            reply: get_optional(input, AnchoredReply::decode)?.map(Box::new),
            expected_growth: get_varint(input, WHAT)?,
            drains: get_bool(input, WHAT)?,
            credit: match tag {
                9 => Some(RoomCredit::NONE),
                _ => get_optional(input, RoomCredit::decode)?,
            },
        },
        10 => OverlayTask::Swap(
            SwapDatabases::new(get_database(input)?, get_database(input)?).ok_or(MALFORMED)?,
        ),
        11 => OverlayTask::LookUp {
            keys: get_list(input, get_key)?,
            field: get_optional_text(input)?,
        },
        21 => OverlayTask::Balance,
        22 => OverlayTask::AdvanceClock(get_varint(input, WHAT)?),
        tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
    })
}

impl OverlayAnswer {
    pub fn encode(&self, out: &mut BytesMut) {
        put_memory(out, [self.allocated]);
        match &self.result {
            Err(refusal) => {
                out.put_u8(0);
                put_reply(out, &Reply::Refused(refusal.clone()));
            }
            Ok(TaskResult::Opened { rules, remembered }) => {
                out.put_u8(1);
                put_rules(out, rules);
                put_list(out, remembered.as_slice(), |reply, out| put_reply(out, reply));
            }
            Ok(TaskResult::Replied { reply, has_popped }) => {
                out.put_slice(&[2, (*has_popped).into()]);
                put_reply(out, reply);
            }
            Ok(TaskResult::Operands(operands)) => {
                out.put_u8(3);
                put_list(out, operands, put_operand);
            }
            Ok(TaskResult::Computed { reply, changed }) => {
                out.put_u8(4);
                put_reply(out, reply);
                put_list(out, changed, put_operand);
            }
            Ok(TaskResult::Values(values)) => {
                out.put_u8(7);
                put_list(out, values, |value, out| put_text(out, value.as_slice()));
            }
            Ok(TaskResult::Owned(slots)) => {
                out.put_u8(5);
                slots.encode(out);
            }
            Ok(TaskResult::Admitted { effects, is_full }) => {
                out.put_slice(&[6, (*is_full).into()]);
                effects.body.encode(out);
                put_list(out, &effects.touches, |hash, out| out.put_u32_le(*hash));
            }
            Ok(TaskResult::NeedsTransfer(origin)) => {
                out.put_u8(40);
                origin.encode(out);
            }
            Ok(TaskResult::Short) => out.put_u8(20),
            Ok(TaskResult::Balance(balance)) => {
                out.put_u8(21);
                put_balance(out, balance);
            }
            Ok(TaskResult::Series(answers)) => put_series(out, answers, Self::encode),
            Ok(TaskResult::Clock(clock)) => {
                out.put_u8(22);
                put_varint(out, clock.0);
            }
        }
    }

    /// # Errors
    /// If the input is malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let [allocated] = get_memory(input)?;
        let inner = |input: &mut Bytes| {
            let [allocated] = get_memory(input)?;
            Self::decode_single(input, allocated)
        };
        match get_series(input, inner)? {
            Some(answers) => {
                Ok(OverlayAnswer { result: Ok(TaskResult::Series(answers)), allocated })
            }
            None => Self::decode_single(input, allocated),
        }
    }

    fn decode_single(input: &mut Bytes, allocated: usize) -> Result<Self, Error> {
        let result = Ok(match get_u8(input, WHAT)? {
            0 => {
                let Reply::Refused(refusal) = get_reply(input)? else { return Err(MALFORMED) };
                return Ok(OverlayAnswer { result: Err(refusal), allocated });
            }
            1 => TaskResult::Opened {
                rules: get_rules(input)?,
                remembered: get_optional(input, get_reply)?,
            },
            2 => {
                TaskResult::Replied { has_popped: get_bool(input, WHAT)?, reply: get_reply(input)? }
            }
            3 => TaskResult::Operands(get_list(input, get_operand)?),
            4 => TaskResult::Computed {
                reply: get_reply(input)?,
                changed: get_list(input, get_operand)?,
            },
            5 => TaskResult::Owned(SlotSet::decode(input)?),
            6 => TaskResult::Admitted {
                is_full: get_bool(input, WHAT)?,
                effects: Box::new(ShardEffects {
                    body: PrepareBody::decode(input)?,
                    touches: get_list(input, |input| get_u32(input, WHAT))?,
                }),
            },
            7 => TaskResult::Values(get_list(input, get_optional_text)?),
            40 => TaskResult::NeedsTransfer(ValueOrigin::decode(input)?),
            20 => TaskResult::Short,
            21 => TaskResult::Balance(Box::new(get_balance(input)?)),
            22 => TaskResult::Clock(ScriptClock(get_varint(input, WHAT)?)),
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        });
        Ok(OverlayAnswer { result, allocated })
    }
}

fn put_rules(out: &mut BytesMut, rules: &ShardRules) {
    put_varint(out, rules.level.0.into());
    let RequestLimits { value_bytes, request_bytes, reply_bytes, steps, work_bytes, .. } =
        rules.budget;
    for size in [value_bytes, request_bytes, reply_bytes, steps, work_bytes] {
        put_varint(out, size as u64);
    }
    put_option(out, rules.wall_ms);
    put_varint(out, rules.epoch.0);
    put_varint(out, rules.clock.0);
}

fn get_rules(input: &mut Bytes) -> Result<ShardRules, Error> {
    Ok(ShardRules {
        level: Level::decode(get_varint(input, WHAT)?)?,
        budget: RequestLimits {
            value_bytes: get_size(input)?,
            request_bytes: get_size(input)?,
            reply_bytes: get_size(input)?,
            steps: get_size(input)?,
            work_bytes: get_size(input)?,
            // Each overlay checks that itself.
            memory_bytes: RequestLimits::SMALL.memory_bytes,
        },
        wall_ms: get_option(input, WHAT)?,
        epoch: RoutingEpoch(get_varint(input, WHAT)?),
        clock: ScriptClock(get_varint(input, WHAT)?),
    })
}

fn put_balance(out: &mut BytesMut, balance: &RoomBalance) {
    for amount in [balance.before, balance.after, balance.limit, balance.part] {
        for number in [amount.bytes, amount.keys, amount.unspillable] {
            put_varint(out, number);
        }
    }
}

fn get_balance(input: &mut Bytes) -> Result<RoomBalance, Error> {
    let mut amount = || -> Result<Footprint, Error> {
        let mut number = || get_varint(input, WHAT);
        Ok(Footprint { bytes: number()?, keys: number()?, unspillable: number()? })
    };
    Ok(RoomBalance { before: amount()?, after: amount()?, limit: amount()?, part: amount()? })
}

/// From level 6 on, in place of `KeyOperand::is_lock`.
const KEPT_OPERAND: u8 = 2;

fn put_operand(operand: &KeyOperand, out: &mut BytesMut) {
    put_key(out, &operand.key);
    operand.value.to_whole().encode(out);
    put_option(out, operand.ttl_ms);
    out.put_u8(if operand.is_kept { KEPT_OPERAND } else { operand.is_lock.into() });
}

fn get_operand(input: &mut Bytes) -> Result<KeyOperand, Error> {
    let key = get_key(input)?;
    let value = OperandValue::Copied(WholeValue::decode(input)?);
    let ttl_ms = get_option(input, WHAT)?;
    let tag @ 0..=KEPT_OPERAND = get_u8(input, WHAT)? else {
        return Err(Error::Malformed { what: WHAT });
    };
    Ok(KeyOperand { key, value, ttl_ms, is_lock: tag == 1, is_kept: tag == KEPT_OPERAND })
}
