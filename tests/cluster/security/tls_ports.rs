//! TLS on client ports, and the files that a node accepts.

use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use http::Method;
use raftcache_base::tls::{NODE_NAME, TlsSettings};
use raftcache_cli::connection::http_client::HttpClient;
use raftcache_client::shared::stream::Stream;
use raftcache_client::{Security, SecurityBuilder};
use raftcache_node::config::Config;
use raftcache_test_support::client::{client, get};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::half_a_turn;

pub(super) struct Ca {
    pub(super) pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    pub(super) fn new(name: &str) -> Ca {
        let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ca { pem: params.self_signed(&key).unwrap().pem(), issuer: Issuer::new(params, key) }
    }

    /// A certificate and its key.
    fn sign_for_years(&self, name: &str, from: i32, to: i32) -> [String; 2] {
        let mut params = CertificateParams::new([name.to_owned(), "127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.not_before, params.not_after) =
            (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
        let key = KeyPair::generate().unwrap();
        [params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem()]
    }

    pub(super) fn sign(&self, name: &str) -> String {
        self.sign_for_years(name, 2020, 2100).concat()
    }

    pub(super) fn trusted(&self) -> SecurityBuilder {
        Security::builder().ca_pem(self.pem.clone())
    }
}

/// Replaces the files in `dir` as Kubernetes updates a secret: it renames a symlink to a new directory.
pub(super) fn publish(dir: &Path, cert: &str, ca: &str) -> TlsSettings {
    let version = tempfile::tempdir_in(dir).unwrap().keep();
    std::fs::write(version.join("node.pem"), cert).unwrap();
    std::fs::write(version.join("ca.pem"), ca).unwrap();
    std::os::unix::fs::symlink(version, dir.join("..next")).unwrap();
    std::fs::rename(dir.join("..next"), dir.join("..data")).unwrap();
    TlsSettings {
        cert: dir.join("..data/node.pem"),
        ca: dir.join("..data/ca.pem"),
        ..TlsSettings::default()
    }
}

/// Starts a node with these files, and `KEY=VALUE` settings separated by spaces.
pub(super) fn launch(cluster: &mut ProcessCluster, at: usize, tls: &TlsSettings, settings: &str) {
    let files =
        [format!("tls.cert={}", tls.cert.display()), format!("tls.ca={}", tls.ca.display())];
    let settings = files.iter().map(String::as_str).chain(settings.split_whitespace());
    cluster.launch_with(at, &settings.flat_map(|it| ["--set", it]).collect::<Vec<_>>());
}

pub(super) async fn page_has(address: &str, security: &Security, path: &str, text: &str) {
    until(&format!("{path} has {text:?}"), FORMS, async || {
        let client = HttpClient { security, timeout: FORMS };
        let (code, body) = client.call(address, Method::GET, path, Bytes::new()).await.ok()?;
        (code == 200 && String::from_utf8_lossy(&body).contains(text)).then_some(())
    })
    .await;
}

pub(super) async fn logs(cluster: &mut ProcessCluster, at: usize, text: &str, times: usize) {
    until(text, FORMS, async || {
        (cluster.process(at).err().matches(text).count() >= times).then_some(())
    })
    .await;
}

/// The first line of the reply on a new connection, or the error.
pub(super) async fn ask(address: &str, security: &Security, command: &str) -> String {
    let reply = async {
        let (mut stream, mut line) =
            (Stream::connect(address, security, FORMS).await?, String::new());
        stream.write_all(format!("{command}\r\n").as_bytes()).await?;
        stream.flush().await?;
        BufReader::new(stream).read_line(&mut line).await.map(|_| line.trim().to_owned())
    };
    reply.await.unwrap_or_else(|error| error.to_string())
}

fn lone_node() -> ProcessCluster {
    ProcessCluster::prepare(Shape { nodes: 1, ..Shape::new("memory") })
}

#[test]
fn an_unusable_file_is_named_with_its_problem() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), Ca::new("ca"));
    let [cert, key] = ca.sign_for_years(NODE_NAME, 2020, 2100);
    for (pem, problem) in [
        (cert.clone(), "holds no private key"),
        (key.clone(), "no certificate found"),
        (cert.clone() + &KeyPair::generate().unwrap().serialize_pem(), "does not fit"),
        (cert + &key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "is encrypted"),
        (ca.sign_for_years(NODE_NAME, 2020, 2021).concat(), "expired on Jan  1 00:00:00 2021"),
        (ca.sign_for_years(NODE_NAME, 2099, 2100).concat(), "is not valid before"),
        (ca.sign("app"), "lacks the DNS name node.raftcache.internal"),
        (Ca::new("other").sign(NODE_NAME), "not signed by a CA in tls.ca"),
        (" ".repeat(2 << 20), "larger than 1048576 bytes"),
    ] {
        let config = Config { tls: publish(dir.path(), &pem, &ca.pem), ..Config::default() };
        let error = config.load_security().unwrap_err().to_string();
        assert!(error.contains("tls.cert (") && error.contains(problem), "{problem}: {error}");
    }
}

/// Each key in one file with its chain in the wrong order, with CRLF and text around the blocks.
#[tokio::test]
async fn the_files_of_openssl_work_and_a_near_expiry_is_logged() {
    const SCRIPT: &str = "new='openssl req -x509 -nodes -days 9'
        $new -newkey ed25519 -keyout root.key -subj /CN=root -out root.crt
        $new -newkey ed25519 -keyout mid.key -subj /CN=mid -CA root.crt -CAkey root.key -out mid.crt
        openssl genrsa -traditional -out pkcs1 2048; openssl ecparam -genkey -name secp384r1 -out ec
        for key in pkcs1 ec; do
            $new -key $key -subj /CN=node -CA mid.crt -CAkey mid.key -text -addext basicConstraints=CA:FALSE \
                -addext subjectAltName=IP:127.0.0.1,DNS:node.raftcache.internal | cat $key mid.crt - > $key.pem
        done";
    let _turn = half_a_turn().await;
    let (mut cluster, ca) = (lone_node(), Ca::new("ca"));
    let (dir, node) = (cluster.dir.path().to_owned(), cluster.members[0].clone());
    let made = Command::new("sh").args(["-ec", SCRIPT]).current_dir(&dir).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let read = |name| std::fs::read_to_string(dir.join(name)).unwrap().replace('\n', "\r\n");
    let (key, mut params) =
        (KeyPair::generate().unwrap(), CertificateParams::new([NODE_NAME.to_owned()]).unwrap());
    let tomorrow =
        std::time::UNIX_EPOCH.elapsed().unwrap() + std::time::Duration::from_secs(86_400);
    params.not_after = date_time_ymd(1970, 1, 1) + tomorrow;
    let expiring = params.signed_by(&key, &ca.issuer).unwrap().pem() + &key.serialize_pem();
    launch(&mut cluster, 0, &publish(&dir, &expiring, &ca.pem), "");
    logs(&mut cluster, 0, "expires on", 1).await;
    let security = Security::builder().ca_pem(read("root.crt")).build().unwrap();
    for (reloads, name) in [(1, "pkcs1.pem"), (2, "ec.pem")] {
        publish(&dir, &read(name), &read("root.crt"));
        logs(&mut cluster, 0, "TLS files reloaded", reloads).await;
        page_has(&node.http, &security, "/ready", "").await;
    }
    assert_eq!(
        cluster.process(0).err().matches("expires on").count(),
        1,
        "a new short-lived one is fine"
    );
}

#[tokio::test]
async fn a_port_explains_refusals_and_keeps_its_certificate_if_the_new_one_is_bad() {
    let _turn = half_a_turn().await;
    let (mut cluster, ca) = (lone_node(), Ca::new("ca"));
    let (dir, node) = (cluster.dir.path().to_owned(), cluster.members[0].clone());
    let tls = publish(&dir, &ca.sign(NODE_NAME), &ca.pem);
    launch(&mut cluster, 0, &tls, "tls.resp=mutual clients.handshake_timeout=10m");
    let with = |pem: String| ca.trusted().cert_pem(pem).build().unwrap();
    let (app, anonymous) = (with(ca.sign("app")), ca.trusted().build().unwrap());
    page_has(&node.http, &anonymous, "/ready", "").await;
    page_has(&node.http, &app, "/metrics", "timestamp_seconds{file=\"cert\"} 4102444800").await;

    let mut abandoned = TcpStream::connect(&node.grpc).await.unwrap();
    abandoned.write_all(&[0x16, 3, 1]).await.unwrap();
    drop(abandoned);
    let counted = "handshakes_failed_total{protocol=\"grpc\"} 1";
    page_has(&node.http, &anonymous, "/metrics", counted).await;

    let mut unfinished = Vec::new();
    for sent in [&[][..], &[0x16, 3, 1]].repeat(150) {
        unfinished.push(TcpStream::connect(&node.resp).await.unwrap());
        unfinished.last_mut().unwrap().write_all(sent).await.unwrap();
    }
    assert_eq!(ask(&node.resp, &app, "ACL SETUSER app on +ping").await, "+OK");
    until("the certificate's user", FORMS, async || {
        ask(&node.resp, &app, "GET k").await.contains("NOPERM").then_some(())
    })
    .await;
    for (security, reason) in [
        (anonymous.clone(), "it showed no certificate"),
        (with(Ca::new("other").sign("app")), "not signed by a CA in tls.ca"),
        (with(ca.sign_for_years("app", 2020, 2021).concat()), "its certificate has expired"),
    ] {
        assert_ne!(ask(&node.resp, &security, "PING").await, "+PONG");
        logs(&mut cluster, 0, reason, 1).await;
    }
    assert!(!cluster.process(0).err().contains("handshake eof"), "a disconnect is no warning");
    for reply in [
        ask(&node.resp, &Security::default(), "PING").await,
        cluster.page(0, "/ready").await.1,
        client(&node.grpc).get(get("k")).await.unwrap_err().to_string(),
    ] {
        assert!(reply.contains("requires TLS"), "{reply}");
    }

    publish(&dir, "not PEM", &ca.pem);
    page_has(&node.http, &anonymous, "/metrics", "\nraftcache_tls_reload_failing 1").await;
    logs(&mut cluster, 0, "keeps the old ones", 1).await;
    publish(&dir, &ca.sign_for_years(NODE_NAME, 2020, 2101).concat(), &ca.pem);
    page_has(&node.http, &anonymous, "/metrics", "{file=\"cert\"} 4133980800").await;
    page_has(&node.http, &anonymous, "/metrics", "\nraftcache_tls_reload_failing 0").await;
    cluster.stop(0).await;

    cluster.launch(0);
    cluster.ready(0).await;
    for address in [&node.resp, &node.http, &node.grpc] {
        let error = ask(address, &app, "PING").await;
        assert!(error.contains("TLS") && !error.contains("in time"), "{error}");
    }
    logs(&mut cluster, 0, "a client uses TLS, but this port does not", 2).await;
}

#[tokio::test]
async fn large_replies_arrive_and_clients_that_stall_are_closed() {
    const VALUE_BYTES: usize = 500_000;
    let _turn = half_a_turn().await;
    let (mut cluster, ca) = (lone_node(), Ca::new("ca"));
    let (tls, node) =
        (publish(cluster.dir.path(), &ca.sign(NODE_NAME), &ca.pem), cluster.members[0].clone());
    launch(&mut cluster, 0, &tls, "clients.handshake_timeout=4s clients.stall_timeout=4s");
    let security = ca.trusted().build().unwrap();
    page_has(&node.http, &security, "/ready", "").await;
    let mut silent = TcpStream::connect(&node.resp).await.unwrap();
    ask(&node.resp, &security, &format!("SETRANGE k {} x", VALUE_BYTES - 1)).await;
    let mut stream = Stream::connect(&node.resp, &security, FORMS).await.unwrap();
    stream.write_all(&b"GET k\r\n".repeat(20)).await.unwrap();
    let mut replies = vec![0; 20 * (VALUE_BYTES + "$500000\r\n\r\n".len())];
    tokio::time::timeout(FORMS, stream.read_exact(&mut replies)).await.unwrap().unwrap();
    assert!(replies.ends_with(b"\0x\r\n"));
    stream.write_all(&b"GET k\r\n".repeat(100)).await.unwrap();
    // TLS keeps the commands if the reads above have used up the task's turn.
    stream.flush().await.unwrap();
    page_has(&node.http, &security, "/metrics", "{reason=\"stalled\"} 1").await;
    assert_eq!(tokio::time::timeout(FORMS, silent.read(&mut [0])).await.unwrap().unwrap(), 0);
}
