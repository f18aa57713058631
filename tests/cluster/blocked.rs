//! Blocked clients while leaders die, nodes stop or pause, and rights change.

use std::io::Write as _;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::{Connection, FromRedisValue, RedisResult};

use crate::half_a_turn;

pub fn connect(cluster: &ProcessCluster, at: usize) -> Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[at].resp)).unwrap();
    let connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(FORMS)).unwrap();
    connection
}

pub fn send(connection: &mut Connection, line: &str) {
    connection.send_packed_command(format!("{line}\r\n").as_bytes()).unwrap();
}

pub fn receive<T: FromRedisValue>(connection: &mut Connection) -> RedisResult<T> {
    Ok(redis::from_redis_value(connection.recv_response()?.extract_error()?)?)
}

pub fn call<T: FromRedisValue>(connection: &mut Connection, line: &str) -> T {
    send(connection, line);
    receive(connection).expect(line)
}

/// Runs the lines on a new connection, and returns it once the last one has blocked.
async fn block(cluster: &ProcessCluster, at: usize, lines: &[&str]) -> Connection {
    let (mut connection, mut control) = (connect(cluster, at), connect(cluster, at));
    let id: u64 = call(&mut connection, "CLIENT ID");
    let (last, earlier) = lines.split_last().unwrap();
    earlier.iter().for_each(|line| call(&mut connection, line));
    send(&mut connection, last);
    let list = format!("CLIENT LIST ID {id}");
    let is_blocked =
        async || call::<String>(&mut control, &list).contains(" flags=b ").then_some(());
    until("the client is blocked", FORMS, is_blocked).await;
    connection
}

/// A cluster client pauses only its own node.
fn pause_node(cluster: &ProcessCluster, at: usize) {
    let admin = &mut connect(cluster, at);
    call::<()>(admin, "CLIENT REDIRECT MOVED");
    call::<()>(admin, "CLIENT PAUSE 600000 WRITE");
}

fn popped(connection: &mut Connection) -> String {
    receive::<(String, String)>(connection).unwrap().1
}

pub async fn leader(cluster: &ProcessCluster) -> usize {
    until("the shard has a leader", FORMS, async || {
        for at in cluster.up() {
            let replicas = cluster.status(at).await.status.replicas;
            if replicas
                .iter()
                .any(|replica| replica.group.shard().is_some() && replica.role == "leader")
            {
                return Some(at);
            }
        }
        None
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_outlive_their_leader_and_a_stopping_node_tells_its_own() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let old = leader(&cluster).await;
    let (one, two) = ((old + 1) % 3, (old + 2) % 3);
    let mut waiters = Vec::new();
    for at in [one, two, one, two] {
        waiters.push(block(&cluster, at, &["BLPOP q 0"]).await);
    }
    let mut unserved = block(&cluster, one, &["BZPOPMIN z 0"]).await;
    cluster.kill(old);
    leader(&cluster).await;
    let control = &mut connect(&cluster, two);
    call::<()>(control, "RPUSH q a b c d e");
    let mut elements: Vec<String> = waiters.iter_mut().map(popped).collect();
    elements.sort();
    assert_eq!(elements, ["a", "b", "c", "d"]);
    assert_eq!(call::<Vec<String>>(control, "LRANGE q 0 -1"), ["e"]);

    cluster.stop(one).await;
    let error = receive::<()>(&mut unserved).unwrap_err();
    assert!(error.is_connection_dropped(), "INV-10: {error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_pops_nothing_while_paused_or_without_its_rights() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape::new("memory")).await;
    let (here, there) = (&mut connect(&cluster, 0), &mut connect(&cluster, 1));
    let mut paused = block(&cluster, 0, &["BLPOP q 0"]).await;
    let mut younger = block(&cluster, 1, &["BLPOP q 0"]).await;
    pause_node(&cluster, 0);
    call::<()>(there, "RPUSH q a");
    assert_eq!(popped(&mut younger), "a");
    call::<()>(there, "RPUSH q b");
    call::<()>(here, "CLIENT UNPAUSE");
    assert_eq!(popped(&mut paused), "b");

    call::<()>(here, "ACL SETUSER worker on >secret ~q +@all");
    let mut revoked = block(&cluster, 0, &["AUTH worker secret", "BLPOP q 0"]).await;
    call::<()>(here, "ACL SETUSER worker resetkeys");
    call::<()>(here, "RPUSH q c");
    assert_eq!(receive::<()>(&mut revoked).unwrap_err().code(), Some("NOPERM"));
    assert_eq!(call::<u64>(here, "LLEN q"), 1);

    call::<()>(here, "ACL SETUSER worker ~empty");
    let mut resting = block(&cluster, 0, &["AUTH worker secret", "BLPOP empty 0"]).await;
    call::<()>(here, "ACL SETUSER worker resetkeys");
    assert_eq!(receive::<()>(&mut resting).unwrap_err().code(), Some("NOPERM"));
}

/// The kill races with the pop. Whichever wins, the element is with the client or in the list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_client_gets_the_element_that_it_has_popped() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let at = leader(&cluster).await;
    let control = &mut connect(&cluster, at);
    for round in 0..16 {
        let mut victim = block(&cluster, at, &["BLPOP q 0"]).await;
        call::<()>(control, "RPUSH q x");
        (0..round % 4).for_each(|_| call::<()>(control, "PING"));
        call::<()>(control, "CLIENT KILL TYPE normal");
        let has_element = receive::<(String, String)>(&mut victim).is_ok();
        assert_eq!(call::<u64>(control, "DEL q"), u64::from(!has_element), "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_on_several_shards_outlives_their_leaders() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 3, ..Shape::new("wal") }).await;
    let old = leader(&cluster).await;
    let (keys, mut waiters) = (["a", "b", "c", "d", "e", "f"], Vec::new());
    let line = format!("BLPOP {} 0", keys.join(" "));
    for number in 0..keys.len() {
        waiters.push(block(&cluster, (old + 1 + number % 2) % 3, &[line.as_str()]).await);
    }
    cluster.kill(old);
    let control = &mut connect(&cluster, (old + 1) % 3);
    for key in keys {
        until("the key has a leader", FORMS, async || {
            send(control, &format!("LLEN {key}"));
            receive::<u64>(control).ok()
        })
        .await;
        call::<()>(control, &format!("RPUSH {key} {key}"));
    }
    let mut elements: Vec<String> = waiters.iter_mut().map(popped).collect();
    elements.sort();
    assert_eq!(elements, keys);
    assert_eq!(call::<u64>(control, &format!("EXISTS {}", keys.join(" "))), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_is_neither_idle_nor_slow() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "clients.idle_timeout=3s", "--set", "slowlog.threshold=3s"];
    let cluster = ProcessCluster::start(Shape { nodes: 1, flags, ..Shape::new("memory") }).await;
    let mut waiter = block(&cluster, 0, &["BLPOP q 0"]).await;
    // The end of a younger connection shows that the wait has outlasted both settings.
    let mut idle = std::net::TcpStream::connect(&cluster.members[0].resp).unwrap();
    idle.set_read_timeout(Some(FORMS)).unwrap();
    idle.write_all(b"PING\r\n").unwrap();
    assert_eq!(std::io::read_to_string(idle).unwrap(), "+PONG\r\n");
    let control = &mut connect(&cluster, 0);
    call::<()>(control, "SLOWLOG RESET");
    call::<()>(control, "RPUSH q x");
    assert_eq!(popped(&mut waiter), "x");
    assert_eq!(call::<u64>(&mut waiter, "SLOWLOG LEN"), 0);
}

/// python-redis-lock wakes its waiters through a list with a TTL of 1 s, which an outage can outlast.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_ends_if_its_element_expires_before_the_pop() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("memory") }).await;
    let (here, there) = (&mut connect(&cluster, 0), &mut connect(&cluster, 1));
    let mut waiters = Vec::new();
    for line in ["BLPOP a 0", "BLMOVE b taken LEFT LEFT 0", "BZPOPMIN c 0"] {
        waiters.push(block(&cluster, 0, &[line]).await);
    }
    let mut of_other_type = block(&cluster, 0, &["BLPOP c 0"]).await;
    let mut beside_ready = block(&cluster, 0, &["BLPOP a {a}ready 0"]).await;
    let mut over_shards = block(&cluster, 0, &["BLPOP a b ready 0"]).await;
    pause_node(&cluster, 0);
    call::<()>(there, "RPUSH {a}ready kept");
    call::<()>(there, "RPUSH ready kept");
    for line in ["RPUSH a x", "RPUSH b x", "ZADD c 1 x", "EXPIRE a 1", "EXPIRE b 1", "EXPIRE c 1"] {
        call::<()>(there, line);
    }
    let are_gone = async || (call::<u64>(there, "EXISTS a b c") == 0).then_some(());
    until("the keys have expired", FORMS, are_gone).await;
    call::<()>(here, "CLIENT UNPAUSE");
    let mut later = block(&cluster, 2, &["BLPOP a 0"]).await;
    for waiter in &mut waiters {
        assert_eq!(receive::<redis::Value>(waiter).unwrap(), redis::Value::Nil);
    }
    assert_eq!(popped(&mut beside_ready), "kept");
    // The notice of one shard races with the answer of the other. After a nil, the element is still there.
    let delivered = receive::<Option<(String, String)>>(&mut over_shards).unwrap();
    let mut elements: Vec<String> = call(there, "LRANGE ready 0 -1");
    elements.extend(delivered.map(|(_, element)| element));
    assert_eq!(elements, ["kept"]);
    // This timeout outlasts the next check of the two that have missed nothing.
    assert_eq!(call::<redis::Value>(there, "BLPOP unused 1.5"), redis::Value::Nil);
    call::<()>(there, "RPUSH a y");
    call::<()>(there, "RPUSH c z");
    assert_eq!([popped(&mut later), popped(&mut of_other_type)], ["y", "z"]);
}

/// Increments `n` until the connection ends. Returns the number of replies.
fn increment_until_closed(mut connection: Connection) -> u64 {
    let mut replies = 0;
    loop {
        match redis::cmd("INCR").arg("n").query::<u64>(&mut connection) {
            Ok(_) => replies += 1,
            Err(error) if error.is_io_error() => return replies,
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_closes_sentinel_clients_without_an_error_or_a_lost_reply() {
    let _turn = half_a_turn().await;
    let mut cluster =
        ProcessCluster::with_sentinels(Shape { shards: 1, ..Shape::new("wal") }).await;
    let at = leader(&cluster).await;
    let address = format!("redis://{}", cluster.members[at].resp_sentinel.as_ref().unwrap());
    let client = redis::Client::open(address).unwrap();
    let (mut blocked, mut control) = (client.get_connection().unwrap(), connect(&cluster, at));
    send(&mut blocked, "BLPOP q 0");
    let writers = [(); 8].map(|()| {
        let connection = client.get_connection().unwrap();
        std::thread::spawn(move || increment_until_closed(connection))
    });
    until("the clients are busy", FORMS, async || {
        let is_blocked = call::<String>(&mut control, "CLIENT LIST").contains(" flags=b ");
        (is_blocked && call::<u64>(&mut control, "INCRBY n 0") > 50).then_some(())
    })
    .await;
    cluster.stop(at).await;
    let replies: u64 = writers.into_iter().map(|writer| writer.join().unwrap()).sum();
    assert_eq!(call::<u64>(&mut connect(&cluster, (at + 1) % 3), "GET n"), replies);
    assert!(receive::<()>(&mut blocked).unwrap_err().is_io_error());
}
