//! `raftcache lock list` and `break`, at a node that leads only some of the shards.

use std::time::Duration;

use raftcache_admin_model::LocksPage;
use raftcache_client::{Batch, Client, Options, Transacted, Watch};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::half_a_turn;
use crate::orders::{ask, raftcache};

pub(super) const HOUR: Duration = Duration::from_secs(3_600);

pub(super) async fn connect(cluster: &ProcessCluster) -> Client {
    let seeds = cluster.members.iter().map(|node| node.grpc.clone());
    Client::connect(Options { deadline: Duration::from_secs(60), ..Options::new(seeds) })
        .await
        .unwrap()
}

pub(super) fn list(cluster: &ProcessCluster, at: usize, args: &[&str]) -> LocksPage {
    let args = [&["lock", "list", "--json"][..], args].concat();
    serde_json::from_str(&raftcache(cluster, at, &args)).unwrap()
}

fn keys(page: &LocksPage) -> Vec<&str> {
    page.locks.iter().map(|lock| lock.key.as_str()).collect()
}

/// The exit code and both outputs.
fn outcome(cluster: &ProcessCluster, line: &str) -> (i32, String) {
    let output = ask(cluster, 1, &Vec::from_iter(line.split(' ')));
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_listed_and_broken() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 3, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    pages_have_each_lock_once(&cluster, &client).await;
    names_stay_text_in_every_database(&cluster, &client).await;
    a_break_fences_the_holder_and_serves_a_waiter(&cluster, &client).await;
    for (line, part) in [
        ("lock list --cursor 99:", "cursor"),
        ("lock list --database 16", "0 to 15"),
        ("lock break k --database 16", "0 to 15"),
        ("lock break k --grace-ms 25h", "at most 86400000"),
        (&*format!("lock break {}", "k".repeat(16_385)), "at most 16384"),
    ] {
        let (code, said) = outcome(&cluster, line);
        assert!(code == 2 && said.contains(part), "{said}");
    }
    let log = cluster.process(1).err();
    let is_break = |line: &str| line.contains("break a lock") && line.contains(": job:0007");
    assert!(log.lines().any(|line| is_break(line) && line.contains("default")), "{log}");
    let events = cluster.page(1, "/admin/events").await.1;
    assert!(events.contains("a lock of database 0") && !events.contains("job:"), "{events}");
}

async fn pages_have_each_lock_once(cluster: &ProcessCluster, client: &Client) {
    assert_eq!(raftcache(cluster, 1, &["lock", "list"]), "no lock is held\n");
    // More than one page of the shards.
    let names = Vec::from_iter((0..1_100).map(|at| format!("job:{at:04}")));
    for names in names.chunks(100) {
        let mut batch = Batch::new();
        for name in names {
            batch.lock(name, "worker", HOUR);
        }
        client.batch(&batch).await.into_iter().collect::<Result<Vec<_>, _>>().unwrap();
    }
    client.set("job:value", "v").await.unwrap();
    client.lock("job:brief", "worker", Duration::from_millis(1)).await.unwrap();
    until("an expired lock is not listed", FORMS, async || {
        list(cluster, 1, &["job:b"]).locks.is_empty().then_some(())
    })
    .await;
    let all = list(cluster, 1, &["--limit", "5000"]);
    assert!(keys(&all) == names && all.cursor.is_none(), "{:?}", keys(&all));
    assert!(all.locks.iter().all(|lock| (1..=3_600_000).contains(&lock.ttl_ms)));
    let first = list(cluster, 0, &[]);
    let rest = list(cluster, 2, &["--limit", "100", "--cursor", first.cursor.as_deref().unwrap()]);
    assert!([keys(&first), keys(&rest)].concat() == names && rest.cursor.is_none());
    assert_eq!(keys(&list(cluster, 1, &["job:109"])), names[1_090..]);
}

async fn names_stay_text_in_every_database(cluster: &ProcessCluster, client: &Client) {
    let token = client.lock(b"odd\n\xff", "\x1b[2J", HOUR).await.unwrap().token().unwrap();
    let redis = redis::Client::open(format!("redis://{}/3", cluster.members[0].resp)).unwrap();
    let mut redis = redis.get_connection().unwrap();
    let other: u64 =
        redis::cmd("LOCK.ACQUIRE").arg(&["odd", "me", "3600000"]).query(&mut redis).unwrap();
    let table = raftcache(cluster, 1, &["lock", "list", "odd"]);
    let rows = table.lines().map(|row| Vec::from_iter(row.split_whitespace().take(4)).join(" "));
    let expected = [
        "KEY DB OWNER TOKEN".to_owned(),
        format!(r"odd\n\xff 0 \u{{1b}}[2J {token}"),
        format!("odd 3 me {other}"),
    ];
    assert_eq!(Vec::from_iter(rows), expected);
    assert_eq!(keys(&list(cluster, 1, &["--database", "3"])), ["odd"]);
    assert_eq!(outcome(cluster, "lock break odd").0, 1, "database 0 has only a longer key");
    assert_eq!(outcome(cluster, "lock break odd --database 3 --grace-ms 0").0, 0);
    assert_eq!(keys(&list(cluster, 1, &["odd"])), [r"odd\n\xff"]);
}

async fn a_break_fences_the_holder_and_serves_a_waiter(cluster: &ProcessCluster, client: &Client) {
    let key = "job:0007";
    let token = client.lock(key, "worker", HOUR).await.unwrap().token().unwrap();
    for nothing in
        ["absent".to_owned(), "job:value".to_owned(), format!("{key} --token {}", token + 1)]
    {
        let (code, said) = outcome(cluster, &format!("lock break {nothing}"));
        assert!(code == 1 && said.starts_with("nothing was broken"), "{nothing}: {said}");
    }
    let waiter = client.clone();
    let waiter = raftcache_client::shared::task::spawn("waiter", async move {
        waiter.lock_waiting(key, "next", HOUR, HOUR).await.unwrap().token().unwrap()
    });
    let order = format!("lock break {key} --token {token} --grace-ms 200");
    assert_eq!(
        outcome(cluster, &order),
        (0, format!("broke the lock of worker with token {token}\n"))
    );
    assert_eq!(client.renew(key, "worker", token, HOUR).await.unwrap().token(), None);
    let mut write = Batch::new();
    write.set("job:value", "late");
    let written = client.atomic(&write, &[Watch::new(key, token)]).await.unwrap();
    assert!(matches!(written, Transacted::Aborted { .. }), "{written:?}");
    let next = waiter.await.unwrap().unwrap();
    assert!(next > token);
    assert_eq!(outcome(cluster, &order).0, 1, "a repeat spares the next holder");
    assert_eq!(list(cluster, 1, &[key]).locks[0].token, next.to_string());
}
