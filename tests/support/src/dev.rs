//! A cluster of `raftcache dev` on free ports.

use std::path::Path;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_front::testing::grpc_json::{JsonClient, Reflection};

use crate::harness::FORMS;
use crate::ports::free_ports;
use crate::process::{Process, until};

/// `dev` with its ports.
#[derive(Debug)]
pub struct Dev {
    /// The one process of all three nodes.
    pub process: Process,
    /// Three pairs of gRPC and HTTP, then three each for peers, Redis, Redis Cluster, Sentinel and its data port.
    pub ports: Vec<u16>,
    /// The gRPC address of each node.
    pub grpc: Vec<String>,
    /// The HTTP address of each node.
    pub http: Vec<String>,
}

impl Dev {
    /// Starts `dev` and waits until its cluster is ready.
    pub async fn start(dir: &Path, name: &str, flags: &[&str]) -> Dev {
        Dev::on_ports(dir, name, flags, free_ports(21, 1)).await
    }

    /// Like [`Dev::start`], on the ports of an earlier run.
    pub async fn on_ports(dir: &Path, name: &str, flags: &[&str], ports: Vec<u16>) -> Dev {
        // Two apart, as dev counts them: gRPC on even places, HTTP on odd ones.
        let (grpc, http, peer) = (ports[0].to_string(), ports[1].to_string(), ports[6].to_string());
        let (resp, resp_cluster) = (ports[9].to_string(), ports[12].to_string());
        let (sentinel, resp_sentinel) = (ports[15].to_string(), ports[18].to_string());
        let fronts = ["--grpc-port", &grpc, "--http-port", &http, "--resp-port", &resp];
        let args = [
            &["dev", "--peer-port", &peer, "--resp-cluster-port", &resp_cluster],
            &fronts[..],
            &["--sentinel-port", &sentinel, "--resp-sentinel-port", &resp_sentinel],
            flags,
        ]
        .concat();
        let mut process = Process::start(name, dir, &args);
        let started = now();
        until("dev says that the cluster is ready", FORMS, async || {
            assert_eq!(process.ended(), None, "dev ended");
            // The commands come in one piece after this line.
            process.out().contains("/metrics").then_some(())
        })
        .await;
        println!("dev is ready after {:?}", now() - started);
        let addrs = |first: usize| {
            (0..3).map(|i| format!("127.0.0.1:{}", ports[first + 2 * i])).collect::<Vec<_>>()
        };
        Dev { process, grpc: addrs(0), http: addrs(1), ports }
    }

    /// Connects to a node as grpcurl does.
    pub async fn json(&self, node: usize, reflection: Reflection) -> JsonClient {
        JsonClient::connect(&self.grpc[node], reflection).await.unwrap()
    }

    /// Stops `dev` with `signal`, checks that it exits cleanly and removes its data, and returns its log.
    pub async fn end(mut self, signal: &str) -> String {
        let out = self.process.out();
        let line = out.lines().find_map(|line| line.strip_prefix("data in ")).unwrap();
        let data = Path::new(line.split(';').next().unwrap()).to_owned();
        assert!(data.is_dir(), "{}", data.display());
        let started = now();
        self.process.signal(signal);
        let status = self.process.exit(Duration::from_secs(30)).await;
        println!("dev ended by SIG{signal} after {:?}", now() - started);
        assert_eq!(status.code(), Some(0), "after SIG{signal}");
        assert!(!data.exists(), "{} was left behind", data.display());
        self.process.err()
    }
}
