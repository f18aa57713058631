//! Moving in under writes, and out again. `IMPORT_KEYS=1000000` sets the size; `--nocapture` shows the times.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;

use super::rig::{ReplicatingServer, RespSession, RunningCommand, assert_same, six_shards};

/// How a key of each kind is made, and a change that shows if it is lost or repeated. `@` numbers keys, and `#` changes.
const KINDS: [(&str, &str); 10] = [
    ("SET text@ a-value-of-about-thirty-bytes-@", "APPEND text@ #"),
    ("SET count@ @ EX 90000", "INCR count@,EXPIRE count@ 80000"),
    ("HSET hash@ a 1 b two c @", "HINCRBY hash@ a #"),
    ("HSET ttls@ a 1 b 2,HEXPIRE ttls@ 90000 FIELDS 1 a", "HSETEX ttls@ EX 80000 FIELDS 1 c #"),
    ("RPUSH list@ a b @", "RPUSH list@ #,LMOVE list@ queue LEFT RIGHT"),
    ("SADD set@ a b @", "SADD set@ n#,SPOP set@"),
    ("ZADD zset@ 1.5 a @ b", "ZINCRBY zset@ 0.1 a"),
    ("GEOADD geo@ 13.36 38.11 @", "DEL geo@"),
    ("PFADD hll@ a b @", "PFADD hll@ #"),
    (
        "XADD stream@ * a @,XGROUP CREATE stream@ g 0",
        "XADD stream@ * a #,XREADGROUP GROUP g c COUNT 1 STREAMS stream@ >",
    ),
];
/// A round has 18 writes, so this paces the load at up to 3,600 a second.
const ROUND_PAUSE: Duration = Duration::from_millis(5);

fn fill(server: &mut RespSession, keys: u64) {
    let lines = KINDS.map(|(make, _)| make).join(",");
    for numbers in Vec::from_iter(0..keys / 10).chunks(100) {
        let all =
            Vec::from_iter(numbers.iter().map(|number| lines.replace('@', &number.to_string())));
        server.ask_all::<()>(all.join(",").split(','));
    }
}

fn print_rate_of_set(cluster: &ProcessCluster, keys: u64) {
    let (host, port) = cluster.members[0].resp.split_once(':').unwrap();
    let args = format!("-h {host} -p {port} -t set -d 32 -P 16 -n {keys} -r 1000000000 --csv");
    let output =
        std::process::Command::new("redis-benchmark").args(args.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    println!("redis-benchmark {args}\n{}", String::from_utf8_lossy(&output.stdout));
}

/// Writes until it is stopped or dropped. So that a slow machine catches up, it changes each key at most once between two waits.
struct SourceLoad {
    rounds: Arc<AtomicU64>,
    waited_at: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl SourceLoad {
    fn start(mut server: RespSession, keys: u64) -> Self {
        let rounds = Arc::new(AtomicU64::new(0));
        let waited_at = Arc::new(AtomicU64::new(0));
        let (counter, since) = (Arc::downgrade(&rounds), Arc::clone(&waited_at));
        let lines = KINDS.map(|(_, change)| change).join(",")
            + ",MULTI,INCR rounds,INCR left,DECR right,EXEC";
        let thread = std::thread::spawn(move || {
            while let Some(round) = counter.upgrade().map(|rounds| {
                let next = |round: u64| {
                    (round < since.load(Ordering::Relaxed) + keys / 10).then_some(round + 1)
                };
                rounds.try_update(Ordering::Relaxed, Ordering::Relaxed, next)
            }) {
                std::thread::sleep(ROUND_PAUSE);
                let Ok(round) = round else { continue };
                let number = round * 7_919 % (keys / 10);
                server.ask_all::<()>(
                    lines
                        .replace('@', &number.to_string())
                        .replace('#', &round.to_string())
                        .split(','),
                );
            }
        });
        SourceLoad { rounds, waited_at, thread }
    }

    /// Waits until the cluster has 50 more rounds and lags little. It must never show half a transaction.
    async fn until_followed(&self, ours: &mut RespSession, import: &mut RunningCommand) {
        let start = self.rounds.load(Ordering::Relaxed);
        self.waited_at.store(start, Ordering::Relaxed);
        until("the cluster follows", 4 * FORMS, async || {
            assert_eq!(import.process.ended(), None, "{}", import.process.err());
            let read = redis::cmd("MGET").arg(&["rounds", "left", "right"]).query(&mut ours.0);
            let (rounds, left, right): (u64, i64, i64) = read.ok()?;
            assert_eq!(left, -right);
            (rounds > start + 50 && rounds + 100 > self.rounds.load(Ordering::Relaxed))
                .then_some(())
        })
        .await;
    }

    fn stop(self) {
        drop(self.rounds);
        self.thread.join().unwrap();
    }
}

#[tokio::test]
async fn a_valkey_under_writes_moves_in_and_out_again() {
    let _turn = crate::half_a_turn().await;
    let keys = std::env::var("IMPORT_KEYS").map_or(3_000, |keys| keys.parse().unwrap());
    let Some(source) = ReplicatingServer::start(Oracle::Valkey9, "").await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    fill(&mut theirs, keys);
    if std::env::var_os("IMPORT_KEYS").is_some() {
        print_rate_of_set(&cluster, keys);
        ours.run("FLUSHALL");
    }
    let (load, started) = (SourceLoad::start(source.session(), keys), now());
    let mut import =
        RunningCommand::start(&cluster, &format!("import --follow --from {}", source.address));
    import.until_prints("keys of a snapshot").await;
    let copy = now() - started;
    println!(
        "first copy, with the source's save: {copy:?}, {:.0} keys/s",
        keys as f64 / copy.as_secs_f64()
    );
    load.until_followed(&mut ours, &mut import).await;
    assert_eq!(theirs.ask::<u32>("CLIENT KILL TYPE replica"), 1);
    load.until_followed(&mut ours, &mut import).await;
    let paused = now();
    load.stop();
    let said = import.finish("read 0 keys again\n1 snapshots, 1 partial resyncs\ncaught up").await;
    println!("from the writers' stop to the exit: {:?}\n{said}", now() - paused);

    let started = now();
    RunningCommand::start(&cluster, &format!("import --verify --from {}", source.address))
        .expect(0, "no differences")
        .await;
    println!("verified in {:?}", now() - started);
    let expected = theirs.contents(1);
    assert!(expected.len() as u64 > keys * 9 / 10);
    for (oracle, format) in [(Oracle::Valkey9, "valkey-9"), (Oracle::Redis8, "redis-7.4")] {
        let (dir, started) = (tempfile::tempdir().unwrap(), now());
        let line = format!("export --format {format} --file {}/dump.rdb", dir.path().display());
        RunningCommand::start(&cluster, &line).expect(0, "keys").await;
        println!("exported for {oracle} in {:?}", now() - started);
        let Some(server) = ReplicatingServer::load(oracle, dir.path()).await else { continue };
        assert_same(&server.session().contents(1), &expected);
    }
}

#[tokio::test]
async fn each_write_is_applied_once_while_every_node_is_killed_in_turn() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Valkey9, "").await else { return };
    let mut cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("wal") }).await;
    let mut theirs = source.session();
    fill(&mut theirs, 5_000);
    let load = SourceLoad::start(source.session(), 5_000);
    let mut import = RunningCommand::follow(&cluster, &source.address, "").await;
    for victim in [1, 2, 0] {
        let mut ours = RespSession::open(&cluster.members[(victim + 1) % 3].resp).unwrap();
        load.until_followed(&mut ours, &mut import).await;
        cluster.kill(victim);
        load.until_followed(&mut ours, &mut import).await;
        // The node that the command was given stays down.
        if victim != 0 {
            cluster.launch(victim);
            cluster.all_ready().await;
        }
    }
    load.stop();
    import.finish("read 0 keys again\n1 snapshots").await;
    assert_same(
        &RespSession::open(&cluster.members[1].resp).unwrap().contents(1),
        &theirs.contents(1),
    );
}
