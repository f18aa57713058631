//! Reads a JSON document for `GET /cache/{key}`. Its text and its version come from one state of the shard, so the
//! `ETag` is safe to use in a conditional write.

use bytes::Bytes;
use raftcache_base::runtime::clock::{Clock as _, SystemClock, now};
use raftcache_core::acl::{Access, Rights};
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan, steps};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{
    Answer, CollectionType, Consistency, Database, Error, Found, Freshness, RespValue, ShardAnswer,
    TransactionStep, Value, ValueKind,
};
use raftcache_service::{Multi, Operation, Response};

use super::handler::Http;
use super::request::head::RequestHead;
use crate::access::Authorization;
use crate::front_end::RequestContext;
use crate::validate::invalid;

const JSON_GET: &str = "json.get";

type StepResult = Result<ShardAnswer, Error>;

/// A string, or the text of a document.
pub(super) struct KeyRead {
    pub found: Option<Found>,
    pub freshness: Freshness,
}

impl KeyRead {
    pub(super) fn of_string(answer: ShardAnswer) -> Result<Self, Error> {
        let (answer, freshness) = read_of(answer)?;
        Ok(KeyRead { found: answer.into_found(), freshness })
    }
}

impl Http {
    /// Reads a key that was no string a moment ago. It may have any type by now.
    ///
    /// # Errors
    /// `WrongKind` unless the key is a document, a string or absent.
    pub(super) async fn read_document(
        &self,
        head: &RequestHead,
        key: &Bytes,
        consistency: Consistency,
        call: RequestContext<'_>,
    ) -> Result<KeyRead, Error> {
        let right_to = |command: &'static str| {
            move |rights: &Rights| rights.check_as(command, Some((client_key(key), Access::READ)))
        };
        let user = head.sender().authorize(self.admin.auth(), right_to("get")).await?;
        let authorization = Authorization::Checked(user.as_deref());
        let call = RequestContext { authorization, command: Some(JSON_GET), ..call };

        let steps =
            vec![steps::get(key.clone()), steps::inspect(key.clone()), self.text_step(key)?];
        let reads = Multi { steps: steps.clone(), consistency, ..Multi::default() };
        let mut results = self.run_reads(head, reads, call).await?;
        if !is_one_state(&results) {
            let transaction = Multi::transaction(Vec::new(), steps);
            results = self.run_reads(head, transaction, call).await?;
        }
        let [string, meta, text] = results;
        let is_document = |of| of == CollectionType::Json;
        let meta = match read_of(meta?)?.0 {
            Answer::Meta(Some(meta)) if meta.collection.is_some_and(|it| is_document(it.of)) => {
                meta
            }
            _ => return KeyRead::of_string(string?),
        };
        head.sender().authorize(self.admin.auth(), right_to(JSON_GET)).await?;
        let (text, freshness) = read_of(text?)?;
        let value = Value { data: text_of(text)?, kind: ValueKind::Text };
        let found = Found { value, version: meta.version, ttl_ms: meta.ttl_ms };
        Ok(KeyRead { found: Some(found), freshness })
    }

    /// `JSON.GET key`.
    fn text_step(&self, key: &Bytes) -> Result<TransactionStep, Error> {
        let context = Context {
            limits: &self.front.limits_in_force(),
            now_ms: SystemClock.wall_ms(),
            consistency: Consistency::Linearizable,
            database: Database::ZERO,
        };
        let args = [Bytes::from(JSON_GET), key.slice_ref(client_key(key))];
        match command_table::find(&args[0]).map(|row| row.plan(&args, &context)) {
            Some(Ok(Plan::Step { step, .. })) => Ok(step),
            _ => Err(ShardAnswer::mismatch()),
        }
    }

    async fn run_reads(
        &self,
        head: &RequestHead,
        reads: Multi,
        call: RequestContext<'_>,
    ) -> Result<[StepResult; 3], Error> {
        // The time of the earlier read is no queueing delay.
        let call = RequestContext { arrived: now(), continues: true, ..call };
        match self.run_part(head, Operation::Multi(reads), call).await? {
            Response::Multi(results) => results.try_into().map_err(|_| ShardAnswer::mismatch()),
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}

/// The service may split reads, and apply may run between the parts.
fn is_one_state([string, meta, text]: &[StepResult; 3]) -> bool {
    let state = |result: &StepResult| match result {
        Ok(ShardAnswer::Read { freshness, .. }) => Some((freshness.index, freshness.version)),
        _ => None,
    };
    // A refused `Get` names no state, but it must agree with the type of the key.
    let contradicts = string.is_err()
        && matches!(meta, Ok(ShardAnswer::Read { answer: Answer::Meta(found), .. })
            if found.is_none_or(|meta| meta.collection.is_none()));
    !contradicts && state(meta).zip(state(text)).is_none_or(|(a, b)| a == b)
}

fn read_of(answer: ShardAnswer) -> Result<(Answer, Freshness), Error> {
    match answer {
        ShardAnswer::Read { answer, freshness } => Ok((answer, freshness)),
        _ => Err(ShardAnswer::mismatch()),
    }
}

fn text_of(answer: Answer) -> Result<Bytes, Error> {
    let Answer::Resp(reply, _) = answer else { return Err(ShardAnswer::mismatch()) };
    match reply.unpack() {
        RespValue::Bulk(text) => Ok(text),
        RespValue::Error(error) => {
            Err(invalid("key", format!("its document cannot be read whole: {}", error.as_str())))
        }
        _ => Err(ShardAnswer::mismatch()),
    }
}
