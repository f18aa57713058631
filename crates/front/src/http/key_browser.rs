//! `GET /keys` scans a database and gives each key's type and size. `POST /keys/inspect` describes one key. Neither
//! reads a value.

use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::acl::Rights;
use raftcache_core::types::database::client_key;
use raftcache_core::types::limits::logical_bytes;
use raftcache_core::types::{
    Answer, Consistency, Database, Error, Inspect, KeyType, Meta, Query, ShardAnswer,
    TransactionStep,
};
use raftcache_service::{self as service, Multi, Operation, ScanRequest};
use serde::{Deserialize, Serialize};

use super::handler::{Http, Shared};
use super::json_version::VersionMembers;
use super::problem::Problem;
use super::request::head::RequestHead;
use super::request::path::Parameters;
use super::value::{as_base64, of_base64};
use crate::front_end::RequestContext;
use crate::validate;

const COUNT_DEFAULT: u32 = 1000;
/// A cursor is a position below this number, and positions ascend with the slot.
const POSITIONS: f64 = (1_u64 << 32) as f64;

#[derive(Serialize)]
struct KeysPage {
    /// `None` at the end.
    cursor: Option<String>,
    /// The share of the slots that lies before the cursor.
    progress: f64,
    keys: Vec<ListedKey>,
}

#[derive(Serialize)]
struct ListedKey {
    #[serde(flatten)]
    name: KeyName,
    r#type: &'static str,
    #[serde(flatten)]
    facts: KeyFacts,
}

#[derive(Serialize)]
enum KeyName {
    #[serde(rename = "key")]
    Text(String),
    #[serde(rename = "key_base64", serialize_with = "as_base64")]
    Binary(Vec<u8>),
}

#[derive(Serialize)]
struct KeyFacts {
    /// The key's size, as `MEMORY USAGE` reports it.
    bytes: u64,
    value_bytes: u64,
    expires_at_ms: Option<u64>,
    #[serde(flatten)]
    version: VersionMembers,
}

impl KeyFacts {
    fn new(key: &[u8], meta: &Meta) -> Self {
        let stored_bytes = meta.value_bytes.saturating_sub(meta.saved_bytes.into());
        KeyFacts {
            bytes: logical_bytes(key.len() + stored_bytes as usize),
            value_bytes: meta.value_bytes,
            expires_at_ms: meta.deadline.wall_ms(),
            version: meta.version.into(),
        }
    }
}

impl ListedKey {
    fn new(key: &[u8], meta: &Meta) -> Self {
        let name = String::from_utf8(key.to_vec());
        ListedKey {
            name: name.map_or_else(|error| KeyName::Binary(error.into_bytes()), KeyName::Text),
            r#type: KeyType(meta.collection.map(|collection| collection.of)).name(),
            facts: KeyFacts::new(key, meta),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InspectBody {
    key_base64: String,
    #[serde(default)]
    database: u64,
    #[serde(default)]
    stale: bool,
}

#[derive(Serialize)]
struct InspectPage {
    found: Option<KeyFacts>,
}

pub(super) async fn list(State(http): Shared, head: RequestHead) -> Result<Response, Problem> {
    http.read_result(&head, http.list_keys(&head).await)
}

pub(super) async fn inspect(State(http): Shared, request: Request) -> Result<Response, Problem> {
    let (body, head, _) = http.parse_order::<InspectBody>(request).await?;
    http.read_result(&head, http.inspect_key(&head, body).await)
}

impl Http {
    async fn list_keys(&self, head: &RequestHead) -> Result<KeysPage, Error> {
        let query = Parameters::of(head.uri(), &["database", "match", "cursor", "count"])?;
        let database = query.number("database")?.unwrap_or(0);
        let database = self.select(head, database, &["scan", "type", "ttl"]).await?;
        let (limits, call) = (self.front.limits_in_force(), head.call(&self.front)?);
        let scan = Operation::Scan(ScanRequest {
            scope: database.into(),
            cursor: query.number("cursor")?.unwrap_or(0),
            count: query.number("count")?.unwrap_or(COUNT_DEFAULT.min(limits.scan_keys_max)),
            pattern: query.get("match").cloned(),
            key_type: None,
            consistency: Consistency::Linearizable,
        });
        let service::Response::Scanned { cursor, keys } = self.run_part(head, scan, call).await?
        else {
            return Err(ShardAnswer::mismatch());
        };
        let mut listed = Vec::with_capacity(keys.len());
        let longest = keys.iter().map(Bytes::len).max().unwrap_or(0).max(1);
        let steps_max =
            limits.transaction_operations_max.min(limits.transaction_size_max / longest);
        for keys in keys.chunks(steps_max.max(1)) {
            let steps = keys.iter().map(|key| TransactionStep::Read(query_of(database, key)));
            let (steps, consistency) = (steps.collect(), Consistency::NoTouch);
            let multi = Operation::Multi(Multi { steps, consistency, ..Multi::default() });
            // The time of the scan is no queueing delay.
            let call = RequestContext { arrived: now(), continues: true, ..call };
            let service::Response::Multi(answers) = self.run_part(head, multi, call).await? else {
                return Err(ShardAnswer::mismatch());
            };
            for (key, answer) in keys.iter().zip(answers) {
                listed.extend(meta_of(answer?)?.map(|meta| ListedKey::new(key, &meta)));
            }
        }
        let progress = if cursor == 0 { 1.0 } else { cursor as f64 / POSITIONS };
        Ok(KeysPage { cursor: (cursor != 0).then(|| cursor.to_string()), progress, keys: listed })
    }

    async fn inspect_key(
        &self,
        head: &RequestHead,
        body: InspectBody,
    ) -> Result<InspectPage, Error> {
        let database = self.select(head, body.database, &[]).await?;
        let stored = validate::key(self.limits(), of_base64("key_base64", &body.key_base64)?)?;
        let key = stored.slice_ref(client_key(&stored));
        let consistency = if body.stale { Consistency::Stale } else { Consistency::NoTouch };
        let read = Operation::read(query_of(database, &key), consistency);
        let answer = self.run_part(head, read, head.call(&self.front)?).await?.into_shard()?;
        Ok(InspectPage { found: meta_of(answer)?.map(|meta| KeyFacts::new(&key, &meta)) })
    }

    /// Checks that the sender may select the database, and run `commands`.
    async fn select(
        &self,
        head: &RequestHead,
        number: u64,
        commands: &[&'static str],
    ) -> Result<Database, Error> {
        let check = |rights: &Rights| {
            let mut needed = commands.iter().copied().chain((number != 0).then_some("select"));
            needed.try_for_each(|command| rights.check_as(command, None))
        };
        head.sender().authorize(self.admin.auth(), check).await?;
        validate::database(number)
    }

    /// The front end checks the right to each key, and hides the keys of a scan that the user may not read.
    pub(super) async fn run_part(
        &self,
        head: &RequestHead,
        operation: Operation,
        call: RequestContext<'_>,
    ) -> Result<service::Response, Error> {
        Box::pin(self.front.run(operation.kind(), Ok((operation, None)), call, &head.budget)).await
    }
}

fn query_of(database: Database, key: &Bytes) -> Query {
    Query::Inspect(Inspect { key: database.stored_key(key.clone()) })
}

fn meta_of(answer: ShardAnswer) -> Result<Option<Meta>, Error> {
    match answer {
        ShardAnswer::Read { answer: Answer::Meta(meta), .. } => Ok(meta),
        _ => Err(ShardAnswer::mismatch()),
    }
}
