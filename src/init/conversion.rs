//! Carries the directives of a `redis.conf` and a `sentinel.conf` into a plan, and reports those that it leaves.
//! Flags win over the files.
//!
//! A TLS file is never carried over. A node's certificate needs a special name. A CA can admit nodes, and each of its
//! certificates logs in as a user. A user with `db=` is turned off, because it would reach all databases. Sentinels
//! keep their password or the lack of one, but get a new one if only loopback or users could reach them.

mod numbers;
mod sentinel;
mod users;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use raftcache_base::tls::PortTls;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::text::units::size;
use raftcache_core::types::EvictionPolicy;
use raftcache_node::config::{read_text, setting_of_directive};

use super::plan::{Plan, Purpose, RESP_CLUSTER_PORT, RESP_PORT, UNIX_SOCKET};
use super::redis_conf::{Directive, RedisConf};

/// Directives that are left and that an operator may miss, with the reason.
const REASONS: [(&[&str], &str); 12] = [
    (&["bind"], "each node listens on the address of its host"),
    (
        &["save", "appendonly", "appendfsync", "min-replicas-to-write", "min-slaves-to-write"],
        "every write is on the disks of a majority before its reply",
    ),
    (
        &["dir", "dbfilename", "appendfilename", "appenddirname"],
        "copy the data with raftcache import",
    ),
    (
        &["replicaof", "slaveof", "masterauth", "masteruser", "primaryauth", "primaryuser"],
        "the nodes replicate by themselves",
    ),
    (&["replica-read-only", "slave-read-only"], "every node accepts writes"),
    (
        &["tls-protocols", "tls-ciphers", "tls-ciphersuites"],
        "the nodes accept TLS 1.2 and 1.3, with fixed ciphers",
    ),
    (&["client-query-buffer-limit"], "a command may have limits.request_max"),
    (
        &["client-output-buffer-limit", "maxmemory-clients"],
        "the node bounds unread replies by resp.output_size_max and resp.pubsub_size_max",
    ),
    (&["availability-zone"], "give the zone of each host in --zones"),
    (&["loadmodule"], "JSON and Bloom filters are built in, and no other module runs"),
    (&["databases"], "there are always 16"),
    (&["logfile", "pidfile", "daemonize", "supervised"], "systemd runs the node, and has its log"),
];
const LINE_WIDTH: usize = 110;

struct Conversion<'a> {
    /// The directives that no step has taken yet.
    rest: Vec<Directive>,
    plan: &'a mut Plan,
    carried: Vec<String>,
    left: Vec<String>,
}

/// Returns the report, which holds no password.
pub(super) fn convert(files: &[PathBuf], plan: &mut Plan) -> Result<String, String> {
    let (mut server, mut sentinel) = (None, None);
    for file in files {
        let conf = RedisConf::read(file)?;
        if conf.directives.is_empty() {
            return Err(format!("{} has no directive", file.display()));
        }
        let is_sentinel = conf.directives.iter().any(|line| line.name == "sentinel");
        let kind = if is_sentinel { &mut sentinel } else { &mut server };
        if kind.replace((file, conf)).is_some() {
            return Err("give the file of one master, and of one Sentinel at most".to_owned());
        }
    }
    let (mut text, is_alone) = (String::new(), server.is_none());
    if let Some((file, conf)) = server {
        text += &report(file, conf, plan, |it| it.server())?;
    }
    if let Some((file, conf)) = sentinel {
        if plan.is_local {
            return Err("the master has port 0, so no Sentinel reaches it".to_owned());
        }
        text += &report(file, conf, plan, |it| it.sentinel(is_alone))?;
    }
    Ok(text)
}

fn report(
    file: &Path,
    RedisConf { directives: rest, included, unmatched }: RedisConf,
    plan: &mut Plan,
    steps: impl FnOnce(&mut Conversion<'_>) -> Result<(), String>,
) -> Result<String, String> {
    let carried = included.iter().map(|file| format!("include: read from {file:?}")).collect();
    let left = unmatched.iter().map(|it| format!("include {it:?}: NO FILE MATCHES here")).collect();
    let mut conversion = Conversion { rest, plan, carried, left };
    steps(&mut conversion)?;
    conversion.explain_rest();
    let list = |lines: &[String]| String::from_iter(lines.iter().map(|line| wrap(line)));
    let (carried, left) = (list(&conversion.carried), list(&conversion.left));
    let left = if left.is_empty() { left } else { format!("Left:\n{left}\n") };
    Ok(format!("Carried over from {}:\n{carried}\n{left}", file.display()))
}

/// The masters with slots in the `nodes.conf` of a Redis Cluster.
fn count_masters(file: &Path) -> Result<u64, String> {
    let (text, _) = read_text(file).map_err(|problem| format!("{} {problem}", file.display()))?;
    let is_master = |line: &&str| {
        let fields = Vec::from_iter(line.split_whitespace());
        fields.len() > 8 && fields[2].split(',').any(|flag| flag == "master")
    };
    Ok(text.lines().filter(is_master).count() as u64)
}

fn wrap(line: &str) -> String {
    let (mut text, mut width) = (" ".to_owned(), 0);
    for word in line.split(' ') {
        if width > 0 && width + word.len() > LINE_WIDTH {
            text += "\n     ";
            width = 0;
        }
        text += &format!(" {word}");
        width += word.len() + 1;
    }
    text + "\n"
}

impl Conversion<'_> {
    fn server(&mut self) -> Result<(), String> {
        self.plan.has_cluster_port = self.choice("cluster-enabled", &["no", "yes"])? == "yes";
        self.carried.extend(self.plan.has_cluster_port.then(|| {
            format!("cluster-enabled: Redis Cluster clients connect to port {RESP_CLUSTER_PORT}")
        }));
        self.policy()?;
        self.memory()?;
        self.access()?;
        self.protected_mode()?;
        self.ports(RESP_PORT)?;
        self.unix_socket()?;
        self.notifications()?;
        self.rest.retain(|line| line.name != "databases" || line.values != [b"16"]);
        self.numbers()
    }

    fn take_all(&mut self, name: &str) -> Vec<Directive> {
        self.rest.extract_if(.., |directive| directive.name == name).collect()
    }

    /// As in Redis, the last line wins. An empty value means that the directive is not set.
    fn take(&mut self, name: &str) -> Option<Directive> {
        self.take_all(name).pop().filter(|directive| directive.values != [b""])
    }

    fn memory(&mut self) -> Result<(), String> {
        let line = self.take("maxmemory");
        if self.plan.maxmemory.is_some() {
            self.left.extend(line.map(|_| "maxmemory: --maxmemory wins".to_owned()));
            return Ok(());
        }
        let (Some(line), Some(mut bytes @ 1..)) =
            (&line, line.as_ref().map(numbers::bytes).transpose()?)
        else {
            let full = match self.plan.eviction() {
                Some(EvictionPolicy::NoEviction) => "REFUSES WRITES",
                _ => "EVICTS KEYS",
            };
            self.left.push(format!(
                "no maxmemory: a node holds about a fifth of its memory, and then {full}; choose with --maxmemory"
            ));
            return Ok(());
        };
        if self.plan.has_cluster_port {
            let (masters, hosts) = (self.masters(line)?, self.plan.hosts.len() as u64);
            let total = bytes.saturating_mul(masters);
            self.carried.push(format!(
                "maxmemory of {masters} masters: {} in all, which the nodes hold {} times",
                size::print(total),
                self.plan.replicas
            ));
            bytes = total.saturating_mul(self.plan.replicas.into()).div_ceil(hosts);
        }
        self.plan.maxmemory = Some(bytes);
        self.carried.push(format!(
            "maxmemory: {}; a node needs twice that, and 128MiB",
            size::print(bytes)
        ));
        Ok(())
    }

    /// The masters of the Redis Cluster, each of which has this `maxmemory`.
    fn masters(&self, maxmemory: &Directive) -> Result<u64, String> {
        let text = |name: &str, default: &'static str| {
            self.rest.iter().rfind(|line| line.name == name).map_or(Ok(default), Directive::text)
        };
        let name = text("cluster-config-file", "nodes.conf")?;
        let file = maxmemory.find_in(text("dir", ".")?, name);
        let count = file.as_deref().map(count_masters).transpose()?;
        count.filter(|count| *count > 0).ok_or_else(|| {
            maxmemory.error(format!(
                "this is the share of one master, and no {name:?} lists the masters. Copy it beside this file, or pass \
                 --maxmemory; with three hosts, that is the sum of all masters"
            ))
        })
    }

    fn policy(&mut self) -> Result<(), String> {
        let (policy, note) = match self.take("maxmemory-policy") {
            Some(line) => {
                let name = line.text()?.to_ascii_lowercase();
                let nearest = name.replace("-lrm", "-lru");
                let policy = nearest.parse().map_err(|why| line.error(why))?;
                self.left.extend((nearest != name).then(|| {
                    format!("maxmemory-policy {name}: here a read protects a key from eviction too")
                }));
                (policy, "")
            }
            None if self.plan.purpose.is_some() => return Ok(()),
            // That Redis has kept every key, so its clients may rely on it.
            None => (EvictionPolicy::NoEviction, ", the default of Redis"),
        };
        let name = format!("maxmemory-policy {}{note}", policy.redis_name());
        match (self.plan.purpose, policy == EvictionPolicy::NoEviction) {
            (Some(Purpose::Store), false) => {
                self.left.push(format!("{name}: a store does not evict; omit --store to keep it"))
            }
            (Some(Purpose::Cache), true) => {
                self.left.push(format!("{name}: A CACHE EVICTS; omit --cache to keep it"))
            }
            _ => {
                self.plan.policy = Some(policy);
                self.carried.push(name);
            }
        }
        Ok(())
    }

    fn protected_mode(&mut self) -> Result<(), String> {
        if self.choice("protected-mode", &["yes", "no"])? == "no" {
            self.plan.is_unprotected = true;
            self.carried.push(
                "protected-mode no: auth.protected_mode is off; clients still need a password, by auth.required"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Whether the port is open. The nodes have it at `ours`.
    fn port(&mut self, name: &str, default: u16, ours: u16) -> Result<bool, String> {
        let port = match self.take(name) {
            Some(line) => {
                line.text()?.parse().map_err(|_| line.error("expected a number from 0 to 65535"))?
            }
            None => default,
        };
        if port != 0 && port != ours {
            self.left.push(format!("{name} {port}: the nodes listen on {ours}"));
        }
        Ok(port != 0)
    }

    /// The value in lower case, which is one of `allowed`. The first is the default.
    fn choice(&mut self, name: &str, allowed: &[&'static str]) -> Result<&'static str, String> {
        let Some(line) = self.take(name) else { return Ok(allowed[0]) };
        let text = line.text()?;
        let found = allowed.iter().find(|word| word.eq_ignore_ascii_case(text));
        found.copied().ok_or_else(|| line.error(format!("expected one of {}", allowed.join(", "))))
    }

    fn ports(&mut self, ours: u16) -> Result<(), String> {
        let (has_plaintext, has_tls) =
            (self.port("port", ours, ours)?, self.port("tls-port", 0, ours)?);
        if !has_plaintext && !has_tls && ours == RESP_PORT {
            self.plan.is_local = true;
            self.carried.push("port 0: no other machine reaches a Redis port".to_owned());
            self.left.push(format!(
                "no TCP at all: 127.0.0.1:{RESP_PORT} is open, and so are the ports of gRPC, HTTP and the peers. Each needs a login"
            ));
        }
        if has_tls {
            self.tls(has_plaintext)?;
        } else if self.plan.redis_tls.is_some() {
            self.left.push("the choice of TLS: --redis-tls wins".to_owned());
        } else if has_plaintext {
            self.plan.redis_tls = Some(PortTls::Off);
            self.carried.push("no TLS for Redis clients: PASSWORDS AND DATA CROSS THE NETWORK IN PLAINTEXT, unless you pass --redis-tls on".to_owned());
        }
        Ok(())
    }

    fn unix_socket(&mut self) -> Result<(), String> {
        let mode = self.take("unixsocketperm");
        self.take("unixsocketgroup");
        if self.take("unixsocket").is_none() {
            return Ok(());
        }
        let parse = |line: Directive| {
            let mode = u32::from_str_radix(line.text()?, 8).ok().filter(|mode| *mode <= 0o777);
            mode.ok_or_else(|| line.error("expected an octal number up to 777"))
        };
        // With 0, the usual umask lets only the owner connect.
        let mode = mode.map(parse).transpose()?.filter(|mode| *mode != 0).unwrap_or(0o700);
        self.plan.socket_mode = Some(format!("{mode:03o}"));
        self.carried.push(format!("unixsocket: with mode {mode:03o}"));
        self.left.push(format!(
            "the path and the owner of unixsocket: it is {UNIX_SOCKET}, of the user and group raftcache"
        ));
        Ok(())
    }

    fn tls(&mut self, has_plaintext: bool) -> Result<(), String> {
        let verifies = self.choice("tls-auth-clients", &["yes", "no", "optional"])?;
        let (mode, clients) = match (has_plaintext, verifies) {
            (true, _) => (
                PortTls::Accept,
                "may use TLS or plaintext, on one port; port 0 in the file ends that",
            ),
            (false, "yes") => (PortTls::Mutual, "need TLS and a certificate"),
            (false, _) => (PortTls::On, "need TLS"),
        };
        if *self.plan.redis_tls.get_or_insert(mode) == mode {
            self.carried.push(format!("tls-port: Redis clients {clients}"));
        } else {
            self.left.push(format!("tls-port: --redis-tls wins; in the file, clients {clients}"));
        }
        self.take("tls-key-file");
        self.take("tls-cert-file");
        let trust = match self.plan.ca_dir {
            Some(_) => "",
            None => " Give the clients the new ca.crt, or sign with their CA (--ca).",
        };
        self.left.push(format!(
            "tls-cert-file, tls-key-file: the nodes have a new certificate, because they also prove themselves to each \
             other with it. Add the names that clients use with --name.{trust}"
        ));
        // That CA may sign for a whole company, so only the operator's --ca makes the nodes trust it.
        self.take("tls-ca-cert-file");
        if verifies != "no" {
            self.left.push(
                "tls-ca-cert-file: the nodes accept only the client certificates of their own CA, because one logs in \
                 as the user of its common name. Issue them with raftcache cert create --client, or give their CA as --ca. \
                 Certificates of X.509 version 1 are refused."
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn notifications(&mut self) -> Result<(), String> {
        let Some(line) = self.take("notify-keyspace-events") else { return Ok(()) };
        let is_served = |letter: &char| letter.to_string().parse::<KeyspaceEvents>().is_ok();
        let (served, others): (String, String) = line.text()?.chars().partition(is_served);
        self.plan.events = served.parse().map_err(|why| line.error(why))?;
        self.carried
            .extend((!served.is_empty()).then(|| format!("notify-keyspace-events {served}")));
        if !others.is_empty() {
            self.left.push(format!(
                "notify-keyspace-events: there are no events of the classes {others:?}"
            ));
        }
        Ok(())
    }

    fn explain_rest(&mut self) {
        let is_set = |line: &&Directive| line.values != [b""] || line.name == "save";
        let mut names =
            BTreeSet::from_iter(self.rest.iter().filter(is_set).map(|line| line.name.as_str()));
        for (group, reason) in REASONS {
            let found = Vec::from_iter(group.iter().copied().filter(|name| names.remove(name)));
            self.left
                .extend((!found.is_empty()).then(|| format!("{}: {reason}", found.join(", "))));
        }
        let mut others = Vec::new();
        for name in names {
            match setting_of_directive(name) {
                Some(key) => {
                    self.left.push(format!("{name}: set {key} in node.toml if you need it"))
                }
                None => others.push(name),
            }
        }
        self.left.extend(
            (!others.is_empty()).then(|| format!("without a counterpart: {}", others.join(", "))),
        );
    }
}
