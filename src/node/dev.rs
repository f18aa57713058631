//! `raftcache dev`: several nodes in one process, each on threads of its own.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::Context;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::serve::{self, RunningNode};
use crate::config::Config;
use crate::runtime::clock::now;
use crate::runtime::{task, watchdog};

/// How often readiness is polled while the cluster forms.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes' runtimes. All live until the last node has stopped, because a watchdog monitors each.
struct Runtimes(Vec<Runtime>);

impl Drop for Runtimes {
    fn drop(&mut self) {
        // Waiting for a runtime's threads would block the dropping thread.
        self.0.drain(..).for_each(Runtime::shutdown_background);
    }
}

/// Runs `work` on a node's runtime.
async fn on<T: Send + 'static>(
    runtime: &Runtime,
    work: impl Future<Output = anyhow::Result<T>> + Send + 'static,
) -> anyhow::Result<T> {
    let task = {
        let _entered = runtime.enter();
        task::spawn("node", work)
    };
    task.await?.context("its task panicked")?
}

/// Runs all nodes until `cancel`, then stops them gracefully.
pub async fn run(configs: Vec<Config>, cancel: CancellationToken) -> anyhow::Result<()> {
    let runtimes = configs
        .iter()
        .map(|config| task::runtime(Some(config.node.id), config.runtime.worker_threads));
    let runtimes =
        runtimes.collect::<std::io::Result<Vec<_>>>().context("cannot start a runtime")?;
    let runtimes = Runtimes(runtimes);
    let mut nodes = Vec::new();
    for (config, runtime) in configs.iter().zip(&runtimes.0) {
        let own = config.clone();
        let node = on(runtime, async move {
            watchdog::watch_process(own.runtime.watchdog())?;
            serve::start(&own).await
        });
        nodes.push(node.await.with_context(|| format!("cannot start node {}", config.node.id))?);
    }
    let mut out = std::io::stdout();
    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        formed = wait_formed(&nodes, &mut out) => {
            formed?;
            greet(&configs, &mut out)?;
            cancel.cancelled().await;
        }
    }
    let stops = nodes.into_iter().zip(&runtimes.0);
    let stops = stops.map(|(node, runtime)| on(runtime, node.stop_with_all()));
    let results = futures_util::future::join_all(stops).await;
    results.into_iter().collect::<anyhow::Result<Vec<()>>>()?;
    Ok(())
}

async fn wait_formed(nodes: &[RunningNode], out: &mut impl Write) -> anyhow::Result<()> {
    let start = now();
    let live = std::io::stdout().is_terminal();
    let mut announced = false;
    loop {
        let waiting: Vec<String> = nodes
            .iter()
            .map(RunningNode::readiness)
            .filter(|(ready, _)| !ready)
            .flat_map(|(_, why)| why)
            .collect();
        let seconds = (now() - start).as_secs_f64();
        let Some(first) = waiting.first() else {
            let clear = if live { "\r\x1b[2K" } else { "" };
            writeln!(out, "{clear}cluster ready after {seconds:.1} s")?;
            return Ok(());
        };
        if live {
            write!(out, "\r\x1b[2Kforming, {seconds:.1} s: {first}")?;
            out.flush()?;
        } else if !announced {
            writeln!(out, "forming the cluster")?;
            announced = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn greet(configs: &[Config], out: &mut impl Write) -> std::io::Result<()> {
    let grpc = |i: usize| &configs[i % configs.len()].listen.grpc;
    let http = configs.first().map(|config| config.listen.http);
    let resp = configs.first().map(|config| config.listen.resp);
    writeln!(out, "\nTalk to any node, for any key:\n")?;
    writeln!(
        out,
        "  grpcurl -plaintext -d '{{\"key\": \"test\", \"value\": \"hello\"}}' {} cache.CacheService/Set",
        grpc(0)
    )?;
    writeln!(
        out,
        "  grpcurl -plaintext -d '{{\"key\": \"test\"}}' {} cache.CacheService/Get",
        grpc(1)
    )?;
    writeln!(out, "  raftcache set --addr {} greeting hello", grpc(0))?;
    writeln!(out, "  raftcache get --addr {} greeting", grpc(2))?;
    if let Some(resp) = resp {
        writeln!(out, "  redis-cli -p {} set test hello", resp.port())?;
    }
    writeln!(out, "  raftcache status --addr {}", grpc(0))?;
    if let Some(http) = http {
        writeln!(out, "  curl -s {http}/metrics | grep cache_")?;
    }
    writeln!(out)?;
    out.flush()
}
