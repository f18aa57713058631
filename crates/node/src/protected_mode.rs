//! Finds the ports that strangers could use, before a node starts. `raftcache_base::auth::Authenticator` denies remote
//! clients while it runs.

use std::net::SocketAddr;

use raftcache_base::auth::{OwnSources, is_local};
use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::tls::PeerTls;
use raftcache_controller::{FoundersFile, FoundersStore as _};
use raftcache_storage::disk::RealDisk;
use raftcache_storage::users_file;

use crate::config::{Config, Error, Problem};

const LIFT: &str = "Where the network keeps strangers out, set auth.protected_mode = false instead";

/// A port beyond loopback that asks for no proof.
struct OpenPort {
    key: &'static str,
    problem: String,
    remedy: &'static str,
    /// False if that depends on users that the node does not have yet.
    is_certain: bool,
}

impl OpenPort {
    fn stops_start(&self, config: &Config) -> bool {
        self.is_certain && config.auth.protected_mode
    }

    fn explanation(&self) -> String {
        format!("{}. {}. {LIFT}", self.problem, self.remedy)
    }
}

/// Refuses the ports that protected mode forbids, and returns warnings. Changes nothing, and blocks on the device.
///
/// # Errors
/// The node must not start.
pub fn check(config: &Config) -> Result<Vec<String>, Error> {
    if !config.auth.protected_mode {
        return Ok(Vec::new());
    }
    let (refused, doubted): (Vec<_>, Vec<_>) =
        open_ports(config).partition(|port| port.stops_start(config));
    if refused.is_empty() {
        let warning = |port: &OpenPort| format!("{} {}", port.key, port.explanation());
        return Ok(doubted.iter().map(warning).collect());
    }
    Err(Error(refused.iter().map(|port| Problem::of(port.key, port.explanation())).collect()))
}

/// For `raftcache doctor`, which also names the ports that `auth.protected_mode = false` leaves open. Blocks.
pub(crate) fn examine(config: &Config) -> Vec<Finding> {
    let finding = |port: OpenPort| {
        let action = format!("{}.", port.remedy);
        Finding::warning("access", format!("{} {}", port.key, port.problem), &action)
            .fail_if(port.stops_start(config), &format!("{action} {LIFT}."))
    };
    open_ports(config).map(finding).collect()
}

fn open_ports(config: &Config) -> impl Iterator<Item = OpenPort> {
    open_peer_port(config).into_iter().chain(open_client_port(config))
}

/// `cluster.secret_required = false` and `tls.peer = prefer` pass: a running cluster adds its proof that way. The
/// settings warn of them.
fn open_peer_port(config: &Config) -> Option<OpenPort> {
    let address = config.listen.peer;
    let has_tls = matches!(config.tls.peer_mode(), PeerTls::Prefer | PeerTls::Require);
    (!is_local(address) && !has_tls && !config.cluster.has_secret()).then(|| OpenPort {
        key: "listen.peer",
        problem: format!("is {address}, where any machine could join the cluster and read all keys"),
        remedy: "Give all nodes the same cluster.secret or cluster.secret_file, or TLS with tls.ca. To add a \
                 secret to a running cluster, set cluster.secret_required = false until all nodes have it",
        is_certain: true,
    })
}

fn open_client_port(config: &Config) -> Option<OpenPort> {
    let (key, address) = public_client_port(config).filter(|_| !config.auth.required)?;
    let dir = &config.node.data_dir;
    // The start and `config check` report unusable files and settings themselves.
    let saved = users_file::load(&RealDisk, dir).map(|found| found.map(|(_, saved)| saved));
    let is_member = matches!(FoundersFile::new(dir).load(), Ok(Some(_)));
    let is_certain = saved.is_ok() && (is_member || !config.has_peers());
    let saved = saved.ok().flatten().unwrap_or_default();
    let sources = OwnSources::read(&config.auth, &saved, &mut Vec::new()).ok()?;
    let why = match is_certain {
        true => "but the user default needs no password",
        false => "and the user default needs no password unless the cluster has one",
    };
    sources.leave_default_open(&saved.users).then(|| OpenPort {
        key,
        problem: format!("is {address}, which other machines can reach, {why}"),
        remedy: "Set a new auth.password or auth.password_file, or auth.required = true if the cluster has a \
                 password that this node has not seen",
        is_certain,
    })
}

fn public_client_port(config: &Config) -> Option<(&'static str, SocketAddr)> {
    let listen = &config.listen;
    [
        ("listen.resp", Some(listen.resp)),
        ("listen.grpc", Some(listen.grpc)),
        ("listen.http", Some(listen.http)),
        ("listen.resp_cluster", listen.resp_cluster),
        ("listen.resp_sentinel", listen.resp_sentinel),
        ("listen.sentinel", listen.sentinel),
    ]
    .into_iter()
    .find_map(|(key, address)| Some((key, address.filter(|it| !is_local(*it))?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(change: impl FnOnce(&mut Config)) -> Vec<String> {
        let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::default());
        config.node.data_dir = dir.path().to_owned();
        config.cluster.expected_nodes = 1;
        change(&mut config);
        check(&config).err().into_iter().flat_map(|Error(all)| all).map(|it| it.key).collect()
    }

    #[test]
    fn only_loopback_needs_no_proof() {
        for (address, is_open) in [
            ("127.0.0.9:1", false),
            ("[::1]:1", false),
            ("[::ffff:127.0.0.1]:1", false),
            ("0.0.0.0:1", true),
            ("[::]:1", true),
            ("[::ffff:10.0.0.1]:1", true),
        ] {
            let keys = refused(|config| {
                config.listen.peer = address.parse().unwrap();
                config.listen.sentinel = address.parse().ok();
            });
            let expected = if is_open { &["listen.peer", "listen.sentinel"][..] } else { &[] };
            assert_eq!(keys, expected, "{address}");
        }
    }

    #[test]
    fn a_node_that_dials_without_tls_has_no_proof() {
        for (mode, is_open) in [
            (PeerTls::Off, true),
            (PeerTls::Accept, true),
            (PeerTls::Prefer, false),
            (PeerTls::Require, false),
        ] {
            let keys = refused(|config| {
                config.listen.peer = "10.0.0.1:9001".parse().unwrap();
                config.tls.peer = mode;
            });
            assert_eq!(!keys.is_empty(), is_open, "{mode:?}");
        }
    }
}
