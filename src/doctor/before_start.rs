//! The checks of a node that does not run yet: settings, machine, ports, advertised addresses and seeds.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::diagnostics::finding::Finding;
use raftcache_node::config::{self, Config, Loaded};
use raftcache_node::doctor::{self, Checkup};

use super::reach::{self, is_loopback};

const CORRECT: &str = "Correct the setting: see docs/reference/configuration.md.";

pub(super) async fn examine(file: Option<PathBuf>, timeout: Duration) -> Vec<Finding> {
    let Loaded { config, mut warnings, .. } = match config::load_for_process(file, Vec::new()) {
        Ok(loaded) => loaded,
        Err(config::Error(all)) => {
            return all
                .iter()
                .map(|it| Finding::error("settings", it.to_string(), CORRECT))
                .collect();
        }
    };
    let mut findings = vec![match config.auth.new_sources(&Default::default(), &mut warnings) {
        Ok(_) => Finding::ok("settings", format!("valid for node {}", config.node.id)),
        Err(error) => Finding::error("settings", error.to_string(), CORRECT),
    }];
    let action = "Change the setting, unless you intend this.";
    findings.extend(warnings.iter().map(|warning| Finding::warning("settings", warning, action)));
    findings.extend(Checkup::new(&config).run(0).await);
    let (listen, advertised) = (&config.listen, config.advertised());
    let mut ports = vec![
        ("grpc", listen.grpc, &advertised.grpc),
        ("http", listen.http, &advertised.http),
        ("resp", listen.resp, &advertised.resp),
        ("peer", listen.peer, &advertised.peer),
    ];
    ports.extend(listen.resp_cluster.map(|at| ("resp_cluster", at, &advertised.resp_cluster)));
    ports.extend(listen.resp_sentinel.map(|at| ("resp_sentinel", at, &advertised.resp_sentinel)));
    ports.extend(listen.sentinel.map(|at| ("sentinel", at, &advertised.sentinel)));
    findings.extend(ports.iter().map(|(key, listen, _)| port(key, *listen)));
    findings.extend(doctor::unix_socket(&config));
    findings.extend(join_all(ports.iter().map(|port| address(&config, *port, timeout))).await);
    let seeds = config.cluster.seeds.iter().filter(|seed| **seed != advertised.peer);
    findings.extend(join_all(seeds.map(|addr| seed(addr, timeout))).await);
    findings
}

fn port(key: &str, listen: SocketAddr) -> Finding {
    let Err(error) = TcpListener::bind(listen) else {
        return Finding::ok("ports", format!("listen.{key} {listen} is free"));
    };
    let action = match error.kind() {
        ErrorKind::AddrInUse => {
            "Stop the process that has the port, or choose another. Check a running node with --addr."
        }
        ErrorKind::PermissionDenied => "Choose a port above 1023.",
        _ => "Use an address of this machine, or 0.0.0.0.",
    };
    Finding::error("ports", format!("listen.{key} {listen}: {error}"), action)
}

async fn address(
    config: &Config,
    (key, listen, addr): (&str, SocketAddr, &String),
    timeout: Duration,
) -> Finding {
    let message = format!("advertise.{key} is {addr}");
    let resolved = match reach::resolve(addr, timeout).await {
        Ok(resolved) => resolved,
        Err(error) => {
            let action = "Correct the name, unless only other machines can resolve it.";
            return Finding::warning("addresses", format!("{message}: {error}"), action);
        }
    };
    let has_remote_peers = !config.cluster.seeds.iter().all(|seed| is_loopback(seed));
    let is_local = resolved.iter().any(|it| it.ip().is_loopback());
    Finding::ok("addresses", message)
        .warn_if(
            is_loopback(addr) && has_remote_peers,
            &format!("Other machines cannot reach it. Set listen.{key} and advertise.{key}."),
        )
        .warn_if(
            listen.ip().is_loopback() && !is_local,
            &format!("The node listens only on {listen}. Set listen.{key}, or run a proxy."),
        )
}

async fn seed(addr: &str, timeout: Duration) -> Finding {
    match reach::connect(addr, timeout).await {
        Ok(()) => Finding::ok("peers", format!("seed {addr} accepts connections")),
        Err(error) => Finding::warning(
            "peers",
            format!("seed {addr}: {error}"),
            "Start that node. If it runs, check cluster.seeds, its listen.peer and the firewall.",
        ),
    }
}
