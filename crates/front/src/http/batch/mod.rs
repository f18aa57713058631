//! `POST /cache/batch`: several operations as one request.
//!
//! `operation.rs` parses each operation into a step, and `results.rs` renders the answers.

pub(super) mod operation;
pub(super) mod results;

use std::fmt;

use axum::extract::{Request, State};
use axum::response::Response;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{
    Consistency, Error, OperationKind, Reply, RequestLimits, ShardAnswer, UndoCause, Watch,
};
use raftcache_service::{self as service, Multi, MultiKind, Operation};
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use self::operation::{BatchOperation, Verb, key_of, of_operation};
use self::results::results;
use super::handler::Shared;
use super::json_version::VersionArgument;
use super::problem::Problem;
use super::request::body::{is_json, not_json, parsed};
use super::request::head::{RequestHead, consistency_of};
use super::request::path::Parameters;
use super::request::precondition;
use super::value::Text;
use crate::FrontLimits;
use crate::front_end::Checked;
use crate::idempotency::with_key;
use crate::validate::{invalid, over_limit};

pub(super) async fn batch(State(http): Shared, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    precondition::of_unversioned(&parts.method, &parts.headers)?;
    let head = RequestHead::new(parts);
    if let Err(error) = Parameters::of(head.uri(), &[]) {
        return Err(http.refused(&head, OperationKind::Multi, error).await);
    }
    if !is_json(head.headers()) {
        return Err(not_json());
    }
    let body = http.read_data(&head, body, true).await?;
    let mut verbs = Vec::new();
    let checked = check_counts(&http.front.limits_in_force(), &body)
        .and_then(|()| operation(http.limits(), &head, &body, &mut verbs));
    drop(body);
    let kind = checked.as_ref().map_or(OperationKind::Multi, |(operation, _)| operation.kind());
    match http.run(&head, kind, checked).await? {
        service::Response::Multi(all) if all.len() == verbs.len() => {
            let table = http.front.table();
            // The reply budget may refuse a read, but the result of a write must be delivered.
            let writes = all.iter().flatten().any(|a| !matches!(a, ShardAnswer::Read { .. }));
            http.json(&head, &results(verbs.into_iter().zip(&all), &table), writes)
        }
        service::Response::Shard(ShardAnswer::Written(Reply::Aborted { watch, current })) => {
            Err(Problem::condition(&format!("watches[{watch}]"), current))
        }
        service::Response::Shard(ShardAnswer::Written(Reply::Undone { step, cause })) => {
            let problem = match cause {
                UndoCause::Condition { current } => Problem::condition("the condition", current),
                UndoCause::Refused(refusal) => http.problem(&(*refusal).into()),
            };
            let detail = format!("operations[{step}]: {}", problem.detail);
            Err(Problem { detail, operation: Some(step), ..problem })
        }
        _ => Err(http.problem(&ShardAnswer::mismatch())),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body<'a> {
    #[serde(borrow)]
    operations: Bounded<BatchOperation<'a>>,
    #[serde(default)]
    atomic: bool,
    #[serde(borrow, default)]
    watches: Bounded<BatchWatch<'a>>,
    #[serde(borrow, default)]
    consistency: Option<Text<'a>>,
    #[serde(borrow, default)]
    max_staleness: Option<&'a serde_json::value::RawValue>,
}

/// A watch in the body of a batch.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchWatch<'a> {
    #[serde(borrow, default)]
    key: Option<Text<'a>>,
    #[serde(borrow, default)]
    key_base64: Option<Text<'a>>,
    /// `null`: the key must be absent.
    version: Option<VersionArgument>,
    /// Only with `null`: since the state of this version.
    #[serde(default)]
    absent_since: Option<VersionArgument>,
}

/// Counts the elements before they get memory: a parsed one takes a hundred times its shortest text.
fn check_counts(limits: &Limits, body: &[u8]) -> Result<(), Error> {
    #[derive(Deserialize, Default)]
    #[serde(default)]
    struct ElementCounts {
        operations: Vec<IgnoredAny>,
        watches: Vec<IgnoredAny>,
    }
    if body.len() / "{},".len() <= limits.keys_max {
        return Ok(());
    }
    let counts: ElementCounts = parsed(body)?;
    let (count, count_max) = (counts.operations.len().max(counts.watches.len()), limits.keys_max);
    if count > count_max {
        let problem = format!("has {count} elements, at most {count_max}");
        return Err(over_limit("body", &problem, limits.request_setting()));
    }
    Ok(())
}

fn operation(
    limits: &FrontLimits,
    head: &RequestHead,
    body: &[u8],
    verbs: &mut Vec<Verb>,
) -> Result<Checked, Error> {
    let body: Body<'_> = parsed(body)?;
    let mut steps = Vec::with_capacity(body.operations.0.len());
    for (at, item) in body.operations.0.iter().enumerate() {
        let (verb, step) = item.step(limits).map_err(|error| of_operation(at, error))?;
        verbs.push(verb);
        steps.push(step);
    }
    if steps.is_empty() {
        return Err(invalid("operations", "is empty"));
    }
    if !body.atomic && !body.watches.0.is_empty() {
        return Err(invalid("watches", "are only allowed with atomic"));
    }
    let watches = body.watches.0.iter().map(|watch| {
        let key = key_of(limits, watch.key.as_ref(), watch.key_base64.as_ref())?;
        match (watch.version, watch.absent_since) {
            (version, None) => Ok(Watch::of(key, version.map(|given| given.0))),
            (None, Some(since)) => Ok(Watch::absent_since(key, since.0)),
            _ => Err(invalid("watches.absent_since", "is only allowed with the version null")),
        }
    });
    let watches = watches.collect::<Result<Vec<Watch>, Error>>()?;
    let wanted = body.consistency.as_ref().map(|text| text.0.as_ref());
    let consistency = consistency_of(wanted, body.max_staleness.map(|raw| raw.get()))?;
    if body.atomic && consistency != Consistency::Linearizable {
        return Err(invalid("consistency", "is always linearizable for an atomic batch"));
    }
    let multi = match body.atomic {
        true => Multi { steps, kind: MultiKind::all_or_nothing(watches), consistency },
        false => Multi { steps, consistency, ..Multi::default() },
    };
    with_key(head.headers(), Operation::Multi(multi))
}

/// An array of at most `MAX` elements, by default as many as a request of several operations may ever have; the next
/// is refused before it is read. What is configured is checked later, by the service.
pub(super) struct Bounded<T, const MAX: usize = { RequestLimits::CEILING.steps }>(
    pub(super) Vec<T>,
);

impl<T, const MAX: usize> Default for Bounded<T, MAX> {
    fn default() -> Self {
        Bounded(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Bounded<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct Elements<T, const MAX: usize>(std::marker::PhantomData<T>);
        impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Elements<T, MAX> {
            type Value = Bounded<T, MAX>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "an array of at most {MAX} elements")
            }

            fn visit_seq<A: SeqAccess<'de>>(
                self,
                mut elements: A,
            ) -> Result<Self::Value, A::Error> {
                let mut all = Vec::new();
                while let Some(element) = elements.next_element()? {
                    if all.len() == MAX {
                        return Err(serde::de::Error::invalid_length(all.len() + 1, &self));
                    }
                    all.push(element);
                }
                Ok(Bounded(all))
            }
        }
        input.deserialize_seq(Elements::<T, MAX>(std::marker::PhantomData))
    }
}
