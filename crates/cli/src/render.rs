//! The status of a cluster as aligned text. Pure.

use chrono::{DateTime, SecondsFormat};
use raftcache_admin_model::{
    Cause, CheckPage, ClusterStatus, EvictionPage, FaultTolerance, MoveSummary, MovesPage,
    NodeReport, NodeState, NodeSummary, ReadSettings, ReplicaStatus, ShardRecovery, ShardSummary,
    SlotsPage,
};
use raftcache_core::cluster::machine::alarms::Alarm;
use raftcache_core::cluster::machine::preview::NewLeader;
use raftcache_core::cluster::table::Phase;
use raftcache_core::text::units::size;
use raftcache_core::types::EvictionPolicy;
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, NodeId};

/// Alarms that a status shows.
const STATUS_ALARMS_MAX: usize = 16;

/// Renders the causes of trouble, then nodes, shards and alarms, each as a table.
pub fn cluster(status: &ClusterStatus) -> String {
    let table = &status.table;
    let formed = if table.epoch.0 == 0 { " (not formed)" } else { "" };
    let mut text = format!("cluster {} epoch {}{formed}\n", table.cluster_id, table.epoch.0);
    text.extend(status.causes().iter().map(cause));
    if !table.shards.is_empty() {
        text += &fault_tolerance(status);
    }
    text.extend(status.loading().flat_map(|load| [load.text.as_str(), "\n"]));
    text.push('\n');
    let nodes = table.nodes.iter().map(|node| node_row(node, report(status, node.node)));
    let head = ["NODE", "READY", "ZONE", "GRPC", "HTTP", "PEER", "VERSION", "NOTE"];
    text.push_str(&aligned(&head, nodes.collect()));
    text.push('\n');
    text.push_str(&shards(status));
    text.extend(kept_keys(status));
    if status.statuses().any(|of| of.auto_shards) {
        text.push_str("\nshards split automatically\n");
    }
    if let Some(layout) = &table.slot_layout {
        text += &format!("\n{}\n", layout.text);
    }
    let reads = ReadSettings::new(status.statuses());
    if reads.has_leases() {
        text += &format!("\n{reads}\n");
    }
    let is_notable = |page: &EvictionPage| {
        ![EvictionPolicy::Lru, EvictionPolicy::VolatileCacheLru]
            .iter()
            .any(|of| of.name() == page.policy)
            || page.entries_max > 0
            || page.shard_memory_max > 0
            || !page.pending_shards.is_empty()
    };
    if is_notable(&table.eviction) {
        text.push('\n');
        text.push_str(&eviction(&table.eviction));
    }
    for node in table.nodes.iter().filter(|node| node.state == NodeState::Maintenance) {
        let id = node.node.0;
        text += &format!("\nnode {id} is in maintenance; raftcache node join {id} ends it\n");
    }
    if !table.follows.is_empty() {
        let source = table.follows.join(",");
        text += &format!("\nread-only follower of {source}; see raftcache follow status\n");
    }
    if !table.alarms.is_empty() {
        text.push('\n');
        text.push_str(&alarms(&table.alarms, STATUS_ALARMS_MAX));
    }
    text
}

/// How much of the cache the default policy cannot evict.
fn kept_keys(status: &ClusterStatus) -> Option<String> {
    let page = &status.table.eviction;
    if page.policy != EvictionPolicy::VolatileCacheLru.name() {
        return None;
    }
    let bytes: u64 = status.usage().kept_bytes().values().sum();
    let percent = 100 * u128::from(bytes) / u128::from(page.bytes_max.max(1));
    let [kept, all] = [bytes, page.bytes_max].map(size::print_rounded);
    (bytes > 0)
        .then(|| format!("\nkept keys take {kept} of {all} ({percent} %), and are never evicted\n"))
}

/// Renders the eviction policy and the limits.
pub fn eviction(page: &EvictionPage) -> String {
    let entries = if page.entries_max == 0 { "-".to_owned() } else { page.entries_max.to_string() };
    let [all, each] = [page.bytes_max, page.shard_bytes_max].map(size::print_rounded);
    let mut head = vec!["POLICY", "ENTRIES", "SIZE", "SHARD SIZE"];
    let mut row = vec![page.policy.clone(), entries, all, each];
    if page.shard_memory_max > 0 {
        head.push("SHARD MEMORY");
        row.push(size::print_rounded(page.shard_memory_max));
    }
    let mut text = aligned(&head, vec![row]);
    if !page.pending_shards.is_empty() {
        let shards = page.pending_shards.iter().map(|shard| GroupId::of_shard(*shard)).collect();
        text += &format!("not yet applied by {}\n", names(&shards));
    }
    text
}

fn cause(Cause { title, details, advice, .. }: &Cause) -> String {
    format!("{title}\n   {}\n-> {advice}\n", details.join("\n   "))
}

fn fault_tolerance(status: &ClusterStatus) -> String {
    let tolerance = FaultTolerance::new(&status.table, status.statuses());
    match tolerance.remedy() {
        Some(remedy) => format!("{tolerance}. {remedy}\n"),
        None => format!("{tolerance}\n"),
    }
}

/// Renders shards as a table.
pub fn shards(status: &ClusterStatus) -> String {
    let rows = status.table.shards.iter().map(|shard| shard_row(shard, status));
    let head = [
        "SHARD", "GEN", "SLOTS", "LEADER", "TERM", "APPLIED", "KEYS", "BYTES", "LIMIT", "LAG",
        "REPLICAS",
    ];
    aligned(&head, rows.collect())
}

/// Renders replica moves and their duration, then leader changes and the shards that lose their data.
pub fn moves(page: &MovesPage) -> String {
    let row = |next: &MoveSummary| {
        let shard = next.shard.map_or("controller".to_owned(), |shard| shard.0.to_string());
        let size = next.bytes.map_or("?".to_owned(), size::print_rounded);
        vec![shard, next.from.0.to_string(), next.to.0.to_string(), size]
    };
    let mut text = String::new();
    if !page.moves.is_empty() {
        text = aligned(&["SHARD", "FROM", "TO", "SIZE"], page.moves.iter().map(row).collect());
        let (count, all) = (page.moves.len(), size::print_rounded(page.bytes));
        text += &format!("{count} replicas, about {all}, at least {} s\n", page.seconds);
    }
    for NewLeader { shard, from, to } in &page.leaders {
        text += &format!("shard {} is led by node {} instead of node {}\n", shard.0, to.0, from.0);
    }
    if !page.emptied.is_empty() {
        let shards = page.emptied.iter().map(|shard| GroupId::of_shard(*shard)).collect();
        text += &format!("LOST: all keys of {}\n", names(&shards));
    }
    if text.is_empty() { "nothing moves\n".to_owned() } else { text }
}

/// Renders the results of a memory check.
pub fn checks(pages: &[CheckPage]) -> String {
    let rows = pages.iter().flat_map(|page| {
        page.replicas.iter().map(|replica| {
            let shard = replica.group.shard().map_or("-".to_owned(), |shard| shard.0.to_string());
            let found = if replica.intact { "intact" } else { "DAMAGED" }.to_owned();
            let (keys, size) = (replica.keys.to_string(), size::print_rounded(replica.bytes));
            vec![page.node.0.to_string(), shard, replica.replica.0.to_string(), keys, size, found]
        })
    });
    aligned(&["NODE", "SHARD", "REPLICA", "KEYS", "SIZE", "MEMORY"], rows.collect())
}

/// Renders slot migrations.
pub fn slots(page: &SlotsPage) -> String {
    let SlotsPage { shards, left, migrations } = page;
    let mut text = format!("{shards} shards, {left} slots to move\n");
    if migrations.is_empty() {
        return text;
    }
    let rows = migrations.iter().map(|migration| {
        let phase = match migration.phase {
            Phase::Running => "running",
            Phase::Committed => "committed",
            Phase::Aborted => "aborted",
        };
        let (from, to) = (migration.from.0.to_string(), migration.to.0.to_string());
        vec![migration.migration.0.to_string(), from, to, phase.to_owned(), migration.slots.clone()]
    });
    text += &aligned(&["MIGRATION", "FROM", "TO", "STATE", "SLOTS"], rows.collect());
    text
}

/// Renders the result of a shard's recovery from its replica on `from`.
pub fn recovery(recovery: &ShardRecovery, from: NodeId) -> String {
    let ShardRecovery {
        shard,
        replica,
        set_aside_unix_ms,
        written,
        present,
        refused,
        evicted,
        undecided,
        missing_slots,
        skipped_entries,
        ..
    } = recovery;
    let mut text = format!(
        "shard {} has recovered {written} keys from replica {}, set aside on node {} at {}\n",
        shard.0,
        replica.0,
        from.0,
        utc(*set_aside_unix_ms)
    );
    text += &count_lines(&[
        (*present, "were there already and stay as they are"),
        (*refused, "are LOST: they are too large for the shard"),
        (*missing_slots, "slots are MISSING: the replica did not hold them"),
    ]);
    for index in skipped_entries {
        text += &format!(
            "log entry {index} is SKIPPED: the node cannot apply it, and its writes are lost\n"
        );
    }
    text + &count_lines(&[
        (
            *undecided,
            "undecided writes are DROPPED: other shards may keep their half of a transaction",
        ),
        (*evicted, "keys were EVICTED meanwhile"),
    ])
}

/// A line for each count that is not zero.
pub(crate) fn count_lines(counts: &[(u64, &str)]) -> String {
    let shown = counts.iter().filter(|(count, _)| *count > 0);
    shown.map(|(count, what)| format!("{count} {what}\n")).collect()
}

/// Renders up to `rows_max` alarms as a table.
pub fn alarms(active: &[Alarm], rows_max: usize) -> String {
    if active.is_empty() {
        return "no alarm is active\n".to_owned();
    }
    let rows = active.iter().take(rows_max).map(|alarm| {
        let (kind, last) = (alarm.kind.name().to_owned(), utc(alarm.last_unix_ms));
        vec![alarm.id.to_string(), kind, last, alarm.count.to_string(), alarm.to_string()]
    });
    let mut text = aligned(&["ALARM", "KIND", "LAST", "TIMES", "WHAT"], rows.collect());
    if active.len() > rows_max {
        let more = active.len() - rows_max;
        text += &format!("and {more} more: raftcache alarm list\n");
    }
    text
}

/// Renders nodes as a table, with their states and replica counts.
pub fn nodes(nodes: &[NodeSummary]) -> String {
    let row = |node: &NodeSummary| {
        let state = match node.state {
            NodeState::Member => "member",
            NodeState::Draining => "draining",
            NodeState::Maintenance => "maintenance",
            NodeState::Silent => "silent",
        };
        let (id, replicas) = (node.node.0.to_string(), node.holds.to_string());
        let controller = if node.controller { "yes" } else { "-" }.to_owned();
        let (zone, grpc) = (or_dash(&node.zone), or_dash(&node.grpc_addr));
        vec![id, state.to_owned(), replicas, controller, zone, grpc]
    };
    let head = ["NODE", "STATE", "REPLICAS", "CONTROLLER", "ZONE", "GRPC"];
    aligned(&head, nodes.iter().map(row).collect())
}

/// Milliseconds since 1970 as a time of day in UTC (RFC 3339), to the second.
pub fn utc(unix_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms.cast_signed());
    time.map_or_else(|| unix_ms.to_string(), |time| time.to_rfc3339_opts(SecondsFormat::Secs, true))
}

fn report(status: &ClusterStatus, node: NodeId) -> Option<&NodeReport> {
    status.nodes.iter().find(|report| report.node == node)
}

fn node_row(node: &NodeSummary, report: Option<&NodeReport>) -> Vec<String> {
    let (ready, version, note) = match report {
        Some(NodeReport { status: Some(status), .. }) => {
            let ready = if status.ready { "yes" } else { "no" };
            let notes = status.not_ready_because.iter().chain(&status.warnings).cloned();
            (ready, status.version.clone(), notes.collect::<Vec<_>>().join("; "))
        }
        Some(NodeReport { error: Some(error), .. }) => ("?", "-".to_owned(), error.clone()),
        Some(_) | None => ("?", "-".to_owned(), "not asked".to_owned()),
    };
    vec![
        node.node.0.to_string(),
        ready.to_owned(),
        or_dash(&node.zone),
        or_dash(&node.grpc_addr),
        or_dash(&node.http_addr),
        or_dash(&node.peer_addr),
        version,
        note,
    ]
}

fn shard_row(shard: &ShardSummary, status: &ClusterStatus) -> Vec<String> {
    let group = GroupId::of_shard(shard.shard);
    let replicas: Vec<(NodeId, &ReplicaStatus)> = status
        .nodes
        .iter()
        .filter_map(|report| Some((report.node, report.status.as_ref()?)))
        .flat_map(|(node, status)| status.replicas.iter().map(move |replica| (node, replica)))
        .filter(|(_, replica)| replica.group == group)
        .collect();
    // An old leader may not know yet that it was replaced: the highest term is right.
    let leader = replicas.iter().filter(|(_, r)| r.role == "leader").max_by_key(|(_, r)| r.term);
    let mut row =
        vec![shard.shard.0.to_string(), shard.generation.0.to_string(), shard.slots.to_string()];
    let mark = if shard.closed { "  CLOSED: run raftcache shard recover" } else { "" };
    match leader {
        Some((node, r)) => {
            row.push(node.0.to_string());
            let numbers = [r.term, r.applied_index, r.keys, r.bytes, r.bytes_max];
            row.extend(numbers.map(|n| n.to_string()));
        }
        None => row.extend(["none", "-", "-", "-", "-", "-"].map(str::to_owned)),
    }
    row.push(lag(shard, &replicas, leader.map(|(_, r)| *r)));
    row.push(placed(shard, &replicas, leader.map(|(_, r)| *r)) + mark);
    row
}

/// Log entries of the leader that the slowest replica has not applied.
fn lag(
    shard: &ShardSummary,
    replicas: &[(NodeId, &ReplicaStatus)],
    leader: Option<&ReplicaStatus>,
) -> String {
    let Some(leader) = leader else { return "-".to_owned() };
    let lags = shard.replicas.iter().map(|placed| {
        let running = replicas.iter().find(|(_, r)| r.replica == placed.replica);
        running.map(|(_, r)| leader.last_index.saturating_sub(r.applied_index))
    });
    match lags.collect::<Option<Vec<u64>>>() {
        Some(lags) => lags.into_iter().max().unwrap_or(0).to_string(),
        None => "?".to_owned(),
    }
}

/// Every replica as `node:replica`, with `*` at the leader, `+` at a learner and `!` where none
/// runs or answers.
fn placed(
    shard: &ShardSummary,
    replicas: &[(NodeId, &ReplicaStatus)],
    leader: Option<&ReplicaStatus>,
) -> String {
    let names = shard.replicas.iter().map(|placed| {
        let running = replicas.iter().find(|(_, r)| r.replica == placed.replica);
        let mark = match running.map(|(_, r)| r.role.as_str()) {
            _ if leader.is_some_and(|leader| leader.replica == placed.replica) => "*",
            Some("learner") => "+",
            Some("stopped") | None => "!",
            Some(_) => "",
        };
        format!("{}:{}{mark}", placed.node.0, placed.replica.0)
    });
    names.collect::<Vec<_>>().join(" ")
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// Columns as wide as their widest cell, two spaces apart, no space at the end of a line.
pub(crate) fn aligned(head: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut lines = vec![head.iter().map(|cell| (*cell).to_owned()).collect::<Vec<_>>()];
    lines.extend(rows);
    let width = |column: usize| {
        lines.iter().filter_map(|l| l.get(column)).map(|c| c.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let mut text = String::new();
    for line in &lines {
        let mut row = String::new();
        for (cell, width) in line.iter().zip(&widths) {
            row += &format!("{cell:width$}  ");
        }
        text.push_str(row.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests;
