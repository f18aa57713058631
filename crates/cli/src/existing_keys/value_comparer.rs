//! Compares two values as clients see them, whatever their encodings.

use std::collections::HashSet;

use raftcache_core::bloom::{self, BloomFilter, FilterChain, FilterLink};
use raftcache_core::collection::{
    CollectionRef, GroupRef, HashRef, LiveHash, RecordsRef, StreamId, StreamRef,
};
use raftcache_core::rdb::RdbClock;
use raftcache_core::redis::is_same_hyperloglog;
use raftcache_core::types::CollectionType;
use raftcache_json::{self as json, Node, Unlimited};

use super::json_numbers::is_same_number;

pub(crate) const ONLY_IN_SOURCE: &str = "is missing in the cluster";
pub(crate) const ONLY_IN_CLUSTER: &str = "is only in the cluster";
pub(super) const BITS_DIFFER: &str = "the filter's bits differ";
/// Bytes of a field's or a member's name in a message.
const NAME_BYTES_MAX: usize = 100;
/// Bytes of a filter's bits that are compared at a time.
const FILTER_PAGE_BYTES: u64 = 1 << 20;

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
                    CollectionType::Stream => streams(source.stream()?, cluster.stream()?),
                    CollectionType::Json => {
                        documents(source.records()?, cluster.records()?).unwrap_or_else(unreadable)
                    }
                    CollectionType::Bloom => {
                        filters(source.records()?, cluster.records()?).unwrap_or_else(unreadable)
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

pub(crate) fn shared(element: &[u8]) -> String {
    format!("both sides have the {}", named("element", element))
}

/// Why a merge of two lists, hashes or sorted sets has no single meaning. Needs memory for the cluster's side.
pub(super) fn conflict(
    source: CollectionRef<'_>,
    cluster: CollectionRef<'_>,
    now_ms: u64,
) -> Option<String> {
    if let Some((source, cluster)) = source.list().zip(cluster.list()) {
        let live: HashSet<&[u8]> = cluster.iter().collect();
        return source.iter().find(|element| live.contains(element)).map(shared);
    }
    if let Some((source, cluster)) = source.hash().zip(cluster.hash()) {
        let (source, cluster) = (source.live_at(now_ms), cluster.live_at(now_ms));
        let (field, _) = cluster
            .iter()
            .find(|&(field, value)| source.get(field).is_some_and(|old| old != value))?;
        return Some(format!("{} has another value", named("field", field)));
    }
    let (source, cluster) = (source.sorted_set()?, cluster.sorted_set()?);
    let (member, _) = cluster
        .iter()
        .find(|&(member, score)| source.score(member).is_some_and(|old| old != score))?;
    Some(format!("{} has another score", named("member", member)))
}

pub(super) fn unequal<T: PartialEq + std::fmt::Display>(
    what: &str,
    source: T,
    cluster: T,
) -> Option<String> {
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
pub(super) fn filter_chains(theirs: &FilterChain, ours: &FilterChain) -> Option<String> {
    let shape =
        |link: &FilterLink| (link.capacity, link.error_rate, link.hashes, link.bits, link.items);
    let has_same_shape = theirs.options() == ours.options()
        && theirs.links().iter().map(shape).eq(ours.links().iter().map(shape));
    unequal("the number of items", theirs.items(), ours.items())
        .or_else(|| unequal("the capacity", theirs.capacity(), ours.capacity()))
        .or_else(|| unequal("the expansion", theirs.expansion(), ours.expansion()))
        .or_else(|| (!has_same_shape).then(|| "the filter's parameters differ".to_owned()))
}

fn filters(
    source: RecordsRef<'_>,
    cluster: RecordsRef<'_>,
) -> Result<Option<String>, bloom::Error> {
    let (source, cluster) = (BloomFilter::open(source)?, BloomFilter::open(cluster)?);
    let (theirs, ours) = (source.chain()?, cluster.chain()?);
    let difference = filter_chains(&theirs, &ours);
    if difference.is_some() {
        return Ok(difference);
    }
    for start in (0..ours.bytes()).step_by(FILTER_PAGE_BYTES as usize) {
        let page = |filter: BloomFilter<'_>| {
            let mut bits = Vec::new();
            filter
                .read(start..ours.bytes().min(start + FILTER_PAGE_BYTES), &mut bits)
                .map(|()| bits)
        };
        if page(source)? != page(cluster)? {
            return Ok(Some(BITS_DIFFER.to_owned()));
        }
    }
    Ok(None)
}

/// Leaves out idle times and the counters behind a group's lag, in which the replicas of one Redis differ too.
fn streams(source: StreamRef<'_>, cluster: StreamRef<'_>) -> Option<String> {
    let absent = one_sided(source, cluster, |one, other| {
        let entry = one.iter().find(|(id, _)| other.get(*id).is_none());
        entry.map(|(id, _)| format!("entry {id}")).or_else(|| {
            Some(named("group", one.groups().find(|group| other.group(group.name).is_none())?.name))
        })
    });
    absent
        .or_else(|| {
            let mut pairs = source.iter().zip(cluster.iter());
            pairs.find_map(|((id, one), (_, other))| {
                one.ne(other).then(|| format!("entry {id} differs"))
            })
        })
        .or_else(|| unequal("the last id", source.meta().last_id, cluster.meta().last_id))
        .or_else(|| {
            source.groups().find_map(|group| {
                let difference = groups(group, cluster.group(group.name)?)?;
                Some(format!("{}: {difference}", named("group", group.name)))
            })
        })
}

/// Accepts a consumer that only the source has, unless it owns an entry. A read that finds nothing creates one, and Redis
/// does not replicate that.
fn groups(source: GroupRef<'_>, cluster: GroupRef<'_>) -> Option<String> {
    let surplus = |one: GroupRef<'_>, other: GroupRef<'_>| {
        let entry =
            one.pending(StreamId::ALL).find(|entry| other.pending_entry(entry.id).is_none());
        entry.map(|entry| format!("pending entry {}", entry.id))
    };
    unequal("the last delivered id", source.position.last_id, cluster.position.last_id)
        .or_else(|| one_sided(source, cluster, surplus))
        .or_else(|| {
            // The consumer with the empty name may only stand for entries that `XNACK` had released.
            let mut named_consumers = cluster.consumers().filter(|ours| !ours.name.is_empty());
            let ours = named_consumers.find(|ours| source.consumer(ours.name).is_none())?;
            Some(format!("{} {ONLY_IN_CLUSTER}", named("consumer", ours.name)))
        })
        .or_else(|| {
            let mut pairs = source.pending(StreamId::ALL).zip(cluster.pending(StreamId::ALL));
            pairs.find_map(|(one, other)| {
                let difference = match source.consumer_name(one.consumer)
                    == cluster.consumer_name(other.consumer)
                {
                    true => unequal("the delivery count", one.deliveries, other.deliveries)?,
                    false => "the owner differs".to_owned(),
                };
                Some(format!("pending entry {}: {difference}", one.id))
            })
        })
}
