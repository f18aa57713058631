//! Compares two values as clients see them, whatever their encodings. Streams and filters are compared in pages, so either side
//! may be a key of the cluster.

use bytes::Bytes;
use futures_util::FutureExt as _;
use raftcache_core::bloom::{FilterChain, FilterLink};
use raftcache_core::collection::{CollectionRef, HashRef, LiveHash, RecordsRef, StreamId};
use raftcache_core::rdb::RdbClock;
use raftcache_core::redis::is_same_hyperloglog;
use raftcache_core::types::CollectionType;
use raftcache_json::{self as json, Node, Unlimited};

use super::json_numbers::is_same_number;
use super::paged_values::PagedValue::InMemory;
use super::paged_values::{GroupState, PagedValue, StreamRow};
use super::saved_value::PAGE_ELEMENTS;

pub(crate) const ONLY_IN_SOURCE: &str = "is missing in the cluster";
pub(crate) const ONLY_IN_CLUSTER: &str = "is only in the cluster";
/// Bytes of a field's or a member's name in a message.
const NAME_BYTES_MAX: usize = 100;

#[derive(Clone, Copy)]
pub(crate) enum ComparedValue<'a> {
    String(&'a [u8]),
    Collection(CollectionRef<'a>, RdbClock),
}

impl ComparedValue<'_> {
    fn type_name(self) -> &'static str {
        match self {
            ComparedValue::String(_) => "string",
            ComparedValue::Collection(value, _) => value.collection_type().name(),
        }
    }
}

/// A hash with its deadlines as Unix times.
#[derive(Clone, Copy)]
struct TimedHash<'a> {
    live: LiveHash<'a>,
    wall_ms: u64,
}

impl<'a> TimedHash<'a> {
    fn new(hash: HashRef<'a>, clock: RdbClock) -> Self {
        TimedHash { live: hash.live_at(clock.log_time_ms), wall_ms: clock.wall_ms }
    }

    fn expire_at_ms(self, field: &[u8]) -> Option<u64> {
        self.live.ttl_ms(field).map(|ttl_ms| self.wall_ms.saturating_add(ttl_ms))
    }
}

/// Each comparison takes the source's side first, and returns the first difference.
#[derive(Clone, Copy)]
pub(crate) struct ValueComparer {
    pub tolerance_ms: u64,
    /// A Unix time after both sides were read.
    pub now_ms: u64,
}

impl ValueComparer {
    /// A key or field that expires until this time may be absent on the other side.
    pub fn horizon_ms(self) -> u64 {
        self.now_ms.saturating_add(self.tolerance_ms)
    }

    pub fn is_due(self, expire_at_ms: Option<u64>) -> bool {
        expire_at_ms.is_some_and(|at_ms| at_ms <= self.horizon_ms())
    }

    /// Whether it is a hash whose fields are all due.
    pub fn is_emptied(self, value: ComparedValue<'_>) -> bool {
        let ComparedValue::Collection(value, clock) = value else { return false };
        let Some(hash) = value.hash().map(|hash| TimedHash::new(hash, clock)) else { return false };
        hash.live.iter().all(|(field, _)| self.is_due(hash.expire_at_ms(field)))
    }

    pub fn deadlines(self, source: Option<u64>, cluster: Option<u64>) -> Option<String> {
        match (source, cluster) {
            (None, None) => None,
            (Some(_), None) => Some("has a TTL only in the source".to_owned()),
            (None, Some(_)) => Some("has a TTL only in the cluster".to_owned()),
            (Some(source), Some(cluster)) => {
                let (ms, when) =
                    (source.abs_diff(cluster), if cluster < source { "earlier" } else { "later" });
                (ms > self.tolerance_ms).then(|| format!("expires {ms} ms {when} in the cluster"))
            }
        }
    }

    pub fn values(self, source: ComparedValue<'_>, cluster: ComparedValue<'_>) -> Option<String> {
        use ComparedValue as Value;
        match (source, cluster) {
            (Value::String(source), Value::String(cluster)) => {
                let is_same = source == cluster || is_same_hyperloglog(source, cluster);
                (!is_same).then(|| "the value differs".to_owned())
            }
            (
                Value::Collection(source, source_clock),
                Value::Collection(cluster, cluster_clock),
            ) if source.collection_type() == cluster.collection_type() => {
                match source.collection_type() {
                    CollectionType::Hash => self.hashes(
                        TimedHash::new(source.hash()?, source_clock),
                        TimedHash::new(cluster.hash()?, cluster_clock),
                    ),
                    CollectionType::List => lists(source, cluster),
                    CollectionType::Set => sets(source, cluster),
                    CollectionType::SortedSet => sorted_sets(source, cluster),
                    CollectionType::Stream => {
                        in_memory(streams(InMemory(source), InMemory(cluster)))
                    }
                    CollectionType::Json => {
                        documents(source.records()?, cluster.records()?).unwrap_or_else(unreadable)
                    }
                    CollectionType::Bloom => {
                        in_memory(filters(InMemory(source), InMemory(cluster)))
                    }
                }
            }
            _ => unequal("the type", source.type_name(), cluster.type_name()),
        }
    }

    fn hashes(self, source: TimedHash<'_>, cluster: TimedHash<'_>) -> Option<String> {
        let absent = one_sided(source, cluster, |one, other| {
            let mut fields = one.live.iter().map(|(field, _)| field);
            let field = fields.find(|field| {
                other.live.get(field).is_none() && !self.is_due(one.expire_at_ms(field))
            });
            Some(named("field", field?))
        });
        absent.or_else(|| {
            source.live.iter().find_map(|(field, value)| {
                let difference = match cluster.live.get(field)? == value {
                    true => {
                        self.deadlines(source.expire_at_ms(field), cluster.expire_at_ms(field))?
                    }
                    false => "has another value".to_owned(),
                };
                Some(format!("{} {difference}", named("field", field)))
            })
        })
    }
}

pub(crate) fn named(what: &str, name: &[u8]) -> String {
    let (shown, rest) = name.split_at(name.len().min(NAME_BYTES_MAX));
    format!("{what} \"{}\"{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

fn unequal<T: PartialEq + std::fmt::Display>(what: &str, source: T, cluster: T) -> Option<String> {
    (source != cluster)
        .then(|| format!("{what} is {source} in the source and {cluster} in the cluster"))
}

/// `surplus` names an element that its first argument has, and its second lacks.
fn one_sided<T: Copy>(
    source: T,
    cluster: T,
    surplus: impl Fn(T, T) -> Option<String>,
) -> Option<String> {
    let missing = surplus(source, cluster).map(|name| format!("{name} {ONLY_IN_SOURCE}"));
    missing.or_else(|| surplus(cluster, source).map(|name| format!("{name} {ONLY_IN_CLUSTER}")))
}

fn lists(source: CollectionRef<'_>, cluster: CollectionRef<'_>) -> Option<String> {
    unequal("the length", source.len(), cluster.len()).or_else(|| {
        let mut pairs = source.list()?.iter().zip(cluster.list()?.iter());
        Some(format!("element {} differs", pairs.position(|(source, cluster)| source != cluster)?))
    })
}

fn sets(source: CollectionRef<'_>, cluster: CollectionRef<'_>) -> Option<String> {
    one_sided(source.set()?, cluster.set()?, |one, other| {
        Some(named("member", one.iter().find(|member| !other.contains(member))?))
    })
}

fn sorted_sets(source: CollectionRef<'_>, cluster: CollectionRef<'_>) -> Option<String> {
    let (source, cluster) = (source.sorted_set()?, cluster.sorted_set()?);
    if source.iter().eq(cluster.iter()) {
        return None;
    }
    let absent = one_sided(source, cluster, |one, other| {
        Some(named("member", one.iter().find(|(member, _)| other.score(member).is_none())?.0))
    });
    absent.or_else(|| {
        let (member, score) =
            source.iter().find(|(member, score)| cluster.score(member) != Some(*score))?;
        unequal(&named("the score of", member), score, cluster.score(member)?)
    })
}

fn unreadable(error: impl std::fmt::Display) -> Option<String> {
    Some(format!("it cannot be compared: {error}"))
}

fn in_memory(comparison: impl Future<Output = anyhow::Result<Option<String>>>) -> Option<String> {
    comparison.now_or_never().expect("a page in memory is ready").unwrap_or_else(unreadable)
}

/// Leaves out the order of members, which not every server keeps.
fn documents(
    source: RecordsRef<'_>,
    cluster: RecordsRef<'_>,
) -> Result<Option<String>, json::Error> {
    json::validate(&cluster, cluster.len())?;
    let ours = Node::root(&cluster, &Unlimited)?;
    let is_same = Node::root(&source, &Unlimited)?.equals_by(&ours, is_same_number)?;
    Ok((!is_same).then(|| "the document differs".to_owned()))
}

/// Leaves out the bits per item. Their last digit depends on the server's logarithm, and no answer depends on them.
fn filter_chains(theirs: &FilterChain, ours: &FilterChain) -> Option<String> {
    let shape =
        |link: &FilterLink| (link.capacity, link.error_rate, link.hashes, link.bits, link.items);
    let has_same_shape = theirs.options() == ours.options()
        && theirs.links().iter().map(shape).eq(ours.links().iter().map(shape));
    unequal("the number of items", theirs.items(), ours.items())
        .or_else(|| unequal("the capacity", theirs.capacity(), ours.capacity()))
        .or_else(|| unequal("the expansion", theirs.expansion(), ours.expansion()))
        .or_else(|| (!has_same_shape).then(|| "the filter's parameters differ".to_owned()))
}

pub(super) async fn filters(
    source: PagedValue<'_>,
    cluster: PagedValue<'_>,
) -> anyhow::Result<Option<String>> {
    let (chain, mut offset) = (source.filter_chain().await?, 0);
    if let Some(difference) = filter_chains(&chain, &cluster.filter_chain().await?) {
        return Ok(Some(difference));
    }
    while let Some(chunk) = chain.chunk_at(offset) {
        offset = chunk.end;
        if source.filter_bits(chunk.clone()).await? != cluster.filter_bits(chunk).await? {
            return Ok(Some("the filter's bits differ".to_owned()));
        }
    }
    Ok(None)
}

/// Leaves out idle times and the counters behind a group's lag, in which the replicas of one Redis differ too.
pub(super) async fn streams(
    source: PagedValue<'_>,
    cluster: PagedValue<'_>,
) -> anyhow::Result<Option<String>> {
    if let Some(difference) = stream_rows(source, cluster, None).await? {
        return Ok(Some(difference));
    }
    let (their_id, theirs) = source.stream_state().await?;
    let (our_id, ours) = cluster.stream_state().await?;
    let absent = one_sided(&theirs, &ours, |one, other| {
        Some(named("group", one.keys().find(|name| !other.contains_key(*name))?))
    });
    if let Some(difference) = absent.or_else(|| unequal("the last id", their_id, our_id)) {
        return Ok(Some(difference));
    }
    for (name, group) in &theirs {
        let mut difference = groups(group, &ours[name]);
        if difference.is_none() && (group.has_pending || ours[name].has_pending) {
            difference = stream_rows(source, cluster, Some(name)).await?;
        }
        if let Some(difference) = difference {
            return Ok(Some(format!("{}: {difference}", named("group", name))));
        }
    }
    Ok(None)
}

/// Accepts a consumer that only the source has. A read that finds nothing creates one, and Redis does not replicate that.
fn groups(source: &GroupState, cluster: &GroupState) -> Option<String> {
    unequal("the last delivered id", source.last_id, cluster.last_id).or_else(|| {
        // The consumer with the empty name may only stand for entries that `XNACK` had released.
        let ours = cluster.consumers.difference(&source.consumers).find(|name| !name.is_empty())?;
        Some(format!("{} {ONLY_IN_CLUSTER}", named("consumer", ours)))
    })
}

/// Compares the entries, or the pending entries of a `group` that both sides have.
async fn stream_rows(
    source: PagedValue<'_>,
    cluster: PagedValue<'_>,
    group: Option<&Bytes>,
) -> anyhow::Result<Option<String>> {
    let mut next = Some(StreamId::MIN);
    while let Some(first) = next {
        let theirs = source.stream_page(group, first, PAGE_ELEMENTS).await?;
        let ours = cluster.stream_page(group, first, theirs.len().max(1)).await?;
        let compared = ours.len().max(1);
        if let Some(how) = (0..compared).find_map(|at| rows(theirs.get(at), ours.get(at))) {
            let what = if group.is_some() { "pending entry" } else { "entry" };
            return Ok(Some(format!("{what} {how}")));
        }
        next = ours.last().and_then(|(id, _)| id.successor());
    }
    Ok(None)
}

/// Compares the rows that follow equal ones. The text begins with an id.
fn rows(
    source: Option<&(StreamId, StreamRow)>,
    cluster: Option<&(StreamId, StreamRow)>,
) -> Option<String> {
    use StreamRow::Pending;
    let id = source.iter().chain(&cluster).map(|row| row.0).min()?;
    let [source, cluster] =
        [source, cluster].map(|row| row.filter(|row| row.0 == id).map(|row| &row.1));
    match (source, cluster) {
        (_, None) => Some(format!("{id} {ONLY_IN_SOURCE}")),
        (None, _) => Some(format!("{id} {ONLY_IN_CLUSTER}")),
        (
            Some(Pending { owner, deliveries }),
            Some(Pending { owner: our_owner, deliveries: ours }),
        ) => match owner == our_owner {
            true => Some(format!("{id}: {}", unequal("the delivery count", deliveries, ours)?)),
            false => Some(format!("{id}: the owner differs")),
        },
        _ => (source != cluster).then(|| format!("{id} differs")),
    }
}
