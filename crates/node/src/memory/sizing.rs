//! How much data, and how large a request, this node's memory can take (docs/adr/0020-quotas.md).

use raftcache_base::metrics::process::machine_bytes;
use raftcache_core::cluster::sizing::NodeMemory;
use raftcache_core::text::units::size::print_rounded;
use raftcache_core::types::RequestLimits;

use crate::config::Config;
use crate::guards::memory_guard;

/// The memory of a process without data.
const BASE_BYTES: u64 = 128 << 20;
/// Beside that, a node needs this many times its data.
const DATA_FACTOR: u64 = 2;
/// A request may take one part in this many: a third of the fifth that is spare.
const REQUEST_SHARE: u64 = 15;
/// A string may take one part in this many: a reply holds it twice in that fifth.
const STRING_SHARE: u64 = 10;
/// The data gets at least one part in this many of a small limit.
const DATA_SHARE_MIN: u64 = 8;

/// The logical bytes that a node with this limit offers, if it has the memory to itself.
pub(crate) fn data_bytes(limit: u64) -> u64 {
    (limit.saturating_sub(BASE_BYTES) / DATA_FACTOR).max(limit / DATA_SHARE_MIN)
}

/// The memory that a node needs for so many logical bytes.
pub(crate) fn needed_for(data_bytes: u64) -> u64 {
    let usual = data_bytes.saturating_mul(DATA_FACTOR).saturating_add(BASE_BYTES);
    usual.min(data_bytes.saturating_mul(DATA_SHARE_MIN))
}

/// Adds what this machine or container offers. A simulated node has no such figures.
pub(crate) fn sized(mut config: Config) -> Config {
    let limit = memory_guard::limit(config.memory.process_max);
    let shares_machine =
        config.memory.process_max == 0 && limit == memory_guard::share(machine_bytes(), None);
    config.cluster.node_memory = offer(&config, limit, shares_machine);
    config
}

/// `limit` is 0 if it is unknown. A process that `shares_machine` leaves half of it to other programs.
fn offer(config: &Config, limit: u64, shares_machine: bool) -> NodeMemory {
    let of_node = |bytes: u64| (bytes / u64::from(config.memory.nodes.max(1))) >> 20 << 20;
    let usable = limit.saturating_sub(BASE_BYTES);
    let data = data_bytes(limit) / if shares_machine { 2 } else { 1 };
    let fitting = |share: u64| match limit {
        0 => usize::MAX,
        _ => usize::try_from(of_node(usable / share)).unwrap_or(usize::MAX),
    };
    let request = config.limits.request_max.min(fitting(REQUEST_SHARE));
    let string = config.limits.string_setting_max().min(fitting(STRING_SHARE));
    let limits = RequestLimits::new(string, request);
    NodeMemory {
        process_max: limit,
        // Beside a tier, the memory does not bound the data.
        maxmemory: if config.tier.is_on() { 0 } else { of_node(data.max(limit / DATA_SHARE_MIN)) },
        value_bytes: u32::try_from(limits.value_bytes).unwrap_or(u32::MAX),
        request_bytes: u32::try_from(limits.request_bytes).unwrap_or(u32::MAX),
        pressure: 0,
    }
}

/// The limits on requests of a `sized` node, if its memory has lowered them.
pub(crate) fn lowered_limits(config: &Config) -> Option<String> {
    let NodeMemory { value_bytes, request_bytes, .. } = config.cluster.node_memory;
    let value = u64::from(value_bytes).min(config.limits.value_max as u64);
    let [value, request] = [value, request_bytes.into()].map(print_rounded);
    ((request_bytes as usize) < config.limits.request_max)
        .then(|| format!("limits.value_max is {value} and limits.request_max is {request}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer_mib(config: &Config, limit_mib: u64, shares_machine: bool) -> [u64; 3] {
        let offer = offer(config, limit_mib << 20, shares_machine);
        assert!(needed_for(offer.maxmemory) <= offer.process_max);
        [offer.maxmemory, offer.value_bytes.into(), offer.request_bytes.into()]
            .map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_offer_follows_the_memory() {
        let mut config = Config::default();
        assert_eq!(offer_mib(&config, 870, false), [371, 74, 49]);
        assert_eq!(offer_mib(&config, 64, false), [8, 1, 1]);
        assert_eq!(offer_mib(&config, 0, true), [0, 512, 128]);
        assert_eq!(offer_mib(&config, 19_328, true), [4_800, 512, 128]);
        config.memory.nodes = 3;
        assert_eq!(offer_mib(&config, 19_328, true), [1_600, 512, 128]);
        config.tier.dir = "/tier".into();
        assert_eq!(offer_mib(&config, 19_328, true), [0, 512, 128]);
    }

    #[test]
    fn explicit_sizes_win_and_a_small_node_names_its_limits() {
        let mut config = Config::default();
        config.memory.process_max = 428 << 20;
        let mut config = sized(config);
        assert!(lowered_limits(&config).unwrap().ends_with("limits.request_max is 20MiB"));
        assert_eq!(config.cluster.shard_bytes(), 25 << 20);
        config.cluster.maxmemory = 60 << 20;
        assert_eq!(config.cluster.shard_bytes(), 10 << 20);
        config.cluster.shard_size_max = 7 << 20;
        assert_eq!(
            (config.cluster.shard_bytes(), config.cluster.memory_report().maxmemory),
            (7 << 20, 0)
        );
    }
}
