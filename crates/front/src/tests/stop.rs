//! A front end that stops: whoever has sent something is answered, or told that nothing of it was done. A Redis client
//! is told by the end of its connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::task::spawn;
use raftcache_client::pb;
use raftcache_core::types::NodeId;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::testing::fake::{FrontEnds, eventually};
use crate::{FrontLimits, serve_resp};

/// The number of clients for each protocol.
const CLIENTS: usize = 8;
const ROUNDS: usize = 5;

/// Asks for one thing after the other until it is told to go; otherwise what it met.
async fn resp(address: SocketAddr, answered: Arc<AtomicUsize>) -> Result<(), String> {
    let mut socket = BufReader::new(TcpStream::connect(address).await.unwrap());
    socket.get_ref().set_nodelay(true).unwrap();
    loop {
        let mut line = String::new();
        socket.write_all(b"SET k v\r\n").await.map_err(|error| format!("RESP: {error}"))?;
        socket.read_line(&mut line).await.map_err(|error| format!("RESP: {error}"))?;
        match line.as_str() {
            "+OK\r\n" => answered.fetch_add(1, Ordering::Relaxed),
            "" => return Ok(()),
            other => return Err(format!("RESP: {other:?} for an answer")),
        };
    }
}

async fn http(address: SocketAddr, answered: Arc<AtomicUsize>) -> Result<(), String> {
    let mut socket = BufReader::new(TcpStream::connect(address).await.unwrap());
    socket.get_ref().set_nodelay(true).unwrap();
    let failed = |error: std::io::Error| format!("HTTP: {error}");
    loop {
        let put = b"PUT /cache/k HTTP/1.1\r\nhost: n\r\ncontent-length: 1\r\n\r\n1";
        socket.write_all(put).await.map_err(failed)?;
        let (mut length, mut last) = (0, false);
        loop {
            let mut line = String::new();
            if socket.read_line(&mut line).await.map_err(failed)? == 0 {
                return Err("HTTP: an end for an answer".to_owned());
            }
            let line = line.trim_end().to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            last |= line == "connection: close";
            if let Some(bytes) = line.strip_prefix("content-length: ") {
                length = bytes.parse().unwrap();
            }
        }
        let mut body = vec![0; length];
        socket.read_exact(&mut body).await.map_err(failed)?;
        if last {
            return Ok(());
        }
        answered.fetch_add(1, Ordering::Relaxed);
    }
}

async fn grpc(fronts: &FrontEnds, answered: Arc<AtomicUsize>) -> Result<(), String> {
    let mut client = fronts.client().await;
    loop {
        let set = pb::SetRequest {
            key_form: Some(pb::set_request::KeyForm::Key("k".to_owned())),
            value_form: Some(pb::set_request::ValueForm::Value("v".to_owned())),
            ..pb::SetRequest::default()
        };
        match client.set(set).await {
            Ok(_) => answered.fetch_add(1, Ordering::Relaxed),
            Err(status) => {
                let reason = status.metadata().get("raftcache-reason");
                return match reason.is_some_and(|reason| reason == "stopping") {
                    true => Ok(()),
                    false => Err(format!("gRPC: {status}")),
                };
            }
        };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_in_flight_is_answered_or_refused_on_every_protocol() {
    let mut limits = FrontLimits::default();
    // On a busy machine a client is late.
    limits.shutdown.quiet = Duration::from_secs(2);
    let mut unanswered = Vec::new();
    for _ in 0..ROUNDS {
        let fronts = Arc::new(FrontEnds::open_with(limits).await);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let resp_cancel = fronts.cancel.child_token();
        let (service, metrics, cancel) =
            (Arc::clone(&fronts.fake), &fronts.metrics, resp_cancel.clone());
        let resp_front = serve_resp(listener.into(), service, limits, NodeId(1), metrics, cancel);
        let counts: [Arc<AtomicUsize>; 3] = Default::default();
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let [of_resp, of_http, of_grpc] = counts.clone();
            clients.push(spawn("resp", resp(address, of_resp)));
            clients.push(spawn("http", http(fronts.http_addr, of_http)));
            let fronts = Arc::clone(&fronts);
            clients.push(spawn("grpc", async move { grpc(&fronts, of_grpc).await }));
        }
        let busy = || counts.iter().all(|count| count.load(Ordering::Relaxed) > 20 * CLIENTS);
        eventually("every protocol is busy", busy).await;
        resp_cancel.cancel();
        // A node stops its admission only after its Redis clients have left.
        resp_front.await.unwrap().expect("it does not panic").unwrap();
        fronts.cancel.cancel();
        // HTTP/2 tells its clients later: until then the service refuses them.
        fronts.fake.stopping.store(true, Ordering::SeqCst);
        for ended in join_all(clients).await {
            unanswered.extend(ended.unwrap().expect("it does not panic").err());
        }
        Arc::into_inner(fronts).expect("the clients are gone").close().await;
    }
    assert_eq!(unanswered, [""; 0], "{} of {}", unanswered.len(), 3 * CLIENTS * ROUNDS);
}

/// Who says nothing holds nobody up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_are_not_waited_for() {
    let fronts = FrontEnds::open().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (service, cancel) = (Arc::clone(&fronts.fake), fronts.cancel.clone());
    let limits = FrontLimits::default();
    let resp_front =
        serve_resp(listener.into(), service, limits, NodeId(1), &fronts.metrics, cancel);
    let mut silent = vec![TcpStream::connect(fronts.grpc_addr).await.unwrap()];
    let live = "GET /live HTTP/1.1\r\nhost: n\r\n\r\n";
    for (address, asks) in [(address, "PING\r\n"), (fronts.http_addr, live)] {
        silent.push(TcpStream::connect(address).await.unwrap());
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(asks.as_bytes()).await.unwrap();
        assert!(socket.read(&mut [0; 4096]).await.unwrap() > 0);
        silent.push(socket);
    }
    fronts.cancel.cancel();
    let closed = async {
        resp_front.await.unwrap().expect("it does not panic").unwrap();
        fronts.close().await;
    };
    // Well before `shutdown.drain`.
    tokio::time::timeout(Duration::from_secs(8), closed).await.expect("nobody is waited for");
}
