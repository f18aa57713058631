//! Carries the directives of a `redis.conf` into a plan, and reports those that it leaves. Flags win over the file.

use std::collections::BTreeSet;
use std::path::Path;

use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_base::tls::PortTls;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::stored_users::USERS_MAX;
use raftcache_core::text::units::size;
use raftcache_core::types::EvictionPolicy;
use raftcache_node::config::setting_of_directive;

use super::plan::{ADMIN_USER, Plan, Purpose, RESP_CLUSTER_PORT, RESP_PORT};
use super::redis_conf::{self, Directive, RedisConf};

/// Directives that are left and that an operator may miss, with the reason.
const REASONS: [(&[&str], &str); 8] = [
    (&["bind"], "each node listens on its host, and needs a password"),
    (
        &["save", "appendonly", "appendfsync"],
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
    (
        &["rename-command"],
        "THESE COMMANDS WORK AGAIN under their own names; deny them with the rules of a user",
    ),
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
    /// An ACL leaves the user `default` without a password, which overrides `requirepass` in Redis.
    has_open_default: bool,
}

/// Returns the report, which holds no password.
pub(super) fn convert(file: &Path, plan: &mut Plan) -> Result<String, String> {
    let RedisConf { directives: rest, included, unmatched } = RedisConf::read(file)?;
    if rest.is_empty() {
        return Err(format!("{} has no directive", file.display()));
    }
    if let Some(line) = rest.iter().find(|directive| directive.name == "sentinel") {
        return Err(line.error("this is the file of a Sentinel; give that of its master"));
    }
    let carried = included.iter().map(|file| format!("include: read from {file:?}")).collect();
    let left = unmatched.iter().map(|it| format!("include {it:?}: NO FILE MATCHES here")).collect();
    let mut conversion = Conversion { rest, plan, carried, left, has_open_default: false };
    conversion.memory()?;
    conversion.policy()?;
    conversion.users()?;
    conversion.password()?;
    conversion.protected_mode()?;
    conversion.ports()?;
    conversion.notifications()?;
    conversion.explain_rest();
    let list = |lines: &[String]| String::from_iter(lines.iter().map(|line| wrap(line)));
    let (carried, left) = (list(&conversion.carried), list(&conversion.left));
    let left = if left.is_empty() { left } else { format!("Left:\n{left}\n") };
    Ok(format!("Carried over from {}:\n{carried}\n{left}", file.display()))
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
    fn take_all(&mut self, name: &str) -> Vec<Directive> {
        self.rest.extract_if(.., |directive| directive.name == name).collect()
    }

    /// As in Redis, the last line wins. An empty value means that the directive is not set.
    fn take(&mut self, name: &str) -> Option<Directive> {
        self.take_all(name).pop().filter(|directive| directive.values != [b""])
    }

    fn memory(&mut self) -> Result<(), String> {
        let Some(line) = self.take("maxmemory") else { return Ok(()) };
        if self.plan.maxmemory.is_some() {
            self.left.push("maxmemory: --maxmemory wins".to_owned());
            return Ok(());
        }
        // In Redis, `1m` is a million bytes, which a setting writes as `1M`.
        let bytes = size::parse(&line.text()?.to_ascii_uppercase());
        match bytes.map_err(|why| line.error(format!("the value {why}")))? {
            0 => self.left.push(
                "maxmemory 0: there is always a limit, by default a fifth of the memory".to_owned(),
            ),
            bytes => {
                self.plan.maxmemory = Some(bytes);
                self.carried.push(format!(
                    "maxmemory: {}; a node needs twice that, and 128MiB",
                    size::print(bytes)
                ));
            }
        }
        Ok(())
    }

    fn policy(&mut self) -> Result<(), String> {
        let (policy, note) = match self.take("maxmemory-policy") {
            Some(line) => (line.text()?.parse().map_err(|why| line.error(why))?, ""),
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

    fn users(&mut self) -> Result<(), String> {
        let mut lines = self.take_all("user");
        if let Some(line) = self.take("aclfile") {
            let file = line.named_file()?;
            lines.extend(redis_conf::read_acl_file(&file)?);
            self.has_open_default = true;
            self.carried.push(format!("aclfile: read from {file:?}"));
        }
        if let Some(line) = lines.get(USERS_MAX) {
            return Err(line.error(format!("a cluster has at most {USERS_MAX} users")));
        }
        let channels = self.choice("acl-pubsub-default", &["resetchannels", "allchannels"])?;
        let mut names = BTreeSet::from([ADMIN_USER.to_owned()]);
        for line in lines {
            let (name, rules) = line.exact_values()?.split_first().expect("a line has a value");
            let user = User::new(name)
                .and_then(|user| user.with_rules([channels.as_bytes()]))
                .and_then(|user| user.with_rules(rules.iter().map(Vec::as_slice)));
            let user = user.map_err(|why| line.error(why))?;
            let name = user.name();
            if !names.insert(name.to_owned()) {
                return Err(line.error(format!("the name {name} is taken")));
            }
            // `CONFIG REWRITE` and `ACL SAVE` write this line for a user that nobody has changed.
            if name == DEFAULT_USER && user.rules() == User::open_default().rules() {
                self.has_open_default = true;
                continue;
            }
            if user.is_open() {
                self.left.push(format!("nopass of the user {name}: it admits nobody until you run raftcache user passwd for it"));
            }
            if user.is_enabled() && !user.rules().contains(" &") {
                self.carried.push(format!(
                    "the user {name} has no channel, as from Redis 7 on; Redis 6 gave it &*"
                ));
            }
            self.plan.users.push(user);
        }
        if !self.plan.users.is_empty() {
            let names = Vec::from_iter(self.plan.users.iter().map(User::name));
            self.carried
                .push(format!("users, with their passwords and rights: {}", names.join(", ")));
        }
        Ok(())
    }

    fn password(&mut self) -> Result<(), String> {
        match (self.take("requirepass"), self.plan.defines_default_user()) {
            (Some(_), true) => self
                .left
                .push("requirepass: the rules of the user default win, as in Redis".to_owned()),
            (Some(line), false) => {
                let password = line.value()?;
                if password.contains(&b'\n')
                    || password.contains(&b'\r')
                    || password.trim_ascii().is_empty()
                {
                    return Err(line.error("the password must be one line that is not blank"));
                }
                self.plan.password = Some(password.to_vec());
                self.carried.push("requirepass: the password of the user default".to_owned());
                if self.has_open_default {
                    self.left.push("access without a password: in Redis, the ACL overrides requirepass. Clients now need it".to_owned());
                }
            }
            (None, false) => {
                self.left.push("access without a password: clients need the new one".to_owned())
            }
            (None, true) => {}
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

    /// Whether the port is open.
    fn port(&mut self, name: &str, default: u16) -> Result<bool, String> {
        let port = match self.take(name) {
            Some(line) => {
                line.text()?.parse().map_err(|_| line.error("expected a number from 0 to 65535"))?
            }
            None => default,
        };
        if port != 0 && port != RESP_PORT {
            self.left.push(format!("{name} {port}: the nodes listen on {RESP_PORT}"));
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

    fn ports(&mut self) -> Result<(), String> {
        if self.choice("cluster-enabled", &["no", "yes"])? == "yes" {
            self.plan.has_cluster_port = true;
            self.carried.push(format!(
                "cluster-enabled: Redis Cluster clients connect to port {RESP_CLUSTER_PORT}"
            ));
        }
        let (has_plaintext, has_tls) = (self.port("port", RESP_PORT)?, self.port("tls-port", 0)?);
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
        let mut names =
            BTreeSet::from_iter(self.rest.iter().map(|directive| directive.name.as_str()));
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
