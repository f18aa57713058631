//! Carries over a `sentinel.conf`: the names and the password that its clients use.

use std::collections::BTreeSet;

use raftcache_base::tls::PortTls;

use super::Conversion;
use crate::init::plan::{SENTINEL_PORT, SentinelLogin, fits_a_file};
use crate::init::redis_conf::Directive;

/// Options that only say how Sentinels watch and fail over need no line of their own.
const SCRIPTS: [&str; 2] = ["notification-script", "client-reconfig-script"];

/// The word behind `sentinel`.
fn option(line: &Directive) -> String {
    line.values[0].to_ascii_lowercase().escape_ascii().to_string()
}

impl Conversion<'_> {
    /// `is_alone` if the file of the master is not given.
    pub(super) fn sentinel(&mut self, is_alone: bool) -> Result<(), String> {
        let lines = self.take_all("sentinel");
        // A Sentinel has no data.
        self.take("dir");
        self.master_names(&lines)?;
        self.sentinel_password()?;
        if is_alone {
            self.master_of_sentinel(&lines)?;
        } else {
            self.port("port", SENTINEL_PORT, SENTINEL_PORT)?;
            let has_tls = self.port("tls-port", 0, SENTINEL_PORT)?;
            self.rest.retain(|line| !line.name.starts_with("tls-"));
            if has_tls || self.plan.redis_tls() != PortTls::Off {
                self.left
                    .push("TLS and certificates: they are those of the Redis ports".to_owned());
            }
        }
        let mut options = BTreeSet::from_iter(lines.iter().map(option));
        options.remove("monitor");
        for script in SCRIPTS.into_iter().filter(|script| options.remove(*script)) {
            self.left.push(format!("sentinel {script}: NO SCRIPT RUNS; use the alerts"));
        }
        self.left.extend((!options.is_empty()).then(|| {
            let options = Vec::from_iter(options).join(", ");
            format!("sentinel {options}: the nodes fail over by themselves")
        }));
        Ok(())
    }

    fn master_names(&mut self, lines: &[Directive]) -> Result<(), String> {
        for line in lines.iter().filter(|line| option(line) == "monitor") {
            let [_, name, _, _, _] = line.exact_values()? else {
                return Err(line.error("expected monitor, a name, a host, a port and a quorum"));
            };
            self.plan.master_names.push(String::from_utf8_lossy(name).into_owned());
        }
        let names = &self.plan.master_names;
        self.carried.extend((!names.is_empty()).then(|| format!("sentinel monitor: {names:?}")));
        self.left.extend((names.len() > 1).then(|| {
            "separate masters: ALL NAMES LEAD TO THE SAME KEYS; run one cluster for each to keep them apart".to_owned()
        }));
        Ok(())
    }

    fn sentinel_password(&mut self) -> Result<(), String> {
        let is_open = |line: &Directive| {
            ["default", "on", "nopass"]
                .iter()
                .all(|word| line.values.contains(&word.as_bytes().into()))
        };
        let users = self.take_all("user");
        let has_users = self.take("aclfile").is_some() || !users.iter().all(is_open);
        let is_loopback = |host: &Vec<u8>| {
            let host = host.strip_prefix(b"-").unwrap_or(host);
            host.starts_with(b"127.") || host == b"::1" || host == b"localhost"
        };
        let is_local = self.choice("protected-mode", &["no", "yes"])? == "yes"
            || self.rest.iter().any(|it| it.name == "bind" && it.values.iter().all(is_loopback));
        let line = self.take("requirepass");
        match line.as_ref().map(Directive::value).transpose()? {
            Some(password) if fits_a_file(password) => {
                self.plan.sentinel_login = SentinelLogin::Kept(password.to_vec());
                self.carried.push("requirepass: the password of the Sentinels".to_owned());
            }
            None if !has_users && !is_local => {
                self.plan.sentinel_login = SentinelLogin::Open;
                self.carried.push(
                    "Sentinels without a password: anybody learns the nodes' addresses, but no key"
                        .to_owned(),
                );
            }
            _ => {
                self.left.push("access to the Sentinels: clients need the new password".to_owned())
            }
        }
        self.left.extend(has_users.then(|| {
            "the users of the Sentinels: their password, or any user of the cluster, admits a client".to_owned()
        }));
        Ok(())
    }

    /// What the Sentinels know of their master.
    fn master_of_sentinel(&mut self, lines: &[Directive]) -> Result<(), String> {
        self.left.push(
            "THE MASTER'S memory, policy, users and renamed commands: give its redis.conf as a second --from"
                .to_owned(),
        );
        self.policy()?;
        self.ports(SENTINEL_PORT)?;
        let is_default = self.plan.master_names.len() == 1
            && !lines.iter().any(|line| option(line) == "auth-user");
        let line = lines.iter().rfind(|line| is_default && option(line) == "auth-pass");
        let Some([_, _, password]) = line.map(Directive::exact_values).transpose()? else {
            self.left.push("the master's password: clients need the new one".to_owned());
            return Ok(());
        };
        self.carried.push("sentinel auth-pass: the password of the user default".to_owned());
        self.default_user(Some(password), &[])
    }
}
