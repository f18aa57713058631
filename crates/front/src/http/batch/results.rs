//! Answers of the service as JSON: those of a batch, one for each operation, and those of an increment.

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Answer, Error, Found, Reply, ShardAnswer};
use serde::Serialize;
use serde_json::value::RawValue;

use super::operation::Verb;
use crate::http::json_version::VersionMembers;
use crate::http::problem::Problem;
use crate::http::value::Entry;

/// The answer to a batch.
#[derive(Debug, Serialize)]
pub(in crate::http) struct Results<'a> {
    /// One for each operation, in order.
    results: Vec<OneResult<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum OneResult<'a> {
    Done(Box<Success<'a>>),
    Failed(Box<Problem>),
}

/// A successful result. A failed one is a `Problem`; both have a status.
#[derive(Debug, Default, Serialize)]
struct Success<'a> {
    status: u16,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    entry: Option<Entry<'a>>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    sum: Option<Sum>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    version: Option<VersionMembers>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// What a key was before: `null` if it was absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    old: Option<Option<Entry<'a>>>,
}

/// The results of a batch.
pub(super) fn results<'a>(
    all: impl Iterator<Item = (Verb, &'a Result<ShardAnswer, Error>)>,
    table: &RoutingTable,
) -> Results<'a> {
    let failed = |problem| OneResult::Failed(Box::new(problem));
    let results = all.map(|(verb, result)| match result {
        Ok(answer) => {
            done(verb, answer).map_or_else(failed, |done| OneResult::Done(Box::new(done)))
        }
        Err(error) => failed(Problem::of(error, table)),
    });
    Results { results: results.collect() }
}

fn json(of: &impl Serialize) -> Box<RawValue> {
    serde_json::value::to_raw_value(of).expect("strings, numbers and JSON are JSON")
}

fn done(verb: Verb, answer: &ShardAnswer) -> Result<Success<'_>, Problem> {
    let ok = Success { status: 200, ..Success::default() };
    Ok(match answer {
        ShardAnswer::Read { answer, .. } => match answer {
            Answer::Value(Some(found)) => Success { entry: Some(Entry::of(found)), ..ok },
            Answer::Meta(Some(meta)) => Success {
                version: Some(meta.version.into()),
                value_bytes: Some(meta.value_bytes),
                expires_at_ms: meta.deadline.wall_ms(),
                ..ok
            },
            Answer::Value(None) | Answer::Meta(None) => return Err(Problem::absent()),
            Answer::Keys(_)
            | Answer::Locks(_)
            | Answer::Resp(..)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::Deferred
            | Answer::Cold
            | Answer::NotOwner(_) => {
                return Err(mismatch());
            }
        },
        ShardAnswer::Written(reply) => written(verb, reply, ok).ok_or_else(|| failed(reply))?,
        ShardAnswer::Fill(_) => return Err(mismatch()),
    })
}

fn written<'a>(verb: Verb, reply: &'a Reply, ok: Success<'a>) -> Option<Success<'a>> {
    let entry = |found: &'a Found| Some(Entry::of(found));
    Some(match reply {
        Reply::Set { version, .. } | Reply::Deleted { version } => {
            Success { version: Some((*version).into()), ..ok }
        }
        Reply::Expires { version, deadline } => {
            Success { version: Some((*version).into()), expires_at_ms: deadline.wall_ms(), ..ok }
        }
        Reply::Length { version, value_bytes } => {
            Success { version: Some((*version).into()), value_bytes: Some(*value_bytes), ..ok }
        }
        Reply::Integer { .. } | Reply::Float { .. } => Success { sum: sum_of(reply), ..ok },
        Reply::Swapped { version, old } => Success {
            version: Some((*version).into()),
            old: Some(old.as_deref().and_then(entry)),
            ..ok
        },
        Reply::DeletedWithValue(found) if verb == Verb::GetDelete => {
            Success { old: Some(entry(found)), ..ok }
        }
        _ => return None,
    })
}

/// A write that changed nothing.
fn failed(reply: &Reply) -> Problem {
    match reply {
        Reply::NotFound => Problem::absent(),
        Reply::ConditionFailed { current } => Problem::condition("the condition", *current),
        Reply::NotSwapped { current } => {
            Problem::condition("the condition", current.as_ref().map(|found| found.version))
        }
        _ => mismatch(),
    }
}

fn mismatch() -> Problem {
    Problem::of(&ShardAnswer::mismatch(), &RoutingTable::default())
}

/// The result of an increment.
#[derive(Debug, Serialize)]
pub(in crate::http) struct Sum {
    value: Box<RawValue>,
    #[serde(flatten)]
    pub(in crate::http) version: VersionMembers,
}

/// The answer to an increment.
///
/// # Errors
/// If it is one to something else.
pub(in crate::http) fn sum(answer: &ShardAnswer) -> Result<Sum, Error> {
    let found = match answer {
        ShardAnswer::Written(reply) => sum_of(reply),
        ShardAnswer::Read { .. } | ShardAnswer::Fill(_) => None,
    };
    found.ok_or_else(ShardAnswer::mismatch)
}

fn sum_of(reply: &Reply) -> Option<Sum> {
    match reply {
        Reply::Integer { version, value } => {
            Some(Sum { value: json(value), version: (*version).into() })
        }
        Reply::Float { version, text } => {
            // As the value has it: all its digits.
            let number = RawValue::from_string(text.clone().into_string());
            let value = number.unwrap_or_else(|_| json(text));
            Some(Sum { value, version: (*version).into() })
        }
        _ => None,
    }
}
