//! Normalizes addresses, and handles advertised addresses that nobody can connect to.

use std::net::{IpAddr, SocketAddr};

use raftcache_admin_model::user_input::{is_host_port, split_again, without_scheme};

use super::Config;

/// Converts `localhost:8080` to `IP:port`, and also `:8080` and `*:8080`, which mean all interfaces.
pub(super) fn to_listen_on(text: &str) -> String {
    let text = without_scheme(text);
    match text.rsplit_once(':') {
        Some(("" | "*", port)) => format!("0.0.0.0:{port}"),
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => text.to_owned(),
    }
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

fn is_wildcard(host: &str) -> bool {
    matches!(host, "*" | "0") || ip(host).is_some_and(|ip| ip.is_unspecified())
}

/// The host to advertise instead of a wildcard. `others` are the node's addresses for clients. The peer address is not
/// among them, because it is often a name in a network that clients do not see.
fn host_instead(listen: SocketAddr, others: &[String]) -> String {
    if !listen.ip().is_unspecified() {
        return host(&listen.to_string()).to_owned();
    }
    let fits = |host: &&str| {
        let is_local = *host == "localhost" || ip(host).is_some_and(|ip| ip.is_loopback());
        !is_wildcard(host) && !is_local && (listen.is_ipv6() || !host.starts_with('['))
    };
    let loopback = if listen.is_ipv6() { "[::1]" } else { "127.0.0.1" };
    others.iter().map(|other| host(other)).find(fits).unwrap_or(loopback).to_owned()
}

impl Config {
    /// Normalizes seeds and advertised addresses to `host:port`, and replaces wildcards in addresses for clients.
    /// Returns the warnings. Unparsable addresses stay, for validation to refuse.
    pub(super) fn normalize_addresses(&mut self) -> Vec<String> {
        let seeds = &mut self.cluster.seeds;
        if !seeds.iter().all(|seed| is_host_port(seed))
            && let Some(split) = split_again(seeds)
        {
            *seeds = split;
        }
        let all = &mut self.advertise;
        for address in [
            &mut all.grpc,
            &mut all.http,
            &mut all.resp,
            &mut all.resp_cluster,
            &mut all.resp_sentinel,
            &mut all.sentinel,
            &mut all.peer,
        ] {
            *address = without_scheme(address).to_owned();
        }
        let advertised = self.advertised();
        let others = [advertised.grpc, advertised.http, advertised.resp];
        let mut warnings = Vec::new();
        let fronts = [
            ("advertise.grpc", Some(self.listen.grpc), &mut self.advertise.grpc),
            ("advertise.http", Some(self.listen.http), &mut self.advertise.http),
            ("advertise.resp", Some(self.listen.resp), &mut self.advertise.resp),
            ("advertise.resp_cluster", self.listen.resp_cluster, &mut self.advertise.resp_cluster),
            (
                "advertise.resp_sentinel",
                self.listen.resp_sentinel,
                &mut self.advertise.resp_sentinel,
            ),
            ("advertise.sentinel", self.listen.sentinel, &mut self.advertise.sentinel),
        ];
        for (key, listen, address) in fronts {
            let Some(listen) = listen else { continue };
            let given = host(address);
            if is_host_port(address) && is_wildcard(given) {
                let instead = address.replacen(given, &host_instead(listen, &others), 1);
                warnings.push(format!(
                    "{key} is {address}, which other machines cannot connect to: the node advertises \
                     {instead} instead; set {key} to the address by which clients reach this node"
                ));
                *address = instead;
            }
        }
        // The peer address stays: the cluster locates the node by it, and nodes on one machine can reach it.
        let peer = &self.advertise.peer;
        if is_wildcard(host(peer)) {
            warnings.push(format!(
                "advertise.peer is {peer}, which other machines cannot connect to: set advertise.peer \
                 to the address by which the other nodes reach this node"
            ));
        }
        warnings
    }
}
