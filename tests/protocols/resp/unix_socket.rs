//! `listen.unix_socket`.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use raftcache_node::config::{Config, SocketMode};
use raftcache_node::serve;
use raftcache_test_support::harness::FORMS;
use raftcache_test_support::process::until;
use tokio::io::BufReader;
use tokio::net::TcpStream;

use crate::resp::client::{Client, Reply, bulk, ok};
use crate::resp::nodes::Nodes;

fn connect(path: &Path) -> Client {
    let socket = UnixStream::connect(path).unwrap();
    socket.set_nonblocking(true).unwrap();
    let (reader, writer) = TcpStream::from_std(OwnedFd::from(socket).into()).unwrap().into_split();
    Client { reader: BufReader::new(reader), writer }
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_socket_serves_as_the_plain_port_does() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("redis.sock");
    let nodes = Nodes::start(1, |config| {
        config.listen.unix_socket.clone_from(&path);
        config.listen.unix_socket_mode = SocketMode(0o770);
        (config.clients.connections_max, config.cluster.shard_size_max) = (3, 64 << 20);
        config.clients.connections_per_address_max = 3;
    })
    .await;
    assert_eq!(mode(&path), 0o770);
    let (mut unix, mut tcp, name) = (connect(&path), nodes.client(0).await, path.to_str().unwrap());
    let large = "v".repeat(3 << 20);
    assert_eq!(unix.call(&["SET", "k", &large]).await, ok());
    assert!(unix.ask("GET k").await == bulk(&large));
    let line = unix.ask("CLIENT INFO").await;
    assert!(line.text().contains(&format!(" addr={name}:0 laddr={name}:0 ")), "{line:?}");
    assert_eq!(tcp.ask("CONFIG GET unixsocket").await.items()[1], bulk(name));
    assert_eq!(tcp.ask("CONFIG GET unixsocketperm").await.items()[1], bulk("770"));

    let mut blocked = connect(&path);
    blocked.send(b"BLPOP jobs 0\r\n").await;
    let mut is_blocked = async || tcp.ask("CLIENT LIST").await.text().contains(" flags=bU ");
    until("the client is blocked", FORMS, async || is_blocked().await.then_some(())).await;
    assert_eq!(unix.ask("PING").await.text(), "PONG");
    assert_eq!(connect(&path).rest().await, "", "the socket and the port share their limit");
    drop(blocked);
    until("the client is gone", FORMS, async || (!is_blocked().await).then_some(())).await;
    assert_eq!(tcp.ask("RPUSH jobs one").await, Reply::Integer(1));

    assert_eq!(tcp.ask("CONFIG SET slowlog-log-slower-than 0").await, ok());
    assert_eq!(tcp.ask("MONITOR").await, ok());
    assert_eq!(unix.ask("LPOP jobs").await, bulk("one"));
    assert!(tcp.reply().await.text().ends_with(&format!(r#"[0 unix:{name}] "LPOP" "jobs""#)));
    assert_eq!(unix.ask("SLOWLOG GET 1").await.items()[0].items()[4], bulk(&format!("{name}:0")));
    nodes.stop().await;
    assert!(!path.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_hold_on_the_socket_of_a_node_with_tls() {
    let dir = tempfile::tempdir().unwrap();
    let [path, tls, users] = ["redis.sock", "tls", "users"].map(|name| dir.path().join(name));
    raftcache_cli::cert::create_for_localhost(&tls).unwrap();
    std::fs::write(&users, "user default on >a ~* +@all\nuser app on >b ~mine +@all\n").unwrap();
    let nodes = Nodes::start(1, |config| {
        config.listen.unix_socket.clone_from(&path);
        config.auth.acl_file.clone_from(&users);
        (config.tls.cert, config.tls.key) = (tls.join("node.crt"), tls.join("node.key"));
        config.tls.ca = tls.join("ca.crt");
    })
    .await;
    assert_eq!(mode(&path), 0o700);
    assert!(nodes.client(0).await.ask("PING").await.text().contains("requires TLS"));
    let (mut app, mut admin) = (connect(&path), connect(&path));
    assert!(app.ask("GET mine").await.text().starts_with("NOAUTH"));
    assert_eq!(app.ask("AUTH app b").await, ok());
    assert_eq!(app.ask("SET mine 1").await, ok());
    assert!(app.ask("GET theirs").await.text().starts_with("NOPERM"));
    assert_eq!(admin.ask("AUTH a").await, ok());
    let address = format!("{}:0", path.display());
    let kill = ["CLIENT", "KILL", "ADDR", &address, "LADDR", &address];
    assert_eq!(admin.call(&kill).await, Reply::Integer(1));
    assert_eq!(app.rest().await, "");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_removes_no_file_but_a_dead_socket_and_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let [live, dead, notes, deep] =
        ["live", "dead", "notes", "missing/socket"].map(|name| dir.path().join(name));
    let _other = UnixListener::bind(&live).unwrap();
    tokio::net::UnixSocket::new_stream().unwrap().bind(&dead).unwrap();
    std::fs::write(&notes, "kept").unwrap();
    for (path, why) in [(&live, "another process"), (&notes, "no socket"), (&deep, "the directory")]
    {
        let mut config = Config::for_tests();
        config.node.data_dir = dir.path().join(why);
        config.listen.unix_socket.clone_from(path);
        let error = format!("{:#}", serve::start(&config).await.err().unwrap());
        assert!(error.starts_with("listen.unix_socket") && error.contains(why), "{error}");
    }
    assert_eq!(std::fs::read_to_string(notes).unwrap(), "kept");

    let nodes = Nodes::start(1, |config| config.listen.unix_socket.clone_from(&dead)).await;
    assert_eq!(connect(&dead).ask("SET k v").await, ok());
    std::fs::rename(live, &dead).unwrap();
    nodes.stop().await;
    UnixStream::connect(dead).expect("the other process keeps its socket");
}
