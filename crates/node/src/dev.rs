//! `raftcache dev`: several nodes in one process, each on threads of its own.

use std::io::{IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::{task, watchdog};
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::table::OnMajorityLoss;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Durability};
use crate::serve::{self, RunningNode};

/// How often readiness is polled while the cluster forms.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);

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
pub fn run(
    configs: Vec<Config>,
    cancel: CancellationToken,
) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let runtimes = configs
            .iter()
            .map(|config| task::runtime(Some(config.node.id), config.runtime.workers()));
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
            nodes
                .push(node.await.with_context(|| format!("cannot start node {}", config.node.id))?);
        }
        let mut out = std::io::stdout();
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            formed = wait_formed(&nodes, &mut out) => {
                formed?;
                if configs[0].durability == Durability::Memory {
                    Box::pin(reopen_empty(&nodes[0])).await.context("cannot open the emptied shards")?;
                }
                greet(&configs, &mut out)?;
                cancel.cancelled().await;
            }
        }
        let stops = nodes.into_iter().zip(&runtimes.0);
        let stops = stops.map(|(node, runtime)| on(runtime, node.stop_with_all()));
        let results = futures_util::future::join_all(stops).await;
        results.into_iter().collect::<anyhow::Result<Vec<()>>>()?;
        Ok(())
    })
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

/// A cluster that formed with logs closes the shards that lose them. Here the user has chosen to start without the keys.
async fn reopen_empty(node: &RunningNode) -> anyhow::Result<()> {
    let (controller, deadline) = (node.node().controller(), now() + REOPEN_TIMEOUT);
    let mut table = controller.current_table(deadline).await?;
    if table.formed.on_majority_loss == OnMajorityLoss::Wait {
        table = controller.order(Order::SetOnMajorityLoss(OnMajorityLoss::Empty), deadline).await?;
    }
    for shard in table.shards.keys().filter(|shard| table.awaits_recovery(**shard)) {
        controller.order(Order::RestartShard(*shard), deadline).await?;
    }
    Ok(())
}

/// A path as one word of a POSIX shell.
fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The parts of the example commands that depend on TLS. They name the password's file, never the password.
struct Invocations {
    grpcurl: String,
    raftcache_flags: String,
    redis_cli: String,
    /// Up to the address.
    curl: String,
}

impl Invocations {
    fn new(config: &Config) -> Self {
        if config.tls.cert.as_os_str().is_empty() {
            return Invocations {
                grpcurl: "grpcurl -plaintext".to_owned(),
                raftcache_flags: String::new(),
                redis_cli: "redis-cli".to_owned(),
                curl: "curl -s ".to_owned(),
            };
        }
        let (ca, file) = (shell_word(&config.tls.ca), shell_word(&config.auth.password_file));
        let login = format!(r#""default:$(cat {file})""#);
        Invocations {
            grpcurl: format!(
                r#"grpcurl -cacert {ca} -H "authorization: Basic $(printf %s {login} | base64)""#
            ),
            raftcache_flags: format!(" --cacert {ca} --password-file {file}"),
            redis_cli: format!("REDISCLI_AUTH=$(cat {file}) redis-cli --tls --cacert {ca}"),
            curl: format!("curl -s --cacert {ca} -u {login} https://"),
        }
    }
}

fn greet(configs: &[Config], out: &mut impl Write) -> std::io::Result<()> {
    let Some(config) = configs.first() else { return Ok(()) };
    let [first, second, third] = [0, 1, 2].map(|i| configs[i % configs.len()].listen.grpc);
    let (http, resp_port) = (config.listen.http, config.listen.resp.port());
    let Invocations { grpcurl, raftcache_flags, redis_cli, curl } = Invocations::new(config);
    writeln!(
        out,
        r#"
Talk to any node, for any key:

  {grpcurl} -d '{{"key": "test", "value": "hello"}}' {first} cache.CacheService/Set
  {grpcurl} -d '{{"key": "test"}}' {second} cache.CacheService/Get
  raftcache set{raftcache_flags} --addr {first} greeting hello
  raftcache get{raftcache_flags} --addr {third} greeting
  {redis_cli} -p {resp_port} set test hello
  raftcache status{raftcache_flags} --addr {first}
  {curl}{http}/metrics | grep cache_
"#
    )?;
    out.flush()
}
