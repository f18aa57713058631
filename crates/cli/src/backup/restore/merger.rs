//! `--merge`: adds the old elements of lists, sets, sorted sets and hashes to the cluster's keys.
//!
//! A merge only adds, so it loses no concurrent push or pop. One script adds a page and advances the key's field in the
//! journal, so no page is added twice.

use anyhow::ensure;
use bytes::Bytes;
use raftcache_client::CallReply;
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::{CollectionType, Database};

use super::journal::{
    UNKNOWN_VALUE, UNRECORDED_FIELD, digest_of, field_of, finished, is_recently_finished,
    journal_key, queue_value, read_fields,
};
use crate::backup::key_filter::JOURNAL_KEY;
use crate::existing_keys::saved_value::SavedValue;
use crate::existing_keys::script_runner::{Refused, UNEXPECTED, items};
use crate::existing_keys::{
    Comparison, KeyAction, KeyComparer, KeyDifference, MergeConflict, PagedValue, ValueSummary,
    find_conflict,
};
use crate::redis_server::connection::command;

/// Adds a page to each key after the journal. Returns an empty text for each, or else why it has not.
const ADD_PAGES: &str = "
local journal = KEYS[1]
local function failure(reply) return type(reply) == 'table' and reply.err end
local function add_elements(key, kind, verb, first, last)
  if kind == 'zset' then return failure(redis.pcall(verb, key, 'nx', unpack(ARGV, first, last))) end
  if kind ~= 'hash' then return failure(redis.pcall(verb, key, unpack(ARGV, first, last))) end
  for at = first, last, 3 do
    local reply = redis.pcall(verb, key, ARGV[at], ARGV[at + 1])
    if reply == 1 and ARGV[at + 2] ~= '0' then
      reply = redis.pcall('hpexpireat', key, ARGV[at + 2], 'fields', 1, ARGV[at])
    end
    if failure(reply) then return reply.err end
  end
end
local function add_page(key, first, last, field, before, _, kind, verb, deadline)
  if last < first then return end
  local is_new = deadline ~= '0' and redis.call('pttl', key) == -2
  local problem = add_elements(key, kind, verb, first, last)
  if problem then
    if before == '' then redis.call('hdel', journal, field) else redis.call('hset', journal, field, before) end
    return problem
  end
  if deadline == '0' then return failure(redis.pcall('persist', key)) end
  if is_new then return failure(redis.pcall('pexpireat', key, deadline)) end
  return failure(redis.pcall('pexpireat', key, deadline, 'gt'))
end
local starts, fields, records, problems = {2}, {}, {}, {}
for i = 1, #KEYS - 1 do
  fields[i], starts[i + 1] = ARGV[starts[i]], starts[i] + 7 + tonumber(ARGV[starts[i] + 6])
end
for i, found in ipairs(redis.call('hmget', journal, unpack(fields))) do
  if (found or '') == ARGV[starts[i] + 1] then
    local count = #records
    records[count + 1], records[count + 2] = fields[i], ARGV[starts[i] + 2]
  else
    problems[i] = 'another restore is merging it'
  end
end
if #records > 0 then redis.call('hset', journal, unpack(records)) end
for i = 1, #fields do
  local at = starts[i]
  problems[i] = problems[i] or add_page(KEYS[i + 1], at + 7, starts[i + 1] - 1, unpack(ARGV, at, at + 5)) or ''
end
return problems";

/// The end of a list that gets the old elements.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum MergeEnd {
    Left,
    Right,
}

/// The result for one key of the backup.
pub(super) enum KeyOutcome {
    Equal,
    /// The caller writes it.
    Absent,
    Written,
    Listed(Box<KeyDifference>),
}

impl From<Comparison> for KeyOutcome {
    fn from(comparison: Comparison) -> Self {
        match comparison {
            Comparison::Equal => KeyOutcome::Equal,
            Comparison::Absent => KeyOutcome::Absent,
            Comparison::Different(difference) => KeyOutcome::Listed(difference),
        }
    }
}

/// A collection on its way into the cluster.
struct KeyMerge<'a> {
    entry: &'a ExportedEntry,
    saved: SavedValue,
    outcome: &'a mut KeyOutcome,
    /// Its value in the journal; empty if it has none.
    recorded: String,
    /// The rank of the next page.
    next: usize,
}

impl<'a> KeyMerge<'a> {
    /// A queue needs the journal even if it is absent or equal. A hash is only merged with a hash that differs.
    fn new(entry: &'a ExportedEntry, outcome: &'a mut KeyOutcome) -> anyhow::Result<Option<Self>> {
        let hash = CollectionType::Hash.name();
        let saved = match &*outcome {
            KeyOutcome::Listed(key) if key.saved.kind == hash && key.cluster.kind == hash => {
                Some(SavedValue::decode(entry)?)
            }
            _ => queue_value(entry)?,
        };
        Ok(saved.map(|saved| KeyMerge { entry, saved, outcome, recorded: String::new(), next: 0 }))
    }

    fn list(&mut self, action: KeyAction, why: String) {
        let live = match &*self.outcome {
            KeyOutcome::Listed(key) => key.cluster.clone(),
            KeyOutcome::Equal => self.saved.summary(),
            _ => ValueSummary::ABSENT,
        };
        let mut difference = KeyDifference::new(&self.entry.key, self.saved.summary(), live, why);
        difference.action = action;
        *self.outcome = KeyOutcome::Listed(Box::new(difference));
    }

    fn leave(&mut self, why: &str) {
        let is_partial = self.next > 0 && self.next < self.saved.len();
        let result = if is_partial { "merged in part" } else { "not merged" };
        self.list(KeyAction::Left, format!("{result}: {why}"));
    }

    fn finish(&mut self, is_dry_run: bool) {
        match &mut *self.outcome {
            KeyOutcome::Listed(key) => key.action = KeyAction::Merged,
            absent @ KeyOutcome::Absent if !is_dry_run => *absent = KeyOutcome::Written,
            _ => {}
        }
    }
}

pub(super) struct Merger<'a> {
    pub comparer: &'a KeyComparer,
    pub end: MergeEnd,
    pub is_dry_run: bool,
}

impl Merger<'_> {
    /// Merges some entries of one database where it can, and updates the `outcomes` of their comparison.
    pub async fn merge(
        &self,
        entries: &[ExportedEntry],
        outcomes: &mut [KeyOutcome],
    ) -> anyhow::Result<()> {
        let mut merges = Vec::new();
        for (entry, outcome) in entries.iter().zip(outcomes) {
            merges.extend(KeyMerge::new(entry, outcome)?);
        }
        let Some(first) = merges.first() else { return Ok(()) };
        let database = Database::of(&first.entry.key);
        let fields = merges.iter().map(|merge| field_of(&merge.entry.key));
        let fields = Vec::from_iter(fields.chain([UNRECORDED_FIELD.to_owned()]));
        let mut records =
            match Refused::split(read_fields(&self.comparer.scripts, database, fields).await)? {
                Ok(records) => records,
                Err(refused) => {
                    let why = format!("cannot read {JOURNAL_KEY}: {refused}");
                    merges.iter_mut().for_each(|merge| merge.leave(&why));
                    return Ok(());
                }
            };
        let (gap, mut begun) = (records.pop().flatten(), Vec::new());
        for (mut merge, recorded) in merges.into_iter().zip(records) {
            merge.recorded = recorded.unwrap_or_default();
            match Refused::split(self.begin(&mut merge, gap.as_deref()).await)? {
                Ok(true) if self.is_dry_run => merge.finish(true),
                Ok(true) => begun.push(merge),
                Ok(false) => {}
                Err(refused) => merge.leave(&refused.0),
            }
        }
        while !begun.is_empty() {
            begun = self.add_pages(database, begun).await?;
        }
        Ok(())
    }

    /// Returns whether the key has pages or a record to add. Fails with `Refused` if a merge has no single meaning.
    /// `gap` is the value of `UNRECORDED_FIELD`.
    async fn begin(&self, merge: &mut KeyMerge<'_>, gap: Option<&str>) -> anyhow::Result<bool> {
        let of = merge.saved.collection_type();
        if matches!(*merge.outcome, KeyOutcome::Equal) {
            merge.next = merge.saved.len();
            return Ok(merge.recorded.is_empty() || Some(merge.recorded.as_str()) == gap);
        }
        if is_recently_finished(&merge.recorded, &merge.saved) {
            merge.list(KeyAction::RestoredEarlier, String::new());
            return Ok(false);
        }
        if let Some(next) = merge.recorded.strip_prefix(&self.unfinished(&merge.saved))
            && let Ok(next) = next.parse::<usize>()
        {
            merge.next = next.min(merge.saved.len());
            return Ok(true);
        }
        let is_unwritten = merge.recorded == gap.unwrap_or_default()
            || (merge.recorded.is_empty() && of == Some(CollectionType::Hash));
        if !is_unwritten {
            let lacks_elements = of == Some(CollectionType::List)
                || self.comparer.compare_elements(&merge.entry.key, &merge.saved).await?.is_some();
            let why = format!(
                "it may have had its old elements since an earlier restore; to merge it anyway, delete {JOURNAL_KEY} and choose only this key with --match"
            );
            ensure!(!lacks_elements, Refused(why));
            merge.list(KeyAction::RestoredEarlier, String::new());
            return Ok(false);
        }
        let KeyOutcome::Listed(key) = &*merge.outcome else { return Ok(true) };
        let live = PagedValue::Remote(&self.comparer.scripts, &merge.entry.key);
        let conflict = match &key.conflict {
            _ if key.cluster.kind != key.saved.kind => return Ok(false),
            MergeConflict::Unchecked => find_conflict(&merge.saved, live, key.cluster.size).await?,
            known => known.clone(),
        };
        let MergeConflict::Found(why) = conflict else { return Ok(true) };
        Err(Refused(why).into())
    }

    /// The start of the journal's value while pages are left.
    fn unfinished(&self, saved: &SavedValue) -> String {
        let end = if self.end == MergeEnd::Left { "left" } else { "right" };
        format!("{} {end} ", digest_of(saved))
    }

    /// Appends the arguments for the key's next page. Returns the journal's value and the next rank after it.
    fn next_page(&self, merge: &KeyMerge<'_>, args: &mut Vec<Bytes>) -> (String, usize) {
        let of = merge.saved.collection_type().unwrap_or(CollectionType::List);
        let is_prepended = of == CollectionType::List && self.end == MergeEnd::Left;
        let (page, next) = merge.saved.page(merge.next, is_prepended);
        let words = Vec::from_iter(page.into_iter().flat_map(|element| match of {
            CollectionType::SortedSet => vec![element.value, element.name],
            CollectionType::Hash => {
                let expire_at_ms = element.expire_at_ms.unwrap_or(0).to_string();
                vec![element.name, element.value, expire_at_ms.into()]
            }
            _ => vec![element.name],
        }));
        let verb = match of {
            CollectionType::Hash => "hsetnx",
            CollectionType::Set => "sadd",
            CollectionType::SortedSet => "zadd",
            _ if is_prepended => "lpush",
            _ => "rpush",
        };
        let recorded = match next < merge.saved.len() {
            true => format!("{}{next}", self.unfinished(&merge.saved)),
            false if matches!(*merge.outcome, KeyOutcome::Equal) => UNKNOWN_VALUE.to_owned(),
            false => finished(&merge.saved),
        };
        let expire_at_ms = merge.entry.expire_at_ms.unwrap_or(0).min(i64::MAX.cast_unsigned());
        args.extend(command![
            field_of(&merge.entry.key),
            merge.recorded,
            recorded,
            of.name(),
            verb
        ]);
        args.extend(command![expire_at_ms.to_string(), words.len().to_string()]);
        args.extend(words);
        (recorded, next)
    }

    /// Adds one page to each key, and returns the keys that have more.
    async fn add_pages<'m>(
        &self,
        database: Database,
        merges: Vec<KeyMerge<'m>>,
    ) -> anyhow::Result<Vec<KeyMerge<'m>>> {
        let (mut keys, mut args) = (vec![journal_key(database)], Vec::new());
        keys.extend(merges.iter().map(|merge| merge.entry.key.clone()));
        let after = Vec::from_iter(merges.iter().map(|merge| self.next_page(merge, &mut args)));
        let reply = self.comparer.scripts.write(ADD_PAGES, &keys, args).await;
        let problems = match Refused::split(reply)? {
            Ok(reply) => items(reply)?,
            Err(refused) => vec![CallReply::Value(refused.0.into()); merges.len()],
        };
        ensure!(problems.len() == merges.len(), UNEXPECTED);
        let mut unfinished = Vec::new();
        for ((mut merge, after), problem) in merges.into_iter().zip(after).zip(problems) {
            let CallReply::Value(problem) = problem else { anyhow::bail!(UNEXPECTED) };
            if !problem.is_empty() {
                merge.leave(&String::from_utf8_lossy(&problem));
                continue;
            }
            (merge.recorded, merge.next) = after;
            match merge.next < merge.saved.len() {
                true => unfinished.push(merge),
                false => merge.finish(false),
            }
        }
        Ok(unfinished)
    }
}
