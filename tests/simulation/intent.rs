//! What a client may ask for, and the operation that asks it.

use bytes::Bytes;
use raftcache_core::types::{
    Command, Condition, Consistency, Delete, Expiry, Fill, Get, GetOrFill, Increment, Lock, Query,
    Renew, Set, ShardOp, TokenAction, TransactionStep, Unlock, Value, ValueKind, Version, Watch,
    Write,
};
use raftcache_service::{Multi, Operation};

use crate::model::If;
use crate::scripts::Scripted;

/// Locks that a group may hold.
const LOCKS_MAX: u32 = 64;

/// One thing to ask for. The key stands beside it.
#[derive(Clone, Debug)]
pub enum Intent {
    Get {
        consistency: Consistency,
    },
    Set {
        value: u64,
        ttl_ms: Option<u64>,
        condition: If,
    },
    Delete {
        condition: If,
    },
    /// A set of two keys of one shard to one value, if the first is as `condition` says.
    SetPair {
        value: u64,
        condition: If,
    },
    /// A look at both in one transaction.
    GetPair,
    /// Increment by one.
    Add,
    /// A read of the counter.
    Sum,
    Lock {
        ttl_ms: u64,
    },
    Renew {
        token: u64,
        ttl_ms: u64,
    },
    Unlock {
        token: u64,
    },
    GetOrFill {
        wait_ms: u64,
        stale_ok: bool,
        token_ms: Option<u64>,
    },
    ReleaseFill {
        token: u64,
    },
    Fill {
        value: u64,
        token: u64,
        soft_ms: Option<u64>,
    },
    /// A set that is to live for `lifetimes::LONG_MS`, and a read of it.
    SetLong {
        value: u64,
    },
    GetLong,
    /// Gets, sets and deletes of several keys, over all shards.
    Batch(Vec<(String, Intent)>),
    Script(Scripted),
}

impl Intent {
    /// Whether it may change something.
    pub fn writes(&self) -> bool {
        match self {
            Intent::Get { .. }
            | Intent::Sum
            | Intent::GetLong
            | Intent::GetOrFill { .. }
            | Intent::ReleaseFill { .. } => false,
            Intent::Batch(parts) => parts.iter().any(|(_, part)| part.writes()),
            Intent::Script(scripted) => scripted.writes(),
            // A transaction goes through the log, but a look changes nothing.
            Intent::GetPair => false,
            Intent::Set { .. }
            | Intent::Delete { .. }
            | Intent::SetPair { .. }
            | Intent::Add
            | Intent::Lock { .. }
            | Intent::Renew { .. }
            | Intent::Unlock { .. }
            | Intent::Fill { .. }
            | Intent::SetLong { .. } => true,
        }
    }

    /// Whether a retry of it surely gets the first answer, or none.
    pub fn repeats(&self) -> bool {
        self.writes() && !matches!(self, Intent::Batch(_))
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn number(value: u64) -> Value {
    Value { data: crate::value_bytes::encode(value), kind: ValueKind::Bytes }
}

/// The two keys of a pair: one shard has both.
pub fn pair_of(key: &str) -> [String; 2] {
    [format!("{{{key}}}a"), format!("{{{key}}}b")]
}

fn condition(of: If) -> Condition {
    match of {
        If::Always => Condition::Always,
        If::Absent => Condition::IfAbsent,
        If::Present => Condition::IfPresent,
        If::Version(version) => Condition::IfVersion(Version(version)),
    }
}

fn watch(key: Bytes, of: If) -> Vec<Watch> {
    match of {
        If::Version(version) => vec![Watch::of(key, Some(Version(version)))],
        If::Absent => vec![Watch::of(key, None)],
        If::Always | If::Present => Vec::new(),
    }
}

fn set(key: &str, value: u64, expiry: Expiry, of: If) -> Command {
    Command::Set(Set::new(bytes(key), number(value), expiry, condition(of)))
}

fn owner(client: u32) -> Bytes {
    bytes(&format!("client {client}"))
}

/// One transaction.
pub fn atomic(steps: Vec<TransactionStep>, watches: Vec<Watch>) -> Operation {
    Operation::Multi(Multi::transaction(watches, steps))
}

/// What a client asks a node for.
pub fn operation(client: u32, key: &str, intent: &Intent) -> Operation {
    let read = |consistency| {
        Operation::Shard(ShardOp::Read { query: Query::Get(Get { key: bytes(key) }), consistency })
    };
    match intent {
        Intent::Get { consistency } => read(*consistency),
        Intent::Sum | Intent::GetLong => read(Consistency::Linearizable),
        Intent::GetOrFill { wait_ms, stale_ok, token_ms } => {
            Operation::Shard(ShardOp::GetOrFill(GetOrFill {
                key: bytes(key),
                wait_ms: *wait_ms,
                stale_ok: *stale_ok,
                beta_milli: 0,
                token: token_ms.map_or(TokenAction::Take, |ttl_ms| TokenAction::TakeFor { ttl_ms }),
            }))
        }
        Intent::ReleaseFill { token } => Operation::Shard(ShardOp::GetOrFill(GetOrFill {
            token: TokenAction::Release(*token),
            ..GetOrFill::new(bytes(key))
        })),
        Intent::SetPair { value, condition } => {
            let keys = pair_of(key);
            let set =
                |key: &String| TransactionStep::Write(set(key, *value, Expiry::Never, If::Always));
            atomic(keys.iter().map(set).collect(), watch(bytes(&keys[0]), *condition))
        }
        Intent::GetPair => {
            let get = |key: &String| TransactionStep::Read(Query::Get(Get { key: bytes(key) }));
            atomic(pair_of(key).iter().map(get).collect(), Vec::new())
        }
        Intent::Batch(parts) => {
            let step = |(key, part): &(String, Intent)| match operation(client, key, part) {
                Operation::Shard(ShardOp::Write(Write { command, .. })) => {
                    TransactionStep::Write(command)
                }
                Operation::Shard(ShardOp::Read { query, .. }) => TransactionStep::Read(query),
                other => panic!("no part of a batch: {other:?}"),
            };
            let steps = parts.iter().map(step).collect();
            Operation::Multi(Multi { steps, ..Multi::default() })
        }
        Intent::Script(scripted) => scripted.operation(client, key),
        write => Operation::from(command(client, key, write)),
    }
}

fn command(client: u32, key: &str, intent: &Intent) -> Command {
    let owner = owner(client);
    match *intent {
        Intent::Set { value, ttl_ms, condition } => {
            set(key, value, ttl_ms.map_or(Expiry::Never, Expiry::AfterMs), condition)
        }
        Intent::SetLong { value } => {
            set(key, value, Expiry::AfterMs(crate::lifetimes::LONG_MS), If::Always)
        }
        Intent::Delete { condition: of } => {
            Command::Delete(Delete { key: bytes(key), condition: condition(of) })
        }
        Intent::Add => {
            Command::Increment(Increment { key: bytes(key), delta: 1, new_ttl_ms: None })
        }
        Intent::Lock { ttl_ms } => {
            Command::Lock(Lock { key: bytes(key), owner, ttl_ms, locks_max: LOCKS_MAX })
        }
        Intent::Renew { token, ttl_ms } => {
            Command::Renew(Renew { key: bytes(key), owner, token: Version(token), ttl_ms })
        }
        Intent::Unlock { token } => {
            Command::Unlock(Unlock { key: bytes(key), owner, token: Version(token) })
        }
        Intent::Fill { value, token, soft_ms } => Command::Fill(Fill {
            key: bytes(key),
            value: number(value),
            soft_ms,
            expiry: Expiry::Never,
            cost_ms: 1,
            token,
            since: None,
        }),
        ref other => panic!("no write of one key: {other:?}"),
    }
}
