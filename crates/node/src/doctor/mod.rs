//! The checks of `raftcache doctor` on a node's own machine. They are the same before its start and while it runs.
//!
//! This file checks open files, the listen backlog, memory, the clock and certificates. `disk.rs` checks the data
//! directory, and `tier.rs` the disk tier. On a running node, `round_trips.rs` checks what its clients wait for.

mod disk;
pub(crate) mod round_trips;
mod tier;

use std::fs::read_to_string;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_base::runtime::task;
use raftcache_base::tls::{Certificates, ClientProtocol, PortTls};
use raftcache_core::text::units::size;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Mutex;

use crate::config::Config;
use crate::guards::memory_guard;
use crate::memory::shares::MemoryShares;
use crate::memory::sizing;
use crate::open_files;

pub const TIMEOUT: Duration = Duration::from_secs(30);
/// With a tier, logs and buffers need a third of the limit beside the data in memory.
const MEMORY_PERCENT_OF_RESIDENT: u64 = 150;
/// 2025-01-01. An earlier clock was never set.
const WALL_MS_MIN: u64 = 1_735_689_600_000;

/// Runs the checks of one node, one run at a time: a disk that hangs then holds only one thread.
#[derive(Clone)]
pub struct Checkup(
    /// tokio: callers wait for it.
    Arc<Mutex<Config>>,
);

impl Checkup {
    pub fn new(config: &Config) -> Self {
        Checkup(Arc::new(Mutex::new(config.clone())))
    }

    /// `data_bytes` is the size of the node's replicas when they are full; 0 estimates it from the settings.
    pub async fn run(self, data_bytes: u64) -> Vec<Finding> {
        let checks = async {
            let config = self.0.lock_owned().await;
            task::spawn_blocking(move || examine(&config, data_bytes)).await
        };
        match tokio::time::timeout(TIMEOUT, checks).await {
            Ok(Ok(findings)) => findings,
            Ok(Err(panic)) => vec![Finding::error("node", panic.to_string(), "Report a bug.")],
            Err(_) => vec![Finding::error(
                "disk",
                format!("the checks did not end in {TIMEOUT:?}"),
                "Check the disk of node.data_dir, and the kernel's log.",
            )],
        }
    }
}

fn examine(config: &Config, data_bytes: u64) -> Vec<Finding> {
    let config = &sizing::sized(config.clone());
    let replicas = config.cluster.replicas_per_node();
    let estimate = replicas * config.cluster.shard_bytes();
    let data_bytes = if data_bytes == 0 { estimate } else { data_bytes };
    let mut findings = vec![files(config)];
    findings.extend(backlog());
    findings.extend(memory(config, replicas, data_bytes));
    let lowered = sizing::lowered_limits(config);
    findings.extend(lowered.map(|limits| Finding::ok("memory", format!("to fit it, {limits}"))));
    findings.push(clock());
    findings.extend(disk::examine(config, data_bytes));
    findings.extend(tier::examine(&config.tier, data_bytes));
    findings.extend(crate::protected_mode::examine(config));
    match config.load_security().map(|security| security.certificates) {
        Ok(Some(loaded)) => findings.extend(certificates(config, &loaded)),
        Ok(None) => findings.push(Finding::ok("certificates", "TLS is off")),
        Err(error) => findings.extend(error.0.iter().map(|problem| {
            let action = "Correct or replace the file. The node cannot start with it.";
            Finding::error("certificates", problem.to_string(), action)
        })),
    }
    findings
}

fn files(config: &Config) -> Finding {
    // A node raises its soft limit to the hard one.
    let Some(limit) = getrlimit(Resource::Nofile).maximum else {
        return Finding::ok("limits", "open files are not limited");
    };
    let wanted = open_files::wanted(config);
    Finding::ok("limits", format!("{limit} open files are allowed, {wanted} needed")).warn_if(
        limit < wanted,
        "Raise the hard limit (LimitNOFILE of systemd, --ulimit nofile of Docker), or lower \
         clients.connections_max.",
    )
}

/// `None` on a system without that setting.
fn backlog() -> Option<Finding> {
    let limit: u32 = read_to_string("/proc/sys/net/core/somaxconn").ok()?.trim().parse().ok()?;
    let wanted = open_files::BACKLOG;
    let finding = Finding::ok("limits", format!("the listen backlog is {}", limit.min(wanted)));
    Some(finding.warn_if(limit < wanted, &format!("Run: sysctl -w net.core.somaxconn={wanted}")))
}

/// `None` if the machine's memory is unknown.
fn memory(config: &Config, replicas: u64, data_bytes: u64) -> Option<Finding> {
    let limit = Some(memory_guard::limit(config.memory.process_max)).filter(|limit| *limit > 0)?;
    let (wanted, action) = if config.tier.is_on() {
        let unspillable = replicas * config.cluster.shard_memory(true, limit);
        let resident = data_bytes.min(unspillable + MemoryShares::of(config).values);
        let action = "Add memory or nodes, or lower tier.memory_max or cluster.shard_memory_max.";
        (resident.saturating_mul(MEMORY_PERCENT_OF_RESIDENT) / 100, action)
    } else {
        let action = "Add memory or nodes, or lower maxmemory.";
        (sizing::needed_for(data_bytes), action)
    };
    let [has, needs] = [limit, wanted].map(|bytes| size::print(bytes >> 20 << 20));
    // The automatic limit is at least 80 % of the memory.
    let exceeds_machine = (1..limit).contains(&(memory_guard::limit(0) / 4 * 5));
    let finding = Finding::ok("memory", format!("the limit is {has}; full shards need {needs}"))
        .warn_if(limit < wanted, action)
        .warn_if(
            exceeds_machine,
            "Set memory.process_max below the machine's or container's memory.",
        );
    Some(finding)
}

fn clock() -> Finding {
    if SystemClock.wall_ms() < WALL_MS_MIN {
        return Finding::error("clock", "the date is before 2025", "Run NTP or chrony.");
    }
    let source = read_to_string("/sys/devices/system/clocksource/clocksource0/current_clocksource");
    let source = source.as_deref().map_or("unknown", str::trim);
    Finding::ok("clock", format!("the clock source is {source}")).warn_if(
        matches!(source, "hpet" | "acpi_pm" | "jiffies"),
        "This source is slow or coarse. Select tsc or kvm-clock with the kernel option clocksource.",
    )
}

/// Whether a node that does not run yet can create its Unix socket.
pub fn unix_socket(config: &Config) -> Option<Finding> {
    let path = config.listen.unix_path()?;
    let name = format!("listen.unix_socket {}", path.display());
    let action = "Choose an unused path in a directory that the node's user can write.";
    Some(match raftcache_front::socket::unix_socket::check_free(path) {
        Ok(()) => Finding::ok("ports", format!("{name} is free")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let action = "Create the directory, unless systemd does so (RuntimeDirectory).";
            Finding::warning("ports", format!("{name}: {error}"), action)
        }
        Err(error) => Finding::error("ports", format!("{name}: {error}"), action),
    })
}

fn certificates(config: &Config, loaded: &Certificates) -> Vec<Finding> {
    let now_s = SystemClock.wall_us() / 1_000_000;
    let mut findings = Vec::from_iter(loaded.expiring().iter().map(|(file, info)| {
        let Some(warning) = info.expiry_warning(now_s) else {
            let days = (info.not_after_s - now_s) / (24 * 3600);
            return Finding::ok(
                "certificates",
                format!("tls.{file} is valid for {days} more days"),
            );
        };
        let action = "Renew the certificate. A running node reloads the file.";
        Finding::warning("certificates", format!("tls.{file}: {warning}"), action)
    }));
    let advertised = config.advertised();
    for (protocol, key, address) in [
        (ClientProtocol::Grpc, "grpc", advertised.grpc),
        (ClientProtocol::Http, "http", advertised.http),
        (ClientProtocol::Resp, "resp", advertised.resp),
        (ClientProtocol::Resp, "resp_cluster", advertised.resp_cluster),
        (ClientProtocol::Resp, "resp_sentinel", advertised.resp_sentinel),
        (ClientProtocol::Resp, "sentinel", advertised.sentinel),
    ] {
        let Some((host, _)) = address.rsplit_once(':') else { continue };
        let host = host.trim_matches(['[', ']']);
        if loaded.mode(protocol) != PortTls::Off && !loaded.is_valid_for(host) {
            findings.push(Finding::warning(
                "certificates",
                format!("tls.cert does not name {host}, the host of advertise.{key}"),
                "Issue a certificate with that name (--host of raftcache cert create).",
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_a_tier_only_resident_data_must_fit_in_memory() {
        let mut config = Config::default();
        config.memory.process_max = 400 << 20;
        (config.cluster.shards, config.cluster.replicas, config.cluster.expected_nodes) = (6, 3, 3);
        let fits = |config: &Config| memory(config, 6, 4 << 30).unwrap().action.is_none();
        assert!(!fits(&config));
        config.tier.dir = "/tier".into();
        assert!(fits(&config));
        config.tier.memory_max = 300 << 20;
        assert!(!fits(&config));
    }
}
