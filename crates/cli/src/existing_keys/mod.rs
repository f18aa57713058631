//! Compares the keys that a restore, a recovery or an import finds in the cluster with those that it would have written.
//!
//! `script_runner` reads the cluster while its clients go on. One script reads the types, sizes and small values of many
//! keys. A larger value is compared page by page with its `saved_value`. `report` names the keys that differ.
//!
//! Memory holds one saved value and a page of the cluster's. A JSON document is read whole, so one above
//! `limits.request_max` counts as different. The comparison counts as a use of the key.

mod json_numbers;
mod paged_elements;
mod paged_values;
mod report;
pub(crate) mod saved_value;
pub(crate) mod script_runner;
pub(crate) mod value_comparer;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use raftcache_client::CallReply;
use raftcache_core::rdb::{EncodedValue, LoadedValue, RdbClock};
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::database::client_key;
use raftcache_core::types::{CollectionType, Database, RequestLimits};

use self::paged_elements::compare_page;
pub(crate) use self::paged_elements::find_conflict;
pub(crate) use self::paged_values::PagedValue;
pub(crate) use self::report::{
    DifferenceArgs, DifferenceReport, Differences, KeyAction, KeyDifference, MergeConflict,
    ValueSummary,
};
use self::saved_value::{PAGE_BYTES, SavedElement, SavedValue};
use self::script_runner::{Refused, ScriptRunner, UNEXPECTED, items};
use self::value_comparer::{ComparedValue, ONLY_IN_SOURCE, ValueComparer, filters, named, streams};
use crate::cluster_clock;
use crate::connection::target::Target;
use crate::redis_server::connection::command;

/// A key may expire this much earlier than its saved copy, and still be equal.
const TTL_TOLERANCE_MS: u64 = 2_000;
/// The keys of one `PROBE`, which holds their shards meanwhile.
const PROBE_KEYS_MAX: usize = 512;
const PROBE_KEY_BYTES_MAX: usize = 32 << 10;
/// A larger value is read in pages.
const DUMP_BYTES_MAX: u64 = 64 << 10;
const VALUE_DIFFERS: &str = "the value differs";

/// For each key `{type, size, TTL, payload if it is small}`. Leaves out the last keys once it has read 512 KiB.
const PROBE: &str = "
local lengths = {string = 'strlen', list = 'llen', set = 'scard', hash = 'hlen', zset = 'zcard', stream = 'xlen'}
local found, total = {}, 0
for i, key in ipairs(KEYS) do
  local kind, size, payload = redis.call('type', key).ok, 0, false
  if kind ~= 'none' then
    local bytes = kind == 'string' and redis.call('strlen', key) or redis.call('memory', 'usage', key)
    size = lengths[kind] and kind ~= 'string' and redis.call(lengths[kind], key) or bytes
    -- A filter's payload also has the bits that it does not store.
    if bytes <= tonumber(ARGV[2]) and kind ~= 'MBbloom--' then
      payload = redis.pcall('dump', key)
      if type(payload) == 'string' then
        total = total + #payload
      elseif kind == 'string' and payload.err:sub(1, 9) == 'WRONGTYPE' then
        kind, payload = 'lock', false
      else
        payload = false
      end
    end
  end
  found[i] = {kind, size, redis.call('pttl', key), payload}
  if total > 524288 then break end
end
return found";

#[derive(Debug)]
pub(crate) enum Comparison {
    Equal,
    Absent,
    /// Also if the key cannot be read.
    Different(Box<KeyDifference>),
}

/// A key of the cluster, as `PROBE` has found it.
struct LiveKey {
    summary: ValueSummary,
    expire_at_ms: Option<u64>,
    payload: Option<Bytes>,
}

impl LiveKey {
    fn parse(reply: CallReply) -> anyhow::Result<Self> {
        use CallReply::{Integer, Value};
        let [Value(kind), Integer(size), Integer(ttl_ms), payload] = &items(reply)?[..] else {
            bail!(UNEXPECTED)
        };
        let ttl_ms = u64::try_from(*ttl_ms).ok();
        Ok(LiveKey {
            summary: ValueSummary::new(&String::from_utf8_lossy(kind), size.unsigned_abs()),
            expire_at_ms: ttl_ms.map(|ms| cluster_clock::now_ms().saturating_add(ms)),
            payload: if let Value(payload) = payload { Some(payload.clone()) } else { None },
        })
    }

    /// A later deadline is no difference: nothing is lost, and applications renew their keys.
    fn early_expiry(&self, saved_ms: Option<u64>) -> Option<String> {
        let live_ms = self.expire_at_ms?;
        let Some(saved_ms) = saved_ms else {
            return Some("it has a TTL only in the cluster".to_owned());
        };
        let early_ms = saved_ms.saturating_sub(live_ms);
        (early_ms > TTL_TOLERANCE_MS)
            .then(|| format!("it expires {} s earlier in the cluster", early_ms / 1_000))
    }
}

/// Cannot read a closed shard.
#[derive(Clone, Debug)]
pub(crate) struct KeyComparer {
    pub scripts: ScriptRunner,
    has_exact_ttls: bool,
    finds_conflicts: bool,
}

impl KeyComparer {
    pub fn new(target: &Target) -> Self {
        KeyComparer {
            scripts: ScriptRunner::new(target),
            has_exact_ttls: false,
            finds_conflicts: false,
        }
    }

    /// A later deadline differs too, because the entries are newer than the cluster's keys.
    pub fn with_exact_ttls(self) -> Self {
        KeyComparer { has_exact_ttls: true, ..self }
    }

    /// Whether to look for the conflicts of a merge in the small values, which then need no further request.
    pub fn with_conflicts(self, finds_conflicts: bool) -> Self {
        KeyComparer { finds_conflicts, ..self }
    }

    /// One result for each entry. An entry has its whole value.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub fn compare<'a>(
        &'a self,
        entries: &'a [ExportedEntry],
    ) -> BoxFuture<'a, anyhow::Result<Vec<Comparison>>> {
        async move {
            let mut all = Vec::with_capacity(entries.len());
            while all.len() < entries.len() {
                let entries = first_probe(&entries[all.len()..]);
                match Refused::split(self.probe(entries).await)? {
                    Ok(found) => {
                        for (entry, live) in entries.iter().zip(found) {
                            all.push(self.compare_key(entry, live).await?);
                        }
                    }
                    Err(refused) => {
                        for entry in entries {
                            let (live, why) = (ValueSummary::UNKNOWN, unreadable(&refused));
                            let saved = SavedValue::decode(entry)?.summary();
                            let key = KeyDifference::new(&entry.key, saved, live, why);
                            all.push(Comparison::Different(Box::new(key)));
                        }
                    }
                }
            }
            Ok(all)
        }
        .boxed()
    }

    async fn probe(&self, entries: &[ExportedEntry]) -> anyhow::Result<Vec<LiveKey>> {
        let keys = Vec::from_iter(entries.iter().map(|entry| entry.key.clone()));
        let reply = self.scripts.read(PROBE, &keys, command![DUMP_BYTES_MAX.to_string()]).await?;
        let found = items(reply)?;
        ensure!(!found.is_empty(), UNEXPECTED);
        found.into_iter().map(LiveKey::parse).collect()
    }

    async fn compare_key(
        &self,
        entry: &ExportedEntry,
        live: LiveKey,
    ) -> anyhow::Result<Comparison> {
        if live.summary == ValueSummary::ABSENT {
            return Ok(Comparison::Absent);
        }
        let saved = SavedValue::decode(entry)?;
        let why = match Refused::split(self.compare_value(&entry.key, &saved, &live).await)? {
            Ok(None) if self.has_exact_ttls => {
                let comparer = ValueComparer {
                    tolerance_ms: TTL_TOLERANCE_MS,
                    now_ms: cluster_clock::now_ms(),
                };
                comparer
                    .deadlines(entry.expire_at_ms, live.expire_at_ms)
                    .map(|how| format!("it {how}"))
            }
            Ok(why) => why.or_else(|| live.early_expiry(entry.expire_at_ms)),
            Err(refused) => Some(unreadable(&refused)),
        };
        let Some(why) = why else { return Ok(Comparison::Equal) };
        let mut key = KeyDifference::new(&entry.key, saved.summary(), live.summary, why);
        if self.finds_conflicts
            && key.saved.kind == key.cluster.kind
            && let Some(payload) = live.payload.filter(|_| saved.collection().is_some())
            && let Ok(LoadedValue::Collection(new)) = load(&payload, saved.clock())
        {
            let new = PagedValue::InMemory(new.view());
            key.conflict = find_conflict(&saved, new, key.cluster.size).await?;
        }
        Ok(Comparison::Different(Box::new(key)))
    }

    /// Returns the first difference.
    async fn compare_value(
        &self,
        key: &Bytes,
        saved: &SavedValue,
        live: &LiveKey,
    ) -> anyhow::Result<Option<String>> {
        let summary = saved.summary();
        if summary.kind != live.summary.kind {
            return Ok(Some("the type differs".to_owned()));
        }
        if let Some(payload) = &live.payload {
            return compare_payload(saved, payload);
        }
        let has_other_size = match saved.collection_type().is_some_and(|of| of.is_record_map()) {
            // These are bytes, which also depend on the key and the encoding.
            true => live.summary.size > 2 * summary.size + DUMP_BYTES_MAX,
            false => live.summary.size != summary.size,
        };
        if has_other_size {
            return Ok(Some("the size differs".to_owned()));
        }
        let Some(value) = saved.collection() else { return self.compare_string(key, saved).await };
        let (source, cluster) =
            (PagedValue::InMemory(value), PagedValue::Remote(&self.scripts, key));
        match value.collection_type() {
            CollectionType::Stream => streams(source, cluster).await,
            CollectionType::Bloom => filters(source, cluster).await,
            CollectionType::Json => match self.scripts.read_key(key, command!["DUMP"]).await? {
                CallReply::Value(payload) => compare_payload(saved, &payload),
                _ => Ok(Some(format!("it {ONLY_IN_SOURCE}"))),
            },
            _ => self.compare_elements(key, saved).await,
        }
    }

    async fn compare_string(
        &self,
        key: &Bytes,
        saved: &SavedValue,
    ) -> anyhow::Result<Option<String>> {
        for start in (0..saved.len()).step_by(PAGE_BYTES) {
            let page = saved.string(start..saved.len().min(start + PAGE_BYTES));
            let last = start + page.len() - 1;
            let read = command!["GETRANGE", start.to_string(), last.to_string()];
            if self.scripts.read_key(key, read).await? != CallReply::Value(page) {
                return Ok(Some(VALUE_DIFFERS.to_owned()));
            }
        }
        Ok(None)
    }

    /// Names the first element of a list, set, hash or sorted set that the cluster's key lacks, or has with another value.
    pub async fn compare_elements(
        &self,
        key: &Bytes,
        saved: &SavedValue,
    ) -> anyhow::Result<Option<String>> {
        let (of, mut start) = (saved.collection_type().context("a string has no elements")?, 0);
        let live = PagedValue::Remote(&self.scripts, key);
        while start < saved.len() {
            let (page, end) = saved.page(start, false);
            let mut difference = compare_page(of, start, &page, live, false).await?;
            if difference.is_none() && of == CollectionType::Hash && !page.is_empty() {
                difference = self.compare_deadlines(key, &page).await?;
            }
            if difference.is_some() {
                return Ok(difference);
            }
            start = end;
        }
        Ok(None)
    }

    async fn compare_deadlines(
        &self,
        key: &Bytes,
        fields: &[SavedElement],
    ) -> anyhow::Result<Option<String>> {
        let mut read = command!["HPEXPIRETIME", "FIELDS", fields.len().to_string()];
        read.extend(fields.iter().map(|field| field.name.clone()));
        let found = items(self.scripts.read_key(key, read).await?)?;
        let now_ms = cluster_clock::now_ms();
        let comparer = ValueComparer { tolerance_ms: TTL_TOLERANCE_MS, now_ms };
        Ok(fields.iter().zip(found).find_map(|(field, found)| {
            let live_ms = match found {
                CallReply::Integer(at_ms) => u64::try_from(at_ms).ok(),
                _ => None,
            };
            let difference = comparer.deadlines(field.expire_at_ms, live_ms)?;
            Some(format!("{} {difference}", named("field", &field.name)))
        }))
    }
}

/// The first entries that fit one `PROBE`: at least one, and all of one database.
fn first_probe(entries: &[ExportedEntry]) -> &[ExportedEntry] {
    let (database, mut bytes) = (Database::of(&entries[0].key), 0);
    let fitting = entries.iter().take(PROBE_KEYS_MAX).take_while(|entry| {
        bytes += client_key(&entry.key).len();
        bytes <= PROBE_KEY_BYTES_MAX && Database::of(&entry.key) == database
    });
    &entries[..fitting.count().max(1)]
}

fn load(payload: &[u8], clock: RdbClock) -> Result<LoadedValue<'_>, Refused> {
    EncodedValue::unmeasured(payload, RequestLimits::CEILING.value_bytes)
        .and_then(|encoded| encoded.load(0, clock))
        .map_err(|error| Refused(error.to_string()))
}

fn compare_payload(saved: &SavedValue, payload: &[u8]) -> anyhow::Result<Option<String>> {
    let clock = saved.clock();
    let loaded = load(payload, clock)?;
    let comparer = ValueComparer { tolerance_ms: TTL_TOLERANCE_MS, now_ms: clock.wall_ms };
    Ok(match (saved.collection(), &loaded) {
        (Some(saved), LoadedValue::Collection(live)) => comparer.values(
            ComparedValue::Collection(saved, clock),
            ComparedValue::Collection(live.view(), clock),
        ),
        // A longer one differs from any small string.
        (None, LoadedValue::String(live)) if saved.len() <= PAGE_BYTES => comparer.values(
            ComparedValue::String(&saved.string(0..saved.len())),
            ComparedValue::String(live),
        ),
        _ => Some(VALUE_DIFFERS.to_owned()),
    })
}

fn unreadable(refused: &Refused) -> String {
    format!("it cannot be compared: {refused}")
}
