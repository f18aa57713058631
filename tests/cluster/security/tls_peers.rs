//! Proofs between nodes, and the moves of a running cluster from one kind to the next.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::tls::{NODE_NAME, PeerTls, TlsSettings};
use raftcache_base::transport::frame::Hello;
use raftcache_base::transport::peer_security::PeerSecurity;
use raftcache_base::transport::server::PeerService;
use raftcache_base::transport::tcp_peer::TcpTransport;
use raftcache_base::transport::transport_options::PeerOptions;
use raftcache_base::transport::{
    FrameKind, Handler, PROTOCOL_VERSION, PeerRefusal, Transport as _,
};
use raftcache_client::shared::stream::Stream;
use raftcache_client::{Client, Options, Security};
use raftcache_core::types::{GroupId, NodeId};
use raftcache_node::config::Config;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::tls_ports::{Ca, ask, launch, logs, page_has, publish};
use crate::half_a_turn;

const SECRET: &str = "the-first-secret-of-the-cluster";
const OTHER_SECRET: &str = "the-second-secret-of-the-cluster";
const HELLO: Hello = Hello { protocol: PROTOCOL_VERSION, node: 1, cluster_id: 0 };

/// Counts frames.
#[derive(Default)]
struct Echo(AtomicU64);

impl Handler for Echo {
    fn handle(
        &self,
        _: NodeId,
        _: GroupId,
        _: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        ready(Ok(payload)).boxed()
    }
}

fn patient() -> PeerOptions {
    PeerOptions { connect_timeout: FORMS, keepalive_timeout: FORMS, ..PeerOptions::default() }
}

/// The security that `words` describe.
fn security(ca: &Ca, words: &str) -> Arc<PeerSecurity> {
    let (dir, mut config, mut secrets) =
        (tempfile::tempdir().unwrap(), Config::default(), Vec::new());
    let tls = |signer: &Ca, peer| TlsSettings {
        peer,
        ..publish(dir.path(), &signer.sign(NODE_NAME), &(ca.pem.clone() + &signer.pem))
    };
    for word in words.split_whitespace() {
        match word {
            "accept" => config.tls = tls(ca, PeerTls::Accept),
            "prefer" => config.tls = tls(ca, PeerTls::Prefer),
            "require" => config.tls = tls(ca, PeerTls::Require),
            "foreign" => config.tls = tls(&Ca::new("foreign"), PeerTls::Prefer),
            "secret" => secrets.push(SECRET),
            "other" => secrets.push(OTHER_SECRET),
            "optional" => config.cluster.secret_required = false,
            _ => assert_eq!(word, "open"),
        }
    }
    config.cluster.secret = secrets.join("\r\n").into();
    Arc::new(config.load_security().unwrap())
}

async fn listen(security: Arc<PeerSecurity>) -> (String, Arc<Echo>) {
    let (listener, echo) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<Echo>::default());
    let address = listener.local_addr().unwrap().to_string();
    let service = PeerService::new(
        NodeId(2),
        echo.clone(),
        Metrics::new(),
        patient(),
        CancellationToken::new(),
    );
    drop(service.secured(security).unwrap().serve(listener));
    (address, echo)
}

/// Sends a frame that is larger than the buffers of TLS and of the kernel.
async fn call(security: Arc<PeerSecurity>, address: &str) -> String {
    let (transport, payload) = (
        TcpTransport::secured(NodeId(1), Metrics::new(), patient(), security),
        Bytes::from(vec![7; 6 << 20]),
    );
    match transport.call_address(address, FrameKind::Hello, payload.clone(), now() + FORMS).await {
        Ok(echo) => if echo == payload { "served" } else { "damaged" }.to_owned(),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn neighbouring_steps_of_a_move_connect_and_others_are_told_why_not() {
    let ca = Ca::new("ca");
    let mut cases = vec![
        ("open", "require", "it requires TLS"),
        ("accept secret", "require secret", "it requires TLS"),
        ("require", "open", "it does not use TLS"),
        ("open", "secret", "it requires cluster.secret"),
        ("open", "prefer secret", "it requires cluster.secret"),
        ("prefer secret", "open", "it has no cluster.secret"),
        ("other optional", "secret optional", "another cluster.secret"),
        ("prefer", "foreign", "not signed by a CA in tls.ca"),
        ("foreign", "prefer", "does not trust the CA"),
    ];
    for steps in [
        ["open", "accept", "prefer", "require"],
        ["prefer", "open", "secret optional", "secret"],
        ["secret", "secret other", "other secret", "other"],
        ["accept secret", "secret", "prefer secret", "require"],
    ] {
        cases.extend(
            steps.windows(2).flat_map(|it| [(it[0], it[1], "served"), (it[1], it[0], "served")]),
        );
    }
    for (dialer, listener, expected) in cases {
        let (address, echo) = listen(security(&ca, listener)).await;
        let outcome = call(security(&ca, dialer), &address).await;
        assert!(outcome.contains(expected), "{dialer} to {listener}: {outcome}");
        assert_eq!(echo.0.load(Ordering::Relaxed), u64::from(expected == "served"));
    }
}

/// Sends `handshake` and a frame, whatever the replies are. Returns the number of frames that were handled.
async fn frames_served(listener: Arc<PeerSecurity>, client: &Security, handshake: &[u8]) -> u64 {
    let (address, echo) = listen(listener).await;
    let mut stream = Stream::connect(&address, client, FORMS).await.unwrap();
    // A refused connection may break at any of these steps.
    drop(stream.write_all(&[handshake, &[0; 16], &[FrameKind::Hello.tag(), 0]].concat()).await);
    drop(stream.shutdown().await);
    drop(stream.read_to_end(&mut Vec::new()).await);
    echo.0.load(Ordering::Relaxed)
}

#[tokio::test]
async fn no_frame_is_served_without_a_node_certificate() {
    let ca = Ca::new("ca");
    for (client, frames) in [
        (ca.trusted().cert_pem(ca.sign(NODE_NAME)), 1),
        (ca.trusted().cert_pem(ca.sign("app")), 0),
        (ca.trusted().cert_pem(ca.sign("*.raftcache.internal")), 0),
        (ca.trusted(), 0),
        (Security::builder(), 0),
    ] {
        let client = client.build().unwrap();
        assert_eq!(frames_served(security(&ca, "require"), &client, &HELLO.encode()).await, frames);
    }
}

#[tokio::test]
async fn a_proof_of_the_secret_is_neither_reflected_nor_replayed() {
    let (secret, mock) =
        (security(&Ca::new("ca"), "secret"), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = mock.local_addr().unwrap().to_string();
    let mirror = async {
        let (mut socket, mut sent) = (mock.accept().await.unwrap().0, [[0; 32]; 3]);
        for message in &mut sent {
            socket.read_exact(message).await.unwrap();
            socket.write_all(message).await.unwrap();
        }
        assert_eq!(socket.read(&mut [0]).await.unwrap(), 0, "no frame follows");
        sent.concat()
    };
    let (outcome, sent) = tokio::join!(call(Arc::clone(&secret), &address), mirror);
    assert!(outcome.contains("another cluster.secret"), "{outcome}");
    assert!(!String::from_utf8_lossy(&sent).contains(&SECRET[..16]));

    let (node, _) = listen(Arc::clone(&secret)).await;
    let recorder = async {
        let (mut dialer, mut sent) = (mock.accept().await.unwrap().0, [[0; 32]; 3]);
        let mut node = tokio::net::TcpStream::connect(node).await.unwrap();
        for message in &mut sent {
            dialer.read_exact(message).await.unwrap();
            node.write_all(message).await.unwrap();
            tokio::io::copy(&mut (&mut node).take(32), &mut dialer).await.unwrap();
        }
        assert_eq!(dialer.read(&mut [0]).await.unwrap(), 1, "the handshake was valid");
        sent.concat()
    };
    let (_, recorded) = tokio::join!(call(Arc::clone(&secret), &address), recorder);
    for handshake in [&recorded[..], &recorded[..64], &HELLO.encode()] {
        assert_eq!(frames_served(Arc::clone(&secret), &Security::default(), handshake).await, 0);
    }
}

/// Callers that count in keys of their own. A failed request or a wrong count fails the test.
struct Counters {
    callers: JoinSet<()>,
    stop: CancellationToken,
}

impl Counters {
    async fn start(cluster: &ProcessCluster, security: &Security) -> Counters {
        let seeds = cluster.members.iter().map(|member| member.grpc.clone());
        let [deadline, attempt] = [50, 10].map(std::time::Duration::from_secs);
        let options = Options { deadline, attempt, ..Options::new(seeds) };
        let client = Client::connect_with(options, security.clone()).await.unwrap();
        let (mut callers, stop) = (JoinSet::new(), CancellationToken::new());
        for caller in 0..6 {
            let (client, stop, key) =
                (client.clone(), stop.clone(), format!("{caller}{}", security.has_tls()));
            callers.spawn(async move {
                for count in (1..i64::MAX).take_while(|count| *count < 10 || !stop.is_cancelled()) {
                    assert_eq!(client.increment(&key, 1).await.unwrap().value, count);
                }
            });
        }
        Counters { callers, stop }
    }

    async fn finish(self) {
        self.stop.cancel();
        self.callers.join_all().await;
    }
}

async fn open_cluster() -> ProcessCluster {
    ProcessCluster::start(Shape {
        shards: 3,
        flags: &["--set", "shutdown.quiet=100ms"],
        ..Shape::new("wal")
    })
    .await
}

async fn restart(
    cluster: &mut ProcessCluster,
    at: usize,
    tls: &TlsSettings,
    settings: &str,
    client: &Security,
) {
    cluster.stop(at).await;
    launch(cluster, at, tls, settings);
    page_has(&cluster.members[at].http, client, "/ready", "").await;
    for member in &cluster.members {
        page_has(&member.http, client, "/metrics", "\nraftcache_peers_connected 2").await;
    }
}

async fn stranger_cannot_join(cluster: &mut ProcessCluster, reason: &str) {
    let at = cluster.add_member();
    cluster.launch(at);
    logs(cluster, at, reason, 3).await;
    let code = until("its HTTP port", FORMS, async || {
        Some(cluster.page(at, "/ready").await.0).filter(|code| *code != 0)
    });
    assert_eq!(code.await, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_to_mutual_tls_and_to_a_new_ca_without_a_failed_request() {
    const MIXED: &str = "tls.peer=prefer tls.resp=accept tls.grpc=accept tls.http=accept";
    const MUTUAL: &str = "tls.resp=mutual tls.grpc=mutual tls.http=mutual";
    let _turn = half_a_turn().await;
    let (mut cluster, old, new) = (open_cluster().await, Ca::new("old"), Ca::new("new"));
    // Clients have a CA of their own here, so that the load goes on with one identity.
    let (of_clients, plain) = (Ca::new("clients"), Security::default());
    let [before, after] = [&old, &new].map(|ca| ca.pem.clone() + &of_clients.pem);
    let both = before.clone() + &new.pem;
    let secure =
        Security::builder().ca_pem(both.clone()).cert_pem(of_clients.sign("app")).build().unwrap();
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let files = dirs.each_ref().map(|dir| publish(dir.path(), &old.sign(NODE_NAME), &before));

    let plain_load = Counters::start(&cluster, &plain).await;
    for (at, tls) in files.iter().enumerate() {
        restart(&mut cluster, at, tls, MIXED, &plain).await;
    }
    let load = Counters::start(&cluster, &secure).await;
    plain_load.finish().await;
    for (at, tls) in files.iter().enumerate() {
        restart(&mut cluster, at, tls, MUTUAL, &secure).await;
    }

    let mut reloads = [0; 3];
    for (nodes, signer, trusted) in
        [(0..3, &old, &both), (0..1, &new, &both), (1..3, &new, &both), (0..3, &new, &after)]
    {
        for at in nodes.clone() {
            publish(dirs[at].path(), &signer.sign(NODE_NAME), trusted);
            reloads[at] += 1;
        }
        for at in nodes {
            until("the reload", FORMS, async || {
                assert_eq!(ask(&cluster.members[at].resp, &secure, "PING").await, "+PONG");
                (cluster.process(at).err().matches("TLS files reloaded").count() == reloads[at])
                    .then_some(())
            })
            .await;
        }
        // Only new connections show that peers use the reloaded files: with both CAs in use, and at the end.
        if matches!(reloads, [2, 1, 1] | [3, 3, 3]) {
            restart(&mut cluster, 2, &files[2], MUTUAL, &secure).await;
        }
    }
    load.finish().await;
    for (ca, is_served) in [(&new, true), (&old, false)] {
        let client = new.trusted().cert_pem(ca.sign("app")).build().unwrap();
        assert_eq!(ask(&cluster.members[0].resp, &client, "PING").await == "+PONG", is_served);
    }
    stranger_cannot_join(&mut cluster, "it requires TLS").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_gets_a_secret_without_a_failed_request() {
    let _turn = half_a_turn().await;
    let (mut cluster, plain) = (open_cluster().await, Security::default());
    let file = cluster.dir.path().join("secret");
    std::fs::write(&file, format!("{SECRET}\n")).unwrap();
    let load = Counters::start(&cluster, &plain).await;
    for settings in [
        format!("cluster.secret={SECRET} cluster.secret_required=false"),
        format!("cluster.secret_file={}", file.display()),
    ] {
        for at in 0..3 {
            restart(&mut cluster, at, &TlsSettings::default(), &settings, &plain).await;
        }
    }
    load.finish().await;
    stranger_cannot_join(&mut cluster, "it requires cluster.secret").await;
    assert!(!cluster.process(0).err().contains(SECRET));
}
