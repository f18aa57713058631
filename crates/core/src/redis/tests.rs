//! What the tests of the commands share.

mod commands_page;
mod released_rows;

use crate::types::RespValue;
use crate::types::{
    Answer, Consistency, Error, Found, Freshness, Reply, ShardAnswer, TransactionStep, Value,
    ValueKind, Version,
};
use bytes::Bytes;

use super::command_table;
use super::plan::{Context, Plan};
use crate::types::Database;
use crate::types::commands::fields::Limits;
use crate::types::request::{Operation, Response};

/// What the clock shows in these tests.
pub const NOW_MS: u64 = 1_700_000_000_000;

/// Translates the words of a data command.
pub fn planned(words: &[&[u8]]) -> Result<Plan, RespValue> {
    let args: Vec<Bytes> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
    let limits = Limits { value_max: 1 << 20, ..Limits::default() };
    let consistency = Consistency::Linearizable;
    let context =
        Context { limits: &limits, now_ms: NOW_MS, consistency, database: Database::ZERO };
    command_table::resolve(&args).expect("a known command")?.plan(&args, &context)
}

fn bytes<'a>(words: &[&'a str]) -> Vec<&'a [u8]> {
    words.iter().map(|word| word.as_bytes()).collect()
}

/// Plans a well-formed data command that is given as text.
pub fn plan_of(words: &[&str]) -> Plan {
    planned(&bytes(words)).unwrap_or_else(|error| panic!("{words:?}: {error:?}"))
}

/// The one step of a command.
pub fn step(words: &[&str]) -> TransactionStep {
    match plan_of(words) {
        Plan::Step { step, .. } => step,
        other => panic!("{words:?}: {other:?}"),
    }
}

/// The steps of a command.
pub fn steps(words: &[&str]) -> Vec<TransactionStep> {
    match plan_of(words) {
        Plan::Steps { steps, .. } => steps,
        other => panic!("{words:?}: {other:?}"),
    }
}

/// The operation of a command.
pub fn operation(words: &[&str]) -> Operation {
    match plan_of(words) {
        Plan::Operation { operation, .. } => operation,
        other => panic!("{words:?}: {other:?}"),
    }
}

/// The error of a command that is wrong.
pub fn error_of(words: &[&[u8]]) -> String {
    match planned(words) {
        Err(RespValue::Error(text)) => text.into(),
        other => panic!("{other:?}"),
    }
}

/// The error of a wrong command that is given as text.
pub fn error(words: &[&str]) -> String {
    error_of(&bytes(words))
}

/// How a command shows this answer.
pub fn render(words: &[&str], result: Result<ShardAnswer, Error>) -> RespValue {
    match plan_of(words) {
        Plan::Step { render, .. } => render(result),
        other => panic!("{words:?}: {other:?}"),
    }
}

/// Renders this result for a command that is an operation of its own.
pub fn render_operation(words: &[&str], result: Result<Response, Error>) -> RespValue {
    match plan_of(words) {
        Plan::Operation { render, .. } => render(result),
        other => panic!("{words:?}: {other:?}"),
    }
}

/// How a command shows the reply of its write.
pub fn rendered(words: &[&str], reply: Reply) -> RespValue {
    render(words, Ok(ShardAnswer::Written(reply)))
}

/// How a command shows the answer of its read.
pub fn read(words: &[&str], answer: Answer) -> RespValue {
    render(words, Ok(ShardAnswer::Read { answer, freshness: Freshness::default() }))
}

/// How a command of several steps shows their answers.
pub fn rendered_all(words: &[&str], results: Vec<Result<ShardAnswer, Error>>) -> RespValue {
    match plan_of(words) {
        Plan::Steps { render, .. } => render(&mut results.into_iter()),
        other => panic!("{words:?}: {other:?}"),
    }
}

/// A value at version 1.
pub fn found(text: &str) -> Found {
    let value = Value { data: Bytes::from(text.to_owned()), kind: ValueKind::Bytes };
    Found { value, version: Version(1), ttl_ms: None }
}
