//! The `haproxy.cfg` of `raftcache init`: the tested example, with the cluster's hosts and with TLS in its checks.

use raftcache_base::tls::NODE_NAME;

use super::hosts::Host;
use super::plan::{HTTP_PORT, RESP_SENTINEL_PORT};

const EXAMPLE: &str = include_str!("../../deploy/haproxy.cfg");
const HEADER: &str = "\
# Sends Redis clients to the master. Written by raftcache init; needs ca.crt beside this file.
#
# Run it on each machine with clients. For one shared proxy, change `bind`. TLS passes through, so the nodes'
# certificate must then name the proxy's host (--name of raftcache init).
";
const DNS_SUFFIX: &str = "-dns";
const DNS_OPTIONS: &str =
    " resolvers dns resolve-prefer ipv4 resolve-opts allow-dup-ip init-addr none";
const RESOLVERS: &str = "
# A host name has two `server` lines. The first keeps the address that the system gave at the start, also from /etc/hosts
# or a search domain. The second follows DNS, which is all that HAProxy asks while it runs.
resolvers dns
    parse-resolv-conf
    # Keep the last address while the name servers fail.
    hold timeout 1d
    hold refused 1d
    hold other 1d
";

/// A `server` line, such as `server any-node3 HOST:27101 tcp-ut 15s backup track ready/node3`.
struct Server<'a> {
    name: &'a str,
    /// The name before the node's id.
    stem: &'a str,
    id: i64,
    port: &'a str,
    options: Vec<&'a str>,
}

impl<'a> Server<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let words = Vec::from_iter(line.trim_end_matches(DNS_OPTIONS).split_whitespace());
        let ["server", name, address, ref options @ ..] = words[..] else { return None };
        let numbered = name.trim_end_matches(DNS_SUFFIX);
        let stem = numbered.trim_end_matches(|c: char| c.is_ascii_digit());
        let (id, port) = (numbered[stem.len()..].parse().ok()?, address.rsplit_once(':')?.1);
        Some(Server { name, stem, id, port, options: options.to_vec() })
    }

    /// The same line for another node, and a second one if its host has a name.
    fn lines_for(&self, id: i64, host: &Host) -> String {
        let Server { name, stem, port, .. } = self;
        let line = |suffix: &str, address: &str, more: &str| {
            let own = format!("/node{}", &name[stem.len()..]);
            let options = self.options.iter().map(|word| match word.strip_suffix(&own) {
                Some(backend) => format!(" {backend}/node{id}{suffix}"),
                None => format!(" {word}"),
            });
            let options = String::from_iter(options);
            format!("    server {stem}{id}{suffix} {address}:{port}{options}{more}\n")
        };
        match host.ip {
            Some(ip) if ip.is_ipv6() => line("", &format!("[{ip}]"), ""),
            Some(_) => line("", &host.name, ""),
            // Such a node listens on IPv4 only.
            None => {
                line("", &format!("ipv4@{}", host.name), "")
                    + &line(DNS_SUFFIX, &host.name, DNS_OPTIONS)
            }
        }
    }
}

/// `file` with `hosts` as the nodes from `first_id` on. In each run of `server` lines, the last one is their model.
pub(super) fn with_hosts(file: &str, first_id: i64, hosts: &[Host]) -> String {
    let mut text = String::new();
    let mut lines = file.lines().map(|line| (line, Server::parse(line))).peekable();
    while let Some((line, server)) = lines.next() {
        if server.as_ref().is_none_or(|server| server.id < first_id) {
            text += &format!("{line}\n");
        }
        if let Some(model) = server
            && lines.peek().is_none_or(|(_, next)| next.is_none())
        {
            text.extend((first_id..).zip(hosts).map(|(id, host)| model.lines_for(id, host)));
        }
    }
    if text.contains(DNS_OPTIONS) && !text.lines().any(|line| line == "resolvers dns") {
        text += RESOLVERS;
    }
    text
}

pub(super) fn render(hosts: &[Host]) -> String {
    let (_, settings) = EXAMPLE.split_once("\n\n").expect("the example begins with a comment");
    let tls = format!("default-server check check-ssl ca-file ca.crt verifyhost {NODE_NAME} ");
    // The ports of the example's last node, whose lines are the models.
    let settings = settings
        .replace(":27103", &format!(":{RESP_SENTINEL_PORT}"))
        .replace(":8085", &format!(":{HTTP_PORT}"))
        .replace("default-server check ", &tls);
    with_hosts(&format!("{HEADER}\n{settings}"), 1, hosts)
}
