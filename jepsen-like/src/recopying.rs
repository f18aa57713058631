//! What a run of the workload `follower` does beside the usual work: it starts a follower cluster, reads there, and stops
//! it again and again until the source's ring has moved on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_client::shared::clock::now;
use raftcache_client::shared::task;

use crate::cluster::{Cluster, Node, Processes};
use crate::wire::page;
use crate::workloads::Caller;
use crate::workloads::caller::Book;
use crate::workloads::follower_bank::{padding_key, read};

/// Longest that forming, an order or a copy may take.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Between two attempts, and between two reads of a process.
pub const PAUSE: Duration = Duration::from_millis(20);
/// Values between the accounts, so that the listing of their slot takes several pages.
const PADDING_KEYS: usize = 16;
const PADDING_BYTES: usize = 200_000;
/// More than the default `raft.feed_ring_size`.
const MISSED_BYTES: usize = 17 << 20;
/// For each shard of the follower. A copy then takes about a second.
const RATE_MIB: u16 = 2;

/// Starts a cluster of the source's shape.
///
/// # Errors
/// If it does not form, or the source is not a plaintext cluster that was started here.
pub async fn launch(source: &Cluster) -> anyhow::Result<Cluster> {
    let shape = processes(source)?.shape().clone();
    ensure!(
        !shape.tls && !shape.password && !shape.tier && shape.old_binary.is_none(),
        "--workload: follower goes with none of --tls, --with-password, --tier and --old-binary"
    );
    let mut follower = Cluster::Processes(Processes::launch(shape).await?);
    follower.ready(TIMEOUT).await?;
    Ok(follower)
}

fn processes(cluster: &Cluster) -> anyhow::Result<&Processes> {
    match cluster {
        Cluster::Processes(processes) => Ok(processes),
        _ => bail!("--workload: follower goes only without --addr and --compose-project"),
    }
}

/// Forces copies until the time is over, at least two. `writer` is a client of the source, `readers` of the follower.
///
/// # Errors
/// If an order fails for long, or a copy does not end.
pub async fn exercise(
    (source, follower): (&[Node], &Cluster),
    writer: &mut Caller,
    readers: Vec<Caller>,
    book: &Book,
) -> anyhow::Result<()> {
    let follower = processes(follower)?;
    // The last copy may outlast the time of the run.
    let is_copying = Arc::new(AtomicBool::new(true));
    let start = |mut caller: Caller| {
        let is_copying = Arc::clone(&is_copying);
        task::spawn("jepsen client", async move {
            while caller.goes_on().await || is_copying.load(Ordering::Relaxed) {
                read(&mut caller).await;
            }
        })
    };
    let reading = Vec::from_iter(readers.into_iter().map(start));
    let (mut outcome, mut copies) = (Ok(()), 0);
    while outcome.is_ok() && (copies < 2 || !writer.is_over()) {
        let from_us = book.now_us();
        outcome = copy(source, follower, writer, copies == 0).await;
        book.fault("copy", "follower", from_us);
        copies += 1;
    }
    is_copying.store(false, Ordering::Relaxed);
    eprintln!("the follower copied the bank {copies} times");
    // All are awaited: none may write to the history after the run.
    for reader in reading {
        outcome = outcome.and(reader.await?.context("a client panicked"));
    }
    outcome
}

async fn copy(
    source: &[Node],
    follower: &Processes,
    writer: &mut Caller,
    is_first: bool,
) -> anyhow::Result<()> {
    let node = follower.node(0);
    let order = |args: &[&str]| {
        let args = [&["follow"][..], args, &["--addr", node.grpc.as_str()][..]].concat();
        tokio::task::block_in_place(|| follower.command(&args, TIMEOUT)).map(drop)
    };
    if !is_first {
        repeat(async || order(&["stop"])).await?;
    }
    let noise = String::from_iter(
        (0..PADDING_BYTES / 16).map(|_| format!("{:016x}", rand::random::<u64>())),
    );
    let writes = if is_first { PADDING_KEYS } else { MISSED_BYTES / PADDING_BYTES };
    for key in (0..PADDING_KEYS).cycle().take(writes).map(padding_key) {
        repeat(async || {
            writer
                .wire
                .set(&key, &noise, None)
                .await
                .map_err(|failure| anyhow::anyhow!("{key}: {}", failure.reason))
        })
        .await?;
    }
    let from = Vec::from_iter(source.iter().map(|node| node.grpc.as_str())).join(",");
    let (rate, began) = (format!("{}MiB", RATE_MIB * follower.shape().shards), now());
    repeat(async || order(&["start", "--from", &from, "--rate", &rate])).await?;
    repeat(async || {
        let Ok((_, status)) = page(node, "/admin/follow", TIMEOUT).await else {
            bail!("the follower tells no status")
        };
        let lag = status["lag_ms"].as_u64().map(Duration::from_millis);
        ensure!(
            lag.is_some_and(|lag| lag < began.elapsed()),
            "the follower does not catch up: {status}"
        );
        Ok(())
    })
    .await
}

/// Waits until the follower has the source's last balances.
///
/// # Errors
/// If it never has.
pub async fn converge(at_source: &mut Caller, at_follower: &mut Caller) -> anyhow::Result<()> {
    repeat(async || {
        let (written, copied) = (read(at_source).await, read(at_follower).await);
        ensure!(
            written.is_some() && written == copied,
            "the follower has {copied:?}, and its source {written:?}"
        );
        Ok(())
    })
    .await
}

async fn repeat(mut attempt: impl AsyncFnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let ends = now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if now() < ends => tokio::time::sleep(PAUSE).await,
            outcome => return outcome,
        }
    }
}
