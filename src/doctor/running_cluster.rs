//! The checks of a running cluster. Each node checks its own machine. This command tries the advertised addresses as
//! a client would, and compares the nodes.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use raftcache_admin_model::{
    Cause, ClusterStatus, DoctorPage, FaultKind, FaultTolerance, GatherAdvice, NodeReport,
    NodeStatus, ReadSettings, TableSummary,
};
use raftcache_base::diagnostics::finding::{Finding, Severity};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_cli::connection::every_node;
use raftcache_cli::connection::target::{Target, json, refused};
use raftcache_cli::exit::Error;
use raftcache_client::pb;
use raftcache_core::time::log_time::AGREE_US;
use raftcache_core::types::NodeId;
use raftcache_node::doctor;

use super::{Examined, reach};

/// The results of one node.
#[derive(Default)]
struct Visit {
    node: NodeId,
    findings: Vec<Finding>,
    status: Option<NodeStatus>,
    /// Advertised addresses for HTTP and Redis clients, with their keys.
    addrs: Vec<(String, String)>,
    /// The least and the most by which its clock is ahead of ours, microseconds. They differ by the round trip.
    ahead_us: Option<(i64, i64)>,
}

pub(super) async fn examine(target: &Target) -> anyhow::Result<Vec<Examined>> {
    let (table, nodes) = every_node::find(target).await?;
    let visits = join_all(nodes.iter().map(|(node, addr)| visit(target, &table, *node, addr)));
    let mut visits = visits.await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let causes = ClusterStatus::new(table.clone(), visits.iter().map(report).collect()).causes();
    for Visit { status, findings, .. } in &mut visits {
        findings.splice(..0, status.iter().flat_map(|status| health(status, &causes)));
    }
    let findings = Vec::from_iter(causes.iter().map(|cause| of_cause(cause, &visits)));
    let first = (!findings.is_empty()).then(|| Examined { subject: "causes".to_owned(), findings });
    let cluster = Examined { subject: "cluster".to_owned(), findings: compare(&table, &visits) };
    let of_node =
        |it: Visit| Examined { subject: format!("node {}", it.node.0), findings: it.findings };
    Ok(first.into_iter().chain(visits.into_iter().map(of_node)).chain([cluster]).collect())
}

fn report(visit: &Visit) -> NodeReport {
    let failure = visit.findings.first().filter(|_| visit.status.is_none());
    let error = failure.map(|finding| finding.message.clone());
    NodeReport { node: visit.node, status: visit.status.clone(), error }
}

/// A cause is an error only beside an error of one of its nodes.
fn of_cause(cause: &Cause, visits: &[Visit]) -> Finding {
    let affected = visits.iter().filter(|visit| cause.nodes.contains(&visit.node));
    // The nodes of a closed shard are ready, but its keys are not served.
    let fails = cause.kind == FaultKind::MajorityLost
        || affected.flat_map(|it| &it.findings).any(|it| it.severity == Severity::Error);
    let message = format!("{} ({})", cause.title, cause.details.join("; "));
    Finding::warning("cause", message, &cause.advice)
        .fail_if(fails && !cause.advisory, &cause.advice)
}

/// Fails if the user lacks the right, which is no fault of the node.
async fn visit(
    target: &Target,
    table: &TableSummary,
    node: NodeId,
    addr: &str,
) -> anyhow::Result<Visit> {
    let mut visit = Visit { node, ..Visit::default() };
    let reply_timeout = doctor::TIMEOUT + target.timeout;
    let (mut admin, page) = match every_node::connect(target, (node, addr), reply_timeout).await {
        Ok(connected) => connected,
        Err(error) => {
            let action = "Start the node. If it runs, check its advertise.grpc, its certificate and the firewall.";
            visit.findings.push(Finding::error("node", format!("{error:#}"), action));
            return Ok(visit);
        }
    };
    visit.status = Some(page.status);
    let listed = table.nodes.iter().find(|listed| listed.node == node);
    visit.addrs.extend(listed.map(|listed| ("http".to_owned(), listed.http_addr.clone())));
    let sent_us = SystemClock.wall_us();
    let answer = admin.doctor(pb::DoctorRequest {}).await;
    match answer.map_err(|status| refused(&status, "checked")) {
        Ok(answer) => {
            let page: DoctorPage = json(&answer.into_inner().json)?;
            let least = page.finished_us.saturating_sub(SystemClock.wall_us());
            visit.ahead_us = Some((least, page.started_us.saturating_sub(sent_us)));
            visit.findings.extend(page.findings);
            visit.addrs.extend(page.redis_addrs);
        }
        Err(error @ Error::Usage(_)) => return Err(error.into()),
        Err(error) => {
            let action = "Try again, or run raftcache doctor --config FILE on the node's machine.";
            visit.findings.push(Finding::warning("node", error.to_string(), action));
        }
    }
    if let Some(addr) = listed.map(|listed| &listed.grpc_addr) {
        let reached = every_node::connect(target, (node, addr), target.timeout).await;
        visit.findings.push(address("grpc", addr, reached.map(drop)));
    }
    for (key, addr) in &visit.addrs {
        let reached = reach::connect(addr, target.timeout).await;
        visit.findings.push(address(key, addr, reached.map_err(Into::into)));
    }
    Ok(visit)
}

fn address(key: &str, addr: &str, reached: anyhow::Result<()>) -> Finding {
    match reached {
        Ok(()) => Finding::ok("addresses", format!("{key} {addr} is reachable from here")),
        Err(error) => Finding::warning(
            "addresses",
            format!("{key} {addr}: {error:#}"),
            &format!("If clients run here, correct advertise.{key} or the firewall."),
        ),
    }
}

fn health(status: &NodeStatus, causes: &[Cause]) -> Vec<Finding> {
    let lacks_replicas = causes.iter().any(|cause| cause.kind.stops_replicas());
    let ready = match status.ready {
        true => Finding::ok("node", "ready"),
        false => Finding::error(
            "node",
            format!("not ready: {}", status.not_ready_because.join("; ")),
            match status.peers > 0 && status.peers_connected == status.peers {
                _ if lacks_replicas => Cause::SEE_ABOVE,
                true => {
                    "Wait if raftcache status shows a start or a copy. Else look up this node's log messages in the runbook."
                }
                false => {
                    "Start the missing nodes. If all run, look up this node's log messages in the runbook."
                }
            },
        ),
    };
    let (connected, all) = (status.peers_connected, status.peers);
    let peers = Finding::ok("peers", format!("{connected} of {all} are connected")).warn_if(
        connected < all,
        "Start the other nodes. If they run, check their advertise.peer and the firewall.",
    );
    let warnings = status.warnings.iter().chain(&status.move_stalled);
    let finding = |text: &String| {
        let refuses = status.refuses_writes.contains(text);
        let action = match refuses {
            _ if causes.iter().any(|cause| cause.explains.contains(text)) => Cause::SEE_ABOVE,
            true => "Free the memory or disk space that it names, delete keys, or raise the limit.",
            false => "Look up this node's log messages in the runbook.",
        };
        Finding::warning("node", text, action).fail_if(refuses, action)
    };
    [ready, peers].into_iter().chain(warnings.map(finding)).collect()
}

fn compare(table: &TableSummary, visits: &[Visit]) -> Vec<Finding> {
    let alarms = Finding::ok("alarms", format!("{} active", table.alarms.len())).fail_if(
        !table.alarms.is_empty(),
        "Run raftcache alarm list, and see \"Handle an alarm\" in the runbook.",
    );
    let statuses = visits.iter().filter_map(|visit| visit.status.as_ref());
    let tolerance = FaultTolerance::new(table, statuses.clone());
    let replicas = match tolerance.remedy() {
        Some(remedy) => Finding::warning("replicas", tolerance.to_string(), &remedy),
        None => Finding::ok("replicas", tolerance.to_string()),
    };
    let kinds =
        statuses.map(|it| format!("version {} with durability {}", it.version, it.durability));
    let kinds = Vec::from_iter(BTreeSet::from_iter(kinds));
    let kinds = Finding::ok("settings", kinds.join(", "))
        .warn_if(kinds.len() > 1, "Give all nodes the same version and durability.");
    let mut findings = Vec::from_iter([alarms, replicas, kinds].into_iter().chain(clocks(visits)));
    findings.extend(reads(visits));
    findings.extend(slots(table, visits));
    let mut owners = BTreeMap::new();
    for Visit { node, addrs, .. } in visits {
        for (key, addr) in addrs {
            let Some(other) = owners.insert(addr, node.0) else { continue };
            let message = format!("nodes {other} and {} both advertise {addr}", node.0);
            let action = format!("Give each node its own advertise.{key}, unless this is a proxy.");
            findings.push(Finding::warning("addresses", message, &action));
        }
    }
    findings
}

/// `None` if no node has answered.
fn reads(visits: &[Visit]) -> Option<Finding> {
    let statuses = Vec::from_iter(visits.iter().filter_map(|visit| visit.status.as_ref()));
    if statuses.is_empty() {
        return None;
    }
    let settings = ReadSettings::new(statuses);
    let action = "Give all nodes the same cluster.linearizable_reads.";
    Some(Finding::ok("settings", settings.to_string()).warn_if(settings.differ(), action))
}

/// Why the slots are gathered, or what keeps them from it under a load that spans shards.
fn slots(table: &TableSummary, visits: &[Visit]) -> Option<Finding> {
    let advice = visits.iter().find_map(|visit| visit.status.as_ref()?.gather_advice.as_ref());
    let Some(GatherAdvice { spanning_percent, obstacle, remedy }) = advice else {
        return Some(Finding::ok("slots", &table.slot_layout.as_ref()?.text));
    };
    let message = format!(
        "{spanning_percent} % of the load is from requests that span shards; in one shard, each would take one log entry \
         instead of two in each shard, but {obstacle}"
    );
    Some(Finding::warning("slots", message, remedy))
}

/// Reports only the skew that slow replies cannot explain. `None` with fewer than two clocks.
fn clocks(visits: &[Visit]) -> Option<Finding> {
    let all = visits.iter().filter_map(|visit| Some((visit.node.0, visit.ahead_us?)));
    all.clone().nth(1)?;
    let (ahead, (least, _)) = all.clone().max_by_key(|(_, (least, _))| *least)?;
    let (behind, (_, most)) = all.clone().min_by_key(|(_, (_, most))| *most)?;
    let skew_us = u64::try_from(least.saturating_sub(most)).unwrap_or(0);
    if skew_us < AGREE_US / 2 {
        let bounds = all.flat_map(|(_, (least, most))| [least, most]);
        let within_ms = bounds.clone().max()?.abs_diff(bounds.min()?).div_ceil(1_000);
        return Some(Finding::ok("clock", format!("the clocks differ by at most {within_ms} ms")));
    }
    let message = format!("node {ahead} is {} ms ahead of node {behind}", skew_us / 1_000);
    let action = "Run NTP or chrony on every node.";
    Some(Finding::warning("clock", message, action).fail_if(skew_us > AGREE_US, action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_whose_reads_differ_get_a_warning() {
        use raftcache_core::cluster::table::LinearizableReads::{Lease, Quorum};
        let judge = |settings: [_; 2]| {
            let visits = settings.map(|own| {
                let status = NodeStatus { linearizable_reads: own, ..NodeStatus::default() };
                Visit { status: Some(status), ..Visit::default() }
            });
            reads(&visits).unwrap().severity
        };
        assert_eq!(judge([Lease, Lease]), Severity::Ok);
        assert_eq!(judge([Lease, Quorum]), Severity::Warning);
    }

    #[test]
    fn a_slow_reply_is_no_clock_skew() {
        let judge = |ahead_us| {
            let visit = |id, it| Visit { node: NodeId(id), ahead_us: Some(it), ..Visit::default() };
            let found = clocks(&[visit(1, (-1_000, 0)), visit(2, ahead_us)]).unwrap();
            format!("{:?}: {}", found.severity, found.message)
        };
        assert_eq!(judge((0, 900_000)), "Ok: the clocks differ by at most 901 ms");
        assert_eq!(judge((300_000, 301_000)), "Warning: node 2 is 300 ms ahead of node 1");
        assert_eq!(judge((-702_000, -701_000)), "Error: node 1 is 700 ms ahead of node 2");
    }
}
