//! The steps that commands become.

use bytes::Bytes;
use raftcache_core::types::{
    Command, Condition, Delete, Expire, ExpireCondition, Expiry, Get, Inspect, Query, Set,
    TransactionStep, Value,
};

/// Reads a value.
pub fn get(key: Bytes) -> TransactionStep {
    TransactionStep::Read(Query::Get(Get { key }))
}

/// Reads all but the value.
pub fn inspect(key: Bytes) -> TransactionStep {
    TransactionStep::Read(Query::Inspect(Inspect { key }))
}

/// Sets a key to a value that never ends.
pub fn set(key: Bytes, value: Value) -> TransactionStep {
    let (expiry, condition) = (Expiry::Never, Condition::Always);
    TransactionStep::Write(Command::Set(Set { key, value, expiry, condition }))
}

/// Deletes a key.
pub fn delete(key: Bytes) -> TransactionStep {
    TransactionStep::Write(Command::Delete(Delete { key, condition: Condition::Always }))
}

/// Makes a key the most recent one.
pub fn touch(key: Bytes) -> TransactionStep {
    let (expiry, condition) = (Expiry::Keep, ExpireCondition::Always);
    TransactionStep::Write(Command::Expire(Expire { key, expiry, condition }))
}
