//! The cluster that `raftcache init` describes.

use std::path::PathBuf;

use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_base::tls::PortTls;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::types::EvictionPolicy;

use super::hosts::Host;

pub(super) const RESP_PORT: u16 = 6379;
pub(super) const GRPC_PORT: u16 = 8080;
pub(super) const HTTP_PORT: u16 = 8081;
pub(super) const PEER_PORT: u16 = 9001;
pub(super) const SENTINEL_PORT: u16 = 26379;
pub(super) const RESP_SENTINEL_PORT: u16 = 27101;
pub(super) const RESP_CLUSTER_PORT: u16 = 7101;

/// Runs the commands of a cluster whose user `default` has rules of its own.
pub(crate) const ADMIN_USER: &str = "raftcache-admin";
/// Holds its password beside a node's `node.toml`, for the commands on that host.
pub(crate) const ADMIN_PASSWORD_FILE: &str = "admin-password";
/// In the directory that the service may write.
pub(super) const UNIX_SOCKET: &str = "/run/raftcache/raftcache.sock";
pub(super) const LEASE_RISK: &str =
    "A machine that is paused with its clocks can answer with old values for a moment.";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Cache,
    Store,
}

/// The password of the Sentinel port.
#[derive(Default, PartialEq, Eq)]
pub(super) enum SentinelLogin {
    #[default]
    New,
    Kept(Vec<u8>),
    Open,
}

pub(super) fn new_password() -> Vec<u8> {
    hex::encode(rand::random::<[u8; 24]>()).into_bytes()
}

/// A password file has one line that is not blank.
pub(super) fn fits_a_file(password: &[u8]) -> bool {
    !password.contains(&b'\n') && !password.contains(&b'\r') && !password.trim_ascii().is_empty()
}

/// It holds a password, so it has no `Debug`. `None` leaves a value to the file of `--from`, and then to its default.
#[derive(Default)]
pub(super) struct Plan {
    /// Node 1 is the first.
    pub hosts: Vec<Host>,
    pub purpose: Option<Purpose>,
    pub replicas: u16,
    pub lease_reads: bool,
    pub maxmemory: Option<u64>,
    /// That of `--from`, unless it contradicts `purpose`.
    pub policy: Option<EvictionPolicy>,
    pub events: KeyspaceEvents,
    pub has_cluster_port: bool,
    pub redis_tls: Option<PortTls>,
    /// Names in the certificate, besides the hosts.
    pub names: Vec<String>,
    pub ca_dir: Option<PathBuf>,
    /// The password of `admin()`.
    pub password: Option<Vec<u8>>,
    /// A new password of `default`, if that is not `admin()`.
    pub default_password: Option<Vec<u8>>,
    pub users: Vec<User>,
    /// Empty means the nodes' default.
    pub master_names: Vec<String>,
    pub sentinel_login: SentinelLogin,
    /// The mode of `UNIX_SOCKET` in octal, if the nodes have it.
    pub socket_mode: Option<String>,
    /// The file of `--from` opens no TCP port, so no other machine reaches a Redis port.
    pub is_local: bool,
    /// Further settings, in sections that `node_toml.rs` does not write otherwise.
    pub settings: Vec<(&'static str, serde_json::Value)>,
    /// The file of `--from` has `protected-mode no`.
    pub is_unprotected: bool,
}

impl Plan {
    /// `None` leaves the policy to the nodes' default.
    pub fn eviction(&self) -> Option<EvictionPolicy> {
        self.policy.or(self.purpose.map(|purpose| match purpose {
            Purpose::Cache => EvictionPolicy::Lru,
            Purpose::Store => EvictionPolicy::NoEviction,
        }))
    }

    pub fn redis_tls(&self) -> PortTls {
        self.redis_tls.unwrap_or(PortTls::On)
    }

    pub fn defines_default_user(&self) -> bool {
        self.users.iter().any(|user| user.name() == DEFAULT_USER)
    }

    pub fn admin(&self) -> &'static str {
        if self.defines_default_user() { ADMIN_USER } else { DEFAULT_USER }
    }
}
