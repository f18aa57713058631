//! Clusters without `cluster.shards`, whose slots gather under transactions (docs/adr/0016-shards.md).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::load::{Load, PATIENT};
use crate::orders::{ask, raftcache};
use crate::script_store::call;
use crate::turn;

/// Adds job number `ARGV[2]` to its queue once, and returns the counter, the length, and the number in the job before it.
const ADD_JOB: &str = "local queue, id = ARGV[1], tonumber(ARGV[2])
    if redis.call('set', queue .. ':' .. id, id, 'nx') then
        redis.call('incr', KEYS[1])
        redis.call('rpush', queue .. ':waiting', id)
    end
    local previous = redis.call('get', queue .. ':' .. (id - 1)) or 0
    return {redis.call('get', KEYS[1]), redis.call('llen', queue .. ':waiting'), previous}";
const PRODUCERS: usize = 16;

/// Clients of the first node. Each reply shows that no job was lost, doubled or half added (INV-9).
struct Producers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<u64>>,
}

impl Producers {
    fn start(cluster: &ProcessCluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
        let spawn = |number| {
            let connection = client.get_connection().unwrap();
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || produce(connection, &format!("queue{number}"), &stop))
        };
        Producers { threads: (0..PRODUCERS).map(spawn).collect(), stop }
    }

    /// Returns the number of their keys.
    fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().map(|thread| thread.join().unwrap() + 2).sum()
    }
}

fn produce(mut connection: redis::Connection, queue: &str, stop: &AtomicBool) -> u64 {
    let mut id = 1;
    loop {
        let reply = redis::cmd("EVAL")
            .arg((ADD_JOB, 1, queue, queue, id))
            .query::<(u64, u64, u64)>(&mut connection);
        if let Err(error) = &reply
            && matches!(error.code(), Some("TRYAGAIN" | "CLUSTERDOWN" | "UNKNOWN"))
        {
            continue;
        }
        assert_eq!(reply.unwrap(), (id, id, id - 1), "{queue}");
        if stop.load(Ordering::Relaxed) {
            return id;
        }
        id += 1;
    }
}

async fn default_cluster() -> ProcessCluster {
    ProcessCluster::start(Shape::new("wal").with_cluster_ports()).await
}

/// Waits for a state that begins so, and returns its reason.
async fn layout(cluster: &ProcessCluster, state: &str) -> String {
    until(&format!("the slots' state is {state}"), FORMS, async || {
        let layout = cluster.status(0).await.table.slot_layout?;
        layout.state.starts_with(state).then_some(layout.reason)
    })
    .await
}

async fn slots(cluster: &ProcessCluster) -> Vec<usize> {
    cluster.status(0).await.table.shards.iter().map(|shard| shard.slots).collect()
}

async fn keys(cluster: &ProcessCluster) -> u64 {
    call(cluster, 0, &["DBSIZE"]).await.unwrap()
}

async fn kill_and_start(cluster: &mut ProcessCluster, at: usize) {
    cluster.kill(at);
    cluster.launch(at);
    cluster.all_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_spread_on_five_nodes_and_gather_again_on_three() {
    const COUNTERS: usize = 32;
    let _turn = turn().await;
    let mut cluster = default_cluster().await;
    let ring = slots(&cluster).await;
    let producers = Producers::start(&cluster);
    assert_eq!(layout(&cluster, "gather").await, "transactions");
    kill_and_start(&mut cluster, 1).await;
    layout(&cluster, "gathered").await;
    for command in ["status", "doctor"] {
        let said = String::from_utf8(ask(&cluster, 0, &[command]).stdout).unwrap();
        assert!(said.contains("the slots are gathered in shard 0, because"), "{said}");
    }
    assert!(cluster.page(0, "/metrics").await.1.contains("raftcache_cluster_slots_gathered 1"));
    assert!(cluster.page(0, "/admin/events").await.1.contains("the slots are gather"));

    let load = Load::start(&cluster, "counter", COUNTERS, (1, PATIENT)).await;
    for _ in 0..2 {
        let at = cluster.add_member();
        cluster.launch(at);
    }
    assert_eq!(layout(&cluster, "spread").await, "nodes");
    kill_and_start(&mut cluster, 2).await;
    raftcache(&cluster, 0, &["rebalance"]);
    assert_eq!(slots(&cluster).await, ring);
    assert!(cluster.status(0).await.table.nodes.iter().all(|node| node.holds >= 3));
    let mut seen = load.finish(&cluster).await;
    until("doctor names the obstacle", FORMS, async || {
        let said = String::from_utf8(ask(&cluster, 0, &["doctor"]).stdout).unwrap();
        said.contains("but the shards are on different nodes").then_some(())
    })
    .await;

    for (at, node) in [(4, "5"), (3, "4")] {
        raftcache(&cluster, 0, &["node", "drain", node]);
        cluster.kill(at);
        raftcache(&cluster, 0, &["node", "remove", node]);
    }
    layout(&cluster, "gather").await;
    kill_and_start(&mut cluster, 2).await;
    layout(&cluster, "gathered").await;
    assert_eq!(slots(&cluster).await, [16_384, 0, 0, 0, 0, 0]);
    assert_eq!(producers.finish() + COUNTERS as u64, keys(&cluster).await);
    seen.check(&cluster).await;
    cluster.converged().await;
}

/// The manual's commands about shards that have a number.
fn printed_commands() -> BTreeSet<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let mut commands = BTreeSet::new();
    for folder in ["guide", "operate", "reference"] {
        for page in std::fs::read_dir(docs.join(folder)).unwrap() {
            let text = std::fs::read_to_string(page.unwrap().path()).unwrap();
            let all = text.split(['`', '\n']).filter_map(|part| part.strip_prefix("raftcache "));
            let names_shard = |command: &&str| matches!(Vec::from_iter(command.split(' '))[..], ["shard" | "leader", _, number, ..] if number.parse::<u16>().is_ok());
            commands.extend(all.filter(names_shard).map(str::to_owned));
        }
    }
    commands
}

/// The first two nodes lose their logs.
async fn lose_majority(cluster: &mut ProcessCluster) {
    cluster.converged().await;
    for at in [0, 1] {
        cluster.stop(at).await;
        std::fs::remove_dir_all(cluster.data_dir(at).join("wal")).unwrap();
    }
    (0..2).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_manual_work_on_gathered_slots() {
    let _turn = turn().await;
    let mut commands = printed_commands();
    assert!(commands.len() >= 5, "{commands:?}");
    // The manual splits only the shard that has the slots.
    commands.insert("shard split-hot 3".to_owned());
    for command in commands {
        let mut cluster = default_cluster().await;
        let producers = Producers::start(&cluster);
        layout(&cluster, "gathered").await;
        let written = producers.finish();
        let args = Vec::from_iter(command.split_whitespace());
        if args[1] == "recover" {
            lose_majority(&mut cluster).await;
            let recover = async || ask(&cluster, 0, &args).status.success().then_some(());
            until("the survivor is set aside, and read", FORMS, recover).await;
        } else {
            raftcache(&cluster, 0, &args);
        }
        let slots = slots(&cluster).await;
        assert_eq!(
            slots.contains(&0),
            matches!(args[1], "recover" | "transfer"),
            "{command}: {slots:?}"
        );
        let expected = if args.contains(&"--empty") { 0 } else { written };
        assert_eq!(keys(&cluster).await, expected, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gathered_slots_are_mapped_tracked_backed_up_and_restored() {
    let _turn = turn().await;
    let cluster = default_cluster().await;
    let producers = Producers::start(&cluster);
    layout(&cluster, "gather").await;
    let early = cluster.dir.path().join("early");
    let created = ask(&cluster, 1, &["backup", "create", early.to_str().unwrap()]);
    let said = String::from_utf8([created.stdout, created.stderr].concat()).unwrap();
    assert!(created.status.success() && !said.contains("another backup"), "{said}");
    layout(&cluster, "gathered").await;
    let written = producers.finish();
    let master = redis::Client::open(format!("redis://{}", cluster.members[1].resp_cluster));
    let mut master = master.unwrap();
    until("one range has a master and two replicas", FORMS, async || {
        let ranges: Vec<Vec<redis::Value>> =
            redis::cmd("CLUSTER").arg("SLOTS").query(&mut master).unwrap();
        let all = [0, 16_383].map(redis::Value::Int);
        (ranges[0].starts_with(&all) && ranges[0].len() == 5).then_some(())
    })
    .await;
    let nodes: Vec<Vec<redis::Value>> =
        redis::cmd("CLUSTER").arg("SHARDS").query(&mut master).unwrap();
    assert_eq!(nodes.iter().filter(|node| node[1] != redis::Value::Array(Vec::new())).count(), 1);

    let url = format!("redis://{}?protocol=resp3", cluster.members[2].resp);
    let mut tracker = redis::Client::open(url).unwrap().get_connection().unwrap();
    let (sender, pushes) = std::sync::mpsc::channel();
    tracker.set_push_sender(sender);
    redis::cmd("CLIENT").arg(("TRACKING", "on")).exec(&mut tracker).unwrap();
    redis::cmd("GET").arg("queue0").exec(&mut tracker).unwrap();
    let () = call(&cluster, 0, &["SET", "queue0", "changed"]).await.unwrap();
    let push = until("the key is invalidated", FORMS, async || {
        redis::cmd("PING").exec(&mut tracker).unwrap();
        pushes.try_recv().ok()
    })
    .await;
    assert_eq!(push.kind, redis::PushKind::Invalidate);

    let backup = cluster.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    raftcache(&cluster, 1, &["backup", "create", backup]);
    let () = call(&cluster, 0, &["FLUSHALL"]).await.unwrap();
    for target in [&cluster, &default_cluster().await] {
        assert_eq!(keys(target).await, 0);
        raftcache(target, 2, &["backup", "restore", backup]);
        assert_eq!(keys(target).await, written);
    }
    assert_eq!(slots(&cluster).await[0], 16_384);
}
