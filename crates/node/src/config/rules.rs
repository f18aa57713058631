//! Validation: the range of each key, and the rules between keys. All problems are reported at once.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

use raftcache_admin_model::user_input::is_host_port;
use raftcache_core::cluster::eviction_config::SHARD_MEMORY_MIN;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::RequestLimits;
use raftcache_core::types::limits::{SHARD_BYTES_MAX_FLOOR, SHORT_KEY_BYTES_MAX};
use raftcache_storage::tier::TierSettings;
use toml::Value;
use tracing_subscriber::EnvFilter;

use super::keys::{Values, plain};
use super::{Config, Durability, Wal};

/// Longest zone name, bytes.
const ZONE_BYTES_MAX: usize = 64;
const SEEDS_MAX: usize = 64;
/// A follower must be able to miss two heartbeats without campaigning.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 3;

/// How one key must compare with another.
#[derive(Clone, Copy)]
enum Relation {
    AtMost,
    AtLeast,
    Above,
}
use Relation::{Above, AtLeast, AtMost};

/// A violation is reported for the first key of its row.
const ORDER: [(&str, Relation, &str); 12] = [
    ("cluster.replicas", AtMost, "cluster.expected_nodes"),
    ("raft.election_max", Above, "raft.election_min"),
    ("raft.queue_size_max", AtLeast, "raft.batch_size_max"),
    ("raft.fills.waiters_per_key_max", AtMost, "raft.fills.waiters_max"),
    ("peer.backoff_min", AtMost, "peer.backoff_max"),
    ("cache.default_ttl", AtMost, "limits.ttl_max"),
    ("clients.deadline_default", AtMost, "clients.deadline_max"),
    ("clients.replies_size_max", AtLeast, "clients.connection_replies_size_max"),
    ("clients.pipeline_in_flight_max", AtMost, "admission.requests_max"),
    ("clients.pipeline_in_flight_max", AtMost, "clients.connection_in_flight_max"),
    ("resp.pipeline_commands_max", AtMost, "admission.requests_max"),
    ("clients.replies_size_max", AtLeast, "resp.output_size_max"),
];

/// One configuration problem: the key, what is wrong with it, and the source of its value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// For example `raft.election_min`.
    pub key: String,
    /// For example `is 100ms, less than 3 heartbeats of 150ms`.
    pub problem: String,
    /// For example `node.toml`; empty if there is no source to name.
    pub from: String,
}

impl Problem {
    /// A problem of a variable, flag or file, whose name already identifies the source.
    pub(crate) fn of(name: &str, problem: String) -> Self {
        Problem { key: name.to_owned(), problem, from: String::new() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.key, self.problem)?;
        if self.from.is_empty() { Ok(()) } else { write!(f, " (from {})", self.from) }
    }
}

/// Collects problems.
pub(super) struct Validator<'a> {
    values: Values,
    /// Keys whose values could not be parsed. Their rules are skipped, because they would only test the defaults.
    unparsed: &'a BTreeSet<String>,
    problems: Vec<Problem>,
}

impl Validator<'_> {
    fn value_text(&self, key: &str) -> String {
        plain(self.values.get(key).expect("a key of the configuration"))
    }

    /// Records a problem for the first of `keys` unless the rule `holds`. `keys` are all keys of the rule.
    pub(super) fn require(&mut self, holds: bool, keys: &[&str], problem: impl FnOnce() -> String) {
        if !holds && !keys.iter().any(|key| self.unparsed.contains(*key)) {
            let value = self.value_text(keys[0]);
            let value = if value.is_empty() { "empty" } else { &value };
            self.problems.push(Problem::of(keys[0], format!("is {value}, {}", problem())));
        }
    }

    fn order(&mut self, (key, is, other): (&str, Relation, &str)) {
        let number = |key: &str| {
            let value = self.values.get(key).expect("a key of the configuration");
            match value {
                Value::Integer(number) => u64::try_from(*number).ok(),
                text => {
                    let text = plain(text);
                    time::parse(&text).map(time::millis).or_else(|_| size::parse(&text)).ok()
                }
            }
        };
        let (own, limit) = (number(key), number(other));
        assert!(own.is_some() && limit.is_some(), "{key} and {other} are numbers");
        let (holds, not) = match is {
            AtMost => (own <= limit, "more than"),
            AtLeast => (own >= limit, "less than"),
            Above => (own > limit, "not above"),
        };
        let limit = self.value_text(other);
        self.require(holds, &[key, other], || format!("{not} {other} ({limit})"));
    }

    fn address(&mut self, key: &str, address: &str) {
        self.require(is_host_port(address), &[key], || {
            format!("but {address:?} is not host:port with a port of 1 to 65535")
        });
    }
}

impl Config {
    /// `Ok` if the configuration may be run, else every problem at once.
    pub fn validate(&self) -> Result<(), super::Error> {
        let problems = self.problems(&BTreeSet::new());
        if problems.is_empty() { Ok(()) } else { Err(super::Error(problems)) }
    }

    /// All problems; empty if the configuration is valid.
    pub(super) fn problems(&self, unparsed: &BTreeSet<String>) -> Vec<Problem> {
        let mut check = Validator { values: self.values(), unparsed, problems: Vec::new() };
        self.check_node(&mut check);
        self.check_addresses(&mut check);
        self.check_cluster(&mut check);
        for bounds in self.bounds() {
            check.require(bounds.holds, &[&bounds.key], || {
                format!("but {} is allowed", bounds.range)
            });
        }
        ORDER.into_iter().for_each(|order| check.order(order));
        self.check_sums(&mut check);
        self.check_buffers(&mut check);
        self.check_security(&mut check);
        self.check_unix_socket(&mut check);
        self.check_tracing(&mut check);
        check.problems
    }

    fn check_node(&self, check: &mut Validator<'_>) {
        check.require(self.node.id >= 1, &["node.id"], || {
            "which means not set: give the node a number of its own in the cluster, by the file, \
             RAFTCACHE_NODE__ID or --node-id"
                .to_owned()
        });
        let zone = &self.node.zone;
        check.require((1..=ZONE_BYTES_MAX).contains(&zone.len()), &["node.zone"], || {
            format!("but 1 to {ZONE_BYTES_MAX} bytes are allowed")
        });
        check.require(!zone.chars().any(char::is_control), &["node.zone"], || {
            "which has control characters".to_owned()
        });
        check.require(!self.node.data_dir.as_os_str().is_empty(), &["node.data_dir"], || {
            "but must name a directory".to_owned()
        });
        let log_bytes = self.raft.snapshot_log_size;
        check.require(log_bytes == 0 || log_bytes >= 1 << 20, &["raft.snapshot_log_size"], || {
            "but must be 0B, or at least 1MiB".to_owned()
        });
        if let Err(error) = EnvFilter::builder().parse(&self.log.filter) {
            check.require(false, &["log.filter"], || error.to_string());
        }
    }

    fn check_addresses(&self, check: &mut Validator<'_>) {
        let mut fronts = vec![
            ("listen.grpc", self.listen.grpc, "advertise.grpc", &self.advertise.grpc),
            ("listen.http", self.listen.http, "advertise.http", &self.advertise.http),
            ("listen.resp", self.listen.resp, "advertise.resp", &self.advertise.resp),
            ("listen.peer", self.listen.peer, "advertise.peer", &self.advertise.peer),
        ];
        let (bound, told) = (&self.listen, &self.advertise);
        for (listen_key, listen, advertise_key, advertise) in [
            (
                "listen.resp_cluster",
                bound.resp_cluster,
                "advertise.resp_cluster",
                &told.resp_cluster,
            ),
            (
                "listen.resp_sentinel",
                bound.resp_sentinel,
                "advertise.resp_sentinel",
                &told.resp_sentinel,
            ),
            ("listen.sentinel", bound.sentinel, "advertise.sentinel", &told.sentinel),
        ] {
            match listen {
                Some(listen) => fronts.push((listen_key, listen, advertise_key, advertise)),
                None => check.require(advertise.is_empty(), &[advertise_key, listen_key], || {
                    format!("but {listen_key} is empty, so the node has no such port")
                }),
            }
        }
        for (i, &(listen_key, listen, advertise_key, advertise)) in fronts.iter().enumerate() {
            if advertise.is_empty() {
                check.require(!listen.ip().is_unspecified(), &[advertise_key, listen_key], || {
                    format!(
                        "but must be set, because {listen_key} is {listen}, which others cannot reach"
                    )
                });
            } else {
                check.address(advertise_key, advertise);
            }
            for (other_key, other, ..) in &fronts[..i] {
                check.require(!clash(listen, *other), &[listen_key, other_key], || {
                    format!("which is taken by {other_key} ({other})")
                });
            }
        }
    }

    fn check_unix_socket(&self, check: &mut Validator<'_>) {
        let Some(path) = self.listen.unix_path() else { return };
        let keys = ["listen.unix_socket"];
        check.require(!path.to_string_lossy().contains(char::is_control), &keys, || {
            "which has control characters".to_owned()
        });
        check.require(std::os::unix::net::SocketAddr::from_pathname(path).is_ok(), &keys, || {
            "which is too long for a socket: Linux allows 107 bytes".to_owned()
        });
    }

    fn check_cluster(&self, check: &mut Validator<'_>) {
        let cluster = &self.cluster;
        check.require([1, 3, 5].contains(&cluster.replicas), &["cluster.replicas"], || {
            "but 1, 3 or 5 are allowed".to_owned()
        });
        let (seeds, nodes) = (&cluster.seeds, cluster.expected_nodes);
        check.require(seeds.len() <= SEEDS_MAX, &["cluster.seeds"], || {
            format!("more than {SEEDS_MAX} addresses")
        });
        let keys = ["cluster.seeds", "cluster.expected_nodes"];
        check.require(nodes <= 1 || !seeds.is_empty(), &keys, || {
            format!("but must name the peer addresses, because cluster.expected_nodes is {nodes}")
        });
        for (i, seed) in seeds.iter().enumerate() {
            check.address("cluster.seeds", seed);
            check.require(!seeds[..i].contains(seed), &["cluster.seeds"], || {
                format!("which names {seed} twice")
            });
        }
    }

    /// Buffers must hold a small request. Large ones use spare memory, and an explicit size limits them.
    fn check_buffers(&self, check: &mut Validator<'_>) {
        let limits = self.limits.within(RequestLimits::SMALL);
        let (command, message) =
            (self.resp.command.following(&limits), self.clients.small_message_max());
        let mut at_least = |key: &str, bytes: usize, needed: usize, other: &str| {
            check.require(bytes >= needed, &[key, other], || {
                format!("but {other} needs {}", size::print(needed as u64))
            });
        };
        let item = limits.key_max.min(SHORT_KEY_BYTES_MAX).saturating_add(limits.value_max + 1);
        at_least("clients.message_max", message, item, "limits.value_max");
        at_least(
            "clients.http_bodies_size_max",
            self.clients.http_bodies_size_max,
            message,
            "clients.message_max",
        );
        at_least(
            "resp.command.bulk_max",
            command.bulk_max,
            limits.value_max + 1,
            "limits.value_max",
        );
        at_least(
            "resp.command.request_max",
            command.request_max,
            command.bulk_max,
            "resp.command.bulk_max",
        );
        at_least(
            "resp.buffers_size_max",
            self.resp.buffers_size_max,
            command.request_max,
            "resp.command.request_max",
        );
    }

    /// Rules that need arithmetic.
    fn check_sums(&self, check: &mut Validator<'_>) {
        let raft = &self.raft;
        let floor = raft.heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN);
        check.require(raft.election_min >= floor, &["raft.election_min", "raft.heartbeat"], || {
            let heartbeat = time::print(raft.heartbeat);
            format!("less than {HEARTBEATS_PER_ELECTION_MIN} heartbeats of {heartbeat}")
        });
        let process = self.memory.process_max;
        let keys = ["tier.memory_max", "memory.process_max"];
        check.require(process == 0 || self.tier.memory_max < process, &keys, || {
            format!("not below memory.process_max ({})", size::print(process))
        });
        let is_too_small = (1..SHARD_MEMORY_MIN).contains(&self.cluster.shard_memory_max);
        check.require(!is_too_small, &["cluster.shard_memory_max"], || {
            format!("less than {}, and not 0B", size::print(SHARD_MEMORY_MIN))
        });
        let is_too_small = (1..SHARD_BYTES_MAX_FLOOR).contains(&self.cluster.shard_size_max);
        check.require(!is_too_small, &["cluster.shard_size_max"], || {
            format!("less than {}, and not 0B", size::print(SHARD_BYTES_MAX_FLOOR))
        });
        let least = SHARD_BYTES_MAX_FLOOR * self.cluster.replicas_per_node();
        let keys = ["cluster.maxmemory", "cluster.shards"];
        check.require(!(1..least).contains(&self.cluster.maxmemory), &keys, || {
            format!("less than the {} that cluster.shards need, and not 0B", size::print(least))
        });
        let (stall, abort) = (self.runtime.watchdog_stall, self.runtime.watchdog_abort);
        let keys = ["runtime.watchdog_abort", "runtime.watchdog_stall"];
        check.require(abort.is_zero() || abort >= stall, &keys, || {
            format!("less than runtime.watchdog_stall ({}), and not 0ms", time::print(stall))
        });
    }

    /// Decides whether the slots may gather. Replaces `auto` where each shard has its own size, because a split would then
    /// take more memory. `is_given`: whether a source has set `cluster.shards`.
    pub(super) fn normalize_shards(&mut self, is_given: bool) -> Option<String> {
        let own_size = [
            ("cluster.shard_size_max", self.cluster.shard_size_max > 0),
            ("cluster.shard_memory_max", self.cluster.shard_memory_max > 0),
            ("tier.dir", self.tier.is_on()),
        ]
        .into_iter()
        .find(|(_, is_set)| *is_set);
        let is_auto = self.cluster.has_auto_shards();
        self.cluster.allows_gathering = Some(own_size.is_none() && (is_auto || !is_given));
        let (key, _) = own_size.filter(|_| is_auto)?;
        self.cluster.shards = Config::default().cluster.shards;
        self.cluster.replaces_auto_shards = true;
        Some(format!("cluster.shards is auto, which means {} with {key}", self.cluster.shards))
    }

    /// Settings that are allowed but probably unintended.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.security_warnings();
        let (own, seeds) = (self.advertised().peer, &self.cluster.seeds);
        if !seeds.is_empty() && !seeds.contains(&own) {
            warnings.push(format!(
                "cluster.seeds does not contain this node's own peer address {own}: it will only \
                 join a cluster that others form"
            ));
        }
        if !seeds.is_empty() && seeds.len() < usize::from(self.cluster.expected_nodes) {
            warnings.push(format!(
                "cluster.seeds names {} of cluster.expected_nodes ({})",
                seeds.len(),
                self.cluster.expected_nodes
            ));
        }
        if self.cluster.maxmemory > 0 && self.cluster.shard_size_max > 0 {
            warnings
                .push("cluster.maxmemory counts only without cluster.shard_size_max".to_owned());
        }
        let is_raised = (RequestLimits::DEFAULT.value_bytes + 1
            ..RequestLimits::CEILING.value_bytes)
            .contains(&self.limits.value_max);
        if is_raised && self.limits.value_max > self.limits.string_setting_max() {
            warnings.push("limits.value_max counts only up to limits.request_max".to_owned());
        }
        if !self.tier.is_on() && self.tier != TierSettings::default() {
            warnings.push("tier.size_max and tier.memory_max count only with tier.dir".to_owned());
        }
        let interval = Wal::default().flush_interval;
        if self.durability != Durability::WalAsync && self.wal.flush_interval != interval {
            warnings.push("wal.flush_interval counts only in durability wal-async".to_owned());
        }
        warnings
    }
}

/// True if both cannot be listened on at once.
fn clash(a: SocketAddr, b: SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_ip
}
