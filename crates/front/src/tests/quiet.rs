//! Redis clients that connect and say nothing, and what `INFO` tells those that wait for a node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_core::types::NodeId;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::metrics::FrontMetrics;
use crate::testing::fake::{FrontEnds, eventually};
use crate::{FrontHandle, FrontLimits, serve_resp};

const DAY: Duration = Duration::from_secs(86_400);

type Socket = BufReader<TcpStream>;

struct Server {
    fronts: FrontEnds,
    address: SocketAddr,
    resp: FrontHandle,
}

impl Server {
    async fn open(limits: FrontLimits) -> Server {
        let fronts = FrontEnds::open_with(limits).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (service, cancel) = (Arc::clone(&fronts.fake), fronts.cancel.clone());
        let resp = serve_resp(listener.into(), service, limits, NodeId(1), &fronts.metrics, cancel);
        Server { fronts, address, resp }
    }

    async fn connect(&self) -> Socket {
        BufReader::new(TcpStream::connect(self.address).await.unwrap())
    }

    /// One connection that has sent nothing, and one that has sent a command.
    async fn unused_and_used(&self) -> (Socket, Socket) {
        // They are accepted in order: the answer shows that both are.
        let (unused, mut used) = (self.connect().await, self.connect().await);
        assert_eq!(ask(&mut used, "PING").await, "+PONG\r\n");
        (unused, used)
    }

    fn closed(&self, reason: &str) -> u64 {
        self.fronts
            .metrics
            .of::<FrontMetrics>()
            .connections_closed
            .with_label_values(&[reason])
            .get()
    }

    async fn close(self) {
        self.fronts.close().await;
        self.resp.await.unwrap().expect("the front end did not panic").unwrap();
    }
}

/// The first line of the answer; empty if the connection is closed.
async fn ask(socket: &mut Socket, command: &str) -> String {
    let mut line = String::new();
    let answered = async {
        socket.write_all(format!("{command}\r\n").as_bytes()).await?;
        socket.read_line(&mut line).await
    };
    if answered.await.is_ok() { line } else { String::new() }
}

/// All of the answer to a command on a connection of its own.
async fn answer(server: &Server, command: &str) -> String {
    let (mut socket, mut text) = (server.connect().await, String::new());
    socket.write_all(format!("{command}\r\nQUIT\r\n").as_bytes()).await.unwrap();
    socket.read_to_string(&mut text).await.unwrap();
    text
}

/// Lets virtual time pass. It jumps by the hour, because the sampler of `INFO` would wake for every second.
async fn pass(mut time: Duration) {
    let hour = DAY / 24;
    tokio::time::pause();
    while time > hour {
        tokio::time::advance(hour).await;
        time -= hour;
    }
    tokio::time::sleep(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_quiet_redis_connection_stays_open_and_a_quiet_http_one_does_not() {
    let server = Server::open(FrontLimits::default()).await;
    let (mut unused, mut used) = server.unused_and_used().await;
    let _http = TcpStream::connect(server.fronts.http_addr).await.unwrap();
    let http_open = || {
        server.fronts.metrics.of::<FrontMetrics>().connections.with_label_values(&["http"]).get()
    };
    eventually("the HTTP connection is accepted", || http_open() == 1).await;
    pass(30 * DAY).await;
    assert_eq!(ask(&mut unused, "PING").await, "+PONG\r\n");
    assert_eq!(ask(&mut used, "PING").await, "+PONG\r\n");
    assert_eq!((http_open(), server.closed("handshake"), server.closed("idle")), (0, 1, 0));
    assert!(answer(&server, "CONFIG GET timeout").await.contains("timeout\r\n$1\r\n0\r\n"));
    server.close().await;
}

#[tokio::test]
async fn time_outs_that_an_operator_sets_close_quiet_redis_connections() {
    let mut limits = FrontLimits::default();
    limits.clients.handshake_timeout = Duration::from_secs(300).into();
    limits.clients.idle_timeout = Duration::from_secs(600).into();
    let server = Server::open(limits).await;
    let (mut unused, mut used) = server.unused_and_used().await;
    pass(DAY).await;
    assert_eq!((server.closed("handshake"), server.closed("idle")), (1, 1));
    assert_eq!(ask(&mut unused, "PING").await + &ask(&mut used, "PING").await, "");
    assert!(answer(&server, "CONFIG GET timeout").await.contains("timeout\r\n$3\r\n600\r\n"));
    server.close().await;
}

#[tokio::test]
async fn half_a_first_command_is_not_quiet() {
    let mut limits = FrontLimits::default();
    limits.clients.stall_timeout = Duration::from_millis(100);
    let server = Server::open(limits).await;
    let mut half = server.connect().await;
    half.write_all(b"*2\r\n$4\r\nECHO\r\n$1000\r\nhalf").await.unwrap();
    eventually("it is closed", || server.closed("stalled") == 1).await;
    server.close().await;
}

#[tokio::test]
async fn a_quiet_connection_makes_room_when_connections_run_short() {
    let mut in_all = FrontLimits::default();
    in_all.clients.connections_max = 2;
    let mut by_address = FrontLimits::default();
    by_address.clients.connections_per_address_max = 2;
    for limits in [in_all, by_address] {
        let server = Server::open(limits).await;
        let (mut unused, mut used) = server.unused_and_used().await;
        pass(DAY).await;
        let mut new = server.connect().await;
        assert_eq!(ask(&mut new, "PING").await, "+PONG\r\n");
        assert_eq!(unused.read(&mut [0]).await.unwrap(), 0, "it is closed without being asked");
        assert_eq!(ask(&mut used, "PING").await, "+PONG\r\n");
        assert_eq!(server.closed("reclaimed"), 1);
        server.close().await;
    }
}

#[tokio::test]
async fn info_says_loading_only_before_the_first_table() {
    let server = Server::open(FrontLimits::default()).await;
    server.fronts.fake.ready.store(false, Ordering::SeqCst);
    assert!(answer(&server, "INFO").await.contains("\r\nloading:0\r\n"));
    *server.fronts.fake.table.lock() = Arc::default();
    assert!(answer(&server, "INFO").await.contains("\r\nloading:1\r\n"));
    server.close().await;
}
