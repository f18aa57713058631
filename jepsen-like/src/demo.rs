//! To look at: nodes come, are drained, die, get new disks and go while clients write, and no write is lost.

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use raftcache_client::shared::clock::{Instant, now};
use raftcache_client::shared::task;
use raftcache_client::{Client, Found, Options};
use tokio::sync::watch;

use crate::cluster::{Cluster, Node, Processes, Shape};
use crate::nodes::{STEPS, listed, perform};
use crate::wire::page;

/// Nodes that come and go beside the first three.
pub const SPARES: usize = 2;
/// Keys, each with a writer of its own.
const KEYS: usize = 48;
/// Between two pictures.
const DRAW_EVERY: Duration = Duration::from_millis(500);
/// Between two writes of a key.
const PACE: Duration = Duration::from_millis(5);
/// Longest that the cluster may take to form.
const FORMS: Duration = Duration::from_secs(180);

/// What writers and readers have seen.
#[derive(Debug, Default)]
struct Seen {
    writes: AtomicU64,
    reads: AtomicU64,
    /// Reads that showed less than was acknowledged before.
    lost: AtomicU64,
    /// Longest time without an acknowledged write of a key, milliseconds.
    gap_ms: AtomicU64,
    ends: AtomicBool,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Whether a key holds less than what was acknowledged. It may hold more: a write that nobody answered.
fn is_lost(found: Option<Found>, acknowledged: u64) -> bool {
    let number = found
        .and_then(|found| std::str::from_utf8(found.value.as_bytes()).ok()?.parse::<u64>().ok());
    number.is_none_or(|number| number < acknowledged)
}

/// Writes a number that grows, and reads it back now and then.
async fn work(client: Client, seen: Arc<Seen>, key: String) -> u64 {
    let (mut last, mut acknowledged) = (now(), 0_u64);
    for next in 1_u64.. {
        if seen.ends.load(Ordering::Relaxed) {
            break;
        }
        // Under its request id the client tries again by itself, so what fails here took longer than that.
        while client.set(&key, next.to_string()).await.is_err() {
            if seen.ends.load(Ordering::Relaxed) {
                return acknowledged;
            }
        }
        seen.gap_ms.fetch_max(millis(last.elapsed()), Ordering::Relaxed);
        (last, acknowledged) = (now(), next);
        seen.writes.fetch_add(1, Ordering::Relaxed);
        if next % 8 == 0
            && let Ok(found) = client.get(&key).await
        {
            seen.lost.fetch_add(u64::from(is_lost(found, acknowledged)), Ordering::Relaxed);
            seen.reads.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(PACE).await;
    }
    acknowledged
}

/// Replicas and leaderships of each node, as one of them knows them.
async fn table(nodes: &[Node]) -> String {
    let mut text = String::from("  NODE  STATE        REPLICAS  LEADS\n");
    for node in nodes {
        let Ok(all) = listed(node).await else { continue };
        for one in all {
            let http = one["http_addr"].as_str().unwrap_or_default();
            let listed = Node { http: http.to_owned(), ..node.clone() };
            let own = page(&listed, "/status", DRAW_EVERY).await;
            let replicas =
                own.ok().and_then(|(_, own)| own["status"]["replicas"].as_array().cloned());
            let leads = replicas
                .iter()
                .flatten()
                .filter(|replica| replica["role"] == "leader" && !replica["shard"].is_null());
            let bar = |count: usize| "#".repeat(count);
            let held = one["holds"].as_u64().and_then(|held| usize::try_from(held).ok());
            text += &format!(
                "  {:<5} {:<12} {:<9} {}\n",
                one["node"].to_string(),
                one["state"].as_str().unwrap_or_default(),
                bar(held.unwrap_or(0)),
                bar(leads.count()),
            );
        }
        break;
    }
    text
}

/// Draws until told to stop: over the last picture on a terminal, else only lines that say something new.
async fn draw(seen: Arc<Seen>, began: Instant, mut happens: watch::Receiver<(String, Vec<Node>)>) {
    let is_terminal = std::io::stdout().is_terminal();
    let (mut lines, mut before, mut told) = (0, (began, 0), String::new());
    while !seen.ends.load(Ordering::Relaxed) {
        let (what, nodes) = happens.borrow_and_update().clone();
        let writes = seen.writes.load(Ordering::Relaxed);
        let rate = (writes - before.1) as f64 / before.0.elapsed().as_secs_f64().max(0.001);
        before = (now(), writes);
        let numbers = format!(
            "writes {rate:>6.0}/s   longest pause of a key {:.2} s   lost writes {}",
            seen.gap_ms.load(Ordering::Relaxed) as f64 / 1e3,
            seen.lost.load(Ordering::Relaxed)
        );
        let head = format!("{:>6.1} s  {what}", began.elapsed().as_secs_f64());
        if is_terminal {
            let picture = format!("{head}\n  {numbers}\n{}", table(&nodes).await);
            let back = if lines > 0 { format!("\x1b[{lines}A\x1b[J") } else { String::new() };
            lines = picture.lines().count();
            print!("{back}{picture}");
            // Who closed the terminal sees no picture.
            drop(std::io::stdout().flush());
        } else if told != what {
            println!("{head}\n          {numbers}");
            told = what;
        }
        tokio::time::sleep(DRAW_EVERY).await;
    }
}

/// Runs all steps once.
///
/// # Errors
/// If the cluster does not form or settle, or a write was lost.
pub async fn run(binary: PathBuf) -> anyhow::Result<ExitCode> {
    let durability = "wal".to_owned();
    let shape = Shape {
        binary,
        old_binary: None,
        nodes: 3,
        spares: SPARES,
        shards: 6,
        limits: None,
        default_log_size: false,
        durability,
        own_clocks: false,
        tls: false,
        password: false,
        tier: false,
    };
    println!("three nodes start");
    let mut cluster = Cluster::Processes(Processes::launch(shape).await?);
    cluster.ready(FORMS).await?;
    let Cluster::Processes(mut processes) = cluster else { unreachable!("it was made so") };
    let client =
        Client::connect(Options::new(processes.nodes().into_iter().map(|n| n.grpc))).await?;
    let (seen, began) = (Arc::new(Seen::default()), now());
    let happens = watch::Sender::new(("clients write".to_owned(), processes.nodes()));
    let writers: Vec<_> = (0..KEYS)
        .map(|at| {
            let work = work(client.clone(), Arc::clone(&seen), format!("demo:{at}"));
            task::spawn("demo writer", work)
        })
        .collect();
    let picture = task::spawn("demo picture", draw(Arc::clone(&seen), began, happens.subscribe()));
    let mut done = Ok(());
    for step in STEPS {
        tokio::time::sleep(Duration::from_secs(2)).await;
        happens.send_replace((step.describe(processes.nodes().len()), processes.nodes()));
        done = perform(&mut processes, step).await;
        if done.is_err() {
            break;
        }
    }
    seen.ends.store(true, Ordering::Relaxed);
    picture.await?;
    done?;
    let mut lost = seen.lost.load(Ordering::Relaxed);
    for (at, writer) in writers.into_iter().enumerate() {
        let acknowledged = writer.await?.unwrap_or(u64::MAX);
        let found = client.get(format!("demo:{at}")).await?;
        lost += u64::from(is_lost(found, acknowledged));
    }
    println!(
        "{} writes and {} reads in {:.0} s while nodes came and went: {lost} writes lost, longest pause of a key {:.2} s",
        seen.writes.load(Ordering::Relaxed),
        seen.reads.load(Ordering::Relaxed),
        began.elapsed().as_secs_f64(),
        seen.gap_ms.load(Ordering::Relaxed) as f64 / 1e3,
    );
    ensure!(lost == 0, "writes were lost");
    Ok(ExitCode::SUCCESS)
}
