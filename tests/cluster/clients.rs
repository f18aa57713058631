//! `CLIENT` commands and redirected invalidations between the clients of three nodes.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::Connection;

use crate::blocked::{call, connect, receive, send};
use crate::half_a_turn;

fn id_of(connection: &mut Connection) -> u64 {
    call(connection, "CLIENT ID")
}

fn error_of(connection: &mut Connection, line: &str) -> String {
    send(connection, line);
    let error = receive::<()>(connection).expect_err(line);
    format!("{} {error}", error.code().unwrap_or_default())
}

fn is_closed(connection: &mut Connection) -> bool {
    receive::<()>(connection).is_err_and(|error| error.is_connection_dropped())
}

async fn until_blocked(admin: &mut Connection, id: u64) {
    let list = format!("CLIENT LIST ID {id}");
    let is_blocked = async || call::<String>(admin, &list).contains(" flags=b ").then_some(());
    until("the client is blocked", FORMS, is_blocked).await;
}

fn ids_are_unique(cluster: &ProcessCluster) {
    let mut clients = [0, 1, 2, 0, 1, 2].map(|at| connect(cluster, at));
    let ids = BTreeSet::from_iter(clients.iter_mut().map(id_of));
    assert!(ids.len() == clients.len() && ids.iter().all(|id| *id < 1 << 53), "{ids:?}");
    let hello: Vec<redis::Value> = call(&mut clients[1], "HELLO 2");
    assert!(hello.contains(&redis::Value::Int(id_of(&mut clients[1]).cast_signed())), "{hello:?}");
}

async fn an_id_names_its_client_at_every_node(cluster: &ProcessCluster) {
    let (admin, client) = (&mut connect(cluster, 0), &mut connect(cluster, 1));
    let id = id_of(client);
    let listed: String = call(admin, &format!("CLIENT LIST ID {id}"));
    assert!(listed.starts_with(&format!("id={id} ")) && listed.lines().count() == 1, "{listed}");
    send(client, "BLPOP jobs 0");
    until_blocked(admin, id).await;
    assert_eq!(call::<u64>(admin, &format!("CLIENT UNBLOCK {id} ERROR")), 1);
    assert_eq!(receive::<()>(client).unwrap_err().code(), Some("UNBLOCKED"));
    assert_eq!(call::<u64>(admin, &format!("CLIENT KILL ID {id} TYPE pubsub")), 0);
    assert_eq!(call::<u64>(admin, &format!("CLIENT KILL ID {id}")), 1);
    assert!(is_closed(client));
    assert_eq!(call::<u64>(admin, &format!("CLIENT KILL ID {id}")), 0);
}

async fn filters_cover_all_nodes_except_for_a_cluster_client(cluster: &ProcessCluster) {
    let admin = &mut connect(cluster, 0);
    call::<()>(admin, "ACL SETUSER app on >secret ~* +@all -@admin");
    let mut apps = [0, 1, 2].map(|at| connect(cluster, at));
    for app in &mut apps {
        let log_in = async || redis::cmd("AUTH").arg(&["app", "secret"]).exec(app).ok();
        until("the node knows the user", FORMS, log_in).await;
    }
    for line in ["CLIENT KILL USER default", "CLIENT PAUSE 600000", "CLIENT LIST"] {
        assert!(error_of(&mut apps[1], line).contains("NOPERM"), "{line}");
    }
    assert_eq!(call::<String>(admin, "CLIENT LIST USER app").lines().count(), 3);
    call::<()>(admin, "CLIENT REDIRECT MOVED");
    assert_eq!(call::<String>(admin, "CLIENT LIST USER app").lines().count(), 1);
    assert_eq!(call::<u64>(admin, "CLIENT KILL USER app"), 1);
    call::<()>(admin, "CLIENT REDIRECT FORWARD");
    assert_eq!(call::<u64>(admin, "CLIENT KILL USER app"), 2);
    assert!(apps.iter_mut().all(is_closed));
}

/// More than one page.
fn a_long_list_has_each_client_once(cluster: &ProcessCluster) {
    let _clients = Vec::from_iter((0..300).map(|_| {
        let mut client = RawClient::connect(cluster, 1);
        client.ask("CLIENT SETNAME many", "+OK");
        client
    }));
    let listed: String = call(&mut connect(cluster, 0), "CLIENT LIST NAME many");
    let ids = BTreeSet::from_iter(listed.lines().map(|line| line.split(' ').next()));
    assert_eq!((listed.lines().count(), ids.len()), (300, 300));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_all_nodes_are_listed_unblocked_and_killed() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { patient: true, ..Shape::new("wal") }).await;
    ids_are_unique(&cluster);
    an_id_names_its_client_at_every_node(&cluster).await;
    a_long_list_has_each_client_once(&cluster);
    filters_cover_all_nodes_except_for_a_cluster_client(&cluster).await;

    let (admin, old) = (&mut connect(&cluster, 0), id_of(&mut connect(&cluster, 2)));
    cluster.kill(2);
    assert!(error_of(admin, &format!("CLIENT KILL ID {old}")).contains("UNKNOWN"));
    let is_listed = async || redis::cmd("CLIENT").arg("LIST").exec(admin).ok();
    until("the list leaves the node out", FORMS, is_listed).await;
    cluster.launch(2);
    cluster.ready(2).await;
    let mut later = [2; 16].map(|at| connect(&cluster, at));
    assert!(later.iter_mut().all(|client| id_of(client) != old));
    assert_eq!(call::<u64>(&mut later[0], &format!("CLIENT KILL ID {old}")), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_the_clients_of_all_nodes_and_of_one_that_restarts() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    let (admin, writer) = (&mut connect(&cluster, 0), &mut connect(&cluster, 1));
    let id = id_of(writer);
    call::<()>(admin, "CLIENT PAUSE 600000 WRITE");
    send(writer, "INCR n");
    until_blocked(admin, id).await;

    cluster.kill(2);
    cluster.launch(2);
    cluster.ready(2).await;
    // The node learns of the pause a moment after its start. Until then, these writes change nothing.
    let (late, reader) = (&mut connect(&cluster, 2), &mut connect(&cluster, 2));
    let list = format!("CLIENT LIST ID {}", id_of(late));
    until("the node is paused", FORMS, async || {
        send(late, "DEL absent");
        call::<String>(reader, &list).contains(" flags=b ").then_some(())
    })
    .await;
    assert_eq!(call::<Option<u64>>(reader, "GET n"), None);
    call::<()>(reader, "CLIENT UNPAUSE");
    assert_eq!(receive::<u64>(writer).unwrap(), 1);
    assert_eq!(call::<u64>(admin, "INCR n"), 2);
}

/// Shows pushes as they are on the wire.
struct RawClient(TcpStream);

impl RawClient {
    fn connect(cluster: &ProcessCluster, at: usize) -> Self {
        let socket = TcpStream::connect(&cluster.members[at].resp).unwrap();
        socket.set_read_timeout(Some(FORMS)).unwrap();
        RawClient(socket)
    }

    /// Reads up to the first of these texts. Returns what came before it, and which one it is.
    fn read_to(&mut self, texts: &[&str]) -> (String, usize) {
        let (mut read, mut byte) = (String::new(), [0]);
        loop {
            self.0.read_exact(&mut byte).unwrap_or_else(|error| panic!("{error} after {read:?}"));
            read.push(byte[0].into());
            assert!(!read.ends_with("-ERR"), "{read:?}");
            if let Some(at) = texts.iter().position(|text| read.ends_with(text)) {
                return (read[..read.len() - texts[at].len()].to_owned(), at);
            }
        }
    }

    fn ask(&mut self, lines: &str, end: &str) -> String {
        self.0.write_all(format!("{lines}\r\n").as_bytes()).unwrap();
        self.read_to(&[&format!("{end}\r\n")]).0
    }
}

/// The message of RESP2 that invalidates everything.
const EVERYTHING: &str = "__redis__:invalidate\r\n$-1\r\n";

/// A subscriber of RESP2 at node `to`, its id, and a client of RESP3 at node `from` that redirects to it and has read `key`.
fn redirect(
    cluster: &ProcessCluster,
    [from, to]: [usize; 2],
    key: &str,
) -> (RawClient, String, RawClient) {
    let (mut target, mut tracker) =
        (RawClient::connect(cluster, to), RawClient::connect(cluster, from));
    let id = target.ask("CLIENT ID", "")[1..].to_owned();
    target.ask("SUBSCRIBE __redis__:invalidate", ":1");
    tracker.ask(&format!("HELLO 3\r\nCLIENT TRACKING ON REDIRECT {id}"), "+OK");
    tracker.ask(&format!("GET {key}\r\nPING"), "+PONG");
    (target, id, tracker)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidations_are_redirected_to_another_node_until_the_target_closes() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape::new("memory")).await;
    let writer = &mut connect(&cluster, 2);
    // A busy node may invalidate everything instead.
    let (target, id, mut tracker) = until("the key is named", FORMS, async || {
        let (mut target, id, tracker) = redirect(&cluster, [0, 1], "key");
        call::<()>(writer, "SET key 1");
        let is_named = target.read_to(&["*1\r\n$3\r\nkey\r\n", EVERYTHING]).1 == 0;
        is_named.then_some((target, id, tracker))
    })
    .await;

    assert_eq!(call::<u64>(writer, &format!("CLIENT KILL ID {id}")), 1);
    drop(target);
    tracker.ask("GET key\r\nPING", "+PONG");
    call::<()>(writer, "SET key 2");
    tracker.read_to(&[&format!("tracking-redir-broken\r\n:{id}\r\n")]);
    assert!(tracker.ask("CLIENT TRACKINGINFO\r\nPING", "+PONG").contains("broken_redirect"));
    let refused = error_of(writer, &format!("CLIENT TRACKING ON REDIRECT {id}"));
    assert!(refused.contains("does not exist"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redirected_cache_learns_that_either_node_hangs() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    let (mut target, _, _hung_tracker) = redirect(&cluster, [0, 1], "a");
    let (_hung_target, _, mut tracker) = redirect(&cluster, [2, 0], "b");
    cluster.process(0).signal("STOP");
    target.read_to(&[EVERYTHING]);
    tracker.0.read_to_end(&mut Vec::new()).expect("the node closes the connection");
}
