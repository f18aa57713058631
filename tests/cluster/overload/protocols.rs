//! Each protocol keeps a quarter of its rate while the other overloads a small node.

use std::path::Path;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};

use super::watch::{memory, metric};
use crate::turn;

#[derive(Clone, Copy, Debug)]
struct BenchLoad {
    via: &'static str,
    callers: usize,
    connections: usize,
}

impl BenchLoad {
    fn start(self, cluster: &ProcessCluster, at: usize, dir: &Path, seconds: u32) -> Process {
        let BenchLoad { via, callers, connections } = self;
        let node = &cluster.members[at];
        let address = if via == "resp" { &node.resp } else { &node.grpc };
        let line = format!(
            "bench --json --threads=1 --warmup=2 --duration={seconds} --via={via} --addr={address} \
             --callers={callers} --connections={connections}"
        );
        Process::start(via, dir, &Vec::from_iter(line.split(' ')))
    }

    async fn rate(self, cluster: &ProcessCluster, at: usize) -> f64 {
        let dir = tempfile::tempdir().unwrap();
        let mut bench = self.start(cluster, at, dir.path(), 4);
        bench.exit(FORMS).await;
        let report: serde_json::Value = serde_json::from_str(&bench.out()).unwrap();
        report["operations_per_second"].as_f64().unwrap()
    }
}

/// `heavy` uses the first node. `light` uses that, and then the second.
async fn assert_keeps_a_quarter(light: BenchLoad, heavy: BenchLoad) {
    let _turn = turn().await;
    let flags = &["--set", "memory.process_max=512MiB"];
    let shape = Shape { shards: 6, flags, ..Shape::new("memory") };
    let mut cluster = ProcessCluster::start(shape).await;
    for at in [0, 1] {
        let (before, dir) = (light.rate(&cluster, at).await, tempfile::tempdir().unwrap());
        let overload = heavy.start(&cluster, 0, dir.path(), 600);
        let in_flight = async || metric(&cluster, 0, "raftcache_requests_in_flight").await;
        until("the load runs", FORMS, async || (in_flight().await > 0.0).then_some(())).await;
        let beside = light.rate(&cluster, at).await;
        overload.kill();
        // The node still runs the commands that it has received.
        let left =
            async || in_flight().await + metric(&cluster, 0, "raftcache_requests_waiting").await;
        until("the load has ended", FORMS, async || (left().await == 0.0).then_some(())).await;
        // The machine may have become busier.
        let alone = before.min(light.rate(&cluster, at).await);
        println!("{light:?} at node {at} beside {heavy:?}: {beside:.0} of {alone:.0} a second");
        assert!(beside >= alone / 4.0);
    }
    let peaks_mib = [0, 1, 2].map(|at| memory(&mut cluster, at, "VmHWM") >> 20);
    assert!(peaks_mib.iter().all(|mib| *mib < 512), "{peaks_mib:?} MiB");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn redis_clients_beside_grpc_pipelines() {
    let heavy = BenchLoad { via: "pipeline", callers: 20_000, connections: 80 };
    assert_keeps_a_quarter(BenchLoad { via: "resp", callers: 4, connections: 4 }, heavy).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn redis_clients_beside_grpc_calls() {
    let heavy = BenchLoad { via: "unary", callers: 5_000, connections: 20 };
    assert_keeps_a_quarter(BenchLoad { via: "resp", callers: 4, connections: 4 }, heavy).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn grpc_callers_beside_redis_loaders() {
    let heavy = BenchLoad { via: "resp", callers: 30_000, connections: 100 };
    assert_keeps_a_quarter(BenchLoad { via: "unary", callers: 4, connections: 1 }, heavy).await;
}
