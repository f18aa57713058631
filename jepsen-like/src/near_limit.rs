//! What a run of the workload `capacity` does around the usual work: it fills the cluster first, counts how often the
//! hash tags change their shard, and at the end restores a backup into a second, equal cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_client::shared::clock::now;
use raftcache_client::shared::task;

use crate::cluster::{Cluster, Node, Processes, Table};
use crate::workloads::Caller;
use crate::workloads::caller::Book;
use crate::workloads::capacity::{self, Clients, Op};

/// Processes that fill the cluster, and that read the restored one. They do not pause.
pub const PROCESSES: usize = 24;
/// Longest that filling may take, and so may forming, a backup, a restore and the reads after it.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Before a failed operation is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Between two looks at the routing table.
const POLL: Duration = Duration::from_millis(200);

/// What is done to every key.
#[derive(Clone, Copy, Debug)]
pub enum Pass {
    /// It is written. A leader may reject a write while it waits for room.
    Fill,
    /// It is read in the restored cluster.
    ReadRestored,
}

/// Repeats the operation of each key until it is answered.
///
/// # Errors
/// If that takes too long.
pub async fn every_key(pass: Pass, keys: Clients, callers: Vec<Caller>) -> anyhow::Result<()> {
    let (keys, ends) = (Arc::new(keys), now() + TIMEOUT);
    let start = |mut caller: Caller| {
        let keys = Arc::clone(&keys);
        task::spawn("jepsen client", async move {
            while let Some(key) = keys.next_key() {
                while !attempt(pass, &mut caller, key).await {
                    ensure!(now() < ends, "{pass:?}: {key} has no answer after {TIMEOUT:?}");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
            anyhow::Ok(())
        })
    };
    let mut outcome = Ok(());
    // All are awaited: none may write to the history after the run.
    for work in Vec::from_iter(callers.into_iter().map(start)) {
        outcome = outcome.and(work.await?.context("a client panicked").flatten());
    }
    outcome
}

async fn attempt(pass: Pass, caller: &mut Caller, key: &str) -> bool {
    match pass {
        Pass::Fill => capacity::write(caller, key).await,
        Pass::ReadRestored => capacity::read(caller, key, Op::ReadRestored).await.is_some(),
    }
}

/// Does `work`, and counts meanwhile how often a tag goes to another shard than it has in `table`.
pub async fn count_moves<T>(
    nodes: &[Node],
    mut table: Table,
    tags: &[String],
    work: impl Future<Output = T>,
) -> (T, usize) {
    let mut moves = 0;
    let count = async {
        for node in nodes.iter().cycle() {
            tokio::time::sleep(POLL).await;
            // A node may be down, or cut off with an old table: the next one is asked.
            if let Ok(new) = node.table().await
                && new.epoch() > table.epoch()
            {
                moves += tags.iter().filter(|tag| new.shard_of(tag) != table.shard_of(tag)).count();
                table = new;
            }
        }
        std::future::pending().await
    };
    let done = tokio::select! {
        done = work => done,
        never = count => never,
    };
    (done, moves)
}

/// Backs the cluster up and restores the backup into a new, equal one, with the commands of the server's binary.
///
/// # Errors
/// If a command fails. The keys fit, so a restore that is refused is a failure too.
pub async fn restored_copy(cluster: &Cluster, book: &Book) -> anyhow::Result<Cluster> {
    let Cluster::Processes(source) = cluster else { bail!("only processes are backed up") };
    let dir = source.dir().join("backup");
    let dir = dir.to_str().context("the temporary directory has no UTF-8 name")?;
    let backup = |verb: &str, of: &Cluster| {
        let Cluster::Processes(of) = of else { bail!("only processes are backed up") };
        let addrs = Vec::from_iter(of.nodes().into_iter().map(|node| node.grpc)).join(",");
        let (args, from_us) = (["backup", verb, dir, "--addr", &addrs], book.now_us());
        let said = tokio::task::block_in_place(|| of.command(&args, TIMEOUT))?;
        eprintln!("{:>6.1} s  backup {verb}: {said}", from_us as f64 / 1e6);
        book.fault("backup", verb, from_us);
        anyhow::Ok(())
    };
    backup("create", cluster)?;
    let mut copy = Cluster::Processes(Processes::launch(source.shape().clone()).await?);
    copy.ready(TIMEOUT).await?;
    backup("restore", &copy)?;
    Ok(copy)
}
