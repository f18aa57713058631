//! The hosts of `raftcache init`, as people list them.

use std::net::IpAddr;

use raftcache_cli::cert;

/// As many as `cluster.seeds` takes.
const HOSTS_MAX: usize = 64;

pub(super) struct Host {
    /// A DNS name in lower case, or an IP address without brackets. It is safe as a file name and in a shell.
    pub name: String,
    pub ip: Option<IpAddr>,
    pub zone: Option<String>,
}

impl Host {
    pub fn parse(text: &str) -> Result<Self, String> {
        let lower = text.to_ascii_lowercase();
        let bare =
            lower.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(&lower);
        let bare = if bare == "localhost" { "127.0.0.1" } else { bare };
        let ip = bare.parse().ok().map(|ip: IpAddr| ip.to_canonical());
        let name = match ip {
            Some(ip) => (!ip.is_unspecified() && !ip.is_multicast()).then(|| ip.to_string()),
            None => cert::host(bare).ok().filter(|name| !name.starts_with(['*', '-'])),
        };
        let name = name.ok_or_else(|| {
            format!("HOST {text:?} is not the IP address or DNS name of one machine; give it without a port or a user")
        })?;
        Ok(Host { name, ip, zone: None })
    }

    /// An address up to its port.
    pub fn address_prefix(&self) -> String {
        match self.ip {
            Some(IpAddr::V6(ip)) => format!("[{ip}]:"),
            _ => format!("{}:", self.name),
        }
    }

    pub fn address(&self, port: u16) -> String {
        format!("{}{port}", self.address_prefix())
    }

    /// A node listens on an address, and only its machine knows which one a name stands for.
    pub fn listen_address(&self, port: u16) -> String {
        if self.ip.is_some() { self.address(port) } else { format!("0.0.0.0:{port}") }
    }

    pub fn is_loopback(&self) -> bool {
        self.ip.is_some_and(|ip| ip.is_loopback())
    }
}

/// An argument may hold several hosts, with commas, semicolons or white space between them. The cluster has the
/// `known` hosts already.
pub(super) fn parse(
    arguments: &[String],
    zones: &[String],
    known: &[&Host],
) -> Result<Vec<Host>, String> {
    let is_separator = |c: char| c == ',' || c == ';' || c.is_whitespace();
    let words = arguments.iter().flat_map(|text| text.split(is_separator));
    let hosts = words.filter(|word| !word.is_empty()).map(Host::parse);
    let mut hosts = hosts.collect::<Result<Vec<_>, _>>()?;
    let count = hosts.len();
    let all = Vec::from_iter(known.iter().copied().chain(&hosts));
    if !known.is_empty() && (count == 0 || all.len() > HOSTS_MAX) {
        return Err(format!("--add takes at least one host, and a cluster at most {HOSTS_MAX}"));
    }
    if known.is_empty() && count != 1 && !(3..=HOSTS_MAX).contains(&count) {
        return Err(format!(
            "{count} hosts are given, but 1 or 3 to {HOSTS_MAX} are allowed; it takes three to survive a failure"
        ));
    }
    for (at, host) in all.iter().enumerate() {
        if all[..at].iter().any(|other| other.name == host.name) {
            return Err(format!("HOST {} would be in the cluster twice", host.name));
        }
        if host.is_loopback() && !all.iter().all(|other| other.is_loopback()) {
            return Err(format!(
                "HOST {} is loopback, which the other hosts cannot reach",
                host.name
            ));
        }
    }
    if !zones.is_empty() && zones.len() != count {
        return Err(format!(
            "--zones has {} zones, but must have one for each of the {count} hosts",
            zones.len()
        ));
    }
    for (host, zone) in hosts.iter_mut().zip(zones) {
        host.zone = Some(zone.trim().to_owned());
    }
    Ok(hosts)
}
