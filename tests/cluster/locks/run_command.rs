//! `raftcache lock run`. The commands keep a FIFO open, so its end shows that all their processes have ended.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};
use rustix::fs::OFlags;

use super::operators::{HOUR, connect, list};
use crate::half_a_turn;
use crate::orders::raftcache;

/// No command outlives a failed test by long.
const PRELUDE: &str = r#"PATH=/usr/bin:/bin; cd "$0" && exec 3> "$1.fifo" || exit
rest() { n=0; while [ $((n += 1)) -lt 3000 ] && [ ! -e "$1" ]; do sleep 0.1; done; }"#;

/// A shell script under the lock `k`.
struct Run {
    process: Process,
    fifo: File,
}

impl Run {
    fn start(cluster: &ProcessCluster, name: &str, flags: &[&str], script: &str) -> Run {
        let dir = cluster.dir.path();
        let path = dir.join(format!("{name}.fifo"));
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
        let fifo = File::options().read(true).custom_flags(nonblocking).open(path).unwrap();
        let addr = &cluster.members[cluster.up()[0]].grpc;
        let head = ["lock", "run", "k", "--addr", addr, "--timeout-ms", "60000"];
        let script = format!("{PRELUDE}\n{script}");
        let command = ["--", "/bin/sh", "-c", &script, dir.to_str().unwrap(), name];
        Run { process: Process::start(name, dir, &[&head[..], flags, &command[..]].concat()), fifo }
    }

    /// Returns once the script has printed `ready`.
    async fn ready(cluster: &ProcessCluster, name: &str, flags: &[&str], script: &str) -> Run {
        let run = Run::start(cluster, name, flags, script);
        run.prints("ready").await;
        run
    }

    async fn prints(&self, text: &str) {
        until(text, FORMS, async || self.process.out().contains(text).then_some(())).await;
    }

    async fn exit_code(&mut self) -> i32 {
        self.process.exit(FORMS).await.code().unwrap()
    }

    fn has_processes(&self) -> bool {
        (&self.fifo).read(&mut [0]).map_err(|error| error.kind()) == Err(ErrorKind::WouldBlock)
    }
}

/// A stall of the machine must not end the lock.
const PATIENT: &[&str] = &["--ttl", "5m"];

fn touch(cluster: &ProcessCluster, name: &str) {
    File::create(cluster.dir.path().join(name)).unwrap();
}

async fn one_node() -> ProcessCluster {
    ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_take_turns_and_pass_on_signals_and_exit_codes() {
    let _turn = half_a_turn().await;
    let cluster = one_node().await;
    let script = r#"mkdir busy && echo "$RAFTCACHE_LOCK_KEY $RAFTCACHE_LOCK_TOKEN" >> turns && rmdir busy && exit 7"#;
    for mut run in
        Vec::from_iter((0..5).map(|at| Run::start(&cluster, &format!("turn{at}"), PATIENT, script)))
    {
        assert_eq!(run.exit_code().await, 7);
    }
    let turns = std::fs::read_to_string(cluster.dir.path().join("turns")).unwrap();
    let tokens = Vec::from_iter(
        turns.lines().map(|line| line.strip_prefix("k ").unwrap().parse::<u64>().unwrap()),
    );
    assert!(tokens.len() == 5 && tokens.is_sorted_by(|a, b| a < b), "{turns}");

    // The first process dies of the signal. Its child has more to do, in another process group.
    let script = r#"bash -mc '(trap "echo cleaning; for n in {1..3000}; do [ -e cleaned ] && break; sleep 0.1; done; exit" TERM
        echo ready; sleep 300) & wait' & wait"#;
    let mut holder = Run::ready(&cluster, "holder", PATIENT, script).await;
    holder.process.signal("TERM");
    holder.prints("cleaning").await;
    for (wait, code) in [("0", "1"), ("50ms", "75")] {
        let mut late =
            Run::start(&cluster, wait, &["--wait", wait, "--conflict-exit-code", code], "echo ran");
        assert_eq!(
            (late.exit_code().await.to_string(), late.process.out()),
            (code.to_owned(), String::new())
        );
    }
    touch(&cluster, "cleaned");
    assert_eq!(holder.exit_code().await, 128 + 15);

    let dir = cluster.dir.path();
    for (program, code) in [("/no/such/program", 127), (dir.to_str().unwrap(), 126)] {
        let args =
            ["lock", "run", "k", "--wait", "0", "--addr", &cluster.members[0].grpc, "--", program];
        assert_eq!(Process::start("bad", dir, &args).exit(FORMS).await.code(), Some(code));
    }
    assert!(list(&cluster, 0, &[]).locks.is_empty());

    let killed =
        Run::ready(&cluster, "killed", PATIENT, "bash -mc '(echo ready; sleep 300) & wait' & wait")
            .await;
    assert!(killed.has_processes());
    killed.process.signal("KILL");
    until("the guard kills the command", FORMS, async || (!killed.has_processes()).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_break_stops_all_processes_before_the_next_owner_has_the_lock() {
    let _turn = half_a_turn().await;
    let cluster = one_node().await;
    // With job control, the second child has its own process group. Both ignore SIGTERM.
    let script = r#"(trap '' TERM; rest never) &
        bash -mc 'trap "" TERM; (echo ready; sleep 300) & wait' &
        trap 'echo warned' TERM; wait; wait"#;
    let mut holder = Run::ready(&cluster, "holder", PATIENT, script).await;
    let owner = list(&cluster, 0, &[]).locks.remove(0).owner.unwrap();
    assert!(owner.contains(&format!(":{}:", holder.process.id())), "{owner}");
    let addr = &cluster.members[0].grpc;
    let args = ["lock", "break", "k", "--grace-ms", "4s", "--addr", addr];
    let mut breaker = Process::start("break", cluster.dir.path(), &args);
    let next = connect(&cluster).await.lock_waiting("k", "next", HOUR, HOUR).await.unwrap();
    assert!(next.token().is_some() && !holder.has_processes());
    assert_eq!(holder.exit_code().await, 3);
    assert!(holder.process.out().contains("warned") && holder.process.err().contains("was broken"));
    assert!(breaker.exit(FORMS).await.success());
    assert!(raftcache(&cluster, 0, &["lock", "list"]).contains(" next "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_survives_the_loss_of_each_node_but_not_of_the_majority() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let ttl = ["--ttl", "20s"];
    let mut holder = Run::ready(&cluster, "holder", &ttl, "echo ready; rest done").await;
    let mut waiter = Run::start(&cluster, "waiter", &ttl, "echo ready; rest never");
    let token = list(&cluster, 0, &[]).locks.remove(0).token;
    for at in [1, 2, 0] {
        cluster.kill(at);
        let mut least_ms = u64::MAX;
        until("a renewal without that node", FORMS, async || {
            let lock = list(&cluster, (at + 1) % 3, &[]).locks.remove(0);
            assert_eq!(lock.token, token);
            least_ms = least_ms.min(lock.ttl_ms);
            (lock.ttl_ms > least_ms).then_some(())
        })
        .await;
        cluster.launch(at);
        cluster.all_ready().await;
    }
    assert!(holder.has_processes() && waiter.process.out().is_empty());
    touch(&cluster, "done");
    assert_eq!(holder.exit_code().await, 0);
    waiter.prints("ready").await;
    cluster.kill(0);
    cluster.process(1).signal("STOP");
    assert_eq!(waiter.exit_code().await, 3);
    assert!(
        !waiter.has_processes() && waiter.process.err().contains("cannot renew the lock in time")
    );
}
