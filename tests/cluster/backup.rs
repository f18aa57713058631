//! What a cluster held is what another one holds, of another number of shards, once a backup was restored there.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use raftcache_base::runtime::clock::{Clock as _, SystemClock, now};
use raftcache_client::{
    Batch, Client, Done, Expiry, FillAnswer, FillOptions, Found, GetOptions, GetOrFillOptions,
    Locked, Options, SetOptions, Value,
};
use raftcache_core::types::Database;
use raftcache_core::types::limits::{FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::{Process, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::half_a_turn;
use crate::load::{Load, PATIENT};
use crate::orders::{ask, raftcache};

/// Keys, unless `RAFTCACHE_BACKUP_KEYS` says how many.
const KEYS: usize = 3_000;
/// Keys asked for at once.
const TOGETHER: usize = 500;
/// Time to live of every seventh key.
const TTL: Duration = Duration::from_secs(3_000);
/// Shards before and after.
const SHARDS: (u16, u16) = (4, 7);
/// Further ahead than the longest time to live.
pub const YEAR_2100_MS: u64 = 4_102_444_800_000;
/// Flags of a node that gives new keys a time to live.
pub const DEFAULT_TTL: &[&str] = &["--set", "cache.default_ttl=1h"];

fn keys() -> usize {
    std::env::var("RAFTCACHE_BACKUP_KEYS").map_or(KEYS, |keys| keys.parse().unwrap())
}

pub async fn connect(cluster: &ProcessCluster) -> Client {
    let seeds = cluster.members.iter().map(|member| member.grpc.clone());
    let deadline = Duration::from_secs(60);
    Client::connect(Options { deadline, ..Options::new(seeds) }).await.unwrap()
}

fn value(n: usize) -> Value {
    match n % 5 {
        0 => Value::from(vec![0xff, n as u8, 0]),
        // Alone larger than what is written together.
        1 if n % 1_000 == 1 => Value::from("large".repeat(100_000)),
        _ => Value::from(format!("value {n}")),
    }
}

async fn fill(client: &Client, keys: usize) {
    for first in (0..keys).step_by(TOGETHER) {
        let mut batch = Batch::new();
        for n in first..keys.min(first + TOGETHER) {
            let expiry = if n % 7 == 0 { Expiry::After(TTL) } else { Expiry::Never };
            let options = SetOptions { expiry, ..SetOptions::default() };
            // Too many large ones for one request.
            match value(n) {
                large if n % 1_000 == 1 => {
                    _ = client.set_with(format!("key {n}"), large, options).await.unwrap();
                }
                value => _ = batch.set_with(format!("key {n}"), value, options),
            }
        }
        client.batch(&batch).await.into_iter().for_each(|done| _ = done.unwrap());
    }
}

async fn found(client: &Client, keys: usize) -> Vec<Found> {
    let mut found = Vec::new();
    for first in (0..keys).step_by(TOGETHER) {
        let mut batch = Batch::new();
        (first..keys.min(first + TOGETHER)).for_each(|n| _ = batch.get(format!("key {n}")));
        for (done, n) in client.batch(&batch).await.into_iter().zip(first..) {
            let read = match done {
                Ok(Done::Get(read)) => read,
                // Too large to come with the others.
                _ => {
                    let options = GetOptions::default();
                    client.get_with(format!("key {n}"), options).await.unwrap()
                }
            };
            found.push(read.found.unwrap_or_else(|| panic!("key {n} is gone")));
        }
    }
    found
}

/// As before, with a later version, and no more time to live than was left.
fn compare(before: &[Found], after: &[Found], passed: Duration) {
    for (n, (before, after)) in before.iter().zip(after).enumerate() {
        assert_eq!(after.value, before.value, "key {n}");
        assert_eq!(after.value, value(n), "key {n}");
        assert!(
            after.version > before.version,
            "key {n}: {} then {}",
            before.version,
            after.version
        );
        assert_eq!(after.ttl.is_some(), n % 7 == 0, "key {n}");
        if let (Some(before), Some(after)) = (before.ttl, after.ttl) {
            // Clocks of a cluster agree within a second or so.
            let slack = Duration::from_secs(2);
            assert!(after <= before + slack, "key {n}: {before:?} then {after:?}");
            assert!(after + passed + slack >= before, "key {n}: {before:?} then {after:?}");
        }
    }
}

pub fn verify(dir: &Path) -> Output {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(["backup", "verify"]).arg(dir).output().unwrap()
}

/// Leaves a backup as if it had ended before the last shard.
fn interrupt(dir: &Path) {
    drop_last_part(dir, true);
}

fn drop_last_part(dir: &Path, unfinished: bool) {
    let path = dir.join("backup.json");
    let mut manifest: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    if unfinished {
        manifest["ended_unix_ms"] = serde_json::Value::Null;
    }
    let last = manifest["parts"].as_array_mut().unwrap().pop().unwrap();
    assert_eq!(last["shard"], 3);
    std::fs::write(&path, manifest.to_string()).unwrap();
}

/// The token.
async fn lock(client: &Client) -> u64 {
    match client.lock("lock", "somebody", Duration::from_secs(600)).await.unwrap() {
        Locked::Held { token, .. } => token,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_taken_under_load_comes_back_in_another_number_of_shards() {
    let _turn = half_a_turn().await;
    let (dir, keys) = (tempfile::tempdir().unwrap(), keys());
    let backup = dir.path().join("backup");
    let path = backup.to_str().unwrap();
    let source = ProcessCluster::start(Shape { shards: SHARDS.0, ..Shape::new("memory") }).await;
    let client = connect(&source).await;
    fill(&client, keys).await;
    let (held, read_at, before) = (lock(&client).await, now(), found(&client, keys).await);
    // So that there are older snapshots.
    raftcache(&source, 0, &["backup", "create", dir.path().join("first").to_str().unwrap()]);
    let load = Load::start(&source, "backup", 48, (SHARDS.0, PATIENT)).await;
    load.acknowledged(2).await;
    // Slots are on their way meanwhile.
    raftcache(&source, 0, &["shard", "add", "2", "--no-wait"]);
    client.set("last", "acknowledged before").await.unwrap();
    let began = now();
    let made = raftcache(&source, 1, &["backup", "create", path]);
    println!("{made}after {:?}", now() - began);
    load.finish(&source).await;
    // One that was interrupted, and slots that have moved since to a shard that is in it.
    let first = dir.path().join("first");
    interrupt(&first);
    raftcache(&source, 0, &["shard", "remove", "3"]);
    raftcache(&source, 0, &["backup", "create", first.to_str().unwrap()]);
    assert!(verify(&first).status.success());
    let again = ask(&source, 1, &["backup", "create", path]);
    assert_eq!(again.status.code(), Some(2), "nothing is written over a whole one: {again:?}");
    drop(source);

    let verified = verify(&backup);
    let text = String::from_utf8(verified.stdout).unwrap();
    assert!(verified.status.success() && text.matches("intact").count() >= 4, "{text}");
    let target = ProcessCluster::start(Shape { shards: SHARDS.1, ..Shape::new("wal") }).await;
    let began = now();
    let restored = raftcache(&target, 2, &["backup", "restore", path]);
    println!("{restored}after {:?}", now() - began);
    let client = connect(&target).await;
    compare(&before, &found(&client, keys).await, now() - read_at);
    let last = client.get("last").await.unwrap().expect("what was acknowledged before is there");
    assert_eq!(last.value.as_bytes(), b"acknowledged before");
    let next = lock(&client).await;
    assert!(next > held, "nobody has the lock, and its token is later: {held} then {next}");
    let restored = raftcache(&target, 0, &["backup", "restore", path]);
    assert!(restored.starts_with("restored 0 keys"), "{restored}");

    let files = std::fs::read_dir(&backup).unwrap().map(|file| file.unwrap().path());
    let file = files.filter(|path| path.extension().is_some_and(|e| e == "snap")).max().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let verified = verify(&backup);
    let text = String::from_utf8(verified.stdout).unwrap();
    assert!(verified.status.code() == Some(1) && text.matches("DAMAGED").count() == 1, "{text}");
}

/// Writes the keys that a plain `SET` cannot bring back. Returns how many they are.
pub async fn write_special_keys(client: &Client) -> usize {
    let far = SetOptions { expiry: Expiry::AtMs(YEAR_2100_MS), ..SetOptions::default() };
    client.set_with("far", "text", far).await.unwrap();
    client.set("forever", Vec::<u8>::new()).await.unwrap();
    client.persist("forever").await.unwrap();
    for (key, soft) in [("stale", Duration::from_millis(1)), ("fresh", TTL)] {
        let answer = client.get_or_fill(key, GetOrFillOptions::default()).await.unwrap();
        let FillAnswer::Fill { token, .. } = answer else { panic!("{answer:?}") };
        let options = FillOptions { soft: Some(soft), ..FillOptions::default() };
        client.fill(key, token, "filled", options).await.unwrap();
        client.persist(key).await.unwrap();
    }
    4
}

pub async fn check_special_keys(client: &Client) {
    let far = client.inspect("far").await.unwrap().expect("the key with a far expiry is there");
    let left = far.ttl.expect("it expires").as_secs() + SystemClock.wall_ms() / 1_000;
    assert!(far.text && left.abs_diff(YEAR_2100_MS / 1_000) < 600, "{far:?}");
    let forever = client.get("forever").await.unwrap().unwrap();
    assert_eq!((forever.value, forever.ttl), (Value::from(Vec::<u8>::new()), None));
    let ask = async |key| client.get_or_fill(key, GetOrFillOptions::default()).await.unwrap();
    let fresh = ask("fresh").await;
    assert!(matches!(fresh, FillAnswer::Hit(Found { ttl: None, .. })), "{fresh:?}");
    let stale =
        until("the stale value is to be filled again", FORMS, async || match ask("stale").await {
            FillAnswer::Fill { found, .. } => Some(found),
            _ => None,
        });
    let stale = stale.await.expect("it is there meanwhile");
    assert_eq!((stale.value, stale.ttl), (Value::from("filled"), None));
}

fn one_node(flags: &'static [&'static str]) -> Shape {
    Shape { nodes: 1, flags, ..Shape::new("memory") }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_key_comes_back_as_it_was() {
    const PLAIN: usize = 600;
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let source = ProcessCluster::start(one_node(&[])).await;
    let client = connect(&source).await;
    fill(&client, PLAIN).await;
    let (longest, largest) = (vec![0xfe; KEY_BYTES_MAX], vec![0xfd; FLAT_VALUE_BYTES_MAX]);
    client.set(&longest, largest.clone()).await.unwrap();
    let keys = PLAIN + 1 + write_special_keys(&client).await;
    let (read_at, before) = (now(), found(&client, PLAIN).await);
    lock(&client).await;
    raftcache(&source, 0, &["backup", "create", path]);

    let target = ProcessCluster::start(one_node(DEFAULT_TTL)).await;
    let restore = |code| {
        let json = crate::restore_differences::restore(&target, path, &[], code);
        ["written", "present", "different", "refused", "locks"]
            .map(|name| json[name].as_u64().unwrap() as usize)
    };
    assert_eq!(restore(0), [keys, 0, 0, 0, 1]);
    let client = connect(&target).await;
    compare(&before, &found(&client, PLAIN).await, now() - read_at);
    check_special_keys(&client).await;
    let found = client.get(&longest).await.unwrap().unwrap();
    assert!(found.value.as_bytes() == largest && found.ttl.is_none());
    // Over live data: a deleted key comes back, a changed one stays, and so does one that is a lock now.
    client.delete("key 2").await.unwrap();
    client.set("key 3", "changed").await.unwrap();
    client.delete("key 4").await.unwrap();
    client.lock("key 4", "somebody", TTL).await.unwrap();
    assert_eq!(restore(1), [1, keys - 3, 2, 0, 1]);
    assert_eq!(client.get("key 2").await.unwrap().unwrap().value, value(2));
    assert_eq!(client.get("key 3").await.unwrap().unwrap().value, Value::from("changed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_moved_during_a_backup_are_counted_once() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let create = ["backup", "create", "--per-shard", dir.path().to_str().unwrap()];
    let cluster = ProcessCluster::start(Shape { shards: SHARDS.0, ..one_node(&[]) }).await;
    fill(&connect(&cluster).await, 600).await;
    raftcache(&cluster, 0, &create);
    interrupt(dir.path());
    raftcache(&cluster, 0, &["shard", "remove", "3"]);
    let made = raftcache(&cluster, 0, &create);
    assert!(made.starts_with("600 keys of 3 shards"), "{made}");
    let table = String::from_utf8(verify(dir.path()).stdout).unwrap();
    let keys = |row: &str| row.split_whitespace().nth(2).unwrap().parse::<usize>().unwrap();
    assert_eq!(table.lines().skip(1).map(keys).sum::<usize>(), 600, "{table}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_backup_restores_nothing_and_reading_deletes_nothing() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let (path, notes) = (dir.path().to_str().unwrap(), dir.path().join("notes.tmp"));
    let cluster = ProcessCluster::start(Shape { shards: SHARDS.0, ..one_node(&[]) }).await;
    let client = connect(&cluster).await;
    fill(&client, 100).await;
    raftcache(&cluster, 0, &["backup", "create", path]);
    client.flush().await.unwrap();
    std::fs::write(&notes, "mine").unwrap();
    let refused = || {
        let restored = ask(&cluster, 0, &["backup", "restore", path]);
        for output in [verify(dir.path()), restored] {
            assert_eq!(output.status.code(), Some(1), "{output:?}");
        }
        assert!(notes.exists(), "a file of the user was deleted");
    };
    // The file of the last part, then its entry in the manifest.
    std::fs::remove_file(dir.path().join("g4-r1.snap")).unwrap();
    refused();
    drop_last_part(dir.path(), false);
    refused();
    assert_eq!(client.size(Default::default()).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_volumes_hold_data_and_backups() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::prepare(Shape { durability: "wal", ..one_node(&[]) });
    let (data, backup) = (cluster.data_dir(0), cluster.dir.path().join("backup"));
    for volume in [&data, &data.join("wal"), &backup] {
        std::fs::create_dir_all(volume.join("lost+found")).unwrap();
    }
    cluster.launch(0);
    cluster.ready(0).await;
    raftcache(&cluster, 0, &["backup", "create", backup.to_str().unwrap()]);
    assert!(verify(&backup).status.success());
    assert!(!data.join("set-aside").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_address_is_named_and_a_paused_node_is_not_waited_for() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::prepare(Shape { shards: 3, ..Shape::new("memory") });
    // As in containers: nothing listens at the advertised addresses.
    let advertised: Vec<_> = free_ports(3, 1).iter().map(|p| format!("127.0.0.1:{p}")).collect();
    for (at, addr) in advertised.iter().enumerate() {
        cluster.launch_with(at, &["--set", &format!("advertise.grpc={addr}")]);
    }
    cluster.all_ready().await;
    until("node 2 leads a shard", FORMS, async || {
        let replicas = cluster.status(1).await.status.replicas;
        replicas.iter().any(|r| r.role == "leader" && r.group.shard().is_some()).then_some(())
    })
    .await;
    let (dir, first) = (cluster.dir.path().to_owned(), cluster.members[0].grpc.clone());
    let path = dir.join("backup").to_str().unwrap().to_owned();
    let create = Process::start("create", &dir, &["backup", "create", &path, "--addr", &first]);
    let named = async || create.err().contains(&advertised[1]).then_some(());
    until("the address of the leader is named", FORMS, named).await;
    create.kill();

    cluster.process(1).signal("STOP");
    let all: Vec<_> = cluster.members.iter().map(|member| member.grpc.as_str()).collect();
    let all = all.join(",");
    for command in ["create", "restore"] {
        // A command that waits for the paused node even once does not end within this test.
        let args = ["backup", command, &path, "--addr", &all, "--timeout-ms", "3600000"];
        let status = Process::start(command, &dir, &args).exit(FORMS).await;
        assert!(
            status.success(),
            "{}",
            std::fs::read_to_string(dir.join(format!("{command}.err"))).unwrap()
        );
    }
}

/// Sends inline commands to the first node, and returns all their replies.
pub async fn redis(cluster: &ProcessCluster, lines: &str) -> String {
    let mut socket = tokio::net::TcpStream::connect(&cluster.members[0].resp).await.unwrap();
    socket.write_all(format!("{lines}\nQUIT\n").as_bytes()).await.unwrap();
    let mut replies = String::new();
    socket.read_to_string(&mut replies).await.unwrap();
    replies.replace("\r\n", " ")
}

/// INV-9.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_transfers_restores_the_right_total() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("wal") }).await;
    let (dir, addr) = (cluster.dir.path(), &cluster.members[1].grpc);
    let path = dir.join("backup").to_str().unwrap().to_owned();
    let for_all =
        |command: &str| Vec::from_iter((0..20).map(|n| format!("{command} {n}\n"))).concat();
    let transfer = format!("MULTI\n{}DECRBY bank 20\nEXEC", for_all("INCR"));
    assert!(redis(&cluster, &transfer).await.contains(":-20"));
    let transfers = async { while redis(&cluster, &transfer).await.contains("*21") {} };
    let create = async {
        Process::start("create", dir, &["backup", "create", &path, "--addr", addr])
            .exit(FORMS)
            .await
    };
    tokio::select! {
        biased;
        () = transfers => panic!("a transfer failed"),
        status = create => assert!(status.success(), "{:?}", std::fs::read_to_string(dir.join("create.err"))),
    }
    let target = ProcessCluster::start(one_node(&[])).await;
    assert!(raftcache(&target, 0, &["backup", "restore", &path]).starts_with("restored 21 keys"));
    let found = redis(&target, &format!("{}GET bank", for_all("GET"))).await;
    let balances = Vec::from_iter(found.split(' ').filter_map(|word| word.parse::<i64>().ok()));
    assert_eq!((balances.len(), balances.iter().sum::<i64>()), (21, 0), "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_come_back_in_their_databases() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let cluster = ProcessCluster::start(one_node(&[])).await;
    let client = connect(&cluster).await;
    let imitation = Database::new(1).unwrap().stored_key("k".into()).to_vec();
    client.set(&imitation, "imitation").await.unwrap();
    redis(&cluster, "SET k a\nSELECT 1\nSET k b\nSELECT 15\nSET k c").await;
    let made = raftcache(&cluster, 0, &["backup", "create", path]);
    assert!(made.starts_with("4 keys"), "{made}");
    assert_eq!(redis(&cluster, "FLUSHALL").await, "+OK +OK ");
    let restored = raftcache(&cluster, 0, &["backup", "restore", path]);
    assert!(restored.starts_with("restored 4 keys"), "{restored}");
    let found = redis(&cluster, "GET k\nSELECT 1\nGET k\nSELECT 15\nGET k").await;
    assert_eq!(found, "$1 a +OK $1 b +OK $1 c +OK ");
    assert_eq!(client.get(&imitation).await.unwrap().unwrap().value, Value::from("imitation"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_pruned_until_a_loss_is_acknowledged() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    // With one shard, the loss is one alarm.
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..one_node(&[]) }).await;
    let backups_after_create = |cluster: &ProcessCluster| {
        raftcache(cluster, 0, &["backup", "create", "--keep", "1", dir.path().to_str().unwrap()]);
        std::fs::read_dir(dir.path()).unwrap().count()
    };
    fill(&connect(&cluster).await, 1).await;
    assert_eq!(backups_after_create(&cluster), 1);
    cluster.kill(0);
    cluster.launch(0);
    cluster.ready(0).await;
    assert_eq!(backups_after_create(&cluster), 2);
    raftcache(&cluster, 0, &["alarm", "ack", "--all"]);
    let is_acknowledged = async || cluster.status(0).await.table.alarms.is_empty().then_some(());
    until("the alarm is gone", FORMS, is_acknowledged).await;
    // The only backup with keys is spared until the cache has some again.
    assert_eq!(backups_after_create(&cluster), 2);
    fill(&connect(&cluster).await, 1).await;
    assert_eq!(backups_after_create(&cluster), 1);
}
