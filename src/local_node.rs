//! Points a command that is given no address at the node of this machine, as its configuration describes it.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use raftcache_base::tls::PortTls;
use raftcache_node::config::{self, Config};

use crate::init::{ADMIN_PASSWORD_FILE, ADMIN_USER};

const INSTALLED: &str = "/etc/raftcache/node.toml";
/// The first default address, which is also that of `raftcache dev`.
const DEV: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct LocalNode {
    /// The ids of flags, with their new defaults. A password is given only by the name of its file.
    defaults: Vec<(&'static str, &'static str)>,
    /// Follows the error of the command.
    pub note: String,
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

impl LocalNode {
    /// `None` if the command has an address or needs none, or if its defaults reach a node. `bench` has no
    /// default address, so it loads no cluster by accident.
    pub fn find(mut arguments: &ArgMatches) -> Option<Self> {
        while let Some((_, inner)) = arguments.subcommand() {
            arguments = inner;
        }
        let source = |id: &str| {
            arguments.ids().any(|known| known == id).then(|| arguments.value_source(id)).flatten()
        };
        let named = variable("RAFTCACHE_CONFIG");
        let file = named.clone().unwrap_or_else(|| INSTALLED.into());
        if source("addr") != Some(ValueSource::DefaultValue) || !file.exists() {
            return None;
        }
        let Ok(loaded) = config::load_for_process(Some(file.clone()), Vec::new()) else {
            let note = format!("cannot use {0}; see raftcache config check {0}", file.display());
            return Some(LocalNode { defaults: Vec::new(), note });
        };
        let Config { listen, tls, .. } = &loaded.config;
        let has_tls = !tls.cert.as_os_str().is_empty()
            && matches!(tls.grpc, PortTls::Auto | PortTls::On | PortTls::Mutual);
        let ip = listen.grpc.ip();
        let keeps_defaults =
            if listen.grpc.port() == DEV.port() && (ip == DEV.ip() || ip.is_unspecified()) {
                !has_tls
            } else {
                // A command that is meant for `raftcache dev` must not reach the installed node.
                named.is_none() && TcpStream::connect_timeout(&DEV, PROBE_TIMEOUT).is_ok()
            };
        if keeps_defaults {
            return None;
        }
        let is_given = |id: &&str| {
            source(id) == Some(ValueSource::CommandLine)
                || variable(&format!("RAFTCACHE_{}", id.to_uppercase())).is_some()
        };
        let mut node = LocalNode {
            defaults: vec![("addr", loaded.config.advertised().grpc.leak())],
            note: format!("without --addr, the command asks the node of {}", file.display()),
        };
        if has_tls && !["tls", "cacert"].iter().any(is_given) {
            match tls.ca.as_os_str().is_empty() {
                true => node.defaults.push(("tls", "true")),
                false => node.set_file("cacert", &tls.ca),
            }
        }
        // Without TLS, another user of the machine could take the port of a stopped node, and read the password.
        if has_tls && !["user", "password", "password_file", "cert"].iter().any(is_given) {
            node.log_in(&loaded.config, &file);
        }
        Some(node)
    }

    fn set_file(&mut self, id: &'static str, file: &Path) {
        self.defaults.push((id, file.display().to_string().leak()));
    }

    fn log_in(&mut self, config: &Config, config_file: &Path) {
        let of_admin = config_file.with_file_name(ADMIN_PASSWORD_FILE);
        let is_admin = of_admin.exists();
        let file = if is_admin { &of_admin } else { &config.auth.password_file };
        match File::open(file) {
            Ok(_) => {
                self.defaults.extend(is_admin.then_some(("user", ADMIN_USER)));
                self.set_file("password_file", file);
            }
            Err(_) if file.as_os_str().is_empty() => {}
            Err(error) => {
                self.note += &format!(
                    ". It cannot read {}: {error}. Use sudo, or --user and --password-file",
                    file.display()
                );
            }
        }
    }

    /// Sets the defaults in `command` and all its subcommands.
    pub fn apply(&self, command: Command) -> Command {
        let command = command.mut_args(|flag| {
            match self
                .defaults
                .iter()
                .find(|(id, _)| flag.get_id() == id && flag.get_long().is_some())
            {
                Some((_, value)) => flag.default_value(*value),
                None => flag,
            }
        });
        command.mut_subcommands(|inner| self.apply(inner))
    }
}
