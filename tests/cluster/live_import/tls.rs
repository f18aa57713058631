//! `--follow`, `--verify` and `export` over mutual TLS.

use std::process::Command;

use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::skip;

use super::rig::{ReplicatingServer, RunningCommand, six_shards};

/// With OpenSSL 3.0, `signed` is of X.509 version 1.
const OPENSSL_COMMANDS: [&str; 4] = [
    "ecparam -name prime256v1 -out curve",
    "req -x509 -nodes -newkey ec:curve -subj /CN=ca -keyout ca.key -out ca",
    "req -nodes -newkey ec:curve -subj /CN=redis -keyout key -out request",
    "x509 -req -in request -CA ca -CAkey ca.key -set_serial 2 -out signed",
];

#[tokio::test]
async fn follow_verify_and_export_work_with_the_plain_certificates_of_openssl() {
    let _turn = crate::half_a_turn().await;
    let Some(server) = ReplicatingServer::start(Oracle::Redis7, "").await else { return };
    for line in OPENSSL_COMMANDS {
        match Command::new("openssl").args(line.split(' ')).current_dir(&server.dir).output() {
            Ok(output) => assert!(output.status.success(), "{line}: {output:?}"),
            Err(error) => return skip::missing(format!("openssl: {error}")),
        }
    }
    let ((cluster, mut ours), mut theirs) = (six_shards().await, server.session());
    let (dir, port) = (server.dir.path().display(), free_ports(1, 1)[0]);
    theirs.run(&format!(
        "CONFIG SET tls-cert-file signed tls-key-file key tls-ca-cert-file ca tls-port {port}"
    ));
    let files = |flag: &str, ca: &str, key: &str| {
        format!("{flag}-cacert {dir}/{ca} {flag}-cert {dir}/signed {flag}-key {dir}/{key}")
    };
    let url = format!("rediss://127.0.0.1:{port}");
    let unchecked = format!("{url}?ssl_check_hostname=false");

    theirs.run("INCR counter");
    let import = RunningCommand::follow(&cluster, &unchecked, &files("--from", "ca", "key")).await;
    theirs.run("INCR counter");
    import.finish("replayed 1 writes").await;
    assert_eq!(ours.ask::<u64>("INCR counter"), 3);

    for (command, flag, done) in [
        ("export --replace", "--to", "exported 1 keys"),
        ("import --verify", "--from", "verified 1 keys"),
    ] {
        for (url, ca, key, code, text) in [
            (&unchecked, "ca", "key", 0, done),
            (&url, "signed", "key", 0, done),
            (&url, "ca", "key", 2, "add ?ssl_check_hostname=false"),
            (&url, "signed", "ca.key", 2, "the client certificate with its key"),
        ] {
            let line = format!("{command} {flag} {url} {}", files(flag, ca, key));
            RunningCommand::start(&cluster, &line).expect(code, text).await;
        }
    }
    assert_eq!(theirs.ask::<u64>("GET counter"), 3);
}
