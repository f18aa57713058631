//! A backup waits for a node that stalls. The command runs in this process, so that the stall passes in virtual time.

use std::io::{self, Write};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_cli::backup::{Location, copy_cluster};
use raftcache_cli::connection::target::Target;
use raftcache_cli::progress::Progress;
use raftcache_client::Security;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};
use tokio::sync::Notify;

use crate::half_a_turn;

const SHARDS: u16 = 2;
/// The rest of the backup's 60 s is for a busy machine.
const STALL: Duration = Duration::from_secs(50);

/// Takes the progress, a line before each shard, and stops the node before the second shard.
struct Stopper<'a> {
    node: &'a Process,
    stopped: &'a Notify,
    text: String,
}

impl Write for Stopper<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text.push_str(std::str::from_utf8(bytes).unwrap());
        if bytes.ends_with(b"\n") && self.text.lines().count() == 2 {
            self.node.signal("STOP");
            self.stopped.notify_one();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_backup_keeps_its_parts_while_a_node_stalls() {
    let _turn = half_a_turn().await;
    let shape = Shape { nodes: 1, shards: SHARDS, ..Shape::new("memory") };
    let mut cluster = ProcessCluster::start(shape).await;
    until("the node leads all shards", FORMS, async || {
        let replicas = cluster.status(0).await.status.replicas;
        let led = replicas.iter().filter(|r| r.role == "leader" && r.group.shard().is_some());
        (led.count() == usize::from(SHARDS)).then_some(())
    })
    .await;
    let (addrs, timeout) = (vec![cluster.members[0].grpc.clone()], Duration::from_secs(20));
    let target = Target { addrs, timeout, json: false, security: Security::default() };
    let location = Location::from(&cluster.dir.path().join("backup"));
    let (node, stopped) = (&*cluster.process(0), Notify::new());
    let mut stopper = Stopper { node, stopped: &stopped, text: String::new() };

    let stall = async {
        stopped.notified().await;
        tokio::time::pause();
        tokio::time::sleep(STALL).await;
        tokio::time::resume();
        node.signal("CONT");
        std::future::pending::<()>().await;
    };
    let began = now();
    let mut progress = Progress::Lines { out: Box::new(&mut stopper), last_line: String::new() };
    let copied = tokio::select! {
        copied = Box::pin(copy_cluster(&target, &location, &mut progress)) => copied,
        () = stall => unreachable!("it is pending for ever"),
    };
    drop(progress);

    let (directory, _) = copied.unwrap();
    assert!(now() - began >= STALL, "the copy has not met the stall");
    assert_eq!(directory.manifest().parts.len(), usize::from(SHARDS));
    assert_eq!(stopper.text.lines().count(), usize::from(SHARDS), "{}", stopper.text);
}
