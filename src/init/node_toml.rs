//! Renders the `node.toml` of one node. The chart has the same choice in `_settings.tpl`.

use raftcache_base::tls::PortTls;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::text::units::size;
use raftcache_core::types::EvictionPolicy;
use serde_json::json;

use super::hosts::Host;
use super::plan::{
    ADMIN_PASSWORD_FILE, GRPC_PORT, HTTP_PORT, LEASE_RISK, PEER_PORT, Plan, Purpose,
    RESP_CLUSTER_PORT, RESP_PORT, RESP_SENTINEL_PORT, SENTINEL_PORT, SentinelLogin, UNIX_SOCKET,
};

/// Where `install.sh` puts the files.
const INSTALLED: &str = "/etc/raftcache";
/// Comments begin at this column.
const SETTING_WIDTH: usize = 38;

struct Text(String);

impl Text {
    fn section(&mut self, name: &str) {
        self.0 += &format!("\n[{name}]\n");
    }

    /// Sets `section.key`, and begins the section unless it is the last one.
    fn set_in_section(&mut self, key: &str, value: impl serde::Serialize, comment: &str) {
        let (section, key) = key.split_once('.').expect("these keys are in sections");
        if self.0.lines().rfind(|line| line.starts_with('['))
            != Some(format!("[{section}]").as_str())
        {
            self.section(section);
        }
        self.set(key, value, comment);
    }

    /// JSON writes these values as TOML does.
    fn set(&mut self, key: &str, value: impl serde::Serialize, comment: &str) {
        let setting = format!("{key} = {}", json!(value));
        self.0 += &match comment {
            "" => format!("{setting}\n"),
            _ => format!("{setting:SETTING_WIDTH$}  # {comment}\n"),
        };
    }
}

/// Each setting that may name a file, with the name of that file.
pub(super) const FILES: [(&str, &str); 6] = [
    ("auth.password_file", "password"),
    ("auth.acl_file", "users.acl"),
    ("sentinel.password_file", "sentinel-password"),
    ("tls.cert", "node.crt"),
    ("tls.key", "node.key"),
    ("tls.ca", "ca.crt"),
];

/// Whether the nodes get this file.
pub(super) fn has_file(plan: &Plan, name: &str) -> bool {
    match name {
        "password" => !plan.defines_default_user(),
        ADMIN_PASSWORD_FILE => plan.defines_default_user(),
        "users.acl" => !plan.users.is_empty(),
        "sentinel-password" => plan.sentinel_login != SentinelLogin::Open,
        _ => true,
    }
}

pub(super) fn render(plan: &Plan, id: usize, host: &Host) -> String {
    let mut text = Text(format!(
        "# Node {id} of {}, written by raftcache init. Most [cluster] settings count only when the cluster forms.\n\
         # List all settings: raftcache serve --config {INSTALLED}/node.toml --print-config\n\n",
        plan.hosts.len()
    ));
    text.set("durability", "wal", "A write is on the disks of a majority before its reply.");
    text.section("node");
    text.set("id", id, "");
    if let Some(zone) = &host.zone {
        text.set("zone", zone, "");
    }
    text.set("data_dir", "/var/lib/raftcache", "");
    addresses(&mut text, plan, host);
    cluster(&mut text, plan);
    text.section("resp");
    text.set("standalone", true, "Clients see a plain Redis, not a Redis Cluster.");
    security(&mut text, plan);
    if !plan.master_names.is_empty() || plan.sentinel_login != SentinelLogin::Open {
        text.section("sentinel");
    }
    if !plan.master_names.is_empty() {
        text.set("master_names", &plan.master_names, "");
    }
    files(&mut text, plan, "sentinel");
    for (key, value) in &plan.settings {
        text.set_in_section(key, value, "From redis.conf.");
    }
    text.0
}

fn addresses(text: &mut Text, plan: &Plan, host: &Host) {
    let mut ports = vec![
        ("resp", RESP_PORT, "Redis clients."),
        ("sentinel", SENTINEL_PORT, "Sentinel clients ask here for the master."),
        ("resp_sentinel", RESP_SENTINEL_PORT, "Sentinel clients and HAProxy are sent here."),
        ("grpc", GRPC_PORT, "gRPC, and the raftcache commands."),
        ("http", HTTP_PORT, "Console, metrics and health checks."),
        ("peer", PEER_PORT, "The other nodes."),
    ];
    if plan.has_cluster_port {
        ports.push(("resp_cluster", RESP_CLUSTER_PORT, "Redis Cluster clients."));
    }
    text.section("listen");
    if plan.is_local {
        ports.retain(|(key, ..)| ["grpc", "http", "peer"].contains(key));
        text.set("resp", format!("127.0.0.1:{RESP_PORT}"), "redis.conf has port 0.");
    }
    for &(key, port, comment) in &ports {
        text.set(key, host.listen_address(port), comment);
    }
    if let Some(mode) = &plan.socket_mode {
        text.set("unix_socket", UNIX_SOCKET, "");
        text.set("unix_socket_mode", mode, "");
    }
    if host.ip.is_none() {
        text.section("advertise");
        for (key, port, _) in ports {
            text.set(key, host.address(port), "");
        }
    }
}

fn cluster(text: &mut Text, plan: &Plan) {
    text.section("cluster");
    text.set("seeds", Vec::from_iter(plan.hosts.iter().map(|host| host.address(PEER_PORT))), "");
    text.set("expected_nodes", plan.hosts.len(), "");
    text.set("replicas", plan.replicas, "");
    text.set("shards", "auto", "Begin with one shard, and split as size or load ask for it.");
    match plan.maxmemory {
        Some(bytes) => text.set("maxmemory", size::print(bytes), "The data that one node holds."),
        None => {
            text.0 += "# maxmemory = \"1GiB\"                    # The default is about a fifth of the smallest node's memory.\n"
        }
    }
    match plan.eviction() {
        None => {}
        Some(EvictionPolicy::NoEviction) => {
            text.set("eviction", "noeviction", "A full store refuses writes.");
        }
        Some(policy) => text.set("eviction", policy.name(), "A full cache evicts keys."),
    }
    if plan.purpose == Some(Purpose::Cache) {
        text.set(
            "on_majority_loss",
            "empty",
            "A shard that has lost most of its disks restarts empty.",
        );
    }
    if plan.events != KeyspaceEvents::default() {
        text.set("notify_keyspace_events", plan.events.to_string(), "");
    }
    if plan.lease_reads {
        text.set("linearizable_reads", "lease", LEASE_RISK);
    }
}

fn files(text: &mut Text, plan: &Plan, section: &str) {
    for (key, file) in FILES {
        if key.starts_with(section) && has_file(plan, file) {
            text.set_in_section(key, format!("{INSTALLED}/{file}"), "");
        }
    }
}

fn security(text: &mut Text, plan: &Plan) {
    text.section("auth");
    text.set("required", true, "No client is served without a login.");
    if plan.is_unprotected {
        text.set("protected_mode", false, "As in redis.conf.");
    }
    files(text, plan, "auth");
    text.section("tls");
    files(text, plan, "tls");
    if plan.redis_tls() != PortTls::On {
        text.set("resp", plan.redis_tls(), "The Redis ports. All others use TLS.");
    }
}
