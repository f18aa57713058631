//! The subcommands of `SENTINEL` that clients use to find their master, on the plain port.

use bytes::Bytes;
use raftcache_core::redis::command_table;
use raftcache_core::redis::row::Row;
use raftcache_core::types::{NodeId, RespValue};

use crate::resp::sentinel::view::sentinel_id;
use crate::resp::sentinel::{choose_master, live_reports};
use crate::resp::shared::{Resp, RespPortKind};

pub(super) fn run(resp: &Resp, command: &Row, args: &[Bytes]) -> RespValue {
    if resp.kind == RespPortKind::SentinelData {
        // StackExchange.Redis takes a server that answers for a Sentinel.
        return command_table::unknown(args);
    }
    let (table, reports) = (resp.front.table(), live_reports(resp));
    let master = choose_master(resp.node, &reports, &table);
    resp.sentinel.on_command(args.get(2), master.map(|node| (node, &reports[&node])));
    let describe = |node: NodeId, name: Bytes, flags: &str| {
        let mut fields = vec![
            ("ip", reports[&node].host.clone()),
            ("port", reports[&node].port.to_string()),
            ("runid", sentinel_id(node)),
            ("flags", flags.to_owned()),
        ];
        if flags == "master" {
            fields.extend([
                ("role-reported", "master".to_owned()),
                ("config-epoch", table.epoch.0.to_string()),
                ("num-slaves", "0".to_owned()),
                ("num-other-sentinels", table.nodes.len().saturating_sub(1).to_string()),
                ("quorum", (table.nodes.len() / 2 + 1).to_string()),
            ]);
        }
        let mut map = vec![(RespValue::text("name"), RespValue::Bulk(name))];
        map.extend(
            fields.into_iter().map(|(key, value)| (RespValue::text(key), RespValue::text(value))),
        );
        RespValue::Map(map)
    };
    match (command.name, master) {
        ("sentinel|get-master-addr-by-name", Some(node)) => RespValue::Array(vec![
            RespValue::text(reports[&node].host.clone()),
            RespValue::text(reports[&node].port.to_string()),
        ]),
        ("sentinel|get-master-addr-by-name", None) => RespValue::NullArray,
        ("sentinel|master", Some(node)) => describe(node, args[2].clone(), "master"),
        ("sentinel|master", None) => RespValue::error("ERR No such master with that name"),
        ("sentinel|masters", Some(node)) => {
            let names = resp.sentinel.listed_names.iter().cloned();
            RespValue::Array(names.map(|name| describe(node, name, "master")).collect())
        }
        ("sentinel|sentinels", _) => {
            let others = reports.keys().copied().filter(|node| *node != resp.node);
            RespValue::Array(
                others.map(|node| describe(node, sentinel_id(node).into(), "sentinel")).collect(),
            )
        }
        // No node is listed as a replica: clients would check that with `ROLE`.
        _ => RespValue::Array(Vec::new()),
    }
}
