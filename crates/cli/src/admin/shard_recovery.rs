//! `raftcache shard recover`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use raftcache_admin_model::{ChosenSurvivor, NoSurvivor, ShardRecovery, StatusPage, TableSummary};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::types::ids::names;
use raftcache_core::types::{Generation, GroupId, NodeId, ReplicaId, ShardId};
use serde::Serialize;
use tonic::{Request, Status};

use crate::admin::shard::run_list;
use crate::admin::survivor_comparison::{SurvivorComparison, UnequalKeys};
use crate::connection::target::{Admin, Target, TargetArgs, json, refused};
use crate::diagnostics::status::cluster_status;
use crate::existing_keys::{DifferenceArgs, DifferenceReport, KeyComparer};
use crate::exit::Error;
use crate::poll::poll_until;
use crate::{block_on, exit, render};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of one recovery request. The node returns a partial result before that.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the nodes may take to read their replicas.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
const INCOMPLETE_ADVICE: &str = "The replica stays set aside, and a closed shard stays closed. If keys did not fit, make \
                                 room and repeat the command. --empty opens the shard as it is.";

#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// The shard's number; by default every closed shard
    shard: Option<u16>,
    /// Take the replica of this node, even if it is outdated or another node is down
    #[arg(long, value_name = "ID", conflicts_with = "empty")]
    from: Option<u64>,
    /// Open the shard without its lost keys
    #[arg(long)]
    empty: bool,
    /// Recover even if the cluster must evict keys to make room
    #[arg(long, conflicts_with = "empty")]
    allow_eviction: bool,
    #[command(flatten)]
    differences: DifferenceArgs,
    #[command(flatten)]
    target: TargetArgs,
}

/// The JSON for a named shard. Only that one can be open, and have keys of clients.
#[derive(Serialize)]
struct NamedRecovery<'a> {
    #[serde(flatten)]
    recovery: &'a ShardRecovery,
    #[serde(flatten)]
    unequal: &'a UnequalKeys,
}

pub fn run(args: RecoverArgs) -> anyhow::Result<ExitCode> {
    let RecoverArgs { shard, from, empty, allow_eviction, differences, target } = args;
    let target: Target = target.try_into()?;
    let (shard, from) = (shard.map(ShardId), from.map(NodeId));
    match empty {
        true => block_on(open_empty(&target, shard)),
        false => block_on(recover_all(&target, shard, from, allow_eviction, &differences)),
    }
}

/// Refuses a command that would wait for a closed shard. `done` is as for `refused`.
pub(crate) fn refuse_closed(table: &TableSummary, done: &str) -> Result<(), Error> {
    let closed = table.closed_shards().filter(|it| it.slots > 0);
    let closed = BTreeSet::from_iter(closed.map(|it| GroupId::of_shard(it.shard)));
    if closed.is_empty() {
        return Ok(());
    }
    Err(Error::Unavailable(format!(
        "the majority of {} is lost: run raftcache shard recover first (nothing was {done})",
        names(&closed)
    )))
}

/// The named shard, or else the closed ones.
async fn chosen_shards(target: &Target, named: Option<ShardId>) -> anyhow::Result<Vec<ShardId>> {
    if let Some(shard) = named {
        return Ok(vec![shard]);
    }
    let status = cluster_status(target).await?;
    let closed = Vec::from_iter(status.table.closed_shards().map(|it| it.shard));
    // The loss may not be reported yet, or the shard has opened empty.
    if closed.is_empty() && !status.healthy() {
        let text = "no shard is closed, but the cluster is not healthy: see raftcache status";
        return Err(Error::Unavailable(text.to_owned()).into());
    }
    Ok(closed)
}

async fn open_empty(target: &Target, named: Option<ShardId>) -> anyhow::Result<ExitCode> {
    let mut admin = target.admin().await?;
    for shard in chosen_shards(target, named).await? {
        let shard_id = shard.0.into();
        let request = pb::ShardRecoverRequest { shard_id, empty: true, ..Default::default() };
        let answer = admin.shard_recover(target.request(request)).await;
        answer.map_err(|status| refused(&status, "done"))?;
    }
    run_list(target).await
}

/// Recovers the shards and writes the counts. A shard that fails does not stop the others. Exit code 1 if one lacks keys,
/// or has other values.
async fn recover_all(
    target: &Target,
    named: Option<ShardId>,
    from: Option<NodeId>,
    allow_eviction: bool,
    differences: &DifferenceArgs,
) -> anyhow::Result<ExitCode> {
    let report = DifferenceReport::new(differences, "replica")?;
    let mut comparison = SurvivorComparison::new(KeyComparer::new(target), report);
    let (mut recoveries, mut text, mut failure) = (Vec::new(), String::new(), None);
    for shard in chosen_shards(target, named).await? {
        let recover = async {
            let (node, replica) = choose_source(target, shard, from).await?;
            let recovery =
                recover(target, shard, (node, replica), allow_eviction, &mut comparison).await?;
            anyhow::Ok((node, recovery))
        };
        match Box::pin(recover).await {
            Ok((node, recovery)) => {
                text += &render::recovery(&recovery, node);
                recoveries.push(recovery);
            }
            Err(error) => {
                if let Some(earlier) = failure.replace(error) {
                    eprintln!("error: {earlier:#}");
                }
            }
        }
    }
    if recoveries.is_empty() {
        failure.take().map_or(Ok(()), Err)?;
        text += "no shard is closed\n";
    }
    let unequal = comparison.finish().with_context(|| text.clone())?;
    text += &unequal.text();
    let shown = match (named, &recoveries[..]) {
        (Some(_), [recovery]) => {
            target.show(&NamedRecovery { recovery, unequal: &unequal }, |_| text.clone())
        }
        _ => target.show(&recoveries, |_| text.clone()),
    };
    let is_whole = recoveries.iter().all(|it| it.refused == 0 && it.missing_slots == 0);
    if !is_whole {
        eprintln!("{INCOMPLETE_ADVICE}");
    }
    failure.map_or(Ok(()), Err)?;
    let has_evicted = recoveries.iter().any(|it| it.evicted > 0);
    exit::after_output(shown, is_whole && unequal.is_empty() && (allow_eviction || !has_evicted))
}

/// `ClusterStatus::fullest_survivor`, once the nodes have read their replicas.
pub(crate) async fn find_survivor(
    target: &Target,
    shard: ShardId,
    on: Option<NodeId>,
) -> anyhow::Result<Result<ChosenSurvivor, NoSurvivor>> {
    let began = now();
    poll_until(POLL_INTERVAL, async |_| {
        let status = cluster_status(target).await?;
        let Some(summary) = status.table.closed_shards().find(|it| it.shard == shard) else {
            return Ok(Some(Err(NoSurvivor::NoneLeft)));
        };
        let found = status.fullest_survivor(summary, on);
        let waits = matches!(found, Err(NoSurvivor::Unchecked(_))) && now() - began < CHECK_TIMEOUT;
        Ok((!waits).then_some(found))
    })
    .await
}

/// The node and the replica to recover from. If the operator has named the node, that node has the last word.
async fn choose_source(
    target: &Target,
    shard: ShardId,
    from: Option<NodeId>,
) -> anyhow::Result<(NodeId, Option<ReplicaId>)> {
    let number = shard.0;
    let alternatives = format!(
        "Fill it from a backup with raftcache backup restore DIR --closed-only, or open it without its keys with raftcache \
         shard recover {number} --empty"
    );
    let error = match (find_survivor(target, shard, from).await?, from) {
        (Ok(ChosenSurvivor { node, is_partial: true, .. }), None) => Error::Usage(format!(
            "{shard} stays closed: the fullest replica, on {node}, is outdated, because its log is lost or damaged, or its \
             copy was not finished. {alternatives}. To take that replica, run raftcache shard recover {number} --from {}",
            node.0
        )),
        (Ok(ChosenSurvivor { node, replica, is_partial, entries_behind }), _) => {
            if is_partial {
                eprintln!(
                    "warning: the replica of {shard} on {node} is outdated: later writes are LOST"
                );
            } else if entries_behind > 0 {
                eprintln!(
                    "warning: a damaged replica of {shard} has {entries_behind} more log entries: their writes are LOST"
                );
            }
            return Ok((node, replica));
        }
        (Err(_), Some(node)) => return Ok((node, None)),
        (Err(NoSurvivor::Unchecked(node)), None) => Error::Unavailable(format!(
            "{shard} stays closed: {node} still reads its replica, so repeat the command"
        )),
        (Err(NoSurvivor::Unknown(node)), None) => Error::Unavailable(format!(
            "{shard} stays closed: {node} may have its fullest replica, and is down or runs an older release. Start that \
             node, or name another with raftcache shard recover {number} --from NODE"
        )),
        (Err(NoSurvivor::NoneLeft), None) => {
            let table = cluster_status(target).await?.table;
            Error::Usage(match table.closed_shards().any(|it| it.shard == shard) {
                true => format!(
                    "{shard} stays closed: all its replicas are damaged or gone. {alternatives}"
                ),
                false => format!(
                    "{shard} is not closed. To add the keys of a replica that was set aside, pass --from NODE"
                ),
            })
        }
    };
    Err(error.into())
}

/// Sends requests to the node until it has written the replica's last key.
async fn recover(
    target: &Target,
    shard: ShardId,
    (from, replica): (NodeId, Option<ReplicaId>),
    allow_eviction: bool,
    comparison: &mut SurvivorComparison,
) -> anyhow::Result<ShardRecovery> {
    let mut admin = target.connect_node(from, RECOVER_TIMEOUT).await?;
    let generation = generation_of(target, &mut admin, shard).await;
    let mut all: Option<ShardRecovery> = None;
    loop {
        let next = all.as_ref().and_then(|all| all.next).unwrap_or(0);
        let replica_id = all.as_ref().map(|all| all.replica).or(replica).map_or(0, |it| it.0);
        let shard_id = shard.0.into();
        let order =
            pb::ShardRecoverRequest { shard_id, empty: false, next, replica_id, allow_eviction };
        let mut request = Request::new(order);
        request.set_timeout(RECOVER_TIMEOUT);
        let answer = match admin.shard_recover(request).await {
            Ok(answer) => answer.into_inner(),
            Err(status) => {
                let current = generation_of(target, &mut admin, shard).await;
                let has_restarted = generation.is_some() && current > generation;
                return Err(recovery_error(&status, has_restarted));
            }
        };
        let mut part: ShardRecovery = json(&answer.json)?;
        comparison.add(&mut admin, &mut part).await;
        if let Some(before) = all {
            part.written += before.written;
            part.present += before.present;
            part.refused += before.refused;
            part.evicted += before.evicted;
        }
        if part.next.is_none() {
            return Ok(part);
        }
        all = Some(part);
    }
}

/// `None` if the node does not answer, or knows no such shard.
async fn generation_of(target: &Target, admin: &mut Admin, shard: ShardId) -> Option<Generation> {
    let answer = admin.status(target.request(pb::StatusRequest {})).await.ok()?;
    let page: StatusPage = json(&answer.into_inner().json).ok()?;
    page.table.shards.into_iter().find(|it| it.shard == shard).map(|it| it.generation)
}

/// A recovery restarts a stopped shard before it knows whether the keys fit. Its refusal must not hide that (INV-5).
fn recovery_error(status: &Status, has_restarted: bool) -> anyhow::Error {
    if !has_restarted {
        return refused(status, "done").into();
    }
    anyhow::Error::from(refused(status, "finished"))
        .context("the shard has RESTARTED EMPTY, and lacks keys until you repeat this command")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_recovery_tells_that_it_has_emptied_the_shard() {
        let status = Status::invalid_argument("keys would be evicted");
        let untouched = recovery_error(&status, false);
        let emptied = recovery_error(&status, true);
        assert!(!format!("{untouched:#}").contains("EMPTY"));
        let text = format!("{emptied:#}");
        assert!(text.contains("RESTARTED EMPTY") && text.contains("would be evicted"), "{text}");
        assert_eq!(exit::code(&emptied), exit::code(&untouched));
    }
}
