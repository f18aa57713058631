//! `SENTINEL`, with the fields of Redis 7.0 in their order: Predis reads them by position.

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::redis::parse::{is, parse_i64};
use raftcache_core::redis::row::Row;
use raftcache_core::redis::sentinel_events::is_master_name;
use raftcache_core::redis::{sentinel_commands, syntax};
use raftcache_core::text::glob;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::RespValue;

use crate::publishing::count_reply;
use crate::resp::sentinel::HostPort;
use crate::resp::sentinel::address_names::ClientMasterNames;
use crate::resp::sentinel::view::{
    AGREEMENT_WAIT, DOWN_AFTER, MonitoredNode, SentinelView, sentinel_id,
};
use crate::resp::shared::Resp;

type Fields = Vec<(&'static str, String)>;

pub(super) fn run(
    resp: &Resp,
    view: &SentinelView,
    names: &mut ClientMasterNames,
    row: &Row,
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let usable = view.up().count().max(1);
    let no_quorum =
        || RespValue::error(format!("NOQUORUM {usable} usable Sentinels. This node has no quorum"));
    let master = view.master().ok_or_else(no_quorum)?;
    if !master.has_data_port() {
        // The client goes to a plain port, which must close it when the quorum is lost.
        resp.sentinel.on_command(None, Some((master.id, &master.report)));
    }
    let listed = resp.sentinel.listed_names.iter();
    let describe = |name: &Bytes| describe_master(resp, view, master, name);
    Ok(match row.name.trim_start_matches("sentinel|") {
        "get-master-addr-by-name" if !accept_name(resp, names, &args[2]) => RespValue::NullArray,
        "master" | "replicas" | "slaves" | "sentinels" if !accept_name(resp, names, &args[2]) => {
            RespValue::error("ERR No such master with that name")
        }
        "get-master-addr-by-name" => {
            let (host, port) = master.address();
            RespValue::Array(vec![RespValue::text(host), RespValue::text(port.to_string())])
        }
        "master" => describe(&args[2]),
        "masters" => RespValue::Array(listed.map(describe).collect()),
        "replicas" | "slaves" => {
            RespValue::Array(view.replicas().map(|node| describe_replica(node, master)).collect())
        }
        "sentinels" => {
            RespValue::Array(view.other_sentinels(resp.node).map(describe_sentinel).collect())
        }
        "ckquorum" if usable < view.quorum => no_quorum(),
        "ckquorum" => RespValue::Status(
            format!(
                "OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
            )
            .into(),
        ),
        "is-master-down-by-addr" => master_health(master, args)?,
        "info-cache" => {
            let asked = listed.filter(|name| args[2..].contains(name));
            let entry = |name: &Bytes| [RespValue::Bulk(name.clone()), info_cache(view, master)];
            RespValue::Array(asked.flat_map(entry).collect())
        }
        "config" if args.len() > 3 && is(&args[2], "get") => config(resp, view, &args[3..]),
        "reset" => {
            count_reply(listed.filter(|name| glob::matches(&args[2], name).0).count() as u64)
        }
        "myid" => RespValue::text(sentinel_id(resp.node)),
        "pending-scripts" => RespValue::Array(Vec::new()),
        "flushconfig" => RespValue::OK,
        "help" => syntax::help_of("sentinel", sentinel_commands::SENTINEL.subcommands),
        "failover" => RespValue::error("ERR to move the master, put its node into maintenance"),
        _ => RespValue::error(format!(
            "ERR '{}' is refused: the cluster manages its Sentinels",
            row.name
        )),
    })
}

/// `SENTINEL IS-MASTER-DOWN-BY-ADDR host port epoch id`.
fn master_health(master: &MonitoredNode, args: &[Bytes]) -> Result<RespValue, RespValue> {
    let ((host, port), asked_port) = (master.address(), parse_i64(&args[3])?);
    parse_i64(&args[4])?;
    let is_down = args[2] == host && asked_port == i64::from(port) && !master.is_up();
    // A client gets no vote.
    Ok(RespValue::Array(vec![count_reply(is_down.into()), RespValue::text("*"), count_reply(0)]))
}

/// Remembers a name for the events. False if no master can have it.
fn accept_name(resp: &Resp, names: &mut ClientMasterNames, name: &[u8]) -> bool {
    let name = str::from_utf8(name).ok().filter(|_| is_master_name(name));
    name.inspect(|name| resp.sentinel.port.on_asked(name, names)).is_some()
}

fn age_ms(since: Instant) -> u64 {
    millis(now().saturating_duration_since(since))
}

fn map(fields: Fields) -> RespValue {
    let pair = |(name, value): (&str, String)| (RespValue::text(name), RespValue::text(value));
    RespValue::Map(fields.into_iter().map(pair).collect())
}

/// The fields that all roles begin with. A node's report stands for its replies to `PING` and `INFO`.
fn common_fields(node: &MonitoredNode, role: &str, name: String, (host, port): HostPort) -> Fields {
    let down = if node.is_up() { "" } else { "s_down," };
    let link = if node.is_connected { "" } else { ",disconnected" };
    let heard = age_ms(node.heard_at).to_string();
    let mut fields = vec![
        ("name", name),
        ("ip", host),
        ("port", port.to_string()),
        ("runid", if role == "sentinel" { sentinel_id(node.id) } else { node.run_id().to_owned() }),
        ("flags", format!("{down}{role}{link}")),
        ("link-pending-commands", "0".to_owned()),
        ("link-refcount", "1".to_owned()),
        ("last-ping-sent", if node.is_up() { "0".to_owned() } else { heard.clone() }),
        ("last-ok-ping-reply", heard.clone()),
        ("last-ping-reply", heard.clone()),
    ];
    fields.extend(node.down_since.map(|since| ("s-down-time", age_ms(since).to_string())));
    fields.push(("down-after-milliseconds", millis(DOWN_AFTER).to_string()));
    if role != "sentinel" {
        fields.extend([
            ("info-refresh", heard),
            ("role-reported", role.to_owned()),
            ("role-reported-time", age_ms(node.role_since).to_string()),
        ]);
    }
    fields
}

fn describe_master(
    resp: &Resp,
    view: &SentinelView,
    master: &MonitoredNode,
    name: &[u8],
) -> RespValue {
    let name = String::from_utf8_lossy(name).into_owned();
    let mut fields = common_fields(master, "master", name, master.address());
    fields.extend([
        ("config-epoch", view.epoch.to_string()),
        ("num-slaves", view.replicas().count().to_string()),
        ("num-other-sentinels", view.other_sentinels(resp.node).count().to_string()),
        ("quorum", view.quorum.to_string()),
        ("failover-timeout", millis(AGREEMENT_WAIT).to_string()),
        ("parallel-syncs", "1".to_owned()),
    ]);
    map(fields)
}

fn describe_replica(node: &MonitoredNode, master: &MonitoredNode) -> RespValue {
    let (host, port) = master.address();
    let mut fields = common_fields(node, "slave", node.replica_name(), node.address());
    fields.extend([
        ("master-link-down-time", node.down_since.map_or(0, age_ms).to_string()),
        ("master-link-status", if node.is_up() { "ok" } else { "err" }.to_owned()),
        ("master-host", host),
        ("master-port", port.to_string()),
        ("slave-priority", "100".to_owned()),
        // Shards have no common offset.
        ("slave-repl-offset", "0".to_owned()),
        ("replica-announced", "1".to_owned()),
    ]);
    map(fields)
}

fn describe_sentinel((node, address): (&MonitoredNode, &HostPort)) -> RespValue {
    let mut fields = common_fields(node, "sentinel", sentinel_id(node.id), address.clone());
    fields.extend([
        ("last-hello-message", age_ms(node.heard_at).to_string()),
        ("voted-leader", "?".to_owned()),
        ("voted-leader-epoch", "0".to_owned()),
    ]);
    map(fields)
}

/// For the master and each replica, the age of its report, and the part of `INFO` that follows from it.
fn info_cache(view: &SentinelView, master: &MonitoredNode) -> RespValue {
    let entry = |node: &MonitoredNode| {
        let role = if node.id == master.id { "master" } else { "slave" };
        let (id, (_, port)) = (node.run_id(), node.address());
        let text = format!(
            "# Server\r\nrun_id:{id}\r\ntcp_port:{port}\r\n\r\n# Replication\r\nrole:{role}\r\n"
        );
        RespValue::Array(vec![count_reply(age_ms(node.heard_at)), RespValue::text(text)])
    };
    RespValue::Array([master].into_iter().chain(view.replicas()).map(entry).collect())
}

/// `SENTINEL CONFIG GET`. Nodes use no Sentinel user between them.
fn config(resp: &Resp, view: &SentinelView, patterns: &[Bytes]) -> RespValue {
    let own = view.nodes.get(&resp.node).and_then(MonitoredNode::sentinel_address);
    let (host, port) = own.cloned().unwrap_or_default();
    let mut fields = vec![
        ("resolve-hostnames", "yes".to_owned()),
        ("announce-hostnames", "yes".to_owned()),
        ("announce-ip", host),
        ("announce-port", port.to_string()),
        ("sentinel-user", String::new()),
        ("sentinel-pass", String::new()),
    ];
    fields.retain(|(name, _)| {
        patterns.iter().any(|it| glob::matches(&it.to_ascii_lowercase(), name.as_bytes()).0)
    });
    map(fields)
}
